//! Multi-node consensus tests, driven manually on one thread with in-memory stores.

use super::*;
use crate::storage::{LogStore, MemoryStore};
use raft::eraftpb::{ConfChangeSingle, ConfChangeType, ConfChangeV2, EntryType};
use std::collections::VecDeque;

struct Member {
    consensus: Consensus,
    store: MemoryStore,
    /// Tokens of writes not yet reported as durable; non-empty only while the disk is stalled.
    writes: VecDeque<u64>,
    is_stalled: bool,
    applied: Vec<CommittedEntry>,
    installed: Vec<(u64, Vec<u8>)>,
    reads: Vec<(u64, u64)>,
    failed_reads: Vec<u64>,
    stopped: Option<StopReason>,
    rejected: Vec<Rejection>,
    wanted: Vec<u64>,
}

struct Group {
    members: BTreeMap<u64, Member>,
    network: VecDeque<Message>,
    /// Nodes that are partitioned from all others.
    cut_off: Vec<u64>,
    boots: u64,
}

impl Group {
    fn of(ids: &[u64]) -> Self {
        let mut group = Self {
            members: BTreeMap::new(),
            network: VecDeque::new(),
            cut_off: Vec::new(),
            boots: 0,
        };
        for &id in ids {
            let mut store = MemoryStore::new();
            let mut write = bootstrap_write(id, b"first".to_vec());
            if let Some(snapshot) = &mut write.snapshot {
                snapshot.membership.voters = ids.to_vec();
            }
            store.write(&write).unwrap();
            group.start(id, store);
        }
        group
    }

    fn start(&mut self, id: u64, store: MemoryStore) {
        self.boots += 1;
        let config = NodeConfig {
            id,
            boot: self.boots,
            seed: id,
        };
        let consensus = Consensus::new(config, store.load().unwrap()).unwrap();
        let member = Member {
            consensus,
            store,
            writes: VecDeque::new(),
            is_stalled: false,
            applied: Vec::new(),
            installed: Vec::new(),
            reads: Vec::new(),
            failed_reads: Vec::new(),
            stopped: None,
            rejected: Vec::new(),
            wanted: Vec::new(),
        };
        self.members.insert(id, member);
    }

    fn feed(&mut self, id: u64, event: Event) {
        let mut events = VecDeque::from([event]);
        while let Some(event) = events.pop_front() {
            let Some(member) = self.members.get_mut(&id) else {
                return;
            };
            for action in member.consensus.handle(event) {
                match action {
                    Action::Persist { token, write } => {
                        member.store.write(&write).unwrap();
                        match member.is_stalled {
                            true => member.writes.push_back(token),
                            false => events.push_back(Event::Persisted { token }),
                        }
                    }
                    Action::Send(message) => self.network.push_back(*message),
                    Action::SendSnapshot(mut message) => {
                        let record = member.store.load().unwrap().snapshot.unwrap();
                        message.snapshot = Some(raft::eraftpb::Snapshot {
                            data: record.data,
                            metadata: Some(raft::eraftpb::SnapshotMetadata {
                                conf_state: Some(record.membership),
                                index: record.index,
                                term: record.term,
                            }),
                        });
                        let (to, arrived) = (message.to, true);
                        self.network.push_back(*message);
                        events.push_back(Event::SnapshotSent { to, arrived });
                    }
                    Action::Apply(entries) => {
                        let index = entries.last().unwrap().index;
                        member.applied.extend(entries);
                        events.push_back(Event::Applied { index });
                    }
                    Action::Install { index, data, .. } => {
                        member.installed.push((index, data));
                        events.push_back(Event::Applied { index });
                    }
                    Action::ReadReady { token, index } => member.reads.push((token, index)),
                    Action::ReadFailed { token } => member.failed_reads.push(token),
                    Action::Stop(reason) => member.stopped = Some(reason),
                    Action::Rejected(rejection) => member.rejected.push(rejection),
                    Action::RequestSnapshot { index } => member.wanted.push(index),
                    _ => {}
                }
            }
        }
    }

