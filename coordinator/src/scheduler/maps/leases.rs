//! Tracks active leases: batches of items that a worker's slot may run until a deadline.

use super::items::MIN_TIMEOUT_MS;
use super::mac;
use crate::scheduler::context::{Context, DemandKey, LeaseId, SlotId};
use crate::scheduler::events::Now;
use evoring_protocol::work::{Lease, LeasedItem};
use evoring_protocol::{DemandId, ItemIndex, JobId, SlotIndex, Term, WorkerId};
use std::collections::{BTreeMap, BTreeSet};

/// A lease's timeout doubles with each earlier attempt, at most this many times, so that items
/// which outlast the estimate eventually complete.
const MAX_TIMEOUT_DOUBLINGS: u32 = 8;

/// A lease that a slot is running. All times are monotonic.
#[derive(Debug)]
pub struct ActiveLease {
    pub job: JobId,
    pub demand: DemandId,
    pub worker: WorkerId,
    pub slot: SlotIndex,
    /// Items of the lease for which the worker has not yet reported an outcome.
    pub open: BTreeSet<ItemIndex>,
    /// Number of items that the lease started with.
    pub items: usize,
    pub granted_ms: u64,
    /// Time at which the lease was granted or last reported on; `None` for a lease of an earlier
    /// leader until its first report.
    pub measured_ms: Option<u64>,
    pub expires_ms: u64,
    /// Slow lease whose items this one runs again, if this is a speculative duplicate.
    pub original: Option<LeaseId>,
    /// Speculative lease that also runs this lease's items, because this one is slow.
    pub duplicate: Option<LeaseId>,
}

impl ActiveLease {
    fn new(lease: &Lease, open: BTreeSet<ItemIndex>, now_ms: u64, timeout_ms: u64) -> Self {
        Self {
            job: lease.job,
            demand: lease.demand,
            worker: lease.worker.clone(),
            slot: lease.slot,
            items: open.len(),
            open,
            granted_ms: now_ms,
            measured_ms: Some(now_ms),
            expires_ms: now_ms + timeout_ms,
            original: None,
            duplicate: None,
        }
    }

    /// Creates the record of a lease that a reconnecting worker is still running.
    pub fn recovered(lease: &Lease, open: BTreeSet<ItemIndex>, now: Now) -> Self {
        let left_ms = lease.expiry_ms.saturating_sub(now.wall_ms);
        Self {
            measured_ms: None,
            ..Self::new(lease, open, now.mono_ms, left_ms.max(MIN_TIMEOUT_MS))
        }
    }

    /// Returns the job and map that the leased items belong to.
    pub fn map(&self) -> DemandKey {
        (self.job, self.demand)
    }
}

/// Issues leases and tracks them until they end.
#[derive(Debug)]
pub struct LeaseTable {
    term: Term,
    next_number: u64,
    leases: BTreeMap<LeaseId, ActiveLease>,
}

impl LeaseTable {
    pub fn new(term: Term) -> Self {
        Self {
            term,
            next_number: 1,
            leases: BTreeMap::new(),
        }
    }

    pub fn get(&self, id: LeaseId) -> Option<&ActiveLease> {
        self.leases.get(&id)
    }

    pub fn iter(&self) -> impl ExactSizeIterator<Item = (LeaseId, &ActiveLease)> {
        self.leases.iter().map(|(id, lease)| (*id, lease))
    }

    /// Returns the ids of the leases that satisfy `predicate`.
    pub fn select(&self, predicate: impl Fn(&ActiveLease) -> bool) -> Vec<LeaseId> {
        let selected = self.iter().filter(|(_, lease)| predicate(lease));
        selected.map(|(id, _)| id).collect()
    }

    /// Creates and signs a lease for the unfinished ones among `items`, without tracking it yet.
    pub fn issue(
        &mut self,
        cx: &Context<'_>,
        key: DemandKey,
        items: &[ItemIndex],
        (worker, slot): SlotId,
        timeout_ms: u64,
    ) -> Option<(Lease, ActiveLease)> {
        let map = cx.map(key)?;
        let secret = cx.state.lease_key()?;
        let leased = |&index: &ItemIndex| {
            let attempt = map.attempt(index)?;
            Some(LeasedItem { index, attempt })
        };
        let leased: Vec<LeasedItem> = items.iter().filter_map(leased).collect();
        let attempts = leased.iter().map(|item| item.attempt.0).max()?;
        let timeout_ms = timeout_ms << (attempts - 1).min(MAX_TIMEOUT_DOUBLINGS);
        let number = self.next_number;
        self.next_number += 1;
        let lease = Lease {
            job: key.0,
            demand: key.1,
            items: leased,
            worker,
            slot,
            term: self.term,
            number,
            expiry_ms: cx.now.wall_ms + timeout_ms,
            mac: [0; 32],
        };
        let open = lease.items.iter().map(|item| item.index).collect();
        let active = ActiveLease::new(&lease, open, cx.now.mono_ms, timeout_ms);
        Some((mac::sign(secret, lease), active))
    }

    /// Starts tracking a lease and, if it is speculative, links it to the lease it duplicates.
    pub fn insert(&mut self, id: LeaseId, lease: ActiveLease) {
        if let Some(original) = lease.original.and_then(|id| self.leases.get_mut(&id)) {
            original.duplicate = Some(id);
        }
        self.leases.insert(id, lease);
    }

    /// Removes a lease. If it was speculative, its original may be duplicated again.
    pub fn remove(&mut self, id: LeaseId) -> Option<ActiveLease> {
        let lease = self.leases.remove(&id)?;
        if let Some(original) = lease.original.and_then(|id| self.leases.get_mut(&id)) {
            original.duplicate.take_if(|duplicate| *duplicate == id);
        }
        Some(lease)
    }

    /// Removes an item from a lease's unreported items, and returns the lease.
    pub fn close_item(&mut self, id: LeaseId, item: ItemIndex) -> Option<&ActiveLease> {
        let lease = self.leases.get_mut(&id)?;
        lease.open.remove(&item);
        Some(lease)
    }

    /// Postpones a lease's expiry to at least `until_ms`.
    pub fn extend(&mut self, id: LeaseId, until_ms: u64) {
        if let Some(lease) = self.leases.get_mut(&id) {
            lease.expires_ms = lease.expires_ms.max(until_ms);
        }
    }

    /// Notes a worker's report on a lease; returns it and the time since its grant or last report.
    pub fn record_report(&mut self, id: LeaseId, now_ms: u64) -> Option<(&ActiveLease, u64)> {
        let lease = self.leases.get_mut(&id)?;
        let since_ms = lease.measured_ms.replace(now_ms)?;
        Some((lease, now_ms.saturating_sub(since_ms)))
    }
}

/// Returns whether `lease` was granted to `worker` by any leader of this cluster (`SCHED-3`).
pub fn is_authentic(cx: &Context<'_>, worker: &WorkerId, lease: &Lease) -> bool {
    let key = cx.state.lease_key();
    lease.worker == *worker && key.is_some_and(|key| mac::is_valid(key, lease))
}
