//! Drivers: what a job runs next.
//!
//! A driver lives in the replicated state. Each step takes one event, changes the driver and
//! returns actions; it is a pure function, takes at most 10 ms, and uses only + − × ÷ √,
//! `total_cmp` and `libm`. The caller works on a copy, so an error leaves no half-made step.

use crate::conversation::Conversation;
use evoring_protocol::bounded::bytes;
use evoring_protocol::work::{KernelName, Progress, WorkError};
use evoring_protocol::{DemandId, Digest, ItemIndex};
use serde::{Deserialize, Serialize};
use std::ops::RangeInclusive;

/// What a driver hears.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub enum DriverEvent {
    /// The job was accepted; comes once, first.
    Start,
    /// A gang ended with this result.
    GangFinished {
        /// The demand.
        demand: DemandId,
        /// The kernel's result, at most [`evoring_protocol::limits::RESULT_BYTES`].
        result: Vec<u8>,
    },
    /// Every item of a map has a result.
    MapFinished {
        /// The demand.
        demand: DemandId,
        /// Results in the order of the items.
        results: Vec<Vec<u8>>,
        /// Items that were computed for this map.
        evaluated: u32,
        /// Items answered from the cache or from an equal item of the same map.
        cache_hits: u32,
    },
    /// Items of an open map have results; everything that one log entry brought at once.
    Results {
        /// The demand.
        demand: DemandId,
        /// Items and their results, each item once unless it is repeated ([`DriverAction::Repeat`]).
        results: Vec<(ItemIndex, Vec<u8>)>,
    },
    /// A demand failed for good (an error that no retry mends, or too many attempts).
    DemandFailed {
        /// The demand.
        demand: DemandId,
        /// The error.
        error: WorkError,
    },
    /// The job's client said something; comes only to drivers with a [`Conversation`].
    Told(Vec<u8>),
    /// Results of an open map that it has heard came from a worker that answers wrongly.
    Retracted {
        /// The map.
        demand: DemandId,
        /// The results, each once.
        results: Vec<UncheckedResult>,
    },
}

/// A result that counted without a comparison with another worker's.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct UncheckedResult {
    /// Its item.
    pub index: ItemIndex,
    /// Whether it was a program's answer without a value.
    pub is_failure: bool,
}

/// What the ranks of a gang or the items of a map run.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Call {
    /// How it is computed.
    pub kernel: KernelName,
    /// The kernel's arguments.
    #[serde(serialize_with = "bytes::serialize")]
    #[serde(deserialize_with = "bytes::at_most::<_, { usize::MAX }>")]
    pub payload: Vec<u8>,
    /// Blobs that it reads.
    pub inputs: Vec<Digest>,
    /// Whether the kernel runs the submitter's own code; a failed rank then does not count against its worker.
    pub runs_user_code: bool,
}

/// Work that a driver wants done.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub enum Demand {
    /// Ranks that run together or not at all.
    Gang {
        /// Fewest and most ranks.
        ranks: RangeInclusive<u32>,
        /// What they run.
        call: Call,
    },
    /// Independent items.
    Map {
        /// The items.
        items: Vec<Vec<u8>>,
        /// What they run.
        call: Call,
        /// What may be done with them.
        rule: ItemRule,
        /// Items are added while it runs ([`DriverAction::Extend`]), results are heard in batches
        /// ([`DriverEvent::Results`]), and it ends when the driver says so ([`DriverAction::Close`]).
        open: bool,
    },
}

/// What may be done with the items of a map, and what becomes of those that fail.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum ItemRule {
    /// Each is computed; one that fails for good fails the map.
    Each,
    /// The same, and equal items have equal results: they are computed once, and may be answered by
    /// results of earlier maps.
    Reuse,
    /// Programs of users: a failure is the result of its item alone, and results are
    /// [`ProgramOutcome`]s. An item takes as long as it takes, and never runs twice at once.
    Program {
        /// Further attempts at an item whose program failed.
        retries: u32,
    },
}

/// Result of an item of a map with [`ItemRule::Program`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum ProgramOutcome {
    /// What the kernel gave.
    Answered(
        #[serde(serialize_with = "bytes::serialize")]
        #[serde(deserialize_with = "bytes::at_most::<_, { usize::MAX }>")]
        Vec<u8>,
    ),
    /// Why the last attempt gave nothing.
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

/// What a driver wants.
#[derive(Debug, Clone, PartialEq, Serialize)]
pub enum DriverAction {
    /// Run this. The driver numbers its demands from 1; `stage` is one of [`Driver::stages`].
    Run {
        /// Number of the demand.
        demand: DemandId,
        /// Stage it belongs to.
        stage: String,
        /// What to show people while it runs ("fine-tuning the compressed net").
        title: String,
        /// The work.
        what: Demand,
    },
    /// Add items to an open map; their indices follow those that it has.
    Extend {
        /// The map.
        demand: DemandId,
        /// The items.
        items: Vec<Vec<u8>>,
    },
    /// Give up items of an open map; they get no result.
    GiveUp {
        /// The map.
        demand: DemandId,
        /// The items.
        items: Vec<ItemIndex>,
    },
    /// End an open map; items without a result are given up.
    Close {
        /// The map.
        demand: DemandId,
    },
    /// A stage began.
    StageStarted(String),
    /// A stage ended.
    StageFinished(String),
    /// The job came a step further.
    Progress {
        /// What is counted ("generation").
        title: String,
        /// How far it has come.
        progress: Progress,
    },
    /// Write a blob and list it among the job's artifacts under this name.
    Store {
        /// Name, unique within the job.
        name: String,
        /// At most [`evoring_protocol::limits::DRIVER_BLOB_BYTES`].
        bytes: Vec<u8>,
    },
    /// List a blob that a kernel wrote among the job's artifacts.
    Artifact {
        /// Name, unique within the job.
        name: String,
        /// The blob.
        digest: Digest,
    },
    /// The job has its result; comes once, last.
    Finish {
        /// Numbers that the job is known by, also when everything else is forgotten: at most
        /// [`evoring_protocol::limits::METRICS`], the most important first.
        metrics: Vec<(String, f64)>,
    },
    /// The job has failed; comes once, last.
    Fail {
        /// What failed, where, and what to do.
        error: String,
    },
    /// Compute items of an open map again whose results were retracted.
    Repeat {
        /// The map.
        demand: DemandId,
        /// The items with their contents, which an open map forgets with the results.
        items: Vec<(ItemIndex, Vec<u8>)>,
    },
}

/// A step that could not be taken: a defect, or results that do not fit the demand.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct DriverError(pub String);

/// A job's pure state machine.
pub trait Driver {
    /// Stages in order, for people.
    fn stages(&self) -> Vec<String>;
    /// Takes one step.
    fn on(&mut self, event: &DriverEvent) -> Result<Vec<DriverAction>, DriverError>;
    /// Returns the result to record for an item, given the untrusted bytes that a worker reported.
    fn sanitize_result(&self, result: Vec<u8>) -> Vec<u8> {
        result
    }
    /// Classifies the result of an item. The scheduler does not decode results itself.
    fn result_status(&self, _result: &[u8]) -> ResultStatus {
        ResultStatus::Value
    }
    /// What it says to its client, if it talks with one: the job then ends with the client.
    fn conversation(&self) -> Option<&Conversation> {
        None
    }
}
