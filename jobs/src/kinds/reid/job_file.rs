//! Job file parser for `reid.train`.

use super::driver::{Stage, StageName};
use super::job::{
    AugmentationConfig, Clusters, Encoder, Labels, Objective, Recipe, ReidDataSource,
    SyntheticDomain, TrainCall,
};
use crate::calls::OptimizerKind;
use crate::job_file::{Section, network, training};
use crate::network::Backbone;

/// Default distillation loss weights, with and without filtering labels by teacher agreement.
const DISTILL_WEIGHTS: [f64; 2] = [0.15, 0.5];

/// Maximum batch size; the triplet loss is quadratic in it.
const MAX_BATCH_SIZE: u32 = 1 << 13;
/// Steps of the pretraining and source-domain stages.
const PRETRAIN_STEPS: u32 = 200;

/// Re-identification training method.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Method {
    /// Pseudo-labels from clustering.
    PseudoLabel,
    /// Pseudo-labels plus two-view consistency with an EMA teacher (Li et al. 2020).
    Scc,
    /// Source-domain pretraining, then pseudo-labels filtered by EMA teacher agreement (Yin et al.
    /// 2020).
    Sskd,
    /// Ground-truth labels.
    Supervised,
}

/// Parses a `reid.train` job file into training stages and a world size range; `None` on error.
pub(super) fn read(top: &mut Section<'_>) -> Option<(Vec<Stage>, [u32; 2])> {
    let seed = top.integer("seed", 1, 0..=i64::MAX as u64);
    let methods = [
        ("pseudo-label", Method::PseudoLabel),
        ("scc", Method::Scc),
        ("sskd", Method::Sskd),
        ("supervised", Method::Supervised),
    ];
    let method = top.choice("method", Method::PseudoLabel, &methods);

    let mut section = top.section("data");
    let people = dataset(&mut section, SyntheticDomain::Target, seed);
    let skip_corrupt = section.boolean("skip_corrupt", false);
    section.finish();
    let is_drawn = matches!(people, Some(ReidDataSource::Synthetic { .. }));

    let mut section = top.section("source");
    let source = match method {
        Method::Sskd => Some(self::dataset(&mut section, SyntheticDomain::Source, seed)),
        _ => None,
    };
    section.finish();

    let (encoder, weights) = encoder(top.section("encoder"), is_drawn);

    let mut section = top.section("train");
    let shards = training::shards(&mut section);
    let ranks = training::ranks(&mut section, shards, [1, 4]);
    let recipe = recipe(&mut section, &encoder, shards);
    let checkpoint_steps = section.count("checkpoint_steps", 200, 1..=1_000_000);
    section.finish();

    let clusters = clusters(top.section("clusters"), is_drawn);
    let objective = objective(top.section("objective"), method);

    let mut section = top.section("evaluate");
    let rerank = section.boolean("rerank", false);
    section.finish();

    let labels = match method {
        Method::Supervised => Labels::GroundTruth,
        _ => Labels::Clusters(clusters),
    };
    let call = TrainCall {
        dataset: people?,
        skip_corrupt,
        weights: weights.clone(),
        encoder,
        recipe,
        labels,
        objective,
        is_scored: true,
        rerank,
        seed,
        shards,
        checkpoint_steps,
    };
    let mut stages = Vec::new();
    if weights.is_none() {
        let call = supervised(&call, ReidDataSource::Patterns { seed });
        stages.push(Stage::new(StageName::Pretrain, call));
    }
    if let Some(source) = source {
        let source = source?;
        let weights = call.weights.clone();
        let call = supervised(&call, source);
        stages.push(Stage::new(StageName::Source, TrainCall { weights, ..call }));
    }
    let weights = call.weights.clone().filter(|_| stages.is_empty());
    stages.push(Stage::new(StageName::Train, TrainCall { weights, ..call }));
    Some((stages, ranks))
}

/// Builds a short supervised stage that precedes the main training.
fn supervised(call: &TrainCall, dataset: ReidDataSource) -> TrainCall {
    TrainCall {
        dataset,
        weights: None,
        recipe: Recipe {
            epochs: 1,
            steps_per_epoch: PRETRAIN_STEPS,
            // Keep the batch large enough for two images per shard.
            num_identities: (call.shards / 2).max(16),
            num_instances: 4,
            num_views: 1,
            ghost_batch_size: MAX_BATCH_SIZE,
            optimizer: OptimizerKind::Adam,
            // Use the job's learning rate for pretrained weights, to avoid forgetting.
            learning_rate: match call.weights {
                Some(_) => call.recipe.learning_rate,
                None => 3e-3,
            },
            warmup_steps: PRETRAIN_STEPS / 3,
            ..call.recipe.clone()
        },
        labels: Labels::GroundTruth,
        objective: Objective {
            ce_weight: 0.0,
            distill_weight: 0.0,
            agreement_filter: false,
            ema_decay: 0.0,
        },
        is_scored: false,
        ..call.clone()
    }
}

