//! Splits a network into stages, each a convolution or linear layer fused with the layers up to the
//! next one.

use super::lanes::{Lanes, Windows};
use crate::nn::BATCH_NORM_EPSILON;
use evoring_jobs::network::{Layer, NetworkSpec, Shape};

/// A batch norm, ReLU or pooling operation, applied to each filter's outputs separately.
#[derive(Debug, Clone, PartialEq)]
pub enum Op {
    /// Eval-mode batch norm, `scale · value + shift`. Has one pair per filter or, after a flatten
    /// layer, one per element of each filter's output.
    Affine {
        /// Number of batch-norm scale and shift pairs per filter.
        per_filter: usize,
        /// Scale and shift pairs, grouped by filter.
        pairs: Vec<(f32, f32)>,
    },
    /// ReLU, `max(value, 0)`.
    Relu,
    /// Max pooling with this kernel size and stride.
    MaxPool(usize),
    /// Average pooling with this kernel size and stride.
    AveragePool(usize),
}

/// Memory layout of one channel's feature map for a block of 16 images.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Plane {
    /// Height of the feature map without padding.
    pub height: usize,
    /// Width of the feature map without padding.
    pub width: usize,
    /// Width of the zero border that the next convolution needs around the feature map.
    pub padding: usize,
}

impl Plane {
    /// Returns the feature map's row stride, including padding.
    pub fn stride(self) -> usize {
        self.width + 2 * self.padding
    }

    /// Returns the number of positions in the feature map, including padding.
    pub fn padded_len(self) -> usize {
        self.stride() * (self.height + 2 * self.padding)
    }

    /// Copies the unpadded feature map `source` into `target`, leaving the zero padding untouched.
    pub fn store(self, source: &[Lanes], target: &mut [Lanes]) {
        for y in 0..self.height {
            let at = (y + self.padding) * self.stride() + self.padding;
            target[at..at + self.width].copy_from_slice(&source[y * self.width..][..self.width]);
        }
    }
}

/// A convolution or linear layer fused with the batch norm, ReLU and pooling that follow it.
#[derive(Debug, Clone, PartialEq)]
pub struct Stage {
    /// Index of the layer in the network.
    pub layer: usize,
    /// Number of output channels or features in the unpruned network.
    pub filters: usize,
    /// Number of input channels in the unpruned network. For a linear layer after a flatten layer,
    /// the number of channels before flattening.
    pub channels: usize,
    /// Layout of one input channel.
    pub input: Plane,
    /// Offsets of the kernel taps within an input channel, relative to the window's origin.
    pub taps: Vec<u32>,
    /// Sliding-window geometry.
    pub windows: Windows,
    /// Batch norm, ReLU and pooling operations applied after the convolution or linear layer.
    pub ops: Vec<Op>,
    /// Memory layout of one output feature map, after any pooling.
    pub output: Plane,
    /// Layer weights, laid out as `[filters][channels · taps]`.
    weights: Vec<f32>,
    biases: Vec<f32>,
}

/// A network split into stages, each a convolution or linear layer with its fused operations.
#[derive(Debug, Clone, PartialEq)]
pub struct Plan {
    /// Operations applied to the images before the first convolution or linear layer.
    pub prelude: Vec<Op>,
    /// Memory layout of one image channel as the first convolution or linear layer reads it.
    pub input: Plane,
    /// Convolution and linear layers with their fused operations, in forward order.
    pub stages: Vec<Stage>,
}

impl Stage {
    /// Returns the weights that connect input `channel` to `filter`, in tap order.
    pub fn weights(&self, filter: usize, channel: usize) -> &[f32] {
        &self.weights[(filter * self.channels + channel) * self.taps.len()..][..self.taps.len()]
    }

    /// Returns the bias of `filter`.
    pub fn bias(&self, filter: usize) -> f32 {
        self.biases[filter]
    }

    /// Returns the number of outputs per filter before pooling.
    pub fn outputs_per_filter(&self) -> usize {
        self.windows.height * self.windows.width
    }
}

