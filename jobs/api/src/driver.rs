//! Drivers: state machines that decide what a job runs next.
//!
//! A driver is part of the replicated state. Each step consumes one event, updates the driver and
//! returns actions. A step must be pure, take at most 10 ms, and use only + − × ÷ √, `total_cmp`
//! and `libm` for floats. The caller steps a clone, so an error leaves no partial update.

use crate::conversation::Conversation;
use evoring_protocol::bounded::bytes;
use evoring_protocol::work::{KernelName, Progress, WorkError};
use evoring_protocol::{DemandId, Digest, ItemIndex};
use serde::{Deserialize, Serialize};
use std::ops::RangeInclusive;

/// An input event for a driver, the state machine that decides what a job runs next.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub enum DriverEvent {
    /// The job was accepted. Always the first event, delivered once.
    Start,
    /// A gang (a group of ranks that run together) completed successfully.
    GangFinished {
        /// ID of the gang that completed.
        demand: DemandId,
        /// The kernel's result, at most [`evoring_protocol::limits::RESULT_BYTES`].
        result: Vec<u8>,
    },
    /// All tasks of a parallel map have a result.
    MapFinished {
        /// ID of the parallel map that completed.
        demand: DemandId,
        /// Serialized results of the map's tasks, in task order.
        results: Vec<Vec<u8>>,
        /// Number of the map's tasks that were computed rather than served from the cache.
        evaluated: u32,
        /// Number of tasks resolved from the result cache or from a duplicate in the same map.
        cache_hits: u32,
    },
    /// New results of an open map (one that accepts more tasks), batched per Raft log entry.
    Results {
        /// ID of the parallel map that the results belong to.
        demand: DemandId,
        /// Task indices and results. A task appears once unless rerun with
        /// [`DriverAction::Repeat`].
        results: Vec<(ItemIndex, Vec<u8>)>,
    },
    /// A gang or parallel map failed with a permanent error or exhausted its retries.
    DemandFailed {
        /// ID of the gang or parallel map that failed.
        demand: DemandId,
        /// Error that made the gang or parallel map fail.
        error: WorkError,
    },
    /// A message from the job's client. Delivered only to drivers with a [`Conversation`].
    ClientMessage(Vec<u8>),
    /// Previously delivered task results are invalid, because their worker was found to return
    /// wrong results.
    Retracted {
        /// ID of the parallel map whose results are invalid.
        demand: DemandId,
        /// Task results that are no longer valid, without duplicates.
        results: Vec<UncheckedResult>,
    },
}

/// A result that was accepted without verification by a second worker.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct UncheckedResult {
    /// Index of the task in its parallel map.
    pub index: ItemIndex,
    /// Whether the task's program reported a failure instead of a value.
    pub is_failure: bool,
}

/// A kernel invocation, shared by the ranks of a gang or the tasks of a parallel map.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Call {
    /// Name and version of the kernel.
    pub kernel: KernelName,
    /// Serialized kernel arguments.
    #[serde(serialize_with = "bytes::serialize")]
    #[serde(deserialize_with = "bytes::at_most::<_, { usize::MAX }>")]
    pub payload: Vec<u8>,
    /// Digests of the input blobs.
    pub inputs: Vec<Digest>,
    /// Whether the kernel runs the submitter's own code. If so, the scheduler treats tasks as user
    /// programs and does not count a failed rank against its worker.
    pub runs_user_code: bool,
}

/// Work that a job requests from the scheduler: a gang of ranks or a parallel map of tasks.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub enum Demand {
    /// Ranks that are scheduled together or not at all.
    Gang {
        /// Minimum and maximum world size.
        ranks: RangeInclusive<u32>,
        /// Kernel invocation that every rank runs.
        call: Call,
    },
    /// A parallel map: independent tasks that can run on any workers.
    Map {
        /// Serialized input of each task.
        items: Vec<Vec<u8>>,
        /// Kernel invocation applied to each task's input.
        call: Call,
        /// Caching and failure policy for the map's tasks.
        rule: ItemRule,
        /// Whether the map is open: the driver adds items with [`DriverAction::Extend`], receives
        /// results incrementally as [`DriverEvent::Results`], and completes the map with
        /// [`DriverAction::Close`].
        open: bool,
    },
}

/// Caching and failure policy for the tasks of a parallel map.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum ItemRule {
    /// Every task is computed, without caching. A permanent task failure fails the whole map.
    Each,
    /// Tasks are deterministic: duplicates are computed once, and cached results of earlier maps
    /// may be used. A permanent task failure fails the whole map.
    Reuse,
    /// Items run a user program. A failure affects only its item, and results are
    /// [`ProgramOutcome`]s. An item may run for any duration and never runs twice concurrently.
    Program {
        /// Number of retries for an item whose program failed.
        retries: u32,
    },
}