/// Parses a re-identification dataset: synthetic (`set`) or an image directory (`folder`).
fn dataset(section: &mut Section<'_>, world: SyntheticDomain, seed: u64) -> Option<ReidDataSource> {
    let (set, folder) = (section.field("set"), section.field("folder"));
    let seed = section.integer("seed", seed, 0..=i64::MAX as u64);
    match (set, folder) {
        (Some(field), None) => {
            let set = section.chosen("set", field, &[("synthetic", ())]);
            set.map(|()| ReidDataSource::Synthetic { world, seed })
        }
        (None, Some(field)) => section.as_path("folder", field).map(ReidDataSource::Folder),
        (set, _) => {
            let got = if set.is_some() { "both" } else { "nothing" };
            section.missing("set", "set = \"synthetic\" or folder = \"PATH\"", got);
            None
        }
    }
}

fn encoder(mut section: Section<'_>, is_drawn: bool) -> (Encoder, Option<String>) {
    let backbone = section.choice("name", Backbone::Small, &Backbone::NAMES);
    let [height, width] = match (backbone, is_drawn) {
        (Backbone::Small, true) => [32, 16],
        (Backbone::Small, false) => [64, 32],
        _ => [256, 128],
    };
    let encoder = Encoder {
        backbone,
        height: section.count("height", height, Encoder::INPUT_SIZE_RANGE),
        width: section.count("width", width, Encoder::INPUT_SIZE_RANGE),
    };
    let weights = network::weights(&mut section, backbone, false);
    section.finish();
    (encoder, weights)
}

fn recipe(section: &mut Section<'_>, encoder: &Encoder, shards: u32) -> Recipe {
    let sgd = OptimizerKind::Sgd { momentum: 0.9 };
    let rules = [
        ("adam", OptimizerKind::Adam),
        ("adamw", OptimizerKind::AdamW),
        ("sgd", sgd),
    ];
    let num_instances = section.count("num_instances", 4, 2..=256);
    let recipe = Recipe {
        epochs: section.count("epochs", 15, 0..=10_000),
        steps_per_epoch: section.count("steps_per_epoch", 16, 1..=1_000_000),
        num_identities: num_identities(section, num_instances),
        num_instances,
        num_views: section.count("num_views", 2, 1..=2),
        ghost_batch_size: section.count("ghost_batch_size", 32, 2..=65_536),
        optimizer: section.choice("optimizer", OptimizerKind::Adam, &rules),
        learning_rate: section.number("learning_rate", 2e-3, 1e-9..=1.0),
        warmup_steps: section.count("warmup_steps", 0, 0..=1_000_000),
        weight_decay: section.number("weight_decay", 5e-4, 0.0..=1.0),
        augmentation: AugmentationConfig {
            horizontal_flip: section.boolean("horizontal_flip", true),
            crop_padding: section.count("crop_padding", encoder.height.div_ceil(24), 0..=64),
            color_jitter: section.number("color_jitter", 0.2, 0.0..=1.0),
            random_erasing_prob: section.number("random_erasing_prob", 0.5, 0.0..=1.0),
        },
    };
    let batch = recipe.num_identities * recipe.num_instances;
    let each = batch * recipe.num_views / shards;
    if batch > MAX_BATCH_SIZE {
        let message = format!(
            "train: num_identities × num_instances: expected at most {MAX_BATCH_SIZE}, got {batch}"
        );
        section.reader.report(section.line, message);
    } else if !batch.is_multiple_of(shards) || each < 2 {
        let message = format!(
            "train: num_identities × num_instances: expected a multiple of shards ({shards}) with at least two images per shard, got {batch}"
        );
        section.reader.report(section.line, message);
    } else if each % recipe.ghost_batch_size == 1 {
        // Batch norm cannot compute a variance from one image.
        let message = format!(
            "train.ghost_batch_size: a shard has {each} images, which leaves a group of one; got {}",
            recipe.ghost_batch_size
        );
        section.reader.report(section.line, message);
    }
    recipe
}

/// Reads the identities per batch, given directly or as `batch_size = num_identities × num_instances`.
fn num_identities(section: &mut Section<'_>, num_instances: u32) -> u32 {
    let given = section.optional_count("num_identities", 2..=4_096);
    let batch_size = section.optional_count("batch_size", 2 * num_instances..=MAX_BATCH_SIZE);
    let derived = batch_size.map(|size| size / num_instances);
    let identities = given.or(derived).unwrap_or(16);
    if let Some(field) = section.find("batch_size")
        && batch_size != Some(identities * num_instances)
    {
        let expected = match given {
            Some(_) => format!(
                "num_identities × num_instances = {}",
                identities * num_instances
            ),
            None => format!("a multiple of num_instances ({num_instances})"),
        };
        section.invalid("batch_size", field, &expected);
    }
    identities
}

