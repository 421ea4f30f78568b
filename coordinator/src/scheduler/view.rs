//! Read-only queries of the scheduler, for clients and metrics.

use super::context::Context;
use super::explain::Explainer;
use super::gangs::{GangStatus, GangTracker, find_shortage};
use super::{Now, Reason, Scheduler, Shortage, SlotState, Worker, memory};
use crate::state::{Job, Phase, State};
use evoring_protocol::client::{JobStatus, JobView, OwnerView, WorkerView};
use evoring_protocol::numerics::GpuRequirement;
use evoring_protocol::work::{KernelName, Progress};
use evoring_protocol::{DemandId, JobId, WorkerId, limits};

/// Builds a job's client-facing status from the replicated state, without live scheduler data.
pub fn job_view(id: JobId, job: &Job) -> JobView {
    let (status, error, metrics) = match &job.phase {
        Phase::Active(_) if job.started_ms.is_none() => (JobStatus::Queued, None, Vec::new()),
        Phase::Active(_) => (JobStatus::Running, None, Vec::new()),
        Phase::Finished { metrics } => (JobStatus::Finished, None, metrics.clone()),
        Phase::Failed { error } => (JobStatus::Failed, Some(error.clone()), Vec::new()),
        Phase::Cancelled => (JobStatus::Cancelled, None, Vec::new()),
    };
    let maps = || {
        job.work()
            .into_iter()
            .flat_map(|work| work.demands.values())
            .filter_map(|demand| demand.map())
    };
    let total: u64 = maps().map(|map| map.items.len() as u64).sum();
    let open: u64 = maps().map(|map| u64::from(map.open)).sum();
    JobView {
        job: id,
        name: job.name.clone(),
        kind: job.kind.clone(),
        owner: job.owner.clone(),
        resources: job.resources,
        policy: job.policy,
        status,
        stage: job.stage.clone(),
        stages: job.stages.clone(),
        submitted_ms: job.submitted_ms,
        started_ms: job.started_ms,
        ended_ms: job.ended_ms,
        error,
        slots: 0,
        items: (total.saturating_sub(open), total),
        evaluated: job.evaluated,
        cache_hits: job.cache_hits,
        retries: job.retries,
        progress: Vec::from_iter(job.progress.clone()),
        metrics,
        artifacts: job.artifacts.clone(),
        labels: job
            .labels
            .iter()
            .map(|(key, value)| (key.clone(), value.clone()))
            .collect(),
    }
}

/// Returns the done and total item counts of each of a job's maps, for status output.
fn map_progress(job: &Job) -> impl Iterator<Item = (String, Progress)> {
    let demands = job
        .work()
        .into_iter()
        .flat_map(|work| work.demands.values());
    demands.filter_map(|wanted| {
        let map = wanted.map()?;
        let total = map.items.len() as u64;
        let progress = Progress {
            done: total.saturating_sub(map.open.into()),
            total,
            values: Vec::new(),
        };
        Some((wanted.title.clone(), progress))
    })
}

impl Scheduler {
    /// Returns whether the leader is still waiting for known workers to reconnect.
    pub fn is_in_grace(&self) -> bool {
        self.timers.is_in_grace()
    }

    /// Returns all workers that this leader has seen, sorted by name.
    pub fn workers(&self) -> impl Iterator<Item = (&WorkerId, &Worker)> {
        self.workers.iter()
    }

    /// Checks whether the connected workers are large enough for a job whose gangs need `ranks`
    /// slots (0 for a job without gangs), each with the given GPU and kernel.
    ///
    /// # Errors
    /// Returns the required and the available slots if they are not.
    pub fn fits(
        &self,
        ranks: u32,
        need: Option<GpuRequirement>,
        kernel: Option<&KernelName>,
    ) -> Result<(), Shortage> {
        // A job without gangs may wait for a worker, but not for a GPU that the cluster lacks.
        let needed = ranks.max(u32::from(need.is_some()));
        find_shortage(&self.workers, None, need, kernel, needed).map_or(Ok(()), Err)
    }

    /// Returns whether at least one worker is connected but none provides `kernel`.
    pub fn lacks_kernel(&self, kernel: &KernelName) -> bool {
        self.workers.connected().next().is_some() && !self.workers.any_runs(kernel)
    }

    /// Checks whether an owner's use of coordinator memory allows it to submit more work.
    ///
    /// # Errors
    /// Returns the message for the client if the owner is over its limit.
    pub fn check_memory(&self, owner: Option<&str>) -> Result<(), String> {
        let (own_bytes, total_bytes) = self.workers.shares().bytes(owner);
        memory::admit(owner, own_bytes, total_bytes)
    }