impl Plan {
    /// Splits a validated network into fused layers. `tensor` looks up weights by layer index and
    /// name.
    pub fn new(spec: &NetworkSpec, tensor: impl Fn(usize, &str) -> Vec<f32>) -> Self {
        let shapes = spec.input_shapes();
        let is_stage = |layer: &Layer| matches!(layer, Layer::Conv { .. } | Layer::Dense { .. });
        let starts: Vec<usize> = (0..spec.layers.len())
            .filter(|index| is_stage(&spec.layers[*index]))
            .collect();
        let padding = |layer: Option<&usize>| match layer.map(|index| &spec.layers[*index]) {
            Some(Layer::Conv { padding, .. }) => *padding as usize,
            _ => 0,
        };
        let [channels, height, width] = spec.input.map(|side| side as usize);
        let first = starts.first().copied().unwrap_or(spec.layers.len());
        let plane = Plane {
            height,
            width,
            padding: 0,
        };
        let (prelude, mut plane) = ops(spec, 0..first, channels, plane, &tensor);
        plane.padding = padding(starts.first());
        let mut plan = Self {
            prelude,
            input: plane,
            stages: Vec::new(),
        };
        let mut channels = channels;
        for (place, layer) in starts.iter().copied().enumerate() {
            let end = starts.get(place + 1).copied().unwrap_or(spec.layers.len());
            let (filters, taps, windows) = window(&spec.layers[layer], shapes[layer], plane);
            let sums = Plane {
                height: windows.height,
                width: windows.width,
                padding: 0,
            };
            let (ops, mut output) = ops(spec, layer + 1..end, filters, sums, &tensor);
            output.padding = padding(starts.get(place + 1));
            let (weights, biases) = (tensor(layer, "weight"), tensor(layer, "bias"));
            plan.stages.push(Stage {
                layer,
                filters,
                channels,
                input: plane,
                taps,
                windows,
                ops,
                output,
                weights,
                biases,
            });
            (channels, plane) = (filters, output);
        }
        plan
    }
}

/// Returns the filter count, tap offsets and window geometry of a convolution or linear layer.
fn window(layer: &Layer, input: Shape, plane: Plane) -> (usize, Vec<u32>, Windows) {
    match (layer, input) {
        (
            &Layer::Conv {
                filters,
                kernel_size,
                padding,
            },
            Shape::Image([_, height, width]),
        ) => {
            let side = |side: u32| (side + 2 * padding + 1).saturating_sub(kernel_size) as usize;
            let taps = (0..kernel_size)
                .flat_map(|y| (0..kernel_size).map(move |x| y * plane.stride() as u32 + x))
                .collect();
            (
                filters as usize,
                taps,
                Windows {
                    height: side(height),
                    width: side(width),
                    stride: plane.stride(),
                },
            )
        }
        (&Layer::Dense { units }, _) => {
            let taps = (0..plane.padded_len() as u32).collect();
            (
                units as usize,
                taps,
                Windows {
                    height: 1,
                    width: 1,
                    stride: 1,
                },
            )
        }
        _ => (
            0,
            Vec::new(),
            Windows {
                height: 0,
                width: 0,
                stride: 0,
            },
        ),
    }
}

/// Converts the layers in `range`, which contains no convolution or linear layer, to per-filter
/// operations. Also returns the output layout.
fn ops(
    spec: &NetworkSpec,
    range: std::ops::Range<usize>,
    filters: usize,
    mut plane: Plane,
    tensor: &impl Fn(usize, &str) -> Vec<f32>,
) -> (Vec<Op>, Plane) {
    let mut ops = Vec::new();
    for index in range {
        match spec.layers[index] {
            Layer::BatchNorm => {
                let pairs = affine(index, tensor);
                ops.push(Op::Affine {
                    per_filter: pairs.len() / filters.max(1),
                    pairs,
                });
            }
            Layer::Relu => ops.push(Op::Relu),
            Layer::MaxPool { kernel_size } => {
                ops.push(Op::MaxPool(kernel_size as usize));
                plane.height /= kernel_size as usize;
                plane.width /= kernel_size as usize;
            }
            Layer::AveragePool { kernel_size } => {
                ops.push(Op::AveragePool(kernel_size as usize));
                plane.height /= kernel_size as usize;
                plane.width /= kernel_size as usize;
            }
            // Each filter's outputs are already contiguous and in flattened order.
            Layer::Flatten | Layer::Dropout { .. } => {}
            Layer::Conv { .. } | Layer::Dense { .. } => {}
        }
    }
    (ops, plane)
}

/// Folds an eval-mode batch norm into per-channel scale and shift pairs.
fn affine(layer: usize, tensor: &impl Fn(usize, &str) -> Vec<f32>) -> Vec<(f32, f32)> {
    let [weight, bias, mean, variance] =
        ["weight", "bias", "running_mean", "running_var"].map(|name| tensor(layer, name));
    let channels = weight.iter().zip(bias).zip(mean).zip(variance);
    let pair = |(((weight, bias), mean), variance): (((&f32, f32), f32), f32)| {
        let scale = f64::from(*weight) / (f64::from(variance) + BATCH_NORM_EPSILON).sqrt();
        (
            scale as f32,
            (f64::from(bias) - f64::from(mean) * scale) as f32,
        )
    };
    channels.map(pair).collect()
}
