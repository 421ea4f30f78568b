//! Outcomes and side effects of applying commands.

use evoring_protocol::event::EventKind;
use evoring_protocol::{DemandId, Digest, ErrorCode, ItemIndex, JobId, WorkerId};

/// Command outcomes and side effects from applying one log entry to the replicated state.
#[derive(Debug, Clone, PartialEq, Default)]
pub struct ApplyResult {
    /// Outcome of each command in the log entry, in order.
    pub outcomes: Vec<Outcome>,
    /// Side effects of the log entry's commands, in order.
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
        /// Whether this was a duplicate submission of an existing job.
        already_known: bool,
    },
    /// A coordinator was added to the group, or was already a member.
    MemberAdded {
        /// Node ID of the coordinator.
        id: u64,
    },
    /// The command was rejected.
    Refused {
        /// Machine-readable reason why the command was rejected.
        code: ErrorCode,
        /// Human-readable error message.
        message: String,
    },
}

/// A side effect of applying a command, for the scheduler or the I/O layer to act on.
#[derive(Debug, Clone, PartialEq)]
pub enum Effect {
    /// An event to append to the event log.
    Event(EventKind),
    /// A job requested a new gang or parallel map, which needs scheduling.
    DemandStarted {
        /// ID of the job that requested the work.
        job: JobId,
        /// ID, within its job, of the new gang or parallel map.
        demand: DemandId,
    },
    /// A gang or parallel map completed, failed or was closed, and needs no more scheduling.
    DemandEnded {
        /// ID of the job whose gang or parallel map ended.
        job: JobId,
        /// ID, within its job, of the gang or parallel map that ended.
        demand: DemandId,
    },
    /// Results were recorded for tasks of a parallel map.
    ItemsRecorded {
        /// ID of the job that the map belongs to.
        job: JobId,
        /// ID, within its job, of the parallel map that received results.
        demand: DemandId,
        /// Indices of the completed items.
        items: Vec<ItemIndex>,
    },
    /// A job canceled tasks of a parallel map because it no longer needs their results.
    ItemsCanceled {
        /// ID of the job that the map belongs to.
        job: JobId,
        /// ID, within its job, of the parallel map whose tasks were canceled.
        demand: DemandId,
        /// Indices of the canceled items.
        items: Vec<ItemIndex>,
    },
    /// Tasks of a parallel map need scheduling, because they were added or must be retried.
    ItemsPending {
        /// ID of the job that the map belongs to.
        job: JobId,
        /// ID, within its job, of the parallel map that has tasks to schedule.
        demand: DemandId,
        /// Indices of the tasks to schedule.
        items: Vec<ItemIndex>,
    },
    /// A job was pinned to a group of bit-identical workers, so its tasks may be scheduled.
    ClassAssigned {
        /// ID of the job.
        job: JobId,
    },
    /// A gang's ranks were assigned to worker slots and may start.
    RosterCommitted {
        /// ID of the job that the gang belongs to.
        job: JobId,
        /// ID, within its job, of the gang whose ranks may start.
        demand: DemandId,
    },
    /// A gang's current attempt ended, and its ranks lost their worker slots.
    RosterBroken {
        /// ID of the job that the gang belongs to.
        job: JobId,
        /// ID, within its job, of the gang whose attempt ended.
        demand: DemandId,
    },
    /// A gang's checkpoint is committed.
    Checkpointed {
        /// ID of the job that the gang belongs to.
        job: JobId,
        /// ID, within its job, of the gang that wrote the checkpoint.
        demand: DemandId,
    },
    /// A job finished, failed or was canceled, so all of its outstanding work ends.
    JobEnded {
        /// ID of the job.
        job: JobId,
    },
    /// A job's priority among its owner's jobs changed.
    PriorityChanged {
        /// ID of the job.
        job: JobId,
    },
    /// A worker was drained, undrained or excluded for returning wrong results.
    WorkerDrained {
        /// ID of the worker.
        worker: WorkerId,
    },
    /// Write this job output to the blob store, then propose [`super::Command::BlobStored`].
    StoreBlob(Digest),
}
