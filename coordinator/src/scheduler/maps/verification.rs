//! Result verification by redundant execution (`SCHED-10`).
//!
//! A random fraction of a job's items is run again on another worker and the results are compared.
//! If they differ, a third worker decides. The outvoted worker gets no more work, and its
//! unverified results in active maps are recomputed.

use super::exclusions::Exclusions;
use super::items::ItemQueue;
use crate::scheduler::context::{Context, DemandKey};
use crate::scheduler::reasons::{Exclusion, Reason};
use crate::scheduler::table::WorkerTable;
use crate::state::{Command, Job, MapState};
use evoring_jobs::driver::{Driver, ResultStatus, UncheckedResult};
use evoring_jobs::kind::JobDriver;
use evoring_jobs::random::{Purpose, Stream};
#[cfg(evoring_injected_bugs)]
use evoring_protocol::injected_bugs::{InjectedBug, is_injected};
use evoring_protocol::limits::LEASE_ITEMS;
use evoring_protocol::{ItemIndex, JobId, WorkerId};
use std::collections::{BTreeMap, BTreeSet};

/// If this many workers return different results, the item is considered nondeterministic.
const MAX_VOTES: usize = 3;
const NOT_VERIFIED: &str = "some results were not verified because no other worker was available; `verify` needs three workers to identify a faulty one";

/// Compares the results of different workers and identifies faulty workers.
#[derive(Debug, Default)]
pub struct Verifier {
    /// State of each map whose results are verified by running items on a second worker.
    maps: BTreeMap<DemandKey, MapVotes>,
    /// Workers caught returning wrong results, whose [`Command::Distrust`] is not yet applied.
    distrust_proposed: BTreeSet<WorkerId>,
    /// Kinds of result-verification warnings already logged for each job.
    warned: BTreeMap<JobId, BTreeSet<&'static str>>,
}

/// State of one map's result verification, which compares results across workers.
#[derive(Debug)]
pub struct MapVotes {
    /// Fraction of the map's items that are run again on a second worker to verify the result.
    fraction: f64,
    /// Results of items that still need confirmation by another worker.
    votes: BTreeMap<ItemIndex, Vec<Vote>>,
    /// Results that were accepted without confirmation, by worker.
    unverified: BTreeMap<WorkerId, Vec<UncheckedResult>>,
    /// Number of results recorded by earlier leaders, for which the computing worker is unknown.
    inherited: u32,
}

/// One worker's result for an item.
#[derive(Debug)]
pub struct Vote {
    pub worker: WorkerId,
    pub result: Vec<u8>,
}

/// Reference to a map item whose result is being verified.
#[derive(Clone, Copy)]
pub struct Item<'a> {
    pub key: DemandKey,
    pub map: &'a ItemQueue,
    pub index: ItemIndex,
}

impl MapVotes {
    /// Returns whether any item's result awaits confirmation by a second worker.
    pub fn is_waiting(&self) -> bool {
        !self.votes.is_empty()
    }

    /// Returns the workers that have returned a result for an item that awaits confirmation.
    pub fn voters(&self, item: ItemIndex) -> impl Iterator<Item = &WorkerId> {
        let votes = self.votes.get(&item).into_iter().flatten();
        votes.map(|vote| &vote.worker)
    }

    /// Discards a faulty worker's results under comparison; returns those accepted unverified.
    fn discard(&mut self, worker: &WorkerId) -> Vec<UncheckedResult> {
        for votes in self.votes.values_mut() {
            votes.retain(|vote| vote.worker != *worker);
        }
        self.unverified.remove(worker).unwrap_or_default()
    }

    /// Accepts a result unverified, noting its worker in case that worker later proves faulty.
    fn accept_unverified(
        &mut self,
        cx: &Context<'_>,
        item: Item<'_>,
        Vote { worker, result }: Vote,
    ) -> Vec<u8> {
        let Item { key, map, index } = item;
        // Only the first result of an item is recorded.
        if !map.is_reported(index) {
            let is_failure = status(cx, key.0, &result) != ResultStatus::Value;
            let results = self.unverified.entry(worker).or_default();
            results.push(UncheckedResult { index, is_failure });
        }
        result
    }
}

impl Verifier {
    /// Enables cross-checking of a new map's results between workers, if its job requests it.
    pub fn insert(&mut self, cx: &Context<'_>, key: DemandKey, map: &MapState) {
        let job = cx.state.jobs().get(&key.0);
        let fraction = job.map_or(0.0, |job| job.policy.verify);
        if fraction > 0.0 {
            let votes = MapVotes {
                fraction,
                votes: BTreeMap::new(),
                unverified: BTreeMap::new(),
                inherited: map.evaluated,
            };
            self.maps.insert(key, votes);
        }
    }

