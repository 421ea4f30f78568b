//! Tests of inbound connections from other coordinators, over real loopback sockets.

use super::super::member_file::Membership;
use super::super::raft_inbox::{Input, input_channel};
use super::*;
use crate::consensus::Event;
use evoring_protocol::limits::{BLOB_CHUNK_BYTES, SNAPSHOT_BYTES};
use evoring_protocol::peer::{PeerHello, PeerMessage, PeerRefusal, PeerReply};
use evoring_protocol::transport::{Authority, Connection, Listener, Role};
use evoring_protocol::{ClusterId, Digest};
use prost::Message as _;
use raft::eraftpb::{self, MessageType, Snapshot, SnapshotMetadata};
use std::collections::BTreeSet;
use std::sync::mpsc::Receiver;
use std::time::{Duration, Instant, SystemTime};
use tokio::sync::mpsc;

/// Upper bound for any wait in these tests.
const TIMEOUT: Duration = Duration::from_secs(20);
const GROUP: GroupId = GroupId([1; 16]);
/// Size of the test snapshot: two and a half chunks.
const STATE_BYTES: usize = 2 * BLOB_CHUNK_BYTES + BLOB_CHUNK_BYTES / 2;

/// Test server that accepts coordinator connections as Raft member 1, with a CA for its peers.
struct TestServer {
    authority: Authority,
    address: String,
    status: watch::Sender<Arc<NodeStatus>>,
    inputs: Receiver<Input>,
    _stop: watch::Sender<bool>,
}

impl TestServer {
    /// Starts a test server for coordinator connections that is the only member of its Raft group.
    fn open() -> Self {
        let authority = Authority::create(ClusterId(*b"made-up!"), SystemTime::now()).unwrap();
        let now = SystemTime::now();
        let identity = authority.issue(Role::Coordinator, "c1", now).unwrap();
        let mut listener = Listener::bind("127.0.0.1:0".parse().unwrap(), &identity).unwrap();
        let address = listener.local_addr().to_string();
        let (raft, inputs) = input_channel();
        let (inbox, _) = mpsc::channel(1);
        let status = watch::channel(Arc::new(status(&[(1, "c1")]))).0;
        let (group, id) = (GROUP, 1);
        let server = PeerServer {
            own: Membership { group, id },
            status: status.subscribe(),
            raft,
            inbox: Inbox::new(inbox),
        };
        let (stop, stopped) = watch::channel(false);
        tokio::spawn(async move {
            while let Some(accepted) = listener.accept().await {
                if let Ok(connection) = accepted {
                    tokio::spawn(serve(connection, None, server.clone(), stopped.clone()));
                }
            }
        });
        Self {
            authority,
            address,
            status,
            inputs,
            _stop: stop,
        }
    }

    fn set_members(&self, members: &[(u64, &str)]) {
        self.status.send_replace(Arc::new(status(members)));
    }

    fn connector(&self, name: &str) -> Connector {
        let now = SystemTime::now();
        let identity = self.authority.issue(Role::Coordinator, name, now).unwrap();
        Connector::new(&identity).unwrap()
    }

    /// Connects with certificate `name`, sends a hello as member `from`, and returns the connection
    /// and the reply.
    async fn greeted(&self, name: &str, from: u64) -> (Connection, PeerReply) {
        let address = self.address.parse().unwrap();
        let connection = self
            .connector(name)
            .connect(address, Role::Coordinator)
            .await
            .unwrap();
        let hello = PeerMessage::Hello(PeerHello {
            group: GROUP,
            from,
            to: 1,
            address: "127.0.0.1:1".into(),
        });
        let (mut sender, mut receiver) = connection.open().await.unwrap();
        sender.send(&hello).await.unwrap();
        let reply = receiver.receive::<PeerReply>().await.unwrap().unwrap();
        // Keep the message stream open for the lifetime of the connection.
        tokio::spawn({
            let connection = connection.clone();
            async move {
                connection.closed().await;
                drop(sender);
            }
        });
        (connection, reply)
    }

    /// Returns the next message forwarded to the Raft thread, with its sender.
    fn forwarded(&self) -> Option<(u64, eraftpb::Message)> {
        let peer = |input| match input {
            Input::Peer { from, message, .. } => Some((from, *message)),
            _ => None,
        };
        self.inputs.try_iter().find_map(peer)
    }
}

