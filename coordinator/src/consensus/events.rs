//! Input events and output actions of the consensus state machine.

use super::UNCOMMITTED_BYTES;
use super::membership::DesiredMember;
use super::validate::Rejection;
use crate::storage::LogWrite;
use raft::eraftpb::{ConfState, Message};
use std::collections::BTreeMap;

/// An input to the consensus state machine.
#[derive(Debug)]
pub enum Event {
    /// Advances Raft's logical clock; sent every [`super::TICK_MS`] milliseconds.
    Tick,
    /// Starts an election immediately if possible. Used when a single-node group starts.
    Campaign,
    /// Proposes a command for the log.
    Propose {
        /// Identifies the proposal in [`Action::Refused`] and [`CommittedEntry::proposal`].
        token: u64,
        /// Encoded command to append to the Raft log.
        data: Vec<u8>,
    },
    /// Reports that the log write with this token, and every earlier one, is durable.
    Persisted {
        /// ID of the completed log write, from [`Action::Persist`].
        token: u64,
    },
    /// The state machine has applied all entries up to `index`.
    Applied {
        /// Index of the last applied entry.
        index: u64,
    },
    /// Stores a snapshot of the state machine and compacts the log up to its index.
    Snapshot {
        /// Last log index included in the snapshot.
        index: u64,
        /// Serialized state machine contents to store as the snapshot.
        data: Vec<u8>,
    },
    /// A Raft message arrived from a peer. Snapshots are already reassembled.
    Receive {
        /// Node ID of the sender, as authenticated by its connection.
        from: u64,
        /// Received Raft message.
        message: Box<Message>,
    },
    /// Requests a linearizable read (ReadIndex).
    Read {
        /// Caller-chosen ID of the read, echoed when it is confirmed or fails.
        token: u64,
    },
    /// Sets the target Raft membership, by node ID, that the leader works toward.
    Members(BTreeMap<u64, DesiredMember>),
    /// Reports the outcome of a snapshot transfer.
    SnapshotSent {
        /// ID of the node that the snapshot was sent to.
        to: u64,
        /// Whether the snapshot was delivered.
        arrived: bool,
    },
    /// Reports that a peer is unreachable.
    Unreachable {
        /// ID of the unreachable Raft node.
        id: u64,
    },
    /// Transfers leadership to the most up-to-date active voter, if this node is the leader.
    TransferLeader,
    /// Transfers leadership to a specific voter.
    TransferLeaderTo {
        /// ID of the Raft node that should become the leader.
        id: u64,
    },
    /// The process was suspended long enough that worker sessions may have timed out. A leader
    /// steps down, so that it rebuilds its state like any new leader if it is reelected.
    Paused,
}

/// A Raft log entry that is committed and ready to apply.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CommittedEntry {
    /// Log index of the entry.
    pub index: u64,
    /// Raft term in which the log entry was appended.
    pub term: u64,
    /// Caller-chosen proposal ID, if this process proposed the log entry.
    pub proposal: Option<u64>,
    /// Encoded command; empty for no-op and configuration change entries.
    pub data: Vec<u8>,
}

/// An output of the consensus state machine, for the caller to execute.
#[derive(Debug, PartialEq)]
pub enum Action {
    /// Write to the Raft log store and sync, then report [`Event::Persisted`].
    Persist {
        /// Monotonically increasing ID of the log write.
        token: u64,
        /// Entries, hard state and snapshot to write.
        write: LogWrite,
    },
    /// Send a Raft message to a peer.
    Send(Box<Message>),
    /// Fill this message with the latest stored snapshot and send it, then report
    /// [`Event::SnapshotSent`].
    SendSnapshot(Box<Message>),
    /// Take a snapshot at `index` or later: a new member needs one whose configuration includes it.
    RequestSnapshot {
        /// Index of the latest applied configuration change.
        index: u64,
    },
    /// Apply these committed entries in order.
    Apply(Vec<CommittedEntry>),
    /// Restore the state machine from this snapshot, then report [`Event::Applied`].
    Install {
        /// Last log index included in the snapshot.
        index: u64,
        /// Raft term of the last log entry included in the snapshot.
        term: u64,
        /// Serialized state machine contents to restore.
        data: Vec<u8>,
    },
    /// A linearizable read may be served once the log is applied up to `index`.
    ReadReady {
        /// Caller-chosen ID of the linearizable read that was confirmed.
        token: u64,
        /// Read index: the commit index that the read must observe.
        index: u64,
    },
    /// The read cannot be served because this node is not the leader.
    ReadFailed {
        /// Caller-chosen ID of the linearizable read that failed.
        token: u64,
    },
    /// The active membership configuration changed.
    Membership(ConfState),
    /// The Raft leader changed to the node with this ID; `None` if no leader is known.
    Leader(Option<u64>),
    /// A peer's message failed validation and was dropped.
    Rejected(Rejection),
    /// This node must shut down permanently.
    Stop(StopReason),
    /// This node became the leader. Its state machine is up to date once an entry of the new term
    /// has been applied.
    Elected {
        /// Raft term in which this coordinator was elected leader.
        term: u64,
    },
    /// This node is no longer the leader.
    SteppedDown,
    /// The proposal was dropped and will never be in the log.
    Refused {
        /// Caller-chosen ID of the dropped log proposal.
        token: u64,
        /// Reason why Raft dropped the proposed log entry.
        reason: ProposeError,
    },
}

/// Reason why a command proposed for the Raft log was dropped.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum ProposeError {
    /// This node is not the leader.
    #[error("this coordinator is not the leader")]
    NotLeader,
    /// Too much data is uncommitted, or a leadership transfer is in progress.
    #[error(
        "more than {UNCOMMITTED_BYTES} bytes are uncommitted, or a leadership transfer is in progress"
    )]
    Busy,
}

/// Reason why a Raft node must shut down permanently.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum StopReason {
    /// The node was removed from the group.
    #[error(
        "this coordinator was removed from its group; to rejoin, start it with an empty data directory and run `evoring cluster add`"
    )]
    Removed,
    /// The node lost log entries that it had acknowledged (`RAFT-5`).
    #[error(
        "{0}: acknowledged entries were lost on disk; remove this coordinator (`evoring cluster remove`), start it with an empty data directory and add it again"
    )]
    LogLost(Rejection),
    /// An invalid configuration change was committed (`RAFT-4`).
    #[error("entry {index} {what}; no coordinator can apply it: restore the group from a backup")]
    Membership {
        /// Log index of the invalid membership change.
        index: u64,
        /// Description of why the membership change cannot be applied.
        what: String,
    },
}

/// Identity and random seed of a Raft node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct NodeConfig {
    /// Node ID; must be nonzero.
    pub id: u64,
    /// Random per-process ID that distinguishes this process's proposals from those made before a
    /// restart.
    pub boot: u64,
    /// Seed for the randomized election timeouts.
    pub seed: u64,
}

/// Replication progress of a peer, as tracked by the leader.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct PeerProgress {
    /// Highest log index known to be replicated on the peer.
    pub matched: u64,
    /// Whether the peer responded within the last election timeout.
    pub is_active: bool,
}

/// Error from initializing Raft from the stored log.
#[derive(Debug, thiserror::Error)]
pub enum ConsensusError {
    /// `raft` rejected the stored state.
    #[error("cannot initialize Raft from the stored log: {0}")]
    Raft(#[from] raft::Error),
}