    pub fn remove(&mut self, key: DemandKey) {
        self.maps.remove(&key);
    }

    pub fn remove_job(&mut self, job: JobId) {
        self.warned.remove(&job);
    }

    /// Returns a map's result-verification state, if its job has verification enabled.
    pub fn votes(&self, key: DemandKey) -> Option<&MapVotes> {
        self.maps.get(&key)
    }

    /// Returns whether a worker failed result verification but its ban is not yet committed.
    pub fn is_distrust_proposed(&self, worker: &WorkerId) -> bool {
        self.distrust_proposed.contains(worker)
    }

    /// Clears a worker's proposed ban for wrong results once its status change is committed.
    pub fn trust_applied(&mut self, worker: &WorkerId) {
        self.distrust_proposed.remove(worker);
    }

    /// Compares a worker's result for an item with those of other workers. Returns the result to
    /// record, or `None` if the item must run on another worker first.
    pub fn check(
        &mut self,
        cx: &mut Context<'_>,
        workers: &WorkerTable,
        exclusions: &mut Exclusions,
        item: Item<'_>,
        mut vote: Vote,
    ) -> Option<Vec<u8>> {
        let Item { key, map, index } = item;
        if let Some(driver) = driver(cx, key.0) {
            vote.result = driver.sanitize_result(vote.result);
        }
        let Some(state) = self.maps.get_mut(&key) else {
            return Some(vote.result);
        };
        let has_alternative = |except: &[WorkerId]| {
            cx.class(key.0).is_some_and(|class| {
                exclusions.has_alternative(workers, key.0, (class, map.kernel()), except)
            })
        };
        if status(cx, key.0, &vote.result) == ResultStatus::Timeout {
            // A timeout is no evidence about the value, so an earlier result takes precedence.
            let mut earlier = state.votes.remove(&index).into_iter().flatten();
            return Some(state.accept_unverified(cx, item, earlier.next().unwrap_or(vote)));
        }
        let Some(votes) = state.votes.get_mut(&index) else {
            let is_sampled = sample(cx, item) < state.fraction;
            if is_sampled && has_alternative(std::slice::from_ref(&vote.worker)) {
                state.votes.insert(index, vec![vote]);
                return None;
            }
            let result = state.accept_unverified(cx, item, vote);
            if is_sampled && self.is_first_warning(key.0, NOT_VERIFIED) {
                cx.warn(key.0, NOT_VERIFIED);
            }
            return Some(result);
        };
        let confirms = |other: &Vote| other.worker != vote.worker && other.result == vote.result;
        if votes.iter().any(confirms) {
            let votes = state.votes.remove(&index).unwrap_or_default();
            for wrong in votes.into_iter().filter(|it| it.result != vote.result) {
                self.outvote(cx, exclusions, item, wrong.worker);
            }
            #[cfg(evoring_injected_bugs)]
            if is_injected(InjectedBug::CorrectWorkerDistrusted) {
                self.outvote(cx, exclusions, item, vote.worker.clone());
            }
            return Some(vote.result);
        }
        // A worker has one vote per item.
        if votes.iter().all(|other| other.worker != vote.worker) {
            votes.push(vote);
        }
        let voters: Vec<WorkerId> = votes.iter().map(|vote| vote.worker.clone()).collect();
        if voters.len() < MAX_VOTES && has_alternative(&voters) {
            return None;
        }
        self.accept_undecided(cx, item)
    }

    /// Accepts the first result of an item on which no two workers agree and none is left to ask.
    fn accept_undecided(&mut self, cx: &mut Context<'_>, item: Item<'_>) -> Option<Vec<u8>> {
        let Item { key, index, .. } = item;
        let state = self.maps.get_mut(&key)?;
        let votes = state.votes.remove(&index)?;
        let voters: Vec<String> = votes.iter().map(|vote| vote.worker.to_string()).collect();
        let result = state.accept_unverified(cx, item, votes.into_iter().next()?);
        let advice = match voters.len() {
            // The worker that would have confirmed the result has left.
            ..=1 => return Some(result),
            2..MAX_VOTES => "a third worker is needed to decide which is correct",
            MAX_VOTES.. => {
                self.maps.remove(&key);
                "verification is disabled for this map because `verify` needs deterministic results"
            }
        };
        let voters = voters.join(", ");
        let line = format!(
            "results of item {index} (zero-based) differ on {voters}; using the first; {advice}"
        );
        match self.is_first_warning(key.0, advice) {
            true => cx.warn(key.0, format!("{line}. Further mismatches are only logged")),
            false => cx.log(key.0, line),
        }
        Some(result)
    }

