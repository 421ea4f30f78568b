//! What a job says to its client while it runs.
//!
//! A job's driver may talk with the client that submitted it: messages come as
//! [`DriverEvent::Told`](crate::driver::DriverEvent::Told), answers lie in its [`Conversation`] until the
//! client says that it has read them. Both sides number what they say, so that a message that is
//! repeated after a lost connection changes nothing, and no answer is missed.

use evoring_protocol::bounded::bytes;
use evoring_protocol::limits::PAGE_ITEMS;
use serde::{Deserialize, Deserializer, Serialize, Serializer};
use std::collections::VecDeque;
use std::sync::Arc;

/// Bytes that copies share: a driver is copied with each step.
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

/// A client's last message and the answers that it has not read.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Conversation {
    /// Number of the last message; the first has 1.
    heard: u64,
    /// Answers that are gone.
    read: u64,
    answers: VecDeque<Shared>,
}

impl Conversation {
    /// Notes a message and that the client has read the answers up to `read`; false if the message came
    /// before.
    pub fn hear(&mut self, number: u64, read: u64) -> bool {
        while self.read < read && self.answers.pop_front().is_some() {
            self.read += 1;
        }
        let is_new = number > self.heard;
        self.heard = self.heard.max(number);
        is_new
    }

    /// Whether the client has read everything.
    pub fn is_read(&self) -> bool {
        self.answers.is_empty()
    }

    /// Says something; answers are numbered from 1.
    pub fn say(&mut self, answer: Vec<u8>) {
        self.answers.push_back(Shared(Arc::new(answer)));
    }

    /// Number of the first answer after `after` that is kept, and the answers from there on: as many as
    /// have `most` bytes together, at least one if there is one, and at most [`PAGE_ITEMS`].
    pub fn after(&self, after: u64, most: usize) -> (u64, Vec<Vec<u8>>) {
        let skipped = after.saturating_sub(self.read);
        let mut bytes = 0;
        let fits = |answer: &&Shared| {
            let is_first = bytes == 0;
            bytes += answer.0.len();
            is_first || bytes <= most
        };
        let kept = self.answers.iter().skip(skipped as usize).take(PAGE_ITEMS);
        let answers = kept.take_while(fits).map(|answer| answer.0.to_vec());
        (after.max(self.read).saturating_add(1), answers.collect())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Claim: a repeated message is known as one, answers stay until they are read, and are given in
    /// order from any place, a bounded number at once.
    #[test]
    fn nothing_is_missed_or_heard_twice() {
        let mut conversation = Conversation::default();
        assert!(conversation.hear(1, 0));
        assert!(!conversation.hear(1, 0));
        for number in 1..=5u8 {
            conversation.say(vec![number; 10]);
        }
        let given = |conversation: &Conversation, after, most| {
            let (first, answers) = conversation.after(after, most);
            let numbers = answers.iter().map(|answer| answer[0]);
            (first, numbers.collect::<Vec<u8>>())
        };
        assert_eq!(given(&conversation, 0, 25), (1, vec![1, 2]));
        assert_eq!(given(&conversation, 2, 5), (3, vec![3]));
        assert!(conversation.hear(2, 3));
        assert_eq!(given(&conversation, 0, 100), (4, vec![4, 5]));
        assert_eq!(given(&conversation, 4, 100), (5, vec![5]));
        assert_eq!(given(&conversation, 5, 100), (6, vec![]));
        let bytes = crate::payload::encode(&conversation);
        assert_eq!(crate::payload::decode(&bytes), Ok(conversation));
    }
}