fn status(members: &[(u64, &str)]) -> NodeStatus {
    let member = |(id, name): &(u64, &str)| {
        let member = Member {
            name: (*name).into(),
            address: "127.0.0.1:1".into(),
            has_joined: true,
        };
        (*id, member)
    };
    let members: BTreeMap<u64, Member> = members.iter().map(member).collect();
    NodeStatus {
        is_leader: false,
        is_elected: false,
        next_member: members.keys().max().map_or(1, |id| id + 1),
        nodes: members.keys().copied().collect::<BTreeSet<u64>>(),
        members,
        ..NodeStatus::default()
    }
}

/// Returns a Raft snapshot message with metadata but no snapshot data.
fn announced() -> eraftpb::Message {
    let metadata = SnapshotMetadata {
        index: 9,
        term: 1,
        ..SnapshotMetadata::default()
    };
    eraftpb::Message {
        msg_type: MessageType::MsgSnapshot.into(),
        from: 2,
        to: 1,
        snapshot: Some(Snapshot {
            data: Vec::new(),
            metadata: Some(metadata),
        }),
        ..eraftpb::Message::default()
    }
}

/// Returns fake snapshot data in which no two transfer chunks are equal.
fn state() -> Vec<u8> {
    let word = |index: usize| (index as u32).to_le_bytes();
    (0..STATE_BYTES / 4).flat_map(word).collect()
}

/// Sends `messages` on a new snapshot stream and returns the reply.
async fn answer(connection: &Connection, messages: &[PeerMessage]) -> PeerReply {
    let (mut sender, mut receiver) = connection.open().await.unwrap();
    for message in messages {
        // The server stops reading once it rejects the snapshot.
        if sender.send(message).await.is_err() {
            break;
        }
    }
    sender.finish();
    let reply = tokio::time::timeout(TIMEOUT, receiver.receive::<PeerReply>()).await;
    reply.expect("reply timed out").unwrap().unwrap()
}

fn start(bytes: u64, digest: Digest) -> PeerMessage {
    PeerMessage::SnapshotStart {
        message: announced().encode_to_vec(),
        bytes,
        digest,
    }
}

fn pieces(state: &[u8]) -> Vec<PeerMessage> {
    let piece = |bytes: &[u8]| PeerMessage::SnapshotChunk(bytes.to_vec());
    state.chunks(BLOB_CHUNK_BYTES).map(piece).collect()
}

/// A snapshot of several chunks arrives intact and is attributed to its sender, which is notified
/// of the delivery.
#[tokio::test(flavor = "multi_thread")]
async fn a_snapshot_arrives_whole() {
    let server = TestServer::open();
    let (raft, sent) = input_channel();
    let (inbox, _events) = mpsc::channel(16);
    let (_standing, seen) = watch::channel(Arc::default());
    let mut links = Links::new(LinkContext {
        connector: server.connector("c2"),
        group: GROUP,
        id: 2,
        address: "127.0.0.1:1".into(),
        raft,
        inbox: Inbox::new(inbox),
        status: seen,
        runtime: tokio::runtime::Handle::current(),
    });
    let member = Member {
        name: "c1".into(),
        address: server.address.clone(),
        has_joined: true,
    };
    links.set_members(&BTreeMap::from([(1, member)]));
    let (message, state) = (announced().encode_to_vec(), state());
    let snapshot = Outgoing::Snapshot {
        message,
        state: state.clone(),
    };
    assert!(links.send(1, snapshot));
    let told = tokio::task::spawn_blocking(move || {
        let began = Instant::now();
        loop {
            let left = TIMEOUT.saturating_sub(began.elapsed());
            let input = sent.recv_timeout(left).expect("delivery report timed out");
            if let Input::Core(Event::SnapshotSent { to, arrived }) = input {
                return (to, arrived);
            }
        }
    });
    assert_eq!(told.await.unwrap(), (1, true));
    let (from, message) = server.forwarded().unwrap();
    let mut expected = announced();
    expected.snapshot.as_mut().unwrap().data = state;
    assert_eq!(from, 2);
    assert!(
        message == expected,
        "received state differs from the sent state"
    );
}

