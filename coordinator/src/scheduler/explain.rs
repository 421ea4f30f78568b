//! Why a job waits.

use super::gangs::{GangStatus, GangWork};
use super::maps::MapWork;
use super::placement::most;
use super::reasons::{BlockedMap, DemandName, Reason, Shortage};
use super::{Context, Now, Scheduler, SlotState, Worker, gpu_need};
use crate::state::{DemandState, GangState, Job, Phase, State};
use evoring_protocol::numerics::{GpuNeed, NumericsClass};
use evoring_protocol::work::KernelName;
use evoring_protocol::{DemandId, JobId, WorkerId};
use std::collections::{BTreeMap, BTreeSet};

/// Whether workers of the class `other` can run a job: of its class, or with the GPU that it needs if it has none
/// yet.
fn suits(class: Option<&NumericsClass>, gpu: Option<GpuNeed>, other: &NumericsClass) -> bool {
    class.map_or_else(|| other.has(gpu), |class| class == other)
}

impl Scheduler {
    /// Why a job waits, or what it does; empty for an unknown job.
    pub fn explain(&self, id: JobId, state: &State, now: Now) -> Vec<Reason> {
        let context = Context { state, now };
        let Some(job) = state.jobs().get(&id) else {
            return Vec::new();
        };
        let work = match &job.phase {
            Phase::Active(work) => work,
            Phase::Finished { .. } => return vec![Reason::Finished(id)],
            Phase::Failed { error } => {
                let error = error.clone();
                return vec![Reason::Failed { job: id, error }];
            }
            Phase::Cancelled => return vec![Reason::Cancelled(id)],
        };
        let mut reasons = Vec::new();
        if let Some(reason) = self.share(id).filter(|_| self.is_waiting(id)) {
            reasons.push(reason);
        }
        if !self.is_writable {
            reasons.push(Reason::LogNotWritable);
        }
        if self.in_grace {
            let known = state.workers();
            let is_back = |worker: &&WorkerId| self.workers.is_connected(worker);
            reasons.push(Reason::AwaitsWorkers {
                back: known.keys().filter(is_back).count(),
                known: known.len(),
            });
        }
        if self.workers.connected().next().is_none() {
            reasons.push(Reason::NoWorker);
        }
        reasons.extend(self.quarantined(now));
        reasons.extend(self.set_aside(now));
        let excluded = self.exclusions_of(id);
        let excluded: Vec<_> = excluded
            .map(|(name, cause)| (name.clone(), cause))
            .collect();
        reasons.extend((!excluded.is_empty()).then_some(Reason::Excluded(excluded)));
        let distrusted = context.state.distrusted();
        if !distrusted.is_empty() {
            reasons.push(Reason::Distrusted(distrusted.iter().cloned().collect()));
        }
        if work.demands.values().any(|wanted| wanted.gang().is_some()) {
            reasons.extend(self.unreached(now));
        }
        let need = gpu_need(state, id);
        reasons.extend(self.other_classes(job, need));
        for (&demand, wanted) in &work.demands {
            reasons.extend(self.lacking_kernel(job, need, demand, wanted));
            reasons.extend(self.slow_rank(id, demand, wanted));
            reasons.extend(self.leaving(id, demand, wanted, now));
            reasons.push(match wanted.gang() {
                Some(gang) => self.explain_gang(context, id, job, demand, wanted, gang),
                None => self.explain_map(context, id, job, demand, wanted),
            });
        }
        reasons
    }

    /// Whether a gang of `ranks` fits on the slots that are present and have such a GPU, if one is needed.
    ///
    /// # Errors
    /// What is missing.
    pub fn fits(&self, ranks: u32, need: Option<GpuNeed>) -> Result<(), Shortage> {
        // What is no gang waits for a slot, but not for a GPU that nobody has.
        let needed = ranks.max(u32::from(need.is_some()));
        self.shortage(None, need, needed).map_or(Ok(()), Err)
    }

    /// Whether workers are connected and none of them has `kernel`.
    pub fn lacks_kernel(&self, kernel: &KernelName) -> bool {
        self.workers.connected().next().is_some() && !self.workers.any_runs(kernel)
    }

