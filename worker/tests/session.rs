//! Tests of the agent's leader discovery against several fake coordinators over the real transport.
#![expect(clippy::unwrap_used, reason = "tests")]

use evoring_protocol::ClusterId;
use evoring_protocol::client::LeaderHint;
use evoring_protocol::transport::{
    Announcement, Authority, Connection, Connector, Listener, Role, Sender,
};
use evoring_protocol::worker::{WorkerCommand, WorkerReport};
use evoring_worker::agent::shell::cluster::{Address, Cluster};
use evoring_worker::agent::shell::session::{SessionReport, keep_connected};
use evoring_worker::agent::work::Event;
use std::net::{SocketAddr, UdpSocket};
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};
use tempfile::TempDir;
use tokio::sync::{mpsc, watch};
use tokio::task::JoinHandle;

/// Timeout for every wait; generous because test machines are slow and shared.
const TIMEOUT: Duration = Duration::from_secs(60);

/// The agent's reconnect loop under test, with the certificate authority of its cluster.
struct Agent {
    authority: Authority,
    events: mpsc::Receiver<Event>,
    reports: mpsc::Sender<SessionReport>,
    _ready: watch::Sender<bool>,
    task: JoinHandle<()>,
}

impl Drop for Agent {
    fn drop(&mut self) {
        self.task.abort();
    }
}

impl Agent {
    fn start(authority: Authority, addresses: Vec<Address>) -> Self {
        let identity = authority
            .issue(Role::Worker, "w1", SystemTime::now())
            .unwrap();
        let (sender, events) = mpsc::channel(64);
        let (reports, inbox) = mpsc::channel(64);
        let (ready, gate) = watch::channel(true);
        let connector = Connector::new(&identity).unwrap();
        let task = tokio::spawn(keep_connected(
            Cluster::new(connector, addresses),
            gate,
            inbox,
            sender,
        ));
        Self {
            authority,
            events,
            reports,
            _ready: ready,
            task,
        }
    }

    async fn next(&mut self) -> Event {
        in_time("an event", self.events.recv()).await.unwrap()
    }

    /// Waits for the agent's next coordinator connection and sends a heartbeat on it.
    async fn greet(&mut self) -> u64 {
        let event = self.next().await;
        let Event::Connected { session } = event else {
            panic!("{event:?}")
        };
        self.reports.send((session, report())).await.unwrap();
        session
    }
}

fn report() -> WorkerReport {
    WorkerReport::Heartbeat { executors: vec![7] }
}

fn authority() -> Authority {
    Authority::create(ClusterId([7; 8]), SystemTime::now()).unwrap()
}

fn coordinator(authority: &Authority, address: &str) -> Listener {
    let identity = authority
        .issue(Role::Coordinator, "c1", SystemTime::now())
        .unwrap();
    Listener::bind(address.parse().unwrap(), &identity).unwrap()
}

/// Accepts an agent's connection and first report. Returns the connection and command sender.
async fn take(listener: &mut Listener) -> (Connection, Sender) {
    let connection = in_time("a connection", listener.accept())
        .await
        .unwrap()
        .unwrap();
    let (commands, mut reports) = in_time("a stream", connection.accept()).await.unwrap();
    let received = in_time("a report", reports.receive()).await.unwrap();
    assert_eq!(received, Some(report()));
    (connection, commands)
}

/// Acts as a follower: replies `NotLeader` to every agent.
async fn follow(mut listener: Listener, leader: Option<SocketAddr>) {
    let leader = leader.map(|address| LeaderHint {
        name: "leader".to_owned(),
        address: address.to_string(),
    });
    while let Some(accepted) = listener.accept().await {
        let leader = leader.clone();
        tokio::spawn(async move {
            let connection = accepted.unwrap();
            let (mut commands, _reports) = connection.accept().await.unwrap();
            let command = WorkerCommand::NotLeader { leader };
            commands.send(&command).await.unwrap();
            commands.finish_and_wait().await.unwrap();
            connection.close("not the leader");
        });
    }
}

async fn in_time<T>(what: &str, future: impl Future<Output = T>) -> T {
    tokio::time::timeout(TIMEOUT, future)
        .await
        .unwrap_or_else(|_| panic!("waited {TIMEOUT:?} for {what}"))
}