    /// Delivers Raft messages between the test nodes until none are in flight.
    fn settle(&mut self) {
        while let Some(message) = self.network.pop_front() {
            let (from, to) = (message.from, message.to);
            if !self.cut_off.contains(&from) && !self.cut_off.contains(&to) {
                let message = Box::new(message);
                self.feed(to, Event::Receive { from, message });
            }
        }
    }

    fn tick(&mut self, ticks: usize) {
        for _ in 0..ticks {
            let ids: Vec<u64> = self.members.keys().copied().collect();
            for id in ids {
                self.feed(id, Event::Tick);
            }
            self.settle();
        }
    }

    /// Ticks until a non-partitioned node is the leader, and returns its ID.
    fn leader(&mut self) -> u64 {
        for _ in 0..2_000 {
            let leads = |(id, member): &(&u64, &Member)| {
                !self.cut_off.contains(id) && member.consensus.is_leader()
            };
            if let Some((&id, _)) = self.members.iter().find(leads) {
                return id;
            }
            self.tick(1);
        }
        panic!("no leader was elected");
    }

    fn propose(&mut self, id: u64, data: &[u8]) {
        let data = data.to_vec();
        self.feed(id, Event::Propose { token: 1, data });
        self.settle();
    }

    fn commands(&self, id: u64) -> Vec<Vec<u8>> {
        let applied = self.members[&id].applied.iter();
        applied
            .filter(|entry| !entry.data.is_empty())
            .map(|entry| entry.data.clone())
            .collect()
    }

    fn goals(&mut self, goals: &[u64]) {
        let goal = DesiredMember { may_vote: true };
        let goals: BTreeMap<u64, DesiredMember> = goals.iter().map(|&id| (id, goal)).collect();
        for id in self.members.keys().copied().collect::<Vec<u64>>() {
            self.feed(id, Event::Members(goals.clone()));
        }
    }

    fn voters(&self, id: u64) -> Vec<u64> {
        let membership = self.members[&id].consensus.membership();
        assert!(membership.voters_outgoing.is_empty(), "joint");
        let mut voters = membership.voters.clone();
        voters.sort_unstable();
        voters
    }
}

// When the leader is partitioned, a new one is elected and committed entries survive. The old
// leader catches up as a follower once the partition heals.
#[test]
fn survives_leader_partition() {
    let mut group = Group::of(&[1, 2, 3]);
    let first = group.leader();
    group.propose(first, b"a");
    group.cut_off = vec![first];
    group.propose(first, b"lost");
    let second = group.leader();
    assert_ne!(first, second);
    group.tick(60);
    assert!(!group.members[&first].consensus.is_leader(), "check-quorum");
    group.propose(second, b"b");
    group.cut_off.clear();
    group.tick(60);
    for id in 1..=3 {
        assert_eq!(group.commands(id), [b"a".to_vec(), b"b".to_vec()]);
    }
    assert_eq!(group.leader(), second, "pre-vote");
}

// A leader serves a read only after a quorum confirms its leadership. A partitioned leader fails
// the read when it steps down.
#[test]
fn reads_need_a_majority() {
    let mut group = Group::of(&[1, 2, 3]);
    let leader = group.leader();
    group.propose(leader, b"a");
    group.feed(leader, Event::Read { token: 7 });
    group.settle();
    let committed = group.members[&leader].consensus.committed();
    assert_eq!(group.members[&leader].reads, [(7, committed)]);
    group.cut_off = vec![leader];
    group.feed(leader, Event::Read { token: 8 });
    group.tick(60);
    assert_eq!(group.members[&leader].reads.len(), 1);
    assert_eq!(group.members[&leader].failed_reads, [8]);
    let follower = (1..=3).find(|id| *id != leader).unwrap();
    let other = group.leader();
    let bystander = (1..=3).find(|id| *id != other && *id != leader).unwrap();
    assert_ne!(follower, leader);
    group.feed(bystander, Event::Read { token: 9 });
    assert_eq!(group.members[&bystander].failed_reads, [9]);
}

