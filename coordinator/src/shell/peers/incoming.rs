//! Inbound connections from other coordinators.

use super::super::inbox::{Inbox, Message, NodeStatus};
use super::super::member_file::Membership;
use super::super::raft_inbox::RaftSender;
use super::WarningLimiter;
use crate::consensus::{SnapshotAssembler, decode_message};
use crate::leader;
use evoring_protocol::peer::{PeerHello, PeerMessage, PeerRefusal, PeerReply};
use evoring_protocol::transport::{Connection, Receiver, Sender, TransportError};
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::sync::watch;

/// Time limit for a peer to open its first stream and send the first message.
const FIRST_MESSAGE_TIMEOUT: Duration = Duration::from_secs(5);
/// Time that a rejected peer gets to read the reason before the connection is closed.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(1);

/// Authorizes peer connections and routes their messages to the Raft and leader threads.
#[derive(Debug, Clone)]
pub(in super::super) struct PeerServer {
    pub own: Membership,
    pub status: watch::Receiver<Arc<NodeStatus>>,
    pub raft: RaftSender,
    pub inbox: Inbox,
}

/// Reads the first message from another coordinator, on the stream `first` or else a newly accepted
/// one. Returns `None` on timeout or if the stream is empty.
pub(in super::super) async fn first_message(
    connection: &Connection,
    first: Option<(Sender, Receiver)>,
) -> Result<Option<(Sender, Receiver, PeerMessage)>, TransportError> {
    let word = async {
        let (sender, mut receiver) = match first {
            Some(first) => first,
            None => connection.accept().await?,
        };
        let message = receiver.receive().await?;
        Ok(message.map(|message| (sender, receiver, message)))
    };
    let word = tokio::time::timeout(FIRST_MESSAGE_TIMEOUT, word).await;
    word.unwrap_or(Ok(None))
}

/// Authenticates another coordinator and receives its Raft traffic until the connection closes.
pub(in super::super) async fn serve(
    connection: Connection,
    first: Option<(Sender, Receiver)>,
    server: PeerServer,
    mut stopped: watch::Receiver<bool>,
) {
    let served = async {
        let Some((mut sender, receiver, PeerMessage::Hello(hello) | PeerMessage::Join(hello))) =
            first_message(&connection, first).await?
        else {
            connection.close("expected a hello as the first message");
            return Ok(());
        };
        if let Err((refusal, message)) = server.admits(&connection.peer().name, &hello) {
            tracing::warn!(peer = %connection.peer(), from = hello.from, message, "peer rejected");
            return refuse(&connection, sender, refusal, message).await;
        }
        sender.send(&PeerReply::Welcome).await?;
        let from = hello.from;
        server
            .raft
            .address(from, connection.peer().name.clone(), hello.address);
        let mut status = server.status.clone();
        let name = &connection.peer().name;
        tokio::select! {
            biased;
            // The peer may not know that it was removed; it gets the reason when it reconnects.
            ended = status.wait_for(|status| status.refusal(from, name).is_some()) => {
                let reason = ended.ok().and_then(|status| status.refusal(from, name));
                let reason = reason.map_or_else(|| "the coordinator is shutting down".to_owned(), |(_, reason)| reason);
                tracing::info!(peer = %connection.peer(), from, reason, "peer disconnected");
                connection.close(&reason);
                Ok(())
            }
            outcome = server.receive_messages(from, receiver) => outcome,
            outcome = server.snapshots(from, &connection) => outcome,
        }
    };
    let outcome = tokio::select! {
        biased;
        _ = stopped.wait_for(|stopped| *stopped) => Ok(()),
        outcome = served => outcome,
    };
    if let Err(error) = outcome {
        tracing::debug!(peer = %connection.peer(), %error, "peer connection closed");
    }
}

async fn refuse(
    connection: &Connection,
    mut sender: Sender,
    refusal: PeerRefusal,
    message: String,
) -> Result<(), TransportError> {
    let reply = PeerReply::Refused {
        refusal,
        message: message.clone(),
    };
    sender.send(&reply).await?;
    sender.finish();
    // The peer closes the connection once it has read the reply.
    let _ = tokio::time::timeout(CLOSE_TIMEOUT, connection.closed()).await;
    connection.close(&message);
    Ok(())
}

