//! Job files for tests.

use crate::images;

/// Rows of the final results table, in order, when all baselines are enabled.
pub const ROWS: [&str; 10] = [
    "full",
    "full_finetuned",
    "compressed_before",
    "compressed_after",
    "l1_same_widths_before",
    "l1_same_widths_after",
    "l1_best_before",
    "l1_best_after",
    "random_before",
    "random_after",
];

/// A scaled-down `evolve.prune` job that runs every stage on a subset of Fashion-MNIST.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PruneJob {
    /// Training epochs over 1,600 images.
    pub epochs: u32,
    /// Fine-tuning epochs.
    pub finetune_epochs: u32,
    /// Number of generations after the initial one.
    pub generations: u32,
    /// Value of the `ranks` key in the job file.
    pub ranks: &'static str,
    /// Random seed.
    pub seed: u64,
    /// Enables all baselines, so that the results table has every row.
    pub all_baselines: bool,
}

impl Default for PruneJob {
    fn default() -> Self {
        Self {
            epochs: 2,
            finetune_epochs: 1,
            generations: 3,
            ranks: "1..4",
            seed: 1,
            all_baselines: false,
        }
    }
}

impl PruneJob {
    /// Creates a job whose stages last just long enough for fault injection.
    pub fn for_fault_injection(generations: u32) -> Self {
        Self {
            epochs: 10,
            finetune_epochs: 6,
            generations,
            ..Self::default()
        }
    }

    /// Renders the job file.
    pub fn text(&self) -> String {
        let Self {
            epochs,
            finetune_epochs,
            generations,
            ranks,
            seed,
            all_baselines: every_row,
        } = self;
        let l1_allocations = if *every_row { 3 } else { 0 };
        format!(
            r#"name = "small"
kind = "evolve.prune"
seed = {seed}

[data]
idx = "{}"
fitness_images = 4_000
validation_images = 300
train_images = 1600

[network]
name = "lenet"

[train]
ranks = "{ranks}"
shards = 4
epochs = {epochs}
batch_size = 64
checkpoint_steps = 10

[search]
population_size = 12
generations = {generations}
num_finalists = 4

[baselines]
l1_same_widths = true
l1_allocations = {l1_allocations}
random_search = {every_row}
full_finetuned = {every_row}

[finetune]
epochs = {finetune_epochs}

[evaluate]
batch_size = 100
"#,
            images::fashion().display()
        )
    }
}
