//! Tests of outbound peer links against real loopback listeners.

use super::super::raft_inbox::input_channel;
use super::*;
use evoring_protocol::ClusterId;
use evoring_protocol::peer::{PeerHello, PeerMessage};
use evoring_protocol::transport::{Authority, Connection, Listener, Role};
use std::time::{Duration, SystemTime};
use tokio::sync::mpsc;

/// Upper bound for any wait in these tests; longer than any connection attempt.
const TIMEOUT: Duration = Duration::from_secs(20);

/// Test harness: the outbound connections of Raft member 1, and a CA for its fake peers.
struct Bench {
    authority: Authority,
    links: Links,
    /// Receives the messages that the connections under test send to the Raft thread.
    inputs: std::sync::mpsc::Receiver<Input>,
    _standing: watch::Sender<Arc<NodeStatus>>,
}

impl Bench {
    fn new() -> Self {
        let authority = Authority::create(ClusterId(*b"made-up!"), SystemTime::now()).unwrap();
        let now = SystemTime::now();
        let identity = authority.issue(Role::Coordinator, "c1", now).unwrap();
        let (status, seen) = watch::channel(Arc::default());
        let (raft, inputs) = input_channel();
        let (inbox, _) = mpsc::channel(1);
        let links = Links::new(LinkContext {
            connector: Connector::new(&identity).unwrap(),
            group: GroupId([1; 16]),
            id: 1,
            address: "127.0.0.1:1".into(),
            raft,
            inbox: Inbox::new(inbox),
            status: seen,
            runtime: tokio::runtime::Handle::current(),
        });
        Self {
            authority,
            links,
            inputs,
            _standing: status,
        }
    }

    /// Binds a listener with certificate `name` on a free port.
    fn listener(&self, name: &str) -> (Listener, String) {
        let now = SystemTime::now();
        let identity = self.authority.issue(Role::Coordinator, name, now).unwrap();
        let listener = Listener::bind("127.0.0.1:0".parse().unwrap(), &identity).unwrap();
        let address = listener.local_addr().to_string();
        (listener, address)
    }

    fn set_member(&mut self, id: u64, name: &str, address: &str) {
        let member = Member {
            name: name.into(),
            address: address.into(),
            has_joined: true,
        };
        self.links.set_members(&BTreeMap::from([(id, member)]));
    }
}

/// Accepts connections until one sends a handshake message; returns it and that message.
async fn greeted(listener: &mut Listener) -> (Connection, PeerHello) {
    let greeting = async {
        loop {
            let Some(Ok(connection)) = listener.accept().await else {
                continue;
            };
            let Ok((_, mut receiver)) = connection.accept().await else {
                continue;
            };
            if let Ok(Some(PeerMessage::Hello(hello))) = receiver.receive().await {
                return (connection, hello);
            }
        }
    };
    tokio::time::timeout(TIMEOUT, greeting)
        .await
        .expect("timed out waiting for a hello")
}

/// `PEER-3`: a coordinator that moved is found at its self-reported address, even if another has
/// taken the old one. An address reported under another certificate name is ignored.
#[tokio::test(flavor = "multi_thread")]
async fn advertised_address_is_used() {
    let mut bench = Bench::new();
    let (mut member, new_place) = bench.listener("c2");
    let (mut other, old_place) = bench.listener("c3");
    let (mut liar, liars_place) = bench.listener("c4");
    let others = tokio::spawn(async move {
        loop {
            tokio::select! {
                _ = other.accept() => {}
                _ = liar.accept() => return "connected to the impostor",
            }
        }
    });
    bench.set_member(2, "c2", &old_place);
    bench.links.hint(2, "c4".into(), liars_place);
    bench.links.hint(2, "c2".into(), new_place);
    let (_connection, hello) = greeted(&mut member).await;
    assert_eq!((hello.from, hello.to), (1, 2));
    assert!(!others.is_finished());
    others.abort();
}

/// `PEER-3`: a member whose registered address is changed to a wrong one is still found at its
/// advertised address.
#[tokio::test(flavor = "multi_thread")]
async fn wrong_address_falls_back_to_hint() {
    let mut bench = Bench::new();
    let (mut member, place) = bench.listener("c2");
    bench.set_member(2, "c2", &place);
    bench.links.hint(2, "c2".into(), place);
    let (_first, _) = greeted(&mut member).await;
    bench.set_member(2, "c2", "127.0.0.1:1");
    let (_second, hello) = greeted(&mut member).await;
    assert_eq!((hello.from, hello.to), (1, 2));
}

/// A peer's registered address is tried before its self-reported one, and a change reconnects.
#[tokio::test(flavor = "multi_thread")]
async fn registered_address_comes_first() {
    let mut bench = Bench::new();
    let (mut known, place) = bench.listener("c2");
    let (mut newer, newer_place) = bench.listener("c2");
    bench.links.hint(2, "c2".into(), newer_place.clone());
    bench.set_member(2, "c2", &place);
    let (connection, _) = greeted(&mut known).await;
    bench.set_member(2, "c2", &newer_place);
    greeted(&mut newer).await;
    connection.closed().await;
}

/// A coordinator that is not yet a known member is reached at its self-reported address. Only a
/// bounded number of such addresses is kept, and none for this node's own ID.
#[tokio::test(flavor = "multi_thread")]
async fn hints_are_bounded() {
    let mut bench = Bench::new();
    let (mut second, place) = bench.listener("c2");
    for id in 1..1_000 {
        bench.links.hint(id, "c2".into(), place.clone());
    }
    let mut send = |to| bench.links.send(to, Outgoing::Raft(vec![1]));
    assert_eq!([send(2), send(1), send(999)], [true, false, false]);
    let (_connection, hello) = greeted(&mut second).await;
    assert_eq!(hello.to, 2);
}

/// A queued Raft snapshot is reported as failed when the connection to its peer is replaced or
/// closed, because Raft pauses replication until it knows the outcome.
#[tokio::test(flavor = "multi_thread")]
async fn queued_snapshot_is_reported_as_failed() {
    let mut bench = Bench::new();
    let lost = |bench: &Bench| {
        let inputs = bench.inputs.try_iter();
        let is_loss = |input: &Input| {
            use consensus::Event::SnapshotSent;
            let Input::Core(SnapshotSent { to: 2, arrived }) = input else {
                return false;
            };
            !arrived
        };
        inputs.filter(is_loss).count()
    };
    bench.set_member(2, "c2", "192.0.2.1:1");
    let snapshot = Outgoing::Snapshot {
        message: vec![1],
        state: vec![2],
    };
    assert!(bench.links.send(2, snapshot));
    bench.set_member(2, "c2", "192.0.2.2:1");
    assert_eq!(lost(&bench), 1);
    bench.links.retain(|_| false);
    assert_eq!(lost(&bench), 1);
}
