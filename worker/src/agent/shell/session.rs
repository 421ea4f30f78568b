//! Maintains the agent's session with the leader, rediscovering it and reconnecting indefinitely.

use super::cluster::{Address, Announced, Cluster};
use crate::agent::work::Event;
use evoring_protocol::client::LeaderHint;
use evoring_protocol::transport::{
    Connection, Connector, LeaderDiscovery, Role, TransportError, look_up,
};
use evoring_protocol::worker::{CONNECT_TIMEOUT_MS, RECONNECT_MS, WorkerCommand, WorkerReport};
use std::net::SocketAddr;
use std::time::{Duration, Instant};
use tokio::sync::{mpsc, oneshot, watch};
use tracing::Instrument as _;

/// Initial reconnect backoff.
const INITIAL_BACKOFF: Duration = Duration::from_millis(50);
/// Interval at which a connected agent polls the coordinator's address file to detect a restart.
const ANNOUNCEMENT_POLL_INTERVAL: Duration = Duration::from_millis(200);
/// Timeout for connecting to one coordinator.
const ATTEMPT_TIMEOUT: Duration = Duration::from_millis(CONNECT_TIMEOUT_MS);
/// Maximum reconnect backoff.
const MAX_BACKOFF: Duration = Duration::from_millis(RECONNECT_MS);
/// Maximum backoff while coordinators respond but none is leader. An election takes about a second,
/// and ten thousand retrying agents must not slow it down.
const ELECTION_BACKOFF: Duration = Duration::from_millis(500);
/// Time that a coordinator connection must last before the reconnect backoff is reset.
const STABLE_SESSION: Duration = Duration::from_secs(5);
/// Time that a connection must last before its coordinator is assumed to be the leader.
const LEADER_SESSION: Duration = Duration::from_secs(1);
/// Capacity of the message queues to and from the coordinator.
const QUEUE_CAPACITY: usize = 256;

/// Disconnect reason for when the agent itself closes its coordinator connection.
const SHUTDOWN_REASON: &str = "the agent is shutting down";

/// A worker report, tagged with the number of the coordinator connection that it is meant for.
pub type SessionReport = (u64, WorkerReport);

/// Connects to the leader, forwards its commands to the core, and reconnects whenever the session
/// is lost.
///
/// Waits for `may_connect`, which is set once an executor is ready. Reports tagged with an old
/// session are dropped; the core resends the reliable ones (`AGENT-5`).
pub async fn keep_connected(
    cluster: Cluster,
    mut may_connect: watch::Receiver<bool>,
    mut reports: mpsc::Receiver<SessionReport>,
    events: mpsc::Sender<Event>,
) {
    let mut session = 0;
    let mut wait = INITIAL_BACKOFF;
    let mut last_failure = String::new();
    let mut search = LeaderDiscovery::default();
    if may_connect.wait_for(|ready| *ready).await.is_err() {
        return;
    }
    loop {
        let mut longest = MAX_BACKOFF;
        let addresses = cluster.addresses();
        let connector = match addresses.len() {
            1 => cluster.connector(),
            _ => cluster.connector().with_fast_failover(),
        };
        match connect(&connector, &addresses, &search).await {
            Ok((connection, found)) => {
                let begin = Instant::now();
                let (speaks, spoke) = oneshot::channel();
                session += 1;
                if events.send(Event::Connected { session }).await.is_err() {
                    return;
                }
                let at = connection.remote_address();
                let span =
                    tracing::info_span!(parent: None, "session", id = session, coordinator = %at);
                tracing::debug!(parent: &span, "connected");
                let end = tokio::select! {
                    biased;
                    end = run_session(&connection, session, &mut reports, &events, &cluster, speaks).instrument(span.clone()) => end,
                    () = wait_for_restart(&addresses, &found, connection.remote_address(), spoke) => SessionEnd::Lost("the coordinator restarted".to_owned()),
                };
                connection.close("session closed");
                if events.send(Event::Disconnected).await.is_err() {
                    return;
                }
                // Reset the backoff only after a stable session, to avoid hammering a coordinator
                // that rejects us.
                if begin.elapsed() >= STABLE_SESSION {
                    wait = INITIAL_BACKOFF;
                    last_failure.clear();
                }
                if begin.elapsed() >= LEADER_SESSION {
                    search.on_leader_found();
                }
                let hinted = match &end {
                    SessionEnd::NotLeader(leader) => {
                        longest = ELECTION_BACKOFF;
                        addresses_of(leader.as_ref()).await
                    }
                    SessionEnd::Lost(_) => Vec::new(),
                };
                span.in_scope(|| warn_once(&end.to_string(), &mut last_failure));
                if search.on_not_leader(at, hinted, addresses.len()) {
                    continue;
                }
            }
            Err(failure) => {
                search.on_unreachable();
                warn_once(&failure, &mut last_failure);
            }
        }
        tokio::time::sleep(wait.min(longest)).await;
        wait = (wait * 2).min(MAX_BACKOFF);
    }
}

