//! Reference evaluation of a pruned network for tests and benchmarks: zeroes pruned filters'
//! outputs.

use crate::nn::forward::{batches, count_correct, evaluate_layer};
use crate::nn::weights::Weights;
use evoring_jobs::calls::Score;
use evoring_jobs::evolution::Chromosome;
use evoring_jobs::network::{Layer, NetworkSpec, Shape};
use tch::Tensor;

/// Returns the logits of the full network with pruned filters zeroed.
///
/// `x`: `[batch, channels, height, width]`, `f32`. Returns `[batch, num_classes]`, `f32`.
///
/// The mask is applied just before the next weighted layer: after batch norm, whose shift would
/// otherwise leak, and after pooling, where it is cheapest.
pub fn logits(
    spec: &NetworkSpec,
    weights: &Weights,
    chromosome: &Chromosome,
    x: &Tensor,
) -> Tensor {
    let prunable = spec.prunable();
    let mut x = x.shallow_clone();
    let mut mask: Option<Tensor> = None;
    for (index, (layer, input)) in spec.layers.iter().zip(spec.input_shapes()).enumerate() {
        let has_weights = matches!(layer, Layer::Conv { .. } | Layer::Dense { .. });
        if has_weights && let Some(mask) = mask.take() {
            x *= mask;
        }
        x = evaluate_layer(layer, index, weights, &x);
        if let Some(place) = prunable.iter().find(|place| place.layer == index) {
            let genes: Vec<f32> = place
                .genes()
                .map(|gene| if chromosome.gene(gene) { 1.0 } else { 0.0 })
                .collect();
            let shape: &[i64] = if matches!(layer, Layer::Conv { .. }) {
                &[1, -1, 1, 1]
            } else {
                &[1, -1]
            };
            mask = Some(Tensor::from_slice(&genes).view(shape));
        }
        if let (Layer::Flatten, Shape::Image([_, height, width])) = (layer, input) {
            let each = i64::from(height) * i64::from(width);
            mask = mask.map(|mask| {
                mask.view([-1, 1])
                    .expand([-1, each], false)
                    .reshape([1, -1])
            });
        }
    }
    x
}

/// Counts the correct predictions of the network with pruned filters zeroed, `batch` images at a
/// time.
///
/// `images`: `[num_images, channels, height, width]`, `f32`. `labels`: `[num_images]`, `i64`.
pub fn score(
    spec: &NetworkSpec,
    weights: &Weights,
    chromosome: &Chromosome,
    images: &Tensor,
    labels: &Tensor,
    batch: u32,
) -> Score {
    let total = images.size()[0];
    let correct = batches(total, batch)
        .map(|(start, count)| {
            let logits = logits(spec, weights, chromosome, &images.narrow(0, start, count));
            count_correct(&logits, &labels.narrow(0, start, count))
        })
        .sum();
    Score {
        correct,
        total: u32::try_from(total).unwrap_or(u32::MAX),
    }
}
