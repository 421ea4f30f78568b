//! Scheduling of maps: leases batches of independent items to slots and processes their results.

mod exclusions;
mod items;
mod leases;
mod mac;
mod queue;
mod selector;
mod speculation;
mod verification;

pub use items::ItemQueue;
pub use leases::{ActiveLease, is_authentic};
pub use queue::MapQueue;

use super::classes::ClassAssigner;
use super::context::{Context, DemandKey, truncated_error};
use super::memory::MapSizes;
use super::reasons::Exclusion;
use super::reservations::Reservations;
use super::shares::{Cursor, FairShares, Queue};
use super::table::WorkerTable;
use crate::state::{Command, ItemReport, MapState};
#[cfg(evoring_injected_bugs)]
use evoring_protocol::injected_bugs::{InjectedBug, is_injected};
use evoring_protocol::numerics::NumericsClass;
use evoring_protocol::work::{FailureCause, ItemOutcome, Lease};
use evoring_protocol::{Attempt, ItemIndex, JobId, Term, WorkerId};
use exclusions::Exclusions;
use items::Released;
use selector::Selector;
use std::collections::BTreeMap;
use verification::{Item, Verifier, Vote};

/// Places the items of all maps and turns workers' results into log entries.
#[derive(Debug)]
pub struct MapScheduler {
    queue: MapQueue,
    verifier: Verifier,
    exclusions: Exclusions,
    sizes: MapSizes,
}

impl MapScheduler {
    pub fn new(term: Term) -> Self {
        Self {
            queue: MapQueue::new(term),
            verifier: Verifier::default(),
            exclusions: Exclusions::default(),
            sizes: MapSizes::default(),
        }
    }

    pub fn queue(&self) -> &MapQueue {
        &self.queue
    }

    pub fn queue_mut(&mut self) -> &mut MapQueue {
        &mut self.queue
    }

    pub fn exclusions(&self) -> &Exclusions {
        &self.exclusions
    }

    pub fn insert(
        &mut self,
        cx: &Context<'_>,
        shares: &mut FairShares,
        key: DemandKey,
        map: &MapState,
    ) {
        self.queue.insert(shares, key, map);
        self.verifier.insert(cx, key, map);
        self.sizes.insert(key);
        self.update_size(cx, shares, key, &[]);
    }

    /// Stops scheduling a map's items and stops its leases; does nothing if `key` is a gang.
    pub fn remove(&mut self, cx: &mut Context<'_>, workers: &mut WorkerTable, key: DemandKey) {
        if let Some(bytes) = self.sizes.remove(key) {
            workers.shares_mut().resize(key.0, bytes, 0);
        }
        self.queue.remove(cx, workers, key);
        self.verifier.remove(key);
    }

    pub fn remove_job(&mut self, job: JobId) {
        self.queue.remove_job(job);
        self.verifier.remove_job(job);
        self.exclusions.remove_job(job);
    }

    /// Adds a map's new items to its owner's coordinator memory use, and subtracts `done` ones.
    pub fn update_size(
        &mut self,
        cx: &Context<'_>,
        shares: &mut FairShares,
        key: DemandKey,
        done: &[ItemIndex],
    ) {
        let map = cx.map(key);
        if let Some((before, after)) = map.and_then(|map| self.sizes.update(key, map, done)) {
            shares.resize(key.0, before, after);
        }
    }

    /// Handles a change of a worker's status, revoking its leases if it failed result verification.
    pub fn trust_applied(
        &mut self,
        cx: &mut Context<'_>,
        workers: &mut WorkerTable,
        worker: &WorkerId,
    ) {
        self.verifier.trust_applied(worker);
        if cx.state.distrusted().contains(worker) {
            for id in self.queue.leases().select(|lease| lease.worker == *worker) {
                let reason = "its worker failed result verification";
                self.queue.revoke(cx, workers, id, reason);
            }
        }
    }

    /// Leases pending items to idle slots, one batch at a time in fair-share order (`SCHED-8`).
    pub fn place(
        &mut self,
        cx: &mut Context<'_>,
        workers: &mut WorkerTable,
        classes: &mut ClassAssigner,
        reservations: &Reservations,
    ) {
        let mut cursor = Cursor::default();
        while workers.idle_count() > 0
            && let Some(key) = workers.shares().next(Queue::Maps, &cursor)
        {
            let Some(map) = self.queue.get(key).filter(|map| !map.pending().is_empty()) else {
                workers.shares_mut().dequeue(Queue::Maps, key);
                continue;
            };
            let class = classes.class_for_map(cx, workers, key.0, map.kernel());
            let class = class.filter(|class| workers.has_idle_slot_for(class, map.kernel()));
            if class.is_some_and(|class| self.grant_next(cx, workers, reservations, key, class)) {
                continue;
            }
            // Keep the idle slots for a job that starts as soon as its class is committed.
            let job = cx.state.jobs().get(&key.0);
            if classes.is_proposed(key.0) && job.is_some_and(|job| job.numerics.is_none()) {
                return;
            }
            workers.shares().skip(&mut cursor, key);
        }
    }