    /// Explains why a job is pending or where it is running; empty for an unknown job.
    pub fn explain(&self, id: JobId, state: &State, now: Now) -> Vec<Reason> {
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
        let explainer = Explainer {
            cx: &Context::new(state, now),
            job: id,
            workers: &self.workers,
            maps: &self.maps,
            gangs: &self.gangs,
            gang_queue: &self.gang_queue,
            preemptor: &self.preemptor,
        };
        let mut reasons = Vec::from_iter(explainer.share().filter(|_| self.is_waiting(id)));
        reasons.extend((!self.is_writable).then_some(Reason::LogNotWritable));
        reasons.extend(self.is_in_grace().then(|| explainer.awaited_workers()));
        reasons.extend(explainer.unusable_workers(work));
        for (&demand, state) in &work.demands {
            reasons.extend(explainer.demand(demand, state));
        }
        reasons
    }

    /// Returns a job's client-facing status with its slots and progress; `None` if unknown.
    pub fn job(&self, id: JobId, state: &State) -> Option<JobView> {
        let job = state.jobs().get(&id)?;
        let (slots, mut view) = (self.slots_of(id), job_view(id, job));
        if view.status == JobStatus::Running && slots == 0 && self.is_waiting(id) {
            view.status = JobStatus::Queued;
        }
        Some(JobView {
            slots,
            progress: self
                .job_progress(id, job)
                .chain(map_progress(job))
                .take(limits::SHOWN_PROGRESS)
                .collect(),
            ..view
        })
    }

    /// Returns whether any gang or item of a job is waiting for slots.
    fn is_waiting(&self, id: JobId) -> bool {
        let is_waiting = |gang: &GangTracker| matches!(gang.status(), GangStatus::Waiting { .. });
        self.maps
            .queue()
            .of_job(id)
            .any(|(_, map)| map.waiting() > 0)
            || self.gangs.of_job(id).any(|(_, gang)| is_waiting(gang))
    }

    /// Returns, as a metric label, why the oldest queued job without any slot is waiting.
    pub fn oldest_waits(&self, state: &State, now: Now) -> Option<&'static str> {
        let waits = |id: JobId| self.is_waiting(id) && self.slots_of(id) == 0;
        let (id, ..) = state.active_jobs().find(|(id, ..)| waits(*id))?;
        let reasons = self.explain(id, state, now);
        reasons.iter().find_map(Reason::waits_for)
    }

    fn slots_of(&self, id: JobId) -> u32 {
        let promised = |gang: &GangTracker| match gang.status() {
            GangStatus::Proposed { slots, .. } => slots,
            _ => 0,
        };
        let gangs = self.gangs.of_job(id);
        let promised: u32 = gangs.map(|(_, gang)| promised(gang)).sum();
        self.workers.shares().slots_of(id).saturating_sub(promised)
    }

    /// Returns whether the scheduler tracks a map or gang, as it must for every one in the
    /// replicated state.
    pub fn knows(&self, job: JobId, demand: DemandId) -> bool {
        self.maps.queue().get((job, demand)).is_some() || self.gangs.get((job, demand)).is_some()
    }

    /// Returns the slot usage and fair share of each job owner.
    pub fn owners(&self, state: &State) -> Vec<OwnerView> {
        self.workers.shares().views(state.owners().quotas())
    }

    /// Returns the progress of a job and of each of its running gangs, labeled by title.
    pub fn job_progress<'a>(
        &'a self,
        id: JobId,
        job: &'a Job,
    ) -> impl Iterator<Item = (String, Progress)> + 'a {
        let demands = job.work().into_iter().flat_map(|work| &work.demands);
        let gangs = demands.filter_map(move |(&demand, wanted)| {
            wanted.gang()?.roster.as_ref()?;
            let progress = self.gangs.get((id, demand))?.progress()?.clone();
            Some((wanted.title.clone(), progress))
        });
        let all = job.progress.clone().into_iter().chain(gangs);
        all.take(limits::SHOWN_PROGRESS)
    }

    /// Returns the client-facing status of every worker that this leader has seen, by name.
    pub fn worker_views(&self) -> Vec<WorkerView> {
        self.workers
            .iter()
            .map(|(name, worker)| WorkerView {
                worker: name.clone(),
                connected: worker.connection.is_some(),
                process: worker.process,
                executors: worker.slots.iter().map(|slot| slot.executor).collect(),
                host: worker.host.clone(),
                slots: worker.slots.len() as u32,
                busy: worker
                    .slots
                    .iter()
                    .filter(|slot| matches!(slot.state, SlotState::Lease(..) | SlotState::Rank(_)))
                    .count() as u32,
                numerics: worker.numerics.0.clone(),
                metrics: worker.metrics.map(|address| address.to_string()),
                kernels: worker.kernels.iter().cloned().collect(),
            })
            .collect()
    }
}
