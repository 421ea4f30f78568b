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

/// An input event for a driver.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub enum DriverEvent {
    /// The job was accepted. Always the first event, delivered once.
    Start,
    /// A gang completed.
    GangFinished {
        /// ID of the gang's demand.
        demand: DemandId,
        /// The kernel's result, at most [`evoring_protocol::limits::RESULT_BYTES`].
        result: Vec<u8>,
    },
    /// Every item of a map has a result.
    MapFinished {
        /// ID of the map's demand.
        demand: DemandId,
        /// Results in item order.
        results: Vec<Vec<u8>>,
        /// Number of items computed for this map.
        evaluated: u32,
        /// Number of items resolved from the cache or from a duplicate in the same map.
        cache_hits: u32,
    },
    /// New results of an open map, batched per log entry.
    Results {
        /// ID of the map's demand.
        demand: DemandId,
        /// Item indices and results. An item appears once unless it is rerun with
        /// [`DriverAction::Repeat`].
        results: Vec<(ItemIndex, Vec<u8>)>,
    },
    /// A demand failed permanently: the error is not retryable, or the retries are exhausted.
    DemandFailed {
        /// ID of the failed demand.
        demand: DemandId,
        /// Error that failed the demand.
        error: WorkError,
    },
    /// A message from the job's client. Delivered only to drivers with a [`Conversation`].
    ClientMessage(Vec<u8>),
    /// Previously delivered results of an open map are invalid: their worker was found to return
    /// wrong results.
    Retracted {
        /// ID of the map's demand.
        demand: DemandId,
        /// Retracted results, without duplicates.
        results: Vec<UncheckedResult>,
    },
}

/// A result that was accepted without verification by a second worker.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct UncheckedResult {
    /// Index of the item in its map.
    pub index: ItemIndex,
    /// Whether the program reported a failure instead of a value.
    pub is_failure: bool,
}

/// A kernel invocation, shared by the ranks of a gang or the items of a map.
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
    /// Whether the kernel runs the submitter's own code. The scheduler then treats a map's items as
    /// programs, and does not count a failed rank against its worker.
    pub runs_user_code: bool,
}

/// Work requested by a driver.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub enum Demand {
    /// Ranks that are scheduled together or not at all.
    Gang {
        /// Minimum and maximum world size.
        ranks: RangeInclusive<u32>,
        /// Kernel invocation that every rank runs.
        call: Call,
    },
    /// Independent work items.
    Map {
        /// Serialized items.
        items: Vec<Vec<u8>>,
        /// Kernel invocation applied to each item.
        call: Call,
        /// Caching and failure policy for the items.
        rule: ItemRule,
        /// Whether the map is open: the driver adds items with [`DriverAction::Extend`], receives
        /// results incrementally as [`DriverEvent::Results`], and completes the map with
        /// [`DriverAction::Close`].
        open: bool,
    },
}

/// Caching and failure policy for the items of a map.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum ItemRule {
    /// Every item is computed. A permanent item failure fails the map.
    Each,
    /// Like `Each`, but items are deterministic: duplicates are computed once, and cached results
    /// of earlier maps may be used.
    Reuse,
    /// Items run a user program. A failure affects only its item, and results are
    /// [`ProgramOutcome`]s. An item may run for any duration and never runs twice concurrently.
    Program {
        /// Number of retries for an item whose program failed.
        retries: u32,
    },
}

/// Result of an item of a map with [`ItemRule::Program`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum ProgramOutcome {
    /// Serialized result returned by the kernel.
    Completed(
        #[serde(serialize_with = "bytes::serialize")]
        #[serde(deserialize_with = "bytes::at_most::<_, { usize::MAX }>")]
        Vec<u8>,
    ),
    /// Error message of the last attempt.
    Failed(String),
}

/// Classification of an item's result, for result verification.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ResultStatus {
    /// The item has a value.
    Value,
    /// The item has no value, and another worker should report the same.
    Failure,
    /// The item exceeded its time limit, so the result cannot be compared with another worker's.
    Timeout,
}

/// An action requested by a driver step.
#[derive(Debug, Clone, PartialEq, Serialize)]
pub enum DriverAction {
    /// Schedules a demand.
    Run {
        /// ID of the demand; the driver numbers its demands from 1.
        demand: DemandId,
        /// Stage of the demand, one of [`Driver::stages`].
        stage: String,
        /// Description shown to users while the demand runs, such as "fine-tuning the compressed
        /// net".
        title: String,
        /// Gang or map to run.
        what: Demand,
    },
    /// Appends items to an open map, with consecutive indices.
    Extend {
        /// ID of the map's demand.
        demand: DemandId,
        /// Serialized items to append.
        items: Vec<Vec<u8>>,
    },
    /// Cancels items of an open map; they produce no result.
    Cancel {
        /// ID of the map's demand.
        demand: DemandId,
        /// Indices of the items to cancel.
        items: Vec<ItemIndex>,
    },
    /// Closes an open map and cancels its unfinished items.
    Close {
        /// ID of the map's demand.
        demand: DemandId,
    },
    /// Reports that the named stage started.
    StageStarted(String),
    /// Reports that the named stage finished.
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
        /// Contents, at most [`evoring_protocol::limits::DRIVER_BLOB_BYTES`].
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
    /// Reruns items of an open map whose results were retracted.
    Repeat {
        /// ID of the map's demand.
        demand: DemandId,
        /// Indices and contents of the items; an open map drops an item's contents once it has a
        /// result.
        items: Vec<(ItemIndex, Vec<u8>)>,
    },
}

/// A failed driver step, caused by a bug or by results that do not match the demand.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct DriverError(pub String);

/// A job's pure state machine.
pub trait Driver {
    /// Returns the names of the job's stages in order, for display.
    fn stages(&self) -> Vec<String>;
    /// Handles one event and returns the resulting actions.
    fn on(&mut self, event: &DriverEvent) -> Result<Vec<DriverAction>, DriverError>;
    /// Returns the result to record for an item, given the untrusted bytes that a worker reported.
    fn sanitize_result(&self, result: Vec<u8>) -> Vec<u8> {
        result
    }
    /// Classifies the result of an item. The scheduler does not decode results itself.
    fn result_status(&self, _result: &[u8]) -> ResultStatus {
        ResultStatus::Value
    }
    /// Returns the client channel of an interactive job. Such a job ends when its client goes away.
    fn conversation(&self) -> Option<&Conversation> {
        None
    }
}
