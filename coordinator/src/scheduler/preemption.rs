//! Fair-share preemption (`SCHED-9`): an owner that waits below its share reclaims slots from owners
//! above theirs.

use super::context::{Context, DemandKey, LeaseId};
use super::gangs::{GangTable, max_ranks};
use super::maps::{ActiveLease, MapScheduler};
use super::shares::{FairShares, Queue};
use super::table::WorkerTable;
use evoring_protocol::JobId;
use evoring_protocol::event::RosterEnd;
#[cfg(evoring_injected_bugs)]
use evoring_protocol::injected_bugs::{InjectedBug, is_injected};
use evoring_protocol::numerics::NumericsClass;
use evoring_protocol::work::Member;
use std::cmp::Reverse;
use std::collections::BTreeMap;

/// Interval between preemption checks.
const CHECK_INTERVAL_MS: u64 = 1_000;
/// Time that an owner waits below its fair share of slots before others are preempted.
const WAIT_MS: u64 = 10_000;
/// Time that a preempted gang has to reach a checkpoint; otherwise it resumes from the previous one.
const NOTICE_MS: u64 = 60_000;
/// Time for which a gang that had to restart from a checkpoint is exempt from preemption.
const EXEMPT_MS: u64 = 600_000;

/// Notice that a gang will be preempted, which gives it time to write a checkpoint.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Notice {
    /// User who gets the preempted gang's slots; empty for cluster operators.
    pub by: String,
    /// Monotonic time at which the gang is stopped if it has not reached a checkpoint.
    pub until_ms: u64,
}

/// Selects gangs and leases for preemption and tracks the notice periods of gangs.
#[derive(Debug, Default)]
pub struct Preemptor {
    last_check_ms: u64,
    notices: BTreeMap<DemandKey, Notice>,
    /// Monotonic time until which a recently preempted gang is not preempted again.
    exempt_until_ms: BTreeMap<DemandKey, u64>,
}

impl Preemptor {
    pub fn notice(&self, key: DemandKey) -> Option<&Notice> {
        self.notices.get(&key)
    }

    /// Cancels a gang's upcoming preemption because its ranks have stopped or been replaced.
    pub fn cancel_notice(&mut self, key: DemandKey) {
        self.notices.remove(&key);
    }

    pub fn remove(&mut self, key: DemandKey) {
        self.notices.remove(&key);
        self.exempt_until_ms.remove(&key);
    }

    /// Stops gangs whose preemption deadline has passed, then frees slots for a starved owner.
    pub fn run(
        &mut self,
        cx: &mut Context<'_>,
        workers: &mut WorkerTable,
        gangs: &mut GangTable,
        maps: &mut MapScheduler,
    ) {
        let now_ms = cx.now.mono_ms;
        if now_ms < self.last_check_ms + CHECK_INTERVAL_MS {
            return;
        }
        self.last_check_ms = now_ms;
        let expired = self.notices.iter().filter(|(_, it)| it.until_ms <= now_ms);
        for key in expired.map(|(key, _)| *key).collect::<Vec<_>>() {
            self.preempt(cx, gangs, key);
        }
        // Wait for slots that are already being released before taking more.
        if !self.notices.is_empty() || gangs.iter().any(|(_, gang)| gang.is_ending()) {
            return;
        }
        let Some(starved @ (job, _)) = most_starved(cx, workers, gangs, maps) else {
            return;
        };
        let owner = workers.shares().share_of(job).and_then(|(owner, ..)| owner);
        let by = owner.unwrap_or_default().to_owned();
        if let Some(key) = self.victim_gang(cx, workers, gangs, maps, job) {
            let until_ms = now_ms + NOTICE_MS;
            self.notices.insert(key, Notice { by, until_ms });
            if can_shrink(cx, workers.shares(), key) {
                self.preempt(cx, gangs, key);
            } else {
                self.exempt_until_ms.insert(key, until_ms + EXEMPT_MS);
            }
            return;
        }
        let by = if by.is_empty() { "the operators" } else { &by };
        for id in victim_leases(cx, workers, maps, starved) {
            let reason = format!("preempted to restore the fair share of {by}");
            maps.queue_mut().revoke(cx, workers, id, &reason);
        }
    }

    /// Stops the ranks of a gang that was selected for preemption.
    pub fn preempt(&mut self, cx: &mut Context<'_>, gangs: &mut GangTable, key: DemandKey) {
        if let Some(gang) = cx.gang(key)
            && let Some(roster) = &gang.roster
            && let Some(Notice { by, .. }) = self.notices.remove(&key)
        {
            let step = gang.checkpoint.map_or(0, |checkpoint| checkpoint.step.0);
            gangs.end_roster(cx, key, roster.number, RosterEnd::Preempted { by, step });
            #[cfg(evoring_injected_bugs)]
            if is_injected(InjectedBug::PreemptedNotRescheduled) {
                gangs.forget(key);
            }
        }
    }

