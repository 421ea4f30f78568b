//! Declarative network specs, from which the gene encoding, parameter counts, MACs and pruned
//! networks are derived.
//!
//! Tensors are named as in a PyTorch `nn.Sequential` over [`NetworkSpec::layers`]: the layer index,
//! then `weight`, `bias`, `running_mean` or `running_var`. Convolution weights are
//! `[filters, input channels, kernel, kernel]` and dense weights `[units, inputs]`.
//!
//! Check untrusted specs with [`NetworkSpec::validate`]. Other functions never panic, but are only
//! meaningful for valid specs.

mod backbone;
mod check;
mod encoding;
mod measure;
mod model_file;
mod presets;
mod sizes;

pub use backbone::{Backbone, IMAGENET_MEAN, IMAGENET_STD};
pub use check::NetworkError;
pub use encoding::{KeptIndices, PrunableLayer};
pub use measure::{Shape, Tensor};
pub(crate) use model_file::model_file;
pub use presets::PRESET_NAMES;
pub use sizes::SizeFormula;

use serde::{Deserialize, Serialize};

/// A layer of a sequential network. Activations have shape `[channels, height, width]` before
/// [`Layer::Flatten`] and `[features]` after it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Layer {
    /// 2D convolution with bias, stride 1 and zero padding.
    Conv {
        /// Number of filters (output channels).
        filters: u32,
        /// Height and width of the square kernel.
        kernel_size: u32,
        /// Zero padding on each side.
        padding: u32,
    },
    /// Batch normalization with learned scale and shift; ε = 1e-5, momentum 0.1.
    BatchNorm,
    /// Rectified linear unit, `max(x, 0)`.
    Relu,
    /// Non-overlapping max pooling; partial windows are dropped.
    MaxPool {
        /// Size and stride of the square pooling window.
        kernel_size: u32,
    },
    /// Flattens `[channels, height, width]` to `[channels · height · width]` in channel-major
    /// order.
    Flatten,
    /// Fully connected layer with bias. The last one outputs the logits and is never pruned.
    Dense {
        /// Number of units (output features).
        units: u32,
    },
    /// Dropout, active only in training mode.
    Dropout {
        /// Drop probability in percent, 0 to 90.
        percent: u32,
    },
    /// Non-overlapping average pooling; partial windows are dropped.
    AveragePool {
        /// Size and stride of the square pooling window.
        kernel_size: u32,
    },
}

impl Layer {
    /// Returns the name of the layer type, as used in job files and `model.json`.
    pub fn kind(&self) -> &'static str {
        match self {
            Self::Conv { .. } => "conv",
            Self::BatchNorm => "batch-norm",
            Self::Relu => "relu",
            Self::MaxPool { .. } => "max-pool",
            Self::Flatten => "flatten",
            Self::Dense { .. } => "dense",
            Self::Dropout { .. } => "dropout",
            Self::AveragePool { .. } => "average-pool",
        }
    }
}

impl NetworkSpec {
    /// Returns the network adapted to another input shape and class count.
    pub fn for_images(&self, input: [u32; 3], classes: u32) -> Self {
        let mut network = Self {
            input,
            ..self.clone()
        };
        if let Some(Layer::Dense { units }) = network.layers.last_mut() {
            *units = classes;
        }
        network
    }
}

/// Architecture of a sequential network: its input shape and layers.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct NetworkSpec {
    /// Preset name from the job file, or `custom`.
    pub name: String,
    /// Input shape, `[channels, height, width]`.
    pub input: [u32; 3],
    /// Layers in order, from input to logits.
    pub layers: Vec<Layer>,
}