    /// Handles a worker whose result differs from the one on which two others agree.
    fn outvote(
        &mut self,
        cx: &mut Context<'_>,
        exclusions: &mut Exclusions,
        Item { key, map, .. }: Item<'_>,
        worker: WorkerId,
    ) {
        let job = key.0;
        if !map.is_program() {
            cx.warn(job, Reason::Distrusted(vec![worker.clone()]));
            return self.distrust(cx, worker);
        }
        exclusions.exclude(cx, job, &worker, Exclusion::Wrong, u64::MAX);
        // A worker that could not be excluded would get the retracted items again, indefinitely.
        if exclusions.get(job, &worker, cx.now.mono_ms) == Some(Exclusion::Wrong) {
            return self.retract(cx, key, &worker);
        }
        let line = format!(
            "{worker} was also outvoted, but its results are kept: so many mismatches suggest that the program is not deterministic"
        );
        match self.is_first_warning(job, "too many outvoted workers") {
            true => cx.warn(job, line),
            false => cx.log(job, line),
        }
    }

    /// Bans a worker with wrong results from all jobs and recomputes its unverified results.
    fn distrust(&mut self, cx: &mut Context<'_>, worker: WorkerId) {
        tracing::warn!(%worker, "worker failed result verification; scheduling disabled");
        self.distrust_proposed.insert(worker.clone());
        let (mut answers, mut open) = (Vec::new(), Vec::new());
        for (&key, state) in &mut self.maps {
            match cx.map(key) {
                Some(map) if map.is_open => open.push(key),
                Some(_) => {
                    let items: Vec<_> = state.discard(&worker).iter().map(|it| it.index).collect();
                    answers.extend((!items.is_empty()).then_some((key.0, key.1, items)));
                }
                None => {}
            }
        }
        cx.propose(Command::Distrust {
            worker: worker.clone(),
            answers,
        });
        for key in open {
            self.retract(cx, key, &worker);
        }
    }

    /// Invalidates the unverified results that a faulty worker returned for a map, and warns about
    /// those that cannot be taken back.
    fn retract(&mut self, cx: &mut Context<'_>, key: DemandKey, worker: &WorkerId) {
        let Some(state) = self.maps.get_mut(&key) else {
            return;
        };
        let (results, inherited) = (state.discard(worker), state.inherited);
        let ((job, demand), count) = (key, results.len());
        if count > 0 && streams_results(cx, job) {
            cx.warn(job, format!("{count} earlier results of {worker} may be wrong and were already delivered to the client"));
        } else if count > 0 {
            cx.warn(
                job,
                format!("the unverified results of {worker} are retracted: {count}"),
            );
            // Chunks keep log entries, events and driver steps small.
            for results in results.chunks(LEASE_ITEMS).map(<[_]>::to_vec) {
                cx.propose(Command::Retract {
                    job,
                    demand,
                    results,
                });
            }
        }
        if inherited > 0 {
            cx.warn(job, format!("some of the {inherited} results from before the last leader change may come from {worker} and cannot be retracted; run the job again to be sure"));
        }
    }

    /// Returns `true` once per job and kind of warning, so that repeats do not drown other warnings.
    fn is_first_warning(&mut self, job: JobId, kind: &'static str) -> bool {
        self.warned.entry(job).or_default().insert(kind)
    }
}

/// Returns the uniform random number in `[0, 1)` that decides whether an item is verified.
fn sample(cx: &Context<'_>, Item { key, index, .. }: Item<'_>) -> f64 {
    // The seed is secret: a worker that could predict the sample would cheat on all other items.
    let secret = cx.state.lease_key();
    let secret = secret.map_or([0; 8], |key| std::array::from_fn(|byte| key[byte]));
    let (job, demand) = key;
    let seed = u64::from_le_bytes(secret) ^ job.0;
    Stream::new(seed, Purpose::Verification, demand.0.into(), index.0.into()).uniform()
}

/// Returns whether a job streams each result to a client as soon as it is recorded.
fn streams_results(cx: &Context<'_>, job: JobId) -> bool {
    driver(cx, job).is_some_and(|driver| driver.conversation().is_some())
}

/// Asks a job's driver whether an item's result is a value, a failure or a timeout.
fn status(cx: &Context<'_>, job: JobId, result: &[u8]) -> ResultStatus {
    driver(cx, job).map_or(ResultStatus::Value, |driver| driver.result_status(result))
}

/// Returns the driver (the state machine that requests work) of an active job.
fn driver<'a>(cx: &Context<'a>, job: JobId) -> Option<&'a JobDriver> {
    Some(&cx.state.jobs().get(&job).and_then(Job::work)?.driver)
}
