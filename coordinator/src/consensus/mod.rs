//! Sans-IO Raft: events in, actions out.
//!
//! Wraps `raft` 0.7, whose defaults are unsafe and whose durability ordering rules are easy to
//! break:
//!
//! - `RAFT-1`: nothing that depends on a write (votes, acknowledgments, commits) is sent before
//!   [`Event::Persisted`] for that write, and writes are reported in order. Messages that assert
//!   nothing about the log, such as heartbeat responses, wait only for a pending term or vote, so a
//!   leader keeps its leadership while its followers' disks stall.
//! - `RAFT-2`: a snapshot is written in one transaction with a commit index that covers it, and
//!   with the membership active at its index. No write has a commit index beyond the entries in
//!   that write or earlier ones.
//! - `RAFT-3`: only [`Action::Apply`] confirms a proposal. One that is neither applied nor refused
//!   has an unknown outcome and must not be treated as failed.
//! - `RAFT-4`: `raft` panics on broken invariants, and the shell then exits the process. Peer
//!   messages are validated first ([`Rejection`]). A node stops on a committed configuration change
//!   that it cannot apply, since the voters could otherwise diverge.
//! - `RAFT-5`: a node that lost acknowledged entries stops, regardless of which node detects it.
//! - `RAFT-6`: behavior is a deterministic function of the events and [`NodeConfig`]. The election
//!   timeouts that `raft` draws from the process RNG are overridden.
//! - `RAFT-7`: a configuration change is published only once its commit is durable locally, and a
//!   removed voter keeps responding for a while, because a node that loses the commit in a crash
//!   needs the old quorum again.

mod events;
#[cfg(evoring_injected_bugs)]
mod injected_bugs;
mod log_view;
mod logger;
mod membership;
mod reads;
mod ready;
mod snapshot_assembler;
mod validate;

pub use events::{
    Action, CommittedEntry, ConsensusError, Event, NodeConfig, PeerProgress, ProposeError,
    StopReason,
};
pub use membership::DesiredMember;
pub use snapshot_assembler::{
    AssemblyError, DecodeMessageError, SnapshotAssembler, decode_message,
};
pub use validate::Rejection;

use crate::storage::{LogWrite, SnapshotRecord, StoredLog};
#[cfg(evoring_injected_bugs)]
use evoring_protocol::injected_bugs::{InjectedBug, is_injected};
use log_view::LogView;
use membership::{MembershipAction, ReplicaStatus};
use raft::eraftpb::{ConfState, Entry, HardState, Message, MessageType};
use raft::{Config, RawNode, ReadOnlyOption, SnapshotStatus, StateRole};
use reads::ReadIndexQueue;
use std::collections::BTreeMap;
use validate::LocalState;

/// Interval between Raft ticks in milliseconds. All consensus timeouts are measured in ticks.
pub const TICK_MS: u64 = 20;
/// Leader heartbeat interval (40 ms).
const HEARTBEAT_TICKS: usize = 2;
/// Minimum election timeout (240 ms), randomized up to twice that, so a killed leader is replaced
/// within half a second. Spurious timeouts are cheap: with pre-vote and check-quorum they do not
/// disrupt nodes that still reach the leader.
const ELECTION_TICKS: usize = 12;
/// A leader transfers leadership if its oldest write is not durable after this long (1 s).
const SLOW_WRITE_TICKS: u64 = 50;
/// Retry window for a requested leadership transfer (2 s). Retries are needed because no peer
/// counts as active right after a quorum check, and Raft aborts a transfer after an election
/// timeout.
const TRANSFER_LEADER_TICKS: u64 = 100;
/// Maximum lag, in entries, at which a learner counts as caught up.
const CAUGHT_UP_ENTRIES: u64 = 256;
/// Time without a message after which a member is unresponsive (5 s). Membership changes do not
/// wait for such members.
const UNRESPONSIVE_TICKS: u64 = 250;
/// Time for which a removed voter keeps responding (10 s), in case a peer still needs the old
/// quorum (`RAFT-7`).
const REMOVED_TICKS: u64 = 500;
/// Maximum bytes of entries per append message.
const MESSAGE_BYTES: u64 = 1 << 20;
/// Maximum in-flight append messages per follower.
const INFLIGHT_MESSAGES: usize = 256;
/// Maximum bytes of uncommitted proposals; further proposals are refused.
const UNCOMMITTED_BYTES: u64 = 64 << 20;
/// Maximum bytes of entries waiting for the local disk. Further appends are dropped and later
/// resent. The limit is needed because the leader sends more on every heartbeat response, which
/// does not wait for the disk.
const UNWRITTEN_BYTES: usize = 64 << 20;
/// Maximum bytes of committed log entries that raft-rs returns in one `Ready` batch.
const COMMITTED_BYTES: u64 = 8 << 20;