/// Logs `failure` unless it repeats the previous one, so that an unreachable coordinator does not
/// flood the log.
fn warn_once(failure: &str, last_failure: &mut String) {
    if failure != last_failure {
        tracing::warn!("{failure}");
        failure.clone_into(last_failure);
    }
}

/// Connects to the most likely leader that responds. Also returns the contents of the coordinators'
/// address files as read before connecting.
async fn connect(
    connector: &Connector,
    addresses: &[Address],
    search: &LeaderDiscovery,
) -> Result<(Connection, Vec<Option<Announced>>), String> {
    let (mut found, mut known, mut failures) = (Vec::new(), Vec::new(), Vec::new());
    for address in addresses {
        // Resolve names on every attempt, because their addresses may change.
        if let Address::Named(name) = address {
            found.push(None);
            match look_up(name).await {
                Ok(addresses) => known.extend(addresses),
                Err(error) => failures.push(format!("{name}: {error}")),
            }
            continue;
        }
        match address.announced() {
            Ok(resolved) => {
                found.push(Some(resolved));
                known.push(resolved.0);
            }
            Err(failure) => {
                found.push(None);
                failures.push(failure);
            }
        }
    }
    let order = search.order(&known);
    match connector
        .connect_first(ATTEMPT_TIMEOUT, &order, Role::Coordinator)
        .await
    {
        Ok(connection) => Ok((connection, found)),
        Err(refusals) => {
            failures.extend(refusals.iter().map(ToString::to_string));
            Err(failures.join("; "))
        }
    }
}

/// Completes when the coordinator at `at` rewrites its address file. This means that the connected
/// process was killed, which QUIC would only notice after its idle timeout.
///
/// `found` holds the files' contents before connecting. A starting coordinator accepts connections
/// at its old address, then writes the file, then sends commands. Until `spoke` fires, a change may
/// thus be its own, so it gets one connect timeout to send a command.
async fn wait_for_restart(
    addresses: &[Address],
    found: &[Option<Announced>],
    at: SocketAddr,
    mut spoke: oneshot::Receiver<()>,
) {
    let mut pairs = addresses.iter().zip(found);
    // Watch only the announcement that led to this connection.
    let led_here = pairs.find_map(|(address, found)| {
        let found = found.filter(|(announced, _)| *announced == at)?;
        Some((address, found))
    });
    let Some((address, mut found)) = led_here else {
        return std::future::pending().await;
    };
    let (mut has_spoken, mut changed) = (false, None);
    loop {
        tokio::select! {
            // The sender is only dropped with the session.
            Ok(()) = &mut spoke, if !has_spoken => {
                has_spoken = true;
                changed = None;
                let now = address.announced().ok();
                found = now.filter(|(announced, _)| *announced == at).unwrap_or(found);
            }
            () = tokio::time::sleep(ANNOUNCEMENT_POLL_INTERVAL) => {}
        }
        if address.announced().is_ok_and(|now| now != found) {
            let since = *changed.get_or_insert_with(Instant::now);
            if has_spoken || since.elapsed() >= ATTEMPT_TIMEOUT {
                return;
            }
        }
    }
}

/// Resolves the leader address that a follower suggested; returns no addresses if that fails.
async fn addresses_of(leader: Option<&LeaderHint>) -> Vec<SocketAddr> {
    let Some(leader) = leader else {
        return Vec::new();
    };
    look_up(&leader.address).await.unwrap_or_default()
}

