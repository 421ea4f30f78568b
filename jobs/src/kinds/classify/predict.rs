//! `predict.classify`: batch inference with a trained classifier.

use crate::command::{JobCommand, JobOption};
use crate::driver::{Driver, DriverAction, DriverError, DriverEvent};
use crate::job_file::{Section, Trust};
use crate::kind::Kind;
use crate::report::{Files, Report, ReportError, Table, read_json};
use crate::step::{Gang, Sequence};
use evoring_protocol::Digest;
use evoring_protocol::work::KernelName;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// Gang kernel that classifies a directory of images: [`PredictCall`], [`PredictResult`].
pub const PREDICT: KernelName = KernelName::new("predict.classify/1");

const STAGE: &str = "predict";
/// Number of parts that batch inference splits its images into; also the maximum world size.
pub const PREDICT_SHARDS: u32 = 4;
/// Maximum rows in the predictions table.
const MAX_TABLE_ROWS: usize = 10;

/// Definition of the `evoring predict` subcommand.
const COMMAND: JobCommand = JobCommand {
    name: "predict",
    about: "Classify images with a model trained by `evoring classify`",
    arguments: &[
        JobOption {
            name: "model",
            help: "Results directory of a `train.classify` job",
            default: None,
        },
        JobOption {
            name: "images",
            help: "Directory of PNG or JPEG images, searched recursively",
            default: None,
        },
    ],
    options: &[],
    job_file: |values| {
        let [model, pictures] = values else {
            return String::new();
        };
        // Escape the values for TOML.
        let [model, pictures] = [model, pictures].map(toml_edit::Value::from);
        format!(
            "name = \"predict\"\nkind = \"predict.classify\"\n\n[predict]\nmodel = {model}\nimages = {pictures}\n"
        )
    },
};

/// Model and image directory for the [`PREDICT`] batch inference kernel.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PredictCall {
    /// Results directory of the `train.classify` job whose model is used.
    pub model: String,
    /// Directory of input images.
    pub images: String,
    /// Privileges of the submitter, which decide whether the model may be TorchScript.
    pub trust: Trust,
}

/// Predictions returned by the [`PREDICT`] batch inference kernel.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PredictResult {
    /// `predictions.json`, a list of [`Prediction`].
    pub predictions: Digest,
    /// Number of images found in the input directory.
    pub num_images: u32,
}

/// Prediction for one image.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Prediction {
    /// Path relative to the image directory.
    pub file: String,
    /// Predicted class name; `None` if the image is unreadable.
    pub prediction: Option<String>,
    /// Probability of the predicted class.
    pub probability: f64,
}

/// Driver of a `predict.classify` job.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct PredictDriver {
    call: PredictCall,
    gang: Sequence,
}

impl Kind for PredictDriver {
    const NAME: &'static str = "predict.classify";
    const VERSION: u16 = 1;
    const USES_GPUS: bool = true;
    const COMMAND: Option<JobCommand> = Some(COMMAND);

    fn read(file: &mut Section<'_>, _: &str) -> Option<Self> {
        let mut section = file.section("predict");
        let (model, images) = (section.path("model"), section.path("images"));
        section.finish();
        let (model, images) = (model?, images?);
        Some(Self {
            call: PredictCall {
                model,
                images,
                trust: file.trust(),
            },
            gang: Sequence::default(),
        })
    }

    fn report(_: &str, files: &dyn Files) -> Result<Report, ReportError> {
        let Some(all) = read_json::<Vec<Prediction>>(files, "predictions.json")? else {
            return Ok(Report::default());
        };
        Ok(Report {
            tables: vec![classes(&all), least_confident(all)],
            figures: Vec::new(),
        })
    }
}

/// Builds the table of image counts per predicted class.
fn classes(all: &[Prediction]) -> Table {
    let mut counts: BTreeMap<&str, u32> = BTreeMap::new();
    for prediction in all {
        let class = prediction.prediction.as_deref().unwrap_or("(unreadable)");
        *counts.entry(class).or_default() += 1;
    }
    let row = |(class, count): (&str, u32)| vec![class.to_owned(), count.to_string()];
    Table {
        columns: vec![("class", false), ("images", true)],
        rows: counts.into_iter().map(row).collect(),
        note: "predictions.json lists the prediction for every image\n".to_owned(),
    }
}

/// Builds the table of the least confident predictions.
fn least_confident(mut all: Vec<Prediction>) -> Table {
    all.retain(|found| found.prediction.is_some());
    all.sort_by(|a, b| a.probability.total_cmp(&b.probability));
    let row = |found: Prediction| {
        let probability = format!("{:.1} %", 100.0 * found.probability);
        vec![
            found.file,
            found.prediction.unwrap_or_default(),
            probability,
        ]
    };
    Table {
        columns: vec![
            ("image", false),
            ("prediction", false),
            ("probability", true),
        ],
        rows: all.into_iter().take(MAX_TABLE_ROWS).map(row).collect(),
        note: "least confident predictions\n".to_owned(),
    }
}

impl Driver for PredictDriver {
    fn stages(&self) -> Vec<String> {
        vec![STAGE.to_owned()]
    }

    fn on(&mut self, event: &DriverEvent) -> Result<Vec<DriverAction>, DriverError> {
        let job = &self.call;
        let gang = Gang {
            stage: STAGE,
            title: "inference",
            ranks: 1..=PREDICT_SHARDS,
            kernel: PREDICT,
            call: job,
        };
        self.gang
            .on_gang(event, gang, |found: PredictResult, step| {
                step.artifact("predictions.json", found.predictions);
                let metrics = vec![("images".to_owned(), f64::from(found.num_images))];
                step.result_file("predict.classify/1", job, &metrics);
                Ok(metrics)
            })
    }
}
