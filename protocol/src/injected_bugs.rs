//! Deliberate bugs, modeled on real ones in similar systems. They exist only in simulator builds
//! (`--cfg evoring_injected_bugs`), and the simulator must detect each one (`docs/simulation.md`).
//!
//! Injection sites use `#[cfg(evoring_injected_bugs)] if is_injected(..)`. At most one bug is
//! active at a time, process-wide.

use std::sync::atomic::{AtomicUsize, Ordering};

static INJECTED: AtomicUsize = AtomicUsize::new(0);

macro_rules! injected_bugs {
    ($($(#[doc = $what:literal])* $name:ident,)*) => {
        /// An injected bug.
        #[derive(Debug, Clone, Copy, PartialEq, Eq)]
        pub enum InjectedBug {
            $($(#[doc = $what])* $name,)*
        }

        impl InjectedBug {
            /// All bugs, ordered by number.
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
    /// A vote is sent before it is durable.
    VotesBeforeDurable,
    /// A follower acknowledges entries before they are durable.
    AppendsBeforeDurable,
    /// The vote is not stored with its term.
    VoteNotStored,
    /// Of writes batched into one transaction, only the first one's term, vote and commit are
    /// stored.
    BatchedWriteDropsHardState,
    /// A snapshot is stored without a commit index that covers it.
    SnapshotWithoutCommit,
    /// A snapshot is stored with the previous snapshot's membership.
    SnapshotMembershipStale,
    /// A snapshot is stored with the current term instead of its last entry's.
    SnapshotTermIsCurrent,
    /// A snapshot omits the submission keys.
    SnapshotOmitsKeys,
    /// A write that failed on a full disk is acknowledged.
    FailedWriteIgnored,
    /// Writes are not synced to disk.
    WritesNotSynced,
    /// A corrupt log is treated as empty.
    CorruptLogTruncated,
    /// A label request is acknowledged when proposed instead of when committed.
    RepliesBeforeCommit,
    /// Clients waiting for the same entry get each other's replies.
    RepliesSwapped,
    /// Applying an entry reads the local clock.
    ClockInApply,
    /// Replicated time goes backward when the leader's clock does.
    TimeNotMonotonic,
    /// The records version is raised before all members support it.
    VersionRaisedEarly,
    /// A submission with a known idempotency key is accepted again.
    IdempotencyKeyIgnored,
    /// A duplicate result is recorded twice.
    ResultRecordedTwice,
    /// A report from a rank of an old roster is applied to the new roster.
    StaleRosterAccepted,
    /// A joint configuration is never left.
    JointConfigNeverLeft,
    /// The ID of a removed member is reused.
    MemberIdReused,
    /// An agent starts new work on a slot before the old work has stopped.
    StartsBeforeStopped,
    /// Entries are added to append messages with a different index (as `raft` does when batching).
    AppendsBatched,
    /// A result is accepted although its lease belongs to another worker.
    ForeignLeaseAccepted,
    /// A result is accepted although the seal of its lease is invalid.
    ForgedLeaseAccepted,
    /// A delayed duplicate of a label request is applied again.
    DuplicateLabelApplied,
    /// Items of a lost lease are never reassigned.
    LostItemsNotReassigned,
    /// A gang waits for ranks that no longer exist.
    GangWaitsForLostRanks,
    /// An agent does not resend lost reports.
    OutboxNotResent,
    /// A leader serves reads without confirming its leadership.
    ReadsWithoutQuorum,
    /// A gang with a new roster restarts from scratch although it has a checkpoint.
    CheckpointIgnored,
    /// A worker is distrusted although its result matches another worker's.
    CorrectWorkerDistrusted,
    /// A worker that returned a wrong result gets more work.
    FaultyWorkerScheduled,
    /// A preempted gang is never rescheduled.
    PreemptedNotRescheduled,
    /// A snapshot omits the owners' quotas.
    SnapshotOmitsQuotas,
    /// A worker without a peer address gets a rank of a multi-host gang.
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
