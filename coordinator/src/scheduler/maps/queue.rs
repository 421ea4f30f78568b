//! Moves items between the queues of their maps and the leases that run them.

use super::items::{ItemQueue, Released};
use super::leases::{ActiveLease, LeaseTable};
use crate::scheduler::context::{Context, DemandKey, LeaseId, SlotId, demands_of};
use crate::scheduler::shares::{FairShares, Queue};
use crate::scheduler::table::{SlotState, WorkerTable};
use crate::state::{Command, ItemReport, MapState};
use evoring_protocol::event::EventKind;
#[cfg(evoring_injected_bugs)]
use evoring_protocol::injected_bugs::{InjectedBug, is_injected};
use evoring_protocol::work::{FailureCause, KernelName, Lease, WorkError};
use evoring_protocol::worker::WorkerCommand;
use evoring_protocol::{ItemIndex, JobId, Term, WorkerId};
use std::collections::{BTreeMap, BTreeSet};

/// Length to which the error of a lost lease is truncated for all items but the first. Repeating an
/// executor's last output for thousands of items would make a log entry of several megabytes.
const REPEATED_REASON_BYTES: usize = 200;

/// The item queues of all active maps and their leases, kept consistent with each other and with
/// the slot states.
#[derive(Debug)]
pub struct MapQueue {
    maps: BTreeMap<DemandKey, ItemQueue>,
    leases: LeaseTable,
    /// Maps with failed items that are waiting out a retry backoff.
    in_backoff: BTreeSet<DemandKey>,
    /// Latest item duration by job and kernel; the initial estimate for the job's next map.
    item_ms: BTreeMap<JobId, BTreeMap<KernelName, f64>>,
}

/// Speed of a worker's reported items relative to the average of their map.
pub struct SpeedSample<'a> {
    pub lease: &'a ActiveLease,
    pub is_program: bool,
    /// Measured duration per item divided by the average for the same map.
    pub slowdown: f64,
}

impl MapQueue {
    pub fn new(term: Term) -> Self {
        Self {
            maps: BTreeMap::new(),
            leases: LeaseTable::new(term),
            in_backoff: BTreeSet::new(),
            item_ms: BTreeMap::new(),
        }
    }

    pub fn get(&self, key: DemandKey) -> Option<&ItemQueue> {
        self.maps.get(&key)
    }

    pub fn get_mut(&mut self, key: DemandKey) -> Option<&mut ItemQueue> {
        self.maps.get_mut(&key)
    }

    pub fn of_job(&self, job: JobId) -> impl Iterator<Item = (&DemandKey, &ItemQueue)> {
        self.maps.range(demands_of(job))
    }

    /// Returns the job of each map with items that wait for a slot or a retry.
    pub fn waiting_jobs(&self) -> impl Iterator<Item = JobId> {
        let waiting = self.maps.iter().filter(|(_, map)| map.waiting() > 0);
        waiting.map(|(key, _)| key.0)
    }

    pub fn leases(&self) -> &LeaseTable {
        &self.leases
    }

    /// Returns the latest item duration of every job and kernel.
    #[cfg(test)]
    pub fn item_durations_ms(&self) -> Vec<f64> {
        self.item_ms
            .values()
            .flat_map(BTreeMap::values)
            .copied()
            .collect()
    }

    /// Starts scheduling a map, queuing all its unfinished items.
    pub fn insert(&mut self, shares: &mut FairShares, key: DemandKey, map: &MapState) {
        let kernel = map.call.kernel.clone();
        let item_ms = self.item_ms.get(&key.0).and_then(|it| it.get(&kernel));
        let is_program = map.call.runs_user_code;
        let pending = map.open_items().collect();
        let items = ItemQueue::new(kernel, is_program, pending, item_ms.copied());
        self.maps.insert(key, items);
        shares.enqueue(Queue::Maps, key, 1);
    }

    /// Stops scheduling a map and cancels the leases that run its items.
    pub fn remove(&mut self, cx: &mut Context<'_>, workers: &mut WorkerTable, key: DemandKey) {
        let holders = self.get(key).map(ItemQueue::all_holders);
        for id in holders.unwrap_or_default() {
            self.cancel_lease(cx, workers, id);
        }
        self.maps.remove(&key);
        workers.shares_mut().dequeue(Queue::Maps, key);
    }

