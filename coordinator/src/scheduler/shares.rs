//! Whose turn it is (`SCHED-8`): first the owner that uses the smallest part of the slots that it is entitled to; of
//! one owner's jobs the one of the highest priority, then the one that was submitted first.
//!
//! An owner is entitled to its quota. Owners without one share equally what the quotas of the others leave, as far as
//! these have active jobs. What an owner does not use the others borrow.

use super::memory::driver_bytes;
use crate::state::Job;
use evoring_protocol::client::OwnerView;
use evoring_protocol::{DemandId, JobId};
use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::ops::Bound;

/// So many gangs of one owner are looked at that can have no slots, in one look at all.
const IN_VAIN: usize = 24;

/// Owners, their jobs, and the slots of both.
#[derive(Debug, Default)]
pub(super) struct Shares {
    accounts: Vec<Account>,
    /// Positions in `accounts`.
    by_owner: BTreeMap<Option<String>, usize>,
    jobs: BTreeMap<JobId, JobShare>,
}

#[derive(Debug, Default)]
struct Account {
    owner: Option<String>,
    active_jobs: u32,
    /// Bytes of these jobs.
    bytes: u64,
    /// Slots that compute for it.
    slots: u32,
    entitled: u32,
    /// What waits: gangs, and maps of which items may wait, with the slots that each needs at once.
    gangs: BTreeMap<Queued, u32>,
    maps: BTreeMap<Queued, u32>,
    /// Since when it waits with fewer slots than it is entitled to.
    short_since_ms: Option<u64>,
    /// Since when it waits with fewer than half of them.
    little_since_ms: Option<u64>,
}

/// A demand among those of one owner: what is less comes first.
type Queued = (Reverse<i32>, JobId, DemandId);

#[derive(Debug)]
struct JobShare {
    account: usize,
    priority: i32,
    slots: u32,
    /// Of the coordinators' memory.
    bytes: u64,
    is_active: bool,
}

/// When a job's turn is.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Turn {
    /// Part of its share that the owner would use if the job had what it needs.
    part: u64,
    account: usize,
    priority: Reverse<i32>,
    job: JobId,
}

impl Turn {
    /// The same for a gang that has waited for too long: it comes before what other owners have.
    pub(super) fn overdue(self) -> Self {
        Self { part: 0, ..self }
    }

    /// Whether it is before another job's.
    pub(super) fn is_before(&self, other: &Self) -> bool {
        match self.has_owner_of(other) {
            true => (self.priority, self.job) < (other.priority, other.job),
            false => (self.part, self.account) < (other.part, other.account),
        }
    }

    /// Whether what is kept for this job keeps another one, or its own other demands, away.
    pub(super) fn keeps_away(&self, other: &Self) -> bool {
        match self.has_owner_of(other) {
            true => !other.is_before(self),
            false => self.part <= other.part,
        }
    }

    /// Whether it is this job's.
    pub(super) fn is_of(&self, job: JobId) -> bool {
        self.job == job
    }

    /// Whether both jobs are one owner's.
    pub(super) fn has_owner_of(&self, other: &Self) -> bool {
        self.account == other.account
    }
}

/// What waits.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Waiting {
    /// Maps of which items may wait.
    Maps,
    /// Gangs.
    Gangs,
}

/// Demands that were looked at in vain: of each owner all up to this one.
#[derive(Debug, Default)]
pub(super) struct Passed {
    last: BTreeMap<usize, Queued>,
    /// How many of an owner's can have nothing, whatever ends.
    in_vain: BTreeMap<usize, usize>,
}

/// Takes a job's demands out of those that wait.
fn take_out(waiting: &mut BTreeMap<Queued, u32>, priority: i32, job: JobId) -> Vec<(Queued, u32)> {
    let priority = Reverse(priority);
    let of_job = (priority, job, DemandId(0))..=(priority, job, DemandId(u32::MAX));
    let found: Vec<(Queued, u32)> = waiting
        .range(of_job)
        .map(|(key, needed)| (*key, *needed))
        .collect();
    for (queued, _) in &found {
        waiting.remove(queued);
    }
    found
}

impl Account {
    /// Part of its share that it would use with so many slots more.
    fn part(&self, needed: u32) -> u64 {
        // 2^20 parts of a slot are finer than any cluster's shares.
        let slots = u64::from(self.slots) + u64::from(needed);
        let part = (slots << 20).checked_div(u64::from(self.entitled));
        part.unwrap_or(u64::MAX)
    }

    fn waiting(&self, what: Waiting) -> &BTreeMap<Queued, u32> {
        match what {
            Waiting::Maps => &self.maps,
            Waiting::Gangs => &self.gangs,
        }
    }

    fn waiting_mut(&mut self, what: Waiting) -> &mut BTreeMap<Queued, u32> {
        match what {
            Waiting::Maps => &mut self.maps,
            Waiting::Gangs => &mut self.gangs,
        }
    }
}

