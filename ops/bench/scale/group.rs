//! A group of three coordinators with real consensus and replicated state, and in-memory logs.

use evoring_coordinator::consensus::{
    Action, CommittedEntry, Consensus, Event, NodeConfig, bootstrap_write,
};
use evoring_coordinator::state::State;
use evoring_coordinator::storage::{LogStore, MemoryStore};
use std::collections::VecDeque;

const MEMBERS: u64 = 3;

/// A three-member Raft group whose first member is the leader.
pub struct Group {
    members: Vec<Member>,
}

struct Member {
    consensus: Consensus,
    store: MemoryStore,
    /// Replicated state of a follower; the leader's is in its core.
    state: State,
}

impl Group {
    pub fn new() -> Self {
        let member = |id| {
            let mut store = MemoryStore::new();
            let mut write = bootstrap_write(id, State::default().encode());
            if let Some(snapshot) = &mut write.snapshot {
                snapshot.membership.voters = (1..=MEMBERS).collect();
            }
            store.write(&write).unwrap();
            let config = NodeConfig {
                id,
                boot: 1,
                seed: id,
            };
            Member {
                consensus: Consensus::new(config, store.load().unwrap()).unwrap(),
                store,
                state: State::default(),
            }
        };
        Self {
            members: (1..=MEMBERS).map(member).collect(),
        }
    }

    /// Elects the first member and returns its term and the committed entries.
    pub fn elect(&mut self) -> (u64, Vec<CommittedEntry>) {
        let mut committed = Vec::new();
        while !self.members[0].consensus.is_leader() {
            committed.extend(self.handle(0, Event::Tick));
        }
        (self.members[0].consensus.term(), committed)
    }

    /// Proposes an entry and returns the newly committed entries.
    pub fn commit(&mut self, token: Option<u64>, data: Vec<u8>) -> Vec<CommittedEntry> {
        let token = token.unwrap_or(0);
        self.handle(0, Event::Propose { token, data })
    }

    /// Delivers an event to a member and runs the group until it is quiescent. Returns the entries
    /// that the leader applied.
    fn handle(&mut self, at: usize, event: Event) -> Vec<CommittedEntry> {
        let mut committed = Vec::new();
        let mut events = VecDeque::from([(at, event)]);
        while let Some((at, event)) = events.pop_front() {
            let member = &mut self.members[at];
            for action in member.consensus.handle(event) {
                match action {
                    Action::Persist { token, write } => {
                        member.store.write(&write).unwrap();
                        events.push_back((at, Event::Persisted { token }));
                    }
                    Action::Send(message) => {
                        let (from, to) = (message.from, message.to as usize - 1);
                        events.push_back((to, Event::Receive { from, message }));
                    }
                    Action::Apply(entries) => {
                        let index = entries.last().unwrap().index;
                        events.push_back((at, Event::Applied { index }));
                        if at == 0 {
                            committed.extend(entries);
                            continue;
                        }
                        for entry in entries {
                            member.state.apply(entry.index, &entry.data).unwrap();
                        }
                    }
                    _ => {}
                }
            }
        }
        committed
    }
}