// A ReadIndex request is retried if its messages are lost.
#[test]
fn lost_reads_are_repeated() {
    let mut group = Group::of(&[1, 2, 3]);
    let leader = group.leader();
    group.tick(5);
    group.feed(leader, Event::Read { token: 7 });
    group.network.clear();
    assert_eq!(group.members[&leader].reads, []);
    group.tick(20);
    assert_eq!(group.members[&leader].reads.len(), 1);
}

// A group grows from one node to three and shrinks again without downtime. New nodes receive a
// snapshot that includes them, the leader transfers leadership before leaving, and removed nodes
// stop.
#[test]
fn grows_and_shrinks() {
    let mut group = Group::of(&[1]);
    let leader = group.leader();
    group.propose(leader, b"a");
    for id in [2, 3] {
        group.start(id, MemoryStore::new());
        group.goals(&(1..=id).collect::<Vec<u64>>());
        for _ in 0..100 {
            group.tick(1);
            let leader = group.leader();
            let member = group.members.get_mut(&leader).unwrap();
            if let Some(wanted) = member.wanted.pop() {
                let index = member.applied.last().unwrap().index;
                assert!(index >= wanted);
                let data = b"state".to_vec();
                group.feed(leader, Event::Snapshot { index, data });
            }
        }
        assert_eq!(group.voters(1), (1..=id).collect::<Vec<u64>>());
        assert_eq!(group.members[&id].installed.len(), 1);
        assert_eq!(group.members[&id].installed[0].1, b"state");
    }
    group.propose(1, b"b");
    // The next heartbeat carries the commit index.
    group.tick(HEARTBEAT_TICKS);
    assert_eq!(group.commands(3), [b"b".to_vec()]);
    group.goals(&[2, 3]);
    group.tick(REMOVED_TICKS as usize + 200);
    assert_eq!(
        group.members[&1].stopped,
        Some(StopReason::Removed),
        "{:?}",
        group.members[&1].consensus.membership()
    );
    let leader = group.leader();
    assert_eq!(group.voters(leader), [2, 3]);
    group.propose(leader, b"c");
    group.tick(HEARTBEAT_TICKS);
    assert_eq!(group.commands(2).last(), group.commands(3).last());
}

// A follower that lost acknowledged entries stops instead of continuing with a shorter log.
#[test]
fn node_that_lost_entries_stops() {
    let mut group = Group::of(&[1, 2, 3]);
    let leader = group.leader();
    let follower = (1..=3).find(|id| *id != leader).unwrap();
    group.propose(leader, b"a");
    let before = group.members[&follower].store.fork();
    group.propose(leader, b"b");
    group.tick(3);
    group.start(follower, before);
    group.tick(3);
    let stopped = &group.members[&follower].stopped;
    assert!(
        matches!(
            stopped,
            Some(StopReason::LogLost(Rejection::LogTooShort { .. }))
        ),
        "{stopped:?}"
    );
}

// A leader with a stalled disk transfers leadership, and the group keeps committing.
#[test]
fn stalled_leader_transfers_leadership() {
    let mut group = Group::of(&[1, 2, 3]);
    let slow = group.leader();
    group.members.get_mut(&slow).unwrap().is_stalled = true;
    group.propose(slow, b"a");
    group.tick(70);
    let leader = group.leader();
    assert_ne!(leader, slow);
    group.propose(leader, b"b");
    assert_eq!(group.commands(leader), [b"a".to_vec(), b"b".to_vec()]);
}

