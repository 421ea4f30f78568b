//! Arguments and results of the kernels shared between job kinds, encoded with postcard.

use crate::data::{DataSpec, DatasetMetadata, InferredSettings};
use crate::evolution::Chromosome;
use crate::network::{Backbone, Layer, NetworkSpec};
use evoring_protocol::Digest;
use evoring_protocol::work::KernelName;
use serde::{Deserialize, Serialize};

pub use evoring_jobs_api::payload::{CallError, decode, encode};

/// Gang kernel that trains an image classifier: [`TrainCall`], [`TrainResult`].
pub const TRAIN_CLASSIFY: KernelName = KernelName::new("train.classify/2");
/// Map kernel that measures test accuracy and latency: [`EvaluateCall`], [`EvaluateItem`],
/// [`EvaluateResult`].
pub const EVALUATE_CLASSIFY: KernelName = KernelName::new("evaluate.classify/1");

/// Training hyperparameters: cross-entropy loss, SGD with momentum as in PyTorch, linear warmup and
/// cosine decay.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Recipe {
    /// Number of training epochs.
    pub epochs: u32,
    /// Global batch size, summed over all shards.
    pub batch_size: u32,
    /// Peak learning rate.
    pub learning_rate: f64,
    /// Number of linear warmup steps, after which the learning rate follows a cosine decay to 1% of
    /// its peak.
    pub warmup_steps: u32,
    /// SGD momentum factor (no Nesterov momentum).
    pub momentum: f64,
    /// Weight decay, applied to convolution and dense weights but not to biases or batch norm.
    pub weight_decay: f64,
    /// Whether to flip each image horizontally with probability 0.5.
    pub horizontal_flip: bool,
    /// Zero padding for random crops, in pixels per side.
    pub crop_padding: u32,
}

/// Optimizer, with PyTorch's update formulas.
#[derive(Debug, Clone, Copy, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum OptimizerKind {
    /// Stochastic gradient descent, without Nesterov momentum.
    Sgd {
        /// Momentum factor.
        momentum: f64,
    },
    /// Adam with L2 weight decay added to the gradient.
    Adam,
    /// Adam with decoupled weight decay (Loshchilov and Hutter 2019).
    #[serde(rename = "adamw")]
    AdamW,
}

/// Settings of a distributed training stage.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Training {
    /// Minimum and maximum world size.
    pub ranks: [u32; 2],
    /// Training hyperparameters.
    pub recipe: Recipe,
    /// Number of steps between checkpoints.
    pub checkpoint_steps: u32,
}

/// Architecture of an image classifier.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Classifier {
    /// A sequential network.
    Layers(NetworkSpec),
    /// A backbone with a linear head. Grayscale input is replicated to three channels.
    Backbone {
        /// Backbone architecture.
        name: Backbone,
        /// Pretrained weights: a path on the workers, or relative to their dataset directory.
        weights: Option<String>,
    },
    /// Path on the workers of a TorchScript model that maps `[batch, channels, height, width]` to
    /// `[batch, classes]`.
    ///
    /// Its batch norm layers are frozen, because their running statistics are not accessible.
    Script(String),
}

impl Classifier {
    /// Returns the layers of a sequential network.
    pub fn layers(&self) -> Option<&NetworkSpec> {
        match self {
            Self::Layers(network) => Some(network),
            _ => None,
        }
    }

    /// Returns the artifact name of the trained model.
    pub fn file(&self) -> &'static str {
        match self {
            Self::Script(_) => "model.pt",
            Self::Layers(_) | Self::Backbone { .. } => "model.safetensors",
        }
    }

    /// Returns whether the network uses batch statistics.
    fn has_batch_norm(&self) -> bool {
        match self {
            Self::Layers(network) => network.layers.contains(&Layer::BatchNorm),
            Self::Backbone { .. } => true,
            Self::Script(_) => false,
        }
    }
}

/// Argument of [`TRAIN_CLASSIFY`].
///
/// Without inputs, weights are initialized from the seed. Otherwise the input blob holds the
/// unpruned weights, which are pruned to `chromosome`, if set, before training.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct TrainCall {
    /// Architecture of the unpruned network.
    pub network: Classifier,
    /// Pruning mask of the filters to keep in a sequential network; `None` keeps all.
    pub chromosome: Option<Chromosome>,
    /// Dataset and splits.
    pub data: DataSpec,
    /// Settings to infer from the dataset; set for a job's first training run. That run also reads
    /// the test set, so that a corrupt image fails the job early.
    pub left_out: Option<InferredSettings>,
    /// Training hyperparameters.
    pub recipe: Recipe,
    /// Seed for weight initialization, data order, augmentation and dropout.
    pub seed: u64,
    /// Micro-batches per step, a power of two. Fixes the floating-point reduction order.
    pub shards: u32,
    /// Number of steps between checkpoints.
    pub checkpoint_steps: u32,
    /// Whether to evaluate on the validation set after each epoch and on the test set at the end.
    pub is_scored: bool,
}

