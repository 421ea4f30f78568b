//! Bounded queue of outgoing messages for one peer.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use tokio::sync::mpsc;

/// A message queued for a peer.
#[derive(Debug)]
pub(in super::super) enum Outgoing {
    /// An encoded Raft message.
    Raft(Vec<u8>),
    /// A Raft snapshot message and its data.
    Snapshot {
        /// Encoded Raft message, without the snapshot data.
        message: Vec<u8>,
        /// Snapshot data: the serialized replicated state.
        state: Vec<u8>,
    },
}

/// Maximum number of queued messages per peer. Further ones are dropped, which Raft tolerates.
const MAX_MESSAGES: usize = 1_024;
/// Maximum bytes queued per peer. Raft pipelines up to 256 messages of 1 MiB, and resends dropped
/// ones once a slow follower catches up.
const MAX_BYTES: usize = 32 << 20;

/// Sending half of the queue of Raft messages bound for one other coordinator.
#[derive(Debug)]
pub(super) struct Queue {
    sender: mpsc::Sender<Outgoing>,
    waiting_bytes: Arc<AtomicUsize>,
}

/// Receiving half of the queue of Raft messages bound for one other coordinator.
pub(super) struct QueueReceiver {
    receiver: mpsc::Receiver<Outgoing>,
    waiting_bytes: Arc<AtomicUsize>,
}

pub(super) fn queue() -> (Queue, QueueReceiver) {
    let (sender, receiver) = mpsc::channel(MAX_MESSAGES);
    let waiting_bytes = Arc::<AtomicUsize>::default();
    let queue = Queue {
        sender,
        waiting_bytes: Arc::clone(&waiting_bytes),
    };
    let waiting = QueueReceiver {
        receiver,
        waiting_bytes,
    };
    (queue, waiting)
}

/// Returns the bytes that a message counts toward a peer's send queue limit. Snapshots count 0,
/// since Raft sends one at a time regardless of size.
fn counted_bytes(outgoing: &Outgoing) -> usize {
    match outgoing {
        Outgoing::Raft(message) => message.len(),
        Outgoing::Snapshot { .. } => 0,
    }
}

impl Queue {
    /// Queues a message and returns whether it fit. An empty queue accepts a message of any size.
    pub(super) fn send(&self, outgoing: Outgoing) -> bool {
        let bytes = counted_bytes(&outgoing);
        let before = self.waiting_bytes.fetch_add(bytes, Ordering::Relaxed);
        let has_room = bytes == 0 || before == 0 || before + bytes <= MAX_BYTES;
        let is_sent = has_room && self.sender.try_send(outgoing).is_ok();
        if !is_sent {
            self.waiting_bytes.fetch_sub(bytes, Ordering::Relaxed);
        }
        is_sent
    }
}

impl QueueReceiver {
    /// Waits for the next message; returns `None` once the sender is dropped. Cancel-safe.
    pub(super) async fn recv(&mut self) -> Option<Outgoing> {
        let outgoing = self.receiver.recv().await?;
        Some(self.taken(outgoing))
    }

    /// Returns the next message queued for the peer, if any, without waiting.
    pub(super) fn try_recv(&mut self) -> Option<Outgoing> {
        let outgoing = self.receiver.try_recv().ok()?;
        Some(self.taken(outgoing))
    }

    fn taken(&self, outgoing: Outgoing) -> Outgoing {
        let bytes = counted_bytes(&outgoing);
        self.waiting_bytes.fetch_sub(bytes, Ordering::Relaxed);
        outgoing
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn raft(bytes: usize) -> Outgoing {
        Outgoing::Raft(vec![1; bytes])
    }

    /// A peer's send queue is bounded in bytes and messages, receiving frees capacity, and
    /// snapshots bypass the byte limit.
    #[test]
    fn bytes_and_messages_are_bounded() {
        let (queue, mut waiting) = queue();
        assert!(
            queue.send(raft(MAX_BYTES + 1)),
            "an empty queue accepts any size"
        );
        assert!(!queue.send(raft(1)));
        assert!(waiting.try_recv().is_some());
        let large = (0..).take_while(|_| queue.send(raft(1 << 20))).count();
        assert_eq!(large, MAX_BYTES >> 20);
        let (message, state) = (Vec::new(), vec![1; 9]);
        assert!(queue.send(Outgoing::Snapshot { message, state }));
        assert!(!queue.send(raft(1)));
        assert!(waiting.try_recv().is_some());
        assert!(queue.send(raft(1 << 20)));
        while waiting.try_recv().is_some() {}
        let small = (0..).take_while(|_| queue.send(raft(1))).count();
        assert_eq!(small, MAX_MESSAGES);
    }
}