fn announce(path: &Path, listen: SocketAddr, process: u32) {
    let http = None;
    let announcement = Announcement {
        listen,
        http,
        process,
    };
    announcement.write(path).unwrap();
}

/// The agent skips a dead coordinator and follows a follower's redirect to an unlisted leader,
/// without involving the agent's state machine.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_leader_is_found_by_its_hint() {
    let authority = authority();
    let silent = UdpSocket::bind("127.0.0.1:0").unwrap();
    let mut leader = coordinator(&authority, "127.0.0.1:0");
    let follower = coordinator(&authority, "127.0.0.1:0");
    let addresses = vec![
        Address::Named(silent.local_addr().unwrap().to_string()),
        Address::Named(follower.local_addr().to_string()),
    ];
    tokio::spawn(follow(follower, Some(leader.local_addr())));
    let mut agent = Agent::start(authority, addresses);
    assert_eq!(agent.greet().await, 1);
    assert_eq!(agent.next().await, Event::Disconnected);
    assert_eq!(agent.greet().await, 2);
    take(&mut leader).await;
}

/// While no leader is known, the agent keeps trying all coordinators until one is elected.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_agent_never_gives_up() {
    let (authority, folder) = (authority(), TempDir::new().unwrap());
    let paths: Vec<PathBuf> = (0..3)
        .map(|index| folder.path().join(format!("c{index}.json")))
        .collect();
    for path in &paths[..2] {
        let follower = coordinator(&authority, "127.0.0.1:0");
        announce(path, follower.local_addr(), 1);
        tokio::spawn(follow(follower, None));
    }
    let addresses = paths.iter().cloned().map(Address::Announced).collect();
    let mut agent = Agent::start(authority, addresses);
    for session in 1..=6 {
        assert_eq!(agent.greet().await, session);
        assert_eq!(agent.next().await, Event::Disconnected);
    }
    let mut elected = coordinator(&agent.authority, "127.0.0.1:0");
    announce(&paths[2], elected.local_addr(), 1);
    let connected = take(&mut elected);
    tokio::pin!(connected);
    loop {
        tokio::select! {
            _ = &mut connected => break,
            event = agent.events.recv() => if let Event::Connected { session } = event.unwrap() {
                agent.reports.send((session, report())).await.unwrap();
            }
        }
    }
}

/// A coordinator that restarts at the same address is detected by the new PID in its address file.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn another_process_at_the_same_address_is_noticed() {
    let (authority, folder) = (authority(), TempDir::new().unwrap());
    let path = folder.path().join("coordinator.json");
    let mut listener = coordinator(&authority, "127.0.0.1:0");
    announce(&path, listener.local_addr(), 1);
    let mut agent = Agent::start(authority, vec![Address::Announced(path.clone())]);
    agent.greet().await;
    let _first = take(&mut listener).await;
    announce(&path, listener.local_addr(), 2);
    assert_eq!(agent.next().await, Event::Disconnected);
    assert_eq!(agent.greet().await, 2);
    take(&mut listener).await;
}

/// A starting coordinator may accept a connection before updating its address file. The agent keeps
/// that connection once a command arrives, and drops it if the file changes again.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_coordinator_that_just_started_is_kept() {
    let (authority, folder) = (authority(), TempDir::new().unwrap());
    let path = folder.path().join("coordinator.json");
    let mut listener = coordinator(&authority, "127.0.0.1:0");
    announce(&path, listener.local_addr(), 1);
    let mut agent = Agent::start(authority, vec![Address::Announced(path.clone())]);
    agent.greet().await;
    let (_connection, mut commands) = take(&mut listener).await;
    announce(&path, listener.local_addr(), 2);
    // Sleep longer than the announcement poll interval; this delay is the scenario under test.
    tokio::time::sleep(Duration::from_millis(400)).await;
    let command = WorkerCommand::Acknowledge { sequence: 7 };
    commands.send(&command).await.unwrap();
    assert_eq!(agent.next().await, Event::Command(command));
    tokio::time::sleep(Duration::from_millis(400)).await;
    assert!(agent.events.is_empty());
    announce(&path, listener.local_addr(), 3);
    assert_eq!(agent.next().await, Event::Disconnected);
}
