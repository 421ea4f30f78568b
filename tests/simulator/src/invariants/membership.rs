//! Invariant 10: every configuration has voters, consecutive configurations have overlapping
//! quorums, member IDs are never reused, and the final configuration is the requested one and not
//! joint.

use super::super::counters::{Counters, Sometimes};
use super::super::process::ProcessConfig;
use super::super::world::World;
use super::{CheckResult, Violation};
use raft::eraftpb::ConfState;
use std::collections::{BTreeMap, BTreeSet};

const NAME: &str = "membership";

/// Checker that tracks the Raft configurations seen by each process.
#[derive(Debug, Default)]
pub(in super::super) struct Membership {
    seen: BTreeMap<usize, MembershipView>,
    /// Voter sets of every configuration that any process has reached.
    known: BTreeSet<Vec<BTreeSet<u64>>>,
    /// Member IDs that hosts have claimed.
    taken: BTreeSet<u64>,
    /// Terms whose leader was elected in a joint configuration.
    inherited: BTreeSet<u64>,
}

#[derive(Debug, Default)]
struct MembershipView {
    boot: u64,
    present: BTreeSet<u64>,
    learners: BTreeSet<u64>,
    /// Voter set of the process's configuration, or both sets if it is joint.
    voters: Vec<BTreeSet<u64>>,
    gone: BTreeSet<u64>,
}

fn nodes(membership: &ConfState) -> BTreeSet<u64> {
    let nodes = [
        &membership.voters,
        &membership.voters_outgoing,
        &membership.learners,
        &membership.learners_next,
    ];
    nodes.into_iter().flatten().copied().collect()
}

/// Returns the voter sets of a configuration. A quorum needs a majority of each.
fn voters_of(membership: &ConfState) -> Vec<BTreeSet<u64>> {
    let sets = [&membership.voters, &membership.voters_outgoing];
    let sets = sets.into_iter().filter(|voters| !voters.is_empty());
    sets.map(|voters| voters.iter().copied().collect())
        .collect()
}

/// Returns whether the quorums of two configurations always intersect. They do if a voter set of
/// one equals a voter set of the other, or differs from it by one node.
fn overlap(before: &[BTreeSet<u64>], after: &[BTreeSet<u64>]) -> bool {
    let meet = |a: &BTreeSet<u64>, b: &BTreeSet<u64>| a.symmetric_difference(b).count() <= 1;
    before.iter().any(|a| after.iter().any(|b| meet(a, b)))
}

impl Membership {
    /// Checks that the ID claimed by a host with an empty disk has never been used.
    pub(in super::super) fn taken(&mut self, id: u64) -> CheckResult {
        match self.taken.insert(id) {
            true => Ok(()),
            false => Err(Violation::new(NAME, format!("member ID {id} was reused"))),
        }
    }

    /// Records the election of a leader with the given stored configuration.
    pub(super) fn elected(&mut self, term: u64, membership: &ConfState) {
        if !membership.voters_outgoing.is_empty() {
            self.inherited.insert(term);
        }
    }

    /// Updates coverage counters when a leader changes configuration. Must be called before
    /// [`Membership::changed`].
    pub(super) fn led(
        &mut self,
        birth: &ProcessConfig,
        term: u64,
        membership: &ConfState,
        counters: &mut Counters,
    ) {
        if membership.voters_outgoing.is_empty() && self.inherited.remove(&term) {
            counters.hit(Sometimes::JointConfigInherited);
        }
        let seen = self.seen.get(&birth.host);
        let seen = seen.filter(|seen| seen.boot == birth.boot);
        let learned = |voter: &u64| seen.is_some_and(|seen| seen.learners.contains(voter));
        if membership.voters.iter().any(learned) {
            counters.hit(Sometimes::LearnerPromoted);
        }
    }

    pub(super) fn changed(&mut self, birth: &ProcessConfig, membership: &ConfState) -> CheckResult {
        let seen = self.seen.entry(birth.host).or_default();
        if seen.boot != birth.boot {
            *seen = MembershipView {
                boot: birth.boot,
                ..MembershipView::default()
            };
        }
        let present = nodes(membership);
        let gone: Vec<u64> = seen.present.difference(&present).copied().collect();
        seen.gone.extend(gone);
        if membership.voters.is_empty() || seen.gone.intersection(&present).next().is_some() {
            let what = format!(
                "member {} has configuration {membership:?}, which has no voters or includes one of the removed members {:?}",
                birth.id, seen.gone
            );
            return Err(Violation::new(NAME, what));
        }
        // Only the first process to reach a configuration must come from its predecessor; others
        // may skip ahead via a snapshot.
        let voters = voters_of(membership);
        let is_new = self.known.insert(voters.clone());
        if is_new && !seen.voters.is_empty() && !overlap(&seen.voters, &voters) {
            let what = format!(
                "member {} changed to {membership:?} from voters {:?}: the quorums do not overlap",
                birth.id, seen.voters
            );
            return Err(Violation::new(NAME, what));
        }
        seen.voters = voters;
        seen.present = present;
        seen.learners = membership.learners.iter().copied().collect();
        Ok(())
    }
}

/// Checks at the end of a run that the active configuration is the requested one.
pub(super) fn at_end(world: &World) -> CheckResult {
    let members = world.checker.log.reference().members();
    let wanted: BTreeSet<u64> = members.keys().copied().collect();
    for host in &world.hosts {
        // A member removed before it ever participated is never notified.
        let is_wanted = host.id.is_some_and(|id| wanted.contains(&id));
        let Some(process) = host.process.as_ref().filter(|_| is_wanted) else {
            continue;
        };
        let membership = process.consensus.membership();
        let voters: BTreeSet<u64> = membership.voters.iter().copied().collect();
        let is_joint = !membership.voters_outgoing.is_empty();
        if is_joint || voters != wanted || !membership.learners.is_empty() {
            let what = format!(
                "member {} ended with configuration {membership:?}, expected voters {wanted:?}",
                process.config.id
            );
            return Err(Violation::new(NAME, what));
        }
    }
    Ok(())
}
