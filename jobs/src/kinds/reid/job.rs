//! Arguments and results of the re-identification kernels.

use crate::calls::OptimizerKind;
use crate::network::Backbone;
use evoring_protocol::Digest;
use evoring_protocol::work::KernelName;
use serde::{Deserialize, Serialize};
use std::ops::RangeInclusive;

/// Gang kernel that trains and evaluates an encoder: [`TrainCall`], [`TrainResult`]. The optional
/// input holds the initial weights.
pub const TRAIN: KernelName = KernelName::new("reid.train/1");
/// Gang kernel that ranks gallery images by similarity to a query: [`SearchCall`],
/// [`SearchResult`].
pub const SEARCH: KernelName = KernelName::new("reid.search/1");

/// Re-identification dataset.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum ReidDataSource {
    /// Synthetic identities and cameras: 40 training and 40 test identities.
    Synthetic {
        /// Synthetic re-identification domain to generate, source or target.
        world: SyntheticDomain,
        /// Seed that generates the synthetic identities and cameras.
        seed: u64,
    },
    /// Labeled color patterns, for pretraining when no weights are supplied.
    Patterns {
        /// Seed that generates the color patterns used for pretraining.
        seed: u64,
    },
    /// A directory in Market-1501, DukeMTMC-reID or MSMT17 layout, or of unlabeled images.
    Folder(String),
}

/// Domain of the synthetic re-identification data. Domains have disjoint identities.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum SyntheticDomain {
    /// Synthetic target domain: four cameras with strong color casts.
    Target,
    /// Synthetic source domain: different clothing, and three cameras with weaker color casts.
    Source,
}

/// Network that maps images to embeddings.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Encoder {
    /// Backbone architecture.
    pub backbone: Backbone,
    /// Input height in pixels.
    pub height: u32,
    /// Input width in pixels.
    pub width: u32,
}

impl Encoder {
    /// Allowed input heights and widths.
    pub const INPUT_SIZE_RANGE: RangeInclusive<u32> = 16..=1_024;
}

/// Training hyperparameters of the encoder.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Recipe {
    /// Number of epochs. Pseudo-labels are recomputed for each.
    pub epochs: u32,
    /// Number of steps per epoch.
    pub steps_per_epoch: u32,
    /// Identities per batch.
    pub num_identities: u32,
    /// Images per identity in a batch.
    pub num_instances: u32,
    /// Augmented views per image: 1 or 2.
    pub num_views: u32,
    /// Images per ghost batch norm group.
    pub ghost_batch_size: u32,
    /// Optimizer to use.
    pub optimizer: OptimizerKind,
    /// Peak learning rate.
    pub learning_rate: f64,
    /// Number of linear warmup steps, after which the learning rate follows a cosine decay to 1% of
    /// its peak.
    pub warmup_steps: u32,
    /// Weight decay.
    pub weight_decay: f64,
    /// Data augmentation.
    pub augmentation: AugmentationConfig,
}

/// Data augmentation settings.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct AugmentationConfig {
    /// Whether to flip each image horizontally with probability 0.5.
    pub horizontal_flip: bool,
    /// Padding for random crops, in pixels per side.
    pub crop_padding: u32,
    /// Standard deviation of each color channel's log gain.
    pub color_jitter: f64,
    /// Probability of random erasing, which blanks out a rectangle of the image.
    pub random_erasing_prob: f64,
}

/// Source of training labels.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Labels {
    /// Ground-truth person identities, parsed from the image file names.
    GroundTruth,
    /// Pseudo-labels from clustering the embeddings each epoch.
    Clusters(Clusters),
}

/// Pseudo-label clustering settings: k-reciprocal Jaccard distance (Zhong et al., *Re-ranking*,
/// 2017, §3) and DBSCAN (Ester et al. 1996).
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Clusters {
    /// Size of the k-reciprocal neighborhood (k₁).
    pub k1: u32,
    /// Neighbors for local query expansion (k₂).
    pub k2: u32,
    /// DBSCAN radius (ε), as a Jaccard distance.
    pub eps: f64,
    /// Minimum neighbors of a DBSCAN core point, including itself.
    pub min_samples: u32,
    /// Fraction of labels to corrupt, for label-noise experiments.
    pub label_noise: f64,
}

