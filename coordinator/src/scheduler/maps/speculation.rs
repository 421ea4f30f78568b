//! Policy for speculative execution: straggling leases are duplicated on otherwise idle slots, and
//! the first result is used.

use super::items::ItemQueue;
use super::leases::ActiveLease;
use super::queue::MapQueue;
use crate::scheduler::context::{Context, LeaseId};
use evoring_protocol::ItemIndex;

/// A lease is a straggler after this multiple of its expected duration; items of one map rarely
/// vary by more.
const STRAGGLER_FACTOR: f64 = 1.75;
/// Minimum run time of a lease before its items are speculatively run on another slot.
const MIN_AGE_MS: f64 = 500.0;
/// Run time after which a lease with no duration estimate counts as a straggler.
const UNKNOWN_DURATION_MS: f64 = 60_000.0;
/// Maximum number of concurrent runs of an item. The first duplicate may straggle as well.
const MAX_RUNS: usize = 3;

/// Returns the slow leases that have no speculative duplicate yet, oldest first.
pub fn stragglers(cx: &Context<'_>, queue: &MapQueue) -> Vec<LeaseId> {
    let leases = queue.leases().iter();
    let slow = leases.filter(|(_, it)| it.duplicate.is_none() && is_straggler(cx, queue, it));
    let mut slow: Vec<_> = slow.map(|(id, lease)| (lease.granted_ms, id)).collect();
    slow.sort_unstable();
    slow.into_iter().map(|(_, id)| id).collect()
}

/// Returns the items of a slow lease that lack a result and may get another concurrent run.
pub fn items_to_duplicate(lease: &ActiveLease, map: &ItemQueue) -> Vec<ItemIndex> {
    let is_wanted =
        |item: &ItemIndex| !map.is_reported(*item) && map.holders(*item).len() < MAX_RUNS;
    lease.open.iter().copied().filter(is_wanted).collect()
}

fn is_straggler(cx: &Context<'_>, queue: &MapQueue, lease: &ActiveLease) -> bool {
    let elapsed_ms = cx.now.mono_ms.saturating_sub(lease.granted_ms) as f64;
    if elapsed_ms <= MIN_AGE_MS {
        return false;
    }
    let map = queue.get(lease.map());
    let item_ms = map.and_then(ItemQueue::item_ms);
    // Programs must opt in: they may have side effects, and may legitimately run for hours.
    let opted_in = || {
        cx.state
            .jobs()
            .get(&lease.job)
            .is_some_and(|job| job.policy.speculate)
    };
    if map.is_some_and(ItemQueue::is_program) && !(item_ms.is_some() && opted_in()) {
        return false;
    }
    let limit_ms = item_ms.map_or(UNKNOWN_DURATION_MS, |item_ms| {
        STRAGGLER_FACTOR * item_ms * lease.items as f64
    });
    elapsed_ms > limit_ms
}
