//! Chooses the slot and the items for a map's next lease.

use super::exclusions::Exclusions;
use super::items::{BATCH_ITEMS, ItemQueue};
use super::verification::MapVotes;
use crate::scheduler::context::SlotId;
use crate::scheduler::reasons::Exclusion;
use crate::scheduler::reservations::Reservations;
use crate::scheduler::table::WorkerTable;
use crate::state::MapState;
use evoring_protocol::numerics::NumericsClass;
use evoring_protocol::{ItemIndex, JobId, WorkerId, limits};

/// Maximum bytes of a lease's items; leaves room in the message for the kernel's arguments.
const BATCH_BYTES: usize = limits::WORKER_COMMAND_BYTES / 2;
/// Number of queued items examined to fill one lease, since some may need a different worker.
const SCAN_ITEMS: usize = 4 * BATCH_ITEMS;

/// Chooses the slots and items for a map's next lease, given the current constraints.
#[derive(Clone, Copy)]
pub struct Selector<'a> {
    pub job: JobId,
    pub class: &'a NumericsClass,
    pub items: &'a ItemQueue,
    pub votes: Option<&'a MapVotes>,
    pub exclusions: &'a Exclusions,
    pub workers: &'a WorkerTable,
    pub reservations: &'a Reservations,
}

/// Items selected for a lease.
#[derive(Default)]
pub struct Batch {
    pub items: Vec<ItemIndex>,
    /// Queued items that already have a result and must be dequeued instead of leased.
    pub finished: Vec<ItemIndex>,
}

impl<'a> Selector<'a> {
    /// Returns the idle slots that can run a map's items, except reserved and excluded ones.
    pub fn usable_slots(&self) -> impl Iterator<Item = &'a SlotId> {
        let (workers, kernel) = (self.workers, self.items.kernel());
        let slots = workers.idle(self.class).flat_map(move |(host, slots)| {
            let unreserved = slots.len().saturating_sub(self.reserved_on(host));
            // Gangs take slots from the front.
            slots.iter().rev().take(unreserved)
        });
        let excluded = self.excluded_workers();
        slots.filter(move |(worker, _)| !excluded.contains(worker) && workers.runs(worker, kernel))
    }

    /// Returns whether some items have failed or await verification, and so avoid certain workers.
    pub fn has_anti_affinity(&self) -> bool {
        self.items.has_failed() || self.votes.is_some_and(MapVotes::is_waiting)
    }

    /// Returns whether an item should wait for another worker, because `worker` has already failed
    /// it or returned a result that is being verified (`SCHED-7`).
    pub fn avoids(&self, item: ItemIndex, worker: &WorkerId) -> bool {
        let voters = self.votes.into_iter().flat_map(|votes| votes.voters(item));
        let tried = self.items.failed_on(item).iter().chain(voters);
        let tried: Vec<WorkerId> = tried.cloned().collect();
        tried.contains(worker) && self.has_alternative(&tried)
    }

    /// Selects the queued items for a worker's next lease.
    pub fn next_batch(&self, map: &MapState, worker: &WorkerId) -> Batch {
        let idle = self.unreserved_count();
        let count = self.items.next_batch_size(idle, self.votes.is_some());
        let (mut batch, mut bytes) = (Batch::default(), 0);
        for &item in self.items.pending().iter().take(SCAN_ITEMS) {
            let size = map.items.get(item.0 as usize).map_or(0, Vec::len);
            if batch.items.len() >= count || !batch.items.is_empty() && bytes + size > BATCH_BYTES {
                break;
            }
            if map.attempt(item).is_none() {
                batch.finished.push(item);
            } else if !self.avoids(item, worker) {
                bytes += size;
                batch.items.push(item);
            }
        }
        batch
    }

    fn reserved_on(&self, host: &str) -> usize {
        let shares = self.workers.shares();
        self.reservations.withheld_from(host, self.job, shares)
    }

    fn unreserved_count(&self) -> usize {
        let withheld = |host: &String| {
            let idle = self.workers.idle_on(self.class, host);
            idle.min(self.reserved_on(host))
        };
        self.workers.idle_of(self.class) - self.reservations.hosts().map(withheld).sum::<usize>()
    }

    fn has_alternative(&self, except: &[WorkerId]) -> bool {
        let needs = (self.class, self.items.kernel());
        self.exclusions
            .has_alternative(self.workers, self.job, needs, except)
    }

    /// Returns the slow or faulty workers that must not get any of this map's items right now.
    fn excluded_workers(&self) -> Vec<WorkerId> {
        let now_ms = self.workers.now_ms();
        let excluded = self.exclusions.of_job(self.job, now_ms);
        let mut excluded: Vec<WorkerId> = excluded.map(|(name, _)| name.clone()).collect();
        if excluded.is_empty() {
            return excluded;
        }
        let has_others = self.has_alternative(&excluded);
        excluded.retain(|name| match self.exclusions.get(self.job, name, now_ms) {
            Some(Exclusion::Wrong) => true,
            // A straggler still helps while the others have enough work to outlast one of its items.
            Some(Exclusion::Straggler(factor)) => {
                let leases = self.items.active_leases().max(1) as f64;
                let is_near_end = self.items.pending().len() as f64 <= factor * leases;
                has_others && is_near_end && !self.has_anti_affinity()
            }
            Some(Exclusion::Fails) | None => has_others,
        });
        excluded
    }
}
