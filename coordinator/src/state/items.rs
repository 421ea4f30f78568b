//! State machine handlers for the results, failures and retries of a parallel map's tasks.

use super::cache::FitnessCache;
use super::map::ItemState;
use super::{DemandState, Effect, ItemReport, Job, MapState, State};
use evoring_jobs::driver::{DriverEvent, UncheckedResult};
use evoring_protocol::event::EventKind;
use evoring_protocol::numerics::NumericsClass;
use evoring_protocol::work::WorkError;
use evoring_protocol::{Attempt, DemandId, ItemIndex, JobId, WorkerId};
use std::collections::BTreeSet;

impl State {
    /// Pins a job to a group of bit-identical workers, then completes tasks from the result cache.
    pub(super) fn assign_class(
        &mut self,
        index: u64,
        id: JobId,
        class: NumericsClass,
        effects: &mut Vec<Effect>,
    ) {
        let Some(job) = self.jobs.get_mut(&id) else {
            return;
        };
        if job.numerics.is_some() || job.work().is_none() {
            return;
        }
        job.numerics = Some(class.clone());
        job.started_ms.get_or_insert(self.time_ms);
        let mut complete = Vec::new();
        if let Some(work) = job.work_mut() {
            for (&demand, state) in &mut work.demands {
                if let Some(map) = state.map_mut() {
                    map.resolve_from_cache(&self.cache, &class, ItemIndex(0));
                    if map.is_complete() || map.is_open {
                        complete.push(demand);
                    }
                }
            }
        }
        effects.push(Effect::ClassAssigned { job: id });
        for demand in complete {
            self.finish_map(index, id, demand, effects);
        }
    }

    /// Records results and failed attempts for tasks of a parallel map.
    pub(super) fn record(
        &mut self,
        index: u64,
        id: JobId,
        demand: DemandId,
        reports: &[ItemReport],
        effects: &mut Vec<Effect>,
    ) {
        let Some(job) = self.jobs.get_mut(&id) else {
            return;
        };
        let class = job.numerics.clone();
        let Some(state) = job
            .work_mut()
            .and_then(|work| work.demands.get_mut(&demand))
        else {
            return;
        };
        let stage = state.stage.clone();
        let Some(map) = state.map_mut() else { return };
        let changes = map.record(reports, &mut self.cache, class.as_ref());
        let is_complete = map.is_complete();
        job.evaluated += changes.recorded.len() as u64;
        job.retries += changes.retried.len() as u64;
        if !changes.recorded.is_empty() {
            effects.push(Effect::Event(EventKind::ItemsRecorded {
                job: id,
                demand,
                stage: stage.clone(),
                items: changes.recorded.clone(),
            }));
            effects.push(Effect::ItemsRecorded {
                job: id,
                demand,
                items: changes.recorded,
            });
        }
        if let Some(error) = changes.failed {
            self.fail_demand(index, id, demand, error, effects);
            return;
        }
        if !changes.retried.is_empty() {
            let items = changes.retried.iter().map(|&(item, _)| item).collect();
            effects.push(Effect::Event(EventKind::ItemsRetried {
                job: id,
                demand,
                stage,
                items: changes.retried,
                reason: changes.reason,
            }));
            effects.push(Effect::ItemsPending {
                job: id,
                demand,
                items,
            });
        }
        if is_complete {
            self.finish_map(index, id, demand, effects);
        }
    }

    /// Excludes a faulty worker from scheduling and recomputes its results in unfinished maps.
    pub(super) fn distrust(
        &mut self,
        worker: WorkerId,
        answers: Vec<(JobId, DemandId, Vec<ItemIndex>)>,
        effects: &mut Vec<Effect>,
    ) {
        let reason = format!("worker {worker} returned wrong results");
        self.distrusted.insert(worker.clone());
        effects.push(Effect::WorkerDrained { worker });
        // The cache does not track which worker produced a result, and would serve wrong ones to
        // later generations and other jobs.
        self.cache = FitnessCache::default();
        for (id, demand, items) in answers {
            let Some(job) = self.jobs.get_mut(&id) else {
                continue;
            };
            let Some(class) = job.numerics.clone() else {
                continue;
            };
            let work = job.work_mut();
            let Some(state) = work.and_then(|work| work.demands.get_mut(&demand)) else {
                continue;
            };
            let reopened = state
                .map_mut()
                .map(|map| map.reopen(&items, &mut self.cache, &class));
            self.emit_reopened(id, demand, reopened.unwrap_or_default(), &reason, effects);
        }
    }

