//! Inputs and outputs of the scheduler.

use crate::state::{Command, Effect};
use evoring_protocol::event::EventKind;
use evoring_protocol::work::Member;
use evoring_protocol::worker::{Hello, WorkerCommand, WorkerReport};
use evoring_protocol::{DemandId, JobId, RosterNumber, WorkerId};

/// Identifier of one worker connection; never reused.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ConnectionId(pub u64);

/// Timestamp of an event.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Now {
    /// Monotonic clock, in milliseconds since an arbitrary point in this process's lifetime.
    pub mono_ms: u64,
    /// Wall clock, in milliseconds since the Unix epoch.
    pub wall_ms: u64,
}

/// An input to the scheduler.
#[derive(Debug)]
pub enum Event<'a> {
    /// A worker opened a connection and sent its handshake.
    Hello {
        /// ID of the connection that the worker has just opened.
        connection: ConnectionId,
        /// Handshake message, whose worker name has been checked against the TLS certificate.
        hello: Hello,
    },
    /// A worker sent a message after its handshake.
    Report {
        /// Connection on which the worker's message arrived.
        connection: ConnectionId,
        /// Message that the worker sent to the scheduler.
        report: WorkerReport,
    },
    /// A worker connection closed.
    Disconnected {
        /// ID of the worker connection that closed.
        connection: ConnectionId,
        /// Human-readable reason why the worker's connection closed.
        reason: String,
    },
    /// A log entry was applied to the replicated state, with these effects.
    Applied(&'a [Effect]),
    /// The Raft log became writable (`true`) or read-only, which pauses scheduling.
    Writable(bool),
    /// Periodic timer event that drives the scheduler's timeouts and placement.
    Tick,
}

/// A side effect that the scheduler asks its caller to perform.
#[derive(Debug, Clone, PartialEq)]
pub enum Action {
    /// Send a command to a worker.
    Send {
        /// Connection of the worker that receives the command.
        connection: ConnectionId,
        /// Command to send to the worker.
        command: WorkerCommand,
    },
    /// Close a worker connection.
    Close {
        /// ID of the worker connection to close.
        connection: ConnectionId,
        /// Human-readable reason for closing the worker's connection.
        reason: String,
    },
    /// Propose a command to the Raft log.
    Propose {
        /// State-machine command to append to the Raft log.
        command: Command,
        /// Connection and sequence number of a worker report to acknowledge once this is applied.
        acknowledge: Option<(ConnectionId, u64)>,
    },
    /// Propose a gang's list of ranks as [`Command::CommitRoster`]; the caller adds a secret.
    ProposeRoster {
        /// ID of the job that the gang belongs to.
        job: JobId,
        /// ID of the gang within its job.
        demand: DemandId,
        /// Sequence number of the proposed roster (list of ranks) within its gang.
        number: RosterNumber,
        /// Worker and slot of each rank of the gang, in rank order.
        members: Vec<Member>,
    },
    /// Append an entry to the cluster's event log, which `evoring events` shows.
    Event(EventKind),
    /// Append lines to a job's log.
    Log {
        /// ID of the job whose log receives the lines.
        job: JobId,
        /// Worker that wrote the log lines; `None` for the coordinator.
        worker: Option<WorkerId>,
        /// Text lines to append to the job's log.
        lines: Vec<String>,
    },
}