/// A snapshot that does not match its header is rejected with a reason and not forwarded, and the
/// connection still accepts the next one. An oversized snapshot is rejected immediately.
#[tokio::test(flavor = "multi_thread")]
async fn invalid_snapshots_are_rejected() {
    let server = TestServer::open();
    let (connection, reply) = server.greeted("c2", 2).await;
    assert_eq!(reply, PeerReply::Welcome);
    let state = state();
    let (bytes, digest) = (STATE_BYTES as u64, Digest::of(&state));
    let with = |first: PeerMessage, rest: Vec<PeerMessage>| [vec![first], rest].concat();
    let all = || pieces(&state);
    let mut changed = state.clone();
    changed[STATE_BYTES / 2] ^= 1;
    let one_more = [state.clone(), vec![0]].concat();
    let no_piece = PeerMessage::Raft(Vec::new());
    let no_snapshot = PeerMessage::SnapshotStart {
        message: eraftpb::Message::default().encode_to_vec(),
        bytes,
        digest,
    };
    for (what, messages, expected) in [
        (
            "wrong digest",
            with(start(bytes, digest), pieces(&changed)),
            "has digest",
        ),
        (
            "one extra byte",
            with(start(bytes, digest), pieces(&one_more)),
            "bytes, expected",
        ),
        (
            "truncated",
            with(start(bytes, digest), all()[..2].to_vec()),
            "snapshot is truncated",
        ),
        (
            "no chunks",
            with(start(bytes, digest), Vec::new()),
            "snapshot is truncated: received 0",
        ),
        (
            "not a chunk",
            with(start(bytes, digest), vec![no_piece]),
            "expected a snapshot chunk",
        ),
        ("no header", all(), "must begin with a header"),
        (
            "not a snapshot",
            with(no_snapshot, all()),
            "must be a Raft snapshot message",
        ),
        (
            "too large",
            with(start(SNAPSHOT_BYTES + 1, digest), Vec::new()),
            "exceeds the limit of 2147483648",
        ),
    ] {
        match answer(&connection, &messages).await {
            PeerReply::Refused { message, .. } => {
                assert!(message.contains(expected), "{what}: {message}");
            }
            other => panic!("{what}: {other:?}"),
        }
        assert_eq!(server.forwarded(), None, "{what}");
    }
    let good = answer(&connection, &with(start(bytes, digest), all())).await;
    assert_eq!(good, PeerReply::SnapshotReceived);
    let (_, message) = server.forwarded().unwrap();
    assert!(message.snapshot.unwrap().data == state);
}

/// `PEER-1`: a peer accepted under an unknown ID is disconnected once that ID turns out to have
/// another name or to be removed. The real member stays connected.
#[tokio::test(flavor = "multi_thread")]
async fn names_are_rechecked_on_membership_change() {
    let server = TestServer::open();
    let (member, _) = server.greeted("c2", 2).await;
    let (liar, reply) = server.greeted("c9", 2).await;
    assert_eq!(reply, PeerReply::Welcome, "member 2 is not known yet");
    let (third, _) = server.greeted("c3", 3).await;
    server.set_members(&[(1, "c1"), (2, "c2")]);
    let closed = tokio::time::timeout(TIMEOUT, liar.closed()).await;
    let why = closed.expect("close timed out").to_string();
    assert!(
        why.contains("member 2 is c2, but the certificate is for c9"),
        "{why}"
    );
    let (_, refused) = server.greeted("c9", 2).await;
    assert!(
        matches!(&refused, PeerReply::Refused { refusal, .. } if *refusal == PeerRefusal::WrongName),
        "{refused:?}"
    );
    assert!(!third.is_closed(), "member 3 may still be added");
    server.set_members(&[(1, "c1"), (2, "c2"), (4, "c4")]);
    let closed = tokio::time::timeout(TIMEOUT, third.closed()).await;
    let why = closed.expect("close timed out").to_string();
    assert!(why.contains("member 3 was removed"), "{why}");
    let state = state();
    let messages = [
        vec![start(STATE_BYTES as u64, Digest::of(&state))],
        pieces(&state),
    ]
    .concat();
    assert_eq!(
        answer(&member, &messages).await,
        PeerReply::SnapshotReceived
    );
}

/// A peer connection that opens no stream is closed.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn idle_connection_is_closed() {
    let server = TestServer::open();
    let address = server.address.parse().unwrap();
    let connector = server.connector("c2");
    let connection = connector.connect(address, Role::Coordinator).await.unwrap();
    let closed = tokio::time::timeout(TIMEOUT, connection.closed()).await;
    assert!(closed.is_ok());
}
