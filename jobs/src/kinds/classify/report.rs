//! Artifacts and report of a classification job.

use super::history::{Epoch, TestPredictions};
use crate::calls::{Classifier, ClassifierEvaluation, TrainCall, TrainResult};
use crate::data::{PIXEL_MEAN, PIXEL_STD};
use crate::evolution::Chromosome;
use crate::network::{Backbone, IMAGENET_MEAN, IMAGENET_STD, model_file};
use crate::report::{
    Axis, Chart, Drawing, Figure, Files, Report, ReportError, ResultFile, Scale, Series, Style,
    Table, json, read_json,
};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// Maximum rows in the per-class accuracy table, which lists the most errors first.
const MAX_TABLE_ROWS: usize = 20;

/// Contents of a `train.classify` job's `report.json`, read to recover its settings.
#[derive(Debug, Deserialize)]
pub struct ReportFile {
    result: ResultFile<TrainCall>,
}

impl ReportFile {
    /// Returns the network, dataset and hyperparameters that the job trained with.
    pub fn job(self) -> TrainCall {
        self.result.job
    }
}

/// Contents of `model.json` for a backbone or TorchScript model.
#[derive(Serialize)]
struct ModelFile {
    format: &'static str,
    /// Model name in torchvision.
    name: &'static str,
    weights: &'static str,
    input: [u32; 3],
    classes: u32,
    class_names: &'static str,
    pixels: Normalization,
}

/// Input normalization: `(value / 255 − mean) / std` for pixel values in `0..=255`.
#[derive(Serialize)]
struct Normalization {
    mean: [f32; 3],
    std: [f32; 3],
}

/// Serializes the architecture as `model.json`.
pub(super) fn model(job: &TrainCall) -> Vec<u8> {
    let [channels, height, width] = job.data.shape;
    let (name, input, mean, std) = match &job.network {
        Classifier::Layers(network) => {
            return model_file(network, &Chromosome::ones(network.genes()));
        }
        Classifier::Backbone { name, .. } => {
            let name = match name {
                Backbone::Small => "small",
                Backbone::ResNet18 => "resnet18",
                Backbone::ResNet50 => "resnet50",
                Backbone::MobileNetV2 => "mobilenet_v2",
            };
            // Grayscale input is replicated to three channels.
            (name, [3, height, width], IMAGENET_MEAN, IMAGENET_STD)
        }
        Classifier::Script(_) => (
            "script",
            [channels, height, width],
            [PIXEL_MEAN; 3],
            [PIXEL_STD; 3],
        ),
    };
    json(&ModelFile {
        format: "evoring-model/1",
        name,
        weights: job.network.file(),
        input,
        classes: job.data.num_classes,
        class_names: "classes.json",
        pixels: Normalization { mean, std },
    })
}

/// Returns the job's summary metrics.
pub(super) fn metrics(trained: &TrainResult, scored: &ClassifierEvaluation) -> Vec<(String, f64)> {
    [
        ("accuracy", 100.0 * scored.test.accuracy()),
        ("validation accuracy", 100.0 * scored.validation.accuracy()),
        ("training loss", trained.final_loss),
    ]
    .map(|(name, value)| (name.to_owned(), value))
    .into()
}

/// Reports per-class accuracy, the most confident errors and the validation curve.
pub(super) fn report(title: &str, files: &dyn Files) -> Result<Report, ReportError> {
    let Some(answers) = read_json::<TestPredictions>(files, "test_predictions.json")? else {
        return Ok(Report::default());
    };
    let names = read_json::<Vec<String>>(files, "classes.json")?.unwrap_or_default();
    let name = |class: u32| {
        let name = names.get(class as usize).cloned();
        name.unwrap_or_else(|| class.to_string())
    };
    let mut tables = vec![classes(&answers, &name)];
    if !answers.misclassified.is_empty() {
        tables.push(mistakes(&answers, &name));
    }
    let history: Vec<Epoch> = read_json(files, "history.json")?.unwrap_or_default();
    let pictures = vec![accuracy(title, &history)];
    Ok(Report {
        tables,
        figures: pictures,
    })
}

fn classes(answers: &TestPredictions, name: &dyn Fn(u32) -> String) -> Table {
    /// Per-class image count, correct count and most frequent wrong prediction.
    #[derive(Default)]
    struct Class {
        images: u64,
        correct: u64,
        top_confusion: Option<(u64, u32)>,
    }
    let mut classes: BTreeMap<u32, Class> = BTreeMap::new();
    for [label, prediction, images] in &answers.confusion {
        let (entry, images) = (classes.entry(*label).or_default(), u64::from(*images));
        entry.images += images;
        if label == prediction {
            entry.correct += images;
        } else if entry.top_confusion.is_none_or(|(most, _)| images > most) {
            entry.top_confusion = Some((images, *prediction));
        }
    }
    let [right, images] = [|class: &Class| class.correct, |class: &Class| class.images]
        .map(|value| classes.values().map(value).sum::<u64>());
    let (count, mut rows) = (classes.len(), classes.into_iter().collect::<Vec<_>>());
    rows.sort_by_key(|(_, class)| std::cmp::Reverse(class.images - class.correct));
    let row = |(class, found): (u32, Class)| {
        let share = 100.0 * found.correct as f64 / found.images.max(1) as f64;
        let wrong = found
            .top_confusion
            .map(|(images, answer)| format!("{} ({images})", name(answer)));
        vec![
            name(class),
            found.images.to_string(),
            format!("{share:.1} %"),
            wrong.unwrap_or_default(),
        ]
    };
    let left_out = match count.saturating_sub(MAX_TABLE_ROWS) {
        0 => String::new(),
        more => format!("\n{more} classes with fewer errors are not shown"),
    };
    Table {
        columns: vec![
            ("class", false),
            ("test images", true),
            ("accuracy", true),
            ("most confused with", false),
        ],
        rows: rows.into_iter().take(MAX_TABLE_ROWS).map(row).collect(),
        note: format!("{right} of {images} test images classified correctly{left_out}\n"),
    }
}

fn mistakes(answers: &TestPredictions, name: &dyn Fn(u32) -> String) -> Table {
    let rows = answers.misclassified.iter().map(|mistake| {
        vec![
            mistake.image.clone(),
            name(mistake.label),
            name(mistake.prediction),
            format!("{:.1} %", 100.0 * mistake.probability),
        ]
    });
    Table {
        columns: vec![
            ("test image", false),
            ("label", false),
            ("prediction", false),
            ("probability", true),
        ],
        rows: rows.collect(),
        note: "most confident errors; some of these images may be mislabeled\n".to_owned(),
    }
}

fn accuracy(title: &str, history: &[Epoch]) -> Figure {
    let epochs = (1u32..).zip(history);
    let points = epochs.map(|(epoch, each)| (f64::from(epoch), 100.0 * each.score.accuracy()));
    Figure {
        name: "accuracy",
        title: format!("{title}: accuracy"),
        subtitle: "on the validation set".to_owned(),
        drawing: Drawing::Chart(Chart {
            x: Axis {
                title: "epoch",
                scale: Scale::Integer,
            },
            y: Axis {
                title: "accuracy (%)",
                scale: Scale::Linear(0),
            },
            series: vec![Series {
                name: "validation set",
                style: Style::Line,
                points: points.collect(),
                label: None,
            }],
        }),
    }
}
