//! What a network is made of.

use evoring_jobs::network::{Layer, NetworkSpec, Shape, Tensor as Described};

/// A part of a network. Those with parameters have the name that PyTorch gives them.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Module {
    /// Pixels from −1 to 1, of one channel or three, to those that torchvision's weights expect.
    ImageNet,
    /// Convolution with a square kernel.
    Conv {
        /// Name in the file of weights.
        name: String,
        /// Input channels.
        inputs: u32,
        /// Output channels.
        filters: u32,
        /// Side of the kernel.
        kernel: u32,
        /// Pixels between two windows.
        stride: u32,
        /// Zeros on each side.
        padding: u32,
        /// Groups of channels that see only themselves.
        groups: u32,
        /// Whether a learned number is added to each channel.
        has_bias: bool,
    },
    /// Batch normalisation with learned scale and shift.
    BatchNorm {
        /// Name in the file of weights.
        name: String,
        /// Channels.
        channels: u32,
    },
    /// max(x, 0).
    Relu,
    /// min(max(x, 0), 6).
    Relu6,
    /// Maximum over square windows.
    MaxPool {
        /// Side of the window.
        size: u32,
        /// Pixels between two windows.
        stride: u32,
        /// Border that counts as less than everything.
        padding: u32,
    },
    /// Mean over square windows side by side.
    AverageWindows {
        /// Side of the window.
        size: u32,
    },
    /// Mean of each channel over all places: `[images, channels]`.
    AveragePool,
    /// `[images, channels, height, width]` to `[images, channels · height · width]`.
    Flatten,
    /// Fully connected, with bias.
    Dense {
        /// Name in the file of weights.
        name: String,
        /// Input features.
        inputs: u32,
        /// Output features.
        units: u32,
    },
    /// Zeroes each value with this probability while training, in percent.
    Dropout {
        /// 0 to 90.
        percent: u32,
    },
    /// The sum of two ways; one without modules leaves its input as it is.
    Sum(Vec<Module>, Vec<Module>),
}

/// Tensors of these modules, in the order in which a pass uses them.
pub fn tensors(modules: &[Module]) -> Vec<Described> {
    let mut all = Vec::new();
    for module in modules {
        let mut add = |name: &str, part: &str, shape: &[u32]| {
            all.push(Described {
                name: format!("{name}.{part}"),
                shape: shape.iter().map(|size| u64::from(*size)).collect(),
            });
        };
        match module {
            Module::Conv {
                name,
                inputs,
                filters,
                kernel,
                groups,
                has_bias,
                ..
            } => {
                add(
                    name,
                    "weight",
                    &[*filters, inputs / groups, *kernel, *kernel],
                );
                if *has_bias {
                    add(name, "bias", &[*filters]);
                }
            }
            Module::BatchNorm { name, channels } => {
                for part in ["weight", "bias", "running_mean", "running_var"] {
                    add(name, part, &[*channels]);
                }
            }
            Module::Dense {
                name,
                inputs,
                units,
            } => {
                add(name, "weight", &[*units, *inputs]);
                add(name, "bias", &[*units]);
            }
            Module::Sum(one, other) => {
                all.extend(tensors(one));
                all.extend(tensors(other));
            }
            Module::ImageNet
            | Module::Relu
            | Module::Relu6
            | Module::MaxPool { .. }
            | Module::AverageWindows { .. }
            | Module::AveragePool
            | Module::Flatten
            | Module::Dropout { .. } => {}
        }
    }
    all
}

/// The modules of a network that is described layer by layer; it must have passed `validate`.
pub fn layers(spec: &NetworkSpec) -> Vec<Module> {
    let shapes = spec.input_shapes();
    let layers = spec.layers.iter().zip(shapes).enumerate();
    let module = |(index, (layer, shape)): (usize, (&Layer, Shape))| {
        let name = index.to_string();
        let channels = shape.channels();
        match *layer {
            Layer::Conv {
                filters,
                kernel_size: kernel,
                padding,
            } => Module::Conv {
                name,
                inputs: channels,
                filters,
                kernel,
                stride: 1,
                padding,
                groups: 1,
                has_bias: true,
            },
            Layer::BatchNorm => Module::BatchNorm { name, channels },
            Layer::Relu => Module::Relu,
            Layer::MaxPool { kernel_size: size } => Module::MaxPool {
                size,
                stride: size,
                padding: 0,
            },
            Layer::AveragePool { kernel_size: size } => Module::AverageWindows { size },
            Layer::Flatten => Module::Flatten,
            Layer::Dense { units } => Module::Dense {
                name,
                inputs: channels,
                units,
            },
            Layer::Dropout { percent } => Module::Dropout { percent },
        }
    };
    layers.map(module).collect()
}