/// Returns the write that bootstraps the store of a single-node group.
pub fn bootstrap_write(id: u64, state: Vec<u8>) -> LogWrite {
    let membership = ConfState {
        voters: vec![id],
        ..ConfState::default()
    };
    LogWrite {
        entries: Vec::new(),
        // By Raft convention, the log starts after index 1 of term 1.
        hard_state: Some(HardState {
            term: 1,
            vote: 0,
            commit: 1,
        }),
        snapshot: Some(SnapshotRecord {
            index: 1,
            term: 1,
            membership,
            data: state,
        }),
        replaces_log: false,
    }
}

/// Consensus state machine of one Raft node.
pub struct Consensus {
    node: RawNode<LogView>,
    config: NodeConfig,
    was_leader: bool,
    known_leader: u64,
    /// Raft hard state whose persistence is deferred to the next log write.
    lazy_hard_state: Option<HardState>,
    /// Writes that are not yet durable, with the work deferred until they are.
    pending: std::collections::VecDeque<PendingWrite>,
    /// Total bytes of log entries whose writes are not yet durable.
    unwritten_bytes: usize,
    next_token: u64,
    reads: ReadIndexQueue,
    /// Tick at which each Raft member last sent a message, or at which its timer was reset.
    last_contact: BTreeMap<u64, u64>,
    /// Peers whose snapshot was not sent because its configuration does not include them.
    unsent_snapshots: Vec<u64>,
    desired_members: BTreeMap<u64, DesiredMember>,
    /// Membership as of the last applied configuration change.
    applied_membership: ConfState,
    /// Membership as of the last configuration change whose commit is durable.
    membership: ConfState,
    /// Tick at which this node was removed from the Raft group, if it was.
    removed_at: Option<u64>,
    /// Index of a snapshot received from the leader and not yet applied.
    installing_index: Option<u64>,
    has_stopped: bool,
    ticks: u64,
    transfer_deadline: u64,
}

struct PendingWrite {
    token: u64,
    /// Raft tick at which the log write was issued, used to detect a stalled disk.
    since: u64,
    /// Total bytes of the log entries in this write.
    bytes: usize,
    /// Sequence number of the raft-rs `Ready` batch that produced this log write, if any.
    ready: Option<u64>,
    /// Snapshot index at which to compact the log once the write is durable.
    compact_to: Option<u64>,
    /// Whether the write contains a new term or vote.
    has_vote: bool,
    /// Index, term and data of a leader snapshot to install once the write is durable.
    install: Option<(u64, u64, Vec<u8>)>,
    /// Raft membership to publish once this log write is durable.
    membership: Option<ConfState>,
    messages: Vec<Message>,
}