// Invalid messages are rejected with a reason; they neither change state nor stop the node.
#[test]
fn wrong_messages_are_rejected() {
    let mut group = Group::of(&[1, 2, 3]);
    let leader = group.leader();
    group.propose(leader, b"a");
    let id = (1..=3).find(|id| *id != leader).unwrap();
    let term = group.members[&id].consensus.term();
    let last = group.members[&id].consensus.last_index();
    let message = |kind: MessageType| {
        let mut message = Message {
            from: leader,
            to: id,
            term,
            index: last,
            log_term: term,
            ..Message::default()
        };
        message.set_msg_type(kind);
        message
    };
    let entry = |index, term| Entry {
        index,
        term,
        ..Entry::default()
    };
    let with = |kind, change: &dyn Fn(&mut Message)| {
        let mut message = message(kind);
        change(&mut message);
        message
    };
    let change = |index, kind, data: &[u8]| Entry {
        entry_type: kind,
        data: data.to_vec(),
        ..entry(index, term)
    };
    let snapshot = |index, voters: &[u64], more: &dyn Fn(&mut ConfState)| {
        let mut conf_state = ConfState {
            voters: voters.to_vec(),
            ..ConfState::default()
        };
        more(&mut conf_state);
        let mut message = message(MessageType::MsgSnapshot);
        message.snapshot = Some(raft::eraftpb::Snapshot {
            data: b"state".to_vec(),
            metadata: Some(raft::eraftpb::SnapshotMetadata {
                conf_state: Some(conf_state),
                index,
                term,
            }),
        });
        message
    };
    use MessageType::*;
    let wrong = [
        with(MsgHeartbeat, &|m| m.from = id),
        with(MsgHeartbeat, &|m| m.to = leader),
        with(MsgHeartbeat, &|m| m.term = 0),
        with(MsgHeartbeat, &|m| m.term = u64::MAX),
        with(MsgHeartbeat, &|m| m.context = vec![0; 1_000]),
        with(MsgHeartbeat, &|m| m.request_snapshot = 5),
        message(MsgPropose),
        message(MsgReadIndex),
        message(MsgHup),
        message(MsgTransferLeader),
        message(MsgSnapshot),
        with(MsgAppend, &|m| m.entries = vec![entry(last + 2, term)]),
        with(MsgAppend, &|m| m.entries = vec![entry(last + 1, term + 1)]),
        with(MsgAppend, &|m| {
            m.index = 1;
            m.log_term = 1;
            m.entries = vec![entry(2, term + 7)];
            m.term = term + 9;
        }),
        with(MsgAppend, &|m| {
            let mut large = entry(last + 1, term);
            large.data = vec![0; evoring_protocol::peer::RAFT_MESSAGE_BYTES + 1];
            m.entries = vec![large];
        }),
        // With log term 0, these would match an entry that the follower does not have.
        with(MsgAppend, &|m| {
            m.index = last + 5;
            m.log_term = 0;
            m.commit = last + 5;
        }),
        with(MsgAppend, &|m| {
            m.index = last + 5;
            m.log_term = 0;
            m.entries = vec![entry(last + 6, term)];
        }),
        with(MsgAppend, &|m| m.entries = vec![change(last + 1, 7, b"")]),
        with(MsgAppend, &|m| {
            m.entries = vec![change(last + 1, 1, &[255])]
        }),
        // Unknown change types and transitions.
        with(MsgAppend, &|m| {
            m.entries = vec![change(last + 1, 1, &[16, 9])]
        }),
        with(MsgAppend, &|m| {
            m.entries = vec![change(last + 1, 2, &[8, 9])]
        }),
        with(MsgAppend, &|m| {
            m.entries = vec![change(last + 1, 2, &[18, 2, 8, 9])];
        }),
        snapshot(u64::MAX, &[1, 2, 3], &|_| {}),
        snapshot(last + 9, &[], &|_| {}),
        snapshot(last + 9, &[1, 2, 2, 3], &|_| {}),
        snapshot(last + 9, &[0, 1, 2, 3], &|_| {}),
        snapshot(last + 9, &[1, 2, 3], &|c| c.learners = vec![3]),
        snapshot(last + 9, &[1, 2, 3], &|c| c.learners_next = vec![4]),
        snapshot(last + 9, &[1, 2, 3], &|c| c.auto_leave = true),
        snapshot(last + 9, &[1, 2, 3], &|c| {
            c.voters_outgoing = vec![1, 2, 3, 4];
            c.learners = vec![4];
        }),
        snapshot(last + 9, &[1, 2, 3], &|c| {
            c.voters_outgoing = vec![1, 2, 3];
            c.learners_next = vec![3];
        }),
        snapshot(last + 9, &[1, 2, 3], &|c| {
            c.learners = (4..100).collect();
        }),
    ];
    for (number, message) in wrong.into_iter().enumerate() {
        let from = leader;
        let kind = message.msg_type();
        let message = Box::new(message);
        group.feed(id, Event::Receive { from, message });
        let member = &group.members[&id];
        assert_eq!(member.rejected.len(), number + 1, "{kind:?} {number}");
        assert_eq!(member.stopped, None);
        assert_eq!(member.consensus.term(), term);
        assert_eq!(member.consensus.last_index(), last);
    }
    // Responses that acknowledge more than the leader's log holds.
    let message = with(MsgAppendResponse, &|m| {
        (m.from, m.to, m.index) = (id, leader, last + 1_000);
    });
    let (from, message) = (id, Box::new(message));
    group.feed(leader, Event::Receive { from, message });
    let message_of_hint = with(MsgAppendResponse, &|m| {
        (m.from, m.to, m.reject, m.reject_hint) = (id, leader, true, u64::MAX);
    });
    let message = Box::new(message_of_hint);
    group.feed(leader, Event::Receive { from, message });
    assert_eq!(group.members[&leader].rejected.len(), 2);
    assert!(group.members[&leader].consensus.is_leader());
}

