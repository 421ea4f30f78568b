//! Validation of peer messages before they reach `raft`, which panics on unexpected input and
//! treats messages with term 0 as local.

use super::membership;
use raft::eraftpb::{Entry, EntryType, Message, MessageType};

/// Maximum total bytes of entries in one message. Senders stay far below it, but a single entry may
/// be large.
const ENTRIES_BYTES: usize = evoring_protocol::peer::RAFT_MESSAGE_BYTES;
/// Maximum accepted term increase. Terms grow by one per election, so a larger jump indicates a
/// faulty peer.
const MAX_TERM_JUMP: u64 = 1 << 32;
/// Maximum size of a Raft message's opaque `context` field in bytes.
const CONTEXT_BYTES: usize = 64;
/// Maximum accepted log index: unreachable in practice, and far from overflow.
const MAX_INDEX: u64 = 1 << 62;

/// Reason for rejecting a peer's Raft message.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum Rejection {
    /// Wraps the reason for rejecting a Raft message with the message's sender and type.
    #[error("{kind:?} from coordinator {from}: {problem}")]
    Message {
        /// Node ID of the sender, as authenticated by its connection.
        from: u64,
        /// Type of the rejected message.
        kind: MessageType,
        /// Underlying reason for the rejection.
        problem: Box<Rejection>,
    },
    /// The message's sender ID is invalid or does not match the peer's certificate.
    #[error("sent by {from}, but claims to be from {claimed}")]
    Sender {
        /// Node ID of the sender, as authenticated by its connection.
        from: u64,
        /// Node ID that the Raft message claims as its sender.
        claimed: u64,
    },
    /// The message is addressed to another node.
    #[error("addressed to node {to}, but this is node {id}")]
    Receiver {
        /// Node ID that the Raft message is addressed to.
        to: u64,
        /// ID of this node.
        id: u64,
    },
    /// The message type is local-only or used for forwarding, which coordinators never do.
    #[error("message type {0:?} is not accepted from peers")]
    Kind(MessageType),
    /// The message's term is zero or implausibly far ahead.
    #[error("invalid term {got} (local term is {own})")]
    Term {
        /// Term carried by the rejected Raft message.
        got: u64,
        /// Current term of this node.
        own: u64,
    },
    /// A part of the message exceeds its size limit.
    #[error("{what} of {got} bytes, at most {limit} are allowed")]
    Size {
        /// Name of the oversized part of the Raft message: its entries or its context.
        what: &'static str,
        /// Size in bytes of the oversized part of the Raft message.
        got: usize,
        /// Maximum size in bytes allowed for that part of a Raft message.
        limit: usize,
    },
    /// The message's indices or terms contradict each other or the local committed log.
    #[error("{0}")]
    Entries(String),
    /// The message proves that this node lost entries that it had acknowledged.
    #[error(
        "this coordinator acknowledged the log up to index {acknowledged}, but its log ends at {last}"
    )]
    LogTooShort {
        /// Index that this node acknowledged to the leader.
        acknowledged: u64,
        /// Last index of the local log.
        last: u64,
    },
}

impl Rejection {
    /// Returns the node that sent the rejected message, or `None` for [`Rejection::LogTooShort`].
    pub fn sender(&self) -> Option<u64> {
        match self {
            Self::Message { from, .. } => Some(*from),
            _ => None,
        }
    }
}

/// Local Raft state against which messages are validated.
pub(super) struct LocalState<'a> {
    pub id: u64,
    pub is_leader: bool,
    pub is_candidate: bool,
    pub term: u64,
    pub committed: u64,
    pub last: u64,
    /// Highest durable log index.
    pub persisted: u64,
    /// Looks up the term of a local entry, whether durable or not.
    pub known_term: &'a dyn Fn(u64) -> Option<u64>,
}

