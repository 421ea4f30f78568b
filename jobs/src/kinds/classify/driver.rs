//! Driver of `train.classify`: one gang that trains and evaluates.

use super::{job_file, report};
use crate::calls::{TRAIN_CLASSIFY, TrainCall, TrainResult};
use crate::command::{JobCommand, JobOption};
use crate::data::DatasetMetadata;
use crate::driver::{Driver, DriverAction, DriverError, DriverEvent};
use crate::job_file::Section;
use crate::kind::Kind;
use crate::report::{Files, Report, ReportError};
use crate::step::{Gang, Sequence, Step, error};
use serde::{Deserialize, Serialize};

const STAGE: &str = "train";

/// Definition of the `evoring classify` subcommand.
const COMMAND: JobCommand = JobCommand {
    name: "classify",
    about: "Train an image classifier on a directory of images",
    arguments: &[JobOption {
        name: "folder",
        help: "Directory with one subdirectory of PNG or JPEG images per class",
        default: None,
    }],
    options: &[
        JobOption {
            name: "network",
            help: "mobilenetv2 (needs `make weights`), lenet or vgg-small; use a job file for others",
            default: Some("mobilenetv2"),
        },
        JobOption {
            name: "epochs",
            help: "Number of training epochs",
            default: Some("10"),
        },
    ],
    job_file: |values| {
        let [folder, network, epochs] = values else {
            return String::new();
        };
        // Escape the values for TOML.
        let [folder, network] = [folder, network].map(toml_edit::Value::from);
        format!(
            "name = \"classify\"\nkind = \"train.classify\"\n\n[data]\nfolder = {folder}\n\n[network]\nname = {network}\n\n[train]\nepochs = {epochs}\n"
        )
    },
};

/// Driver of a `train.classify` job.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct ClassifyDriver {
    call: TrainCall,
    ranks: [u32; 2],
    gang: Sequence,
}

impl ClassifyDriver {
    /// Returns the training kernel's argument.
    pub fn call(&self) -> &TrainCall {
        &self.call
    }
}

impl Kind for ClassifyDriver {
    const NAME: &'static str = "train.classify";
    const VERSION: u16 = 1;
    const USES_GPUS: bool = true;
    const COMMAND: Option<JobCommand> = Some(COMMAND);

    fn read(file: &mut Section<'_>, _: &str) -> Option<Self> {
        let (call, ranks) = job_file::read(file)?;
        let gang = Sequence::default();
        Some(Self { call, ranks, gang })
    }

    fn slots(&self) -> u32 {
        self.ranks[0]
    }

    fn report(title: &str, files: &dyn Files) -> Result<Report, ReportError> {
        report::report(title, files)
    }
}

/// Emits the artifacts needed to load a model: weights, class names and architecture.
pub(in crate::kinds) fn emit_model_artifacts(
    job: &TrainCall,
    trained: &TrainResult,
    found: &DatasetMetadata,
    step: &mut Step<'_>,
) {
    step.artifact(job.network.file(), trained.weights);
    step.artifact("classes.json", found.class_names);
    step.store("model.json", report::model(job));
}

impl Driver for ClassifyDriver {
    fn stages(&self) -> Vec<String> {
        vec![STAGE.to_owned()]
    }

    fn on(&mut self, event: &DriverEvent) -> Result<Vec<DriverAction>, DriverError> {
        let job = &self.call;
        let gang = Gang {
            stage: STAGE,
            title: "training the network",
            ranks: self.ranks[0]..=self.ranks[1],
            kernel: TRAIN_CLASSIFY,
            call: job,
        };
        self.gang
            .on_gang(event, gang, |trained: TrainResult, step| {
                let nothing = || error("training: the result lacks dataset metadata or scores");
                let scored = trained.evaluation.as_ref().ok_or_else(nothing)?;
                let found = trained.metadata.as_ref().ok_or_else(nothing)?;
                let mut job = job.clone();
                job.apply_metadata(found).map_err(error)?;
                emit_model_artifacts(&job, &trained, found, step);
                step.artifact("history.json", scored.history);
                step.artifact("test_predictions.json", scored.predictions);
                let metrics = report::metrics(&trained, scored);
                step.result_file("train.classify/1", &job, &metrics);
                Ok(metrics)
            })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::driver::Demand;
    use crate::fake;
    use evoring_protocol::DemandId;

    /// A `train.classify` job trains once and emits artifacts and metrics; unscored results fail.
    #[test]
    fn job_runs_one_training_gang() {
        let text = include_str!("../../../../examples/classify.toml");
        let mut driver = crate::job_file::parse("x.toml", text).unwrap().driver;
        let actions = driver.on(&DriverEvent::Start).unwrap();
        let Some(DriverAction::Run { demand, what, .. }) = actions.last() else {
            panic!("{actions:?}");
        };
        let Demand::Gang { call, .. } = what else {
            panic!("{what:?}");
        };
        let finished = |result| DriverEvent::GangFinished {
            demand: *demand,
            result,
        };
        let unscored = crate::calls::decode::<TrainResult>(&fake::trained(&call.payload));
        let unscored = TrainResult {
            evaluation: None,
            ..unscored.unwrap()
        };
        let result = finished(crate::calls::encode(&unscored));
        assert!(driver.clone().on(&result).is_err());

        let result = finished(fake::trained(&call.payload));
        let actions = driver.on(&result).unwrap();
        let names: Vec<&str> = actions.iter().filter_map(file_name).collect();
        assert_eq!(
            names,
            [
                "model.safetensors",
                "classes.json",
                "model.json",
                "history.json",
                "test_predictions.json",
                "result.json"
            ]
        );
        let Some(DriverAction::Finish { metrics }) = actions.last() else {
            panic!("{actions:?}");
        };
        assert_eq!(metrics[0], ("accuracy".to_owned(), 90.0));
        assert_eq!(*demand, DemandId(1));
    }

    fn file_name(action: &DriverAction) -> Option<&str> {
        match action {
            DriverAction::Artifact { name, .. } | DriverAction::Store { name, .. } => Some(name),
            _ => None,
        }
    }
}