// A leadership transfer is retried if the first attempt is lost, and the new leader does not
// transfer again.
#[test]
fn a_lost_transfer_is_repeated() {
    let mut group = Group::of(&[1, 2, 3]);
    let first = group.leader();
    group.tick(30);
    group.feed(first, Event::TransferLeader);
    group.network.clear();
    group.tick(60);
    let second = group.leader();
    assert_ne!(second, first);
    group.tick(300);
    assert_eq!(group.leader(), second);
}

// After shrinking from two nodes to one, the remaining node recovers from a crash that loses the
// commit of the removal (RAFT-7): the removed node keeps responding until that commit is durable.
#[test]
fn last_of_two_survives_lost_commit() {
    let mut group = Group::of(&[1, 2]);
    let leader = group.leader();
    let other = 3 - leader;
    group.goals(&[leader]);
    group.tick(20);
    assert_eq!(group.voters(leader), [leader]);
    assert_eq!(
        group.members[&other].stopped, None,
        "the removed node may still be needed for a quorum"
    );
    let store = group.members[&leader].store.fork();
    let mut stored = store.load().unwrap();
    let mut hard_state = stored.hard_state.take().unwrap();
    assert_eq!(hard_state.commit, stored.last_index(), "durable");
    hard_state.commit -= 1;
    let mut forgetful = MemoryStore::new();
    let mut write = LogWrite {
        snapshot: stored.snapshot.take(),
        ..LogWrite::default()
    };
    forgetful.write(&write).unwrap();
    write = LogWrite {
        entries: stored.entries,
        hard_state: Some(hard_state),
        ..LogWrite::default()
    };
    forgetful.write(&write).unwrap();
    group.start(leader, forgetful);
    assert_eq!(group.leader(), leader);
    group.tick(20);
    assert_eq!(group.voters(leader), [leader]);
    group.tick(REMOVED_TICKS as usize + 10);
    assert_eq!(group.members[&other].stopped, Some(StopReason::Removed));
    group.start(leader, store);
    assert_eq!(group.leader(), leader);
}

