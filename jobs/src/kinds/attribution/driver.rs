//! Driver of `attribution.maps`: trains a model if none is supplied, then computes the maps.

use super::job::{
    ATTRIBUTION, ATTRIBUTION_SHARDS, AttributionCall, AttributionResult, ModelSource,
};
use super::report;
use crate::calls::{TRAIN_CLASSIFY, TrainCall, TrainResult};
use crate::command::{JobCommand, JobOption};
use crate::driver::{Driver, DriverAction, DriverError, DriverEvent};
use crate::job_file::Section;
use crate::kind::Kind;
use crate::kinds::classify;
use crate::report::{Files, Report, ReportError};
use crate::step::{Gang, Sequence, Step, error, only_result};
use evoring_protocol::Digest;
use serde::{Deserialize, Serialize};

const TRAIN: &str = "train";
const MAPS: &str = "maps";

/// Definition of the `evoring attribute` subcommand.
const COMMAND: JobCommand = JobCommand {
    name: "attribute",
    about: "Compute attribution maps for a trained classifier",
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
    options: &[JobOption {
        name: "max-images",
        help: "Maximum number of images to attribute",
        default: Some("100"),
    }],
    job_file: |values| {
        let [model, pictures, images] = values else {
            return String::new();
        };
        // Escape the values for TOML.
        let [model, pictures] = [model, pictures].map(toml_edit::Value::from);
        format!(
            "name = \"attribute\"\nkind = \"attribution.maps\"\n\n[attribution]\nmodel = {model}\nimages = {pictures}\nmax_images = {images}\n"
        )
    },
};

/// Driver of an `attribution.maps` job.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct AttributionDriver {
    call: AttributionCall,
    /// Minimum and maximum world size for training.
    ranks: [u32; 2],
    /// Test accuracy in percent, once the job has trained a model.
    accuracy: Option<f64>,
    gangs: Sequence,
}

impl Kind for AttributionDriver {
    const NAME: &'static str = "attribution.maps";
    const VERSION: u16 = 1;
    const COMMAND: Option<JobCommand> = Some(COMMAND);

    fn read(file: &mut Section<'_>, _: &str) -> Option<Self> {
        let mut section = file.section("attribution");
        let [model, image_folder] = ["model", "images"].map(|name| {
            let field = section.field(name)?;
            Some(section.as_path(name, field))
        });
        let max_images = section.count("max_images", 100, 1..=10_000);
        let compared = section.count("num_compared", 20, 1..=1_000);
        let steps = section.count("steps", 40, 1..=10_000);
        section.finish();
        let (network, ranks) = match model {
            Some(model) => (ModelSource::Folder(model?, file.trust()), None),
            None => {
                let (call, ranks) = classify::read_training(file)?;
                (ModelSource::Trained(Box::new(call)), Some(ranks))
            }
        };
        let image_folder = match image_folder {
            Some(image_folder) => Some(image_folder?),
            None => None,
        };
        Some(Self {
            call: AttributionCall {
                network,
                image_folder,
                max_images,
                num_compared: compared.min(max_images),
                steps,
            },
            accuracy: None,
            ranks: ranks.unwrap_or([1, 1]),
            gangs: Sequence::default(),
        })
    }

    fn slots(&self) -> u32 {
        self.ranks[0]
    }

    fn report(title: &str, files: &dyn Files) -> Result<Report, ReportError> {
        report::report(title, files)
    }
}

impl AttributionDriver {
    /// Returns the attribution kernel's argument.
    pub fn call(&self) -> &AttributionCall {
        &self.call
    }
}

/// Stores a finished training's model as artifacts; returns its weights and test accuracy.
fn on_trained(
    training: &mut TrainCall,
    answer: &[Vec<u8>],
    step: &mut Step<'_>,
) -> Result<(Digest, f64), DriverError> {
    let trained: TrainResult = only_result(TRAIN, answer)?;
    let nothing = || error("training: the result lacks dataset metadata or scores");
    let found = trained.metadata.as_ref().ok_or_else(nothing)?;
    let scored = trained.evaluation.as_ref().ok_or_else(nothing)?;
    training.apply_metadata(found).map_err(error)?;
    classify::emit_model_artifacts(training, &trained, found, step);
    step.finish_stage(TRAIN);
    Ok((trained.weights, 100.0 * scored.test.accuracy()))
}

/// Emits the attribution artifacts and returns the summary metrics.
fn on_attributed(
    call: &AttributionCall,
    accuracy: Option<f64>,
    answer: &[Vec<u8>],
    step: &mut Step<'_>,
) -> Result<Vec<(String, f64)>, DriverError> {
    let explained: AttributionResult = only_result(MAPS, answer)?;
    step.artifact("maps.zip", explained.maps);
    step.artifact("overview.png", explained.overview);
    step.artifact("scores.json", explained.scores);
    let mut metrics = vec![
        ("insertion - deletion", explained.faithfulness[0]),
        ("best baseline", explained.faithfulness[1]),
        ("images", f64::from(explained.num_images)),
    ];
    metrics.extend(accuracy.map(|accuracy| ("accuracy", accuracy)));
    let metrics = metrics.into_iter();
    let metrics: Vec<_> = metrics
        .map(|(name, value)| (name.to_owned(), value))
        .collect();
    step.result_file("attribution.maps/1", call, &metrics);
    step.finish_stage(MAPS);
    Ok(metrics)
}