    /// What is missing for so many slots on one host, or on hosts that are linked, if anything is.
    pub(super) fn shortage(
        &self,
        class: Option<&NumericsClass>,
        gpu: Option<GpuNeed>,
        needed: u32,
    ) -> Option<Shortage> {
        let mut hosts: BTreeMap<(&str, &NumericsClass), (u32, bool)> = BTreeMap::new();
        for (_, worker) in self.workers.connected() {
            if suits(class, gpu, &worker.numerics) {
                let host = hosts.entry((&worker.host, &worker.numerics));
                let (slots, is_linked) = host.or_insert((0, true));
                *slots += worker.slots.len() as u32;
                if *slots >= needed {
                    return None;
                }
                *is_linked &= worker.listens.is_some();
            }
        }
        let mut places: BTreeMap<(Option<&str>, &NumericsClass), u32> = BTreeMap::new();
        for ((host, class), (slots, is_linked)) in hosts {
            // Linked hosts count as one.
            let host = (!is_linked).then_some(host);
            *places.entry((host, class)).or_default() += slots;
        }
        let shortage = Shortage {
            needed,
            gpu,
            together: places.values().copied().max().unwrap_or(0),
            present: places.values().sum(),
        };
        (shortage.together < needed).then_some(shortage)
    }

    /// What a job's owner uses, if somebody else waits for slots.
    fn share(&self, id: JobId) -> Option<Reason> {
        let shares = &self.workers.shares;
        let (owner, slots, entitled) = shares.share_of(id).filter(|_| shares.others_wait(id))?;
        Some(Reason::Share {
            owner: owner.map(str::to_owned),
            slots,
            entitled,
        })
    }

    /// To whom a gang is about to give its slots.
    fn leaving(
        &self,
        id: JobId,
        demand: DemandId,
        wanted: &DemandState,
        now: Now,
    ) -> Option<Reason> {
        let notice = self.gangs.get(&(id, demand))?.notice.as_ref()?;
        Some(Reason::GangLeaves {
            gang: DemandName::new(demand, wanted),
            by: notice.by.clone(),
            left_ms: notice.until_ms.saturating_sub(now.mono_ms),
        })
    }

    fn quarantined(&self, now: Now) -> Option<Reason> {
        let left_ms = |(name, worker): (&WorkerId, &Worker)| {
            let until_ms = worker.failures.quarantined_until_ms?;
            Some((name.clone(), until_ms.saturating_sub(now.mono_ms)))
        };
        let workers: Vec<_> = self.workers.connected().filter_map(left_ms).collect();
        (!workers.is_empty()).then_some(Reason::Quarantine(workers))
    }

    /// Workers that are much slower than their like.
    fn set_aside(&self, now: Now) -> Option<Reason> {
        let slow = |(name, worker): (&WorkerId, &Worker)| {
            let until_ms = worker.pace.aside_until_ms?;
            let left_ms = until_ms.saturating_sub(now.mono_ms);
            Some((name.clone(), worker.pace.times, left_ms))
        };
        let workers: Vec<_> = self.workers.connected().filter_map(slow).collect();
        (!workers.is_empty()).then_some(Reason::Slow(workers))
    }

    fn unreached(&self, now: Now) -> Option<Reason> {
        let connected = self.workers.connected();
        let unreached = connected.filter(|(_, worker)| !worker.is_linked(now.mono_ms));
        let told = |(name, worker): (&WorkerId, &Worker)| {
            let left_ms = worker.unreached.until_ms.saturating_sub(now.mono_ms);
            Some((name.clone(), worker.listens?, left_ms))
        };
        let workers: Vec<_> = unreached.filter_map(told).collect();
        (!workers.is_empty()).then_some(Reason::Unreached(workers))
    }

    fn other_classes(&self, job: &Job, need: Option<GpuNeed>) -> Option<Reason> {
        let class = job.numerics.clone()?;
        let workers: Vec<_> = self
            .workers
            .connected()
            .filter(|(_, worker)| worker.numerics != class && worker.numerics.has(need))
            .map(|(name, worker)| (name.clone(), worker.numerics.clone()))
            .collect();
        (!workers.is_empty()).then_some(Reason::OtherClass { class, workers })
    }

    /// The kernel of a demand, if workers of the job's class are connected and none has it.
    fn lacking_kernel(
        &self,
        job: &Job,
        need: Option<GpuNeed>,
        demand: DemandId,
        wanted: &DemandState,
    ) -> Option<Reason> {
        let kernel = &wanted.call().kernel;
        let class = job.numerics.as_ref();
        let workers = self.workers.connected().map(|(_, worker)| worker);
        let of_class = workers.filter(|worker| suits(class, need, &worker.numerics));
        let has_kernel: Vec<bool> = of_class
            .map(|worker| worker.kernels.contains(kernel))
            .collect();
        let is_missing = !has_kernel.is_empty() && !has_kernel.contains(&true);
        is_missing.then(|| Reason::NoKernel {
            name: DemandName::new(demand, wanted),
            kernel: kernel.clone(),
            is_for_gpus: need.is_some(),
        })
    }