    /// Leases a map's next batch of items to an idle slot; returns whether any slot took one.
    fn grant_next(
        &mut self,
        cx: &mut Context<'_>,
        workers: &mut WorkerTable,
        reservations: &Reservations,
        key: DemandKey,
        class: &NumericsClass,
    ) -> bool {
        let Some(map) = cx.map(key) else {
            return false;
        };
        // Slots are skipped if all pending items avoid their worker.
        let mut skipped = 0;
        while let Some(selector) = self.selector(workers, reservations, key, class) {
            let Some(slot) = selector.usable_slots().nth(skipped).cloned() else {
                break;
            };
            let batch = selector.next_batch(map, &slot.0);
            let has_anti_affinity = selector.has_anti_affinity();
            let Some(items) = self.queue.get_mut(key) else {
                break;
            };
            batch.finished.iter().for_each(|&item| items.dequeue(item));
            let may_fit_elsewhere = has_anti_affinity && !items.pending().is_empty();
            if !batch.items.is_empty()
                && self.queue.grant(cx, workers, key, &batch.items, slot, None)
            {
                return true;
            }
            if !may_fit_elsewhere {
                break;
            }
            skipped += 1;
        }
        false
    }

    fn selector<'a>(
        &'a self,
        workers: &'a WorkerTable,
        reservations: &'a Reservations,
        key: DemandKey,
        class: &'a NumericsClass,
    ) -> Option<Selector<'a>> {
        Some(Selector {
            job: key.0,
            class,
            items: self.queue.get(key)?,
            votes: self.verifier.votes(key),
            exclusions: &self.exclusions,
            workers,
            reservations,
        })
    }

    /// Returns the first queued job whose items could start now, with its current or likely
    /// numerics class. Maps with failed items are ignored: they may be waiting for another worker.
    pub fn first_runnable(
        &self,
        cx: &Context<'_>,
        workers: &WorkerTable,
        reservations: &Reservations,
    ) -> Option<(JobId, NumericsClass)> {
        let runnable = |key: DemandKey| {
            let map = self.queue.get(key)?;
            if map.pending().is_empty() || map.has_failed() {
                return None;
            }
            let class = cx.state.jobs().get(&key.0)?.numerics.as_ref();
            let prospective = || workers.class_of_most_idle(map.kernel(), cx.gpu_need(key.0));
            let class = class.or_else(prospective)?;
            let selector = self.selector(workers, reservations, key, class)?;
            selector.usable_slots().next()?;
            Some((key.0, class.clone()))
        };
        workers.shares().in_order(Queue::Maps).find_map(runnable)
    }

    /// Runs the items of slow leases a second time on idle slots (speculative execution).
    pub fn speculate(
        &mut self,
        cx: &mut Context<'_>,
        workers: &mut WorkerTable,
        classes: &mut ClassAssigner,
        reservations: &Reservations,
    ) {
        if workers.idle_count() == 0 {
            return;
        }
        for id in speculation::stragglers(cx, &self.queue) {
            let Some(lease) = self.queue.leases().get(id) else {
                continue;
            };
            let key = lease.map();
            let Some(map) = self.queue.get(key) else {
                continue;
            };
            let items = speculation::items_to_duplicate(lease, map);
            let class = classes.class_for_map(cx, workers, key.0, map.kernel());
            let selector = class.and_then(|class| self.selector(workers, reservations, key, class));
            let Some(selector) = selector.filter(|_| !items.is_empty()) else {
                continue;
            };
            // Prefer another worker: the cause of the slowdown would affect the duplicate too.
            let is_preferred = |worker: &WorkerId| {
                *worker != lease.worker && !items.iter().any(|&item| selector.avoids(item, worker))
            };
            let preferred = selector.usable_slots().find(|slot| is_preferred(&slot.0));
            if let Some(slot) = preferred.or_else(|| selector.usable_slots().next()) {
                let slot = slot.clone();
                self.queue.grant(cx, workers, key, &items, slot, Some(id));
            }
        }
    }

    /// Processes the item results and errors that `worker` reports for a lease. Returns the log
    /// command, if any, to commit before the report is acknowledged.
    ///
    /// # Errors
    /// Returns the reason for disconnecting a worker whose report violates the protocol.
    pub fn record_outcomes(
        &mut self,
        cx: &mut Context<'_>,
        workers: &mut WorkerTable,
        worker: &WorkerId,
        lease: &Lease,
        outcomes: Vec<ItemOutcome>,
    ) -> Result<Option<Command>, String> {
        if cx.state.distrusted().contains(worker) {
            // SCHED-10: reports of a distrusted worker are ignored.
            return Ok(None);
        }
        let id @ (term, number) = (lease.term, lease.number);
        let invalid = |cause: &str| format!("results for lease {number} of term {term}: {cause}");
        let is_granted = is_authentic(cx, worker, lease);
        #[cfg(evoring_injected_bugs)]
        let is_granted = is_granted || is_injected(InjectedBug::ForeignLeaseAccepted);
        if !is_granted {
            return Err(invalid("the lease was not granted to this worker"));
        }
        let (got, max) = (outcomes.len(), lease.items.len());
        if got > max {
            return Err(invalid(&format!("{got} outcomes, expected at most {max}")));
        }
        self.update_statistics(cx, workers, lease, &outcomes);
        let items = lease.items.iter().map(|item| (item.index, item.attempt));
        let mut leased: BTreeMap<ItemIndex, Attempt> = items.collect();
        let record = |outcome: ItemOutcome| {
            // Duplicate outcomes for an item are ignored.
            let attempt = leased.remove(&outcome.index)?;
            self.record_outcome(cx, workers, lease, attempt, outcome)
        };
        let outcomes: Vec<ItemReport> = outcomes.into_iter().filter_map(record).collect();
        self.queue.renew_or_finish(workers, id, cx.now.mono_ms);
        Ok((!outcomes.is_empty()).then_some(Command::RecordItems {
            job: lease.job,
            demand: lease.demand,
            outcomes,
        }))
    }

    /// Updates a worker's health and a map's estimated item duration from reported results.
    fn update_statistics(
        &mut self,
        cx: &mut Context<'_>,
        workers: &mut WorkerTable,
        lease: &Lease,
        outcomes: &[ItemOutcome],
    ) {
        let (id, now_ms) = ((lease.term, lease.number), cx.now.mono_ms);
        // The failure of a lease that is no longer tracked was counted when its executor exited,
        // and the failure of a user program is not the worker's fault.
        let is_worker_at_fault = self.queue.leases().get(id).is_some_and(|active| {
            let map = self.queue.get(active.map());
            !map.is_some_and(ItemQueue::is_program)
        });
        for outcome in outcomes {
            match &outcome.result {
                Ok(_) => workers.record_success(&lease.worker),
                Err(error) if error.cause == FailureCause::Failed && is_worker_at_fault => {
                    workers.record_failure(&lease.worker, now_ms);
                }
                Err(_) => {}
            }
        }
        let failures = outcomes.iter().filter(|it| it.result.is_err()).count();
        let successes = outcomes.len() - failures;
        if let Some(sample) = self.queue.measure(id, successes, failures, now_ms) {
            let (job, worker, factor) = (sample.lease.job, &sample.lease.worker, sample.slowdown);
            match sample.is_program {
                true => self.exclusions.record_slowdown(cx, job, worker, factor),
                false => workers.record_slowdown(worker, factor, now_ms),
            }
        }
    }

    /// Processes one item's result or error; returns what to record in the Raft log, if anything.
    fn record_outcome(
        &mut self,
        cx: &mut Context<'_>,
        workers: &mut WorkerTable,
        lease: &Lease,
        attempt: Attempt,
        ItemOutcome { index, result }: ItemOutcome,
    ) -> Option<ItemReport> {
        let (key, worker, now_ms) = ((lease.job, lease.demand), &lease.worker, cx.now.mono_ms);
        let report = |attempt, outcome| ItemReport {
            index,
            attempt,
            outcome,
        };
        let released = self.queue.release((lease.term, lease.number), index);
        if self.verifier.is_distrust_proposed(worker)
            || self.exclusions.get(lease.job, worker, now_ms) == Some(Exclusion::Wrong)
        {
            // Both the results and the failures of an outvoted worker are ignored.
            if released != Released::Unknown {
                self.queue.rerun(workers.shares_mut(), key, index);
            }
            return None;
        }
        let map = self.queue.get_mut(key)?;
        let state = cx.demand(key)?;
        #[cfg(evoring_injected_bugs)]
        if result.is_ok() && is_injected(InjectedBug::ResultRecordedTwice) {
            return Some(report(attempt, result));
        }
        let tries = state.map()?.tries(index)?;
        let error = match result {
            Ok(result) => {
                let (item, exclusions) = (Item { key, map, index }, &mut self.exclusions);
                let vote = Vote {
                    worker: worker.clone(),
                    result,
                };
                let Some(result) = self.verifier.check(cx, workers, exclusions, item, vote) else {
                    self.queue.rerun(workers.shares_mut(), key, index);
                    return None;
                };
                map.mark_reported(index);
                if map.is_program() {
                    exclusions.record_success(cx, lease.job, worker, map.failed_on(index));
                }
                return Some(report(attempt, Ok(result)));
            }
            Err(error) => error,
        };
        // A failure costs no attempt while another run is in flight, even if the failed lease was
        // removed before it reported (its executor exited or its worker was lost).
        if map.is_in_flight(index) && error.cause.can_retry() {
            return None;
        }
        // When the last holder fails, the current attempt has failed: a lease that was lost and
        // later recovered still carries an older attempt number.
        let attempt = match released {
            Released::Last => tries.attempt,
            Released::Unknown | Released::RunsElsewhere => attempt,
        };
        if error.cause == FailureCause::Failed && attempt == tries.attempt {
            map.record_failure(index, worker, tries.failures + 1, now_ms);
        }
        Some(report(attempt, Err(truncated_error(error))))
    }
}
