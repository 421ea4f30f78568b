//! Functional forward pass over a network specification.

use crate::nn::BATCH_NORM_EPSILON;
use crate::nn::weights::Weights;
use evoring_jobs::network::{Layer, NetworkSpec};
use std::ops::Range;
use tch::Tensor;

/// Applies layers `range` of `spec` in eval mode.
///
/// `x` and the result: `[batch, channels, height, width]`, `f32`, or `[batch, features]` after
/// flattening.
pub fn evaluate_layers(
    spec: &NetworkSpec,
    weights: &Weights,
    range: Range<usize>,
    x: &Tensor,
) -> Tensor {
    let mut x = x.shallow_clone();
    for index in range {
        x = evaluate_layer(&spec.layers[index], index, weights, &x);
    }
    x
}

/// Applies one layer in eval mode.
///
/// `x` and the result: `[batch, channels, height, width]`, `f32`, or `[batch, features]` after
/// flattening.
pub fn evaluate_layer(layer: &Layer, index: usize, weights: &Weights, x: &Tensor) -> Tensor {
    match *layer {
        Layer::BatchNorm => x.batch_norm(
            Some(weights.tensor(index, "weight")),
            Some(weights.tensor(index, "bias")),
            Some(weights.tensor(index, "running_mean")),
            Some(weights.tensor(index, "running_var")),
            false,
            0.0,
            BATCH_NORM_EPSILON,
            false,
        ),
        Layer::Dropout { .. } => x.shallow_clone(),
        _ => apply(layer, x, |name| weights.tensor(index, name)),
    }
}

/// Applies a layer that behaves identically in training and eval mode. `tensor` looks up its
/// parameters by name.
///
/// `x` and the result: `[batch, channels, height, width]`, `f32`, or `[batch, features]` after
/// flattening.
///
/// # Panics
/// Panics for batch norm and dropout.
pub fn apply<'a>(layer: &Layer, x: &Tensor, tensor: impl Fn(&str) -> &'a Tensor) -> Tensor {
    match *layer {
        Layer::Conv { padding, .. } => x.conv2d(
            tensor("weight"),
            Some(tensor("bias")),
            1,
            i64::from(padding),
            1,
            1,
        ),
        Layer::Relu => x.relu(),
        Layer::MaxPool { kernel_size } => {
            x.max_pool2d(i64::from(kernel_size), i64::from(kernel_size), 0, 1, false)
        }
        Layer::AveragePool { kernel_size } => avg_pool(x, kernel_size),
        Layer::Flatten => x.flatten(1, -1),
        Layer::Dense { .. } => x.linear(tensor("weight"), Some(tensor("bias"))),
        Layer::BatchNorm | Layer::Dropout { .. } => {
            panic!("{} differs between training and evaluation", layer.kind())
        }
    }
}

/// Applies non-overlapping average pooling.
///
/// `x`: `[batch, channels, height, width]`, `f32`. Returns
/// `[batch, channels, height / size, width / size]`, `f32`.
pub fn avg_pool(x: &Tensor, size: u32) -> Tensor {
    let size = i64::from(size);
    x.avg_pool2d(size, size, 0, false, true, None)
}

/// Counts correct top-1 predictions.
///
/// `logits`: `[batch, num_classes]`, `f32`. `labels`: `[batch]`, `i64`.
pub fn count_correct(logits: &Tensor, labels: &Tensor) -> u32 {
    let correct = logits
        .argmax(1, false)
        .eq_tensor(labels)
        .sum(tch::Kind::Int64)
        .int64_value(&[]);
    u32::try_from(correct).unwrap_or_default()
}

/// Splits `0..total` into `(start, length)` pairs of at most `batch` items.
pub fn batches(total: i64, batch: u32) -> impl Iterator<Item = (i64, i64)> {
    let batch = i64::from(batch.max(1));
    (0..total)
        .step_by(batch as usize)
        .map(move |start| (start, batch.min(total - start)))
}
