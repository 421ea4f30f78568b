//! Input events and output actions of the coordinator core.

use super::group::GroupReport;
use super::queries::{Query, QueryResult};
use crate::consensus::{CommittedEntry, ProposeError};
use crate::scheduler::ConnectionId;
use crate::state::{BatchError, Command, Member, Outcome, StateError, Submission};
use evoring_protocol::client::LeaderHint;
use evoring_protocol::event::EventKind;
use evoring_protocol::peer::PeerHealth;
use evoring_protocol::worker::{Hello, WorkerCommand, WorkerReport};
use evoring_protocol::{Digest, JobId, RemoteError, WorkerId};
use std::collections::BTreeMap;

/// Identifies a pending client request, so that its response can be routed back.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Ticket(pub u64);

/// An input to the coordinator core.
#[derive(Debug)]
pub enum Event {
    /// Raft log entries were committed and must be applied to the replicated state.
    Committed(Vec<CommittedEntry>),
    /// This node was elected leader.
    Elected {
        /// Raft term in which this coordinator was elected leader.
        term: u64,
    },
    /// This node is no longer the leader.
    SteppedDown,
    /// Raft dropped a log entry that this coordinator proposed.
    Refused {
        /// ID that was given to the dropped Raft proposal when it was made.
        token: u64,
        /// Reason why Raft dropped the proposed log entry.
        reason: ProposeError,
    },
    /// A snapshot from the Raft leader replaces this coordinator's replicated state.
    Installed {
        /// Last log index included in the snapshot.
        index: u64,
        /// Raft term of the last log entry included in the snapshot.
        term: u64,
        /// Serialized replicated state contained in the snapshot.
        data: Vec<u8>,
    },
    /// The Raft leader changed to the node with this ID; `None` if no leader is known.
    Leader(Option<u64>),
    /// A linearizable read may be served once `index` is applied.
    ReadReady {
        /// ID of the linearizable read that Raft has confirmed.
        token: u64,
        /// Read index: the commit index that the read must observe.
        index: u64,
    },
    /// A linearizable read failed because this node is not the leader.
    ReadFailed {
        /// ID of the linearizable read that failed.
        token: u64,
    },
    /// A coordinator that joins the Raft group needs a snapshot at log index `index` or later.
    SnapshotRequested {
        /// Log index that the requested snapshot must at least include.
        index: u64,
    },
    /// Consensus reported the status of the Raft group.
    Group(Box<GroupReport>),
    /// Another coordinator sent a report of its health.
    Health {
        /// Raft node ID of the coordinator that sent the health report.
        id: u64,
        /// Health that the other coordinator reported, such as its disk state and version.
        health: PeerHealth,
    },
    /// Another coordinator became reachable or unreachable.
    Contact {
        /// Raft node ID of the coordinator whose reachability changed.
        id: u64,
        /// Connection error, or `None` if the other coordinator is reachable.
        problem: Option<String>,
    },
    /// A joining coordinator has stored its assigned Raft node ID on its disk.
    Joined {
        /// Raft node ID of the coordinator that joined.
        id: u64,
    },
    /// The Raft log became unwritable (`Err`, with the reason) or writable again (`Ok`).
    Store(Result<(), String>),
    /// Disk space became too low for new jobs (`Some`, with the reason) or recovered (`None`).
    Space(Option<String>),
    /// A worker sent its handshake.
    Hello {
        /// Connection of the worker.
        connection: ConnectionId,
        /// First message on the worker's connection, listing its capabilities and running work.
        hello: Hello,
    },
    /// A worker sent a report.
    Report {
        /// Connection of the worker.
        connection: ConnectionId,
        /// Report sent by the worker.
        report: WorkerReport,
    },
    /// A worker's connection closed.
    Disconnected {
        /// Connection of the worker.
        connection: ConnectionId,
        /// Human-readable reason for the disconnect.
        reason: String,
    },
    /// A client submits a job.
    Submit {
        /// ID that routes the reply back to the submitting client.
        ticket: Ticket,
        /// Job to submit.
        submission: Box<Submission>,
        /// Whether to reject the job if its gangs need more slots than the cluster has.
        refuse_unless_fits: bool,
    },
    /// A client requests a change to the replicated state, such as canceling a job.
    Write {
        /// ID that routes the reply back to the requesting client.
        ticket: Ticket,
        /// State change that the client wants appended to the Raft log.
        command: Command,
    },
    /// A client sends a read-only query.
    Query {
        /// ID that routes the query's response back to the client.
        ticket: Ticket,
        /// Read-only query that the client sent.
        question: Query,
    },
    /// A blob that a job produced in the replicated state has been copied to the blob store.
    BlobStored(Digest),
    /// The coordinator's periodic timer fired, which drives timeouts and scheduling.
    Tick,
}

