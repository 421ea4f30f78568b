//! Machine-readable state changes, as shown by `evoring events`.

use crate::work::{FailureCause, Progress};
use crate::{Attempt, DemandId, Digest, ItemIndex, JobId, Rank, RosterNumber, SlotIndex, WorkerId};
use serde::{Deserialize, Serialize};
use std::fmt;

/// A cluster event. Event numbers are consecutive and survive restarts, but each coordinator has
/// its own numbering.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Event {
    /// Position in the coordinator's event file, from 1.
    pub number: u64,
    /// Coordinator's wall-clock time, in milliseconds since the Unix epoch.
    pub time_ms: u64,
    /// Index of the log entry that caused the event; such events exist on every coordinator. Events
    /// with `None` exist only on the coordinator that was leader at the time.
    pub entry: Option<u64>,
    /// Type and payload of the event.
    pub kind: EventKind,
}

/// Reason why a gang's current ranks stopped without a result. `reason` fields are for display.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum RosterEnd {
    /// Planned resize, with no work lost: the gang takes more slots or moves off a drained worker.
    Resized {
        /// Number of ranks that the gang had before the resize.
        from: u32,
        /// Step of the checkpoint from which the resized gang resumes.
        step: u64,
    },
    /// A worker that ran one of the gang's ranks was lost, or reconnected without that rank.
    MemberLost {
        /// Description of the lost worker and of how it was lost.
        reason: String,
    },
    /// A rank lost its connection to another rank, and no root cause had been reported yet.
    PeerLost {
        /// Rank that reported losing its connection to another rank.
        rank: Rank,
        /// Error message from the rank that lost its connection.
        reason: String,
    },
    /// A rank failed or its executor exited.
    RankFailed {
        /// Rank that failed.
        rank: Rank,
        /// Error message from the rank.
        reason: String,
    },
    /// The gang was preempted in favor of an owner who is below their fair share.
    Preempted {
        /// User who receives the preempted gang's slots; empty for operators.
        by: String,
        /// Step that the gang will resume from.
        step: u64,
    },
}

impl RosterEnd {
    /// Returns the failure cause, or `None` for a planned resize or preemption.
    pub fn cause(&self) -> Option<FailureCause> {
        match self {
            Self::Resized { .. } | Self::Preempted { .. } => None,
            Self::MemberLost { .. } | Self::PeerLost { .. } => Some(FailureCause::Lost),
            Self::RankFailed { .. } => Some(FailureCause::Failed),
        }
    }

    /// Returns the reported error message, or an empty string for a planned resize or preemption.
    pub fn reason(&self) -> &str {
        match self {
            Self::Resized { .. } | Self::Preempted { .. } => "",
            Self::MemberLost { reason }
            | Self::PeerLost { reason, .. }
            | Self::RankFailed { reason, .. } => reason,
        }
    }
}

impl fmt::Display for RosterEnd {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Resized { from, step } => write!(
                f,
                "gang is rescheduled at its checkpoint of step {step}; previous world size: {from}"
            ),
            Self::Preempted { by, step } => write!(
                f,
                "gang preempted by {}; it will resume from step {step}",
                if by.is_empty() { "the operators" } else { by }
            ),
            Self::MemberLost { reason } => f.write_str(reason),
            Self::PeerLost { rank, reason } | Self::RankFailed { rank, reason } => {
                write!(f, "rank {rank}: {reason}")
            }
        }
    }
}

/// Event types. In JSON, `kind` is an object with one field, named after the variant, that holds
/// the payload (see `docs/formats.md`).
#[expect(
    missing_docs,
    reason = "fields are self-explanatory IDs, counts and strings; units are in their names"
)]
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum EventKind {
    /// A coordinator process became the leader.
    CoordinatorStarted { process: u32, term: u64 },
    /// The coordinator became read-only because its disk is full or has failed.
    CoordinatorReadOnly { reason: String },
    /// The coordinator accepts writes again.
    CoordinatorWritable,
    /// A worker connected.
    WorkerJoined {
        worker: WorkerId,
        process: u32,
        slots: u32,
        held_items: u32,
        held_ranks: u32,
    },
    /// A worker disconnected or timed out. The counts are the work that it held at the time.
    WorkerLost {
        worker: WorkerId,
        held_items: u32,
        held_ranks: u32,
        reason: String,
    },
    /// An executor process exited.
    ExecutorExited {
        worker: WorkerId,
        slot: SlotIndex,
        process: u32,
        held_items: u32,
        held_ranks: u32,
        status: String,
    },
    /// An executor's PID appeared in a heartbeat for the first time.
    ExecutorStarted {
        worker: WorkerId,
        slot: SlotIndex,
        process: u32,
    },
    /// A job was accepted.
    JobSubmitted {
        job: JobId,
        name: String,
        kind: String,
    },
    /// A job stage started.
    StageStarted { job: JobId, stage: String },
    /// A job stage finished.
    StageFinished { job: JobId, stage: String },
    /// A batch of tasks was leased to a worker slot. After a coordinator restart, an unfinished
    /// task is leased again unless a worker reports that it still runs it. `is_speculative` marks
    /// speculative execution of slow tasks.
    LeaseGranted {
        job: JobId,
        demand: DemandId,
        stage: String,
        worker: WorkerId,
        slot: SlotIndex,
        items: Vec<(ItemIndex, Attempt)>,
        is_speculative: bool,
    },
    /// Failed or lost tasks were requeued for another attempt.
    ItemsRetried {
        job: JobId,
        demand: DemandId,
        stage: String,
        items: Vec<(ItemIndex, Attempt)>,
        reason: String,
    },
    /// The assignment of a gang's ranks to worker slots was committed to the Raft log.
    RosterCommitted {
        job: JobId,
        demand: DemandId,
        stage: String,
        roster: RosterNumber,
        members: Vec<(WorkerId, SlotIndex)>,
        resume_step: u64,
    },
    /// A gang's ranks stopped without a result. The gang restarts with a new rank assignment.
    RosterBroken {
        job: JobId,
        demand: DemandId,
        stage: String,
        roster: RosterNumber,
        cause: RosterEnd,
    },
    /// A checkpoint was durably stored.
    Checkpointed {
        job: JobId,
        demand: DemandId,
        step: u64,
        digest: Digest,
    },
    /// A job made progress. `title` names the unit that is counted, such as "generation".
    Progressed {
        job: JobId,
        title: String,
        progress: Progress,
    },
    /// A job finished successfully.
    JobFinished { job: JobId },
    /// A job failed.
    JobFailed { job: JobId, error: String },
    /// A job was canceled.
    JobCancelled { job: JobId },
    /// Task results were durably recorded. These tasks are never run again.
    ItemsRecorded {
        job: JobId,
        demand: DemandId,
        stage: String,
        items: Vec<ItemIndex>,
    },
}
