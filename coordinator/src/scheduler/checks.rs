//! Trust, but verify (`SCHED-10`): a share of a job's evaluations runs again on another worker, and the results are
//! compared. Where two differ a third worker decides; whoever was wrong gets nothing more, and what it answered in maps
//! that still run is computed again.

use super::maps::MapWork;
use super::shares::Waiting;
use super::{Context, Exclusion, Reason, Scheduler};
use crate::state::{Command, Job};
use evoring_jobs::driver::{Driver, UncheckedResult};
use evoring_jobs::kinds::program::{Answer, AnswerKind};
use evoring_jobs::random::{Purpose, Stream};
#[cfg(evoring_injected_bugs)]
use evoring_protocol::injected_bugs::{InjectedBug, is_injected};
use evoring_protocol::limits::LEASE_ITEMS;
use evoring_protocol::work::Lease;
use evoring_protocol::{DemandId, ItemIndex, JobId, WorkerId};
use std::collections::BTreeMap;

/// If so many workers give as many results, the evaluation does not repeat, and nobody is to blame.
const OPINIONS: usize = 3;
const NOT_COMPARED: &str = "some results were not compared, as no other worker was available; `verify` needs three to find a wrong one";

/// What is compared of a map.
#[derive(Debug)]
pub(super) struct Checks {
    /// Part of the items that run twice.
    share: f64,
    /// Results of items that wait for another one, and whose they are.
    opinions: BTreeMap<ItemIndex, Vec<(WorkerId, Vec<u8>)>>,
    /// Whose results of which items counted without a comparison.
    unchecked: BTreeMap<WorkerId, Vec<UncheckedResult>>,
    /// Results that earlier leaders recorded: the log does not say whose they are.
    inherited: u32,
}

impl Checks {
    /// For a map of which this part runs twice, and which has so many results already.
    pub(super) fn new(share: f64, inherited: u32) -> Self {
        Self {
            inherited,
            share,
            opinions: BTreeMap::new(),
            unchecked: BTreeMap::new(),
        }
    }

