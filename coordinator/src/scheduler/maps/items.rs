//! The items of one map: their queue, retry backoff (`SCHED-7`), measured duration and batch size.

use crate::scheduler::context::LeaseId;
use crate::scheduler::timers::backoff_ms;
use evoring_protocol::work::KernelName;
use evoring_protocol::{ItemIndex, WorkerId, limits};
use std::collections::{BTreeMap, BTreeSet};

/// Target run time of the items in one lease; long enough to keep the request rate low.
const BATCH_MS: f64 = 200.0;
/// Minimum run time of a lease as a map runs out of items and its batches shrink.
const MIN_BATCH_MS: f64 = 25.0;
/// Maximum number of items in a lease.
pub const BATCH_ITEMS: usize = limits::LEASE_ITEMS;
/// Maximum number of items per lease while their duration is unknown.
const FIRST_BATCH_ITEMS: usize = 8;
/// Weight of the newest sample in the exponential moving average (EMA) of the item duration.
const EMA_WEIGHT: f64 = 0.3;
/// Item durations are clipped to this multiple of their EMA, so a straggler cannot skew it.
const OUTLIER_FACTOR: f64 = 3.0;
/// A lease expires after this multiple of its expected duration.
const TIMEOUT_FACTOR: f64 = 20.0;
/// Lower bound of a lease's timeout.
pub const MIN_TIMEOUT_MS: u64 = 60_000;
/// Upper bound of a lease's timeout, unless single items have been measured to need more.
const MAX_TIMEOUT_MS: f64 = 900_000.0;
/// Timeout of leases that run user programs: effectively none, as programs have their own limits.
const PROGRAM_TIMEOUT_MS: u64 = 1 << 40;

/// Scheduling state of the unfinished items of one map.
#[derive(Debug)]
pub struct ItemQueue {
    kernel: KernelName,
    /// Whether the items run a user program rather than a built-in kernel.
    is_program: bool,
    /// Items that are ready to be leased.
    pending: BTreeSet<ItemIndex>,
    /// Failed items that wait for a retry, ordered by the time at which their backoff ends.
    delayed: BTreeSet<(u64, ItemIndex)>,
    /// Items that have failed at least once and have no result yet.
    failed: BTreeMap<ItemIndex, FailedItem>,
    /// Leases that are running each item; no list is empty.
    holders: BTreeMap<ItemIndex, Vec<LeaseId>>,
    /// Items whose result is proposed to the Raft log but not yet applied.
    reported: BTreeSet<ItemIndex>,
    active_leases: usize,
    /// EMA of the duration of one item.
    item_ms: Option<f64>,
    /// Longest measured duration of one item.
    longest_ms: f64,
}

#[derive(Debug, Default)]
struct FailedItem {
    /// Monotonic time before which the failed item is not retried.
    not_before_ms: u64,
    /// Workers on which the item has failed.
    workers: Vec<WorkerId>,
}

/// State of an item after a lease has released it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Released {
    /// The releasing lease is unknown, or no lease was running the item.
    Unknown,
    /// The releasing lease was the only one running the item.
    Last,
    /// Another lease, such as a speculative duplicate, is still running the item.
    RunsElsewhere,
}

impl ItemQueue {
    /// Creates a map's queue of `pending` items; `item_ms` is a first estimate of their duration.
    pub fn new(
        kernel: KernelName,
        is_program: bool,
        pending: BTreeSet<ItemIndex>,
        item_ms: Option<f64>,
    ) -> Self {
        Self {
            kernel,
            is_program,
            pending,
            delayed: BTreeSet::new(),
            failed: BTreeMap::new(),
            holders: BTreeMap::new(),
            reported: BTreeSet::new(),
            active_leases: 0,
            item_ms,
            longest_ms: 0.0,
        }
    }

    pub fn kernel(&self) -> &KernelName {
        &self.kernel
    }

    pub fn is_program(&self) -> bool {
        self.is_program
    }

    pub fn pending(&self) -> &BTreeSet<ItemIndex> {
        &self.pending
    }

    pub fn active_leases(&self) -> usize {
        self.active_leases
    }

    /// Returns the estimated duration of one item.
    pub fn item_ms(&self) -> Option<f64> {
        self.item_ms
    }

    /// Returns the number of items that wait for a slot or for their retry backoff to end.
    pub fn waiting(&self) -> usize {
        self.pending.len() + self.delayed.len()
    }