    pub fn remove_job(&mut self, job: JobId) {
        self.item_ms.remove(&job);
    }

    /// Queues items that the replicated state has added or scheduled for another attempt.
    pub fn retry(
        &mut self,
        shares: &mut FairShares,
        key: DemandKey,
        items: &[ItemIndex],
        now_ms: u64,
    ) {
        let Some(map) = self.maps.get_mut(&key) else {
            return;
        };
        for &item in items {
            // A lost worker may return with the result before its loss is committed.
            if !map.is_in_flight(item) {
                map.retry(item, now_ms);
            }
        }
        if map.has_delayed() {
            self.in_backoff.insert(key);
        }
        shares.enqueue(Queue::Maps, key, 1);
    }

    /// Queues an item again without counting an attempt, unless another lease is running it.
    pub fn rerun(&mut self, shares: &mut FairShares, key: DemandKey, item: ItemIndex) {
        if let Some(map) = self.maps.get_mut(&key)
            && map.holders(item).is_empty()
        {
            map.enqueue(item);
            shares.enqueue(Queue::Maps, key, 1);
        }
    }

    /// Requeues the failed items of all maps whose retry backoff has expired.
    pub fn expire_backoffs(&mut self, shares: &mut FairShares, now_ms: u64) {
        self.in_backoff.retain(|&key| {
            let Some(map) = self.maps.get_mut(&key) else {
                return false;
            };
            if map.expire_backoffs(now_ms) {
                shares.enqueue(Queue::Maps, key, 1);
            }
            map.has_delayed()
        });
    }

    /// Dequeues a job's items that hit the result cache once its numerics class was chosen.
    pub fn drop_cached(&mut self, cx: &Context<'_>, job: JobId) {
        for (key, items) in self.maps.range_mut(demands_of(job)) {
            if let Some(map) = cx.map(*key) {
                items.retain_pending(|&item| map.attempt(item).is_some());
            }
        }
    }

    /// Removes items whose results are committed, and stops leases that have no other items left.
    pub fn complete(
        &mut self,
        cx: &mut Context<'_>,
        workers: &mut WorkerTable,
        key: DemandKey,
        items: &[ItemIndex],
    ) {
        let Some(map) = self.maps.get_mut(&key) else {
            return;
        };
        let mut finished = BTreeSet::new();
        for &item in items {
            for id in map.complete(item) {
                let lease = self.leases.close_item(id, item);
                if lease.is_some_and(|lease| lease.open.is_empty()) {
                    finished.insert(id);
                }
            }
        }
        for id in finished {
            self.cancel_lease(cx, workers, id);
        }
    }

    /// Removes canceled items and stops the leases running them; their other items are retried.
    pub fn abandon(
        &mut self,
        cx: &mut Context<'_>,
        workers: &mut WorkerTable,
        key: DemandKey,
        items: &[ItemIndex],
    ) {
        let Some(map) = self.maps.get(&key) else {
            return;
        };
        let holders = items.iter().flat_map(|item| map.holders(*item));
        let holders: BTreeSet<LeaseId> = holders.copied().collect();
        self.complete(cx, workers, key, items);
        for id in holders {
            self.revoke(cx, workers, id, "another item of its batch was abandoned");
        }
    }

    /// Leases `items` to a slot and returns whether that succeeded. `original` is the straggler
    /// that a speculative lease duplicates.
    pub fn grant(
        &mut self,
        cx: &mut Context<'_>,
        workers: &mut WorkerTable,
        key: DemandKey,
        items: &[ItemIndex],
        slot: SlotId,
        original: Option<LeaseId>,
    ) -> bool {
        let (Some(connection), Some(state), Some(map)) =
            (workers.connection(&slot.0), cx.demand(key), self.get(key))
        else {
            return false;
        };
        let timeout_ms = map.timeout_ms(items.len());
        let Some((lease, active)) = self.leases.issue(cx, key, items, slot, timeout_ms) else {
            return false;
        };
        let (job, demand) = key;
        let slot_state = SlotState::Lease(job, lease.term, lease.number);
        workers.set(&lease.worker, lease.slot, slot_state);
        let active = ActiveLease { original, ..active };
        self.track((lease.term, lease.number), active, true);
        let granted = lease.items.iter().map(|item| (item.index, item.attempt));
        cx.event(EventKind::LeaseGranted {
            job,
            demand,
            stage: state.stage.clone(),
            worker: lease.worker.clone(),
            slot: lease.slot,
            items: granted.collect(),
            is_speculative: original.is_some(),
        });
        let payloads = state.map().map_or(&[][..], |map| &map.items);
        let items = lease.items.iter();
        let items = items.filter_map(|item| payloads.get(item.index.0 as usize).cloned());
        let command = WorkerCommand::Grant {
            items: items.collect(),
            assignment: state.assignment(job, demand),
            lease,
        };
        cx.send(connection, command);
        true
    }