    /// Drops the votes of a worker that is wrong; gives its results that have counted.
    fn forget(&mut self, worker: &WorkerId) -> Vec<UncheckedResult> {
        for opinions in self.opinions.values_mut() {
            opinions.retain(|(other, _)| other != worker);
        }
        self.unchecked.remove(worker).unwrap_or_default()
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

impl MapWork {
    /// Remembers whose result counts although no other worker has confirmed it.
    fn note_unchecked(&mut self, worker: WorkerId, index: ItemIndex, result: &[u8]) {
        // Of an item that ran twice the first result counts.
        if let Some(checks) = &mut self.checks
            && !self.reported.contains(&index)
        {
            let is_failure = self.is_program && Answer::kind_of(result) != Some(AnswerKind::Value);
            let results = checks.unchecked.entry(worker).or_default();
            results.push(UncheckedResult { index, is_failure });
        }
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

/// Whether a job's results go to a client as they come.
fn streams_results(context: Context<'_>, job: JobId) -> bool {
    let work = context.state.jobs().get(&job).and_then(Job::work);
    work.is_some_and(|work| work.driver.conversation().is_some())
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
        let map = self.maps.get(&key)?;
        // Python's calls may answer `NaN`, which is not JSON.
        let result = match map.is_program && !streams_results(context, lease.job) {
            true => Answer::well_formed(result),
            false => result,
        };
        if map.checks.is_none() {
            return Some(result);
        }
        let can_compare = self.has_another(context, key, std::slice::from_ref(&lease.worker));
        let map = self.maps.get_mut(&key)?;
        let checks = map.checks.as_mut()?;
        let worker = lease.worker.clone();
        if map.is_program && Answer::kind_of(&result) == Some(AnswerKind::Timeout) {
            // That says nothing about the value.
            let mut earlier = checks.opinions.remove(&index).into_iter().flatten();
            let (worker, result) = earlier.next().unwrap_or((worker, result));
            map.note_unchecked(worker, index, &result);
            return Some(result);
        }
        let Some(opinions) = checks.opinions.get_mut(&index) else {
            let is_drawn = draw(context, lease, index) < checks.share;
            if !can_compare || !is_drawn {
                map.note_unchecked(worker, index, &result);
                if is_drawn && self.is_first_warning(lease.job, NOT_COMPARED) {
                    self.warn(lease.job, NOT_COMPARED);
                }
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
            wrong.for_each(|(worker, _)| self.outvoted(context, key, worker));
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
        let (worker, result) = opinions.into_iter().next()?;
        map.note_unchecked(worker, index, &result);
        if let Some(advice) = advice {
            let workers = workers.join(", ");
            let line = format!(
                "results of item {index} (counted from 0) differ on {workers}, and the first one counts; {advice}"
            );
            match self.is_first_warning(lease.job, advice) {
                true => self.warn(
                    lease.job,
                    format!("{line}. Further such items are only logged"),
                ),
                false => self.log(lease.job, line),
            }
        }
        Some(result)
    }

    /// Whether a lease's worker was found to be wrong, although the replicated state does not say so.
    pub(super) fn is_outvoted(&self, lease: &Lease) -> bool {
        self.distrust_proposed.contains(&lease.worker)
            || self.exclusion(lease.job, &lease.worker) == Some(Exclusion::Wrong)
    }

    /// Puts an item back into the queue without counting an attempt.
    pub(super) fn run_again(&mut self, key: (JobId, DemandId), index: ItemIndex) {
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
    fn outvoted(&mut self, context: Context<'_>, key: (JobId, DemandId), worker: WorkerId) {
        if !self.maps.get(&key).is_some_and(|map| map.is_program) {
            self.warn(key.0, Reason::Distrusted(vec![worker.clone()]));
            return self.distrust(context, worker);
        }
        self.exclude(key.0, &worker, Exclusion::Wrong, u64::MAX);
        // One that is not set aside would answer them again, without end.
        if self.exclusion(key.0, &worker) == Some(Exclusion::Wrong) {
            return self.retract(context, key, &worker);
        }
        let line = format!(
            "{worker} was outvoted, too, and its results stay: with so many, the program's answers probably do not repeat"
        );
        match self.is_first_warning(key.0, "too many wrong workers") {
            true => self.warn(key.0, line),
            false => self.log(key.0, line),
        }
    }

    /// A worker gave a wrong result: it gets nothing more, and what it answered is computed again.
    fn distrust(&mut self, context: Context<'_>, worker: WorkerId) {
        tracing::warn!(%worker, "a worker gave a wrong result, as two others say: it gets nothing more");
        self.distrust_proposed.insert(worker.clone());
        let (mut answers, mut open) = (Vec::new(), Vec::new());
        for (&(job, demand), work) in &mut self.maps {
            let map = context.state.demand(job, demand).and_then(|it| it.map());
            match map.zip(work.checks.as_mut()) {
                Some((map, _)) if map.is_open => open.push((job, demand)),
                Some((_, checks)) => {
                    let items: Vec<_> = checks.forget(&worker).iter().map(|it| it.index).collect();
                    answers.extend((!items.is_empty()).then_some((job, demand, items)));
                }
                None => {}
            }
        }
        self.propose(Command::Distrust {
            worker: worker.clone(),
            answers,
        });
        for key in open {
            self.retract(context, key, &worker);
        }
    }

    /// Takes back what a wrong worker answered in an open map; the job's log says what cannot be taken back.
    fn retract(&mut self, context: Context<'_>, key: (JobId, DemandId), worker: &WorkerId) {
        let Some(checks) = self.maps.get_mut(&key).and_then(|map| map.checks.as_mut()) else {
            return;
        };
        let (results, inherited) = (checks.forget(worker), checks.inherited);
        let ((job, demand), count) = (key, results.len());
        if count > 0 && streams_results(context, job) {
            self.warn(job, format!("{count} earlier results of {worker} may be wrong, and the client has them already"));
        } else if count > 0 {
            self.warn(job, format!("earlier results of {worker} that are retracted, as nobody has confirmed them: {count}"));
            // So that entries, events and the driver's steps stay small.
            for results in results.chunks(LEASE_ITEMS).map(<[_]>::to_vec) {
                self.propose(Command::Retract {
                    job,
                    demand,
                    results,
                });
            }
        }
        if inherited > 0 {
            self.warn(job, format!("some of the {inherited} results from before the last change of leader may be from {worker}, and stay: run the job again to be sure"));
        }
    }
}