    pub fn has_delayed(&self) -> bool {
        !self.delayed.is_empty()
    }

    pub fn has_failed(&self) -> bool {
        !self.failed.is_empty()
    }

    /// Returns the workers on which an unfinished item has failed.
    pub fn failed_on(&self, item: ItemIndex) -> &[WorkerId] {
        self.failed.get(&item).map_or(&[], |it| &it.workers)
    }

    /// Returns the leases that are running an item.
    pub fn holders(&self, item: ItemIndex) -> &[LeaseId] {
        self.holders.get(&item).map_or(&[], Vec::as_slice)
    }

    /// Returns all leases that are running items of this map.
    pub fn all_holders(&self) -> BTreeSet<LeaseId> {
        self.holders.values().flatten().copied().collect()
    }

    /// Returns whether an item's result is proposed to the Raft log but not yet applied.
    pub fn is_reported(&self, item: ItemIndex) -> bool {
        self.reported.contains(&item)
    }

    /// Returns whether an item is running or its result is being committed.
    pub fn is_in_flight(&self, item: ItemIndex) -> bool {
        self.holders.contains_key(&item) || self.is_reported(item)
    }

    /// Queues an item for another attempt, after its backoff if it has failed.
    pub fn retry(&mut self, item: ItemIndex, now_ms: u64) {
        match self.failed.get(&item) {
            Some(failed) if failed.not_before_ms > now_ms => {
                self.delayed.insert((failed.not_before_ms, item));
            }
            _ => self.enqueue(item),
        }
    }

    /// Makes an item available for leasing immediately, without a retry backoff.
    pub fn enqueue(&mut self, item: ItemIndex) {
        self.pending.insert(item);
    }

    /// Removes an item from the queue of items to lease and from the retry backoff queue.
    pub fn dequeue(&mut self, item: ItemIndex) {
        self.pending.remove(&item);
        if let Some(failed) = self.failed.get(&item) {
            self.delayed.remove(&(failed.not_before_ms, item));
        }
    }

    pub fn retain_pending(&mut self, keep: impl FnMut(&ItemIndex) -> bool) {
        self.pending.retain(keep);
    }

    /// Requeues failed items whose retry backoff has expired; returns whether there were any.
    pub fn expire_backoffs(&mut self, now_ms: u64) -> bool {
        let before = self.delayed.len();
        while let Some(&(until_ms, item)) = self.delayed.first()
            && until_ms <= now_ms
        {
            self.delayed.pop_first();
            self.pending.insert(item);
        }
        self.delayed.len() < before
    }

    /// Records an item's failure on a worker and restarts its backoff. `failures` includes this one.
    pub fn record_failure(
        &mut self,
        item: ItemIndex,
        worker: &WorkerId,
        failures: u32,
        now_ms: u64,
    ) {
        let failed = self.failed.entry(item).or_default();
        let was_delayed = self.delayed.remove(&(failed.not_before_ms, item));
        failed.not_before_ms = now_ms + backoff_ms(failures);
        if was_delayed {
            self.delayed.insert((failed.not_before_ms, item));
        }
        if !failed.workers.contains(worker) {
            failed.workers.push(worker.clone());
        }
    }

    /// Moves `items` from the queue to a lease. `is_new` is false if the scheduler already tracks
    /// the lease and a reconnecting worker has listed it again.
    pub fn add_lease(&mut self, lease: LeaseId, items: &BTreeSet<ItemIndex>, is_new: bool) {
        for &item in items {
            self.dequeue(item);
            let holders = self.holders.entry(item).or_default();
            if !holders.contains(&lease) {
                holders.push(lease);
            }
        }
        self.active_leases += usize::from(is_new);
    }

    /// Releases the remaining `items` of a lease that has ended, without queuing them again.
    pub fn remove_lease(&mut self, lease: LeaseId, items: &BTreeSet<ItemIndex>) {
        self.active_leases = self.active_leases.saturating_sub(1);
        for &item in items {
            self.release(lease, item);
        }
    }

    /// Records that a lease no longer runs an item, and returns whether another lease does.
    pub fn release(&mut self, lease: LeaseId, item: ItemIndex) -> Released {
        let Some(holders) = self.holders.get_mut(&item) else {
            return Released::Unknown;
        };
        holders.retain(|holder| *holder != lease);
        if !holders.is_empty() {
            return Released::RunsElsewhere;
        }
        self.holders.remove(&item);
        Released::Last
    }

