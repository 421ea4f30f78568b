//! Fair-share accounting and queue order (`SCHED-8`).
//!
//! The owner that uses the smallest fraction of its share goes first. An owner's jobs are ordered
//! by priority, then by submission.
//!
//! An owner's share is its quota. Owners without a quota split equally the slots not covered by the
//! quotas of owners with active jobs. Unused shares are lent to other owners.

use super::context::DemandKey;
use super::memory::driver_bytes;
use crate::state::Job;
use evoring_protocol::client::OwnerView;
use evoring_protocol::{DemandId, JobId};
use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::ops::Bound;

/// Backfill depth: unschedulable gangs examined per owner in one scheduling pass.
const BACKFILL_DEPTH: usize = 24;

/// Fair-share accounting: slot usage, memory usage and queued work of all owners and jobs.
#[derive(Debug, Default)]
pub(super) struct FairShares {
    accounts: Vec<Account>,
    /// Index into `accounts` for each job owner; the key `None` stands for operators.
    by_owner: BTreeMap<Option<String>, usize>,
    jobs: BTreeMap<JobId, JobShare>,
}

#[derive(Debug, Default)]
struct Account {
    owner: Option<String>,
    active_jobs: u32,
    /// Coordinator memory, in bytes, used by this owner's active jobs.
    bytes: u64,
    /// Number of worker slots that this owner's jobs occupy.
    slots: u32,
    fair_share: u32,
    /// Queued gangs and maps, with the number of slots that each needs at once.
    gangs: BTreeMap<QueueKey, u32>,
    maps: BTreeMap<QueueKey, u32>,
    /// Time since which the owner has had work waiting while below its fair share of slots.
    below_share_since_ms: Option<u64>,
    /// Time since which the owner has had work waiting while below half its fair share.
    below_half_since_ms: Option<u64>,
}

/// Sort key of a map or gang within one owner's queue; smaller keys go first.
type QueueKey = (Reverse<i32>, JobId, DemandId);

#[derive(Debug)]
struct JobShare {
    account: usize,
    priority: i32,
    slots: u32,
    /// Coordinator memory used by the job.
    bytes: u64,
    is_active: bool,
}

/// A job's place in the scheduling order.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct QueuePosition {
    /// Fraction of its fair share that the job's owner would use if the job got its slots.
    usage: u64,
    account: usize,
    priority: Reverse<i32>,
    job: JobId,
}

impl QueuePosition {
    /// Returns this queue position moved ahead of other owners, for a gang that waited too long.
    pub(super) fn starved(self) -> Self {
        Self { usage: 0, ..self }
    }

    /// Returns whether this job is scheduled before another.
    pub(super) fn is_before(&self, other: &Self) -> bool {
        match self.has_owner_of(other) {
            true => (self.priority, self.job) < (other.priority, other.job),
            false => (self.usage, self.account) < (other.usage, other.account),
        }
    }

    /// Returns whether slots reserved for this queue position are withheld from `other`. Unlike
    /// [`Self::is_before`], this includes ties, such as other work of the same job.
    pub(super) fn blocks(&self, other: &Self) -> bool {
        match self.has_owner_of(other) {
            true => !other.is_before(self),
            false => self.usage <= other.usage,
        }
    }

    /// Returns whether this queue position belongs to `job`.
    pub(super) fn is_of(&self, job: JobId) -> bool {
        self.job == job
    }

    /// Returns whether two queue positions belong to jobs of the same owner.
    pub(super) fn has_owner_of(&self, other: &Self) -> bool {
        self.account == other.account
    }
}

/// Selects one of an owner's two scheduling queues: maps or gangs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Queue {
    /// Queue of maps that may have items waiting for a slot.
    Maps,
    /// Gangs that wait for slots.
    Gangs,
}

/// Progress of one scheduling pass: the last map or gang skipped in each owner's queue.
#[derive(Debug, Default)]
pub(super) struct Cursor {
    last: BTreeMap<usize, QueueKey>,
    /// Per owner, the number of gangs that this scheduling pass could not place.
    unschedulable: BTreeMap<usize, usize>,
}

/// Removes a job's maps or gangs from its owner's queue and returns them.
fn remove_job(
    waiting: &mut BTreeMap<QueueKey, u32>,
    priority: i32,
    job: JobId,
) -> Vec<(QueueKey, u32)> {
    let priority = Reverse(priority);
    let of_job = (priority, job, DemandId(0))..=(priority, job, DemandId(u32::MAX));
    let found: Vec<(QueueKey, u32)> = waiting
        .range(of_job)
        .map(|(key, needed)| (*key, *needed))
        .collect();
    for (queued, _) in &found {
        waiting.remove(queued);
    }
    found
}

