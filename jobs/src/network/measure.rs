//! Activation shapes, tensor shapes, parameter counts and MACs of a network spec.

use super::{Layer, NetworkSpec};
use serde::{Deserialize, Serialize};
use std::fmt;

/// Activation shape for one image.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Shape {
    /// Feature map of shape `[channels, height, width]`.
    Image([u32; 3]),
    /// Flat vector of shape `[features]`.
    Features(u32),
}

impl Shape {
    /// Returns the number of channels, or of features for a flat shape.
    pub fn channels(self) -> u32 {
        match self {
            Self::Image([channels, _, _]) => channels,
            Self::Features(features) => features,
        }
    }

    /// Returns the number of elements in one image's activation.
    pub fn values(self) -> u64 {
        match self {
            Self::Image(sides) => sides.iter().fold(1u64, |product, side| {
                product.saturating_mul(u64::from(*side))
            }),
            Self::Features(features) => u64::from(features),
        }
    }
}

impl fmt::Display for Shape {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Image([channels, height, width]) => write!(f, "[{channels}, {height}, {width}]"),
            Self::Features(features) => write!(f, "[{features}]"),
        }
    }
}

/// Name and shape of a parameter or buffer of a network.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Tensor {
    /// Tensor name: the layer index and a suffix, such as `0.weight`.
    pub name: String,
    /// Tensor dimensions.
    pub shape: Vec<u64>,
}

impl Tensor {
    /// Returns the number of elements in the tensor.
    pub fn values(&self) -> u64 {
        self.shape
            .iter()
            .fold(1, |product, size| product.saturating_mul(*size))
    }

    /// Returns whether the tensor is a trainable parameter rather than a running statistic.
    pub fn is_parameter(&self) -> bool {
        !self.name.contains(".running_")
    }
}

impl NetworkSpec {
    /// Returns the number of classes, which is the width of the last layer.
    pub fn classes(&self) -> u32 {
        match self.layers.last() {
            Some(Layer::Dense { units }) => *units,
            _ => 0,
        }
    }

    /// Returns the output shape of each layer.
    pub fn shapes(&self) -> Vec<Shape> {
        let mut shape = Shape::Image(self.input);
        let step = |layer| {
            shape = output(layer, shape);
            shape
        };
        self.layers.iter().map(step).collect()
    }

    /// Returns the input shape of each layer.
    pub fn input_shapes(&self) -> Vec<Shape> {
        let mut shapes = self.shapes();
        shapes.pop();
        shapes.insert(0, Shape::Image(self.input));
        shapes.truncate(self.layers.len());
        shapes
    }

    /// Returns all tensors in layer order: weight, bias, running mean and running variance of each
    /// layer.
    pub fn tensors(&self) -> Vec<Tensor> {
        let mut tensors = Vec::new();
        for (index, (layer, input)) in self.layers.iter().zip(self.input_shapes()).enumerate() {
            let mut push = |name: &str, shape: Vec<u64>| {
                tensors.push(Tensor {
                    name: format!("{index}.{name}"),
                    shape,
                })
            };
            let channels = u64::from(input.channels());
            match *layer {
                Layer::Conv {
                    filters,
                    kernel_size,
                    ..
                } => {
                    push(
                        "weight",
                        vec![
                            filters.into(),
                            channels,
                            kernel_size.into(),
                            kernel_size.into(),
                        ],
                    );
                    push("bias", vec![filters.into()]);
                }
                Layer::Dense { units } => {
                    push("weight", vec![units.into(), channels]);
                    push("bias", vec![units.into()]);
                }
                Layer::BatchNorm => {
                    for name in ["weight", "bias", "running_mean", "running_var"] {
                        push(name, vec![channels]);
                    }
                }
                Layer::Relu
                | Layer::MaxPool { .. }
                | Layer::AveragePool { .. }
                | Layer::Flatten
                | Layer::Dropout { .. } => {}
            }
        }
        tensors
    }

    /// Returns the number of trainable parameters.
    pub fn parameters(&self) -> u64 {
        self.layers
            .iter()
            .zip(self.input_shapes())
            .fold(0, |sum, (layer, input)| {
                let channels = u64::from(input.channels());
                sum.saturating_add(match *layer {
                    Layer::Conv {
                        filters,
                        kernel_size,
                        ..
                    } => {
                        let weights = channels
                            .saturating_mul(u64::from(kernel_size))
                            .saturating_mul(u64::from(kernel_size));
                        u64::from(filters).saturating_mul(weights.saturating_add(1))
                    }
                    Layer::Dense { units } => {
                        u64::from(units).saturating_mul(channels.saturating_add(1))
                    }
                    Layer::BatchNorm => channels.saturating_mul(2),
                    Layer::Relu
                    | Layer::MaxPool { .. }
                    | Layer::AveragePool { .. }
                    | Layer::Flatten
                    | Layer::Dropout { .. } => 0,
                })
            })
    }

    /// Returns the size in bytes of all tensors as `f32`, including running statistics.
    pub fn bytes(&self) -> u64 {
        self.tensors().iter().fold(0, |sum: u64, tensor| {
            sum.saturating_add(tensor.values().saturating_mul(4))
        })
    }

    /// Returns the MACs per image of convolutions and dense layers. Batch norm is excluded, since
    /// it folds into the preceding layer.
    pub fn macs(&self) -> u64 {
        self.layers
            .iter()
            .zip(self.input_shapes())
            .fold(0, |sum, (layer, input)| {
                sum.saturating_add(match *layer {
                    Layer::Conv { kernel_size, .. } => {
                        let window = u64::from(kernel_size).saturating_mul(u64::from(kernel_size));
                        let each = u64::from(input.channels()).saturating_mul(window);
                        output(layer, input).values().saturating_mul(each)
                    }
                    Layer::Dense { units } => {
                        u64::from(units).saturating_mul(u64::from(input.channels()))
                    }
                    _ => 0,
                })
            })
    }
}

/// Returns a layer's output shape without validation. Dimensions saturate instead of wrapping, so
/// an oversized kernel gives 0.
pub(super) fn output(layer: &Layer, input: Shape) -> Shape {
    match (layer, input) {
        (
            Layer::Conv {
                filters,
                kernel_size,
                padding,
            },
            Shape::Image([_, height, width]),
        ) => {
            let side = |side: u32| {
                let padded = side
                    .saturating_add(padding.saturating_mul(2))
                    .saturating_add(1);
                padded.saturating_sub(*kernel_size)
            };
            Shape::Image([*filters, side(height), side(width)])
        }
        (
            Layer::MaxPool { kernel_size } | Layer::AveragePool { kernel_size },
            Shape::Image([channels, height, width]),
        ) => {
            let side = |side: u32| side.checked_div(*kernel_size).unwrap_or(0);
            Shape::Image([channels, side(height), side(width)])
        }
        (Layer::Flatten, Shape::Image(_)) => {
            Shape::Features(input.values().try_into().unwrap_or(u32::MAX))
        }
        (Layer::Dense { units }, _) => Shape::Features(*units),
        _ => input,
    }
}
