//! Arguments and results of the kernels that kinds have in common, as drivers write and executors read
//! them (postcard); those of one kind are in its folder.

use crate::data::{DataFacts, DataSpec, LeftOut};
use crate::evolution::Chromosome;
use crate::network::{Backbone, Layer, NetworkSpec};
use evoring_protocol::Digest;
use evoring_protocol::work::KernelName;
use serde::{Deserialize, Serialize};

pub use evoring_jobs_api::payload::{CallError, decode, encode};

/// Trains a network on labelled images (gang): [`TrainCall`], [`TrainResult`].
pub const TRAIN_CLASSIFY: KernelName = KernelName::new("train.classify/2");
/// Correct answers and time per image of a network on the test part (map): [`EvaluateCall`],
/// [`EvaluateItem`], [`EvaluateResult`].
pub const EVALUATE_CLASSIFY: KernelName = KernelName::new("evaluate.classify/1");

/// How a net is trained: cross-entropy, SGD with momentum in PyTorch's formula (weight decay is added
/// to the gradient), a learning rate that rises linearly and then falls as half a cosine.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Recipe {
    /// Passes over the training images.
    pub epochs: u32,
    /// Images of one step, over all shards.
    pub batch_size: u32,
    /// Peak learning rate.
    pub learning_rate: f64,
    /// Linear warm-up, in steps; then half a cosine down to 1 % of the peak.
    pub warmup_steps: u32,
    /// Momentum (Nesterov is off).
    pub momentum: f64,
    /// Weight decay on weights of convolutions and dense layers (not on biases or batch norm).
    pub weight_decay: f64,
    /// Mirror each image left to right with probability ½.
    pub horizontal_flip: bool,
    /// Shift each image by up to this many pixels in each direction, zeros outside.
    pub crop_padding: u32,
}

/// How parameters follow their gradients, in PyTorch's formulas.
#[derive(Debug, Clone, Copy, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Rule {
    /// Stochastic gradient descent; Nesterov is off.
    Sgd {
        /// Share of the last change that is made again.
        momentum: f64,
    },
    /// Adam, with weight decay in the gradient.
    Adam,
    /// Adam, with weight decay beside it (Loshchilov and Hutter 2019).
    #[serde(rename = "adamw")]
    AdamW,
}

/// A stage of a job in which gangs train.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Training {
    /// Fewest and most ranks.
    pub ranks: [u32; 2],
    /// Hyper-parameters of the training.
    pub recipe: Recipe,
    /// Steps between checkpoints.
    pub checkpoint_steps: u32,
}

/// A network that tells classes of images apart.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Classifier {
    /// Layers, one after the other.
    Layers(NetworkSpec),
    /// A backbone with a dense layer behind it; grey images are given to it as three equal channels.
    Backbone {
        /// The backbone.
        name: Backbone,
        /// File with the weights to begin with: a path that workers see, or one below the folder of their
        /// data sets.
        weights: Option<String>,
    },
    /// A TorchScript file that workers see, from `[images, channels, height, width]` to `[images, classes]`.
    /// Its batch norm stays as it is: running statistics cannot be reached from outside.
    Script(String),
}

impl Classifier {
    /// The layers, if it is made of those.
    pub fn layers(&self) -> Option<&NetworkSpec> {
        match self {
            Self::Layers(network) => Some(network),
            _ => None,
        }
    }

    /// Name of the file that a job leaves it in.
    pub fn file(&self) -> &'static str {
        match self {
            Self::Script(_) => "model.pt",
            Self::Layers(_) | Self::Backbone { .. } => "model.safetensors",
        }
    }

    /// Whether it takes means and variances of a batch.
    fn is_normalised(&self) -> bool {
        match self {
            Self::Layers(network) => network.layers.contains(&Layer::BatchNorm),
            Self::Backbone { .. } => true,
            Self::Script(_) => false,
        }
    }
}

/// Argument of [`TRAIN_CLASSIFY`].
///
/// Inputs: none (weights from our generator), or one blob with the full net's weights, which are
/// rebuilt to the small net of `chromosome` before training if one is given.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct TrainCall {
    /// The full network.
    pub network: Classifier,
    /// Which filters to keep, of layers; `None` = all.
    pub chromosome: Option<Chromosome>,
    /// Images.
    pub data: DataSpec,
    /// For a job's first training: what follows the images. It reads the test images too, so that a broken
    /// one ends the job before anything is computed.
    pub left_out: Option<LeftOut>,
    /// Hyper-parameters of the training.
    pub recipe: Recipe,
    /// Seed of weights, order, augmentation and dropout.
    pub seed: u64,
    /// Micro-batches of one step, a power of two; fixes the arithmetic.
    pub shards: u32,
    /// Steps between checkpoints.
    pub checkpoint_steps: u32,
    /// Whether the selection images are classified after each epoch, and the test images at the end.
    pub is_scored: bool,
}