/// Parses the pseudo-label clustering settings in `[clusters]`. Defaults follow SpCL (Ge et al.
/// 2020, §4.2), or suit the 16 images per synthetic identity.
fn clusters(mut section: Section<'_>, is_drawn: bool) -> Clusters {
    let (neighbours, averaged, distance) = if is_drawn {
        (16, 3, 0.45)
    } else {
        (30, 6, 0.6)
    };
    let clusters = Clusters {
        k1: section.count("k1", neighbours, 2..=1_000),
        k2: section.count("k2", averaged, 1..=1_000),
        eps: section.number("eps", distance, 0.0..=0.999),
        min_samples: section.count("min_samples", 4, 1..=1_000),
        label_noise: section.number("label_noise", 0.0, 0.0..=1.0),
    };
    section.finish();
    clusters
}

fn objective(mut section: Section<'_>, method: Method) -> Objective {
    let (entropy, soft, gate) = match method {
        Method::PseudoLabel | Method::Supervised => (0.0, 0.0, false),
        Method::Scc => (0.5, DISTILL_WEIGHTS[1], false),
        Method::Sskd => (0.0, DISTILL_WEIGHTS[0], true),
    };
    let objective = Objective {
        ce_weight: section.number("ce_weight", entropy, 0.0..=100.0),
        distill_weight: section.number("distill_weight", soft, 0.0..=100.0),
        agreement_filter: section.boolean("agreement_filter", gate),
        ema_decay: section.number("ema_decay", 0.9, 0.0..=0.999_999),
    };
    section.finish();
    objective
}

#[cfg(test)]
mod tests {
    use crate::job_file::parse;
    use crate::kinds::reid::{Labels, ReidDriver};

    fn text(method: &str, rest: &str) -> String {
        format!(
            "name = \"x\"\nkind = \"reid.train\"\nmethod = \"{method}\"\n[data]\nset = \"synthetic\"\n{rest}"
        )
    }

    /// Each re-ID method has its documented stages and loss; pretrained weights skip pretraining.
    #[test]
    fn methods_have_their_stages_and_losses() {
        let source = "[source]\nset = \"synthetic\"\n";
        let weights = "[encoder]\npretrained = true\nname = \"mobilenetv2\"\n";
        for (method, rest, trainings, objective) in [
            ("pseudo-label", "", 2, (0.0, 0.0, false)),
            ("pseudo-label", weights, 1, (0.0, 0.0, false)),
            ("supervised", "", 2, (0.0, 0.0, false)),
            ("scc", "", 2, (0.5, 0.5, false)),
            ("sskd", source, 3, (0.0, 0.15, true)),
        ] {
            let job = parse("x.toml", &text(method, rest)).unwrap();
            let driver: &ReidDriver = job.driver.downcast().unwrap();
            let calls: Vec<_> = driver.calls().collect();
            assert_eq!(calls.len(), trainings, "{method}");
            let last = calls[trainings - 1];
            let found = &last.objective;
            assert_eq!(
                (
                    found.ce_weight,
                    found.distill_weight,
                    found.agreement_filter
                ),
                objective,
                "{method}"
            );
            assert_eq!(last.labels == Labels::GroundTruth, method == "supervised");
            assert!(last.is_scored && calls[..trainings - 1].iter().all(|call| !call.is_scored));
            assert_eq!(calls[0].weights.is_some(), rest == weights);
        }
    }

    /// Invalid `reid.train` job file settings are rejected with the field name.
    #[test]
    fn invalid_settings_are_rejected() {
        for (rest, expected) in [
            (
                "[train]\nnum_identities = 3\nnum_instances = 3\n",
                "expected a multiple of shards (4)",
            ),
            (
                "[train]\nghost_batch_size = 31\n",
                "train.ghost_batch_size: a shard has 32 images",
            ),
            (
                "[train]\nbatch_size = 66\n",
                "train.batch_size: expected a multiple of num_instances (4), got 66",
            ),
            (
                "[train]\nbatch_size = 64\nnum_identities = 8\n",
                "train.batch_size: expected num_identities × num_instances = 32, got 64",
            ),
            (
                "folder = \"/x\"\n",
                "data.set: expected set = \"synthetic\" or folder = \"PATH\", got both",
            ),
        ] {
            let error = parse("x.toml", &text("pseudo-label", rest))
                .unwrap_err()
                .to_string();
            assert!(error.contains(expected), "{error}");
        }
        let error = parse("x.toml", &text("sskd", "")).unwrap_err().to_string();
        assert!(error.contains("source.set: expected"), "{error}");
    }
}