/// Minimum steps per epoch when the batch size is chosen automatically.
const MIN_STEPS_PER_EPOCH: u32 = 10;
/// Lower bound when the batch size is reduced automatically.
const MIN_AUTO_BATCH_SIZE: u32 = 16;

impl TrainCall {
    /// Fills in the settings that are inferred from the dataset.
    ///
    /// # Errors
    /// Returns an error naming the field to change if the dataset does not fit the job.
    pub fn apply_metadata(&mut self, found: &DatasetMetadata) -> Result<(), String> {
        let left_out = self.left_out.unwrap_or_default();
        let images = self.data.apply_metadata(found, &left_out)?;
        self.fit_network()?;
        if left_out.batch_size {
            let most = (images / MIN_STEPS_PER_EPOCH)
                .max(MIN_AUTO_BATCH_SIZE)
                .min(images);
            // Batch norm needs at least two values per channel in every shard.
            let least = if self.network.has_batch_norm() { 2 } else { 1 };
            let shards = self.shards.max(1);
            let most = (most / shards).max(least) * shards;
            self.recipe.batch_size = self.recipe.batch_size.min(most);
        }
        check_batch("train", self.recipe.batch_size, images)?;
        check_batch(
            "finetune",
            left_out.finetune_batch_size.unwrap_or(0),
            images,
        )
    }

    /// Adapts the network to the dataset's input shape and class count.
    ///
    /// # Errors
    /// Returns an error if the layers are incompatible with them.
    pub fn fit_network(&mut self) -> Result<(), String> {
        let Classifier::Layers(network) = &mut self.network else {
            return Ok(());
        };
        *network = network.for_images(self.data.shape, self.data.num_classes);
        let checked = network.validate();
        checked.map_err(|error| format!("the network is incompatible with the dataset: {error}"))
    }
}

/// Rejects a batch size larger than the training set.
fn check_batch(section: &str, batch: u32, images: u32) -> Result<(), String> {
    if batch <= images {
        return Ok(());
    }
    Err(format!(
        "{section}.batch_size: expected at most {images}, the size of the training set, got {batch}"
    ))
}

/// Trained weights and metrics returned by the [`TRAIN_CLASSIFY`] kernel.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct TrainResult {
    /// Blob with the trained weights: a safetensors file with the tensor names of
    /// [`crate::network`], or a TorchScript model.
    pub weights: Digest,
    /// Number of optimizer steps taken.
    pub steps: u64,
    /// Mean training loss of the last epoch.
    pub final_loss: f64,
    /// Digest of the training data; see [`DataSpec::digest`].
    pub data: Digest,
    /// Class count, size and digest of the dataset, if the job left settings to infer from it.
    pub metadata: Option<DatasetMetadata>,
    /// Validation and test results, if the call requested evaluation.
    pub evaluation: Option<ClassifierEvaluation>,
}

/// Evaluation results of a trained classifier.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct ClassifierEvaluation {
    /// Validation score after the last epoch.
    pub validation: Score,
    /// Accuracy on the test set.
    pub test: Score,
    /// Digest of `history.json`, which holds each epoch's loss and validation score.
    pub history: Digest,
    /// Digest of `test_predictions.json`, which holds the test set predictions.
    pub predictions: Digest,
}

/// Classification accuracy as a pair of counts.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Score {
    /// Number of correctly classified images.
    pub correct: u32,
    /// Number of evaluated images.
    pub total: u32,
}

impl Score {
    /// Returns the accuracy in `[0, 1]`.
    pub fn accuracy(self) -> f64 {
        f64::from(self.correct) / f64::from(self.total.max(1))
    }
}

/// Settings shared by all networks that the [`EVALUATE_CLASSIFY`] kernel tests.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct EvaluateCall {
    /// Architecture of the unpruned network.
    pub network: NetworkSpec,
    /// Dataset whose test split is evaluated.
    pub data: DataSpec,
    /// Number of images per forward pass.
    pub batch_size: u32,
}

/// One network for the [`EVALUATE_CLASSIFY`] kernel to test: its weights and pruning mask.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct EvaluateItem {
    /// Index of the input blob that holds the weights.
    pub input: u32,
    /// Mask of the filters to keep; `None` keeps all.
    pub chromosome: Option<Chromosome>,
    /// Whether the input weights are already pruned, as after fine-tuning.
    pub is_pruned: bool,
}

/// Test accuracy and latency of one network, measured by [`EVALUATE_CLASSIFY`].
#[derive(Debug, Clone, Copy, PartialEq, Serialize, Deserialize)]
pub struct EvaluateResult {
    /// Accuracy on the test set.
    pub score: Score,
    /// Digest of the test data.
    pub data: Digest,
    /// Minimum single-threaded CPU time of a forward pass, per image. Not reproducible.
    pub nanoseconds_per_image: u64,
}
