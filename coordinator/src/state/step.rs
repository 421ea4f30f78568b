//! Runs each job's state machine (driver) and applies the actions that it emits (`STATE-3`).

use super::gang::GangState;
use super::job::{DemandBody, DemandState, Phase};
use super::map::MapState;
use super::{Effect, Job, State};
use evoring_jobs::driver::{Demand, Driver, DriverAction, DriverEvent};
use evoring_protocol::event::EventKind;
use evoring_protocol::work::Progress;
use evoring_protocol::{DemandId, Digest, ItemIndex, JobId, limits};
use std::collections::VecDeque;
use std::panic::{AssertUnwindSafe, catch_unwind};

/// Maximum steps of a job's state machine per command, to stop infinite loops. A fully cached
/// search takes one step per generation.
const MAX_STEPS: usize = 100_000;
/// Maximum length of an artifact name in bytes.
const MAX_ARTIFACT_NAME_BYTES: usize = 256;

impl State {
    /// Feeds `event` to a job's state machine, followed by any events that result immediately.
    pub(super) fn step(
        &mut self,
        index: u64,
        id: JobId,
        event: DriverEvent,
        effects: &mut Vec<Effect>,
    ) {
        // Deliver pending open-map results first, because this step may close those maps.
        let mut events: VecDeque<DriverEvent> = self.take_undelivered(id).into();
        events.push_back(event);
        let mut steps = 0;
        while let Some(event) = events.pop_front() {
            if let DriverEvent::Results { demand, .. } = &event
                && self.demand(id, *demand).is_none()
            {
                continue;
            }
            steps += 1;
            let taken = match self.take_step(id, &event) {
                Ok(actions) if steps <= MAX_STEPS => {
                    if let Some(history) = self.histories.get_mut(&id) {
                        history.add(&event, &actions);
                        self.flush_history(id, false, effects);
                    }
                    self.apply_actions(id, actions, &mut events, effects)
                }
                Ok(_) => Err(format!(
                    "the driver took more than {MAX_STEPS} steps at once"
                )),
                Err(error) => Err(error),
            };
            if let Err(error) = taken {
                let error = format!("job {id} failed at index {index}: {error}");
                self.end(id, Phase::Failed { error }, effects);
            }
            if self.jobs.get(&id).is_none_or(|job| job.work().is_none()) {
                return;
            }
        }
    }

    /// Saves a search's event history as a job artifact once enough has accumulated, or when the
    /// job ends. Later chunks are dropped once half the artifact limit is used.
    pub(super) fn flush_history(&mut self, id: JobId, is_last: bool, effects: &mut Vec<Effect>) {
        let history = self.histories.get_mut(&id);
        let Some((name, bytes)) = history.and_then(|history| history.take_chunk(is_last)) else {
            return;
        };
        if let Some(job) = self.jobs.get_mut(&id)
            && job.artifacts.len() < limits::ARTIFACTS / 2
        {
            let digest = Digest::of(&bytes);
            job.artifacts.push((name, digest));
            self.blobs.insert(digest, bytes);
            effects.push(Effect::StoreBlob(digest));
        }
    }

    /// Takes the task results not yet streamed to a job, as events for its state machine.
    fn take_undelivered(&mut self, id: JobId) -> Vec<DriverEvent> {
        let work = self.jobs.get_mut(&id).and_then(Job::work_mut);
        let demands = work.into_iter().flat_map(|work| &mut work.demands);
        let results = demands.filter_map(|(&demand, state)| {
            let results = state.map_mut()?.take_undelivered();
            (!results.is_empty()).then_some(DriverEvent::Results { demand, results })
        });
        results.collect()
    }

    fn take_step(&mut self, id: JobId, event: &DriverEvent) -> Result<Vec<DriverAction>, String> {
        match self.jobs.get_mut(&id).and_then(Job::work_mut) {
            Some(work) => guarded_step(&mut work.driver, event),
            None => Ok(Vec::new()),
        }
    }