impl Shares {
    /// Notes an active job, or what changed of it.
    pub(super) fn note_job(&mut self, id: JobId, job: &Job) {
        let priority = job.policy.priority;
        if let Some(known) = self.jobs.get_mut(&id) {
            let before = std::mem::replace(&mut known.priority, priority);
            let account = &mut self.accounts[known.account];
            for waiting in [&mut account.maps, &mut account.gangs] {
                for ((.., demand), needed) in take_out(waiting, before, id) {
                    waiting.insert((Reverse(priority), id, demand), needed);
                }
            }
            return;
        }
        let owner = job.owner().map(str::to_owned);
        let next = self.accounts.len();
        let account = *self.by_owner.entry(owner.clone()).or_insert(next);
        if account == next {
            // Until the next tick; it uses nothing yet, so that its turn comes soon.
            let entitled = 1;
            self.accounts.push(Account {
                owner,
                entitled,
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

    /// A job has ended; its last slots may still be told to stop.
    pub(super) fn job_ended(&mut self, id: JobId) {
        if let Some(job) = self.jobs.get_mut(&id).filter(|job| job.is_active) {
            job.is_active = false;
            let account = &mut self.accounts[job.account];
            account.active_jobs -= 1;
            account.bytes -= job.bytes;
            take_out(&mut account.maps, job.priority, id);
            take_out(&mut account.gangs, job.priority, id);
            self.forget(id);
        }
    }

    fn forget(&mut self, id: JobId) {
        let is_over = |job: &JobShare| !job.is_active && job.slots == 0;
        if self.jobs.get(&id).is_some_and(is_over) {
            self.jobs.remove(&id);
        }
    }

    /// A part of an active job that took `before` bytes takes `after` now.
    pub(super) fn resize(&mut self, id: JobId, before: u64, after: u64) {
        if let Some(job) = self.jobs.get_mut(&id).filter(|job| job.is_active) {
            for bytes in [&mut job.bytes, &mut self.accounts[job.account].bytes] {
                *bytes = (*bytes + after).saturating_sub(before);
            }
        }
    }

    /// Bytes of an owner's active jobs, and of everybody's.
    pub(super) fn bytes(&self, owner: Option<&str>) -> (u64, u64) {
        let account = self.by_owner.get(&owner.map(str::to_owned));
        let own = account.map_or(0, |account| self.accounts[*account].bytes);
        (own, self.accounts.iter().map(|account| account.bytes).sum())
    }

    /// A slot begins to compute for a job.
    pub(super) fn takes_slot(&mut self, id: JobId) {
        if let Some(job) = self.jobs.get_mut(&id) {
            job.slots += 1;
            self.accounts[job.account].slots += 1;
        }
    }

    /// A slot does not compute for a job any more.
    pub(super) fn leaves_slot(&mut self, id: JobId) {
        if let Some(job) = self.jobs.get_mut(&id) {
            job.slots -= 1;
            self.accounts[job.account].slots -= 1;
            self.forget(id);
        }
    }

    /// Slots that compute for a job.
    pub(super) fn slots_of(&self, id: JobId) -> u32 {
        self.jobs.get(&id).map_or(0, |job| job.slots)
    }

    /// When the turn is of a job that needs so many slots more; those that are not known come last.
    pub(super) fn turn(&self, id: JobId, needed: u32) -> Turn {
        let known = self.jobs.get(&id);
        let account = known.map_or(usize::MAX, |job| job.account);
        let part = |account: &Account| account.part(needed);
        Turn {
            part: self.accounts.get(account).map_or(u64::MAX, part),
            account,
            priority: Reverse(known.map_or(0, |job| job.priority)),
            job: id,
        }
    }

    /// A map may have items that wait, or a gang waits, for so many slots at least.
    pub(super) fn waits(&mut self, what: Waiting, job: JobId, demand: DemandId, needed: u32) {
        if let Some(share) = self.jobs.get(&job).filter(|share| share.is_active) {
            let queued = (Reverse(share.priority), job, demand);
            let account = &mut self.accounts[share.account];
            account.waiting_mut(what).insert(queued, needed);
        }
    }

    /// It does not wait any more.
    pub(super) fn waits_no_more(&mut self, what: Waiting, job: JobId, demand: DemandId) {
        if let Some(share) = self.jobs.get(&job) {
            let queued = (Reverse(share.priority), job, demand);
            let account = &mut self.accounts[share.account];
            account.waiting_mut(what).remove(&queued);
        }
    }

    /// Whose turn it is now, apart from what was passed over.
    pub(super) fn next(&self, what: Waiting, passed: &Passed) -> Option<(JobId, DemandId)> {
        let first = |(number, account): (usize, &Account)| {
            let waiting = account.waiting(what);
            let next = match passed.last.get(&number) {
                None => waiting.first_key_value(),
                Some(last) => {
                    let later = (Bound::Excluded(last), Bound::Unbounded);
                    waiting.range(later).next()
                }
            };
            next.map(|(next, needed)| (account.part(*needed), number, *next))
        };
        let next = self.accounts.iter().enumerate().filter_map(first).min();
        next.map(|(_, _, (_, job, demand))| (job, demand))
    }

    /// Passes over a demand that can have nothing now.
    pub(super) fn pass(&self, passed: &mut Passed, job: JobId, demand: DemandId) {
        if let Some(share) = self.jobs.get(&job) {
            let queued = (Reverse(share.priority), job, demand);
            passed.last.insert(share.account, queued);
        }
    }

    /// Notes that a demand of this job can have nothing: after some of them the owner's others wait for the next look,
    /// so that those of all others have their turn.
    pub(super) fn in_vain(&self, passed: &mut Passed, job: JobId) {
        if let Some(share) = self.jobs.get(&job) {
            let count = passed.in_vain.entry(share.account).or_default();
            *count += 1;
            if *count >= IN_VAIN {
                let all = (Reverse(i32::MIN), JobId(u64::MAX), DemandId(u32::MAX));
                passed.last.insert(share.account, all);
            }
        }
    }

    /// Gangs of a job that wait, from one on.
    pub(super) fn waiting_gangs(&self, job: JobId, first: DemandId) -> u32 {
        let count = |share: &JobShare| {
            let priority = Reverse(share.priority);
            let of_job = (priority, job, first)..=(priority, job, DemandId(u32::MAX));
            self.accounts[share.account].gangs.range(of_job).count()
        };
        self.jobs.get(&job).map_or(0, count) as u32
    }

    /// Says anew what owners are entitled to.
    pub(super) fn settle(&mut self, slots: u32, quotas: &BTreeMap<String, u32>) {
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
        // Nobody is shut out because others count on everything.
        let equal = (rest / without.max(1)).max(1);
        for account in &mut self.accounts {
            account.entitled = quota(account).unwrap_or(equal);
        }
    }

    /// Slots that a job's owner uses, and that it is entitled to.
    pub(super) fn share_of(&self, id: JobId) -> Option<(Option<&str>, u32, u32)> {
        let account = &self.accounts[self.jobs.get(&id)?.account];
        Some((account.owner.as_deref(), account.slots, account.entitled))
    }

    /// Whether somebody else than a job's owner waits for slots.
    pub(super) fn others_wait(&self, id: JobId) -> bool {
        let own = self.jobs.get(&id).map(|job| job.account);
        let mut accounts = self.accounts.iter().enumerate();
        accounts.any(|(number, account)| {
            let waits = !account.maps.is_empty() || !account.gangs.is_empty();
            waits && Some(number) != own
        })
    }

    /// Owners with active jobs or a quota, by name.
    pub(super) fn views(&self, quotas: &BTreeMap<String, u32>) -> Vec<OwnerView> {
        let mut views = BTreeMap::new();
        for (owner, quota) in quotas {
            let view = OwnerView {
                owner: Some(owner.clone()),
                quota: Some(*quota),
                entitled: *quota,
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
                entitled: account.entitled,
                slots: account.slots,
                jobs: account.active_jobs,
                owner,
            };
            views.insert(view.owner.clone(), view);
        }
        views.into_values().collect()
    }

    /// Notes which owners wait with fewer slots than they are entitled to, and gives the one that has done so for
    /// longer than `wait_ms`, with the demand whose turn it is.
    pub(super) fn neediest(
        &mut self,
        now_ms: u64,
        wait_ms: u64,
        waits: impl Fn(Waiting, JobId, DemandId) -> bool,
    ) -> Option<(Waiting, JobId, DemandId)> {
        let mut neediest = None;
        for account in &mut self.accounts {
            let first = |what| {
                let mut waiting = account.waiting(what).keys();
                let found = waiting.find(|(_, job, demand)| waits(what, *job, *demand));
                found.map(|queued| (*queued, what))
            };
            let is_short = account.slots < account.entitled;
            let next = [Waiting::Gangs, Waiting::Maps]
                .into_iter()
                .filter_map(first);
            let next = next.min_by_key(|(queued, _)| *queued).filter(|_| is_short);
            let Some(((_, job, demand), what)) = next else {
                account.short_since_ms = None;
                account.little_since_ms = None;
                continue;
            };
            if 2 * account.slots < account.entitled {
                account.little_since_ms.get_or_insert(now_ms);
            } else {
                account.little_since_ms = None;
            }
            let since_ms = *account.short_since_ms.get_or_insert(now_ms);
            if now_ms >= since_ms + wait_ms {
                let found = (account.part(1), (what, job, demand));
                if neediest.as_ref().is_none_or(|(part, _)| found.0 < *part) {
                    neediest = Some(found);
                }
            }
        }
        neediest.map(|(_, found)| found)
    }

    /// Whether a job's owner has waited so long with less than half of what it is entitled to.
    pub(super) fn has_little(&self, id: JobId, now_ms: u64, wait_ms: u64) -> bool {
        let account = self.jobs.get(&id).map(|job| &self.accounts[job.account]);
        let since_ms = account.and_then(|account| account.little_since_ms);
        since_ms.is_some_and(|since_ms| now_ms >= since_ms + wait_ms)
    }

    /// Slots that a job's owner uses beyond what it is entitled to.
    pub(super) fn excess_of(&self, id: JobId) -> u32 {
        let share = self.share_of(id);
        share.map_or(0, |(_, slots, entitled)| slots.saturating_sub(entitled))
    }
}
