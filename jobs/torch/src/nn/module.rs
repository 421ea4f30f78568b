//! Layer definitions.

use evoring_jobs::network::{Layer, NetworkSpec, Shape, Tensor as Described};

/// A network layer. Layers with parameters use PyTorch's names.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Module {
    /// Converts 1- or 3-channel pixels in `[-1, 1]` to the ImageNet normalization that
    /// torchvision's weights expect.
    ImageNet,
    /// Convolution with a square kernel.
    Conv {
        /// Parameter name prefix in the weights file.
        name: String,
        /// Input channels.
        inputs: u32,
        /// Output channels.
        filters: u32,
        /// Kernel size.
        kernel: u32,
        /// Stride in pixels.
        stride: u32,
        /// Zero padding on each side.
        padding: u32,
        /// Number of channel groups.
        groups: u32,
        /// Whether the convolution has a bias.
        has_bias: bool,
    },
    /// Batch normalization with learned scale and shift.
    BatchNorm {
        /// Parameter name prefix in the weights file.
        name: String,
        /// Number of channels.
        channels: u32,
    },
    /// ReLU, `max(x, 0)`.
    Relu,
    /// ReLU6, `min(max(x, 0), 6)`.
    Relu6,
    /// Max pooling.
    MaxPool {
        /// Kernel size.
        size: u32,
        /// Stride in pixels.
        stride: u32,
        /// Negative-infinity padding on each side.
        padding: u32,
    },
    /// Non-overlapping average pooling.
    AvgPool {
        /// Kernel size and stride.
        size: u32,
    },
    /// Global average pooling to `[batch, channels]`.
    GlobalAvgPool,
    /// Flattens `[batch, channels, height, width]` to `[batch, channels · height · width]`.
    Flatten,
    /// Linear (fully connected) layer with bias.
    Dense {
        /// Parameter name prefix in the weights file.
        name: String,
        /// Input features.
        inputs: u32,
        /// Output features.
        units: u32,
    },
    /// Dropout, active only in training mode.
    Dropout {
        /// Drop probability in percent, 0 to 90.
        percent: u32,
    },
    /// Sum of two branches, as in a residual block. An empty branch is the identity.
    Sum(Vec<Module>, Vec<Module>),
}

/// Returns the names and shapes of the modules' tensors in forward order.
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
            | Module::AvgPool { .. }
            | Module::GlobalAvgPool
            | Module::Flatten
            | Module::Dropout { .. } => {}
        }
    }
    all
}

/// Converts a network specification, which must have passed `validate`, to modules.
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
            Layer::AveragePool { kernel_size: size } => Module::AvgPool { size },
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