impl LocalState<'_> {
    /// Validates a message received on the connection of node `from`.
    pub(super) fn check(&self, from: u64, message: &Message) -> Result<(), Rejection> {
        self.verdict(from, message)
            .map_err(|problem| match problem {
                Rejection::LogTooShort { .. } => problem,
                _ => Rejection::Message {
                    from,
                    kind: message.msg_type(),
                    problem: Box::new(problem),
                },
            })
    }

    fn verdict(&self, from: u64, message: &Message) -> Result<(), Rejection> {
        if message.from != from || from == 0 || from == self.id {
            let claimed = message.from;
            return Err(Rejection::Sender { from, claimed });
        }
        if message.to != self.id {
            let (to, id) = (message.to, self.id);
            return Err(Rejection::Receiver { to, id });
        }
        if message.term == 0 || message.term > self.term.saturating_add(MAX_TERM_JUMP) {
            let (got, own) = (message.term, self.term);
            return Err(Rejection::Term { got, own });
        }
        check_sizes(message)?;
        match message.msg_type() {
            MessageType::MsgAppend => self.check_append(message),
            MessageType::MsgHeartbeat => self.check_heartbeat(message),
            MessageType::MsgSnapshot => self.check_snapshot(message),
            MessageType::MsgAppendResponse => self.check_acknowledgement(message),
            MessageType::MsgRequestVoteResponse => self.check_vote(message),
            MessageType::MsgHeartbeatResponse
            | MessageType::MsgRequestVote
            | MessageType::MsgRequestPreVote
            | MessageType::MsgRequestPreVoteResponse
            | MessageType::MsgTimeoutNow => check_is_bare(message),
            other => Err(Rejection::Kind(other)),
        }
    }

    fn check_append(&self, message: &Message) -> Result<(), Rejection> {
        let mut before = (message.index, message.log_term);
        // The log starts after index 1 of term 1, and `raft` reports term 0 for missing entries.
        if before.0 == 0 || before.0 > MAX_INDEX || before.1 == 0 || before.1 > message.term {
            return Err(Rejection::Entries(format!(
                "entries after entry {} of term {} in a message of term {}",
                before.0, before.1, message.term
            )));
        }
        for entry in &message.entries {
            let follows = Some(entry.index) == before.0.checked_add(1);
            if !follows || entry.term < before.1 || entry.term > message.term || entry.term == 0 {
                return Err(Rejection::Entries(format!(
                    "entry {} of term {} after entry {} of term {} in a message of term {}",
                    entry.index, entry.term, before.0, before.1, message.term
                )));
            }
            // A stale leader may legitimately send conflicting entries; `raft` ignores its
            // messages.
            let committed = (entry.index <= self.committed && message.term >= self.term)
                .then(|| (self.known_term)(entry.index))
                .flatten();
            if committed.is_some_and(|term| term != entry.term) && message.index <= self.committed {
                return Err(Rejection::Entries(format!(
                    "entry {} of term {} would replace a committed one",
                    entry.index, entry.term
                )));
            }
            check_kind(entry)?;
            before = (entry.index, entry.term);
        }
        Ok(())
    }

    /// Checks that the commit index is within the local log. A leader never sends one beyond what
    /// the follower acknowledged.
    fn check_heartbeat(&self, message: &Message) -> Result<(), Rejection> {
        check_is_bare(message)?;
        if message.term >= self.term && message.commit > self.last {
            return Err(Rejection::LogTooShort {
                acknowledged: message.commit,
                last: self.last,
            });
        }
        Ok(())
    }

    fn check_snapshot(&self, message: &Message) -> Result<(), Rejection> {
        let snapshot = message.snapshot.as_ref();
        let Some(metadata) = snapshot.and_then(|snapshot| snapshot.metadata.as_ref()) else {
            return Err(Rejection::Entries("snapshot has no metadata".into()));
        };
        let members = metadata.conf_state.clone().unwrap_or_default();
        if metadata.index == 0
            || metadata.index > MAX_INDEX
            || metadata.term == 0
            || metadata.term > message.term
            || !message.entries.is_empty()
        {
            return Err(Rejection::Entries(format!(
                "a snapshot at index {} of term {} with {} entries in a message of term {}",
                metadata.index,
                metadata.term,
                message.entries.len(),
                message.term
            )));
        }
        membership::check(&members)
            .map_err(|what| Rejection::Entries(format!("a snapshot whose membership {what}")))
    }

    /// Rejects a vote that arrives before the log is durable, since vote requests are only sent
    /// after that.
    fn check_vote(&self, message: &Message) -> Result<(), Rejection> {
        check_is_bare(message)?;
        // A node that is no longer a candidate ignores late votes.
        let is_heard = self.is_candidate && message.term == self.term && !message.reject;
        if is_heard && self.persisted < self.last {
            return Err(Rejection::Entries(format!(
                "unsolicited vote: the log ends at {} but is durable only up to {}",
                self.last, self.persisted
            )));
        }
        Ok(())
    }

    fn check_acknowledgement(&self, message: &Message) -> Result<(), Rejection> {
        check_is_bare(message)?;
        // A former leader may have lost entries that it sent before they were durable. It ignores
        // late responses for that term, so only a current leader needs this check.
        let is_heard = self.is_leader && message.term == self.term;
        // The reject hint is at most the sender's last index, and lower than the index that was
        // sent.
        let most = message.index.max(message.reject_hint);
        if is_heard && most > self.last {
            return Err(Rejection::Entries(format!(
                "acknowledges index {most}, but the log ends at {}",
                self.last
            )));
        }
        Ok(())
    }
}

