//! Tests of the Raft thread's input queue and its reports to the leader thread.

use super::super::log_writer::LogParts;
use super::super::peers::LinkContext;
use super::super::raft_inbox::{MAX_PEER_BYTES, MAX_PEER_MESSAGES, QUEUE, input_channel};
use super::*;
use crate::consensus::{NodeConfig, bootstrap_write};
use crate::storage::{LogStore as _, MemoryStore};
use evoring_protocol::ClusterId;
use evoring_protocol::peer::GroupId;
use evoring_protocol::transport::{Authority, Connector, Role};
use std::path::PathBuf;
use std::time::SystemTime;
use tokio::sync::watch;

fn snapshot() -> eraftpb::Message {
    eraftpb::Message {
        snapshot: Some(eraftpb::Snapshot::default()),
        ..eraftpb::Message::default()
    }
}

/// Drains the Raft thread's input queue; returns the number and total bytes of peer messages.
fn waiting(inputs: &Receiver<Input>) -> (usize, usize) {
    let bytes = inputs.try_iter().filter_map(|input| match input {
        Input::Peer { bytes, .. } => Some(bytes),
        _ => None,
    });
    bytes.fold((0, 0), |(count, all), bytes| (count + 1, all + bytes))
}

/// Queued peer messages are bounded in number and bytes, and dropped or consumed ones free
/// capacity. Snapshots bypass the byte limit.
#[test]
fn messages_of_coordinators_are_bounded() {
    let (sender, inputs) = input_channel();
    for _ in 0..2 {
        for _ in 0..2 * MAX_PEER_MESSAGES {
            sender.peer(2, eraftpb::Message::default(), 1);
        }
        sender.peer(2, snapshot(), 1);
        assert_eq!(waiting(&inputs), (MAX_PEER_MESSAGES, MAX_PEER_MESSAGES));
        (0..MAX_PEER_MESSAGES).for_each(|_| sender.release(1));
    }
    let large = 8 << 20;
    for _ in 0..100 {
        sender.peer(2, eraftpb::Message::default(), large);
    }
    sender.peer(2, snapshot(), 2 * MAX_PEER_BYTES);
    sender.peer(2, eraftpb::Message::default(), 1);
    let fitting = MAX_PEER_BYTES / large;
    let expected = (fitting + 1, MAX_PEER_BYTES + 2 * MAX_PEER_BYTES);
    assert_eq!(waiting(&inputs), expected);
    assert_eq!(sender.waiting.messages.load(Ordering::Relaxed), fitting + 1);
    // Local inputs always fit, regardless of peer traffic.
    (0..QUEUE).for_each(|_| sender.send(Input::Removed));
}

/// Returns the event loop of a single-member group and its input receiver.
fn event_loop() -> (EventLoop, Receiver<Input>) {
    let mut store = MemoryStore::new();
    store.write(&bootstrap_write(1, Vec::new())).unwrap();
    let config = NodeConfig {
        id: 1,
        boot: 1,
        seed: 1,
    };
    let consensus = Consensus::new(config, store.load().unwrap()).unwrap();
    let (sender, inputs) = input_channel();
    let (inbox, _) = mpsc::channel(1);
    let inbox = Inbox::new(inbox);
    let metrics = Arc::new(Metrics::new().unwrap());
    let log = LogParts {
        store,
        folder: PathBuf::from("/"),
        inbox: inbox.clone(),
        metrics: Arc::clone(&metrics),
        snapshot_bytes: 0,
    };
    let (failed, _) = mpsc::channel(1);
    let now = SystemTime::now();
    let authority = Authority::create(ClusterId(*b"made-up!"), now).unwrap();
    let identity = authority.issue(Role::Coordinator, "c1", now).unwrap();
    let links = Links::new(LinkContext {
        connector: Connector::new(&identity).unwrap(),
        group: GroupId([1; 16]),
        id: 1,
        address: "127.0.0.1:1".into(),
        raft: sender.clone(),
        inbox: inbox.clone(),
        status: watch::channel(Arc::default()).1,
        runtime: tokio::runtime::Handle::current(),
    });
    let waiting = Arc::clone(&sender.waiting);
    let parts = RaftParts {
        consensus,
        log: log.start(sender, failed).unwrap(),
        links,
        inbox,
        metrics,
        members: BTreeMap::new(),
        campaigns: true,
    };
    (EventLoop::new(parts, waiting), inputs)
}

/// Changes of leader and membership reach the leader thread immediately, not with the next periodic
/// report, because it uses them to decide which members have left.
#[tokio::test(flavor = "multi_thread")]
async fn changes_are_reported_immediately() {
    fn last_report(event_loop: &EventLoop) -> Option<&GroupReport> {
        fn report(event: &leader::Event) -> Option<&GroupReport> {
            match event {
                leader::Event::Group(report) => Some(report),
                _ => None,
            }
        }
        event_loop.outbox.iter().rev().find_map(report)
    }
    let (mut event_loop, inputs) = event_loop();
    event_loop.feed(Event::Campaign).unwrap();
    let began = Instant::now();
    let wait_until = |event_loop: &mut EventLoop, condition: fn(&EventLoop) -> bool| {
        while !condition(event_loop) {
            assert!(began.elapsed() < Duration::from_secs(20));
            if let Ok(input) = inputs.recv_timeout(TICK) {
                assert!(event_loop.handle_batch(input, &inputs).unwrap());
            }
            // Acknowledge entries as applied, in place of the leader thread.
            let index = event_loop.parts.consensus.committed();
            event_loop.feed(Event::Applied { index }).unwrap();
            event_loop.feed(Event::Tick).unwrap();
        }
    };
    wait_until(&mut event_loop, |event_loop| {
        event_loop.parts.consensus.is_leader()
    });
    let report = last_report(&event_loop).unwrap();
    assert_eq!(report.term, event_loop.parts.consensus.term());
    assert_eq!(report.nodes(), BTreeSet::from([1]));
    let member = |name: &str| Member {
        name: name.into(),
        address: "127.0.0.1:1".into(),
        has_joined: false,
    };
    let members = BTreeMap::from([(1, member("c1")), (2, member("c2"))]);
    event_loop.handle_input(Input::Members(members)).unwrap();
    let knows_both = |event_loop: &EventLoop| {
        let report = last_report(event_loop);
        report.is_some_and(|report| report.nodes() == BTreeSet::from([1, 2]))
    };
    wait_until(&mut event_loop, knows_both);
    assert_eq!(event_loop.ticks, 0);
}
