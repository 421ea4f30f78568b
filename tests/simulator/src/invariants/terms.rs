//! Invariant 1: each term has at most one leader, and a member votes at most once per term, even
//! across restarts.

use super::{CheckResult, Violation};
use evoring_coordinator::consensus::Consensus;
use raft::eraftpb::{Message, MessageType};
use std::collections::BTreeMap;

const NAME: &str = "terms";

/// Checker that tracks the leader and votes of each term.
#[derive(Debug, Default)]
pub(in super::super) struct Terms {
    leaders: BTreeMap<u64, u64>,
    votes: BTreeMap<(u64, u64), u64>,
}

impl Terms {
    pub(super) fn check_role(&mut self, id: u64, consensus: &Consensus) -> CheckResult {
        match consensus.is_leader() {
            true => self.leads(id, consensus.term()),
            false => Ok(()),
        }
    }

    fn leads(&mut self, id: u64, term: u64) -> CheckResult {
        let leader = *self.leaders.entry(term).or_insert(id);
        if leader != id {
            let what = format!("members {leader} and {id} are both leader in term {term}");
            return Err(Violation::new(NAME, what));
        }
        Ok(())
    }

    /// Checks a vote at the moment it is sent.
    pub(super) fn sends(&mut self, id: u64, message: &Message) -> CheckResult {
        let vote = match message.msg_type() {
            MessageType::MsgRequestVoteResponse if !message.reject => message.to,
            MessageType::MsgRequestVote => id,
            _ => return Ok(()),
        };
        let known = *self.votes.entry((id, message.term)).or_insert(vote);
        if known != vote {
            let what = format!(
                "member {id} voted for {known} and for {vote} in term {}",
                message.term
            );
            return Err(Violation::new(NAME, what));
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn message(kind: MessageType, to: u64, term: u64) -> Message {
        Message {
            msg_type: kind.into(),
            to,
            term,
            ..Message::default()
        }
    }

    // Two leaders or two different votes in one term are violations. Repeats, rejected votes and
    // other terms are not.
    #[test]
    fn second_leaders_and_votes_are_found() {
        let mut terms = Terms::default();
        terms.leads(1, 4).unwrap();
        terms.leads(1, 4).unwrap();
        terms.leads(2, 5).unwrap();
        assert!(terms.leads(2, 4).is_err());
        let answer = MessageType::MsgRequestVoteResponse;
        terms.sends(3, &message(answer, 1, 4)).unwrap();
        terms.sends(3, &message(answer, 1, 4)).unwrap();
        terms.sends(3, &message(answer, 2, 5)).unwrap();
        let refusal = Message {
            reject: true,
            ..message(answer, 2, 4)
        };
        terms.sends(3, &refusal).unwrap();
        assert!(terms.sends(3, &message(answer, 2, 4)).is_err());
        // A candidate has voted for itself.
        let asks = message(MessageType::MsgRequestVote, 1, 4);
        assert!(terms.sends(3, &asks).is_err());
    }
}