    /// Resumes tracking a reconnecting worker's lease; returns its number of unfinished items.
    pub fn recover(&mut self, cx: &Context<'_>, workers: &mut WorkerTable, lease: &Lease) -> u32 {
        let Some(map) = cx.map((lease.job, lease.demand)) else {
            return 0;
        };
        let items = lease.items.iter().map(|item| item.index);
        let open: BTreeSet<_> = items.filter(|&item| map.attempt(item).is_some()).collect();
        let count = open.len() as u32;
        let id = (lease.term, lease.number);
        let is_new = self.leases.get(id).is_none();
        self.track(id, ActiveLease::recovered(lease, open, cx.now), is_new);
        // SCHED-2: only the first lease listed for a slot is running; the others have results
        // in transit.
        let slot = workers.slot(&lease.worker, lease.slot);
        if slot.is_some_and(|slot| slot.state == SlotState::Idle) {
            let slot_state = SlotState::Lease(lease.job, lease.term, lease.number);
            workers.set(&lease.worker, lease.slot, slot_state);
        }
        count
    }

    fn track(&mut self, id: LeaseId, lease: ActiveLease, is_new: bool) {
        if let Some(map) = self.maps.get_mut(&lease.map()) {
            map.add_lease(id, &lease.open, is_new);
        }
        self.leases.insert(id, lease);
    }

    /// Removes a lease and frees its slot.
    fn untrack(&mut self, workers: &mut WorkerTable, id: LeaseId) -> Option<ActiveLease> {
        let lease = self.leases.remove(id)?;
        if let Some(map) = self.maps.get_mut(&lease.map()) {
            map.remove_lease(id, &lease.open);
        }
        let slot_state = SlotState::Lease(lease.job, id.0, id.1);
        workers.free(&lease.worker, lease.slot, &slot_state);
        Some(lease)
    }

    /// Removes an item from its lease because the worker has reported its outcome.
    pub fn release(&mut self, id: LeaseId, item: ItemIndex) -> Released {
        let lease = self.leases.close_item(id, item);
        let map = lease.and_then(|lease| self.maps.get_mut(&lease.map()));
        map.map_or(Released::Unknown, |map| map.release(id, item))
    }

    /// Extends a lease's deadline after a worker's report, or ends it if no items remain.
    pub fn renew_or_finish(&mut self, workers: &mut WorkerTable, id: LeaseId, now_ms: u64) {
        let Some(lease) = self.leases.get(id) else {
            return;
        };
        if lease.open.is_empty() {
            self.untrack(workers, id);
        } else if let Some(map) = self.maps.get(&lease.map()) {
            let timeout_ms = map.timeout_ms(lease.open.len());
            self.leases.extend(id, now_ms + timeout_ms);
        }
    }

