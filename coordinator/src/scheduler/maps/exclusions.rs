//! Per-job worker exclusions (`SCHED-11`).
//!
//! A user program can detect where it runs and deliberately be slow, fail or return wrong results
//! there. Evidence from a program therefore affects only the program's own job.

use crate::scheduler::context::Context;
use crate::scheduler::reasons::{Exclusion, Reason};
use crate::scheduler::table::{MAX_CONSECUTIVE_FAILURES, Slowdown, WorkerTable};
use evoring_protocol::numerics::NumericsClass;
use evoring_protocol::work::KernelName;
use evoring_protocol::{JobId, WorkerId};
use std::collections::BTreeMap;

/// Time for which a job avoids a worker where its program fails; the cause may get fixed.
const FAILING_MS: u64 = 60_000;
/// Maximum number of workers that one job excludes. Beyond this the program is the likely cause,
/// and every placement has to skip the excluded workers.
const MAX_EXCLUDED: usize = 16;

/// The workers that each job avoids, and the evidence that leads to an exclusion.
#[derive(Debug, Default)]
pub struct Exclusions {
    jobs: BTreeMap<JobId, JobExclusions>,
}

#[derive(Debug, Default)]
struct JobExclusions {
    slowdowns: BTreeMap<WorkerId, Slowdown>,
    /// Per worker, the items that failed there but succeeded elsewhere since its last success.
    failures: BTreeMap<WorkerId, u32>,
    /// Workers that the job avoids, each with the cause and the monotonic expiry time.
    excluded: BTreeMap<WorkerId, (Exclusion, u64)>,
}

impl Exclusions {
    pub fn remove_job(&mut self, job: JobId) {
        self.jobs.remove(&job);
    }

    /// Records that a job's program took `factor` times its usual duration on a worker.
    pub fn record_slowdown(
        &mut self,
        cx: &mut Context<'_>,
        job: JobId,
        worker: &WorkerId,
        factor: f64,
    ) {
        let slowdowns = &mut self.jobs.entry(job).or_default().slowdowns;
        let slowdown = slowdowns.entry(worker.clone()).or_default();
        if let Some(pause_ms) = slowdown.record(factor) {
            let cause = Exclusion::Straggler(slowdown.factor);
            self.exclude(cx, job, worker, cause, cx.now.mono_ms + pause_ms);
        }
    }

    /// Records that an item succeeded on `worker` after failing on the workers in `failed_on`.
    pub fn record_success(
        &mut self,
        cx: &mut Context<'_>,
        job: JobId,
        worker: &WorkerId,
        failed_on: &[WorkerId],
    ) {
        let now_ms = cx.now.mono_ms;
        self.jobs.entry(job).or_default().failures.remove(worker);
        for other in failed_on.iter().filter(|other| *other != worker) {
            let failures = &mut self.jobs.entry(job).or_default().failures;
            let count = failures.entry(other.clone()).or_default();
            *count += 1;
            if *count >= MAX_CONSECUTIVE_FAILURES && self.get(job, other, now_ms).is_none() {
                self.exclude(cx, job, other, Exclusion::Fails, now_ms + FAILING_MS);
            }
        }
    }

    /// Keeps a job off a worker until `until_ms`, unless the job already excludes too many.
    pub fn exclude(
        &mut self,
        cx: &mut Context<'_>,
        job: JobId,
        worker: &WorkerId,
        cause: Exclusion,
        until_ms: u64,
    ) {
        let excluded = &mut self.jobs.entry(job).or_default().excluded;
        excluded.retain(|_, (_, until_ms)| cx.now.mono_ms < *until_ms);
        // Slow and failing workers do not use up the limit for workers with wrong results.
        let counts = |other: Exclusion| cause != Exclusion::Wrong || other == Exclusion::Wrong;
        let has_room = excluded.values().filter(|(it, _)| counts(*it)).count() < MAX_EXCLUDED;
        let known = excluded.get(worker);
        if known.map_or(has_room, |(_, known_ms)| *known_ms < until_ms) {
            excluded.insert(worker.clone(), (cause, until_ms));
            let reason = Reason::Excluded(vec![(worker.clone(), cause)]);
            match cause {
                Exclusion::Wrong => cx.warn(job, reason),
                Exclusion::Fails | Exclusion::Straggler(_) => cx.log(job, reason.to_string()),
            }
        }
    }

    /// Returns the workers that are currently excluded from a job.
    pub fn of_job(&self, job: JobId, now_ms: u64) -> impl Iterator<Item = (&WorkerId, Exclusion)> {
        let all = self.jobs.get(&job).into_iter().flat_map(|it| &it.excluded);
        all.filter_map(move |(worker, (cause, until_ms))| {
            (now_ms < *until_ms).then_some((worker, *cause))
        })
    }

    /// Returns the cause for which a worker is currently excluded from a job.
    pub fn get(&self, job: JobId, worker: &WorkerId, now_ms: u64) -> Option<Exclusion> {
        let (cause, until_ms) = self.jobs.get(&job)?.excluded.get(worker)?;
        (now_ms < *until_ms).then_some(*cause)
    }

    /// Returns whether a worker that is not in `except` can run a job's items now or soon.
    ///
    /// Workers fully occupied by gangs, which may run for hours, do not count. Neither do workers on
    /// which the job's program fails or returns wrong results.
    pub fn has_alternative(
        &self,
        workers: &WorkerTable,
        job: JobId,
        (class, kernel): (&NumericsClass, &KernelName),
        except: &[WorkerId],
    ) -> bool {
        let exclusion = |name| self.get(job, name, workers.now_ms());
        workers.connected().any(|(name, worker)| {
            worker.numerics == *class
                && worker.kernels.contains(kernel)
                && worker.is_schedulable()
                && !except.contains(name)
                && matches!(exclusion(name), None | Some(Exclusion::Straggler(_)))
                && worker.slots.iter().any(|slot| !slot.state.is_gang())
        })
    }
}
