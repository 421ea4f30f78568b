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
        /// The new connection.
        connection: ConnectionId,
        /// The handshake, whose worker name has been checked against the certificate.
        hello: Hello,
    },
    /// A worker sent a message after its handshake.
    Report {
        /// The connection on which the message arrived.
        connection: ConnectionId,
        /// The message.
        report: WorkerReport,
    },
    /// A worker connection closed.
    Disconnected {
        /// The closed connection.
        connection: ConnectionId,
        /// Human-readable cause.
        reason: String,
    },
    /// A log entry was applied to the replicated state, with these effects.
    Applied(&'a [Effect]),
    /// The log became writable or read-only. No work is assigned while it is read-only.
    Writable(bool),
    /// Periodic timer.
    Tick,
}

/// A side effect that the scheduler asks its caller to perform.
#[derive(Debug, Clone, PartialEq)]
pub enum Action {
    /// Send a command to a worker.
    Send {
        /// The worker's connection.
        connection: ConnectionId,
        /// The command to send.
        command: WorkerCommand,
    },
    /// Close a worker connection.
    Close {
        /// The connection to close.
        connection: ConnectionId,
        /// Human-readable cause.
        reason: String,
    },
    /// Propose a command to the Raft log.
    Propose {
        /// The command to propose.
        command: Command,
        /// Connection and sequence number of a report to acknowledge once the command is applied.
        acknowledge: Option<(ConnectionId, u64)>,
    },
    /// Propose [`Command::CommitRoster`]; the caller adds a cryptographically random secret.
    ProposeRoster {
        /// The gang's job.
        job: JobId,
        /// The gang.
        demand: DemandId,
        /// Number of the new roster.
        number: RosterNumber,
        /// Members, in rank order.
        members: Vec<Member>,
    },
    /// Append an event to the event file.
    Event(EventKind),
    /// Append lines to a job's log.
    Log {
        /// ID of the job.
        job: JobId,
        /// The worker that wrote the lines; `None` for the coordinator.
        worker: Option<WorkerId>,
        /// The lines to append.
        lines: Vec<String>,
    },
}