/// Returns a follower in a three-node group and a builder of messages from its leader.
fn follower() -> (Consensus, impl Fn(MessageType) -> Message) {
    let mut stored = StoredLog::default();
    let mut write = bootstrap_write(1, Vec::new());
    if let Some(snapshot) = &mut write.snapshot {
        snapshot.membership.voters = vec![1, 2, 3];
    }
    stored.apply(&write).unwrap();
    let (id, boot, seed) = (1, 1, 1);
    let consensus = Consensus::new(NodeConfig { id, boot, seed }, stored).unwrap();
    let message = |kind| {
        let mut message = Message {
            from: 2,
            to: 1,
            term: 1,
            index: 1,
            log_term: 1,
            ..Message::default()
        };
        message.set_msg_type(kind);
        message
    };
    (consensus, message)
}

fn receive(consensus: &mut Consensus, message: Message) -> Vec<Action> {
    let (from, message) = (message.from, Box::new(message));
    consensus.handle(Event::Receive { from, message })
}

// A follower does not campaign until a received snapshot is applied, even on election timeout or
// `MsgTimeoutNow`.
#[test]
fn an_installing_follower_does_not_campaign() {
    let (mut consensus, message) = follower();
    let mut snapshot = message(MessageType::MsgSnapshot);
    snapshot.snapshot = Some(raft::eraftpb::Snapshot {
        data: b"state".to_vec(),
        metadata: Some(raft::eraftpb::SnapshotMetadata {
            conf_state: Some(consensus.membership().clone()),
            index: 9,
            term: 1,
        }),
    });
    let actions = receive(&mut consensus, snapshot);
    let token = actions.iter().find_map(|action| match action {
        Action::Persist { token, .. } => Some(*token),
        _ => None,
    });
    let token = token.unwrap();
    let campaigns = |consensus: &mut Consensus| {
        let mut ticks = (0..200).flat_map(|_| consensus.handle(Event::Tick));
        ticks.any(|action| match action {
            Action::Send(message) => message.msg_type() == MessageType::MsgRequestPreVote,
            Action::Persist { .. } => true,
            _ => false,
        })
    };
    assert!(!campaigns(&mut consensus));
    let actions = consensus.handle(Event::Persisted { token });
    assert!(actions.iter().any(|a| matches!(a, Action::Install { .. })));
    assert!(!campaigns(&mut consensus));
    receive(&mut consensus, message(MessageType::MsgTimeoutNow));
    assert_eq!(consensus.handle(Event::Campaign), []);
    consensus.handle(Event::Applied { index: 9 });
    assert!(campaigns(&mut consensus));
}

// Unsolicited votes that arrive before the node's log is durable do not make it the leader, and
// neither does `MsgTimeoutNow`.
#[test]
fn votes_before_the_log_is_durable_change_nothing() {
    let (mut consensus, message) = follower();
    let mut append = message(MessageType::MsgAppend);
    append.entries = vec![Entry {
        index: 2,
        term: 1,
        ..Entry::default()
    }];
    receive(&mut consensus, append);
    receive(&mut consensus, message(MessageType::MsgTimeoutNow));
    assert_eq!(consensus.term(), 1);
    let mut vote = message(MessageType::MsgRequestVoteResponse);
    assert_eq!(receive(&mut consensus, vote.clone()), []);
    vote.term = 2;
    receive(&mut consensus, vote);
    assert!(!consensus.is_leader());
}

