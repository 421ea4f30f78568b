//! Reconciles the active Raft configuration with the desired membership, one node at a time.
//!
//! - `MEMBER-1`: a node becomes a voter only after it has caught up as a learner.
//! - `MEMBER-2`: voters change through a joint configuration, which the current leader then leaves.
//! - `MEMBER-3`: no change starts before the previous one is applied, and none removes the last
//!   voter.

#[cfg(evoring_injected_bugs)]
use evoring_protocol::injected_bugs::{InjectedBug, is_injected};
use evoring_protocol::limits::LISTED_MEMBERS;
use prost::Message as _;
use raft::eraftpb::{
    ConfChange, ConfChangeSingle, ConfChangeTransition, ConfChangeType, ConfChangeV2, ConfState,
    Entry, EntryType,
};
use std::collections::{BTreeMap, BTreeSet};

/// Desired role of a member according to the replicated state. Nodes without one are removed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct DesiredMember {
    /// Whether the node has persisted its ID, so it may become a Raft voter once caught up.
    pub may_vote: bool,
}

/// The Raft leader's next step toward the desired cluster membership.
#[derive(Debug, Clone, PartialEq)]
pub(super) enum MembershipAction {
    /// No Raft membership change is needed or currently possible.
    Settled,
    /// Propose this configuration change.
    Change(ConfChangeV2),
    /// The leader itself must be removed, so it has to transfer leadership first.
    TransferLeader,
}

/// Replication status of a member, as seen by the leader.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum ReplicaStatus {
    /// The member has not responded recently.
    Unresponsive,
    /// The member responds but lags behind the leader's log.
    Behind,
    /// The Raft member has replicated all or nearly all committed log entries.
    CaughtUp,
}

/// Returns the next membership action for leader `id`. `status` gives each member's replication
/// status.
pub(super) fn next(
    id: u64,
    goals: &BTreeMap<u64, DesiredMember>,
    now: &ConfState,
    status: impl Fn(u64) -> ReplicaStatus,
) -> MembershipAction {
    let is_joint = !now.voters_outgoing.is_empty() || !now.learners_next.is_empty();
    #[cfg(evoring_injected_bugs)]
    let is_joint = is_joint && !is_injected(InjectedBug::JointConfigNeverLeft);
    if is_joint {
        return MembershipAction::Change(ConfChangeV2::default());
    }
    // Remove no node until the desired membership is known.
    if goals.is_empty() {
        return MembershipAction::Settled;
    }
    // Remove unresponsive nodes first, which best protects the quorum. Remove the leader last, to
    // put off the pause of an election.
    let unwanted = |nodes: &[u64]| {
        let order = |node: &u64| {
            (
                *node == id,
                status(*node) != ReplicaStatus::Unresponsive,
                *node,
            )
        };
        let leave = nodes.iter().copied();
        leave
            .filter(|node| !goals.contains_key(node))
            .min_by_key(order)
    };
    if let Some(node) = unwanted(&now.learners) {
        return change(node, ConfChangeType::RemoveNode);
    }
    let ready = now.learners.iter().copied().find(|&node| {
        let may_vote = goals.get(&node).is_some_and(|goal| goal.may_vote);
        may_vote && status(node) == ReplicaStatus::CaughtUp
    });
    if let Some(node) = ready {
        return change(node, ConfChangeType::AddNode);
    }
    if let Some(node) = unwanted(&now.voters)
        && now.voters.len() > 1
    {
        return match node == id {
            true => MembershipAction::TransferLeader,
            false => change(node, ConfChangeType::RemoveNode),
        };
    }
    let absent = goals
        .keys()
        .copied()
        .find(|node| !now.voters.contains(node) && !now.learners.contains(node));
    // Add one learner at a time; an unresponsive learner does not block the next.
    let learns = |node: &u64| status(*node) != ReplicaStatus::Unresponsive;
    match absent {
        Some(node) if !now.learners.iter().any(learns) => {
            change(node, ConfChangeType::AddLearnerNode)
        }
        _ => MembershipAction::Settled,
    }
}

