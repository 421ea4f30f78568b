//! Slow leases are run again where slots have nothing else to do, so that nobody waits for the slowest: the first result
//! counts.

use super::maps::Running;
use super::{Context, Scheduler};
use evoring_protocol::{ItemIndex, Term};

/// A lease is run again once it takes this many times as long as expected: few evaluations of one kind differ by more …
const SLOW: f64 = 1.75;
/// … and at least this long; a lease of unknown time, this long.
const SLOW_MS: f64 = 500.0;
const SLOW_UNKNOWN_MS: f64 = 60_000.0;
/// Runs of one item at once: of some that are slow by chance, the second is slow, too.
const RUNS: usize = 3;

impl Scheduler {
    /// Runs slow leases again on slots that have nothing else to do.
    pub(super) fn place_copies(&mut self, context: Context<'_>) {
        if self.workers.idle_count() == 0 {
            return;
        }
        let leases = self.leases.iter();
        let slow =
            leases.filter(|(_, lease)| lease.copied_as.is_none() && self.is_slow(context, lease));
        let mut slow: Vec<(u64, (Term, u64))> =
            slow.map(|(&key, lease)| (lease.granted_ms, key)).collect();
        slow.sort_unstable();
        for (_, key) in slow {
            let Some(running) = self.leases.get(&key) else {
                continue;
            };
            let (map_key, own) = ((running.job, running.demand), running.worker.clone());
            let Some(map) = self.maps.get(&map_key) else {
                continue;
            };
            let runs = |item: &ItemIndex| map.holders.get(item).map_or(0, Vec::len);
            // The result of an earlier copy may be on its way into the log.
            let open = running.open.difference(&map.reported).copied();
            let items: Vec<ItemIndex> = open.filter(|item| runs(item) < RUNS).collect();
            let kernel = map.kernel.clone();
            let Some(class) = self
                .class_of(context, map_key.0, &kernel)
                .filter(|_| !items.is_empty())
            else {
                continue;
            };
            let Some(map) = self.maps.get(&map_key) else {
                continue;
            };
            let slots = || self.usable_slots(map_key, &class, &kernel);
            // Another worker if there is one: what slows this one down would slow the copy too.
            let place = slots()
                .find(|(worker, _)| {
                    let answered =
                        |item: &ItemIndex| self.keeps_away(map_key.0, map, *item, worker, &class);
                    *worker != own && !items.iter().any(answered)
                })
                .or_else(|| slots().next());
            if let Some(place) = place.cloned() {
                self.grant(context, map_key, items, place, Some(key));
            }
        }
    }

    fn is_slow(&self, context: Context<'_>, lease: &Running) -> bool {
        let elapsed_ms = context.now.mono_ms.saturating_sub(lease.granted_ms) as f64;
        if elapsed_ms <= SLOW_MS {
            return false;
        }
        let map = self.maps.get(&(lease.job, lease.demand));
        let item_ms = map.and_then(|map| map.item_ms);
        // A program may write to something that two runs of it would spoil, and may well take hours.
        let speculates = || {
            context
                .state
                .jobs()
                .get(&lease.job)
                .is_some_and(|job| job.policy.speculate)
        };
        if map.is_some_and(|map| map.is_program) && !(item_ms.is_some() && speculates()) {
            return false;
        }
        let limit_ms = item_ms.map_or(SLOW_UNKNOWN_MS, |item_ms| {
            SLOW * item_ms * lease.items as f64
        });
        elapsed_ms > limit_ms
    }
}