// An invalid committed configuration change (leaving a non-joint configuration, or removing every
// voter) stops the node without a panic.
#[test]
fn an_impossible_change_stops() {
    let remove = |node: u8| vec![18, 4, 8, 1, 16, node];
    for changes in [vec![Vec::new()], [1, 2, 3].map(remove).to_vec()] {
        let (mut consensus, message) = follower();
        let mut append = message(MessageType::MsgAppend);
        append.commit = 9;
        append.entries = (2..)
            .zip(changes)
            .map(|(index, data)| Entry {
                entry_type: EntryType::EntryConfChangeV2 as i32,
                index,
                term: 1,
                data,
                ..Entry::default()
            })
            .collect();
        let mut actions = receive(&mut consensus, append);
        let token = actions.iter().find_map(|action| match action {
            Action::Persist { token, .. } => Some(*token),
            _ => None,
        });
        let token = token.unwrap();
        actions.extend(consensus.handle(Event::Persisted { token }));
        let stops = actions
            .iter()
            .any(|action| matches!(action, Action::Stop(_)));
        assert!(stops, "{actions:?}");
    }
}

// A leader steps down when it applies its own removal, even with a write in flight, and the others
// elect a new leader. This can happen if it was elected with the removal already in its log.
#[test]
fn a_leader_removes_itself() {
    let mut group = Group::of(&[1, 2, 3]);
    let leader = group.leader();
    let single = ConfChangeSingle {
        node_id: leader,
        change_type: ConfChangeType::RemoveNode as i32,
    };
    let change = ConfChangeV2 {
        changes: vec![single],
        ..ConfChangeV2::default()
    };
    let member = group.members.get_mut(&leader).unwrap();
    member.is_stalled = true;
    let consensus = &mut member.consensus;
    consensus
        .node
        .propose_conf_change(Vec::new(), change)
        .unwrap();
    group.tick(1);
    group.propose(leader, b"too late");
    let writes: Vec<u64> = group.members[&leader].writes.iter().copied().collect();
    assert_eq!(writes.len(), 2);
    for token in writes {
        group.feed(leader, Event::Persisted { token });
    }
    group.members.get_mut(&leader).unwrap().is_stalled = false;
    group.tick(3 * ELECTION_TICKS);
    let next = group.leader();
    assert_ne!(next, leader);
    group.propose(next, b"goes on");
    assert_eq!(group.commands(next).last().unwrap(), b"goes on");
}

// A follower that missed more data than fits in one message catches up without any message being
// rejected.
#[test]
fn a_follower_far_behind() {
    let mut group = Group::of(&[1, 2, 3]);
    let leader = group.leader();
    let away = if leader == 3 { 2 } else { 3 };
    group.cut_off.push(away);
    let command = vec![7; 1 << 20];
    for _ in 0..24 {
        group.propose(leader, &command);
    }
    group.cut_off.clear();
    group.tick(3 * ELECTION_TICKS);
    let member = &group.members[&away];
    assert!(member.rejected.is_empty(), "{:?}", member.rejected);
    assert!(member.installed.is_empty());
    assert_eq!(group.commands(away).len(), 24);
}

// A follower with a stalled disk buffers a bounded amount of entries, and catches up once the disk
// recovers.
#[test]
fn a_follower_without_a_disk() {
    let mut group = Group::of(&[1, 2, 3]);
    let leader = group.leader();
    let slow = if leader == 3 { 2 } else { 3 };
    group.members.get_mut(&slow).unwrap().is_stalled = true;
    let command = vec![7; 1 << 20];
    let count = 2 * UNWRITTEN_BYTES / command.len();
    for _ in 0..count {
        group.propose(leader, &command);
        group.tick(1);
    }
    let member = group.members.get_mut(&slow).unwrap();
    let bytes = member.consensus.unwritten_bytes;
    let most = UNWRITTEN_BYTES + MESSAGE_BYTES as usize + command.len();
    assert!((UNWRITTEN_BYTES..=most).contains(&bytes), "{bytes}");
    member.is_stalled = false;
    for token in std::mem::take(&mut member.writes) {
        group.feed(slow, Event::Persisted { token });
    }
    group.tick(3 * ELECTION_TICKS);
    assert_eq!(group.members[&slow].consensus.unwritten_bytes, 0);
    assert_eq!(group.commands(slow).len(), count);
    assert_eq!(group.members[&slow].rejected, []);
}
