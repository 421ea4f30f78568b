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

/// Capacity of the Raft thread's queue for inputs from this process. It never fills: proposals are
/// limited to [`crate::leader::MAX_IN_FLIGHT`], each batch of entries gets one acknowledgment, and
/// concurrent client queries are limited too.
pub(super) const QUEUE: usize = 16_384;
/// Maximum number of queued peer messages. Further ones are dropped, which Raft tolerates.
pub(super) const MAX_PEER_MESSAGES: usize = 4_096;
/// Maximum bytes of messages from other coordinators that may wait for the Raft thread.
pub(super) const MAX_PEER_BYTES: usize = 64 << 20;

/// An input to the Raft thread.
#[derive(Debug)]
pub(super) enum Input {
    /// An event for the Raft state machine, such as a proposal or a completed disk write.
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
    /// The address that another coordinator reported for itself when it connected.
    Address {
        /// Member ID of the peer.
        id: u64,
        /// Name in the peer's certificate.
        name: String,
        /// Address that the peer reported for itself, as `HOST:PORT`.
        address: String,
    },
    /// Updated list of the Raft group's coordinators, according to the replicated state.
    Members(BTreeMap<u64, Member>),
    /// This coordinator's health report, to be sent to its peers.
    Health(PeerHealth),
    /// The latest Raft snapshot, read from disk to be sent to a lagging peer.
    Snapshot {
        /// Raft message to attach the snapshot to.
        message: Box<eraftpb::Message>,
        /// Stored snapshot, or `None` if it could not be read.
        record: Option<SnapshotRecord>,
    },
    /// Notice from a peer that this coordinator was removed from the Raft group.
    Removed,
    /// A request that the Raft thread exit.
    Stop,
}

/// Handle for sending inputs to the Raft thread.
#[derive(Debug, Clone)]
pub(super) struct RaftSender {
    sender: SyncSender<Input>,
    pub waiting: Arc<Waiting>,
}

/// Number and total size of the messages from other coordinators that wait for the Raft thread.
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

    /// Passes a peer's self-reported address to the Raft thread. It is dropped if the queue is
    /// full; the peer repeats it on every connection.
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