    /// Updates a map's estimated item duration from a worker's report. Reports with failures are
    /// ignored, because the elapsed time cannot be attributed to the successful items.
    pub fn measure(
        &mut self,
        id: LeaseId,
        successes: usize,
        failures: usize,
        now_ms: u64,
    ) -> Option<SpeedSample<'_>> {
        let (lease, elapsed_ms) = self.leases.record_report(id, now_ms)?;
        let map = self.maps.get_mut(&lease.map())?;
        if successes == 0 || failures > 0 {
            return None;
        }
        let sample_ms = (elapsed_ms as f64 / successes as f64).max(0.001);
        let expected_ms = map.item_ms();
        let updated_ms = map.record_duration(sample_ms);
        let of_job = self.item_ms.entry(lease.job).or_default();
        of_job.insert(map.kernel().clone(), updated_ms);
        Some(SpeedSample {
            lease,
            is_program: map.is_program(),
            slowdown: sample_ms / expected_ms?,
        })
    }

    fn send_stop(&self, cx: &mut Context<'_>, workers: &WorkerTable, id: LeaseId) {
        let lease = self.leases.get(id);
        if let Some(connection) = lease.and_then(|lease| workers.connection(&lease.worker)) {
            let (term, number) = id;
            cx.send(connection, WorkerCommand::StopLease { term, number });
        }
    }

    /// Stops a lease whose items are no longer needed.
    fn cancel_lease(&mut self, cx: &mut Context<'_>, workers: &mut WorkerTable, id: LeaseId) {
        self.send_stop(cx, workers, id);
        self.untrack(workers, id);
    }

    /// Stops a lease and retries its items.
    pub fn revoke(
        &mut self,
        cx: &mut Context<'_>,
        workers: &mut WorkerTable,
        id: LeaseId,
        reason: &str,
    ) {
        self.send_stop(cx, workers, id);
        self.fail_lease(cx, workers, id, reason, FailureCause::Lost);
    }

    /// Revokes the leases that have timed out.
    pub fn expire_leases(&mut self, cx: &mut Context<'_>, workers: &mut WorkerTable) {
        let now_ms = cx.now.mono_ms;
        for id in self.leases.select(|lease| lease.expires_ms <= now_ms) {
            if let Some(lease) = self.leases.get(id) {
                let (worker, age_ms) = (&lease.worker, now_ms.saturating_sub(lease.granted_ms));
                let reason = format!("the lease of worker {worker} expired after {age_ms} ms");
                self.revoke(cx, workers, id, &reason);
            }
        }
    }

    /// Returns the number of unreported items that are leased to a worker.
    pub fn items_held_by(&self, worker: &WorkerId) -> u32 {
        let held = self.leases.iter().filter(|(_, it)| it.worker == *worker);
        held.map(|(_, lease)| lease.open.len() as u32).sum()
    }

    /// Fails all leases of a worker, except those listed in `kept`.
    pub fn fail_leases_of(
        &mut self,
        cx: &mut Context<'_>,
        workers: &mut WorkerTable,
        worker: &WorkerId,
        kept: &[Lease],
        reason: &str,
    ) {
        let kept: BTreeSet<LeaseId> = kept.iter().map(|it| (it.term, it.number)).collect();
        for id in self.leases.select(|lease| lease.worker == *worker) {
            if !kept.contains(&id) {
                self.fail_lease(cx, workers, id, reason, FailureCause::Lost);
            }
        }
    }

    /// Ends a lease that will return no more results, and records a failed attempt for each item
    /// not running elsewhere. `cause` applies to the running item; the rest count as lost.
    pub fn fail_lease(
        &mut self,
        cx: &mut Context<'_>,
        workers: &mut WorkerTable,
        id: LeaseId,
        reason: &str,
        cause: FailureCause,
    ) {
        let Some(lease) = self.untrack(workers, id) else {
            return;
        };
        #[cfg(evoring_injected_bugs)]
        if is_injected(InjectedBug::LostItemsNotReassigned) {
            return;
        }
        let Some((items, map)) = self.maps.get_mut(&lease.map()).zip(cx.map(lease.map())) else {
            return;
        };
        let mut outcomes = Vec::new();
        let causes = std::iter::once(cause).chain(std::iter::repeat(FailureCause::Lost));
        for (&index, cause) in lease.open.iter().zip(causes) {
            let Some(tries) = map.tries(index).filter(|_| !items.is_in_flight(index)) else {
                continue;
            };
            if cause == FailureCause::Failed {
                items.record_failure(index, &lease.worker, tries.failures + 1, cx.now.mono_ms);
            }
            let message = match outcomes.is_empty() {
                true => reason.to_owned(),
                false => reason[..reason.floor_char_boundary(REPEATED_REASON_BYTES)].to_owned(),
            };
            outcomes.push(ItemReport {
                index,
                attempt: tries.attempt,
                outcome: Err(WorkError { message, cause }),
            });
        }
        if !outcomes.is_empty() {
            cx.propose(Command::RecordItems {
                job: lease.job,
                demand: lease.demand,
                outcomes,
            });
        }
    }
}