impl Consensus {
    /// Restores a node from its stored state. Entries after the snapshot are applied again. A node
    /// without a snapshot waits for one from the leader.
    pub fn new(config: NodeConfig, stored: StoredLog) -> Result<Self, ConsensusError> {
        let (applied, membership) = match &stored.snapshot {
            Some(snapshot) => (snapshot.index, snapshot.membership.clone()),
            None => (0, ConfState::default()),
        };
        let raft_config = Config {
            id: config.id,
            election_tick: ELECTION_TICKS,
            heartbeat_tick: HEARTBEAT_TICKS,
            applied,
            max_size_per_msg: MESSAGE_BYTES,
            max_inflight_msgs: INFLIGHT_MESSAGES,
            check_quorum: true,
            pre_vote: true,
            read_only_option: ReadOnlyOption::Safe,
            // Batching adds entries to a message for a different log position and ignores the size
            // limit.
            #[cfg(not(evoring_injected_bugs))]
            batch_append: false,
            #[cfg(evoring_injected_bugs)]
            batch_append: is_injected(InjectedBug::AppendsBatched),
            // The next append or heartbeat carries the commit index.
            skip_bcast_commit: true,
            max_uncommitted_size: UNCOMMITTED_BYTES,
            max_committed_size_per_ready: COMMITTED_BYTES,
            ..Config::default()
        };
        let node = RawNode::new(&raft_config, LogView::new(stored), &logger::to_tracing())?;
        let mut consensus = Self {
            node,
            config,
            was_leader: false,
            known_leader: raft::INVALID_ID,
            lazy_hard_state: None,
            pending: std::collections::VecDeque::new(),
            unwritten_bytes: 0,
            next_token: 1,
            reads: ReadIndexQueue::new(config),
            last_contact: BTreeMap::new(),
            unsent_snapshots: Vec::new(),
            desired_members: BTreeMap::new(),
            membership: membership.clone(),
            applied_membership: membership,
            removed_at: None,
            installing_index: None,
            has_stopped: false,
            ticks: 0,
            transfer_deadline: 0,
        };
        consensus.set_election_timeout();
        Ok(consensus)
    }

    /// Sets the number of entries retained before a snapshot for lagging followers. Simulations
    /// lower it to exercise snapshot transfers.
    pub fn set_retained_entries(&mut self, entries: u64) {
        self.node.mut_store().set_retained_entries(entries);
    }

    /// Returns whether this node is the leader.
    pub fn is_leader(&self) -> bool {
        self.node.raft.state == StateRole::Leader
    }

    /// Returns this node's current Raft term.
    pub fn term(&self) -> u64 {
        self.node.raft.term
    }

    /// Returns the node voted for in the current term, or 0 if none.
    pub fn vote(&self) -> u64 {
        self.node.raft.vote
    }

    /// Returns the commit index known to this node.
    pub fn committed(&self) -> u64 {
        self.node.raft.raft_log.committed
    }

    /// Returns the index of the last entry in this node's Raft log.
    pub fn last_index(&self) -> u64 {
        self.node.raft.raft_log.last_index()
    }

    /// Returns the latest membership whose commit is durable locally.
    pub fn membership(&self) -> &ConfState {
        &self.membership
    }

    /// Returns the Raft membership as of the last log entry passed to the state machine.
    pub fn applied_membership(&self) -> &ConfState {
        &self.applied_membership
    }

    /// Returns each member's replication progress; empty unless this node is the leader.
    pub fn progress(&self) -> BTreeMap<u64, PeerProgress> {
        if !self.is_leader() {
            return BTreeMap::new();
        }
        let progress = self.node.raft.prs().iter();
        progress
            .map(|(&id, progress)| {
                let (matched, is_active) = (progress.matched, progress.recent_active);
                (id, PeerProgress { matched, is_active })
            })
            .collect()
    }

    /// Feeds one event to the Raft node and returns the actions for the caller to execute.
    pub fn handle(&mut self, event: Event) -> Vec<Action> {
        self.handle_all([event])
    }

