//! Arguments and items of the kernels of `evolve.prune`.

use crate::calls::Score;
use crate::data::{DataSpec, DataSubset};
use crate::evolution::Chromosome;
use crate::network::NetworkSpec;
use evoring_protocol::Digest;
use evoring_protocol::work::KernelName;
use serde::{Deserialize, Serialize};

/// Map kernel that ranks a layer's filters by L1 norm: [`RankCall`], [`RankItem`].
pub const RANK: KernelName = KernelName::new("prune.rank/1");
/// Map kernel that measures a pruned network's accuracy on a split: [`PruneEvaluateCall`].
pub const EVALUATE: KernelName = KernelName::new("prune.evaluate/1");

/// Map kernel that prunes, fine-tunes and evaluates a network. Takes a [`crate::calls::TrainCall`]
/// and the unpruned weights; each [`TuneItem`] overrides the chromosome, seed and step count.
/// Returns [`TuneResult`].
pub const TUNE: KernelName = KernelName::new("prune.tune/1");

/// Network whose filters the [`RANK`] kernel ranks. The input blob holds its weights.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct RankCall {
    /// Architecture of the unpruned network.
    pub network: NetworkSpec,
}

/// Item of [`RANK`]: filters `first..first + count` of one prunable layer.
///
/// The result is a `Vec<u16>` with each filter's L1-norm rank within the layer (0 for the largest
/// norm, ties broken by index). The result size limits `count` to 100.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct RankItem {
    /// Index, among the prunable layers, of the layer whose filters are ranked by L1 norm.
    pub layer: u32,
    /// Index of the layer's first filter to rank by L1 norm.
    pub first: u32,
    /// Number of consecutive filters to rank by L1 norm.
    pub count: u32,
}

/// Argument of [`EVALUATE`]. The input blob holds the unpruned weights. Each item is a
/// [`crate::evolution::Chromosome`] and each result a [`crate::calls::Score`].
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct PruneEvaluateCall {
    /// Architecture of the unpruned network.
    pub network: NetworkSpec,
    /// Dataset and splits.
    pub data: DataSpec,
    /// Split to evaluate: fitness or validation.
    pub split: DataSubset,
}

/// Item of [`TUNE`]: one fine-tuning run on a single slot. Equal items give equal results on any
/// worker.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct TuneItem {
    /// Mask of the filters to keep.
    pub chromosome: Chromosome,
    /// Fine-tuning steps, of which at most a fifth are warmup; 0 means one-shot pruning.
    pub steps: u32,
    /// Seed of the training data order.
    pub seed: u64,
    /// Splits to evaluate after fine-tuning.
    pub splits: Vec<DataSubset>,
    /// Whether to save the fine-tuned weights as a blob.
    pub save_weights: bool,
}

/// Scores and weights of a pruned network after fine-tuning by [`TUNE`].
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct TuneResult {
    /// Accuracy and loss of the fine-tuned network on each requested dataset split.
    pub scores: Vec<TunedScore>,
    /// Blob with the fine-tuned weights, if the item asked to save them.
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
