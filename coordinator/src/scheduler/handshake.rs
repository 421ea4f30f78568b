//! Validation of a worker's handshake and of the work that it claims to hold.

use super::context::Context;
use super::gangs::is_current;
use super::maps::is_authentic;
use super::table::WorkerTable;
use evoring_protocol::version::{BuildError, check_compatible};
use evoring_protocol::work::{HeldRank, Lease};
use evoring_protocol::worker::Hello;
use evoring_protocol::{ErrorCode, RemoteError, limits};

/// Checks a worker's handshake: compatible version, valid fields and no duplicate name.
pub fn validate(hello: &Hello, workers: &WorkerTable) -> Result<(), RemoteError> {
    check(hello)?;
    check_duplicate(hello, workers)
}

/// Returns the work that a reconnecting worker may continue: authentic leases with unfinished items
/// (`SCHED-3`), and ranks of a gang's current attempt.
pub fn work_to_keep(cx: &Context<'_>, hello: &Hello) -> (Vec<Lease>, Vec<HeldRank>) {
    let is_needed = |lease: &&Lease| {
        is_authentic(cx, &hello.worker, lease)
            && cx.map((lease.job, lease.demand)).is_some_and(|map| {
                let mut items = lease.items.iter();
                items.any(|item| map.attempt(item.index).is_some())
            })
    };
    let leases = hello.leases.iter().filter(is_needed);
    let ranks = hello
        .ranks
        .iter()
        .filter(|held| is_current(cx, &hello.worker, held));
    (leases.cloned().collect(), ranks.cloned().collect())
}

fn check(hello: &Hello) -> Result<(), RemoteError> {
    let invalid = |message: String| Err(RemoteError::new(ErrorCode::Invalid, message));
    // A different build with the same protocol is accepted; it gets its own numerics class.
    if let Err(error) = check_compatible(&hello.build) {
        let advice = match error {
            BuildError::TooNew { .. } => "upgrade the coordinators first",
            BuildError::TooOld { .. } => "upgrade the worker",
            BuildError::Malformed(_) => "run a build of Evoring there",
        };
        let message = format!("worker {}: {error}; {advice}", hello.worker);
        return Err(RemoteError::new(ErrorCode::VersionMismatch, message));
    }
    if hello.slots == 0 || hello.slots > limits::WORKER_SLOTS {
        return invalid(format!(
            "worker {} has {} slots, expected 1 to {}",
            hello.worker,
            hello.slots,
            limits::WORKER_SLOTS
        ));
    }
    for (what, text) in [("host", &hello.host), ("numerics class", &hello.numerics.0)] {
        if text.is_empty() || text.len() > 256 {
            return invalid(format!(
                "worker {}: {what} of {} bytes, expected 1 to 256",
                hello.worker,
                text.len()
            ));
        }
    }
    Ok(())
}

/// Rejects an agent that reconnects after another agent of the same name has replaced it. Both are
/// then alive, typically because a directory was copied, and would evict each other indefinitely.
fn check_duplicate(hello: &Hello, workers: &WorkerTable) -> Result<(), RemoteError> {
    let other = workers.by_name(&hello.worker);
    let other = other.filter(|other| other.connection.is_some());
    let Some(other) = other.filter(|other| other.replaced.contains(&hello.incarnation)) else {
        return Ok(());
    };
    let place = match other.host == hello.host {
        true => "on the same machine",
        false => "on another machine",
    };
    let message = format!(
        "two agents run as worker {}, process {} and the newer process {} {place}; give each machine its own name and directory (`evoring join` with --name and --dir)",
        hello.worker, hello.process, other.process
    );
    Err(RemoteError::new(ErrorCode::Invalid, message))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::scheduler::ConnectionId;
    use evoring_protocol::WorkerId;
    use evoring_protocol::numerics::NumericsClass;
    use evoring_protocol::version::{PROTOCOL_VERSION, build_id};

    fn hello(build: &str) -> Hello {
        Hello {
            build: build.to_owned(),
            worker: WorkerId::new("w0").unwrap(),
            incarnation: 1,
            process: 10,
            host: "h".to_owned(),
            slots: 1,
            numerics: NumericsClass("cpu".to_owned()),
            kernels: Vec::new(),
            metrics: None,
            leases: Vec::new(),
            ranks: Vec::new(),
        }
    }

    fn refusal(build: &str) -> Option<RemoteError> {
        check(&hello(build)).err()
    }

    // Claim (VERSION-1): a different build with the same protocol is accepted; otherwise the error
    // names the side to upgrade.
    // Method: synthetic build ids.
    #[test]
    fn builds_with_the_same_protocol_are_accepted() {
        assert_eq!(refusal(&build_id()), None);
        assert_eq!(refusal(&format!("9.8.7+protocol.{PROTOCOL_VERSION}")), None);
        for (build, advice) in [
            (
                format!("9.8.7+protocol.{}", PROTOCOL_VERSION + 1),
                "upgrade the coordinators first",
            ),
            ("0.0.1+protocol.0".to_owned(), "upgrade the worker"),
            ("0.1.0".to_owned(), "run a build of Evoring there"),
        ] {
            let error = refusal(&build).unwrap();
            assert_eq!(error.code, ErrorCode::VersionMismatch);
            assert!(error.message.starts_with("worker w0: "), "{error:?}");
            assert!(error.message.ends_with(advice), "{error:?}");
        }
    }

    // Claim: a replaced agent that reconnects is rejected with an explanation, while the successor
    // of a dead agent is accepted.
    // Method: three agents connect in turn, then the first reconnects.
    #[test]
    fn duplicate_agent_is_rejected() {
        let mut workers = WorkerTable::default();
        let agent = |incarnation| Hello {
            incarnation,
            ..hello(&build_id())
        };
        for incarnation in 1..=3 {
            assert_eq!(check_duplicate(&agent(incarnation), &workers), Ok(()));
            workers.connect(ConnectionId(incarnation), &agent(incarnation), 0);
        }
        assert_eq!(check_duplicate(&agent(3), &workers), Ok(()), "a reconnect");
        let error = check_duplicate(&agent(1), &workers).unwrap_err();
        assert!(!error.code.can_retry() && error.message.contains("two agents run as worker w0"));
        workers.disconnect(&WorkerId::new("w0").unwrap());
        assert_eq!(
            check_duplicate(&agent(1), &workers),
            Ok(()),
            "the other agents have left"
        );
    }
}