    fn apply_actions(
        &mut self,
        id: JobId,
        actions: Vec<DriverAction>,
        events: &mut VecDeque<DriverEvent>,
        effects: &mut Vec<Effect>,
    ) -> Result<(), String> {
        for action in actions {
            if self.jobs.get(&id).is_none_or(|job| job.work().is_none()) {
                return Err("the driver emitted an action after the job ended".to_owned());
            }
            match action {
                DriverAction::Run {
                    demand,
                    stage,
                    title,
                    what,
                } => {
                    let state = DemandState {
                        stage,
                        title,
                        body: body(what)?,
                    };
                    self.start(id, demand, state, events, effects)?;
                }
                DriverAction::StageStarted(stage) => {
                    if let Some(job) = self.jobs.get_mut(&id) {
                        job.stage.clone_from(&stage);
                    }
                    effects.push(Effect::Event(EventKind::StageStarted { job: id, stage }));
                }
                DriverAction::StageFinished(stage) => {
                    effects.push(Effect::Event(EventKind::StageFinished { job: id, stage }));
                }
                DriverAction::Extend { demand, items } => {
                    self.extend(id, demand, items, events, effects)?;
                }
                DriverAction::Cancel { demand, items } => {
                    self.cancel_items(id, demand, &items, events, effects)?;
                }
                DriverAction::Repeat { demand, items } => {
                    self.repeat(id, demand, items, effects)?
                }
                DriverAction::Close { demand } => self.close(id, demand, effects)?,
                DriverAction::Progress { title, progress } => {
                    self.progress(id, title, progress, effects)?;
                }
                DriverAction::Store { name, bytes } => {
                    check("bytes of a blob", bytes.len(), limits::DRIVER_BLOB_BYTES)?;
                    let digest = Digest::of(&bytes);
                    self.add_artifact(id, name, digest)?;
                    self.blobs.insert(digest, bytes);
                    effects.push(Effect::StoreBlob(digest));
                }
                DriverAction::Artifact { name, digest } => self.add_artifact(id, name, digest)?,
                DriverAction::Finish { metrics } => {
                    check("metrics", metrics.len(), limits::METRICS)?;
                    check_names(metrics.iter().map(|(name, _)| name))?;
                    self.end(id, Phase::Finished { metrics }, effects);
                }
                DriverAction::Fail { error } => self.end(id, Phase::Failed { error }, effects),
            }
        }
        Ok(())
    }

    fn progress(
        &mut self,
        id: JobId,
        title: String,
        progress: Progress,
        effects: &mut Vec<Effect>,
    ) -> Result<(), String> {
        let values = progress.values.len();
        check("values in progress", values, limits::PROGRESS_VALUES)?;
        let names = progress.values.iter().map(|(name, _)| name);
        check_names(names.chain([&title]))?;
        if let Some(job) = self.jobs.get_mut(&id) {
            job.progress = Some((title.clone(), progress.clone()));
        }
        effects.push(Effect::Event(EventKind::Progressed {
            job: id,
            title,
            progress,
        }));
        Ok(())
    }

    fn start(
        &mut self,
        id: JobId,
        demand: DemandId,
        mut state: DemandState,
        events: &mut VecDeque<DriverEvent>,
        effects: &mut Vec<Effect>,
    ) -> Result<(), String> {
        let Some(job) = self.jobs.get_mut(&id) else {
            return Ok(());
        };
        if let (Some(map), Some(class)) = (state.map_mut(), &job.numerics) {
            map.resolve_from_cache(&self.cache, class, ItemIndex(0));
        }
        if let Some(results) = state
            .map()
            .filter(|map| map.is_complete())
            .and_then(MapState::results)
        {
            let (evaluated, cache_hits) = state
                .map()
                .map_or((0, 0), |map| (map.evaluated, map.cache_hits));
            job.cache_hits += u64::from(cache_hits);
            events.push_back(DriverEvent::MapFinished {
                demand,
                results,
                evaluated,
                cache_hits,
            });
            return Ok(());
        }
        let Some(work) = job.work_mut() else {
            return Ok(());
        };
        check("demands at once", work.demands.len() + 1, limits::DEMANDS)?;
        let results = state
            .map_mut()
            .map(MapState::take_undelivered)
            .unwrap_or_default();
        if !results.is_empty() {
            events.push_back(DriverEvent::Results { demand, results });
        }
        if work.demands.insert(demand, state).is_some() {
            return Err(format!("the driver reused demand ID {demand}"));
        }
        effects.push(Effect::DemandStarted { job: id, demand });
        Ok(())
    }

