//! Fuzz target for Raft messages that a node receives from other coordinators.

use evoring_coordinator::consensus::{Action, Consensus, Event, NodeConfig, bootstrap_write};
use evoring_coordinator::storage::StoredLog;
use prost::Message as _;
use raft::eraftpb::Message;
use std::collections::VecDeque;

/// ID of the node under test. Its peers are 2 and 3.
pub const NODE: u64 = 1;
/// Maximum number of steps per input.
const STEPS: usize = 64;
/// Ticks per `Ticks` step, enough to trigger an election.
const TICKS: usize = 30;

/// Flag in a step's first byte that defers write completions to a later step.
pub const STALLS: u8 = 0x10;
/// Flag in a step's first byte that defers applying committed entries to a later step.
pub const LAGS: u8 = 0x20;

/// Kind of a step, encoded in the low bits of its first byte. Message steps are followed by a
/// 2-byte length and the message.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[repr(u8)]
pub enum Step {
    /// Delivers a message unmodified.
    Raw = 0,
    /// Delivers a message patched to pass the initial checks: from node 2 or 3, to this node, in
    /// the current term or one of the next two.
    Message = 1,
    /// Advances the node's clock.
    Ticks = 2,
    /// Proposes a log entry.
    Propose = 3,
    /// Requests a linearizable read.
    Read = 4,
    /// Takes a snapshot at the applied index.
    Snapshot = 5,
    /// Requests a leadership transfer.
    HandOver = 6,
    /// Reports node 2 as unreachable.
    Unreachable = 7,
}

const STEPS_BY_NUMBER: [Step; 8] = [
    Step::Raw,
    Step::Message,
    Step::Ticks,
    Step::Propose,
    Step::Read,
    Step::Snapshot,
    Step::HandOver,
    Step::Unreachable,
];

/// A node of a three-member group, initially a follower, with its pending write and apply
/// completions.
struct Node {
    consensus: Consensus,
    persisted: VecDeque<u64>,
    applied: VecDeque<u64>,
    last_applied: u64,
    has_stopped: bool,
}

impl Node {
    fn new() -> Self {
        let mut write = bootstrap_write(NODE, Vec::new());
        if let Some(snapshot) = &mut write.snapshot {
            snapshot.membership.voters = vec![1, 2, 3];
        }
        let stored = StoredLog {
            hard_state: write.hard_state,
            snapshot: write.snapshot,
            entries: Vec::new(),
        };
        let config = NodeConfig {
            id: NODE,
            boot: 1,
            seed: 1,
        };
        Self {
            consensus: Consensus::new(config, stored)
                .expect("initial store contents should be valid"),
            persisted: VecDeque::new(),
            applied: VecDeque::new(),
            last_applied: 1,
            has_stopped: false,
        }
    }

    /// Handles an event and asserts that the term and commit index do not decrease.
    fn feed(&mut self, event: Event) {
        let before = (self.consensus.term(), self.consensus.committed());
        let actions = self.consensus.handle(event);
        assert!(self.consensus.term() >= before.0 && self.consensus.committed() >= before.1);
        for action in actions {
            match action {
                Action::Persist { token, .. } => self.persisted.push_back(token),
                Action::Apply(entries) => {
                    self.applied.extend(entries.last().map(|entry| entry.index));
                }
                Action::Install { index, .. } => self.applied.push_back(index),
                Action::Stop(_) => self.has_stopped = true,
                _ => {}
            }
        }
    }

    fn settle(&mut self, flags: u8) {
        while !self.has_stopped {
            if flags & STALLS == 0
                && let Some(token) = self.persisted.pop_front()
            {
                self.feed(Event::Persisted { token });
            } else if flags & LAGS == 0
                && let Some(index) = self.applied.pop_front()
            {
                self.last_applied = index;
                self.feed(Event::Applied { index });
            } else {
                return;
            }
        }
    }

    fn receive(&mut self, bytes: &[u8], is_patched: bool) {
        let Ok(mut message) = Message::decode(bytes) else {
            return;
        };
        let again = Message::decode(message.encode_to_vec().as_slice());
        assert_eq!(again.as_ref(), Ok(&message));
        drop(again);
        if is_patched {
            message.from = 2 + message.from % 2;
            message.to = NODE;
            message.term = self.consensus.term().saturating_add(message.term % 3);
        }
        let (from, message) = (message.from, Box::new(message));
        self.feed(Event::Receive { from, message });
    }

    fn step(&mut self, step: Step, rest: &mut &[u8]) {
        match step {
            Step::Raw | Step::Message => {
                let length = rest.split_off(..2).unwrap_or_default();
                let length = length
                    .first_chunk()
                    .map_or(0, |bytes| usize::from(u16::from_le_bytes(*bytes)));
                let bytes = rest.split_off(..length.min(rest.len()));
                self.receive(bytes.unwrap_or_default(), step == Step::Message);
            }
            Step::Ticks => (0..TICKS).for_each(|_| self.feed(Event::Tick)),
            Step::Propose => self.feed(Event::Propose {
                token: 1,
                data: vec![1],
            }),
            Step::Read => self.feed(Event::Read { token: 1 }),
            Step::Snapshot => self.feed(Event::Snapshot {
                index: self.last_applied,
                data: Vec::new(),
            }),
            Step::HandOver => self.feed(Event::TransferLeader),
            Step::Unreachable => self.feed(Event::Unreachable { id: 2 }),
        }
    }
}

/// Runs the input as a sequence of Raft messages and local events on a follower. The node may
/// reject messages or stop.
pub fn raft_message(data: &[u8]) {
    drop(after(data));
}

fn after(data: &[u8]) -> Node {
    let mut rest = data;
    let mut node = Node::new();
    for _ in 0..STEPS {
        let Some(&first) = rest.split_off_first() else {
            break;
        };
        node.step(STEPS_BY_NUMBER[usize::from(first % 8)], &mut rest);
        node.settle(first);
        if node.has_stopped {
            break;
        }
    }
    node
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fuzz::seeds;

    /// The seeds reach the important Raft states: appended entries, a membership change, leadership
    /// and snapshot installation.
    #[test]
    fn seeds_reach_key_raft_states() {
        let seeds = seeds::for_target("raft_message");
        let after = |name: &str| {
            let (_, bytes) = seeds.iter().find(|(seed, _)| *seed == name).unwrap();
            after(bytes)
        };
        assert_eq!(after("follows").last_applied, 3);
        assert_eq!(after("members").last_applied, 6);
        assert!(after("members").consensus.membership().learners.is_empty());
        assert_eq!(after("votes").consensus.vote(), 2);
        let leads = after("leads");
        assert!(leads.consensus.is_leader() && leads.last_applied > 1);
        assert_eq!(after("installs").last_applied, 10);
        assert_eq!(after("stalls").consensus.last_index(), 3);
    }
}
