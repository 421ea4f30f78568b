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
    /// Entries were committed and must be applied.
    Committed(Vec<CommittedEntry>),
    /// This node was elected leader.
    Elected {
        /// Term in which this node was elected.
        term: u64,
    },
    /// This node is no longer the leader.
    SteppedDown,
    /// Consensus dropped a proposal.
    Refused {
        /// Token of the proposal.
        token: u64,
        /// Reason for dropping the proposal.
        reason: ProposeError,
    },
    /// A snapshot from the leader replaces the state.
    Installed {
        /// Last log index included in the snapshot.
        index: u64,
        /// Term of the entry at `index`.
        term: u64,
        /// The encoded state.
        data: Vec<u8>,
    },
    /// The leader changed; `None` if no leader is known.
    Leader(Option<u64>),
    /// A linearizable read may be served once `index` is applied.
    ReadReady {
        /// Token of the read request.
        token: u64,
        /// Read index: the commit index that the read must observe.
        index: u64,
    },
    /// A linearizable read failed because this node is not the leader.
    ReadFailed {
        /// Token of the read request.
        token: u64,
    },
    /// A new member needs a snapshot at `index` or later.
    SnapshotRequested {
        /// Minimum index of the snapshot.
        index: u64,
    },
    /// Consensus reported the status of the Raft group.
    Group(Box<GroupReport>),
    /// A member sent a health report.
    Health {
        /// Node ID of the member.
        id: u64,
        /// Health as reported by the member.
        health: PeerHealth,
    },
    /// Connectivity to a member changed.
    Contact {
        /// Node ID of the member.
        id: u64,
        /// Connection error, or `None` if the member is reachable.
        problem: Option<String>,
    },
    /// A member has durably claimed its node ID.
    Joined {
        /// Node ID of the member.
        id: u64,
    },
    /// The log became unwritable (`Err`, with the reason) or writable again (`Ok`).
    Store(Result<(), String>),
    /// Disk space became too low for new jobs (`Some`, with the reason) or recovered (`None`).
    Space(Option<String>),
    /// A worker sent its handshake.
    Hello {
        /// Connection of the worker.
        connection: ConnectionId,
        /// Handshake message.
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
        /// Identifies the request in the reply.
        ticket: Ticket,
        /// Job to submit.
        submission: Box<Submission>,
        /// Whether to reject the job if its gangs need more slots than the cluster has.
        refuse_unless_fits: bool,
    },
    /// A client requests a state change.
    Write {
        /// Identifies the request in the reply.
        ticket: Ticket,
        /// Command to propose.
        command: Command,
    },
    /// A client sends a read-only query.
    Query {
        /// Identifies the query in the response.
        ticket: Ticket,
        /// Query to serve.
        question: Query,
    },
    /// A driver's pending blob was written to the blob store.
    BlobStored(Digest),
    /// The periodic timer fired.
    Tick,
}

/// An output of the coordinator core, for the shell to execute.
#[derive(Debug, Clone, PartialEq)]
pub enum Action {
    /// Propose an entry.
    Propose {
        /// Identifies the proposal in later events.
        token: u64,
        /// Encoded log entry.
        data: Vec<u8>,
    },
    /// Report to consensus that all entries up to this index are applied.
    Applied(u64),
    /// Store a snapshot of the state.
    Snapshot {
        /// Last log index included in the snapshot.
        index: u64,
        /// Encoded state.
        data: Vec<u8>,
    },
    /// Send a command to a worker.
    Send {
        /// Connection of the worker.
        connection: ConnectionId,
        /// Command to send.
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
        /// Ticket of the request.
        ticket: Ticket,
        /// Outcome of the command, or the reason it was not served.
        outcome: Result<Outcome, Denial>,
    },
    /// Respond to a client's query.
    QueryResponse {
        /// Ticket of the query.
        ticket: Ticket,
        /// Query result, or the reason it was not served.
        answer: Result<QueryResult, Denial>,
    },
    /// Start a linearizable read (ReadIndex).
    Read {
        /// Identifies the read in the resulting event.
        token: u64,
    },
    /// Transfer leadership to another member.
    TransferLeader {
        /// Node ID of the transferee.
        to: u64,
    },
    /// Set the desired membership of the group.
    Members(BTreeMap<u64, Member>),
    /// Append to the event log, unless it already holds the events of this log entry.
    Event {
        /// Index of the log entry that produced the event, if replaying the log reproduces it.
        index: Option<u64>,
        /// Event to append.
        kind: EventKind,
    },
    /// Append to a job's log.
    Log {
        /// ID of the job.
        job: JobId,
        /// Worker that wrote the lines, or `None` for the coordinator.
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
    /// The request failed with this error.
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
        /// Index of the entry.
        index: u64,
        /// Underlying decoding error.
        source: BatchError,
    },
    /// A snapshot from the leader cannot be decoded.
    #[error("cannot install the leader's snapshot at index {index}: {source}")]
    Snapshot {
        /// Index of the snapshot.
        index: u64,
        /// Underlying decoding error.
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
    /// Returns a test configuration for node 1.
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
