//! Coverage counters ("sometimes" assertions): rare events that a long enough run must hit at least
//! once.

macro_rules! sometimes {
    ($($(#[doc = $doc:literal])* $name:ident,)*) => {
        /// A rare event that a long simulation run must hit at least once.
        #[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
        pub enum Sometimes {
            $($(#[doc = $doc])* $name,)*
        }

        impl Sometimes {
            /// All variants, in declaration order.
            pub const ALL: &'static [Self] = &[$(Self::$name,)*];
        }
    };
}

sometimes! {
    /// The network dropped a message.
    MessageLost,
    /// The network duplicated a message.
    MessageDuplicated,
    /// The network delayed a message enough to reorder it.
    MessageReordered,
    /// A coordinator process was killed.
    ProcessKilled,
    /// A coordinator process was killed with a disk write in flight.
    KilledWhileWriting,
    /// The network was partitioned in both directions.
    Partition,
    /// The network was partitioned in one direction only.
    OneWayPartition,
    /// A machine's network paths flapped between up and down.
    FlappingPath,
    /// The network became slow and lossy.
    NetworkDegraded,
    /// A coordinator process was paused.
    ProcessPaused,
    /// All coordinators were killed and restarted minutes later.
    AllKilled,
    /// All coordinators were paused for minutes.
    AllPaused,
    /// A job was submitted just before the recovery phase.
    LateJob,
    /// An item ran for longer than its lease.
    ItemHung,
    /// A coordinator's wall clock jumped.
    ClockJumped,
    /// A disk stalled.
    DiskStalled,
    /// A write failed because the disk was full.
    DiskFull,
    /// An `fsync` failed.
    SyncFailed,
    /// All coordinators lost power at once.
    GroupPowerCut,
    /// All coordinators lost power while at least one had a write in flight.
    GroupPowerCutWhileWriting,
    /// One coordinator lost power.
    PowerCut,
    /// A bit of a stored file was flipped.
    BitFlipped,
    /// A disk write landed at the wrong offset.
    WriteMisdirected,
    /// A corrupt log store was detected.
    CorruptionDetected,
    /// Disk corruption hit no live data: the store read back intact.
    HarmlessCorruption,
    /// A member lost its disk and rejoined under a new ID.
    DiskLost,
    /// A member with a corrupt store was replaced by a new member.
    MemberReplaced,
    /// A member was added to the Raft group.
    MemberAdded,
    /// A member was removed from the Raft group.
    MemberRemoved,
    /// A learner was promoted to voter.
    LearnerPromoted,
    /// A leader was elected in a joint configuration and left it during its term.
    JointConfigInherited,
    /// A removed member shut itself down.
    RemovedMemberStopped,
    /// A leadership transfer was requested.
    LeaderTransferRequested,
    /// A leader with a full disk transferred leadership to a member with free space.
    FullDiskLeaderTransfer,
    /// A leader transferred leadership because its disk was slow.
    SlowDiskLeaderTransfer,
    /// The consensus core handled several events in one batch.
    EventsBatched,
    /// A leader was elected.
    Elected,
    /// A leader stepped down.
    SteppedDown,
    /// A leader stepped down after a long pause.
    SteppedDownAfterPause,
    /// A non-leader rejected a proposal.
    ProposalRejected,
    /// A proposal was deferred because of a leadership transfer.
    ProposalDeferred,
    /// A snapshot was taken.
    SnapshotTaken,
    /// A snapshot was taken on demand for a follower because no existing one was suitable.
    SnapshotOnDemand,
    /// Conflicting entries in a follower's log were overwritten.
    TailOverwritten,
    /// A follower installed the leader's snapshot.
    SnapshotInstalled,
    /// A snapshot was lost in transit.
    SnapshotLost,
    /// A linearizable read was confirmed by a quorum.
    ReadConfirmed,
    /// A linearizable read failed.
    ReadFailed,
    /// A client read a job's status.
    JobStatusRead,
    /// A client was redirected to another coordinator.
    ClientRedirected,
    /// A client request timed out.
    RequestTimedOut,
    /// A fault triggered a burst of reads and label writes from all clients.
    ClientBurst,
    /// A duplicate submission was recognized by its key.
    DuplicateSubmission,
    /// An agent was redirected to another coordinator.
    AgentRedirected,
    /// An agent's connection broke.
    ConnectionBroken,
    /// An agent's process was killed.
    AgentKilled,
    /// A worker was paused.
    AgentPaused,
    /// An executor was killed.
    ExecutorKilled,
    /// A compromised worker forged a report about another worker's work.
    ReportForged,
    /// An item was reported after its result had been recorded.
    DuplicateReport,
    /// An item was queued for retry.
    ItemRetried,
    /// A lease expired on a live worker.
    LeaseExpired,
    /// The items of a slow lease were speculatively executed on another slot.
    SpeculativeLeaseGranted,
    /// A gang's roster was ended to add more ranks.
    GangResized,
    /// A gang was placed across several hosts.
    GangSpansHosts,
    /// A gang was preempted in favor of a waiting owner.
    GangPreempted,
    /// A worker was caught returning wrong results.
    FaultyWorkerDetected,
    /// Items computed by a faulty worker were queued for recomputation.
    ItemsRequeued,
    /// Results of a faulty worker were retracted after a driver had received them.
    ResultsRetracted,
    /// An owner's quota was set.
    QuotaSet,
    /// A gang's roster was replaced.
    RosterReplaced,
    /// A rank of a stale roster took a step after a rank of a newer roster had.
    StaleRosterStepped,
    /// A report from a stale roster was ignored.
    StaleRosterIgnored,
    /// A checkpoint was committed.
    Checkpointed,
    /// A job finished.
    JobFinished,
    /// A job was canceled.
    JobCancelled,
    /// A label was set.
    LabelSet,
    /// A label request was resent to a second coordinator.
    LabelResent,
    /// The records version was raised.
    VersionRaised,
}

/// Hit count of each [`Sometimes`] event.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Counters([u64; Sometimes::ALL.len()]);

impl Default for Counters {
    fn default() -> Self {
        Self([0; Sometimes::ALL.len()])
    }
}

impl Counters {
    pub(super) fn hit(&mut self, what: Sometimes) {
        self.0[what as usize] += 1;
    }

    /// Returns the hit count of an event.
    pub fn count(&self, what: Sometimes) -> u64 {
        self.0[what as usize]
    }

    /// Adds the counts of another run.
    pub fn add(&mut self, other: &Self) {
        for (mine, theirs) in self.0.iter_mut().zip(other.0) {
            *mine += theirs;
        }
    }

    /// Returns the events that were never hit.
    pub fn missing(&self) -> impl Iterator<Item = Sometimes> + '_ {
        let all = Sometimes::ALL.iter().copied();
        all.filter(|what| self.count(*what) == 0)
    }
}
