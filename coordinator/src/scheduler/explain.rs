//! Collects the reasons that `evoring explain` prints for an active job.

use super::context::Context;
use super::estimate::starts_in_ms;
use super::gangs::{GangQueue, GangTable, GangTracker, find_shortage};
use super::maps::{ItemQueue, MapScheduler};
use super::preemption::Preemptor;
use super::reasons::{BlockedMap, DemandName, Reason, Shortage};
use super::table::{Worker, WorkerTable};
use crate::state::{ActiveJob, DemandState, GangState};
use evoring_protocol::work::KernelName;
use evoring_protocol::{DemandId, JobId, WorkerId};

/// A read-only view of the scheduler from the perspective of one job.
pub struct Explainer<'a> {
    pub cx: &'a Context<'a>,
    pub job: JobId,
    pub workers: &'a WorkerTable,
    pub maps: &'a MapScheduler,
    pub gangs: &'a GangTable,
    pub gang_queue: &'a GangQueue,
    pub preemptor: &'a Preemptor,
}

impl Explainer<'_> {
    /// Explains the slot usage and fair share of the job's owner, if other owners are waiting.
    pub fn share(&self) -> Option<Reason> {
        let shares = self.workers.shares();
        let (owner, slots, fair_share) = shares.share_of(self.job)?;
        shares.others_waiting(self.job).then(|| Reason::FairShare {
            owner: owner.map(str::to_owned),
            slots,
            fair_share,
        })
    }

    /// Reports how many of the known workers have reconnected since the leader changed.
    pub fn awaited_workers(&self) -> Reason {
        let known = self.cx.state.workers();
        let back = known.keys().filter(|it| self.workers.is_connected(it));
        Reason::WaitingForWorkers {
            back: back.count(),
            known: known.len(),
        }
    }

    /// Reports the workers that the job cannot use, grouped by cause.
    pub fn unusable_workers(&self, work: &ActiveJob) -> Vec<Reason> {
        let now_ms = self.cx.now.mono_ms;
        let left_ms = |until_ms: u64| until_ms.saturating_sub(now_ms);
        let has_no_worker = self.workers.connected().next().is_none();
        let quarantined = self.select_workers(|name, worker| {
            Some((name.clone(), left_ms(worker.failures.quarantined_until_ms?)))
        });
        let stragglers = self.select_workers(|name, Worker { slowdown, .. }| {
            Some((
                name.clone(),
                slowdown.factor,
                left_ms(slowdown.paused_until_ms?),
            ))
        });
        let excluded = self.maps.exclusions().of_job(self.job, now_ms);
        let excluded = non_empty(excluded.map(|(name, cause)| (name.clone(), cause)));
        let distrusted = non_empty(self.cx.state.distrusted().iter().cloned());
        let has_gangs = work.demands.values().any(|it| it.gang().is_some());
        let unreachable = has_gangs.then(|| {
            self.select_workers(|name, worker| {
                let address = worker.peer_address.filter(|_| !worker.is_linked(now_ms))?;
                Some((name.clone(), address, left_ms(worker.unreachable.until_ms)))
            })
        });
        let reasons = [
            has_no_worker.then_some(Reason::NoWorker),
            quarantined.map(Reason::Quarantine),
            stragglers.map(Reason::Stragglers),
            excluded.map(Reason::Excluded),
            distrusted.map(Reason::Distrusted),
            unreachable.flatten().map(Reason::Unreachable),
            self.other_classes(),
        ];
        reasons.into_iter().flatten().collect()
    }

    /// Reports the state of one of the job's maps or gangs.
    pub fn demand(&self, demand: DemandId, state: &DemandState) -> impl Iterator<Item = Reason> {
        let name = DemandName::new(demand, state);
        let reasons = [
            self.missing_kernel(&name, state),
            self.straggling_rank(&name, state),
            self.preemption(&name),
            Some(match state.gang() {
                Some(gang) => self.gang(name, gang),
                None => self.map(name, state),
            }),
        ];
        reasons.into_iter().flatten()
    }

    /// Collects the `Some` results of `select` over all connected workers; `None` if empty.
    fn select_workers<T>(
        &self,
        select: impl Fn(&WorkerId, &Worker) -> Option<T>,
    ) -> Option<Vec<T>> {
        let workers = self.workers.connected();
        non_empty(workers.filter_map(|(name, worker)| select(name, worker)))
    }

    fn other_classes(&self) -> Option<Reason> {
        let (class, need) = (self.cx.class(self.job)?.clone(), self.cx.gpu_need(self.job));
        let workers = self.select_workers(|name, Worker { numerics, .. }| {
            (*numerics != class && numerics.satisfies(need))
                .then(|| (name.clone(), numerics.clone()))
        })?;
        Some(Reason::NumericsMismatch { class, workers })
    }

    /// Reports the compute kernel that a map or gang needs, if no suitable worker provides it.
    fn missing_kernel(&self, name: &DemandName, state: &DemandState) -> Option<Reason> {
        let kernel = &state.call().kernel;
        let has_kernel = self.select_workers(|_, worker| {
            let is_suitable = self.cx.suits(self.job, &worker.numerics);
            is_suitable.then(|| worker.kernels.contains(kernel))
        })?;
        (!has_kernel.contains(&true)).then(|| Reason::NoKernel {
            name: name.clone(),
            kernel: kernel.clone(),
            is_for_gpus: self.cx.gpu_need(self.job).is_some(),
        })
    }

    fn straggling_rank(&self, name: &DemandName, state: &DemandState) -> Option<Reason> {
        let roster = state.gang()?.roster.as_ref()?;
        let (rank, factor) = self.gangs.get((self.job, name.demand))?.straggler()?;
        Some(Reason::StragglerRank {
            gang: name.clone(),
            rank,
            member: roster.members.get(rank.0 as usize)?.clone(),
            times: factor,
        })
    }

    fn preemption(&self, name: &DemandName) -> Option<Reason> {
        let notice = self.preemptor.notice((self.job, name.demand))?;
        Some(Reason::GangPreempting {
            gang: name.clone(),
            by: notice.by.clone(),
            left_ms: notice.until_ms.saturating_sub(self.cx.now.mono_ms),
        })
    }

    fn gang(&self, name: DemandName, gang: &GangState) -> Reason {
        let Self {
            cx, job, workers, ..
        } = *self;
        let tracker = self.gangs.get((job, name.demand));
        if let Some(roster) = &gang.roster {
            return Reason::GangRunning {
                gang: name,
                roster: roster.number,
                members: roster.members.clone(),
                is_ending: tracker.is_some_and(GangTracker::is_ending),
            };
        }
        if let Some(shortage) = self.shortage(Some(&gang.call.kernel), gang.min) {
            return Reason::InsufficientSlots { name, shortage };
        }
        let classes = workers.classes().filter(|class| cx.suits(job, class));
        let idle = classes.map(|it| self.gang_queue.idle_together(cx, workers, job, gang, it));
        let since_ms = tracker.and_then(GangTracker::waiting_since_ms);
        Reason::GangPending {
            slots: (gang.min, gang.max),
            idle: idle.max().unwrap_or(0) as usize,
            held: self.gang_slots(),
            starts_in_ms: self.starts_in_ms(name.demand, gang.min),
            waited_ms: since_ms.map_or(0, |since_ms| cx.now.mono_ms.saturating_sub(since_ms)),
            gang: name,
        }
    }

    fn map(&self, name: DemandName, state: &DemandState) -> Reason {
        if let Some(shortage) = self
            .shortage(None, 1)
            .filter(|shortage| shortage.gpu.is_some())
        {
            return Reason::InsufficientSlots { name, shortage };
        }
        let (key, queue) = ((self.job, name.demand), self.maps.queue());
        let total = state.map().map_or(0, |map| map.items.len());
        let open = state.map().map_or(0, |map| map.open as usize);
        let waiting = queue.get(key).map_or(0, ItemQueue::waiting);
        let leases = queue.leases().iter();
        let slots = leases.filter(|(_, lease)| lease.map() == key).count();
        let others = (waiting > 0 && slots == 0).then(|| BlockedMap {
            held: self.gang_slots(),
            leases: queue.leases().iter().len(),
            starts_in_ms: self.starts_in_ms(name.demand, 1),
        });
        Reason::Map {
            map: name,
            done: total.saturating_sub(open),
            total,
            waiting,
            slots,
            others,
        }
    }

    fn shortage(&self, kernel: Option<&KernelName>, needed: u32) -> Option<Shortage> {
        let (class, need) = (self.cx.class(self.job), self.cx.gpu_need(self.job));
        find_shortage(self.workers, class, need, kernel, needed)
    }

    fn starts_in_ms(&self, demand: DemandId, needed: u32) -> Option<f64> {
        let (key, maps) = ((self.job, demand), self.maps.queue());
        starts_in_ms(self.cx, self.workers, maps, self.gangs, key, needed)
    }

    /// Returns the number of slots that gangs occupy.
    fn gang_slots(&self) -> usize {
        let slots = self.workers.connected().flat_map(|(_, it)| &it.slots);
        slots.filter(|slot| slot.state.is_gang()).count()
    }
}

fn non_empty<T>(items: impl Iterator<Item = T>) -> Option<Vec<T>> {
    Some(items.collect::<Vec<_>>()).filter(|items| !items.is_empty())
}