impl Account {
    /// Returns the fraction of its fair share, in fixed point, that the owner would use with
    /// `needed` more slots.
    fn usage(&self, needed: u32) -> u64 {
        // 20 fractional bits are enough to distinguish the shares in any cluster.
        let slots = u64::from(self.slots) + u64::from(needed);
        let usage = (slots << 20).checked_div(u64::from(self.fair_share));
        usage.unwrap_or(u64::MAX)
    }

    fn waiting(&self, queue: Queue) -> &BTreeMap<QueueKey, u32> {
        match queue {
            Queue::Maps => &self.maps,
            Queue::Gangs => &self.gangs,
        }
    }

    fn waiting_mut(&mut self, queue: Queue) -> &mut BTreeMap<QueueKey, u32> {
        match queue {
            Queue::Maps => &mut self.maps,
            Queue::Gangs => &mut self.gangs,
        }
    }
}

impl FairShares {
    /// Registers an active job for fair-share accounting, or updates its priority.
    pub(super) fn update_job(&mut self, id: JobId, job: &Job) {
        let priority = job.policy.priority;
        if let Some(known) = self.jobs.get_mut(&id) {
            let before = std::mem::replace(&mut known.priority, priority);
            let account = &mut self.accounts[known.account];
            for waiting in [&mut account.maps, &mut account.gangs] {
                for ((.., demand), needed) in remove_job(waiting, before, id) {
                    waiting.insert((Reverse(priority), id, demand), needed);
                }
            }
            return;
        }
        let owner = job.owner().map(str::to_owned);
        let next = self.accounts.len();
        let account = *self.by_owner.entry(owner.clone()).or_insert(next);
        if account == next {
            // Provisional until the next tick. The owner uses no slots yet, so it is served soon.
            let fair_share = 1;
            self.accounts.push(Account {
                owner,
                fair_share,
                ..Account::default()
            });
        }
        let bytes = driver_bytes(job);
        self.accounts[account].active_jobs += 1;
        self.accounts[account].bytes += bytes;
        let share = JobShare {
            account,
            priority,
            slots: 0,
            bytes,
            is_active: true,
        };
        self.jobs.insert(id, share);
    }

    /// Marks a job as ended; it stays in the fair-share accounts until its last slot is released.
    pub(super) fn job_ended(&mut self, id: JobId) {
        if let Some(job) = self.jobs.get_mut(&id).filter(|job| job.is_active) {
            job.is_active = false;
            let account = &mut self.accounts[job.account];
            account.active_jobs -= 1;
            account.bytes -= job.bytes;
            remove_job(&mut account.maps, job.priority, id);
            remove_job(&mut account.gangs, job.priority, id);
            self.remove_if_done(id);
        }
    }

    fn remove_if_done(&mut self, id: JobId) {
        let is_over = |job: &JobShare| !job.is_active && job.slots == 0;
        if self.jobs.get(&id).is_some_and(is_over) {
            self.jobs.remove(&id);
        }
    }

    /// Updates the memory use of an active job, part of which has changed from `before` to `after`
    /// bytes.
    pub(super) fn resize(&mut self, id: JobId, before: u64, after: u64) {
        if let Some(job) = self.jobs.get_mut(&id).filter(|job| job.is_active) {
            for bytes in [&mut job.bytes, &mut self.accounts[job.account].bytes] {
                *bytes = (*bytes + after).saturating_sub(before);
            }
        }
    }

    /// Returns the memory use, in bytes, of an owner's active jobs and of all active jobs.
    pub(super) fn bytes(&self, owner: Option<&str>) -> (u64, u64) {
        let account = self.by_owner.get(&owner.map(str::to_owned));
        let own = account.map_or(0, |account| self.accounts[*account].bytes);
        (own, self.accounts.iter().map(|account| account.bytes).sum())
    }

    /// Counts one more slot toward the fair-share usage of a job and its owner.
    pub(super) fn charge_slot(&mut self, id: JobId) {
        if let Some(job) = self.jobs.get_mut(&id) {
            job.slots += 1;
            self.accounts[job.account].slots += 1;
        }
    }

    /// Subtracts one slot from the fair-share usage of a job and its owner.
    pub(super) fn release_slot(&mut self, id: JobId) {
        if let Some(job) = self.jobs.get_mut(&id) {
            job.slots -= 1;
            self.accounts[job.account].slots -= 1;
            self.remove_if_done(id);
        }
    }