/// Loss settings. The batch-hard triplet loss always has weight 1.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Objective {
    /// Weight of the cross-entropy classification loss.
    pub ce_weight: f64,
    /// Weight of the distillation loss against the EMA teacher's prediction for the other view.
    pub distill_weight: f64,
    /// Whether to train only on pseudo-labels that the EMA teacher's prediction agrees with.
    pub agreement_filter: bool,
    /// Per-step decay of the EMA teacher.
    pub ema_decay: f64,
}

impl Objective {
    /// Returns whether the loss needs an EMA teacher.
    pub fn has_ema_teacher(&self) -> bool {
        self.distill_weight > 0.0 || self.agreement_filter
    }

    /// Returns whether the loss needs a classifier head.
    pub fn has_classifier(&self) -> bool {
        self.ce_weight > 0.0 || self.has_ema_teacher()
    }
}

/// Dataset, encoder and hyperparameters for re-identification training with [`TRAIN`].
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct TrainCall {
    /// Dataset to train and evaluate on.
    pub dataset: ReidDataSource,
    /// Whether to skip unreadable images instead of failing.
    pub skip_corrupt: bool,
    /// Pretrained weights, used if there is no input blob: a path on the workers, or relative to
    /// their dataset directory.
    pub weights: Option<String>,
    /// Encoder architecture.
    pub encoder: Encoder,
    /// Training hyperparameters.
    pub recipe: Recipe,
    /// Source of training labels.
    pub labels: Labels,
    /// Loss settings.
    pub objective: Objective,
    /// Whether to evaluate before and after training and write a report.
    pub is_scored: bool,
    /// Whether retrieval evaluation applies k-reciprocal re-ranking.
    pub rerank: bool,
    /// Seed of initialization, batch sampling and augmentation.
    pub seed: u64,
    /// Micro-batches per step, a power of two. Fixes the reduction order.
    pub shards: u32,
    /// Number of steps between checkpoints.
    pub checkpoint_steps: u32,
}

/// Retrieval metrics in `[0, 1]` under the Market-1501 protocol (Zheng et al. 2015, §4).
#[derive(Debug, Clone, Copy, PartialEq, Default, Serialize, Deserialize)]
pub struct Scores {
    /// Mean average precision.
    #[serde(rename = "mAP")]
    pub mean_ap: f32,
    /// CMC rank-1, rank-5 and rank-10 accuracy.
    pub cmc: [f32; 3],
    /// Mean inverse negative penalty (Ye et al. 2021, §4.3), which scores the rank of the hardest
    /// match.
    #[serde(rename = "mINP")]
    pub mean_inp: f32,
    /// Number of queries with a match in the gallery.
    pub queries: u32,
}

/// Trained re-identification encoder and its scores, returned by [`TRAIN`].
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct TrainResult {
    /// Blob with the trained encoder weights, in safetensors format.
    pub weights: Digest,
    /// Blob of `history.json`: per-epoch cluster counts and losses, and distance histograms.
    pub history: Digest,
    /// Blob of `gallery.png`, which shows sample retrievals, if evaluation ran.
    pub gallery: Option<Digest>,
    /// Retrieval scores before and after training, if evaluated on labeled images.
    pub scores: Option<[Scores; 2]>,
}

/// Encoder, query image and gallery for the [`SEARCH`] image retrieval kernel.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SearchCall {
    /// Results directory of the `reid.train` job whose encoder is used.
    pub model: String,
    /// Path of the query image.
    pub query: String,
    /// Directory of gallery images.
    pub gallery: String,
    /// Number of most similar gallery images to return.
    pub top_k: u32,
}

/// Gallery images most similar to the query, returned by [`SEARCH`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SearchResult {
    /// `matches.json`: the top-ranked gallery images.
    pub matches: Digest,
    /// Digest of `gallery.png`, which shows the query image and its best matches.
    pub gallery: Digest,
    /// Number of readable gallery images.
    pub num_images: u32,
}