    /// Handles events in order and returns the combined actions, so that proposals in one batch
    /// share a message and a write.
    pub fn handle_all(&mut self, events: impl IntoIterator<Item = Event>) -> Vec<Action> {
        let mut actions = Vec::new();
        for event in events {
            if self.has_stopped {
                return actions;
            }
            self.handle_event(event, &mut actions);
        }
        #[cfg(evoring_injected_bugs)]
        self.serve_reads_without_quorum(&mut actions);
        self.begin_reads();
        while self.node.has_ready() {
            self.drain(&mut actions);
            self.step_down_if_removed();
            // `report_snapshot` must not be called between `ready` and `advance`.
            for id in std::mem::take(&mut self.unsent_snapshots) {
                self.node.report_snapshot(id, SnapshotStatus::Failure);
            }
        }
        self.set_election_timeout();
        self.report_leadership(&mut actions);
        actions
    }

    fn handle_event(&mut self, event: Event, actions: &mut Vec<Action>) {
        match event {
            Event::Tick => self.tick(actions),
            Event::Campaign if self.may_campaign() => {
                // Fails only while an unapplied configuration change is in the log; later ticks
                // retry.
                let _ = self.node.campaign();
            }
            Event::Campaign => {}
            Event::Propose { token, data } => self.propose(token, data, actions),
            Event::Persisted { token } => self.persisted(token, actions),
            Event::Applied { index } => {
                self.installing_index = self.installing_index.filter(|&installs| installs > index);
                self.node.advance_apply_to(index);
            }
            Event::Snapshot { index, data } => self.snapshot(index, data, actions),
            Event::Receive { from, message } => self.receive(from, *message, actions),
            Event::Read { token } if self.is_leader() => self.reads.add(token),
            Event::Read { token } => actions.push(Action::ReadFailed { token }),
            Event::Members(goals) => self.desired_members = goals,
            Event::SnapshotSent { to, arrived } => {
                let status = match arrived {
                    true => SnapshotStatus::Finish,
                    false => SnapshotStatus::Failure,
                };
                self.node.report_snapshot(to, status);
            }
            Event::Unreachable { id } => self.node.report_unreachable(id),
            Event::TransferLeader => {
                self.transfer_deadline = self.ticks + TRANSFER_LEADER_TICKS;
                self.transfer_leader();
            }
            Event::TransferLeaderTo { id } => self.transfer_leader_to(id),
            Event::Paused if self.is_leader() => {
                let term = self.term();
                self.node.raft.become_follower(term, raft::INVALID_ID);
            }
            Event::Paused => {}
        }
    }

    /// Returns whether campaigning is safe. `raft` panics if it campaigns before a received
    /// snapshot is applied, or wins before its log is durable.
    fn may_campaign(&self) -> bool {
        let log = &self.node.raft.raft_log;
        self.installing_index.is_none() && log.persisted == log.last_index()
    }

    fn tick(&mut self, actions: &mut Vec<Action>) {
        self.ticks += 1;
        let raft = &self.node.raft;
        let campaigns = raft.election_elapsed + 1 >= raft.randomized_election_timeout();
        if self.is_leader() || !campaigns || self.may_campaign() {
            self.node.tick();
        }
        let is_over = |since: u64| self.ticks - since > REMOVED_TICKS;
        if self.removed_at.is_some_and(is_over) {
            self.stop(StopReason::Removed, actions);
        }
        if !self.is_leader() {
            return;
        }
        let is_slow = |pending: &PendingWrite| self.ticks - pending.since > SLOW_WRITE_TICKS;
        let is_asked = self.ticks < self.transfer_deadline;
        if is_asked || self.pending.front().is_some_and(is_slow) {
            self.transfer_leader();
        }
        self.change_membership();
        self.reads.tick();
    }

    fn receive(&mut self, from: u64, message: Message, actions: &mut Vec<Action>) {
        self.last_contact.insert(from, self.ticks);
        let raft = &self.node.raft;
        let known_term = |index: u64| raft.raft_log.term(index).ok().filter(|term| *term > 0);
        let own = LocalState {
            id: self.config.id,
            is_leader: raft.state == StateRole::Leader,
            is_candidate: raft.state == StateRole::Candidate,
            term: raft.term,
            committed: raft.raft_log.committed,
            last: raft.raft_log.last_index(),
            persisted: raft.raft_log.persisted,
            known_term: &known_term,
        };
        match own.check(from, &message) {
            // Safe to ignore: the leader aborts the transfer after a timeout.
            Ok(()) if message.msg_type() == MessageType::MsgTimeoutNow && !self.may_campaign() => {}
            Ok(()) if self.exceeds_write_backlog(&message) => {}
            // Step errors are harmless: responses from removed nodes, or votes for a past term.
            Ok(()) => drop(self.node.step(message)),
            Err(rejection @ Rejection::LogTooShort { .. }) => {
                self.stop(StopReason::LogLost(rejection), actions);
            }
            Err(rejection) => actions.push(Action::Rejected(rejection)),
        }
    }

