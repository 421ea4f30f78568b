//! Outcomes and side effects of applying commands.

use evoring_protocol::event::EventKind;
use evoring_protocol::{DemandId, Digest, ErrorCode, ItemIndex, JobId, WorkerId};

/// Result of applying one entry.
#[derive(Debug, Clone, PartialEq, Default)]
pub struct ApplyResult {
    /// Outcome of each command, in order.
    pub outcomes: Vec<Outcome>,
    /// Side effects of all commands, in order.
    pub effects: Vec<Effect>,
}

/// Outcome of a command, returned to the client that requested it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Outcome {
    /// The command succeeded, or had already been applied.
    Done,
    /// A job was accepted, now or by an earlier submission with the same key.
    Submitted {
        /// ID of the job.
        job: JobId,
        /// Whether an earlier submission with the same key created the job.
        already_known: bool,
    },
    /// A coordinator was added to the group, or was already a member.
    MemberAdded {
        /// Node ID of the coordinator.
        id: u64,
    },
    /// The command was rejected.
    Refused {
        /// Error category.
        code: ErrorCode,
        /// Human-readable error message.
        message: String,
    },
}

/// A side effect of a command, for the scheduler or the shell to act on.
#[derive(Debug, Clone, PartialEq)]
pub enum Effect {
    /// An event to append to the event log.
    Event(EventKind),
    /// A demand was created and needs scheduling.
    DemandStarted {
        /// ID of the job that the demand belongs to.
        job: JobId,
        /// ID of the new demand.
        demand: DemandId,
    },
    /// A demand completed, failed or was closed, and needs no more scheduling.
    DemandEnded {
        /// ID of the job that the demand belongs to.
        job: JobId,
        /// ID of the removed demand.
        demand: DemandId,
    },
    /// Results were recorded for map items.
    ItemsRecorded {
        /// ID of the job that the map belongs to.
        job: JobId,
        /// Demand ID of the map.
        demand: DemandId,
        /// Indices of the completed items.
        items: Vec<ItemIndex>,
    },
    /// The driver canceled map items whose results it no longer needs.
    ItemsCanceled {
        /// ID of the job that the map belongs to.
        job: JobId,
        /// Demand ID of the map.
        demand: DemandId,
        /// Indices of the canceled items.
        items: Vec<ItemIndex>,
    },
    /// Map items need scheduling, because they were added or must be retried.
    ItemsPending {
        /// ID of the job that the map belongs to.
        job: JobId,
        /// Demand ID of the map.
        demand: DemandId,
        /// Indices of the pending items.
        items: Vec<ItemIndex>,
    },
    /// A job was pinned to a numerics class, so its map items may be leased.
    ClassAssigned {
        /// ID of the job.
        job: JobId,
    },
    /// A gang's roster was committed, so its ranks may start.
    RosterCommitted {
        /// ID of the job that the gang belongs to.
        job: JobId,
        /// Demand ID of the gang.
        demand: DemandId,
    },
    /// A gang's roster was invalidated.
    RosterBroken {
        /// ID of the job that the gang belongs to.
        job: JobId,
        /// Demand ID of the gang.
        demand: DemandId,
    },
    /// A gang's checkpoint is committed.
    Checkpointed {
        /// ID of the job that the gang belongs to.
        job: JobId,
        /// Demand ID of the gang.
        demand: DemandId,
    },
    /// A job finished, failed or was canceled, which ends all of its demands.
    JobEnded {
        /// ID of the job.
        job: JobId,
    },
    /// A job's priority among its owner's jobs changed.
    PriorityChanged {
        /// ID of the job.
        job: JobId,
    },
    /// A worker was drained, undrained or distrusted.
    WorkerDrained {
        /// ID of the worker.
        worker: WorkerId,
    },
    /// Write a pending blob to the blob store, then propose [`super::Command::BlobStored`].
    StoreBlob(Digest),
}
