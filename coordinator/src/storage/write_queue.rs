//! Ordered queue of pending log writes, with group commit.

use super::LogWrite;
use std::collections::VecDeque;

/// Maximum bytes of writes merged into one transaction. A larger write gets its own transaction.
pub const TRANSACTION_BYTES: usize = 8 << 20;

/// Queue of pending log writes, each with a monotonically increasing token.
#[derive(Debug, Default)]
pub struct WriteQueue(VecDeque<(u64, LogWrite)>);

impl WriteQueue {
    /// Appends a write to the queue.
    pub fn push(&mut self, token: u64, write: LogWrite) {
        self.0.push_back((token, write));
    }

    /// Merges the writes at the front into one and returns it, or `None` if the queue is empty. The
    /// merged write has the last write's token, which implies all earlier ones.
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

    /// Returns the front write without merging, as needed to retry a failed write unchanged.
    pub fn first(&self) -> Option<&(u64, LogWrite)> {
        self.0.front()
    }

    /// Removes and returns the front write.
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