impl NodeStatus {
    /// Returns the reason, if any, to reject a peer with certificate `name` that claims to be
    /// member `id` (`PEER-1`). An unknown ID is accepted, since this coordinator may be lagging,
    /// and is checked again on every status change.
    fn refusal(&self, id: u64, name: &str) -> Option<(PeerRefusal, String)> {
        if self.has_left(id) {
            let message = format!("member {id} was removed from the group");
            return Some((PeerRefusal::Removed, message));
        }
        let member = self.members.get(&id)?;
        let message = || {
            let known = &member.name;
            format!("member {id} is {known}, but the certificate is for {name}")
        };
        (member.name != name).then(|| (PeerRefusal::WrongName, message()))
    }
}

impl PeerServer {
    /// Checks another coordinator's handshake: the Raft group and recipient ID must be this node's,
    /// and the sender's ID must match its certificate (`PEER-1`, `PEER-2`).
    fn admits(&self, name: &str, hello: &PeerHello) -> Result<(), (PeerRefusal, String)> {
        let own = self.own;
        if hello.group != own.group {
            let message = format!(
                "this coordinator belongs to group {}, not {}",
                own.group, hello.group
            );
            return Err((PeerRefusal::OtherGroup, message));
        }
        if hello.to != own.id {
            let message = format!(
                "this coordinator is member {}, not {}, whose disk was lost; remove member {} and add the process at that address again",
                own.id, hello.to, hello.to
            );
            return Err((PeerRefusal::WrongId, message));
        }
        let refusal = self.status.borrow().refusal(hello.from, name);
        refusal.map_or(Ok(()), Err)
    }

    /// Receives Raft messages and health reports from another coordinator.
    async fn receive_messages(
        &self,
        from: u64,
        mut receiver: Receiver,
    ) -> Result<(), TransportError> {
        let mut complaints = WarningLimiter::default();
        while let Some(message) = receiver.receive::<PeerMessage>().await? {
            let taken = match message {
                PeerMessage::Raft(messages) => {
                    let outcomes = messages.iter().map(|bytes| self.raft_message(from, bytes));
                    // An invalid message does not discard the rest of the frame.
                    outcomes.fold(Ok(()), Result::and)
                }
                PeerMessage::Health(health) => {
                    let event = leader::Event::Health { id: from, health };
                    // Health reports are periodic, so drop this one rather than delay Raft messages
                    // behind a full inbox.
                    self.inbox.try_send(Message::Event(event));
                    Ok(())
                }
                PeerMessage::Hello(_) | PeerMessage::Join(_) => Err("duplicate hello".to_owned()),
                PeerMessage::SnapshotStart { .. } | PeerMessage::SnapshotChunk(_) => {
                    Err("snapshot sent on the message stream".to_owned())
                }
            };
            if let Err(problem) = taken
                && let Some(suppressed) = complaints.try_warn(from, Instant::now())
            {
                tracing::warn!(
                    from,
                    problem,
                    suppressed,
                    "peer message rejected; check that both coordinators run the same build"
                );
            }
        }
        Ok(())
    }

    fn raft_message(&self, from: u64, bytes: &[u8]) -> Result<(), String> {
        let message = decode_message(bytes).map_err(|error| error.to_string())?;
        let snapshot = message.snapshot.as_ref();
        if snapshot.is_some_and(|snapshot| !snapshot.is_empty()) {
            return Err("snapshot data sent without its stream".to_owned());
        }
        self.raft.peer(from, message, bytes.len());
        Ok(())
    }

    /// Receives Raft snapshots from another coordinator, one at a time, each on its own QUIC
    /// stream.
    async fn snapshots(&self, from: u64, connection: &Connection) -> Result<(), TransportError> {
        loop {
            let (mut sender, mut receiver) = connection.accept().await?;
            let reply = match self.snapshot(from, &mut receiver).await? {
                Ok(()) => PeerReply::SnapshotReceived,
                Err(message) => {
                    tracing::warn!(from, message, "snapshot rejected");
                    let refusal = PeerRefusal::NotReady;
                    PeerReply::Refused { refusal, message }
                }
            };
            sender.send(&reply).await?;
            sender.finish();
        }
    }