    /// Returns whether an append must be dropped because too many entries are waiting for the disk.
    fn exceeds_write_backlog(&self, message: &Message) -> bool {
        let is_append = message.msg_type() == MessageType::MsgAppend;
        is_append && !message.entries.is_empty() && self.unwritten_bytes >= UNWRITTEN_BYTES
    }

    /// Steps down if the leader has been removed. Otherwise `raft` panics when its next entry
    /// becomes durable.
    fn step_down_if_removed(&mut self) {
        let is_gone = self.node.raft.prs().get(self.config.id).is_none();
        if self.is_leader() && is_gone {
            let term = self.term();
            self.node.raft.become_follower(term, raft::INVALID_ID);
        }
    }

    /// Transfers leadership to the active voter with the highest matched index.
    fn transfer_leader(&mut self) {
        let raft = &self.node.raft;
        if !self.is_leader() || raft.lead_transferee.is_some() {
            return;
        }
        let can_lead =
            |id: u64| id != self.config.id && self.applied_membership.voters.contains(&id);
        let best = raft
            .prs()
            .iter()
            .filter(|(id, progress)| can_lead(**id) && progress.recent_active)
            .max_by_key(|(id, progress)| (progress.matched, **id))
            .map(|(id, _)| *id);
        if let Some(id) = best {
            self.node.transfer_leader(id);
        }
    }

    /// Transfers leadership to voter `id`, if it is active.
    fn transfer_leader_to(&mut self, id: u64) {
        let raft = &self.node.raft;
        let is_there = raft
            .prs()
            .get(id)
            .is_some_and(|progress| progress.recent_active);
        let can_lead = is_there && self.applied_membership.voters.contains(&id);
        if self.is_leader() && can_lead {
            self.node.transfer_leader(id);
        }
    }

    /// Takes one step toward the desired Raft membership, unless a change is in progress
    /// (`MEMBER-3`).
    fn change_membership(&mut self) {
        let raft = &self.node.raft;
        // Require a commit in the current term and no pending configuration change, whether
        // proposed by this leader or an earlier one.
        let is_settled = raft.commit_to_current_term()
            && !raft.has_pending_conf()
            && raft.lead_transferee.is_none();
        if !is_settled {
            return;
        }
        let committed = raft.raft_log.committed;
        let is_heard = |node: u64| {
            let heard = self.last_contact.get(&node);
            heard.is_some_and(|heard| self.ticks - heard <= UNRESPONSIVE_TICKS)
        };
        let status = |node: u64| match raft.prs().get(node) {
            _ if !is_heard(node) => ReplicaStatus::Unresponsive,
            // The learner must also be active now, because the quorum may depend on it right after
            // promotion.
            Some(progress)
                if progress.recent_active && progress.matched + CAUGHT_UP_ENTRIES >= committed =>
            {
                ReplicaStatus::CaughtUp
            }
            _ => ReplicaStatus::Behind,
        };
        match membership::next(
            self.config.id,
            &self.desired_members,
            &self.applied_membership,
            status,
        ) {
            MembershipAction::Settled => {}
            // If the proposal is dropped, a later tick proposes it again.
            MembershipAction::Change(change) => {
                drop(self.node.propose_conf_change(Vec::new(), change))
            }
            MembershipAction::TransferLeader => self.transfer_leader(),
        }
    }