/// Steps that an epoch has at least, unless the job file says how large a batch is.
const EPOCH_STEPS: u32 = 10;
/// Smaller batches than this are not worth more steps.
const SMALL_BATCH: u32 = 16;

impl TrainCall {
    /// Enters what the images turned out to be.
    ///
    /// # Errors
    /// If they do not fit the job, with the field to change.
    pub fn enter(&mut self, found: &DataFacts) -> Result<(), String> {
        let left_out = self.left_out.unwrap_or_default();
        let images = self.data.enter(found, &left_out)?;
        self.fit_network()?;
        if left_out.batch_size {
            let most = (images / EPOCH_STEPS).max(SMALL_BATCH).min(images);
            // Batch norm needs two values of each channel in every shard.
            let least = if self.network.is_normalised() { 2 } else { 1 };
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

    /// Gives the network the shape and the classes of the data.
    ///
    /// # Errors
    /// If its layers do not fit them.
    pub fn fit_network(&mut self) -> Result<(), String> {
        let Classifier::Layers(network) = &mut self.network else {
            return Ok(());
        };
        *network = network.for_images(self.data.shape, self.data.num_classes);
        let checked = network.validate();
        checked.map_err(|error| format!("the network does not fit the images: {error}"))
    }
}

/// Refuses a batch that so many training images cannot fill.
fn check_batch(section: &str, batch: u32, images: u32) -> Result<(), String> {
    if batch <= images {
        return Ok(());
    }
    Err(format!(
        "{section}.batch_size: expected at most {images}, the images that are left for training, got {batch}"
    ))
}

/// Result of [`TRAIN_CLASSIFY`].
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct TrainResult {
    /// The trained weights (safetensors; names as [`crate::network`] gives them), or the TorchScript file.
    pub weights: Digest,
    /// Steps made.
    pub steps: u64,
    /// Mean training loss of the last epoch.
    pub final_loss: f64,
    /// Content of the training side that was read; see [`DataSpec::digest`].
    pub data: Digest,
    /// What the images are, if the call had something left out.
    pub found: Option<DataFacts>,
    /// If the call wanted it.
    pub scored: Option<Scored>,
}

/// How well a trained network tells classes apart.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Scored {
    /// On the selection images after the last epoch.
    pub validation: Score,
    /// On the test images.
    pub test: Score,
    /// Blob with a loss and a score for each epoch, as the kind of job reads it.
    pub history: Digest,
    /// Blob with the answers for the test images, likewise.
    pub predictions: Digest,
}

/// Correct answers.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Score {
    /// Images answered correctly.
    pub correct: u32,
    /// Images asked.
    pub total: u32,
}

impl Score {
    /// Share of correct answers, 0 to 1.
    pub fn accuracy(self) -> f64 {
        f64::from(self.correct) / f64::from(self.total.max(1))
    }
}

/// Argument of [`EVALUATE_CLASSIFY`].
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct EvaluateCall {
    /// The full network.
    pub network: NetworkSpec,
    /// Images; the test part is read.
    pub data: DataSpec,
    /// Images in one forward pass.
    pub batch_size: u32,
}

/// Item of [`EVALUATE_CLASSIFY`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct EvaluateItem {
    /// Which of the inputs holds the weights.
    pub input: u32,
    /// Which filters the evaluated net has; `None` = all.
    pub chromosome: Option<Chromosome>,
    /// Whether the input holds the small net already (after fine-tuning) or the full one.
    pub is_small: bool,
}

/// Result of [`EVALUATE_CLASSIFY`].
#[derive(Debug, Clone, Copy, PartialEq, Serialize, Deserialize)]
pub struct EvaluateResult {
    /// On the test part.
    pub score: Score,
    /// Content of the test side that was read.
    pub data: Digest,
    /// Least processor time of a forward pass divided by its images, one thread; not reproducible.
    pub nanoseconds_per_image: u64,
}
