//! Jobs and workers as people see them.

use super::gangs::{GangStatus, GangWork};
use super::{Now, Reason, Scheduler, SlotState};
use crate::state::{Job, Phase, State};
use evoring_protocol::client::{JobStatus, JobView, OwnerView, WorkerView};
use evoring_protocol::limits;
use evoring_protocol::work::Progress;
use evoring_protocol::{DemandId, JobId};

/// The state's part of a job's view.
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

/// How far the items of each map are. Most maps are short, so that these are no metrics.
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
    /// A job with what the scheduler knows of it; `None` for an unknown one.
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

    /// Whether a gang or items of a job wait for slots.
    pub(super) fn is_waiting(&self, id: JobId) -> bool {
        let demands = (id, DemandId(0))..=(id, DemandId(u32::MAX));
        let mut gangs = self.gangs.range(demands.clone());
        let mut maps = self.maps.range(demands);
        maps.any(|(_, map)| map.waiting() > 0)
            || gangs.any(|(_, gang)| matches!(gang.status, GangStatus::Waiting { .. }))
    }

    /// Why the oldest job that has no slot waits, if there is one.
    pub fn oldest_waits(&self, state: &State, now: Now) -> Option<&'static str> {
        let waits = |id: JobId| self.is_waiting(id) && self.slots_of(id) == 0;
        let (id, ..) = state.active_jobs().find(|(id, ..)| waits(*id))?;
        let reasons = self.explain(id, state, now);
        reasons.iter().find_map(Reason::waits_for)
    }

    fn slots_of(&self, id: JobId) -> u32 {
        let promised = |gang: &GangWork| match gang.status {
            GangStatus::Proposed { slots, .. } => slots,
            _ => 0,
        };
        let gangs = self
            .gangs
            .range((id, DemandId(0))..=(id, DemandId(u32::MAX)));
        let promised: u32 = gangs.map(|(_, gang)| promised(gang)).sum();
        self.workers.shares.slots_of(id).saturating_sub(promised)
    }

    /// Whether this map or gang is scheduled: true of all that the state has.
    pub fn knows(&self, job: JobId, demand: DemandId) -> bool {
        self.maps.contains_key(&(job, demand)) || self.gangs.contains_key(&(job, demand))
    }

    /// Who uses how many slots.
    pub fn owners(&self, state: &State) -> Vec<OwnerView> {
        self.workers.shares.views(state.owners().quotas())
    }

    /// How far a job has come, and then each of its gangs, by their titles.
    pub fn job_progress<'a>(
        &'a self,
        id: JobId,
        job: &'a Job,
    ) -> impl Iterator<Item = (String, Progress)> + 'a {
        let demands = job.work().into_iter().flat_map(|work| &work.demands);
        let gangs = demands.filter_map(move |(&demand, wanted)| {
            wanted.gang()?.roster.as_ref()?;
            let progress = self.gangs.get(&(id, demand))?.progress.clone()?;
            Some((wanted.title.clone(), progress))
        });
        let all = job.progress.clone().into_iter().chain(gangs);
        all.take(limits::SHOWN_PROGRESS)
    }

    /// All workers seen by this leader, by name.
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