    /// The rank of a gang for which the others wait.
    fn slow_rank(&self, id: JobId, demand: DemandId, wanted: &DemandState) -> Option<Reason> {
        let roster = wanted.gang()?.roster.as_ref()?;
        let (rank, times) = self.gangs.get(&(id, demand))?.slow_rank()?;
        Some(Reason::SlowRank {
            gang: DemandName::new(demand, wanted),
            rank,
            member: roster.members.get(rank.0 as usize)?.clone(),
            times,
        })
    }

    fn explain_gang(
        &self,
        context: Context<'_>,
        id: JobId,
        job: &Job,
        demand: DemandId,
        wanted: &DemandState,
        gang: &GangState,
    ) -> Reason {
        let name = DemandName::new(demand, wanted);
        let work = self.gangs.get(&(id, demand));
        if let Some(roster) = &gang.roster {
            let is_ending = |work: &GangWork| matches!(work.status, GangStatus::Ending { .. });
            return Reason::GangRuns {
                gang: name,
                roster: roster.number,
                members: roster.members.clone(),
                is_ending: work.is_some_and(is_ending),
            };
        }
        let (class, need) = (job.numerics.as_ref(), gpu_need(context.state, id));
        if let Some(shortage) = self.shortage(class, need, gang.min) {
            return Reason::Lacks { name, shortage };
        }
        let connected = self.workers.connected();
        let classes: BTreeSet<NumericsClass> = connected
            .map(|(_, worker)| worker.numerics.clone())
            .filter(|other| suits(class, need, other))
            .collect();
        let idle = classes.iter().map(|class| {
            let kernel = &gang.call.kernel;
            let turn = self.workers.shares.turn(id, gang.min);
            let hosts = self.host_slots(context, turn, (class, kernel), 0, &BTreeSet::new());
            most(&hosts, |slots| slots.idle.len() as u32) as usize
        });
        let idle = idle.max();
        let since_ms = work.and_then(GangWork::waits_since_ms);
        Reason::GangWaits {
            gang: name,
            slots: (gang.min, gang.max),
            idle: idle.unwrap_or(0),
            held: self.held_by_gangs(),
            starts_in_ms: self.starts_in_ms(context, (id, demand), gang.min),
            waited_ms: since_ms.map_or(0, |since_ms| context.now.mono_ms.saturating_sub(since_ms)),
        }
    }

    fn explain_map(
        &self,
        context: Context<'_>,
        id: JobId,
        job: &Job,
        demand: DemandId,
        wanted: &DemandState,
    ) -> Reason {
        let (class, need) = (job.numerics.as_ref(), gpu_need(context.state, id));
        let shortage = self.shortage(class, need, 1);
        if let Some(shortage) = shortage.filter(|_| need.is_some()) {
            return Reason::Lacks {
                name: DemandName::new(demand, wanted),
                shortage,
            };
        }
        let total = wanted.map().map_or(0, |map| map.items.len());
        let open = wanted.map().map_or(0, |map| map.open as usize);
        let waiting = self.maps.get(&(id, demand)).map_or(0, MapWork::waiting);
        let slots = self
            .leases
            .values()
            .filter(|lease| (lease.job, lease.demand) == (id, demand))
            .count();
        let is_blocked = waiting > 0 && slots == 0;
        let others = || BlockedMap {
            held: self.held_by_gangs(),
            leases: self.leases.len(),
            starts_in_ms: self.starts_in_ms(context, (id, demand), 1),
        };
        Reason::Map {
            map: DemandName::new(demand, wanted),
            done: total - open.min(total),
            total,
            waiting,
            slots,
            others: is_blocked.then(others),
        }
    }

    /// Number of slots that gangs hold.
    fn held_by_gangs(&self) -> usize {
        self.workers
            .connected()
            .flat_map(|(_, worker)| &worker.slots)
            .filter(|slot| matches!(slot.state, SlotState::Rank(_) | SlotState::Promised(..)))
            .count()
    }
}