    /// Selects the gang to preempt in favor of `for_job`. Prefers gangs whose owner keeps its share
    /// without them, then the owner furthest above its share, then the newest job.
    fn victim_gang(
        &self,
        cx: &Context<'_>,
        workers: &WorkerTable,
        gangs: &GangTable,
        maps: &MapScheduler,
        for_job: JobId,
    ) -> Option<DemandKey> {
        let (shares, now_ms) = (workers.shares(), cx.now.mono_ms);
        let is_urgent = shares.is_below_half_share(for_job, now_ms, WAIT_MS);
        let is_exempt = |key| {
            self.exempt_until_ms
                .get(&key)
                .is_some_and(|ms| now_ms < *ms)
        };
        let rank = |key: DemandKey| {
            let excess = shares.excess_of(key.0);
            let members = &cx.gang(key)?.roster.as_ref()?.members;
            let worker = workers.by_name(&members.first()?.worker)?;
            let is_allowed = |member: &Member| {
                maps.exclusions()
                    .get(for_job, &member.worker, now_ms)
                    .is_none()
            };
            let is_useful = cx.suits(for_job, &worker.numerics) && members.iter().any(is_allowed);
            let is_surplus = members.len() as u32 <= excess;
            let may_preempt = is_surplus || is_urgent || can_shrink(cx, shares, key);
            (excess > 0 && is_useful && may_preempt).then_some((is_surplus, excess, key))
        };
        let candidates = gangs
            .iter()
            .filter(|(key, gang)| gang.is_running() && !is_exempt(*key));
        let best = candidates.filter_map(|(key, _)| rank(key)).max();
        best.map(|(.., key)| key)
    }
}

/// Returns the next runnable map or gang of the owner furthest below its fair share.
fn most_starved(
    cx: &Context<'_>,
    workers: &mut WorkerTable,
    gangs: &GangTable,
    maps: &MapScheduler,
) -> Option<DemandKey> {
    let (slots, now_ms) = (workers.slot_count(), cx.now.mono_ms);
    let classes: Vec<NumericsClass> = workers.classes().cloned().collect();
    let is_runnable = |queue, key: DemandKey| match queue {
        Queue::Maps => maps
            .queue()
            .get(key)
            .is_some_and(|map| !map.pending().is_empty()),
        // Nothing is preempted for a gang that would not fit anyway.
        Queue::Gangs => {
            gangs.get(key).is_some_and(|gang| gang.is_ready(now_ms))
                && cx.gang(key).is_some_and(|gang| gang.min <= slots)
                && classes.iter().any(|class| cx.suits(key.0, class))
        }
    };
    workers
        .shares_mut()
        .most_starved(now_ms, WAIT_MS, is_runnable)
}

/// Selects long leases of owners above their fair share to preempt for `starved`, newest first.
fn victim_leases(
    cx: &Context<'_>,
    workers: &WorkerTable,
    maps: &MapScheduler,
    starved @ (for_job, _): DemandKey,
) -> Vec<LeaseId> {
    let (shares, now_ms) = (workers.shares(), cx.now.mono_ms);
    let is_candidate = |lease: &ActiveLease| {
        let worker = || workers.by_name(&lease.worker);
        now_ms >= lease.granted_ms + WAIT_MS
            && shares.excess_of(lease.job) > 0
            && worker().is_some_and(|worker| cx.suits(for_job, &worker.numerics))
            && maps
                .exclusions()
                .get(for_job, &lease.worker, now_ms)
                .is_none()
    };
    let leases = maps.queue().leases().iter();
    let mut candidates: Vec<_> = leases
        .filter(|(_, lease)| is_candidate(lease))
        .map(|(id, lease)| (Reverse(lease.granted_ms), id, lease.job))
        .collect();
    candidates.sort_unstable();
    let excess = candidates
        .first()
        .map_or(0, |(.., job)| shares.excess_of(*job));
    let needed = cx.gang(starved).map_or(1, |gang| gang.min);
    let ids = candidates.into_iter().map(|(_, id, _)| id);
    ids.take(needed.min(excess) as usize).collect()
}

/// Returns whether a gang can continue on fewer slots, in which case it needs no checkpoint: the
/// remaining ranks keep the state.
fn can_shrink(cx: &Context<'_>, shares: &FairShares, key: DemandKey) -> bool {
    cx.gang(key).is_some_and(|gang| {
        let size = gang.roster.as_ref().map(|it| it.members.len() as u32);
        size.is_some_and(|size| max_ranks(shares, key.0, gang, size) < size)
    })
}