/// A side effect that the sans-IO coordinator core asks its caller to perform.
#[derive(Debug, Clone, PartialEq)]
pub enum Action {
    /// Propose an entry to the Raft log.
    Propose {
        /// ID by which later commit or refusal events refer to this Raft proposal.
        token: u64,
        /// Encoded log entry.
        data: Vec<u8>,
    },
    /// Report to Raft that all log entries up to this index are applied.
    Applied(u64),
    /// Store a snapshot of the replicated state.
    Snapshot {
        /// Last log index included in the snapshot.
        index: u64,
        /// Serialized replicated state to store as the snapshot.
        data: Vec<u8>,
    },
    /// Send a command to a worker.
    Send {
        /// Connection of the worker.
        connection: ConnectionId,
        /// Command to send to the worker.
        command: WorkerCommand,
    },
    /// Close a worker's connection.
    Close {
        /// Connection of the worker.
        connection: ConnectionId,
        /// Human-readable reason for closing the connection.
        reason: String,
    },
    /// Reply to a client's write request.
    Reply {
        /// ID of the client request that this reply belongs to.
        ticket: Ticket,
        /// Outcome of the client's write request, or the reason it was denied.
        outcome: Result<Outcome, Denial>,
    },
    /// Respond to a client's query.
    QueryResponse {
        /// ID of the client query that this response belongs to.
        ticket: Ticket,
        /// Query result, or the reason it was not served.
        answer: Result<QueryResult, Denial>,
    },
    /// Start a linearizable read (ReadIndex).
    Read {
        /// ID by which the later success or failure event refers to this linearizable read.
        token: u64,
    },
    /// Transfer Raft leadership to another coordinator.
    TransferLeader {
        /// Raft node ID of the coordinator that should become the leader.
        to: u64,
    },
    /// Set the coordinators that the Raft group should consist of, by node ID.
    Members(BTreeMap<u64, Member>),
    /// Append to the cluster's event log, skipping events that a Raft log replay repeats.
    Event {
        /// Index of the Raft entry that produced the event; `None` if a replay does not repeat it.
        index: Option<u64>,
        /// Event to append to the cluster's event log.
        kind: EventKind,
    },
    /// Append to a job's log.
    Log {
        /// ID of the job whose log receives the lines.
        job: JobId,
        /// Worker that wrote the log lines, or `None` for the coordinator.
        worker: Option<WorkerId>,
        /// Log lines to append.
        lines: Vec<String>,
    },
    /// Write a blob to the blob store.
    StoreBlob {
        /// Digest of the blob.
        digest: Digest,
        /// Contents of the blob.
        bytes: Vec<u8>,
    },
}

/// Reason why a client request was not served.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Denial {
    /// The client's request failed with this error.
    Error(RemoteError),
    /// This coordinator is not the leader; includes the leader's address if known.
    NotLeader(Option<LeaderHint>),
}

impl From<RemoteError> for Denial {
    fn from(error: RemoteError) -> Self {
        Self::Error(error)
    }
}

/// Fatal error: this build cannot apply the log, so the coordinator must stop.
#[derive(Debug, thiserror::Error)]
pub enum ApplyError {
    /// A log entry cannot be decoded.
    #[error("cannot apply log entry {index}: {source}")]
    Entry {
        /// Index of the Raft log entry that cannot be decoded.
        index: u64,
        /// Error from decoding the Raft log entry.
        source: BatchError,
    },
    /// A snapshot from the leader cannot be decoded.
    #[error("cannot install the leader's snapshot at index {index}: {source}")]
    Snapshot {
        /// Last log index included in the snapshot that cannot be decoded.
        index: u64,
        /// Error from decoding the leader's snapshot.
        source: StateError,
    },
}

/// Static configuration of the coordinator core.
#[derive(Debug, Clone)]
pub struct LeaderConfig {
    /// Operating system process ID, for status output and tests.
    pub process: u32,
    /// URL of the blob store, which is passed to agents.
    pub blobs: String,
    /// Raft node ID of this coordinator.
    pub id: u64,
    /// Name in this coordinator's certificate.
    pub name: String,
    /// Address at which other nodes reach this coordinator.
    pub address: String,
    /// Whether `address` was configured explicitly. Otherwise it is the listen address, which peers
    /// may know by a host name or through NAT.
    pub is_advertised: bool,
}

#[cfg(test)]
impl LeaderConfig {
    /// Returns a test configuration for a coordinator with Raft node ID 1.
    pub(crate) fn for_test(name: &str, address: &str) -> Self {
        Self {
            process: 1,
            blobs: "file:///blobs".to_owned(),
            id: 1,
            name: name.to_owned(),
            address: address.to_owned(),
            is_advertised: true,
        }
    }
}