    /// Dequeues an item because its result is being proposed to the Raft log.
    pub fn mark_reported(&mut self, item: ItemIndex) {
        self.reported.insert(item);
        self.dequeue(item);
    }

    /// Removes an item that needs no further attempt, and returns the leases still running it.
    pub fn complete(&mut self, item: ItemIndex) -> Vec<LeaseId> {
        self.reported.remove(&item);
        self.dequeue(item);
        self.failed.remove(&item);
        self.holders.remove(&item).unwrap_or_default()
    }

    /// Adds a sample of the item duration and returns the updated estimate.
    pub fn record_duration(&mut self, sample_ms: f64) -> f64 {
        self.longest_ms = self.longest_ms.max(sample_ms);
        let updated = self.item_ms.map_or(sample_ms, |old| {
            old + EMA_WEIGHT * (sample_ms.min(OUTLIER_FACTOR * old) - old)
        });
        self.item_ms = Some(updated);
        updated
    }

    /// Returns the time that a lease of `items` items may take before it expires.
    pub fn timeout_ms(&self, items: usize) -> u64 {
        if self.is_program {
            return PROGRAM_TIMEOUT_MS;
        }
        let max_ms = MAX_TIMEOUT_MS.max(TIMEOUT_FACTOR * self.longest_ms);
        let timeout_ms = self.item_ms.map_or(max_ms, |item_ms| {
            (TIMEOUT_FACTOR * item_ms * items as f64).clamp(MIN_TIMEOUT_MS as f64, max_ms)
        });
        timeout_ms as u64
    }

    /// Returns the number of items to put in this map's next lease.
    pub fn next_batch_size(&self, idle_slots: usize, is_verified: bool) -> usize {
        let is_long = self.item_ms.is_none_or(|ms| ms >= MIN_BATCH_MS);
        // A program may run for hours and would block the rest of its batch. Large results of a
        // batch also share one blob, so verification would see equal results as different.
        if self.is_program && (is_long || is_verified) {
            return 1;
        }
        let slots = idle_slots + self.active_leases;
        batch_size(self.pending.len(), slots, self.item_ms).min(BATCH_ITEMS)
    }
}

/// Returns the number of items per lease: [`BATCH_MS`] of work while items are plentiful, shrinking
/// to an equal part per slot as they run out.
fn batch_size(pending: usize, slots: usize, item_ms: Option<f64>) -> usize {
    let slots = slots.max(1);
    let equal = pending.div_ceil(slots).max(1);
    let Some(item_ms) = item_ms.map(|ms| ms.max(0.001)) else {
        return pending.div_ceil(8 * slots).clamp(1, FIRST_BATCH_ITEMS);
    };
    let items = |ms: f64| (ms / item_ms).ceil().clamp(1.0, BATCH_ITEMS as f64) as usize;
    if equal <= items(2.0 * MIN_BATCH_MS) {
        return equal;
    }
    let shrinking = pending.div_ceil(2 * slots);
    shrinking.clamp(items(MIN_BATCH_MS), items(BATCH_MS))
}

#[cfg(test)]
mod tests {
    use super::*;

    // Claim: batches hold about 200 ms of work while there is plenty, shrink towards the end,
    // never below 25 ms of work unless nothing more is left, and are never empty.
    // Method: walk a map of 1,000 items of 10 ms over 4 slots, then extremes.
    #[test]
    fn batches_shrink_towards_the_end() {
        assert_eq!(batch_size(1_000, 4, Some(10.0)), 20);
        assert_eq!(batch_size(100, 4, Some(10.0)), 13);
        assert_eq!(batch_size(16, 4, Some(10.0)), 4);
        assert_eq!(batch_size(1, 4, Some(10.0)), 1);
        assert_eq!(batch_size(32, 2, None), 2);
        assert_eq!(batch_size(1_000_000, 1, None), FIRST_BATCH_ITEMS);
        assert_eq!(batch_size(50, 2, Some(5_000.0)), 1);
        assert_eq!(batch_size(1_000_000, 1, Some(0.0)), BATCH_ITEMS);
        assert_eq!(batch_size(1, 0, Some(f64::INFINITY)), 1);
    }
}