/// Result or failure of a task that runs a user program ([`ItemRule::Program`]).
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum ProgramOutcome {
    /// Serialized result returned by the kernel.
    Completed(
        #[serde(serialize_with = "bytes::serialize")]
        #[serde(deserialize_with = "bytes::at_most::<_, { usize::MAX }>")]
        Vec<u8>,
    ),
    /// The program failed on every attempt; holds the last error message.
    Failed(String),
}

/// Classification of a task's result, for verifying it against a second worker's.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ResultStatus {
    /// The task produced a value.
    Value,
    /// The task failed, and a second worker that repeats it should fail too.
    Failure,
    /// The item exceeded its time limit, so the result cannot be compared with another worker's.
    Timeout,
}

/// An action that a job's driver (state machine) asks the coordinator to perform.
#[derive(Debug, Clone, PartialEq, Serialize)]
pub enum DriverAction {
    /// Schedules a gang or a parallel map.
    Run {
        /// ID of the new gang or parallel map, numbered from 1 within the job.
        demand: DemandId,
        /// Job stage that the work belongs to, one of [`Driver::stages`].
        stage: String,
        /// Description shown to users while the work runs, such as "fine-tuning the compressed
        /// net".
        title: String,
        /// Work to run: a gang of ranks or a parallel map of tasks.
        what: Demand,
    },
    /// Appends tasks to a running parallel map, with consecutive indices.
    Extend {
        /// ID of the parallel map to add tasks to.
        demand: DemandId,
        /// Serialized inputs of the tasks to append.
        items: Vec<Vec<u8>>,
    },
    /// Cancels tasks of a running parallel map; they produce no result.
    Cancel {
        /// ID of the parallel map whose tasks are canceled.
        demand: DemandId,
        /// Indices of the items to cancel.
        items: Vec<ItemIndex>,
    },
    /// Ends a parallel map that was accepting more tasks, and cancels its unfinished ones.
    Close {
        /// ID of the parallel map to close.
        demand: DemandId,
    },
    /// Reports that the job stage with this name started.
    StageStarted(String),
    /// Reports that the job stage with this name finished.
    StageFinished(String),
    /// Reports job progress.
    Progress {
        /// Unit of progress, such as "generation".
        title: String,
        /// Completed and total counts, with current metrics.
        progress: Progress,
    },
    /// Stores a blob and registers it as a job artifact.
    Store {
        /// Artifact name, unique within the job.
        name: String,
        /// Contents of the artifact, at most [`evoring_protocol::limits::DRIVER_BLOB_BYTES`] bytes.
        bytes: Vec<u8>,
    },
    /// Registers a blob written by a kernel as a job artifact.
    Artifact {
        /// Artifact name, unique within the job.
        name: String,
        /// Digest of the blob.
        digest: Digest,
    },
    /// Completes the job successfully. Must be the last action.
    Finish {
        /// Summary metrics, most important first, retained after the job's other state is dropped.
        /// At most [`evoring_protocol::limits::METRICS`].
        metrics: Vec<(String, f64)>,
    },
    /// Fails the job. Must be the last action.
    Fail {
        /// Error message for the user: what failed, where, and how to fix it.
        error: String,
    },
    /// Reruns tasks whose results were invalidated because their worker failed verification.
    Repeat {
        /// ID of the parallel map whose tasks are rerun.
        demand: DemandId,
        /// Indices and inputs of the tasks to rerun; the map discarded the inputs on completion.
        items: Vec<(ItemIndex, Vec<u8>)>,
    },
}

/// An error in a job's state machine: a bug, or results that do not match the requested work.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct DriverError(pub String);

/// A job's pure state machine.
pub trait Driver {
    /// Returns the names of the job's stages in order, for display.
    fn stages(&self) -> Vec<String>;
    /// Advances the job's state machine by one event and returns the actions to perform.
    fn on(&mut self, event: &DriverEvent) -> Result<Vec<DriverAction>, DriverError>;
    /// Returns the result to record for an item, given the untrusted bytes that a worker reported.
    fn sanitize_result(&self, result: Vec<u8>) -> Vec<u8> {
        result
    }
    /// Classifies a task's encoded result as a value, failure or timeout, for the scheduler.
    fn result_status(&self, _result: &[u8]) -> ResultStatus {
        ResultStatus::Value
    }
    /// Returns the client channel of an interactive job. Such a job ends when its client goes away.
    fn conversation(&self) -> Option<&Conversation> {
        None
    }
}
