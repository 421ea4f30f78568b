//! Estimates when waiting work can start, assuming that running work keeps its throughput, that the
//! queue order holds, and that no worker or job arrives or leaves.

use super::context::{Context, DemandKey};
use super::gangs::GangTable;
use super::maps::MapQueue;
use super::shares::Queue;
use super::table::{SlotState, WorkerTable};

/// Maximum number of queued gangs, and of queued maps, examined for a start-time estimate.
const MAX_DEMANDS: usize = 1_000;

/// Estimates the milliseconds until a queued map or gang can have `needed` slots; `None` if that
/// depends on work of unknown duration.
pub fn starts_in_ms(
    cx: &Context<'_>,
    workers: &WorkerTable,
    maps: &MapQueue,
    gangs: &GangTable,
    key: DemandKey,
    needed: u32,
) -> Option<f64> {
    let usable = workers.connected().map(|(_, worker)| worker);
    let usable = usable.filter(|it| cx.suits(key.0, &it.numerics) && it.is_schedulable());
    let slots = usable.flat_map(|worker| &worker.slots);
    let mut free_in: Vec<f64> = slots
        .map(|slot| free_in_ms(maps, gangs, &slot.state, cx.now.mono_ms).unwrap_or(f64::INFINITY))
        .collect();
    free_in.sort_by(f64::total_cmp);
    let shares = workers.shares();
    let own = shares.position(key.0, needed);
    let is_ahead = |other: &DemandKey| *other != key && shares.position(other.0, 1).is_before(&own);
    let ahead = |queue| shares.in_order(queue).take(MAX_DEMANDS).filter(is_ahead);
    // The duration of a gang that has not started is unknown, so its slots are never freed.
    for other in ahead(Queue::Gangs) {
        let taken = cx.gang(other).map_or(0, |gang| gang.min as usize);
        free_in.drain(..taken.min(free_in.len()));
    }
    for other in ahead(Queue::Maps) {
        let map = maps.get(other)?;
        spread(&mut free_in, map.waiting() as f64 * map.item_ms()?);
    }
    let last = (needed as usize).checked_sub(1)?;
    free_in.get(last).copied().filter(|ms| ms.is_finite())
}

/// Returns the milliseconds until a slot becomes free, if known.
fn free_in_ms(maps: &MapQueue, gangs: &GangTable, state: &SlotState, now_ms: u64) -> Option<f64> {
    match state {
        SlotState::Idle => Some(0.0),
        SlotState::Restarting { until_ms, .. } => Some(until_ms.saturating_sub(now_ms) as f64),
        SlotState::Lease(_, term, number) => {
            let lease = maps.leases().get((*term, *number))?;
            let item_ms = maps.get(lease.map())?.item_ms()?;
            let elapsed_ms = now_ms.saturating_sub(lease.measured_ms?) as f64;
            Some((lease.open.len() as f64 * item_ms - elapsed_ms).max(0.0))
        }
        SlotState::Rank(held) => gangs.get((held.job, held.demand))?.remaining_ms(now_ms),
        SlotState::Promised(..) => None,
    }
}

/// Distributes work over slots that become free at the given ascending times, so that all slots
/// involved finish together.
fn spread(free_in: &mut [f64], work_ms: f64) {
    let mut sum = 0.0;
    for taken in 1..=free_in.len() {
        sum += free_in[taken - 1];
        let end = (work_ms + sum) / taken as f64;
        if free_in.get(taken).is_none_or(|next| end <= *next) {
            free_in[..taken].fill(end);
            return;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Start-time estimates spread work over the slots that become free first, so that they finish
    /// together; a slot that never becomes free gets none.
    #[test]
    fn work_is_spread() {
        let mut free_in = [0.0, 10.0, 50.0, f64::INFINITY];
        spread(&mut free_in, 30.0);
        assert_eq!(free_in, [20.0, 20.0, 50.0, f64::INFINITY]);
        spread(&mut free_in, 90.0);
        assert_eq!(free_in, [60.0, 60.0, 60.0, f64::INFINITY]);
        spread(&mut [], 1.0);
    }
}
