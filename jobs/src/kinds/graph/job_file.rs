//! Job file parser for `graph.lsp`.

use super::job::{DistillCall, Distillation, NetworkSize, Source};
use crate::job_file::Section;

/// Maximum seeds per job, since the significance test enumerates 2^seeds sign patterns.
const MAX_SEEDS: u32 = 24;
/// Maximum inverse temperature, chosen so that `exp(-x)` is a positive `f32`.
const MAX_INVERSE_TEMPERATURE: f64 = 80.0;
/// Maximum number of weights between hidden layers.
const MAX_WEIGHTS: u64 = 1 << 26;
/// Minimum epochs, unless the job file sets `steps`.
const MIN_EPOCHS: u32 = 10;

/// Default GNN distillation hyperparameters, tuned on seeds from 100 up, which no reported result
/// uses.
struct Defaults {
    teacher: (&'static [u32], u32),
    student: (&'static [u32], u32),
    label_rate: f64,
    steps: u32,
    learning_rate: f64,
    weight_decay: f64,
    distillation: Distillation,
}

/// Default distillation hyperparameters for graph datasets.
const GRAPH_DEFAULTS: Defaults = Defaults {
    teacher: (&[32, 32], 4),
    student: (&[4, 4], 2),
    label_rate: 0.1,
    steps: 240,
    learning_rate: 0.02,
    weight_decay: 0.003,
    distillation: Distillation {
        kd_weight: 10.0,
        fitnet_weight: 0.3,
        attention_weight: 1.0,
        lsp_weight: 1.0,
        inverse_temperature: 10.0,
        sigma: 1.0,
    },
};

/// Default distillation hyperparameters for point cloud datasets.
const POINT_CLOUD_DEFAULTS: Defaults = Defaults {
    teacher: (&[32, 32, 64], 1),
    student: (&[16, 16, 16], 1),
    label_rate: 1.0,
    steps: 200,
    learning_rate: 0.01,
    weight_decay: 0.0,
    distillation: Distillation {
        kd_weight: 1.0,
        fitnet_weight: 0.3,
        attention_weight: 1.0,
        lsp_weight: 0.1,
        inverse_temperature: 10.0,
        sigma: 1.0,
    },
};

/// Parses a `graph.lsp` job file into distillation settings and the number of seeds.
pub(super) fn read(file: &mut Section<'_>) -> Option<(DistillCall, u32)> {
    let mut section = file.section("data");
    let source = source(&mut section);
    section.finish();
    let is_clouds = source.as_ref().is_some_and(Source::is_point_clouds);
    let defaults = if is_clouds {
        POINT_CLOUD_DEFAULTS
    } else {
        GRAPH_DEFAULTS
    };
    let mut section = file.section("teacher");
    let teacher = size(&mut section, defaults.teacher, is_clouds);
    section.finish();
    let mut section = file.section("student");
    let student = size(&mut section, defaults.student, is_clouds);
    let label_rate = section.number("label_rate", defaults.label_rate, 0.001..=1.0);
    section.finish();
    let mut section = file.section("train");
    let seeds = section.count("num_seeds", 10, 1..=MAX_SEEDS);
    // Enforce a minimum epoch count, since the default steps may not cover a large point cloud
    // dataset.
    let epochs = if section.find("steps").is_some() {
        0
    } else {
        MIN_EPOCHS
    };
    let steps = section.count("steps", defaults.steps, 1..=1_000_000);
    let learning_rate = section.number("learning_rate", defaults.learning_rate, 1e-9..=1.0);
    let weight_decay = section.number("weight_decay", defaults.weight_decay, 0.0..=1.0);
    section.finish();
    let usual = defaults.distillation;
    let mut section = file.section("distillation");
    let distillation = Distillation {
        kd_weight: section.number("kd_weight", usual.kd_weight, 0.0..=10_000.0),
        fitnet_weight: section.number("fitnet_weight", usual.fitnet_weight, 0.0..=10_000.0),
        attention_weight: section.number(
            "attention_weight",
            usual.attention_weight,
            0.0..=10_000.0,
        ),
        lsp_weight: section.number("lsp_weight", usual.lsp_weight, 0.0..=10_000.0),
        inverse_temperature: section.number(
            "inverse_temperature",
            usual.inverse_temperature,
            0.01..=MAX_INVERSE_TEMPERATURE,
        ),
        sigma: section.number("sigma", usual.sigma, 0.01..=100.0),
    };
    section.finish();
    let call = DistillCall {
        source: source?,
        teacher,
        student,
        label_rate,
        steps,
        epochs,
        learning_rate,
        weight_decay,
        distillation,
    };
    Some((call, seeds))
}

/// Parses the data source, which is exactly one of `set`, `npz`, `edges`, `points` and `folder`.
fn source(section: &mut Section<'_>) -> Option<Source> {
    let names = ["set", "npz", "edges", "points", "folder"];
    let fields = names.map(|name| Some((name, section.field(name)?)));
    let given: Vec<_> = fields.into_iter().flatten().collect();
    let [(name, field)] = given[..] else {
        let expected = "one of set, npz, edges, points and folder";
        let got: Vec<&str> = given.iter().map(|(name, _)| *name).collect();
        let got = if got.is_empty() {
            "nothing".to_owned()
        } else {
            got.join(" and ")
        };
        section.missing("set", expected, &got);
        return None;
    };
    if name == "set" {
        let sets = [("sbm", true), ("solids", false)];
        let is_blocks = section.chosen("set", field, &sets)?;
        return Some(if is_blocks {
            Source::Sbm
        } else {
            Source::Solids
        });
    }
    let path = section.as_path(name, field);
    match name {
        "npz" => Some(Source::Npz(path?)),
        "folder" => Some(Source::Folder(path?)),
        "points" => {
            let labels = section.path("labels");
            Some(Source::Points {
                points: path?,
                labels: labels?,
            })
        }
        _ => {
            let labels = section.path("labels");
            let features = section.field("features");
            let features = features.map(|field| section.as_path("features", field));
            let features = match features {
                Some(text) => Some(text?),
                None => None,
            };
            Some(Source::Tables {
                edges: path?,
                labels: labels?,
                features,
            })
        }
    }
}

/// Parses `hidden_channels` and, for graph attention networks, `heads`.
fn size(section: &mut Section<'_>, usual: (&[u32], u32), is_clouds: bool) -> NetworkSize {
    let hidden_channels = section.field("hidden_channels").and_then(|field| {
        let width = |value: &toml_edit::Value| {
            let width = u32::try_from(value.as_integer()?).ok()?;
            (1..=1_024).contains(&width).then_some(width)
        };
        let array = field
            .value
            .as_array()
            .filter(|array| (1..=16).contains(&array.len()));
        let hidden_channels: Option<Vec<u32>> =
            array.and_then(|array| array.iter().map(width).collect());
        if hidden_channels.is_none() {
            section.invalid(
                "hidden_channels",
                field,
                "a list of 1 to 16 widths, each from 1 to 1024",
            );
        }
        hidden_channels
    });
    let hidden_channels = hidden_channels.unwrap_or_else(|| usual.0.to_vec());
    let heads = match is_clouds {
        true => 1,
        false => section.count("heads", usual.1, 1..=64),
    };
    let pairs = hidden_channels.windows(2);
    let pairs = pairs.map(|pair| u64::from(pair[0]) * u64::from(pair[1]));
    let weights = 2 * u64::from(heads).pow(2) * pairs.sum::<u64>();
    if weights > MAX_WEIGHTS {
        let message = format!(
            "{}: expected at most {MAX_WEIGHTS} weights between layers, got {weights}",
            section.path_of("hidden_channels")
        );
        section.reader.report(section.line, message);
    }
    NetworkSize {
        hidden_channels,
        heads,
    }
}