    /// Adds tasks to a running parallel map, completing any whose results are cached.
    fn extend(
        &mut self,
        id: JobId,
        demand: DemandId,
        items: Vec<Vec<u8>>,
        events: &mut VecDeque<DriverEvent>,
        effects: &mut Vec<Effect>,
    ) -> Result<(), String> {
        let Some(job) = self.jobs.get_mut(&id) else {
            return Ok(());
        };
        let class = job.numerics.clone();
        let map = open_map(job, demand)?;
        check_items(&items, map.items.len())?;
        let first = map.extend(items);
        if let Some(class) = &class {
            map.resolve_from_cache(&self.cache, class, first);
        }
        let added = first.0..map.items.len() as u32;
        let waiting = added
            .map(ItemIndex)
            .filter(|&item| map.attempt(item).is_some());
        let items: Vec<ItemIndex> = waiting.collect();
        let results = map.take_undelivered();
        if !results.is_empty() {
            events.push_back(DriverEvent::Results { demand, results });
        }
        effects.push(Effect::ItemsPending {
            job: id,
            demand,
            items,
        });
        Ok(())
    }

    /// Cancels tasks of a running parallel map, so that workers stop computing them.
    fn cancel_items(
        &mut self,
        id: JobId,
        demand: DemandId,
        items: &[ItemIndex],
        events: &mut VecDeque<DriverEvent>,
        effects: &mut Vec<Effect>,
    ) -> Result<(), String> {
        let Some(job) = self.jobs.get_mut(&id) else {
            return Ok(());
        };
        let map = open_map(job, demand)?;
        let items = map.cancel_items(items);
        let results = map.take_undelivered();
        if !results.is_empty() {
            events.push_back(DriverEvent::Results { demand, results });
        }
        let job = id;
        effects.push(Effect::ItemsCanceled { job, demand, items });
        Ok(())
    }

    /// Requeues finished tasks of a running parallel map because their results may be wrong.
    fn repeat(
        &mut self,
        id: JobId,
        demand: DemandId,
        items: Vec<(ItemIndex, Vec<u8>)>,
        effects: &mut Vec<Effect>,
    ) -> Result<(), String> {
        if let Some(job) = self.jobs.get_mut(&id) {
            let attempts = open_map(job, demand)?.repeat(items);
            let reason = "their worker returned wrong results; see `evoring logs` for its name";
            self.emit_reopened(id, demand, attempts, reason, effects);
        }
        Ok(())
    }

    /// Ends a parallel map that its job was keeping open for more tasks.
    fn close(
        &mut self,
        id: JobId,
        demand: DemandId,
        effects: &mut Vec<Effect>,
    ) -> Result<(), String> {
        if let Some(job) = self.jobs.get_mut(&id) {
            let cache_hits = open_map(job, demand)?.cache_hits;
            job.cache_hits += u64::from(cache_hits);
            if let Some(work) = job.work_mut() {
                work.demands.remove(&demand);
            }
            effects.push(Effect::DemandEnded { job: id, demand });
        }
        Ok(())
    }

