//! Trust, but verify (`SCHED-10`): a share of a job's evaluations runs again on another worker, and the results are
//! compared. Where two differ a third worker decides; whoever was wrong gets nothing more, and what it answered in maps
//! that still run is computed again.

use super::maps::MapWork;
use super::shares::Waiting;
use super::{Action, Context, Exclusion, Scheduler};
use crate::state::Command;
use evoring_jobs::kinds::program::Answer;
use evoring_jobs::random::{Purpose, Stream};
#[cfg(evoring_injected_bugs)]
use evoring_protocol::injected_bugs::{InjectedBug, is_injected};
use evoring_protocol::work::Lease;
use evoring_protocol::{DemandId, ItemIndex, JobId, WorkerId};
use std::collections::BTreeMap;

/// If so many workers give as many results, the evaluation does not repeat, and nobody is to blame.
const OPINIONS: usize = 3;

/// What is compared of a map.
#[derive(Debug)]
pub(super) struct Checks {
    /// Part of the items that run twice.
    share: f64,
    /// Results of items that wait for another one, and whose they are.
    opinions: BTreeMap<ItemIndex, Vec<(WorkerId, Vec<u8>)>>,
    /// Whose results of which items counted without a comparison.
    answered: BTreeMap<WorkerId, Vec<ItemIndex>>,
}

impl Checks {
    /// For a map of which this part runs twice.
    pub(super) fn new(share: f64) -> Self {
        Self {
            share,
            opinions: BTreeMap::new(),
            answered: BTreeMap::new(),
        }
    }

    /// Drops the votes of a worker that is wrong; gives the items for which its result has counted.
    fn forget(&mut self, worker: &WorkerId) -> Option<Vec<ItemIndex>> {
        for opinions in self.opinions.values_mut() {
            opinions.retain(|(other, _)| other != worker);
        }
        self.answered.remove(worker)
    }

    /// Whether some items wait for another worker.
    pub(super) fn is_waiting(&self) -> bool {
        !self.opinions.is_empty()
    }

    /// Workers that have answered an item that waits for another one.
    pub(super) fn heard(&self, item: ItemIndex) -> impl Iterator<Item = &WorkerId> {
        let opinions = self.opinions.get(&item).into_iter().flatten();
        opinions.map(|(worker, _)| worker)
    }
}

/// A number from 0 to 1 that decides whether an item is compared.
fn draw(context: Context<'_>, lease: &Lease, index: ItemIndex) -> f64 {
    // A worker that could foresee it would answer these alone rightly.
    let secret = context
        .state
        .lease_key()
        .map_or([0; 8], |key| std::array::from_fn(|byte| key[byte]));
    let seed = u64::from_le_bytes(secret) ^ lease.job.0;
    let demand = u64::from(lease.demand.0);
    let mut chance = Stream::new(seed, Purpose::Verification, demand, index.0.into());
    chance.uniform()
}