    /// Returns the number of slots that count toward a job's fair-share usage.
    pub(super) fn slots_of(&self, id: JobId) -> u32 {
        self.jobs.get(&id).map_or(0, |job| job.slots)
    }

    /// Returns the queue position of a job that needs `needed` more slots; unknown jobs are last.
    pub(super) fn position(&self, id: JobId, needed: u32) -> QueuePosition {
        let known = self.jobs.get(&id);
        let account = known.map_or(usize::MAX, |job| job.account);
        let usage = |account: &Account| account.usage(needed);
        QueuePosition {
            usage: self.accounts.get(account).map_or(u64::MAX, usage),
            account,
            priority: Reverse(known.map_or(0, |job| job.priority)),
            job: id,
        }
    }

    /// Adds a map or gang that needs at least `needed` slots to its owner's queue.
    pub(super) fn enqueue(&mut self, queue: Queue, (job, demand): DemandKey, needed: u32) {
        if let Some(share) = self.jobs.get(&job).filter(|share| share.is_active) {
            let queued = (Reverse(share.priority), job, demand);
            let account = &mut self.accounts[share.account];
            account.waiting_mut(queue).insert(queued, needed);
        }
    }

    /// Removes a map or gang from its owner's scheduling queue.
    pub(super) fn dequeue(&mut self, queue: Queue, (job, demand): DemandKey) {
        if let Some(share) = self.jobs.get(&job) {
            let queued = (Reverse(share.priority), job, demand);
            let account = &mut self.accounts[share.account];
            account.waiting_mut(queue).remove(&queued);
        }
    }

    /// Returns the next map or gang in fair-share order that `cursor` has not skipped.
    pub(super) fn next(&self, queue: Queue, cursor: &Cursor) -> Option<DemandKey> {
        let first = |(number, account): (usize, &Account)| {
            let waiting = account.waiting(queue);
            let next = match cursor.last.get(&number) {
                None => waiting.first_key_value(),
                Some(last) => {
                    let later = (Bound::Excluded(last), Bound::Unbounded);
                    waiting.range(later).next()
                }
            };
            next.map(|(next, needed)| (account.usage(*needed), number, *next))
        };
        let next = self.accounts.iter().enumerate().filter_map(first).min();
        next.map(|(_, _, (_, job, demand))| (job, demand))
    }

    /// Returns the queued maps or gangs of all owners in fair-share order.
    pub(super) fn in_order(&self, queue: Queue) -> impl Iterator<Item = DemandKey> {
        let mut cursor = Cursor::default();
        let mut last = None;
        std::iter::from_fn(move || {
            // Advancing allocates, so wait until the caller asks for another demand.
            if let Some(key) = last {
                self.skip(&mut cursor, key);
            }
            last = self.next(queue, &cursor);
            last
        })
    }

    /// Advances a scheduling pass's cursor past a queued map or gang.
    pub(super) fn skip(&self, cursor: &mut Cursor, (job, demand): DemandKey) {
        if let Some(share) = self.jobs.get(&job) {
            let queued = (Reverse(share.priority), job, demand);
            cursor.last.insert(share.account, queued);
        }
    }

    /// Counts a gang that a scheduling pass could not place. At the backfill depth, skips the rest
    /// of its owner's queue, so that the pass reaches other owners.
    pub(super) fn count_unschedulable(&self, cursor: &mut Cursor, job: JobId) {
        if let Some(share) = self.jobs.get(&job) {
            let count = cursor.unschedulable.entry(share.account).or_default();
            *count += 1;
            if *count >= BACKFILL_DEPTH {
                let all = (Reverse(i32::MIN), JobId(u64::MAX), DemandId(u32::MAX));
                cursor.last.insert(share.account, all);
            }
        }
    }

    /// Returns the number of a job's queued gangs whose ID is `first` or higher.
    pub(super) fn waiting_gangs(&self, (job, first): DemandKey) -> u32 {
        let count = |share: &JobShare| {
            let priority = Reverse(share.priority);
            let of_job = (priority, job, first)..=(priority, job, DemandId(u32::MAX));
            self.accounts[share.account].gangs.range(of_job).count()
        };
        self.jobs.get(&job).map_or(0, count) as u32
    }

