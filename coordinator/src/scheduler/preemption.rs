//! Owners that wait with less than their share get back what others use beyond theirs (`SCHED-9`).

use super::gangs::GangStatus;
use super::shares::Waiting;
use super::{Context, Scheduler, gpu_need};
use crate::state::GangState;
use evoring_protocol::event::RosterEnd;
#[cfg(evoring_injected_bugs)]
use evoring_protocol::injected_bugs::{InjectedBug, is_injected};
use evoring_protocol::numerics::NumericsClass;
use evoring_protocol::work::{FailureCause, Member};
use evoring_protocol::worker::WorkerCommand;
use evoring_protocol::{DemandId, JobId, Step, Term};
use std::cmp::Reverse;

/// This is looked at so often.
const LOOK_MS: u64 = 1_000;
/// An owner waits so long for what is its before others are told to give it back: most work is done by then.
const WAIT_MS: u64 = 10_000;
/// A gang has so long until its next checkpoint; then it goes on from the last one.
pub const NOTICE_MS: u64 = 60_000;

/// One that was told to leave, and had to begin again from a checkpoint, is not told again for so long.
const STAY_MS: u64 = 600_000;

/// A gang is to give its slots back.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Notice {
    /// To this owner; empty for operators.
    pub by: String,
    /// At its next checkpoint, or at this monotonic time.
    pub until_ms: u64,
}

/// Whether a slot of this class is of use for a job.
fn is_of_use(context: Context<'_>, job: JobId, class: &NumericsClass) -> bool {
    let known = context.state.jobs().get(&job);
    match known.and_then(|job| job.numerics.as_ref()) {
        Some(own) => own == class,
        None => class.has(gpu_need(context.state, job)),
    }
}

impl Scheduler {
    /// Takes slots from owners that use more than their share, if one waits that uses less than its own.
    pub(super) fn reclaim(&mut self, context: Context<'_>) {
        let now_ms = context.now.mono_ms;
        if now_ms < self.reclaimed_ms + LOOK_MS {
            return;
        }
        self.reclaimed_ms = now_ms;
        let is_over = |notice: &Notice| notice.until_ms <= now_ms;
        let gangs = self.gangs.iter();
        let over = gangs.filter(|(_, gang)| gang.notice.as_ref().is_some_and(is_over));
        for (job, demand) in over.map(|(key, _)| *key).collect::<Vec<_>>() {
            self.preempt(context, job, demand);
        }
        let is_leaving = |status| matches!(status, GangStatus::Ending { .. });
        let mut gangs = self.gangs.values();
        // What is on its way back is waited for, before more is taken.
        if gangs.any(|gang| gang.notice.is_some() || is_leaving(gang.status)) {
            return;
        }
        let (maps, gangs) = (&self.maps, &self.gangs);
        let slots = self.workers.slot_count();
        let classes: Vec<NumericsClass> = self.workers.classes().cloned().collect();
        // Nobody makes room for what does not fit.
        let fits = |job, demand| {
            let state = context.state.demand(job, demand);
            let gang = state.and_then(|state| state.gang());
            let mut classes = classes.iter();
            gang.is_some_and(|gang| gang.min <= slots)
                && classes.any(|class| is_of_use(context, job, class))
        };
        let is_due = |status: &GangStatus| match status {
            GangStatus::Waiting { not_before_ms, .. } => *not_before_ms <= now_ms,
            _ => false,
        };
        let waits = |what, job, demand| match what {
            Waiting::Maps => {
                let map = maps.get(&(job, demand));
                map.is_some_and(|map| !map.pending.is_empty())
            }
            Waiting::Gangs => {
                let gang = gangs.get(&(job, demand));
                gang.is_some_and(|gang| is_due(&gang.status)) && fits(job, demand)
            }
        };
        let neediest = self.workers.shares.neediest(now_ms, WAIT_MS, waits);
        if let Some((_, job, demand)) = neediest {
            self.take_back(context, job, demand);
        }
    }

    /// Takes slots for a demand from whoever uses most beyond its share.
    fn take_back(&mut self, context: Context<'_>, for_job: JobId, demand: DemandId) {
        let state = context.state;
        let needed = state
            .demand(for_job, demand)
            .and_then(|demand| demand.gang());
        let needed = needed.map_or(1, |gang| gang.min);
        let by = self.workers.shares.share_of(for_job);
        let by = by
            .and_then(|(owner, ..)| owner)
            .unwrap_or_default()
            .to_owned();
        if let Some((job, demand)) = self.gang_to_leave(context, for_job) {
            let until_ms = context.now.mono_ms + NOTICE_MS;
            let is_smaller_next = self.can_go_on_smaller(context, job, demand);
            if let Some(gang) = self.gangs.get_mut(&(job, demand)) {
                gang.notice = Some(Notice { by, until_ms });
                if !is_smaller_next {
                    gang.stays_until_ms = until_ms + STAY_MS;
                }
            }
            if is_smaller_next {
                self.preempt(context, job, demand);
            }
            return;
        }
        for key in self.leases_to_leave(context, for_job, needed) {
            let by = if by.is_empty() { "the operators" } else { &by };
            let reason = format!("its slot went to {by}, who waits with less than its share");
            self.take_lease(context, key, &reason);
        }
    }

