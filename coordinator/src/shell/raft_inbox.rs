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
/// most [`crate::leader::MAX_IN_FLIGHT`] proposals out and gives one answer to each batch of entries; questions
/// are bounded by the request_limits of clients; so this is never full.
pub(super) const QUEUE: usize = 16_384;
/// Maximum number of queued peer messages. Further ones are dropped, which Raft tolerates.
pub(super) const MAX_PEER_MESSAGES: usize = 4_096;
/// Maximum bytes of queued peer messages.
pub(super) const MAX_PEER_BYTES: usize = 64 << 20;

/// An input to the Raft thread.
#[derive(Debug)]
pub(super) enum Input {
    /// An event for consensus.
    Core(Event),
    /// A Raft message from a peer.
    Peer {
        /// Member ID of the sender, as authenticated by its connection.
        from: u64,
        /// Decoded Raft message.
        message: Box<eraftpb::Message>,
        /// Encoded size of the message in bytes.
        bytes: usize,
    },
    /// The address that a peer advertised in its hello.
    Address {
        /// Member ID of the peer.
        id: u64,
        /// Name in the peer's certificate.
        name: String,
        /// Advertised address, as `HOST:PORT`.
        address: String,
    },
    /// Members of the group according to the applied state.
    Members(BTreeMap<u64, Member>),
    /// This coordinator's health report, to be sent to its peers.
    Health(PeerHealth),
    /// The latest stored snapshot, read by the log thread for a peer.
    Snapshot {
        /// Raft message to attach the snapshot to.
        message: Box<eraftpb::Message>,
        /// Stored snapshot, or `None` if it could not be read.
        record: Option<SnapshotRecord>,
    },
    /// A peer reported that this member was removed.
    Removed,
    /// A request to shut down.
    Stop,
}

/// Handle for sending inputs to the Raft thread.
#[derive(Debug, Clone)]
pub(super) struct RaftSender {
    sender: SyncSender<Input>,
    pub waiting: Arc<Waiting>,
}

/// Number and total size of the queued peer messages.
#[derive(Debug, Default)]
pub(super) struct Waiting {
    pub messages: AtomicUsize,
    pub bytes: AtomicUsize,
}

/// Creates the input channel of the Raft thread.
pub(super) fn input_channel() -> (RaftSender, Receiver<Input>) {
    let (sender, inputs) = sync_channel(QUEUE + MAX_PEER_MESSAGES);
    let waiting = Arc::default();
    (RaftSender { sender, waiting }, inputs)
}

impl RaftSender {
    pub(super) fn send(&self, input: Input) {
        match self.sender.try_send(input) {
            Ok(()) => {}
            // The Raft thread has exited, so the process is shutting down.
            Err(TrySendError::Disconnected(_)) => {}
            Err(TrySendError::Full(_)) => {
                panic!("the raft thread's input queue overflowed ({QUEUE} inputs)")
            }
        }
    }

    /// Forwards a peer's advertised address. It is dropped if the queue is full; the peer repeats
    /// it on every connection.
    pub(super) fn address(&self, id: u64, name: String, address: String) {
        let messages = self.waiting.messages.fetch_add(1, Ordering::Relaxed);
        if messages >= MAX_PEER_MESSAGES {
            return self.release(0);
        }
        self.send(Input::Address { id, name, address });
    }

    /// Forwards a peer's Raft message, or drops it if the queue is full.
    pub(super) fn peer(&self, from: u64, message: eraftpb::Message, bytes: usize) {
        let waiting = &self.waiting;
        let messages = waiting.messages.fetch_add(1, Ordering::Relaxed);
        let all = waiting.bytes.fetch_add(bytes, Ordering::Relaxed);
        // Snapshots are rare and may exceed the byte limit on their own.
        let is_snapshot = message.snapshot.is_some();
        if messages >= MAX_PEER_MESSAGES || (all + bytes > MAX_PEER_BYTES && !is_snapshot) {
            self.release(bytes);
            tracing::debug!(from, "inbound peer message dropped: queue full");
            return;
        }
        let message = Box::new(message);
        self.send(Input::Peer {
            from,
            message,
            bytes,
        });
    }

    pub(super) fn release(&self, bytes: usize) {
        self.waiting.messages.fetch_sub(1, Ordering::Relaxed);
        self.waiting.bytes.fetch_sub(bytes, Ordering::Relaxed);
    }
}
