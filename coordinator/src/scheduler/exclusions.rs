//! Workers that are set aside for one job (`SCHED-11`). A user's program can look where it runs, and be slow, fail or
//! answer wrongly there on purpose: what it shows of a worker counts for its own job alone.

use super::checks::Checks;
use super::table::{FAILURES_IN_ROW, Pace};
use super::{Reason, Scheduler};
use evoring_protocol::numerics::NumericsClass;
use evoring_protocol::{DemandId, JobId, WorkerId};
use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

/// A worker on which alone a program fails gets its items again after this: somebody may have installed what it lacked.
const FAILING_MS: u64 = 60_000;
/// Workers that one job sets aside at once: with more its program is the likely cause, and each placement passes them.
const MOST_EXCLUDED: usize = 16;

/// Why a job does not use a worker.
#[derive(Debug, Clone, Copy, PartialEq)]
pub enum Exclusion {
    /// Items failed there that succeeded elsewhere.
    Fails,
    /// Items take so many times as long there.
    Slow(f64),
    /// Two other workers agreed on another answer.
    Wrong,
}

impl fmt::Display for Exclusion {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Fails => write!(f, "the program fails there, and not elsewhere"),
            Self::Slow(times) => write!(
                f,
                "the program takes {times:.1} times as long there, so it gets none of the last items"
            ),
            Self::Wrong => write!(
                f,
                "the program's answer there differs from that on two other workers"
            ),
        }
    }
}

/// What one job's program has shown of workers.
#[derive(Debug, Default)]
pub(super) struct Exclusions {
    paces: BTreeMap<WorkerId, Pace>,
    /// Items that failed on a worker and succeeded elsewhere, since the last success there.
    failures: BTreeMap<WorkerId, u32>,
    /// With the monotonic time until which that holds.
    excluded: BTreeMap<WorkerId, (Exclusion, u64)>,
    /// Kinds of warnings that the job has had.
    warned: BTreeSet<&'static str>,
}

impl Scheduler {
    /// True once for each job and kind of warning, so that one for each item does not hide the others.
    pub(super) fn is_first_warning(&mut self, job: JobId, kind: &'static str) -> bool {
        self.exclusions.entry(job).or_default().warned.insert(kind)
    }

    /// A job's program took so many times as long on a worker as it usually does.
    pub(super) fn program_took(&mut self, job: JobId, worker: &WorkerId, times: f64, now_ms: u64) {
        let paces = &mut self.exclusions.entry(job).or_default().paces;
        let pace = paces.entry(worker.clone()).or_default();
        if let Some(aside_ms) = pace.took(times) {
            let cause = Exclusion::Slow(pace.times);
            self.exclude(job, worker, cause, now_ms + aside_ms);
        }
    }

    /// A job's program succeeded on a worker, with an item that has failed on these.
    pub(super) fn program_succeeded(
        &mut self,
        job: JobId,
        worker: &WorkerId,
        failed_on: Vec<WorkerId>,
        now_ms: u64,
    ) {
        let failures = &mut self.exclusions.entry(job).or_default().failures;
        failures.remove(worker);
        let mut failing = Vec::new();
        for other in failed_on.into_iter().filter(|other| other != worker) {
            let count = failures.entry(other.clone()).or_default();
            *count += 1;
            if *count >= FAILURES_IN_ROW {
                failing.push(other);
            }
        }
        for other in failing {
            if self.exclusion(job, &other).is_none() {
                self.exclude(job, &other, Exclusion::Fails, now_ms + FAILING_MS);
            }
        }
    }

    /// Sets a worker aside for a job until a monotonic time, unless the job has set aside too many.
    pub(super) fn exclude(
        &mut self,
        job: JobId,
        worker: &WorkerId,
        cause: Exclusion,
        until_ms: u64,
    ) {
        let excluded = &mut self.exclusions.entry(job).or_default().excluded;
        excluded.retain(|_, (_, until_ms)| self.workers.now_ms < *until_ms);
        // Slow and failing workers leave room for wrong ones.
        let counts = |other: Exclusion| cause != Exclusion::Wrong || other == Exclusion::Wrong;
        let has_room = excluded.values().filter(|(it, _)| counts(*it)).count() < MOST_EXCLUDED;
        if excluded
            .get(worker)
            .map_or(has_room, |(_, known_ms)| *known_ms < until_ms)
        {
            excluded.insert(worker.clone(), (cause, until_ms));
            let reason = Reason::Excluded(vec![(worker.clone(), cause)]);
            if cause == Exclusion::Wrong {
                self.warn(job, reason);
            } else {
                self.log(job, reason.to_string());
            }
        }
    }

    /// Workers that are set aside for a job.
    pub(super) fn exclusions_of(&self, job: JobId) -> impl Iterator<Item = (&WorkerId, Exclusion)> {
        let all = self
            .exclusions
            .get(&job)
            .into_iter()
            .flat_map(|job| &job.excluded);
        all.filter_map(|(worker, (cause, until_ms))| {
            (self.workers.now_ms < *until_ms).then_some((worker, *cause))
        })
    }

    /// Why a worker is set aside for a job, if it is.
    pub(super) fn exclusion(&self, job: JobId, worker: &WorkerId) -> Option<Exclusion> {
        let found = self.exclusions_of(job).find(|(known, _)| *known == worker);
        found.map(|(_, cause)| cause)
    }

    /// Those of them that get none of a map's items at this moment.
    pub(super) fn avoided_now(
        &self,
        key: (JobId, DemandId),
        class: &NumericsClass,
    ) -> Vec<WorkerId> {
        let mut workers: Vec<WorkerId> = self
            .exclusions_of(key.0)
            .map(|(name, _)| name.clone())
            .collect();
        if !workers.is_empty()
            && let Some(map) = self.maps.get(&key)
        {
            let has_others = self.another_could(key.0, class, &map.kernel, &workers);
            let waits_for_another =
                !map.failed.is_empty() || map.checks.as_ref().is_some_and(Checks::is_waiting);
            workers.retain(|worker| match self.exclusion(key.0, worker) {
                Some(Exclusion::Wrong) => true,
                // It helps while the others have work for as long as one item takes there.
                Some(Exclusion::Slow(times)) => {
                    let is_near_end = map.pending.len() as f64 <= times * map.running.max(1) as f64;
                    has_others && is_near_end && !waits_for_another
                }
                Some(Exclusion::Fails) | None => has_others,
            });
        }
        workers
    }
}