    /// Counts retries and requests rescheduling for tasks whose results were discarded.
    pub(super) fn emit_reopened(
        &mut self,
        id: JobId,
        demand: DemandId,
        attempts: Vec<(ItemIndex, Attempt)>,
        reason: &str,
        effects: &mut Vec<Effect>,
    ) {
        let state = self.demand(id, demand).filter(|_| !attempts.is_empty());
        let stage = state.map(|state| state.stage.clone());
        let Some((stage, job)) = stage.zip(self.jobs.get_mut(&id)) else {
            return;
        };
        job.retries += attempts.len() as u64;
        let items = attempts.iter().map(|(item, _)| *item).collect();
        effects.push(Effect::Event(EventKind::ItemsRetried {
            job: id,
            demand,
            stage,
            items: attempts,
            reason: reason.to_owned(),
        }));
        effects.push(Effect::ItemsPending {
            job: id,
            demand,
            items,
        });
    }

    /// Notifies a job that task results it already received may be wrong.
    pub(super) fn retract(
        &mut self,
        index: u64,
        id: JobId,
        demand: DemandId,
        mut results: Vec<UncheckedResult>,
        effects: &mut Vec<Effect>,
    ) {
        let map = self.demand(id, demand).and_then(DemandState::map);
        let Some(map) = map.filter(|map| map.is_open) else {
            return;
        };
        let mut seen = BTreeSet::new();
        results.retain(|result| {
            let state = map.states.get(result.index.0 as usize);
            matches!(state, Some(ItemState::Done(_))) && seen.insert(result.index)
        });
        if !results.is_empty() {
            self.step(
                index,
                id,
                DriverEvent::Retracted { demand, results },
                effects,
            );
        }
    }

    /// Delivers the task results of one log entry to jobs that stream them, as one event per map.
    pub(super) fn deliver_results(&mut self, index: u64, effects: &mut Vec<Effect>) {
        let recorded = effects.iter().filter_map(|effect| match effect {
            Effect::ItemsRecorded { job, demand, .. } => Some((*job, *demand)),
            _ => None,
        });
        let maps: BTreeSet<(JobId, DemandId)> = recorded.collect();
        for (job, demand) in maps {
            self.deliver_map_results(index, job, demand, effects);
        }
    }

    fn deliver_map_results(
        &mut self,
        index: u64,
        id: JobId,
        demand: DemandId,
        effects: &mut Vec<Effect>,
    ) {
        let work = self.jobs.get_mut(&id).and_then(Job::work_mut);
        let map = work.and_then(|work| work.demands.get_mut(&demand)?.map_mut());
        let results = map.map(MapState::take_undelivered).unwrap_or_default();
        if !results.is_empty() {
            self.step(index, id, DriverEvent::Results { demand, results }, effects);
        }
    }

    /// Removes a parallel map and passes its results to the job, once every task has one.
    fn finish_map(&mut self, index: u64, id: JobId, demand: DemandId, effects: &mut Vec<Effect>) {
        self.deliver_map_results(index, id, demand, effects);
        let Some(job) = self.jobs.get_mut(&id) else {
            return;
        };
        let Some(work) = job.work_mut() else { return };
        let map = work.demands.get(&demand).and_then(DemandState::map);
        let Some(map) = map.filter(|map| map.is_complete()) else {
            return;
        };
        let Some(results) = map.results() else { return };
        let (evaluated, cache_hits) = (map.evaluated, map.cache_hits);
        work.demands.remove(&demand);
        job.cache_hits += u64::from(cache_hits);
        effects.push(Effect::DemandEnded { job: id, demand });
        self.step(
            index,
            id,
            DriverEvent::MapFinished {
                demand,
                results,
                evaluated,
                cache_hits,
            },
            effects,
        );
    }

    /// Removes a gang or parallel map that failed permanently, and notifies its job.
    pub(super) fn fail_demand(
        &mut self,
        index: u64,
        id: JobId,
        demand: DemandId,
        error: WorkError,
        effects: &mut Vec<Effect>,
    ) {
        let Some(work) = self.jobs.get_mut(&id).and_then(Job::work_mut) else {
            return;
        };
        if work.demands.remove(&demand).is_some() {
            effects.push(Effect::DemandEnded { job: id, demand });
            self.step(
                index,
                id,
                DriverEvent::DemandFailed { demand, error },
                effects,
            );
        }
    }
}