    /// Starts one ReadIndex round for all waiting reads.
    fn begin_reads(&mut self) {
        if !self.is_leader() || !self.node.raft.commit_to_current_term() {
            return;
        }
        if let Some(context) = self.reads.begin() {
            self.node.read_index(context);
        }
    }

    /// Derives the election timeout deterministically from the seed, node ID, term and role
    /// (`RAFT-6`).
    fn set_election_timeout(&mut self) {
        let raft = &mut self.node.raft;
        let parts = [
            self.config.seed,
            self.config.id,
            raft.term,
            raft.state as u64,
        ];
        let ticks = ELECTION_TICKS as u64 + mix_hash(&parts) % ELECTION_TICKS as u64;
        raft.set_randomized_election_timeout(ticks as usize);
    }

    fn propose(&mut self, token: u64, data: Vec<u8>, actions: &mut Vec<Action>) {
        // A follower would forward the proposal and never learn its outcome.
        if !self.is_leader() {
            actions.push(Action::Refused {
                token,
                reason: ProposeError::NotLeader,
            });
            return;
        }
        if self.node.propose(self.context(token), data).is_err() {
            actions.push(Action::Refused {
                token,
                reason: ProposeError::Busy,
            });
        }
    }

    fn context(&self, token: u64) -> Vec<u8> {
        [self.config.id, self.config.boot, token]
            .iter()
            .flat_map(|part| part.to_le_bytes())
            .collect()
    }

    fn proposal(&self, entry: &Entry) -> Option<u64> {
        let token = entry.context.get(16..24)?.first_chunk::<8>()?;
        let token = u64::from_le_bytes(*token);
        (entry.context == self.context(token)).then_some(token)
    }

    fn persisted(&mut self, token: u64, actions: &mut Vec<Action>) {
        while self
            .pending
            .front()
            .is_some_and(|pending| pending.token <= token)
        {
            let Some(pending) = self.pending.pop_front() else {
                break;
            };
            self.unwritten_bytes -= pending.bytes;
            if let Some(number) = pending.ready {
                self.node.on_persist_ready(number);
            }
            if let Some(index) = pending.compact_to {
                self.node.mut_store().compact(index);
            }
            if let Some((index, term, data)) = pending.install {
                actions.push(Action::Install { index, term, data });
            }
            if let Some(membership) = pending.membership {
                self.membership = membership;
            }
            for message in pending.messages {
                self.send(message, actions);
            }
        }
    }

    fn snapshot(&mut self, index: u64, data: Vec<u8>, actions: &mut Vec<Action>) {
        let Some(term) = self.node.store().known_term(index) else {
            return;
        };
        let log = &self.node.raft.raft_log;
        if index > log.applied || index <= self.node.store().snapshot_index() {
            return;
        }
        let snapshot = SnapshotRecord {
            index,
            term,
            // RAFT-2: later configuration changes may already be active, so use the one at `index`.
            membership: self.node.store().membership(index),
            data,
        };
        #[cfg(evoring_injected_bugs)]
        let snapshot = self.corrupt_snapshot(snapshot);
        // RAFT-2: the last emitted hard state covers `index`, which is applied, and commits no
        // entry that has not been emitted for writing.
        let hard_state = Some(self.node.store().hard_state().clone());
        #[cfg(evoring_injected_bugs)]
        let hard_state = hard_state.filter(|_| !is_injected(InjectedBug::SnapshotWithoutCommit));
        self.lazy_hard_state = None;
        let write = LogWrite {
            hard_state,
            snapshot: Some(snapshot),
            ..LogWrite::default()
        };
        let mut pending = self.next_pending();
        pending.compact_to = Some(index);
        self.persist(write, pending, actions);
    }

    fn next_pending(&mut self) -> PendingWrite {
        let token = self.next_token;
        self.next_token += 1;
        PendingWrite {
            token,
            since: self.ticks,
            bytes: 0,
            ready: None,
            compact_to: None,
            has_vote: false,
            install: None,
            membership: None,
            messages: Vec::new(),
        }
    }

