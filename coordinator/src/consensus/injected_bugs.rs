//! Deliberate Raft bugs, compiled in only to check that the tests detect them.

use super::{Action, Consensus};
use crate::storage::SnapshotRecord;
use evoring_protocol::injected_bugs::{InjectedBug, is_injected};
use raft::eraftpb::{Message, MessageType};

impl Consensus {
    /// Injected bug: sends vote and append responses before their write is durable.
    pub(super) fn send_early(&mut self, waiting: &mut Vec<Message>, actions: &mut Vec<Action>) {
        let is_early = |message: &mut Message| match message.msg_type() {
            MessageType::MsgRequestVoteResponse => is_injected(InjectedBug::VotesBeforeDurable),
            MessageType::MsgAppendResponse => is_injected(InjectedBug::AppendsBeforeDurable),
            _ => false,
        };
        for message in waiting.extract_if(.., is_early) {
            self.send(message, actions);
        }
    }

    /// Injected bug: serves reads without confirming leadership with a quorum.
    pub(super) fn serve_reads_without_quorum(&mut self, actions: &mut Vec<Action>) {
        let leads = self.is_leader() && self.node.raft.commit_to_current_term();
        if leads && is_injected(InjectedBug::ReadsWithoutQuorum) {
            let (index, tokens) = (self.committed(), self.reads.abandon());
            actions.extend(tokens.map(|token| Action::ReadReady { token, index }));
        }
    }

    /// Injected bug: gives a Raft snapshot a stale membership or a wrong term.
    pub(super) fn corrupt_snapshot(&self, mut snapshot: SnapshotRecord) -> SnapshotRecord {
        let log = self.node.store();
        if is_injected(InjectedBug::SnapshotMembershipStale) {
            snapshot.membership = log.membership(log.snapshot_index());
        }
        if is_injected(InjectedBug::SnapshotTermIsCurrent) {
            snapshot.term = self.term();
        }
        snapshot
    }
}