impl Driver for AttributionDriver {
    fn stages(&self) -> Vec<String> {
        let stages: &[&str] = match self.call.network {
            ModelSource::Folder(..) => &[MAPS],
            ModelSource::Trained(_) => &[TRAIN, MAPS],
        };
        stages.iter().map(|stage| (*stage).to_owned()).collect()
    }

    fn on(&mut self, event: &DriverEvent) -> Result<Vec<DriverAction>, DriverError> {
        let (call, accuracy) = (&mut self.call, &mut self.accuracy);
        let ranks = self.ranks[0]..=self.ranks[1];
        self.gangs.on(event, |answer, step| {
            let weights = match (&mut call.network, answer) {
                (ModelSource::Trained(training), None) => {
                    let training = Gang {
                        stage: TRAIN,
                        title: "training the network",
                        ranks,
                        kernel: TRAIN_CLASSIFY,
                        call: training,
                    };
                    step.gang(training, Vec::new());
                    return Ok(None);
                }
                (ModelSource::Trained(training), Some(answer)) if accuracy.is_none() => {
                    let (weights, share) = on_trained(training, answer, step)?;
                    *accuracy = Some(share);
                    vec![weights]
                }
                (_, Some(answer)) => {
                    return Ok(Some(on_attributed(call, *accuracy, answer, step)?));
                }
                (ModelSource::Folder(..), None) => Vec::new(),
            };
            let maps = Gang {
                stage: MAPS,
                title: "computing attribution maps",
                ranks: 1..=ATTRIBUTION_SHARDS,
                kernel: ATTRIBUTION,
                call: &*call,
            };
            step.gang(maps, weights);
            Ok(None)
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::calls::encode;
    use crate::driver::{Call, Demand};
    use crate::fake;
    use crate::kind::JobDriver;
    use evoring_protocol::DemandId;

    /// Returns the ID and kernel call of the multi-rank task that the driver's last action starts.
    fn requested_gang(actions: &[DriverAction]) -> (DemandId, &Call) {
        match actions.last() {
            Some(DriverAction::Run {
                demand,
                what: Demand::Gang { call, .. },
                ..
            }) => (*demand, call),
            other => panic!("{other:?}"),
        }
    }

    /// Feeds the driver a fake attribution result; returns the artifact names and metrics.
    fn complete_attribution(
        driver: &mut JobDriver,
        demand: DemandId,
    ) -> (Vec<String>, Vec<(String, f64)>) {
        let result = encode(&AttributionResult {
            maps: Digest([1; 32]),
            overview: Digest([2; 32]),
            scores: Digest([3; 32]),
            faithfulness: [0.7, 0.6],
            num_images: 9,
        });
        let actions = driver.on(&DriverEvent::GangFinished { demand, result });
        let (mut names, mut numbers) = (Vec::new(), Vec::new());
        for action in actions.unwrap() {
            match action {
                DriverAction::Artifact { name, .. } | DriverAction::Store { name, .. } => {
                    names.push(name);
                }
                DriverAction::Finish { metrics } => numbers = metrics,
                _ => {}
            }
        }
        (names, numbers)
    }

    /// Training precedes attribution unless a model directory is supplied.
    #[test]
    fn a_training_comes_first_unless_there_is_a_model() {
        let text = include_str!("../../../../examples/attribution-shapes.toml");
        let mut driver = crate::job_file::parse("x.toml", text).unwrap().driver;
        let actions = driver.on(&DriverEvent::Start).unwrap();
        let (demand, call) = requested_gang(&actions);
        assert_eq!(call.kernel, TRAIN_CLASSIFY);
        let result = fake::trained(&call.payload);
        let weights = crate::calls::decode::<TrainResult>(&result)
            .unwrap()
            .weights;
        let actions = driver.on(&DriverEvent::GangFinished { demand, result });
        let actions = actions.unwrap();
        let (demand, call) = requested_gang(&actions);
        assert_eq!(
            (&call.kernel, &call.inputs[..]),
            (&ATTRIBUTION, &[weights][..])
        );
        let files = ["maps.zip", "overview.png", "scores.json", "result.json"];
        let (names, metrics) = complete_attribution(&mut driver, demand);
        assert_eq!(names, files);
        assert_eq!(metrics.last().unwrap(), &("accuracy".to_owned(), 90.0));

        let values = ["/a model", "/some \"pictures\"", "30"].map(str::to_owned);
        let text = (COMMAND.job_file)(&values);
        let mut driver = crate::job_file::parse("x.toml", &text).unwrap().driver;
        let actions = driver.on(&DriverEvent::Start).unwrap();
        let (demand, call) = requested_gang(&actions);
        assert!(call.kernel == ATTRIBUTION && call.inputs.is_empty());
        assert_eq!(complete_attribution(&mut driver, demand).0, files);
    }
}
