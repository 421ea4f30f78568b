//! Validated parameters of a one-shot pruning job.

use super::allocation::WidthRatios;
use super::calls::PruneEvaluateCall;
use crate::calls::{Classifier, Score, TrainCall, Training};
use crate::data::{DataSpec, DataSubset, DatasetMetadata, InferredSettings};
use crate::evolution::Breeding;
use crate::network::NetworkSpec;
use serde::{Deserialize, Serialize};
use std::ops::Range;

/// Form of the fitness term that rewards small networks, from 0 for the unpruned network up to 1.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum SizeTerm {
    /// Size reward equal to the fraction of parameters removed, as in Wang et al. 2018.
    Linear,
    /// Size reward of 1 for all networks that reach [`Search::min_compression`], so accuracy alone
    /// ranks them. Larger networks rank below these, with a penalty that grows with size.
    Target,
}

/// Settings of the evolutionary search for a pruning mask.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Search {
    /// Number of generations after the initial population.
    pub generations: u32,
    /// Genetic operators and their rates.
    pub breeding: Breeding,
    /// Sampling ranges of the layer widths for [`crate::evolution::PopulationInit::L1Target`]
    /// initialization.
    pub width_ratios: WidthRatios,
    /// Whether to fit offspring to the parameter budget implied by [`Search::min_compression`]; see
    /// [`crate::evolution::BudgetRepair`].
    pub repair: bool,
    /// Weight λ of the size term in `fitness = accuracy + λ · size term`.
    pub lambda: f64,
    /// Form of the fitness term that rewards small networks.
    pub size_term: SizeTerm,
    /// Minimum compression ratio of the final individual: unpruned parameters divided by kept
    /// parameters.
    pub min_compression: f64,
    /// Number of fittest pruned networks that are compared on the validation set.
    pub num_finalists: u32,
}

/// Baselines to compare the evolved network with.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Baselines {
    /// Whether to run L1-norm pruning at the evolved network's layer widths.
    pub l1_same_widths: bool,
    /// Number of width allocations tried for the best L1-norm pruning no larger than the evolved
    /// network; 0 disables this baseline.
    pub l1_allocations: u32,
    /// Whether to run a random search at the evolved network's layer widths, with as many
    /// chromosomes as the evolutionary search evaluated.
    pub random_search: bool,
    /// Whether to also fine-tune the unpruned network for the same number of epochs.
    pub full_finetuned: bool,
}

/// Settings of an `evolve.prune` job that scores candidates without fine-tuning them.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct PruneJob {
    /// Display name of the job.
    pub name: String,
    /// Seed of all randomness except the dataset split.
    pub seed: u64,
    /// Dataset and splits, completed by [`PruneJob::apply_metadata`].
    pub data: DataSpec,
    /// Architecture of the unpruned network.
    pub network: NetworkSpec,
    /// Micro-batches per step, a power of two.
    pub shards: u32,
    /// Training settings of the unpruned network.
    pub train: Training,
    /// Settings of the evolutionary search for a pruning mask.
    pub search: Search,
    /// Fine-tuning settings, shared by the evolved network and all baselines.
    pub finetune: Training,
    /// Baseline pruning methods to compare the evolved network with.
    pub baselines: Baselines,
    /// Batch size for test evaluation.
    pub evaluate_batch_size: u32,
}

impl PruneJob {
    /// Builds the kernel argument for training the unpruned network.
    pub fn train_call(&self, left_out: InferredSettings) -> TrainCall {
        TrainCall {
            network: Classifier::Layers(self.network.clone()),
            chromosome: None,
            data: self.data.clone(),
            left_out: Some(left_out),
            recipe: self.train.recipe.clone(),
            seed: self.seed,
            shards: self.shards,
            checkpoint_steps: self.train.checkpoint_steps,
            is_scored: false,
        }
    }

    /// Fills in the job's settings from the dataset metadata that its first training run reported.
    ///
    /// # Errors
    /// Returns an error naming the field to change if the dataset does not fit the job.
    pub fn apply_metadata(
        &mut self,
        found: &DatasetMetadata,
        left_out: InferredSettings,
    ) -> Result<(), String> {
        let mut call = self.train_call(left_out);
        call.apply_metadata(found)?;
        if left_out.finetune_batch_size.is_none() {
            self.finetune.recipe.batch_size = call.recipe.batch_size;
        }
        let images = (call.data.shape, call.data.num_classes);
        self.network = self.network.for_images(images.0, images.1);
        (self.data, self.train.recipe) = (call.data, call.recipe);
        Ok(())
    }

    /// Returns each prunable layer's range of bits in the pruning mask.
    pub fn layers(&self) -> Vec<Range<u32>> {
        self.network
            .prunable()
            .iter()
            .map(|layer| layer.genes())
            .collect()
    }

    /// Returns the most parameters that the pruned network may have to meet `min_compression`.
    pub fn parameter_budget(&self) -> u64 {
        (self.network.parameters() as f64 / self.search.min_compression) as u64
    }

