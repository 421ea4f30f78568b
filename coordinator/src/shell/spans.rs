//! Tracing spans of the coordinator: `connection`, `peer_link` and `job`.

use crate::scheduler::ConnectionId;
use evoring_protocol::{JobId, Role};
use std::net::SocketAddr;
use tracing::{Level, Span, info_span};

/// Creates the tracing span of an accepted connection.
pub(super) fn connection(id: ConnectionId, role: Role, name: &str, address: SocketAddr) -> Span {
    info_span!(parent: None, "connection", id = id.0, %role, %name, %address)
}

/// Creates the tracing span of the outbound connection to another coordinator.
pub(super) fn peer_link(member: u64, name: &str) -> Span {
    info_span!(parent: None, "peer_link", member, %name)
}

/// Creates the tracing span of a job, as a child of the current connection's span, if any.
pub(super) fn job(job: JobId) -> Span {
    info_span!("job", id = job.0)
}

/// Copies a line that the coordinator writes to a job's log into the process log, at debug level.
pub(super) fn log_job_line(id: JobId, line: &str) {
    // Avoids creating a span per line on the leader thread when debug logging is off.
    if tracing::enabled!(Level::DEBUG) {
        tracing::debug!(parent: &job(id), "{line}");
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn log_lines_name_their_connection_and_job() {
        let log = tempfile::NamedTempFile::new().unwrap();
        let subscriber = tracing_subscriber::fmt()
            .with_ansi(false)
            .with_max_level(Level::DEBUG)
            .with_writer(log.reopen().unwrap());
        tracing::subscriber::with_default(subscriber.finish(), || {
            let address = ([127, 0, 0, 1], 7400).into();
            let span = connection(ConnectionId(4), Role::Submitter, "alice", address);
            span.in_scope(|| log_job_line(JobId(7), "started"));
        });
        let log = std::fs::read_to_string(log.path()).unwrap();
        let spans = "connection{id=4 role=submitter name=alice address=127.0.0.1:7400}:job{id=7}";
        assert!(log.contains(spans), "{log}");
    }
}