fn change(node: u64, kind: ConfChangeType) -> MembershipAction {
    let mut single = ConfChangeSingle {
        node_id: node,
        ..ConfChangeSingle::default()
    };
    single.set_change_type(kind);
    let mut change = ConfChangeV2 {
        changes: vec![single],
        ..ConfChangeV2::default()
    };
    // Adding a learner needs no joint configuration. A removal does, because the node may have
    // become a voter by then.
    change.set_transition(match kind {
        ConfChangeType::AddLearnerNode => ConfChangeTransition::Auto,
        ConfChangeType::AddNode | ConfChangeType::RemoveNode => ConfChangeTransition::Explicit,
    });
    MembershipAction::Change(change)
}

/// Decodes a configuration change entry, or describes the problem. Rejects unknown change types, on
/// which `raft` panics.
pub(super) fn decode_change(entry: &Entry) -> Result<ConfChangeV2, String> {
    let malformed = |e: prost::DecodeError| format!("is a malformed membership change: {e}");
    let data = entry.data.as_slice();
    let change = match entry.entry_type() {
        EntryType::EntryConfChange => {
            let change = ConfChange::decode(data).map_err(malformed)?;
            let single = ConfChangeSingle {
                change_type: change.change_type,
                node_id: change.node_id,
            };
            ConfChangeV2 {
                changes: vec![single],
                ..ConfChangeV2::default()
            }
        }
        _ => ConfChangeV2::decode(data).map_err(malformed)?,
    };
    let is_known =
        |single: &ConfChangeSingle| ConfChangeType::from_i32(single.change_type).is_some();
    let are_known = ConfChangeTransition::from_i32(change.transition).is_some()
        && change.changes.iter().all(is_known);
    if are_known && change.changes.len() <= LISTED_MEMBERS {
        return Ok(change);
    }
    Err("is a membership change of unknown type".to_owned())
}