fn check_sizes(message: &Message) -> Result<(), Rejection> {
    let entries = message
        .entries
        .iter()
        .map(|entry| entry.data.len() + entry.context.len())
        .sum();
    for (what, got, limit) in [
        ("entries", entries, ENTRIES_BYTES),
        ("a context", message.context.len(), CONTEXT_BYTES),
    ] {
        if got > limit {
            return Err(Rejection::Size { what, got, limit });
        }
    }
    Ok(())
}

/// Checks that the entry type is known and that a configuration change can be decoded.
fn check_kind(entry: &Entry) -> Result<(), Rejection> {
    let outcome = match EntryType::from_i32(entry.entry_type) {
        Some(EntryType::EntryNormal) => return Ok(()),
        Some(_) => membership::decode_change(entry).map(drop),
        None => Err(format!("has unknown type {}", entry.entry_type)),
    };
    outcome.map_err(|what| Rejection::Entries(format!("entry {} {what}", entry.index)))
}

/// Checks that a message has no entries and no snapshot request, which coordinators never send.
fn check_is_bare(message: &Message) -> Result<(), Rejection> {
    if message.entries.is_empty() && message.request_snapshot == 0 {
        return Ok(());
    }
    Err(Rejection::Entries(format!(
        "a {:?} with {} entries and request_snapshot {}",
        message.msg_type(),
        message.entries.len(),
        message.request_snapshot
    )))
}

#[cfg(test)]
mod tests {
    use super::*;
    use raft::eraftpb::Entry;

    fn entry(index: u64, term: u64) -> Entry {
        Entry {
            index,
            term,
            ..Entry::default()
        }
    }

    /// Stale messages are accepted: an acknowledgment of entries that a former leader lost in a
    /// crash, and conflicting entries from an older term. The same messages are rejected when a
    /// current leader is involved.
    #[test]
    fn late_messages_are_not_suspicious() {
        let known_term = |index| match index {
            1 => Some(1),
            2 => Some(5),
            _ => None,
        };
        let own = |leads| LocalState {
            id: 1,
            is_leader: leads,
            is_candidate: false,
            term: 5,
            committed: 2,
            last: 2,
            persisted: 2,
            known_term: &known_term,
        };
        let message = |kind: MessageType, term, index| {
            let mut message = Message {
                from: 2,
                to: 1,
                term,
                index,
                ..Message::default()
            };
            message.set_msg_type(kind);
            message
        };
        let acknowledgement = message(MessageType::MsgAppendResponse, 5, 3);
        assert_eq!(own(false).check(2, &acknowledgement), Ok(()));
        assert!(own(true).check(2, &acknowledgement).is_err());
        for (term, is_taken) in [(4, true), (5, false)] {
            let mut append = message(MessageType::MsgAppend, term, 1);
            append.log_term = 1;
            append.entries = vec![entry(2, 4)];
            assert_eq!(own(false).check(2, &append).is_ok(), is_taken, "{term}");
        }
    }

    /// The error for a rejected Raft message names its sender and message type.
    #[test]
    fn rejections_name_the_sender() {
        let known_term = |_| None;
        let own = LocalState {
            id: 1,
            is_leader: false,
            is_candidate: false,
            term: 5,
            committed: 1,
            last: 1,
            persisted: 1,
            known_term: &known_term,
        };
        for (claimed, expected) in [
            (2, "MsgHeartbeat from coordinator 2: invalid term 0"),
            (3, "MsgHeartbeat from coordinator 2: sent by 2, but claims"),
        ] {
            let mut message = Message {
                from: claimed,
                to: 1,
                ..Message::default()
            };
            message.set_msg_type(MessageType::MsgHeartbeat);
            let rejection = own.check(2, &message).unwrap_err();
            assert_eq!(rejection.sender(), Some(2));
            assert!(rejection.to_string().starts_with(expected), "{rejection}");
        }
    }
}