    async fn snapshot(
        &self,
        from: u64,
        receiver: &mut Receiver,
    ) -> Result<Result<(), String>, TransportError> {
        let Some(PeerMessage::SnapshotStart {
            message,
            bytes,
            digest,
        }) = receiver.receive().await?
        else {
            return Ok(Err("a snapshot stream must begin with a header".to_owned()));
        };
        let mut assembly = match SnapshotAssembler::begin(&message, bytes, digest) {
            Ok(assembly) => assembly,
            Err(error) => return Ok(Err(error.to_string())),
        };
        while let Some(piece) = receiver.receive::<PeerMessage>().await? {
            let PeerMessage::SnapshotChunk(piece) = piece else {
                return Ok(Err("expected a snapshot chunk".to_owned()));
            };
            if let Err(error) = assembly.add(&piece) {
                return Ok(Err(error.to_string()));
            }
        }
        match assembly.finish() {
            Ok(message) => {
                // The cast is safe: `bytes` is at most `SNAPSHOT_BYTES`.
                self.raft.peer(from, message, bytes as usize);
                Ok(Ok(()))
            }
            Err(error) => Ok(Err(error.to_string())),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::super::super::raft_inbox::input_channel;
    use super::*;
    use crate::state::Member;
    use evoring_protocol::peer::{GroupId, RAFT_MESSAGE_BYTES};
    use prost::Message as _;
    use raft::eraftpb;
    use std::collections::{BTreeMap, BTreeSet};
    use tokio::sync::mpsc;

    const GROUP: GroupId = GroupId([1; 16]);

    /// Returns the handler of peer connections for Raft member 1, in a group from which members 3
    /// and 4 were removed; `nodes` is the Raft configuration.
    fn server(nodes: &[u64]) -> PeerServer {
        let member = |name: &str| Member {
            name: name.into(),
            address: "127.0.0.1:1".into(),
            has_joined: true,
        };
        let status = NodeStatus {
            is_elected: true,
            is_leader: true,
            members: BTreeMap::from([(1, member("c1")), (2, member("c2"))]),
            next_member: 5,
            nodes: nodes.iter().copied().collect::<BTreeSet<u64>>(),
            ..NodeStatus::default()
        };
        let (raft, _) = input_channel();
        let (inbox, _) = mpsc::channel(1);
        PeerServer {
            own: Membership {
                group: GROUP,
                id: 1,
            },
            status: watch::channel(Arc::new(status)).1,
            raft,
            inbox: Inbox::new(inbox),
        }
    }

    fn hello(from: u64) -> PeerHello {
        PeerHello {
            group: GROUP,
            from,
            to: 1,
            address: "127.0.0.1:2".into(),
        }
    }

    /// `PEER-1`, `PEER-2`: a hello must match the group, the recipient's ID and the sender's name.
    /// A removed member is rejected once it has left the Raft configuration, and an unknown member
    /// is accepted.
    #[test]
    fn hello_is_validated() {
        let server_of_group = server(&[1, 2, 4]);
        let other_group = PeerHello {
            group: GroupId([2; 16]),
            ..hello(2)
        };
        let other_id = PeerHello { to: 7, ..hello(2) };
        for (name, hello, expected) in [
            ("c2", hello(2), None),
            ("c9", hello(2), Some(PeerRefusal::WrongName)),
            ("c2", other_group, Some(PeerRefusal::OtherGroup)),
            ("c2", other_id, Some(PeerRefusal::WrongId)),
            ("c3", hello(3), Some(PeerRefusal::Removed)),
            ("c4", hello(4), None),
            ("c5", hello(5), None),
        ] {
            let refused = server_of_group.admits(name, &hello).err();
            let got = refused.map(|(refusal, _)| refusal);
            assert_eq!(got, expected, "{name} {hello:?}");
        }
        // No peer is rejected as removed before the Raft configuration is known.
        assert_eq!(server(&[]).admits("c3", &hello(3)), Ok(()));
    }

    /// Malformed or oversized Raft messages, and snapshots sent inline instead of on their own
    /// stream, are rejected with a reason.
    #[test]
    fn invalid_messages_are_rejected() {
        let server = server(&[1, 2]);
        let with_snapshot = eraftpb::Message {
            snapshot: Some(eraftpb::Snapshot {
                data: vec![1],
                metadata: Some(eraftpb::SnapshotMetadata {
                    index: 1,
                    ..Default::default()
                }),
            }),
            ..eraftpb::Message::default()
        };
        let good = eraftpb::Message::default().encode_to_vec();
        for (bytes, expected) in [
            (good, None),
            (vec![0xff; 9], Some("malformed")),
            (vec![0; RAFT_MESSAGE_BYTES + 1], Some("exceeds the limit")),
            (with_snapshot.encode_to_vec(), Some("without its stream")),
        ] {
            let problem = server.raft_message(2, &bytes).err();
            match expected {
                None => assert_eq!(problem, None),
                Some(expected) => assert!(problem.unwrap().contains(expected)),
            }
        }
    }
}
