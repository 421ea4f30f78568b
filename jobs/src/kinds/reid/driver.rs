//! Driver of `reid.train`: runs training stages in sequence, each initialized from the previous
//! one.

use super::job::{TRAIN, TrainCall, TrainResult};
use super::{job_file, report};
use crate::calls::encode;
use crate::driver::{Call, Demand, Driver, DriverAction, DriverError, DriverEvent};
use crate::job_file::Section;
use crate::kind::Kind;
use crate::report::{Files, Report, ReportError, ResultFile, json};
use crate::step::{Demands, Step, error, result};
use evoring_protocol::Digest;
use serde::{Deserialize, Serialize};

/// Purpose of a training stage.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum StageName {
    /// Pretraining on synthetic patterns.
    Pretrain,
    /// Supervised training on the source domain.
    Source,
    /// Training on the target dataset.
    Train,
}

impl StageName {
    fn name(self) -> &'static str {
        match self {
            Self::Pretrain => "pretrain",
            Self::Source => "source",
            Self::Train => "train",
        }
    }

    fn title(self) -> &'static str {
        match self {
            Self::Pretrain => "pretraining on synthetic patterns",
            Self::Source => "training on the source domain",
            Self::Train => "training the encoder",
        }
    }
}

/// One training run of a re-identification job: its purpose and settings.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub(super) struct Stage {
    name: StageName,
    call: TrainCall,
}

impl Stage {
    pub(super) fn new(name: StageName, call: TrainCall) -> Self {
        Self { name, call }
    }
}

/// Driver of a `reid.train` job.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct ReidDriver {
    stages: Vec<Stage>,
    ranks: [u32; 2],
    demands: Demands,
    /// Number of training stages completed so far.
    done: usize,
    is_finished: bool,
}

impl ReidDriver {
    /// Returns the settings of each of the job's training stages, in order.
    pub fn calls(&self) -> impl Iterator<Item = &TrainCall> {
        self.stages.iter().map(|stage| &stage.call)
    }

    fn run(&mut self, weights: Option<Digest>) -> Vec<DriverAction> {
        let Some(Stage { name, call }) = self.stages.get(self.done) else {
            return Vec::new();
        };
        let what = Demand::Gang {
            ranks: self.ranks[0]..=self.ranks[1],
            call: Call {
                kernel: TRAIN,
                payload: encode(call),
                inputs: weights.into_iter().collect(),
                runs_user_code: false,
            },
        };
        let mut step = Step {
            actions: Vec::new(),
            demands: &mut self.demands,
        };
        step.start_stage(name.name());
        step.run(name.name(), name.title().to_owned(), what);
        step.actions
    }

    fn finish(&mut self, trained: &TrainResult, call: &TrainCall) -> Vec<DriverAction> {
        self.is_finished = true;
        let mut step = Step {
            actions: Vec::new(),
            demands: &mut self.demands,
        };
        let metrics = report::metrics(trained);
        step.artifact("model.safetensors", trained.weights);
        step.artifact("history.json", trained.history);
        if let Some(gallery) = trained.gallery {
            step.artifact("gallery.png", gallery);
        }
        step.store("model.json", json(&report::ModelFile::new(&call.encoder)));
        step.store(
            "result.json",
            json(&ResultFile::new("reid.train/1", call, &metrics)),
        );
        step.actions.push(DriverAction::Finish { metrics });
        step.actions
    }
}

impl Kind for ReidDriver {
    const NAME: &'static str = "reid.train";
    const VERSION: u16 = 1;
    const USES_GPUS: bool = true;

    fn read(file: &mut Section<'_>, _: &str) -> Option<Self> {
        let (stages, ranks) = job_file::read(file)?;
        Some(Self {
            stages,
            ranks,
            demands: Demands::default(),
            done: 0,
            is_finished: false,
        })
    }

    fn slots(&self) -> u32 {
        self.ranks[0]
    }

    fn report(title: &str, files: &dyn Files) -> Result<Report, ReportError> {
        report::report(title, files)
    }
}

impl Driver for ReidDriver {
    fn stages(&self) -> Vec<String> {
        let names = self.stages.iter().map(|stage| stage.name.name());
        names.map(str::to_owned).collect()
    }

    fn on(&mut self, event: &DriverEvent) -> Result<Vec<DriverAction>, DriverError> {
        match event {
            _ if self.is_finished => Ok(Vec::new()),
            DriverEvent::Start => Ok(self.run(None)),
            DriverEvent::GangFinished {
                demand,
                result: bytes,
            } => {
                self.demands.close(*demand)?;
                let trained: TrainResult = result("training", bytes)?;
                let Some(stage) = self.stages.get(self.done).cloned() else {
                    return Err(error("unexpected training result after the last stage"));
                };
                self.done += 1;
                let finished = DriverAction::StageFinished(stage.name.name().to_owned());
                let mut actions = match self.done < self.stages.len() {
                    true => self.run(Some(trained.weights)),
                    false => self.finish(&trained, &stage.call),
                };
                actions.insert(0, finished);
                Ok(actions)
            }
            DriverEvent::DemandFailed { demand, error } => {
                self.is_finished = true;
                Ok(vec![self.demands.fail(*demand, error)?])
            }
            DriverEvent::MapFinished { .. }
            | DriverEvent::Results { .. }
            | DriverEvent::Retracted { .. }
            | DriverEvent::ClientMessage(_) => Err(error(format!("unexpected {event:?}"))),
        }
    }
}
