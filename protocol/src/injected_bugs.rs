//! Deliberate bugs, modeled on real ones in similar systems. They exist only in simulator builds
//! (`--cfg evoring_injected_bugs`), and the simulator must detect each one (`docs/simulation.md`).
//!
//! Injection sites use `#[cfg(evoring_injected_bugs)] if is_injected(..)`. At most one bug is
//! active at a time, process-wide.

use std::sync::atomic::{AtomicUsize, Ordering};

static INJECTED: AtomicUsize = AtomicUsize::new(0);

macro_rules! injected_bugs {
    ($($(#[doc = $what:literal])* $name:ident,)*) => {
        /// A deliberate bug that can be switched on to check that the simulator detects it.
        #[derive(Debug, Clone, Copy, PartialEq, Eq)]
        pub enum InjectedBug {
            $($(#[doc = $what])* $name,)*
        }

        impl InjectedBug {
            /// All injectable bugs, ordered by number.
            pub const ALL: &'static [Self] = &[$(Self::$name,)*];

            /// Returns a one-line description of the bug.
            pub fn what(self) -> &'static str {
                match self {
                    $(Self::$name => concat!($($what),*).trim(),)*
                }
            }
        }
    };
}

injected_bugs! {
    /// Injected bug: a Raft vote is sent before it is durable.
    VotesBeforeDurable,
    /// Injected bug: a Raft follower acknowledges entries before they are durable.
    AppendsBeforeDurable,
    /// Injected bug: the Raft vote is not stored with its term.
    VoteNotStored,
    /// Injected bug: a batch of log writes stores only its first Raft term, vote and commit index.
    BatchedWriteDropsHardState,
    /// Injected bug: a Raft snapshot is stored without a commit index that covers it.
    SnapshotWithoutCommit,
    /// Injected bug: a Raft snapshot is stored with the previous snapshot's membership.
    SnapshotMembershipStale,
    /// Injected bug: a Raft snapshot is stored with the current term, not its last entry's.
    SnapshotTermIsCurrent,
    /// Injected bug: a Raft snapshot omits the idempotency keys of job submissions.
    SnapshotOmitsKeys,
    /// Injected bug: a write that failed on a full disk is acknowledged.
    FailedWriteIgnored,
    /// Injected bug: Raft log writes are not synced to disk.
    WritesNotSynced,
    /// Injected bug: a corrupt Raft log is treated as empty.
    CorruptLogTruncated,
    /// Injected bug: a request to label a job is acknowledged before Raft commits it.
    RepliesBeforeCommit,
    /// Injected bug: clients waiting for the same Raft entry get each other's replies.
    RepliesSwapped,
    /// Injected bug: applying a Raft entry reads the local clock, so replicas diverge.
    ClockInApply,
    /// Injected bug: replicated time goes backward when the leader's clock does.
    TimeNotMonotonic,
    /// Injected bug: the log format version is raised before all coordinators support it.
    VersionRaisedEarly,
    /// Injected bug: a job submission with a known idempotency key is accepted again.
    IdempotencyKeyIgnored,
    /// Injected bug: a duplicate task result is recorded twice.
    ResultRecordedTwice,
    /// Injected bug: a report sent by a rank before its gang restarted is applied afterward.
    StaleRosterAccepted,
    /// Injected bug: a Raft membership change never leaves joint consensus.
    JointConfigNeverLeft,
    /// Injected bug: the Raft ID of a removed coordinator is reused.
    MemberIdReused,
    /// Injected bug: a worker starts new work on a slot before the old work has stopped.
    StartsBeforeStopped,
    /// Injected bug: entries are batched into a Raft append message for a different log index.
    AppendsBatched,
    /// Injected bug: a result is accepted although its lease belongs to another worker.
    ForeignLeaseAccepted,
    /// Injected bug: a result is accepted although the HMAC of its lease is invalid.
    ForgedLeaseAccepted,
    /// Injected bug: a delayed duplicate of a request to label a job is applied again.
    DuplicateLabelApplied,
    /// Injected bug: the tasks of a lost lease are never reassigned.
    LostItemsNotReassigned,
    /// Injected bug: a gang waits for ranks that no longer exist.
    GangWaitsForLostRanks,
    /// Injected bug: a worker does not resend reports that were lost.
    OutboxNotResent,
    /// Injected bug: a Raft leader serves reads without confirming its leadership.
    ReadsWithoutQuorum,
    /// Injected bug: a restarted gang trains from scratch although it has a checkpoint.
    CheckpointIgnored,
    /// Injected bug: a worker is marked as faulty although its result matches another worker's.
    CorrectWorkerDistrusted,
    /// Injected bug: a worker that returned a wrong result gets more work.
    FaultyWorkerScheduled,
    /// Injected bug: a preempted gang is never rescheduled.
    PreemptedNotRescheduled,
    /// Injected bug: a Raft snapshot omits the users' quotas.
    SnapshotOmitsQuotas,
    /// Injected bug: a worker that peers cannot connect to gets a rank of a multi-host gang.
    RankWithoutPeerAddress,
}

impl InjectedBug {
    /// Returns the bug's 1-based number.
    pub fn number(self) -> usize {
        self as usize + 1
    }

    /// Returns the bug with the given 1-based number.
    pub fn of(number: usize) -> Option<Self> {
        Self::ALL.get(number.checked_sub(1)?).copied()
    }
}

/// Activates `bug` in this process, replacing the previous one. `None` disables injection.
pub fn inject(bug: Option<InjectedBug>) {
    INJECTED.store(bug.map_or(0, InjectedBug::number), Ordering::Relaxed);
}

/// Returns whether `bug` is active.
pub fn is_injected(bug: InjectedBug) -> bool {
    INJECTED.load(Ordering::Relaxed) == bug.number()
}

/// Returns the local wall-clock time in nanoseconds, which replicated state must never depend on.
pub fn machine_clock() -> u64 {
    let since = std::time::UNIX_EPOCH.elapsed().unwrap_or_default();
    since.as_nanos() as u64
}