    /// Returns the function that combines a pruned network's accuracy and size into its fitness.
    pub fn fitness_rule(&self) -> FitnessRule {
        FitnessRule {
            full: self.network.parameters(),
            target: self.parameter_budget(),
            lambda: self.search.lambda,
            size_term: self.search.size_term,
        }
    }

    /// Builds the kernel argument for evaluating chromosomes on a dataset split.
    pub fn evaluate_call(&self, part: DataSubset) -> PruneEvaluateCall {
        PruneEvaluateCall {
            network: self.network.clone(),
            data: self.data.clone(),
            split: part,
        }
    }
}

/// Fitness function: `accuracy + λ · size term`.
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct FitnessRule {
    full: u64,
    target: u64,
    lambda: f64,
    size_term: SizeTerm,
}

impl FitnessRule {
    /// Returns the fitness of a network with the given score and parameter count.
    pub fn fitness(&self, score: Score, parameters: u64) -> f64 {
        let accuracy = score.accuracy();
        match self.size_term {
            SizeTerm::Linear => {
                accuracy + self.lambda * (1.0 - parameters as f64 / self.full as f64)
            }
            SizeTerm::Target if parameters <= self.target => accuracy + self.lambda,
            // Ranks below every network within the budget, regardless of accuracy.
            SizeTerm::Target => {
                let excess = (parameters - self.target) as f64;
                let share = excess / self.full.saturating_sub(self.target).max(1) as f64;
                accuracy - 1.0 + self.lambda * (1.0 - share)
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::job_file::parse;
    use crate::kinds::prune::PruneKind;

    /// Parses a pruning job with a custom dataset and applies the dataset metadata `found`.
    fn with_images(more: &str, found: &DatasetMetadata) -> Result<PruneJob, String> {
        let text = format!(
            "name = \"x\"\nkind = \"evolve.prune\"\n[network]\nname = \"lenet\"\n{more}\n[data]\nfolder = \"/x\"\n"
        );
        let driver = parse("job.toml", &text).unwrap().driver;
        let driver = driver.downcast::<PruneKind>().unwrap().one_shot().unwrap();
        let mut job = driver.job().clone();
        job.apply_metadata(found, driver.inferred()).map(|()| job)
    }

    /// Omitted settings are inferred from the dataset; explicit ones are kept or rejected.
    #[test]
    fn omitted_settings_are_inferred() {
        let found = DatasetMetadata {
            classes: 7,
            channels: 3,
            images: 100,
            digest: evoring_protocol::Digest([1; 32]),
            class_names: evoring_protocol::Digest([2; 32]),
        };
        let job = with_images("", &found).unwrap();
        assert_eq!((job.network.input, job.network.classes()), ([3, 28, 28], 7));
        assert_eq!((job.data.shape, job.data.num_classes), ([3, 28, 28], 7));
        assert_eq!(
            (job.data.fitness_images, job.data.validation_images),
            (20, 20)
        );
        assert_eq!(
            [&job.train, &job.finetune].map(|t| t.recipe.batch_size),
            [16; 2]
        );
        let grey = with_images(
            "input_size = [1, 28, 28]",
            &DatasetMetadata {
                channels: 1,
                ..found.clone()
            },
        );
        assert_eq!(grey.unwrap().data.shape, [1, 28, 28]);
        let error = with_images("[train]\nbatch_size = 64", &found).unwrap_err();
        assert!(
            error.contains("train.batch_size: expected at most 60"),
            "{error}"
        );
        let error = with_images("[finetune]\nbatch_size = 64", &found).unwrap_err();
        assert!(
            error.contains("finetune.batch_size: expected at most 60"),
            "{error}"
        );
        let few = DatasetMetadata { images: 2, ..found };
        let error = with_images("", &few).unwrap_err();
        assert!(error.contains("fitness_images"), "{error}");
    }

    /// The linear size reward matches Wang et al.; the target one ranks over-budget networks last.
    #[test]
    fn size_terms() {
        let rule = |size_term| FitnessRule {
            full: 800,
            target: 100,
            lambda: 0.5,
            size_term,
        };
        let fitness = |term, parameters| {
            rule(term).fitness(
                Score {
                    correct: 3,
                    total: 4,
                },
                parameters,
            )
        };
        assert_eq!(
            [800, 400, 0].map(|p| fitness(SizeTerm::Linear, p)),
            [0.75, 1.0, 1.25]
        );
        assert_eq!(
            [800, 450, 100, 10].map(|p| fitness(SizeTerm::Target, p)),
            [-0.25, 0.0, 1.25, 1.25]
        );
        let [right, wrong] = [4, 0].map(|correct| Score { correct, total: 4 });
        for lambda in [0.01, 0.3, 100.0] {
            let rule = FitnessRule {
                lambda,
                ..rule(SizeTerm::Target)
            };
            assert!(rule.fitness(right, 101) < rule.fitness(wrong, 100));
        }
        let whole = FitnessRule {
            target: 800,
            ..rule(SizeTerm::Target)
        };
        assert_eq!(
            whole.fitness(
                Score {
                    correct: 0,
                    total: 0
                },
                800
            ),
            0.5
        );
    }
}