    /// Recomputes every owner's fair share of slots from the cluster size and the quotas.
    pub(super) fn update_entitlements(&mut self, slots: u32, quotas: &BTreeMap<String, u32>) {
        let quota = |account: &Account| quotas.get(account.owner.as_ref()?).copied();
        let (mut with_quota, mut without) = (0u32, 0u32);
        for account in self
            .accounts
            .iter()
            .filter(|account| account.active_jobs > 0)
        {
            match quota(account) {
                Some(quota) => with_quota = with_quota.saturating_add(quota),
                None => without += 1,
            }
        }
        let rest = slots.saturating_sub(with_quota);
        // Every owner gets at least one slot, even if quotas cover the whole cluster.
        let equal = (rest / without.max(1)).max(1);
        for account in &mut self.accounts {
            account.fair_share = quota(account).unwrap_or(equal);
        }
    }

    /// Returns a job's owner, the number of slots that the owner uses, and the owner's share.
    pub(super) fn share_of(&self, id: JobId) -> Option<(Option<&str>, u32, u32)> {
        let account = &self.accounts[self.jobs.get(&id)?.account];
        Some((account.owner.as_deref(), account.slots, account.fair_share))
    }

    /// Returns whether any owner other than the job's has queued work.
    pub(super) fn others_waiting(&self, id: JobId) -> bool {
        let own = self.jobs.get(&id).map(|job| job.account);
        let mut accounts = self.accounts.iter().enumerate();
        accounts.any(|(number, account)| {
            let is_waiting = !account.maps.is_empty() || !account.gangs.is_empty();
            is_waiting && Some(number) != own
        })
    }

    /// Returns the owners that have active jobs or a quota, sorted by name.
    pub(super) fn views(&self, quotas: &BTreeMap<String, u32>) -> Vec<OwnerView> {
        let mut views = BTreeMap::new();
        for (owner, quota) in quotas {
            let view = OwnerView {
                owner: Some(owner.clone()),
                quota: Some(*quota),
                fair_share: *quota,
                slots: 0,
                jobs: 0,
            };
            views.insert(view.owner.clone(), view);
        }
        for account in self
            .accounts
            .iter()
            .filter(|account| account.active_jobs > 0)
        {
            let owner = account.owner.clone();
            let view = OwnerView {
                quota: owner.as_ref().and_then(|owner| quotas.get(owner)).copied(),
                fair_share: account.fair_share,
                slots: account.slots,
                jobs: account.active_jobs,
                owner,
            };
            views.insert(view.owner.clone(), view);
        }
        views.into_values().collect()
    }

    /// Updates which owners have work waiting while below their fair share. Returns the first
    /// runnable map or gang of the least served owner that has waited `wait_ms`.
    pub(super) fn most_starved(
        &mut self,
        now_ms: u64,
        wait_ms: u64,
        is_runnable: impl Fn(Queue, DemandKey) -> bool,
    ) -> Option<DemandKey> {
        let mut most_starved = None;
        for account in &mut self.accounts {
            let first = |queue| {
                let mut waiting = account.waiting(queue).keys();
                let found = waiting.find(|(_, job, demand)| is_runnable(queue, (*job, *demand)));
                found.copied()
            };
            let is_below_share = account.slots < account.fair_share;
            let next = [Queue::Gangs, Queue::Maps].into_iter().filter_map(first);
            let next = next.min().filter(|_| is_below_share);
            let Some((_, job, demand)) = next else {
                account.below_share_since_ms = None;
                account.below_half_since_ms = None;
                continue;
            };
            if 2 * account.slots < account.fair_share {
                account.below_half_since_ms.get_or_insert(now_ms);
            } else {
                account.below_half_since_ms = None;
            }
            let since_ms = *account.below_share_since_ms.get_or_insert(now_ms);
            if now_ms >= since_ms + wait_ms {
                let found = (account.usage(1), (job, demand));
                if most_starved
                    .as_ref()
                    .is_none_or(|(usage, _)| found.0 < *usage)
                {
                    most_starved = Some(found);
                }
            }
        }
        most_starved.map(|(_, found)| found)
    }

    /// Returns whether a job's owner has waited `wait_ms` with under half its fair share of slots.
    pub(super) fn is_below_half_share(&self, id: JobId, now_ms: u64, wait_ms: u64) -> bool {
        let account = self.jobs.get(&id).map(|job| &self.accounts[job.account]);
        let since_ms = account.and_then(|account| account.below_half_since_ms);
        since_ms.is_some_and(|since_ms| now_ms >= since_ms + wait_ms)
    }

    /// Returns the number of slots that a job's owner uses beyond its fair share.
    pub(super) fn excess_of(&self, id: JobId) -> u32 {
        let share = self.share_of(id);
        share.map_or(0, |(_, slots, fair_share)| slots.saturating_sub(fair_share))
    }
}