/// Validates a configuration against the invariants of `raft`, which panics if they are violated.
pub(super) fn check(members: &ConfState) -> Result<(), String> {
    let lists = [
        &members.voters,
        &members.learners,
        &members.voters_outgoing,
        &members.learners_next,
    ];
    let sets = lists.map(|list| list.iter().copied().collect::<BTreeSet<u64>>());
    let count: usize = lists.iter().map(|list| list.len()).sum();
    let [voters, learners, outgoing, next] = &sets;
    let is_joint = !outgoing.is_empty();
    let problem = match () {
        () if count > LISTED_MEMBERS => "has too many nodes",
        () if voters.is_empty() => "has no voters",
        () if count != sets.iter().map(BTreeSet::len).sum::<usize>() => "lists a node twice",
        () if sets.iter().any(|set| set.contains(&0)) => "lists node 0",
        () if !is_joint && (!next.is_empty() || members.auto_leave) => {
            "sets learners_next or auto_leave but is not joint"
        }
        () if !learners.is_disjoint(voters) || !learners.is_disjoint(outgoing) => {
            "lists a node as both voter and learner"
        }
        () if !next.is_subset(outgoing) || !next.is_disjoint(voters) => {
            "has a node in learners_next that is not an outgoing-only voter"
        }
        () => return Ok(()),
    };
    Err(problem.to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn conf(voters: &[u64], learners: &[u64]) -> ConfState {
        ConfState {
            voters: voters.to_vec(),
            learners: learners.to_vec(),
            ..ConfState::default()
        }
    }

    fn goals(nodes: &[u64]) -> BTreeMap<u64, DesiredMember> {
        let goal = DesiredMember { may_vote: true };
        nodes.iter().map(|&node| (node, goal)).collect()
    }

    fn step(next: &MembershipAction) -> Option<(u64, ConfChangeType, ConfChangeTransition)> {
        let MembershipAction::Change(change) = next else {
            return None;
        };
        let single = change.changes.first()?;
        Some((single.node_id, single.change_type(), change.transition()))
    }

    // Nodes join one at a time as learners. They are promoted through a joint configuration only
    // when caught up and allowed to vote.
    #[test]
    fn nodes_join_one_by_one() {
        let goals = goals(&[1, 2, 3]);
        let never = |_| ReplicaStatus::Behind;
        let always = |_| ReplicaStatus::CaughtUp;
        let first = next(1, &goals, &conf(&[1], &[]), never);
        assert_eq!(
            step(&first),
            Some((
                2,
                ConfChangeType::AddLearnerNode,
                ConfChangeTransition::Auto
            ))
        );
        assert_eq!(
            next(1, &goals, &conf(&[1], &[2]), never),
            MembershipAction::Settled
        );
        let second = next(1, &goals, &conf(&[1], &[2]), always);
        assert_eq!(
            step(&second),
            Some((2, ConfChangeType::AddNode, ConfChangeTransition::Explicit))
        );
        let joint = ConfState {
            voters: vec![1, 2],
            voters_outgoing: vec![1],
            ..ConfState::default()
        };
        assert_eq!(
            next(2, &goals, &joint, always),
            MembershipAction::Change(ConfChangeV2::default())
        );
        let third = next(1, &goals, &conf(&[1, 2], &[]), always);
        assert_eq!(step(&third).map(|(node, ..)| node), Some(3));
        let done = next(1, &goals, &conf(&[1, 2, 3], &[]), always);
        assert_eq!(done, MembershipAction::Settled);
        let mut waits = goals.clone();
        waits.insert(2, DesiredMember { may_vote: false });
        assert_eq!(
            next(1, &waits, &conf(&[1], &[2]), always),
            MembershipAction::Settled
        );
    }

    // Nodes absent from the desired membership are removed: the leader only after a leadership
    // transfer, and the last voter never. An empty desired membership changes nothing.
    #[test]
    fn nodes_leave() {
        let all = conf(&[1, 2, 3], &[]);
        let gone = next(1, &goals(&[1, 3]), &all, |_| ReplicaStatus::CaughtUp);
        assert_eq!(
            step(&gone),
            Some((
                2,
                ConfChangeType::RemoveNode,
                ConfChangeTransition::Explicit
            ))
        );
        assert_eq!(
            next(2, &goals(&[1, 3]), &all, |_| ReplicaStatus::CaughtUp),
            MembershipAction::TransferLeader
        );
        assert_eq!(
            next(1, &goals(&[7]), &conf(&[1], &[7]), |_| {
                ReplicaStatus::Behind
            }),
            MembershipAction::Settled
        );
        assert_eq!(
            next(1, &goals(&[]), &all, |_| ReplicaStatus::CaughtUp),
            MembershipAction::Settled
        );
        let learner = next(1, &goals(&[1]), &conf(&[1], &[4]), |_| {
            ReplicaStatus::CaughtUp
        });
        assert_eq!(step(&learner).map(|(node, ..)| node), Some(4));
    }

    // Unresponsive nodes are removed first and the leader last. A lagging learner blocks the next
    // learner, but an unresponsive one does not.
    #[test]
    fn silent_nodes() {
        let silent = |silent: u64| {
            move |node| match node == silent {
                true => ReplicaStatus::Unresponsive,
                false => ReplicaStatus::CaughtUp,
            }
        };
        let all = conf(&[1, 2, 3, 4, 5], &[]);
        let leaves = |node: u64| {
            let next = next(2, &goals(&[1]), &all, silent(node));
            step(&next).map(|(node, ..)| node)
        };
        assert_eq!([3, 4, 5].map(leaves), [Some(3), Some(4), Some(5)]);
        assert_eq!(leaves(1), Some(3));
        let goals = goals(&[1, 2, 3]);
        let waits = conf(&[1], &[2]);
        let learns = next(1, &goals, &waits, silent(2));
        assert_eq!(step(&learns).map(|(node, ..)| node), Some(3));
        assert_eq!(
            next(1, &goals, &waits, |_| ReplicaStatus::Behind),
            MembershipAction::Settled
        );
    }
}
