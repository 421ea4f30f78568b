//! Helpers for job drivers: emitting actions, tracking requested work and decoding results.

use crate::calls;
use crate::driver::{Call, Demand, DriverAction, DriverError, DriverEvent, ItemRule};
use crate::report::{ResultFile, json};
use evoring_protocol::work::KernelName;
use evoring_protocol::{DemandId, Digest};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::fmt::Display;
use std::ops::RangeInclusive;

/// Creates a driver error.
pub(crate) fn error(message: impl Into<String>) -> DriverError {
    DriverError(message.into())
}

/// Titles of the work requests (maps or gangs) that a job driver is still waiting for, by ID.
#[derive(Debug, Clone, PartialEq, Default, Serialize, Deserialize)]
pub(crate) struct Demands {
    last_id: u32,
    open: BTreeMap<DemandId, String>,
}

impl Demands {
    /// Stops tracking a completed work request and returns its title.
    pub(crate) fn close(&mut self, demand: DemandId) -> Result<String, DriverError> {
        let unknown = || error(format!("demand {demand} is unknown or already completed"));
        self.open.remove(&demand).ok_or_else(unknown)
    }

    /// Stops tracking a failed work request and returns the action that fails the whole job.
    pub(crate) fn fail(
        &mut self,
        demand: DemandId,
        error: &dyn Display,
    ) -> Result<DriverAction, DriverError> {
        let title = self.close(demand)?;
        let error = format!("{title}: {error}");
        Ok(DriverAction::Fail { error })
    }
}

/// Collects the actions that a driver emits in response to one event.
pub(crate) struct Step<'a> {
    pub(crate) actions: Vec<DriverAction>,
    pub(crate) demands: &'a mut Demands,
}

impl Step<'_> {
    pub(crate) fn run(&mut self, stage: &str, title: String, what: Demand) -> DemandId {
        self.demands.last_id += 1;
        let demand = DemandId(self.demands.last_id);
        self.demands.open.insert(demand, title.clone());
        self.actions.push(DriverAction::Run {
            demand,
            stage: stage.to_owned(),
            title,
            what,
        });
        demand
    }

    /// Starts a job stage that runs one kernel on a gang (a group of co-scheduled ranks).
    pub(crate) fn gang<C: Serialize>(&mut self, gang: Gang<'_, C>, inputs: Vec<Digest>) {
        self.start_stage(gang.stage);
        let what = Demand::Gang {
            ranks: gang.ranks,
            call: call(gang.kernel, gang.call, inputs),
        };
        self.run(gang.stage, gang.title.to_owned(), what);
    }

    pub(crate) fn start_stage(&mut self, stage: &str) {
        self.actions
            .push(DriverAction::StageStarted(stage.to_owned()));
    }

    pub(crate) fn finish_stage(&mut self, stage: &str) {
        self.actions
            .push(DriverAction::StageFinished(stage.to_owned()));
    }

    pub(crate) fn store(&mut self, name: impl Into<String>, bytes: Vec<u8>) {
        self.actions.push(DriverAction::Store {
            name: name.into(),
            bytes,
        });
    }

    pub(crate) fn artifact(&mut self, name: &str, digest: Digest) {
        self.actions.push(DriverAction::Artifact {
            name: name.to_owned(),
            digest,
        });
    }

    /// Stores `result.json`, the final artifact of most job kinds.
    pub(crate) fn result_file<J: Serialize + Clone>(
        &mut self,
        format: &str,
        job: &J,
        metrics: &[(String, f64)],
    ) {
        self.store("result.json", json(&ResultFile::new(format, job, metrics)));
    }
}

/// Stage name, kernel and world size of a multi-rank task that a job driver requests.
pub(crate) struct Gang<'a, C> {
    pub(crate) stage: &'static str,
    /// Title shown in progress output.
    pub(crate) title: &'static str,
    /// Allowed world sizes.
    pub(crate) ranks: RangeInclusive<u32>,
    pub(crate) kernel: KernelName,
    pub(crate) call: &'a C,
}

/// State of a job driver that has at most one work request outstanding at a time.
#[derive(Debug, Clone, PartialEq, Default, Serialize, Deserialize)]
pub(crate) struct Sequence {
    demands: Demands,
    is_finished: bool,
}

