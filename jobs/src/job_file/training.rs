//! Parsing and cross-field validation of training sections.

use super::reader::Section;
use crate::calls::{Recipe, Training};
use crate::network::{Layer, NetworkSpec, Shape};
use evoring_protocol::limits::GANG_RANKS;

/// Maximum total values in all shards' gradients and batch statistics (16 GiB per host).
pub(crate) const MAX_ALL_REDUCE_VALUES: u64 = 1 << 32;
/// Minimum values per channel and shard for batch norm to compute a variance.
const MIN_BATCH_NORM_VALUES: u32 = 2;

/// Training set size and the job file line that determines it.
pub(crate) type TrainingSetSize = (u32, usize);

/// Returns the values all-reduced per shard: gradients, batch statistics and the loss.
pub(crate) fn all_reduce_values(network: &NetworkSpec) -> u64 {
    let tensors = network.tensors();
    1 + tensors.iter().map(|tensor| tensor.values()).sum::<u64>()
}

/// Reports an error if the shards' gradients exceed the host memory limit.
pub(crate) fn check_shards(section: &Section<'_>, shards: u32, values: u64) {
    let most = MAX_ALL_REDUCE_VALUES / values.max(1);
    if u64::from(shards) > most {
        let line = section.find("shards").map(|field| field.line);
        let message = format!(
            "{}: expected at most {most} for a network of {values} values, each shard has its own gradients; got {shards}",
            section.path_of("shards")
        );
        section.reader.report(line.unwrap_or(section.line), message);
    }
}

/// Reports an error if the batch size exceeds the training set.
pub(crate) fn check_batch(
    section: &Section<'_>,
    training: &Training,
    images: Option<TrainingSetSize>,
) {
    let batch = training.recipe.batch_size;
    if let Some((images, line)) = images
        && batch > images
    {
        let own_line = section.find("batch_size").map(|field| field.line);
        let message = format!(
            "{}: expected at most {images}, the size of the training set, got {batch}",
            section.path_of("batch_size")
        );
        section.reader.report(own_line.unwrap_or(line), message);
    }
}

/// Reports an error if the batch is too small for batch norm. Without `network`, each shard needs
/// two images.
pub(crate) fn check_batch_norm(
    section: &Section<'_>,
    training: &Training,
    shards: u32,
    network: Option<&NetworkSpec>,
) {
    let batch = training.recipe.batch_size;
    let name = section.path_of("batch_size");
    let own_line = section.find("batch_size").map(|field| field.line);
    let each = batch / shards;
    let is_starved = |(layer, shape): (&Layer, &Shape)| {
        let places = match shape {
            Shape::Image([_, height, width]) => height.saturating_mul(*width),
            Shape::Features(_) => 1,
        };
        *layer == Layer::BatchNorm && each.saturating_mul(places) < MIN_BATCH_NORM_VALUES
    };
    let starved = match network {
        Some(network) => {
            let shapes = network.input_shapes();
            let layer = network.layers.iter().zip(&shapes).position(is_starved);
            layer.map(|layer| format!("batch norm in layer {layer}"))
        }
        None => (each < MIN_BATCH_NORM_VALUES).then(|| "batch norm".to_owned()),
    };
    if let Some(layer) = starved {
        let line = own_line.or(section.find("shards").map(|field| field.line));
        let message = format!(
            "{name}: expected at least {} with {shards} shards, got {batch}: {layer} needs {MIN_BATCH_NORM_VALUES} values of each channel in every shard",
            MIN_BATCH_NORM_VALUES * shards
        );
        section.reader.report(line.unwrap_or(section.line), message);
    }
}

/// Parses `shards`, the number of micro-batches per step, which must be a power of two.
pub(crate) fn shards(section: &mut Section<'_>) -> u32 {
    let Some(field) = section.field("shards") else {
        return 4;
    };
    let shards = field
        .value
        .as_integer()
        .and_then(|shards| u32::try_from(shards).ok());
    match shards {
        Some(shards) if shards.is_power_of_two() && shards <= GANG_RANKS => shards,
        _ => {
            section.invalid(
                "shards",
                field,
                &format!("a power of two from 1 to {GANG_RANKS}"),
            );
            4
        }
    }
}

/// Parses a job file's `[train]` or `[finetune]` section; missing keys come from `defaults`.
pub(crate) fn training(section: &mut Section<'_>, shards: u32, defaults: &Training) -> Training {
    let recipe = &defaults.recipe;
    Training {
        ranks: ranks(section, shards, defaults.ranks),
        recipe: Recipe {
            epochs: section.count("epochs", recipe.epochs, 1..=10_000),
            batch_size: batch(section, shards, recipe.batch_size),
            learning_rate: section.number("learning_rate", recipe.learning_rate, 1e-9..=100.0),
            warmup_steps: section.count("warmup_steps", recipe.warmup_steps, 0..=1_000_000),
            momentum: section.number("momentum", recipe.momentum, 0.0..=0.999_999),
            weight_decay: section.number("weight_decay", recipe.weight_decay, 0.0..=1.0),
            horizontal_flip: section.boolean("horizontal_flip", recipe.horizontal_flip),
            crop_padding: section.count("crop_padding", recipe.crop_padding, 0..=64),
        },
        checkpoint_steps: section.count(
            "checkpoint_steps",
            defaults.checkpoint_steps,
            1..=1_000_000,
        ),
    }
}

/// Parses the global batch size, which must be a multiple of `shards`.
fn batch(section: &mut Section<'_>, shards: u32, default: u32) -> u32 {
    let default = default.div_ceil(shards) * shards;
    let Some(field) = section.field("batch_size") else {
        return default;
    };
    let batch = field
        .value
        .as_integer()
        .and_then(|batch| u32::try_from(batch).ok());
    match batch {
        Some(batch) if (1..=65_536).contains(&batch) && batch % shards == 0 => batch,
        _ => {
            section.invalid(
                "batch_size",
                field,
                &format!("a multiple of shards ({shards}) from {shards} to 65536"),
            );
            default
        }
    }
}

/// Parses the world size range `ranks`: `"1..4"` (inclusive), `"2"` or `2`.
pub(crate) fn ranks(section: &mut Section<'_>, shards: u32, default: [u32; 2]) -> [u32; 2] {
    let default = [default[0].min(shards), default[1].min(shards)];
    let Some(field) = section.field("ranks") else {
        return default;
    };
    let number = |text: &str| text.trim().parse::<u32>().ok();
    let ranks = match (field.value.as_integer(), field.value.as_str()) {
        (Some(ranks), _) => u32::try_from(ranks).ok().map(|ranks| [ranks, ranks]),
        (None, Some(text)) => match text.split_once("..") {
            Some((min, max)) => number(min).zip(number(max)).map(|(min, max)| [min, max]),
            None => number(text).map(|ranks| [ranks, ranks]),
        },
        (None, None) => None,
    };
    match ranks {
        Some([min, max]) if 1 <= min && min <= max && max <= shards => [min, max],
        _ => {
            let expected =
                format!("\"MIN..MAX\" with 1 ≤ MIN ≤ MAX ≤ {shards} (shards), or one number");
            section.invalid("ranks", field, &expected);
            default
        }
    }
}
