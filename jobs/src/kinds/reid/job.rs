//! What a job of re-identification is made of: the arguments and results of its kernels.

use crate::calls::Rule;
use crate::network::Backbone;
use evoring_protocol::Digest;
use evoring_protocol::work::KernelName;
use serde::{Deserialize, Serialize};
use std::ops::RangeInclusive;

/// Trains an encoder and says how well it finds people (gang): [`TrainCall`], [`TrainResult`]. Input: the
/// weights to start from, or none.
pub const TRAIN: KernelName = KernelName::new("reid.train/1");
/// Finds pictures that show whom another one shows (gang): [`SearchCall`], [`SearchResult`].
pub const SEARCH: KernelName = KernelName::new("reid.search/1");

/// Where pictures of people come from.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum People {
    /// Drawn people, seen by drawn cameras: 40 to train on and 40 others to find.
    Synthetic {
        /// Which world.
        world: World,
        /// Another seed draws other people and cameras.
        seed: u64,
    },
    /// Labelled patterns of colours without people: what a network without weights begins with.
    Patterns {
        /// Another seed draws other patterns.
        seed: u64,
    },
    /// A folder: Market-1501, DukeMTMC-reID, MSMT17, or pictures of any names.
    Folder(String),
}

/// A drawn world; people of one never appear in another.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum World {
    /// Four cameras of strong casts.
    Target,
    /// Other clothes before three cameras of weaker casts.
    Source,
}

/// The network that turns pictures into features.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Encoder {
    /// Its modules.
    pub backbone: Backbone,
    /// Height that pictures are resized to, in pixels.
    pub height: u32,
    /// Width.
    pub width: u32,
}

impl Encoder {
    /// Height and width that pictures may have.
    pub const SIDES: RangeInclusive<u32> = 16..=1_024;
}

/// How the encoder is trained.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Recipe {
    /// Times that labels are made anew.
    pub epochs: u32,
    /// Steps of an epoch.
    pub steps_per_epoch: u32,
    /// People of a step.
    pub num_identities: u32,
    /// Pictures of each of them.
    pub num_instances: u32,
    /// Times that each picture is seen in a step, changed differently: 1 or 2.
    pub num_views: u32,
    /// Pictures that batch norm takes its statistics over.
    pub ghost_batch_size: u32,
    /// How parameters follow their gradients.
    pub optimizer: Rule,
    /// Peak learning rate.
    pub learning_rate: f64,
    /// Linear warm-up, in steps; then half a cosine down to 1 % of the peak.
    pub warmup_steps: u32,
    /// Weight decay.
    pub weight_decay: f64,
    /// How pictures are changed.
    pub augmentation: Changes,
}

/// Random changes of a picture.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Changes {
    /// Mirror left to right with probability ½.
    pub horizontal_flip: bool,
    /// Shift by up to this many pixels in each direction.
    pub crop_padding: u32,
    /// Deviation of the logarithm of each colour's gain.
    pub color_jitter: f64,
    /// Probability that a rectangle is erased.
    pub random_erasing_prob: f64,
}

/// Where the labels of the training come from.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Labels {
    /// From the names of the pictures.
    GroundTruth,
    /// From clusters of the features, made anew in each epoch.
    Clusters(Clusters),
}

/// k-reciprocal Jaccard distance (Zhong et al., *Re-ranking*, 2017, §3) and DBSCAN (Ester et al. 1996).
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Clusters {
    /// Neighbours that are compared (k₁).
    pub k1: u32,
    /// Neighbours whose sets are averaged (k₂).
    pub k2: u32,
    /// Largest Jaccard distance of neighbours in a cluster (ε).
    pub eps: f64,
    /// Neighbours, itself included, that make a picture the core of a cluster.
    pub min_samples: u32,
    /// Share of the labels that are replaced by wrong ones, to see what noise does.
    pub label_noise: f64,
}

/// What is learned from a batch. The triplet loss on the farthest picture of the same person and the
/// nearest of another always counts once.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Objective {
    /// Weight of the cross-entropy with the label.
    pub ce_weight: f64,
    /// Weight of the cross-entropy with what the slow copy of the encoder says about the other view.
    pub distill_weight: f64,
    /// Use a label only where the slow copy says the same.
    pub agreement_filter: bool,
    /// Share of the slow copy that stays in each step.
    pub ema_decay: f64,
}

impl Objective {
    /// Whether it needs the slow copy.
    pub fn has_slow_copy(&self) -> bool {
        self.distill_weight > 0.0 || self.agreement_filter
    }

    /// Whether it needs a classifier.
    pub fn has_classifier(&self) -> bool {
        self.ce_weight > 0.0 || self.has_slow_copy()
    }
}

/// Argument of [`TRAIN`].
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct TrainCall {
    /// Pictures.
    pub dataset: People,
    /// Leave out pictures that cannot be read, instead of failing.
    pub skip_corrupt: bool,
    /// File with the weights to begin with, unless an input has them: a path that workers see, or one below
    /// the folder of their data sets.
    pub weights: Option<String>,
    /// What is trained.
    pub encoder: Encoder,
    /// How.
    pub recipe: Recipe,
    /// On what labels.
    pub labels: Labels,
    /// To what end.
    pub objective: Objective,
    /// Whether people are looked for, before and after, and a report is written.
    pub is_scored: bool,
    /// Whether scores are those after re-ranking.
    pub rerank: bool,
    /// Seed of weights, batches and changes.
    pub seed: u64,
    /// Parts of one step, a power of two; fixes the arithmetic.
    pub shards: u32,
    /// Steps between checkpoints.
    pub checkpoint_steps: u32,
}

/// How well people are found, by the rule of Market-1501 (Zheng et al. 2015, §4): shares from 0 to 1.
#[derive(Debug, Clone, Copy, PartialEq, Default, Serialize, Deserialize)]
pub struct Scores {
    /// Mean average precision.
    #[serde(rename = "mAP")]
    pub mean_ap: f32,
    /// Queries whose first, whose first five, and whose first ten results have the person.
    pub cmc: [f32; 3],
    /// Mean inverse negative penalty (Ye et al. 2021, §4.3): how far down the last picture of a person is.
    #[serde(rename = "mINP")]
    pub mean_inp: f32,
    /// Queries that have an answer.
    pub queries: u32,
}

/// Result of [`TRAIN`].
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct TrainResult {
    /// The trained encoder (safetensors).
    pub weights: Digest,
    /// `history.json`: clusters and losses by epoch, distances.
    pub history: Digest,
    /// `gallery.png`, if people were looked for.
    pub gallery: Option<Digest>,
    /// Scores before and after the training, likewise.
    pub scores: Option<[Scores; 2]>,
}

/// Argument of [`SEARCH`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SearchCall {
    /// Folder with the results of a training.
    pub model: String,
    /// A picture.
    pub query: String,
    /// Folder of pictures.
    pub gallery: String,
    /// Results to show.
    pub top_k: u32,
}

/// Result of [`SEARCH`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SearchResult {
    /// `matches.json`: the most similar pictures.
    pub matches: Digest,
    /// `gallery.png`: the same to look at.
    pub gallery: Digest,
    /// Pictures that were looked at; those that cannot be read are not.
    pub num_images: u32,
}
