//! Messaging between a running job and the client that submitted it.
//!
//! Client messages reach the driver as [`ClientMessage`](crate::driver::DriverEvent::ClientMessage)
//! events. Responses stay in its [`Conversation`] until acknowledged. Both directions use sequence
//! numbers, so retransmissions after a reconnect are ignored and no response is lost.

use evoring_protocol::bounded::bytes;
use evoring_protocol::limits::PAGE_ITEMS;
use serde::{Deserialize, Deserializer, Serialize, Serializer};
use std::collections::VecDeque;
use std::sync::Arc;

/// Reference-counted bytes, which keep cloning a job's state machine on every step cheap.
#[derive(Debug, Clone, PartialEq, Eq)]
struct Shared(Arc<Vec<u8>>);

impl Serialize for Shared {
    fn serialize<S: Serializer>(&self, to: S) -> Result<S::Ok, S::Error> {
        bytes::serialize(&self.0, to)
    }
}

impl<'de> Deserialize<'de> for Shared {
    fn deserialize<D: Deserializer<'de>>(from: D) -> Result<Self, D::Error> {
        let bytes = bytes::at_most::<_, { usize::MAX }>(from)?;
        Ok(Self(Arc::new(bytes)))
    }
}

/// A job's channel to its client: the last received sequence number and unacknowledged responses.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Conversation {
    /// Sequence number of the last client message, starting at 1.
    last_received: u64,
    /// Number of responses that the client has acknowledged, which are no longer stored.
    read: u64,
    responses: VecDeque<Shared>,
}

impl Conversation {
    /// Records client message `number` and drops the responses up to `read`. Returns `false` for a
    /// duplicate message.
    pub fn receive(&mut self, number: u64, read: u64) -> bool {
        while self.read < read && self.responses.pop_front().is_some() {
            self.read += 1;
        }
        let is_new = number > self.last_received;
        self.last_received = self.last_received.max(number);
        is_new
    }

    /// Returns whether the client has acknowledged all responses.
    pub fn is_acknowledged(&self) -> bool {
        self.responses.is_empty()
    }

    /// Queues a response from the job to its client. Responses are numbered from 1.
    pub fn respond(&mut self, answer: Vec<u8>) {
        self.responses.push_back(Shared(Arc::new(answer)));
    }

    /// Returns the sequence number of the first queued response after `after`, and a page of
    /// responses starting there. A page holds at most [`PAGE_ITEMS`] responses and `most` bytes,
    /// but at least one response if any is queued.
    pub fn after(&self, after: u64, most: usize) -> (u64, Vec<Vec<u8>>) {
        let skipped = after.saturating_sub(self.read);
        let mut bytes = 0;
        let fits = |answer: &&Shared| {
            let is_first = bytes == 0;
            bytes += answer.0.len();
            is_first || bytes <= most
        };
        let kept = self
            .responses
            .iter()
            .skip(skipped as usize)
            .take(PAGE_ITEMS);
        let answers = kept.take_while(fits).map(|answer| answer.0.to_vec());
        (after.max(self.read).saturating_add(1), answers.collect())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Duplicate client messages are detected, and a job's responses stay queued until acknowledged
    /// and are paged in order from any position.
    #[test]
    fn messages_are_delivered_exactly_once() {
        let mut conversation = Conversation::default();
        assert!(conversation.receive(1, 0));
        assert!(!conversation.receive(1, 0));
        for number in 1..=5u8 {
            conversation.respond(vec![number; 10]);
        }
        let given = |conversation: &Conversation, after, most| {
            let (first, answers) = conversation.after(after, most);
            let numbers = answers.iter().map(|answer| answer[0]);
            (first, numbers.collect::<Vec<u8>>())
        };
        assert_eq!(given(&conversation, 0, 25), (1, vec![1, 2]));
        assert_eq!(given(&conversation, 2, 5), (3, vec![3]));
        assert!(conversation.receive(2, 3));
        assert_eq!(given(&conversation, 0, 100), (4, vec![4, 5]));
        assert_eq!(given(&conversation, 4, 100), (5, vec![5]));
        assert_eq!(given(&conversation, 5, 100), (6, vec![]));
        let bytes = crate::payload::encode(&conversation);
        assert_eq!(crate::payload::decode(&bytes), Ok(conversation));
    }
}