/// Reason why the agent's connection to a coordinator closed.
#[derive(Debug)]
enum SessionEnd {
    /// The coordinator is not the leader.
    NotLeader(Option<LeaderHint>),
    /// The connection closed for the given reason, other than a redirect to the leader.
    Lost(String),
}

impl std::fmt::Display for SessionEnd {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::NotLeader(Some(leader)) => {
                write!(
                    f,
                    "redirected to leader {} at {}",
                    leader.name, leader.address
                )
            }
            Self::NotLeader(None) => f.write_str("no leader is known; retrying"),
            Self::Lost(reason) => write!(f, "disconnected from the coordinator: {reason}"),
        }
    }
}

/// Exchanges reports and commands with a coordinator until it disconnects or replies that it is not
/// the leader. Signals `speaks` on the first command.
async fn run_session(
    connection: &Connection,
    session: u64,
    reports: &mut mpsc::Receiver<SessionReport>,
    events: &mpsc::Sender<Event>,
    cluster: &Cluster,
    speaks: oneshot::Sender<()>,
) -> SessionEnd {
    let mut speaks = Some(speaks);
    let (sender, receiver) = match connection.open().await {
        Ok(stream) => stream,
        Err(error) => return SessionEnd::Lost(error.to_string()),
    };
    let (outgoing, mut writer) = sender.into_queue::<WorkerReport>(QUEUE_CAPACITY);
    let mut commands = receiver.into_queue::<WorkerCommand>(QUEUE_CAPACITY);
    let ended = |result: Option<Result<WorkerCommand, TransportError>>| match result {
        Some(Err(error)) => error.to_string(),
        _ => "the coordinator closed the stream".to_owned(),
    };
    let end = loop {
        tokio::select! {
            biased;
            // Poll commands first, so that a coordinator's last message before closing is not
            // missed.
            command = commands.recv() => match command {
                Some(Ok(WorkerCommand::NotLeader { leader })) => break SessionEnd::NotLeader(leader),
                Some(Ok(command)) => {
                    if let Some(speaks) = speaks.take() {
                        cluster.set_leader(connection.remote_address());
                        // Fails only if the receiver is gone.
                        let _ = speaks.send(());
                    }
                    if events.send(Event::Command(command)).await.is_err() {
                        break SessionEnd::Lost(SHUTDOWN_REASON.to_owned());
                    }
                }
                other => break SessionEnd::Lost(ended(other)),
            },
            outcome = &mut writer => {
                let end = pending_redirect(connection, &mut commands).await;
                return end.unwrap_or_else(|| SessionEnd::Lost(describe_writer_exit(outcome)));
            }
            report = reports.recv() => match report {
                Some((meant_for, report)) => {
                    if meant_for == session && outgoing.send(report).await.is_err() {
                        let end = pending_redirect(connection, &mut commands).await;
                        return match end {
                            Some(end) => end,
                            None => SessionEnd::Lost(describe_writer_exit(writer.await)),
                        };
                    }
                }
                None => break SessionEnd::Lost(SHUTDOWN_REASON.to_owned()),
            },
        }
    };
    writer.abort();
    end
}

/// Drains the commands of a closed connection, looking for a leader redirect.
async fn pending_redirect(
    connection: &Connection,
    commands: &mut mpsc::Receiver<Result<WorkerCommand, TransportError>>,
) -> Option<SessionEnd> {
    // On an open connection, the queue might never close.
    if !connection.is_closed() {
        return None;
    }
    while let Some(Ok(command)) = commands.recv().await {
        if let WorkerCommand::NotLeader { leader } = command {
            return Some(SessionEnd::NotLeader(leader));
        }
    }
    None
}

/// Describes why sending to the coordinator stopped: an oversized report or a connection failure.
fn describe_writer_exit(
    outcome: Result<Result<(), TransportError>, tokio::task::JoinError>,
) -> String {
    match outcome {
        Ok(Ok(())) => "the stream to the coordinator closed".to_owned(),
        Ok(Err(error)) => format!("cannot send a report: {error}"),
        Err(error) => format!("the report writer task failed: {error}"),
    }
}
