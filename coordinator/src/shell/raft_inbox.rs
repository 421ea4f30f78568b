//! The bounded channel into the Raft thread.

use crate::consensus::Event;
use crate::state::Member;
use crate::storage::SnapshotRecord;
use evoring_protocol::peer::PeerHealth;
use raft::eraftpb;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::mpsc::{Receiver, SyncSender, TrySendError, sync_channel};

/// Inputs that wait for the thread, besides those from other coordinators. The leader thread has at
/// most [`crate::leader::IN_FLIGHT`] proposals out and gives one answer to each batch of entries; questions
/// are bounded by the request_limits of clients; so this is never full.
pub(super) const QUEUE: usize = 16_384;
/// Messages from other coordinators that wait; more are dropped, as a network may.
pub(super) const PEER_MESSAGES: usize = 4_096;
/// Bytes of those messages.
pub(super) const PEER_BYTES: usize = 64 << 20;

/// What the thread is told.
#[derive(Debug)]
pub(super) enum Input {
    /// An event for consensus.
    Core(Event),
    /// A message of another coordinator, and its size.
    Peer {
        /// Who, as its connection says.
        from: u64,
        /// The message.
        message: Box<eraftpb::Message>,
        /// Its size.
        bytes: usize,
    },
    /// Where another coordinator says that it listens.
    Address {
        /// Id of the member.
        id: u64,
        /// Name in its certificate.
        name: String,
        /// `HOST:PORT`.
        address: String,
    },
    /// The members as of what is applied.
    Members(BTreeMap<u64, Member>),
    /// How this process is, for the others.
    Health(PeerHealth),
    /// The newest stored snapshot, for this message.
    Snapshot {
        /// To another coordinator.
        message: Box<eraftpb::Message>,
        /// What is stored, if it could be read.
        record: Option<SnapshotRecord>,
    },
    /// Another coordinator says that this one was removed.
    Removed,
    /// The process ends.
    Stop,
}

/// Sends inputs to the thread.
#[derive(Debug, Clone)]
pub(super) struct RaftSender {
    sender: SyncSender<Input>,
    pub waiting: Arc<Waiting>,
}

/// What came from other coordinators and waits.
#[derive(Debug, Default)]
pub(super) struct Waiting {
    pub messages: AtomicUsize,
    pub bytes: AtomicUsize,
}

/// A channel to a thread that is yet to be started.
pub(super) fn input_channel() -> (RaftSender, Receiver<Input>) {
    let (sender, inputs) = sync_channel(QUEUE + PEER_MESSAGES);
    let waiting = Arc::default();
    (RaftSender { sender, waiting }, inputs)
}

impl RaftSender {
    pub(super) fn send(&self, input: Input) {
        match self.sender.try_send(input) {
            Ok(()) => {}
            // The thread has ended; the process is about to.
            Err(TrySendError::Disconnected(_)) => {}
            Err(TrySendError::Full(_)) => {
                panic!("more than {QUEUE} inputs wait for the raft thread")
            }
        }
    }

    /// Hands over where another coordinator says that it listens, unless too many messages wait: it
    /// says so whenever it connects.
    pub(super) fn address(&self, id: u64, name: String, address: String) {
        let messages = self.waiting.messages.fetch_add(1, Ordering::Relaxed);
        if messages >= PEER_MESSAGES {
            return self.taken(0);
        }
        self.send(Input::Address { id, name, address });
    }

    /// Hands a message of another coordinator over, unless too many wait.
    pub(super) fn peer(&self, from: u64, message: eraftpb::Message, bytes: usize) {
        let waiting = &self.waiting;
        let messages = waiting.messages.fetch_add(1, Ordering::Relaxed);
        let all = waiting.bytes.fetch_add(bytes, Ordering::Relaxed);
        // A snapshot is alone larger than that; it comes once in a long while.
        let is_snapshot = message.snapshot.is_some();
        if messages >= PEER_MESSAGES || (all + bytes > PEER_BYTES && !is_snapshot) {
            self.taken(bytes);
            tracing::debug!(
                from,
                "a message of another coordinator is dropped: too many wait"
            );
            return;
        }
        let message = Box::new(message);
        self.send(Input::Peer {
            from,
            message,
            bytes,
        });
    }

    pub(super) fn taken(&self, bytes: usize) {
        self.waiting.messages.fetch_sub(1, Ordering::Relaxed);
        self.waiting.bytes.fetch_sub(bytes, Ordering::Relaxed);
    }
}