    fn add_artifact(&mut self, id: JobId, name: String, digest: Digest) -> Result<(), String> {
        let Some(job) = self.jobs.get_mut(&id) else {
            return Ok(());
        };
        check("artifacts", job.artifacts.len() + 1, limits::ARTIFACTS)?;
        check(
            "bytes of an artifact's name",
            name.len(),
            MAX_ARTIFACT_NAME_BYTES,
        )?;
        if job.artifacts.iter().any(|(known, _)| *known == name) {
            return Err(format!("the driver wrote two artifacts named {name:?}"));
        }
        job.artifacts.push((name, digest));
        Ok(())
    }
}

/// Steps a copy of a job's state machine, catching panics, and keeps the copy only on success.
pub(super) fn guarded_step<D: Driver + Clone>(
    driver: &mut D,
    event: &DriverEvent,
) -> Result<Vec<DriverAction>, String> {
    let mut copy = driver.clone();
    match catch_unwind(AssertUnwindSafe(|| copy.on(event))) {
        Ok(Ok(actions)) => {
            *driver = copy;
            Ok(actions)
        }
        Ok(Err(error)) => Err(error.to_string()),
        Err(panic) => Err(format!(
            "the driver panicked: {}",
            panic_text(panic.as_ref())
        )),
    }
}

/// Looks up a job's parallel map, or fails unless it still accepts new tasks.
fn open_map(job: &mut Job, demand: DemandId) -> Result<&mut MapState, String> {
    let demands = job.work_mut().map(|work| &mut work.demands);
    let map = demands.and_then(|demands| demands.get_mut(&demand)?.map_mut());
    map.filter(|map| map.is_open)
        .ok_or_else(|| format!("the driver has no open map {demand}"))
}

/// Checks a requested gang or parallel map against the size limits and creates its state.
fn body(demand: Demand) -> Result<DemandBody, String> {
    let (Demand::Gang { call, .. } | Demand::Map { call, .. }) = &demand;
    let bytes = call.payload.len();
    check("bytes of a payload", bytes, limits::PAYLOAD_BYTES)?;
    check("inputs", call.inputs.len(), limits::INPUTS)?;
    match demand {
        Demand::Gang { ranks, call } => {
            let (min, max) = (*ranks.start(), *ranks.end());
            if min == 0 || min > max || max > limits::GANG_RANKS {
                return Err(format!(
                    "the driver asked for a gang of {min} to {max} ranks, expected 1 to {}",
                    limits::GANG_RANKS
                ));
            }
            Ok(DemandBody::Gang(GangState::new(&ranks, call)))
        }
        Demand::Map {
            items,
            call,
            rule,
            open,
        } => {
            check_items(&items, 0)?;
            Ok(DemandBody::Map(MapState::new(call, items, rule, open)))
        }
    }
}

/// Checks the count and size limits for tasks added to a map that already has `known` tasks.
fn check_items(items: &[Vec<u8>], known: usize) -> Result<(), String> {
    check("items of a map", known + items.len(), limits::MAP_ITEMS)?;
    let largest = items.iter().map(Vec::len).max().unwrap_or_default();
    check("bytes of an item", largest, limits::ITEM_BYTES)
}

/// Checks the length of metric and progress names, which are displayed and exported to Prometheus.
fn check_names<'a>(names: impl Iterator<Item = &'a String>) -> Result<(), String> {
    let longest = names.map(String::len).max().unwrap_or_default();
    check("bytes of a name", longest, limits::VALUE_NAME_BYTES)
}

fn check(what: &str, got: usize, limit: usize) -> Result<(), String> {
    if got <= limit {
        Ok(())
    } else {
        Err(format!(
            "the driver requested {got} {what}, at most {limit} are allowed"
        ))
    }
}

fn panic_text(panic: &(dyn std::any::Any + Send)) -> &str {
    panic
        .downcast_ref::<String>()
        .map(String::as_str)
        .or_else(|| panic.downcast_ref::<&str>().copied())
        .unwrap_or("no message")
}