    /// Stops a lease whose items go elsewhere.
    pub(super) fn take_lease(&mut self, context: Context<'_>, key: (Term, u64), reason: &str) {
        let worker = self.leases.get(&key).map(|lease| &lease.worker);
        if let Some(connection) = worker.and_then(|worker| self.workers.connection(worker)) {
            let (term, number) = key;
            self.send(connection, WorkerCommand::StopLease { term, number });
        }
        self.lose_lease(context, key, reason, FailureCause::Lost);
    }

    /// The running gang that is told to give its slots back: one whose owner keeps its share without it if there is
    /// one, of the owner that uses most beyond it, and of that one's the latest job.
    fn gang_to_leave(&self, context: Context<'_>, for_job: JobId) -> Option<(JobId, DemandId)> {
        let shares = &self.workers.shares;
        let now_ms = context.now.mono_ms;
        let has_little = shares.has_little(for_job, now_ms, WAIT_MS);
        let running = self.gangs.iter().filter(|(_, gang)| {
            gang.status == GangStatus::Running && gang.stays_until_ms <= now_ms
        });
        let order = |&(job, demand): &(JobId, DemandId)| {
            let excess = shares.excess_of(job);
            let roster = context.state.demand(job, demand)?.gang()?.roster.as_ref()?;
            let worker = self.workers.by_name(&roster.members.first()?.worker)?;
            let is_wanted = |member: &Member| self.exclusion(for_job, &member.worker).is_none();
            let is_of_use = is_of_use(context, for_job, &worker.numerics)
                && roster.members.iter().any(is_wanted);
            let is_spare = roster.members.len() as u32 <= excess;
            let may_leave = is_spare || has_little || self.can_go_on_smaller(context, job, demand);
            let leaves = excess > 0 && is_of_use && may_leave;
            leaves.then_some(((is_spare, excess, job), (job, demand)))
        };
        let gang = running.filter_map(|(key, _)| order(key)).max();
        gang.map(|(_, key)| key)
    }

    /// Long leases of owners that use more than their share, the latest first, as many as are needed.
    fn leases_to_leave(
        &self,
        context: Context<'_>,
        for_job: JobId,
        needed: u32,
    ) -> Vec<(Term, u64)> {
        let shares = &self.workers.shares;
        let now_ms = context.now.mono_ms;
        let is_long = |granted_ms: u64| now_ms >= granted_ms + WAIT_MS;
        let mut long: Vec<_> = self
            .leases
            .iter()
            .filter(|(_, lease)| is_long(lease.granted_ms) && shares.excess_of(lease.job) > 0)
            .filter(|(_, lease)| {
                let worker = self.workers.by_name(&lease.worker);
                worker.is_some_and(|worker| is_of_use(context, for_job, &worker.numerics))
                    && self.exclusion(for_job, &lease.worker).is_none()
            })
            .map(|(key, lease)| (Reverse(lease.granted_ms), *key, lease.job))
            .collect();
        long.sort_unstable();
        let most = long.first().map_or(0, |(.., job)| shares.excess_of(*job));
        let taken = long.into_iter().map(|(_, key, _)| key);
        taken.take(needed.min(most) as usize).collect()
    }

    /// Whether a gang can do with the part of its slots that its owner keeps: its ranks hand their state over then.
    fn can_go_on_smaller(&self, context: Context<'_>, job: JobId, demand: DemandId) -> bool {
        let gang = |gang: &GangState| {
            let size = gang.roster.as_ref()?.members.len() as u32;
            Some(self.most_ranks(job, gang, size) < size)
        };
        let state = context.state.demand(job, demand);
        state.and_then(|state| gang(state.gang()?)).unwrap_or(false)
    }

    /// Ends the roster of a gang that was told to give its slots back.
    pub(super) fn preempt(&mut self, context: Context<'_>, job: JobId, demand: DemandId) {
        let state = context.state.demand(job, demand);
        let gang = state.and_then(|state| state.gang());
        let Some((number, saved)) = gang.and_then(|gang| {
            let saved = gang
                .checkpoint
                .map_or(Step(0), |checkpoint| checkpoint.step);
            Some((gang.roster.as_ref()?.number, saved))
        }) else {
            return;
        };
        let notice = self
            .gangs
            .get_mut(&(job, demand))
            .and_then(|gang| gang.notice.take());
        if let Some(Notice { by, .. }) = notice {
            let step = saved.0;
            self.void(job, demand, number, RosterEnd::Preempted { by, step });
            #[cfg(evoring_injected_bugs)]
            if is_injected(InjectedBug::PreemptedForgotten) {
                self.gangs.remove(&(job, demand));
            }
        }
    }
}
