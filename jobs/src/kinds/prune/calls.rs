//! Arguments and items of the kernels of `evolve.prune`.

use crate::calls::Score;
use crate::data::{DataSpec, Part};
use crate::evolution::Chromosome;
use crate::network::NetworkSpec;
use evoring_protocol::Digest;
use evoring_protocol::work::KernelName;
use serde::{Deserialize, Serialize};

/// Order of a layer's filters by L1 norm (map): [`RankCall`], [`RankItem`].
pub const RANK: KernelName = KernelName::new("prune.rank/1");
/// Map kernel that measures a pruned network's accuracy on a split: [`PruneEvaluateCall`].
pub const EVALUATE: KernelName = KernelName::new("prune.evaluate/1");

/// Map kernel that prunes, fine-tunes and evaluates a network. Takes a [`crate::calls::TrainCall`]
/// and the unpruned weights; each [`TuneItem`] overrides the chromosome, seed and step count.
/// Returns [`TuneResult`].
pub const TUNE: KernelName = KernelName::new("prune.tune/1");

/// Argument of [`RANK`]; input: the full net's weights.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct RankCall {
    /// The full network.
    pub network: NetworkSpec,
}

/// Item of [`RANK`]: filters `first..first + count` of the
/// prunable layer `layer` (index among the prunable ones). Result: for each its rank by L1 norm of
/// its weights within the layer, 0 = largest, ties by index (`Vec<u16>`; so `count` ≤ 100).
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct RankItem {
    /// Index among the prunable layers.
    pub layer: u32,
    /// First filter.
    pub first: u32,
    /// Number of filters.
    pub count: u32,
}

/// Argument of [`EVALUATE`]; input: the full net's weights.
/// Items are [`crate::evolution::Chromosome`]s, results [`crate::calls::Score`]s.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct PruneEvaluateCall {
    /// The full network.
    pub network: NetworkSpec,
    /// Dataset and splits.
    pub data: DataSpec,
    /// Split to evaluate: fitness or validation.
    pub part: Part,
}

/// Item of [`TUNE`]: one training on one slot. Equal items have equal results on any worker.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct TuneItem {
    /// Filters to keep.
    pub chromosome: Chromosome,
    /// Fine-tuning steps, of which at most a fifth are warmup; 0 means one-shot pruning.
    pub steps: u32,
    /// Seed of the order of images.
    pub seed: u64,
    /// Splits to evaluate after fine-tuning.
    pub parts: Vec<Part>,
    /// Whether to save the weights.
    pub is_kept: bool,
}

/// Result of [`TUNE`].
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct TuneResult {
    /// Score on each requested split.
    pub scores: Vec<TunedScore>,
    /// The trained weights, if they are kept.
    pub weights: Option<Digest>,
}

/// Accuracy and loss of a fine-tuned network.
#[derive(Debug, Clone, Copy, PartialEq, Serialize, Deserialize)]
pub struct TunedScore {
    /// Classification accuracy.
    pub score: Score,
    /// Mean cross-entropy; infinite if the training diverged.
    pub loss: f64,
}
