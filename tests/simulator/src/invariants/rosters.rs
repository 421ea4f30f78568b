//! Invariant 5: a gang has one roster at a time and roster numbers increase. Reports from a voided
//! roster are ignored, and a worker promptly stops its old ranks after receiving a newer roster.

use super::super::counters::{Counters, Sometimes};
use super::super::world::MS;
use super::{CheckResult, Violation};
use evoring_coordinator::state::{ApplyResult, Command, Effect, State};
use evoring_protocol::event::{EventKind, RosterEnd};
use evoring_protocol::{DemandId, JobId, Rank, RosterNumber, WorkerId};
use std::collections::{BTreeMap, BTreeSet};

const NAME: &str = "rosters";

/// Identifies a gang by job and demand.
pub(in super::super) type Gang = (JobId, DemandId);

/// Deadline for a worker to stop old ranks after receiving a newer roster. A stop escalates to a
/// kill after two seconds.
const STOP_DEADLINE_US: u64 = 2_500 * MS;

/// A training step taken by a rank.
#[derive(Debug)]
pub(in super::super) struct RankStep<'a> {
    pub worker: &'a WorkerId,
    pub gang: Gang,
    pub roster: RosterNumber,
    /// Latest roster that the rank's worker received, with the time of receipt.
    pub told: Option<(RosterNumber, u64)>,
    pub now: u64,
}

/// Checker that tracks the rosters of each gang from log events.
#[derive(Debug, Default)]
pub(in super::super) struct Rosters {
    newest: BTreeMap<Gang, RosterNumber>,
    /// Latest voided roster of each gang.
    broken: BTreeMap<Gang, RosterNumber>,
    steps: BTreeMap<Gang, u64>,
    /// Latest roster of each gang in which a rank has taken a step.
    stepped: BTreeMap<Gang, RosterNumber>,
    /// Ranks that may have finished in each gang's latest roster.
    finished: BTreeMap<Gang, BTreeSet<Rank>>,
}

impl Rosters {
    /// Checks a log entry when it is first applied.
    pub(super) fn applied(
        &mut self,
        commands: &[Command],
        applied: &ApplyResult,
        counters: &mut Counters,
    ) -> CheckResult {
        let before = self.newest.clone();
        let broken = self.broken.clone();
        for effect in &applied.effects {
            if let Effect::Event(event) = effect {
                self.event(event, commands, &before, counters)?;
            }
        }
        for command in commands {
            let (gang, number, rank) = match command {
                Command::RankFinished {
                    job,
                    demand,
                    number,
                    rank,
                    ..
                } => ((*job, *demand), *number, Some(*rank)),
                Command::Checkpoint {
                    job,
                    demand,
                    number,
                    ..
                } => ((*job, *demand), *number, None),
                _ => continue,
            };
            let is_old = self
                .newest
                .get(&gang)
                .is_some_and(|newest| number < *newest);
            if is_old || broken.get(&gang).is_some_and(|broken| number <= *broken) {
                counters.hit(Sometimes::StaleRosterIgnored);
            } else if let Some(rank) = rank {
                self.finished.entry(gang).or_default().insert(rank);
            }
        }
        Ok(())
    }

    fn event(
        &mut self,
        event: &EventKind,
        commands: &[Command],
        before: &BTreeMap<Gang, RosterNumber>,
        counters: &mut Counters,
    ) -> CheckResult {
        match event {
            EventKind::RosterCommitted {
                job,
                demand,
                roster,
                ..
            } => {
                let gang = (*job, *demand);
                let old = self.newest.insert(gang, *roster);
                self.finished.remove(&gang);
                if old.is_some() {
                    counters.hit(Sometimes::RosterReplaced);
                }
                if old.is_some_and(|old| old >= *roster) {
                    let what = format!("gang {gang:?} got roster {roster} after {old:?}");
                    return Err(Violation::new(NAME, what));
                }
            }
            EventKind::RosterBroken {
                job,
                demand,
                roster,
                cause,
                ..
            } => {
                let gang = (*job, *demand);
                if matches!(cause, RosterEnd::Resized { .. }) {
                    counters.hit(Sometimes::GangResized);
                }
                if matches!(cause, RosterEnd::Preempted { .. }) {
                    counters.hit(Sometimes::GangPreempted);
                }
                if self.newest.get(&gang) != Some(roster) {
                    let what = format!(
                        "roster {roster} of gang {gang:?} was voided but is not the latest roster"
                    );
                    return Err(Violation::new(NAME, what));
                }
                self.broken.insert(gang, *roster);
            }
            EventKind::Checkpointed {
                job, demand, step, ..
            } => {
                counters.hit(Sometimes::Checkpointed);
                let gang = (*job, *demand);
                let is_of_newest = commands.iter().any(|command| {
                    matches!(command, Command::Checkpoint { job, demand, number, checkpoint }
                        if (*job, *demand) == gang && checkpoint.step.0 == *step
                            && before.get(&gang).is_none_or(|newest| number >= newest))
                });
                let old = self.steps.insert(gang, *step);
                if !is_of_newest || old.is_some_and(|old| old >= *step) {
                    let what = format!(
                        "gang {gang:?} committed an invalid checkpoint at step {step} (previous step: {old:?}, from latest roster: {is_of_newest})"
                    );
                    return Err(Violation::new(NAME, what));
                }
            }
            _ => {}
        }
        Ok(())
    }

    /// Checks that a worker stops running an old roster soon after receiving a newer one. Workers
    /// that have not received it may continue; their reports are ignored.
    pub(in super::super) fn steps(
        &mut self,
        step: &RankStep<'_>,
        counters: &mut Counters,
    ) -> CheckResult {
        let RankStep {
            worker,
            gang,
            roster,
            told,
            now,
        } = step;
        let newest = self.stepped.entry(*gang).or_insert(*roster);
        if *newest > *roster {
            counters.hit(Sometimes::StaleRosterStepped);
        }
        *newest = (*newest).max(*roster);
        let is_late =
            |(newer, since): &(RosterNumber, u64)| newer > roster && now - since > STOP_DEADLINE_US;
        let Some((newer, since)) = told.filter(is_late) else {
            return Ok(());
        };
        let what = format!(
            "worker {worker} ran a step of roster {roster} of gang {gang:?} {} ms after receiving roster {newer}",
            (now - since) / MS
        );
        Err(Violation::new(NAME, what))
    }

    /// Checks that every rank result in the state was reported by the gang's current roster.
    pub(super) fn results(&self, state: &State) -> CheckResult {
        for (job, _, work) in state.active_jobs() {
            for (&demand, body) in &work.demands {
                let Some(gang) = body.gang() else { continue };
                let known = self.finished.get(&(job, demand));
                let is_known = |rank| known.is_some_and(|known| known.contains(rank));
                if let Some(rank) = gang.results.keys().find(|rank| !is_known(rank)) {
                    let what = format!(
                        "rank {rank} of gang {job}/{demand} has a result but did not finish in the current roster"
                    );
                    return Err(Violation::new(NAME, what));
                }
            }
        }
        Ok(())
    }
}
