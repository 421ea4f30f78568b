//! Waiting for a local cluster to come up.

use crate::client::{Client, RequestError, unexpected};
use crate::exit::{Exit, Failure};
use crate::local::{ClusterSize, LocalCoordinator, START_TIMEOUT, group};
use crate::output::time::duration;
use evoring_protocol::client::{ClientReply, ClientRequest};
use std::cell::RefCell;
use std::time::Duration;

/// Interval for polling workers during startup.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Timeouts for cluster startup.
#[derive(Debug, Clone, Copy)]
pub(super) struct StartTimeouts {
    /// Time after which a slow cluster startup prints what it is waiting for.
    pub warn_after: Duration,
    /// Time after which cluster startup fails.
    pub fail_after: Duration,
}

impl Default for StartTimeouts {
    fn default() -> Self {
        Self {
            // Startup normally takes one or two seconds.
            warn_after: Duration::from_secs(5),
            fail_after: START_TIMEOUT,
        }
    }
}

/// Forms the Raft group, if there are several coordinators.
pub(super) async fn form_group(
    client: &mut Client,
    coordinators: &[LocalCoordinator],
    timeout: StartTimeouts,
    note: impl Fn(&str),
) -> Result<(), Failure> {
    let missing = RefCell::new("the coordinators are not responding".to_owned());
    let work = group::form(client, coordinators, &missing);
    within(timeout, &missing, note, work).await
}

/// Waits until every worker is connected, since a job that needs all slots is rejected before then.
/// `timeout` applies regardless of the client's own.
pub(super) async fn wait_for_workers(
    client: &mut Client,
    size: ClusterSize,
    timeout: StartTimeouts,
    note: impl Fn(&str),
) -> Result<(), Failure> {
    let missing = RefCell::new("the coordinator is not responding".to_owned());
    let work = async {
        loop {
            match client.try_request(&ClientRequest::Workers).await {
                Ok(ClientReply::Workers(workers)) => {
                    let connected = workers.iter().filter(|worker| worker.connected).count();
                    if connected >= size.processes() as usize {
                        return Ok(());
                    }
                    missing.replace(format!(
                        "{connected} of {} workers are connected",
                        size.processes()
                    ));
                }
                Ok(other) => return Err(unexpected("Workers", &other)),
                Err(RequestError::Permanent(failure)) => return Err(failure),
                Err(error) => {
                    client.handle_error(&error).await;
                    missing.replace(error.into_failure().message);
                }
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    };
    within(timeout, &missing, note, work).await
}

/// Runs a startup step with a timeout; if it is slow, prints the wait reason in `missing` once.
async fn within(
    timeout: StartTimeouts,
    missing: &RefCell<String>,
    note: impl Fn(&str),
    work: impl Future<Output = Result<(), Failure>>,
) -> Result<(), Failure> {
    let mut work = std::pin::pin!(work);
    if let Ok(outcome) = tokio::time::timeout(timeout.warn_after, &mut work).await {
        return outcome;
    }
    note(&format!(
        "the cluster is still starting: {}",
        missing.borrow()
    ));
    let rest = timeout.fail_after.saturating_sub(timeout.warn_after);
    if let Ok(outcome) = tokio::time::timeout(rest, work).await {
        return outcome;
    }
    let waited = duration(timeout.fail_after.as_millis() as u64);
    let message = format!(
        "the cluster did not come up within {waited}: {}; see the logs of its processes",
        missing.borrow()
    );
    Err(Failure::new(Exit::Unreachable, message))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::client::{Access, ClusterFile};
    use evoring_protocol::ClusterId;
    use evoring_protocol::transport::{Authority, Listener, Role};
    use std::path::Path;
    use std::time::SystemTime;

    /// Writes a cluster file and identity, and returns a client with a one-day timeout.
    fn client(folder: &Path, authority: &Authority) -> Client {
        let identity = folder.join("client");
        authority
            .issue(Role::Submitter, "client", SystemTime::now())
            .and_then(|issued| issued.save(&identity))
            .unwrap();
        let file = ClusterFile {
            announce: vec!["coordinator.json".into()],
            identity,
            ..ClusterFile::default()
        };
        let path = folder.join("cluster.json");
        std::fs::write(&path, serde_json::to_vec(&file).unwrap()).unwrap();
        Client::new(
            Access::from_file(&path).unwrap(),
            Duration::from_secs(24 * 3600),
        )
    }

    /// Waits for workers that never connect, and returns the printed notes and the failure.
    async fn fails(client: &mut Client) -> (Vec<String>, Failure) {
        let size = ClusterSize {
            coordinators: None,
            workers: 2,
            slots_per_worker: 1,
            gpus: 0,
        };
        let timeout = StartTimeouts {
            warn_after: Duration::from_millis(200),
            fail_after: Duration::from_millis(600),
        };
        let notes = RefCell::new(Vec::new());
        let note = |text: &str| notes.borrow_mut().push(text.to_owned());
        let failure = wait_for_workers(client, size, timeout, note)
            .await
            .unwrap_err();
        (notes.into_inner(), failure)
    }

    // A cluster that does not start is reported once and then times out, regardless of the client's
    // timeout.
    #[tokio::test]
    async fn silent_cluster_is_given_up() {
        let folder = tempfile::tempdir().unwrap();
        let authority = Authority::create(ClusterId([7; 8]), SystemTime::now()).unwrap();
        let mut client = client(folder.path(), &authority);
        let (notes, failure) = fails(&mut client).await;
        assert_eq!(notes.len(), 1, "{notes:?}");
        assert!(notes[0].contains("no coordinator has announced itself"));
        assert_eq!(failure.exit, Exit::Unreachable);
        assert!(
            failure.message.contains("did not come up within 0.6 s")
                && failure.message.contains("no coordinator has announced"),
            "{failure}"
        );

        let identity = authority
            .issue(Role::Coordinator, "coordinator", SystemTime::now())
            .unwrap();
        let listener = Listener::bind("127.0.0.1:0".parse().unwrap(), &identity).unwrap();
        let announcement =
            serde_json::json!({ "listen": listener.local_addr(), "process": std::process::id() });
        std::fs::write(
            folder.path().join("coordinator.json"),
            announcement.to_string(),
        )
        .unwrap();
        let (notes, failure) = fails(&mut client).await;
        assert_eq!(notes.len(), 1, "{notes:?}");
        assert!(
            failure
                .message
                .contains("the coordinator is not responding"),
            "{failure}"
        );
    }
}