    fn persist(&mut self, write: LogWrite, mut pending: PendingWrite, actions: &mut Vec<Action>) {
        let token = pending.token;
        pending.bytes = write.entries.iter().map(|entry| entry.data.len()).sum();
        self.unwritten_bytes += pending.bytes;
        self.pending.push_back(pending);
        actions.push(Action::Persist { token, write });
    }

    fn apply_change(&mut self, entry: &Entry, actions: &mut Vec<Action>) -> Result<(), String> {
        let change = membership::decode_change(entry)?;
        let outcome = self.node.apply_conf_change(&change);
        let membership = outcome.map_err(|e| format!("is an invalid membership change: {e}"))?;
        self.node
            .mut_store()
            .record_membership(entry.index, membership.clone());
        self.set_membership(membership, actions);
        Ok(())
    }

    /// Records the active membership. If this node was removed, it stops: a learner immediately, a
    /// voter after a grace period (`RAFT-7`).
    fn set_membership(&mut self, membership: ConfState, actions: &mut Vec<Action>) {
        let id = self.config.id;
        let was_member = is_member(&self.applied_membership, id);
        let had_vote = [
            &self.applied_membership.voters,
            &self.applied_membership.voters_outgoing,
        ]
        .iter()
        .any(|voters| voters.contains(&id));
        self.applied_membership = membership;
        // New members get a full timeout before they count as unresponsive.
        self.last_contact
            .retain(|node, _| is_member(&self.applied_membership, *node));
        for node in nodes(&self.applied_membership) {
            self.last_contact.entry(node).or_insert(self.ticks);
        }
        actions.push(Action::Membership(self.applied_membership.clone()));
        if is_member(&self.applied_membership, id) || !was_member {
            return;
        }
        match had_vote {
            true => self.removed_at = Some(self.ticks),
            false => self.stop(StopReason::Removed, actions),
        }
    }

    fn stop(&mut self, reason: StopReason, actions: &mut Vec<Action>) {
        self.has_stopped = true;
        actions.push(Action::Stop(reason));
    }

    fn report_leadership(&mut self, actions: &mut Vec<Action>) {
        let is_leader = self.is_leader();
        if is_leader && !self.was_leader {
            // Restart the responsiveness timers for the new term.
            let nodes: Vec<u64> = nodes(&self.applied_membership).collect();
            self.last_contact = nodes.into_iter().map(|node| (node, self.ticks)).collect();
            actions.push(Action::Elected { term: self.term() });
        } else if !is_leader && self.was_leader {
            self.transfer_deadline = 0;
            actions.push(Action::SteppedDown);
            let failed = self.reads.abandon();
            actions.extend(failed.map(|token| Action::ReadFailed { token }));
        }
        self.was_leader = is_leader;
        let leader = self.node.raft.leader_id;
        if leader != self.known_leader {
            self.known_leader = leader;
            let known = (leader != raft::INVALID_ID).then_some(leader);
            actions.push(Action::Leader(known));
        }
    }
}

/// Iterates over all voters and learners of a configuration, possibly with duplicates.
fn nodes(membership: &ConfState) -> impl Iterator<Item = u64> {
    let nodes = [
        &membership.voters,
        &membership.voters_outgoing,
        &membership.learners,
        &membership.learners_next,
    ];
    nodes.into_iter().flatten().copied()
}

fn is_member(membership: &ConfState, id: u64) -> bool {
    nodes(membership).any(|node| node == id)
}

/// Hashes `parts` to a pseudorandom number by chaining the SplitMix64 finalizer.
fn mix_hash(parts: &[u64]) -> u64 {
    parts.iter().fold(0x9e37_79b9_7f4a_7c15, |hash, part| {
        let mut mixed = (hash ^ part).wrapping_add(0x9e37_79b9_7f4a_7c15);
        mixed = (mixed ^ (mixed >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        mixed ^ (mixed >> 31)
    })
}

#[cfg(test)]
mod group_tests;
#[cfg(test)]
mod tests;