impl Scheduler {
    /// Gives a result back if it can be recorded; otherwise the item runs again first.
    pub(super) fn checked(
        &mut self,
        context: Context<'_>,
        lease: &Lease,
        index: ItemIndex,
        result: Vec<u8>,
    ) -> Option<Vec<u8>> {
        let key = (lease.job, lease.demand);
        let is_checked = |map: &MapWork| map.checks.is_some();
        if !self.maps.get(&key).is_some_and(is_checked) {
            return Some(result);
        }
        let can_compare = self.has_another(context, key, std::slice::from_ref(&lease.worker));
        if self.exclusion(lease.job, &lease.worker) == Some(Exclusion::Wrong) {
            // It was computing this when it was found out.
            self.run_again(key, index);
            return None;
        }
        let map = self.maps.get_mut(&key)?;
        let checks = map.checks.as_mut()?;
        if map.is_program && Answer::is_timeout(&result) {
            // That says nothing about the value.
            let mut earlier = checks.opinions.remove(&index).into_iter().flatten();
            return Some(earlier.next().map_or(result, |(_, first)| first));
        }
        let worker = lease.worker.clone();
        let Some(opinions) = checks.opinions.get_mut(&index) else {
            if !can_compare || draw(context, lease, index) >= checks.share {
                checks.answered.entry(worker).or_default().push(index);
                return Some(result);
            }
            checks.opinions.insert(index, vec![(worker, result)]);
            self.run_again(key, index);
            return None;
        };
        let agrees = |(other, its): &(WorkerId, Vec<u8>)| *other != worker && *its == result;
        if opinions.iter().any(agrees) {
            let opinions = checks.opinions.remove(&index).unwrap_or_default();
            let wrong = opinions.into_iter().filter(|(_, other)| *other != result);
            #[cfg(evoring_injected_bugs)]
            let blamed = match is_injected(InjectedBug::RightWorkerBlamed) {
                true => vec![(worker.clone(), Vec::new())],
                false => Vec::new(),
            };
            #[cfg(evoring_injected_bugs)]
            let wrong = wrong.chain(blamed);
            wrong.for_each(|(worker, _)| self.outvoted(key, worker));
            return Some(result);
        }
        // Saying the same again makes nobody right.
        if opinions.iter().all(|(other, _)| *other != worker) {
            opinions.push((worker, result));
        }
        let heard: Vec<WorkerId> = opinions.iter().map(|(worker, _)| worker.clone()).collect();
        if heard.len() < OPINIONS && self.has_another(context, key, &heard) {
            self.run_again(key, index);
            return None;
        }
        self.undecided(lease, index)
    }

    /// No two workers agree on an item, and no other one will be asked: gives the first result.
    fn undecided(&mut self, lease: &Lease, index: ItemIndex) -> Option<Vec<u8>> {
        let map = self.maps.get_mut(&(lease.job, lease.demand))?;
        let opinions = map.checks.as_mut()?.opinions.remove(&index)?;
        let workers: Vec<String> = opinions.iter().map(|(name, _)| name.to_string()).collect();
        let advice = match workers.len() {
            // The worker that was to compare it has left.
            ..=1 => None,
            2..OPINIONS => Some("a third worker could tell which is right"),
            OPINIONS.. => {
                map.checks = None;
                Some("no more of this map are compared, as `verify` needs evaluations that repeat")
            }
        };
        self.out.extend(advice.map(|advice| Action::Log {
            job: lease.job,
            worker: lease.worker.clone(),
            lines: vec![format!(
                "results of item {index} (counted from 0) differ on {}, and the first one counts; {advice}",
                workers.join(", ")
            )],
        }));
        opinions.into_iter().next().map(|(_, result)| result)
    }

    fn run_again(&mut self, key: (JobId, DemandId), index: ItemIndex) {
        if let Some(map) = self.maps.get_mut(&key)
            && !map.holders.contains_key(&index)
        {
            map.pending.insert(index);
            self.workers.shares.waits(Waiting::Maps, key.0, key.1, 1);
        }
    }

    /// Whether a worker that is none of these could run a map's items.
    fn has_another(
        &self,
        context: Context<'_>,
        key: (JobId, DemandId),
        workers: &[WorkerId],
    ) -> bool {
        let class = context
            .state
            .jobs()
            .get(&key.0)
            .and_then(|job| job.numerics.as_ref());
        let map = self.maps.get(&key);
        class
            .zip(map)
            .is_some_and(|(class, map)| self.another_could(key.0, class, &map.kernel, workers))
    }

    /// Two workers agree on another result of a map's item than this one's.
    fn outvoted(&mut self, key: (JobId, DemandId), worker: WorkerId) {
        let Some(map) = self.maps.get_mut(&key).filter(|map| map.is_program) else {
            return self.distrust(worker);
        };
        let unchecked = map.checks.as_mut().and_then(|it| it.forget(&worker));
        self.program_was_wrong(key.0, worker, &unchecked.unwrap_or_default());
    }

    /// A worker gave a wrong result: it gets nothing more, and what it answered is computed again.
    fn distrust(&mut self, worker: WorkerId) {
        tracing::warn!(%worker, "a worker gave a wrong result, as two others say: it gets nothing more");
        let answers = self.maps.iter_mut().filter_map(|(key, map)| {
            let items = map.checks.as_mut()?.forget(&worker)?;
            Some((key.0, key.1, items))
        });
        let answers = answers.collect();
        self.propose(Command::Distrust { worker, answers });
    }
}
