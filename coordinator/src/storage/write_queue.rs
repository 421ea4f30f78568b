//! Ordered queue of pending log writes, with group commit.

use super::LogWrite;
use std::collections::VecDeque;

/// Maximum bytes of writes merged into one transaction. A larger write gets its own transaction.
pub const TRANSACTION_BYTES: usize = 8 << 20;

/// Queue of Raft log writes that wait for the disk, each with an increasing ID (token).
#[derive(Debug, Default)]
pub struct WriteQueue(VecDeque<(u64, LogWrite)>);

impl WriteQueue {
    /// Appends a write to the queue.
    pub fn push(&mut self, token: u64, write: LogWrite) {
        self.0.push_back((token, write));
    }

    /// Merges the oldest queued log writes into one transaction and returns it, with the ID of the
    /// last write included. Returns `None` if the queue is empty.
    pub fn merge_front(&mut self) -> Option<&(u64, LogWrite)> {
        let (mut token, mut joined) = self.0.pop_front()?;
        let mut bytes = joined.bytes();
        while let Some((next, write)) = self.0.pop_front() {
            bytes += write.bytes();
            if bytes > TRANSACTION_BYTES || !joined.can_merge(&write) {
                self.0.push_front((next, write));
                break;
            }
            joined.merge(write);
            token = next;
        }
        self.0.push_front((token, joined));
        self.0.front()
    }

    /// Returns the oldest queued log write without merging, so a failed one is retried unchanged.
    pub fn first(&self) -> Option<&(u64, LogWrite)> {
        self.0.front()
    }

    /// Removes and returns the oldest queued log write.
    pub fn pop(&mut self) -> Option<(u64, LogWrite)> {
        self.0.pop_front()
    }

    /// Returns the number of queued writes.
    pub fn len(&self) -> usize {
        self.0.len()
    }

    /// Returns whether the queue is empty.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }
}
