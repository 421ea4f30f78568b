//! Settings and job file parser for pruning that briefly fine-tunes each candidate.

use super::super::job_file::{BaseSettings, MAX_ALLOCATION_LAYERS};
use crate::calls::{Classifier, Recipe, TrainCall, Training};
use crate::data::InferredSettings;
use crate::driver::DriverError;
use crate::job_file::{Section, training};
use crate::network::NetworkSpec;
use crate::step::error;
use serde::{Deserialize, Serialize};

/// Maximum compression ratios per job; each adds ten metrics.
const MAX_SIZES: usize = 6;
/// Maximum candidates × filters held at once, which limits driver state to a few MiB.
const MAX_KEYS: u64 = 1 << 20;

/// A job of kind `evolve.prune` with `fitness = "trained"`.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct TrainedJob {
    /// Settings for training the unpruned network, completed once the dataset has been read.
    pub train: TrainCall,
    /// Minimum and maximum world size for training the unpruned network.
    pub ranks: [u32; 2],
    /// Settings of the evolutionary pruning search.
    pub search: TrainedSearch,
    /// Fine-tuning recipe during and after the search. `epochs` is ignored.
    pub tune: Recipe,
    /// Number of steps of the final, long fine-tuning.
    pub long_steps: u32,
}

/// Settings of the evolutionary pruning search, which runs once per compression ratio.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct TrainedSearch {
    /// Target compression ratios: unpruned parameters divided by kept parameters.
    pub compression_ratios: Vec<f64>,
    /// Number of fine-tuning steps per candidate.
    pub steps: u32,
    /// Number of candidates in the first generation.
    pub population_size: u32,
    /// Number of generations after the first.
    pub generations: u32,
    /// Offspring per generation.
    pub num_offspring: u32,
    /// Number of all-time best candidates used as parents.
    pub num_parents: u32,
    /// Number of top pruning candidates that are retrained and compared on the validation set.
    pub num_finalists: u32,
}

impl TrainedJob {
    /// Returns the architecture of the unpruned network.
    pub(super) fn network(&self) -> Result<&NetworkSpec, DriverError> {
        let layers = self.train.network.layers();
        layers.ok_or_else(|| error("the network has no layers to prune"))
    }

    /// Builds the kernel argument shared by all fine-tuning runs.
    pub(super) fn tune_call(&self) -> TrainCall {
        TrainCall {
            left_out: None,
            recipe: self.tune.clone(),
            shards: 1,
            ..self.train.clone()
        }
    }

    /// Returns the total number of training steps that the search spends on one target size.
    pub(super) fn search_steps(&self) -> u32 {
        let search = &self.search;
        let bred = search.generations.saturating_mul(search.num_offspring);
        let trainings = search.population_size.saturating_add(bred) + search.num_finalists;
        trainings.saturating_mul(search.steps)
    }
}

/// Parses the rest of `[search]` and `[finetune]`, or reports an error and returns `None`.
pub(in super::super) fn read(
    top: &mut Section<'_>,
    mut section: Section<'_>,
    full: BaseSettings,
) -> Option<TrainedJob> {
    let search = search(&mut section, full.network.as_ref());
    section.finish();

    let mut section = top.section("finetune");
    let long_steps = section.count("steps", 600, 1..=1_000_000);
    if long_steps <= search.steps {
        let message = format!(
            "finetune.steps: expected more than search.steps, {}, got {long_steps}",
            search.steps
        );
        section.reader.report(section.line, message);
    }
    let recipe = Recipe {
        batch_size: section.count("batch_size", 64, 1..=65_536),
        learning_rate: section.number("learning_rate", 0.06, 1e-9..=100.0),
        ..full.train.recipe.clone()
    };
    let tune = Training {
        recipe,
        ..full.train.clone()
    };
    training::check_batch(&section, &tune, full.images);
    training::check_batch_norm(&section, &tune, 1, full.network.as_ref());
    section.finish();

    let data = full.data?;
    let train = TrainCall {
        network: Classifier::Layers(full.network?),
        chromosome: None,
        data: data.spec,
        left_out: Some(InferredSettings {
            batch_size: full.has_default_batch_size,
            finetune_batch_size: Some(tune.recipe.batch_size),
            ..data.inferred
        }),
        recipe: full.train.recipe,
        seed: full.seed,
        shards: full.shards,
        checkpoint_steps: full.train.checkpoint_steps,
        is_scored: false,
    };
    Some(TrainedJob {
        train,
        ranks: full.train.ranks,
        search,
        tune: tune.recipe,
        long_steps,
    })
}

fn search(section: &mut Section<'_>, network: Option<&NetworkSpec>) -> TrainedSearch {
    // The compression ratio is bounded by the network with one filter per layer.
    let most = network.map_or(10_000.0, |network| {
        let widths = vec![1; network.prunable().len()];
        let smallest = network.with_widths(&widths).parameters();
        (network.parameters() as f64 / smallest.max(1) as f64).floor()
    });
    let search = TrainedSearch {
        compression_ratios: section.ascending(
            "compression_ratios",
            most.min(20.0),
            MAX_SIZES,
            1.0..=most,
        ),
        steps: section.count("steps", 40, 1..=100_000),
        population_size: section.count("population_size", 24, 2..=1_000),
        generations: section.count("generations", 4, 0..=100),
        num_offspring: section.count("num_offspring", 16, 1..=1_000),
        num_parents: section.count("num_parents", 8, 2..=100),
        num_finalists: section.count("num_finalists", 4, 1..=100),
    };
    // Count the candidates held at once: the best evolved and random-width ones, plus those being
    // trained.
    let sizes = search.compression_ratios.len() as u64;
    let best = 2 * u64::from(search.num_parents.max(search.num_finalists));
    let trained = sizes * u64::from(search.population_size.max(2 * search.num_offspring));
    let (filters, layers) = network.map_or((0, 0), |network| {
        (u64::from(network.genes()), network.prunable().len() as u64)
    });
    for (candidates, parts, name, most) in [
        (trained + sizes * best, filters, "filters", MAX_KEYS),
        (trained, layers, "layers", MAX_ALLOCATION_LAYERS as u64),
    ] {
        if candidates * parts > most {
            let message = format!(
                "search: {candidates} candidates with {parts} {name} at once, expected a product of at most {most}: lower population_size, num_offspring, or the number of compression_ratios"
            );
            section.reader.report(section.line, message);
        }
    }
    search
}