impl Sequence {
    /// Handles a driver event for a job that consists of one multi-rank task. `finish` emits the
    /// artifacts and returns the metrics.
    pub(crate) fn on_gang<C: Serialize, R: DeserializeOwned>(
        &mut self,
        event: &DriverEvent,
        gang: Gang<'_, C>,
        finish: impl FnOnce(R, &mut Step<'_>) -> Result<Vec<(String, f64)>, DriverError>,
    ) -> Result<Vec<DriverAction>, DriverError> {
        let stage = gang.stage;
        self.on(event, |answer, step| {
            let Some(answer) = answer else {
                step.gang(gang, Vec::new());
                return Ok(None);
            };
            let metrics = finish(only_result(stage, answer)?, step)?;
            step.finish_stage(stage);
            Ok(Some(metrics))
        })
    }

    /// Handles a driver event. `next` receives the finished work's results (`None` at the start),
    /// and either requests more work or returns the job's final metrics.
    pub(crate) fn on(
        &mut self,
        event: &DriverEvent,
        next: impl FnOnce(
            Option<&[Vec<u8>]>,
            &mut Step<'_>,
        ) -> Result<Option<Vec<(String, f64)>>, DriverError>,
    ) -> Result<Vec<DriverAction>, DriverError> {
        let mut step = Step {
            actions: Vec::new(),
            demands: &mut self.demands,
        };
        let answer = match event {
            _ if self.is_finished => return Ok(Vec::new()),
            DriverEvent::Start => None,
            DriverEvent::GangFinished { demand, result } => {
                Some((demand, std::slice::from_ref(result)))
            }
            DriverEvent::MapFinished {
                demand, results, ..
            } => Some((demand, &results[..])),
            DriverEvent::DemandFailed { demand, error } => {
                self.is_finished = true;
                return Ok(vec![step.demands.fail(*demand, error)?]);
            }
            DriverEvent::Results { .. }
            | DriverEvent::Retracted { .. }
            | DriverEvent::ClientMessage(_) => {
                return Err(error(format!("unexpected {event:?}")));
            }
        };
        if let Some((demand, _)) = answer {
            step.demands.close(*demand)?;
        }
        if let Some(metrics) = next(answer.map(|(_, results)| results), &mut step)? {
            self.is_finished = true;
            step.actions.push(DriverAction::Finish { metrics });
        }
        Ok(step.actions)
    }
}

/// Builds a request to run a deterministic kernel on each item, reusing cached results.
pub(crate) fn map<'a, P: Serialize, I: Serialize + 'a>(
    kernel: KernelName,
    payload: &P,
    items: impl IntoIterator<Item = &'a I>,
    inputs: Vec<Digest>,
) -> Demand {
    Demand::Map {
        items: items.into_iter().map(calls::encode).collect(),
        call: call(kernel, payload, inputs),
        rule: ItemRule::Reuse,
        open: false,
    }
}

/// Builds a worker kernel invocation from its name, argument and input blobs.
pub(crate) fn call<P: Serialize>(kernel: KernelName, payload: &P, inputs: Vec<Digest>) -> Call {
    Call {
        kernel,
        payload: calls::encode(payload),
        inputs,
        runs_user_code: false,
    }
}

/// Deserializes one worker result; `what` prefixes the error message.
pub(crate) fn result<T: DeserializeOwned>(what: &str, bytes: &[u8]) -> Result<T, DriverError> {
    calls::decode(bytes).map_err(|e| error(format!("{what}: {e}")))
}

/// Deserializes the single result of a multi-rank task; fails unless there is exactly one.
pub(crate) fn only_result<T: DeserializeOwned>(
    what: &str,
    bytes: &[Vec<u8>],
) -> Result<T, DriverError> {
    Ok(results(what, bytes, 1)?.remove(0))
}

/// Deserializes one worker result per item; fails unless there are exactly `count`.
pub(crate) fn results<T: DeserializeOwned>(
    what: &str,
    bytes: &[Vec<u8>],
    count: usize,
) -> Result<Vec<T>, DriverError> {
    if bytes.len() != count {
        return Err(error(format!(
            "{what}: expected {count} results, got {}",
            bytes.len()
        )));
    }
    bytes.iter().map(|bytes| result(what, bytes)).collect()
}
