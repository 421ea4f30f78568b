//! Learned propagation rules: per-image gates on the gradient at each activation.
//!
//! Follows Yang et al. 2020, <https://arxiv.org/abs/2010.07210>, which optimizes the rules by
//! masking the input with the map. The gate shape, loss and constants are ours; the paper's could
//! not be recovered.

use super::maps::{AttributionBatch, feature_maps, reduce_and_smooth};
use crate::error::torch_error;
use crate::nn::Trace;
use crate::nn::weights::float_values;
use crate::optim::Optimizer;
use evoring_jobs::calls::OptimizerKind;
use evoring_runtime::KernelError;
use tch::{Kind, Tensor};

/// Adam learning rate for the learned gates that scale gradients during attribution.
const LEARNING_RATE: f64 = 0.2;
/// Loss weight of the attribution mask's area; without it the mask would keep every pixel.
const AREA_WEIGHT: f64 = 3.0;
/// Attribution, as a multiple of the image's mean attribution, at which a pixel is half masked.
const MASK_MIDPOINT: f64 = 3.0;

/// Optimizes each image's gates and returns the maps: `[batch, 1, height, width]`, `f32`.
///
/// A gate θ covers all channels at one position of an activation and scales the gradient by
/// `2σ(θ)`; θ = 0 gives input × gradient.
///
/// # Errors
/// Returns an error if a libtorch operation fails.
pub fn learned_rule_maps(
    batch: &AttributionBatch<'_>,
    trace: &Trace,
    steps: u32,
) -> Result<Tensor, KernelError> {
    let places = gate_layout(trace);
    let pictures = batch.images.size()[0];
    let gates = places
        .iter()
        .flatten()
        .map(|[_, height, width]| height * width);
    let each = gates.sum::<i64>();
    let mut values = vec![0f32; (pictures * each) as usize];
    let mut optimizer = Optimizer::new(OptimizerKind::Adam, 0.0, values.len());
    let gates = |values: &[f32]| Tensor::from_slice(values).view([pictures, each]);
    let everything = [(0..values.len(), false)];
    for _ in 0..steps {
        let gates = gates(&values).set_requires_grad(true);
        let loss = loss(batch, &map(batch, trace, &places, &gates))?;
        let gradient = Tensor::f_run_backward(&[loss], &[&gates], false, false)
            .map_err(torch_error)?
            .remove(0);
        optimizer.step(
            &mut values,
            &float_values(&gradient),
            1.0,
            LEARNING_RATE,
            &everything,
        );
    }
    let gates = gates(&values);
    Ok(tch::no_grad(|| map(batch, trace, &places, &gates)))
}

/// Returns the offset, height and width of each activation's gradient gates; `None` if not spatial.
fn gate_layout(trace: &Trace) -> Vec<Option<[i64; 3]>> {
    let mut places = vec![None; trace.activations.len()];
    let mut start = 0;
    for number in feature_maps(trace) {
        let size = trace.activations[number].output.size();
        places[number] = Some([start, size[2], size[3]]);
        start += size[2] * size[3];
    }
    places
}

fn map(
    batch: &AttributionBatch<'_>,
    trace: &Trace,
    places: &[Option<[i64; 3]>],
    gates: &Tensor,
) -> Tensor {
    let gates = gates.sigmoid() * 2.0;
    let signal = trace.backward(&batch.class, &mut |number, r| {
        let r = r * &trace.activations[number].derivative;
        match places[number] {
            Some([start, height, width]) => {
                let own = gates.narrow(1, start, height * width);
                r * own.view([-1, 1, height, width])
            }
            None => r,
        }
    });
    reduce_and_smooth(&(signal * batch.inputs()))
}

/// Returns the loss of attribution maps used as masks, summed over images: kept pixels should
/// preserve the prediction, the rest should not, and the mask should be small.
fn loss(batch: &AttributionBatch<'_>, map: &Tensor) -> Result<Tensor, KernelError> {
    let mean = map.mean_dim(&[2i64, 3][..], true, Kind::Float);
    let mask = map / (map + mean * MASK_MIDPOINT + 1e-12);
    let changes = batch
        .baselines
        .each_ref()
        .map(|filling| &mask * (&batch.images - filling));
    let [first, second] = [0, 1].map(|one| &batch.baselines[one] + &changes[one]);
    let [third, fourth] = changes.map(|change| &batch.images - change);
    let masked = Tensor::cat(&[first, second, third, fourth], 0);
    let answers = batch
        .model
        .evaluate_with_grad(&masked)?
        .log_softmax(-1, Kind::Float);
    let pictures = batch.images.size()[0];
    let (kept, left) = (
        answers.narrow(0, 0, 2 * pictures).view([2, pictures, -1]),
        answers
            .narrow(0, 2 * pictures, 2 * pictures)
            .view([2, pictures, -1]),
    );
    let divergence = (batch.log_probs.exp() * (&batch.log_probs - kept)).sum(Kind::Float);
    let shown = (left.exp() * &batch.class).sum_dim_intlist(&[2i64][..], false, Kind::Float);
    // The epsilon avoids `log(0)`.
    let showing = -(-shown + (1.0 + 1e-4)).log().sum(Kind::Float);
    let area = mask
        .mean_dim(&[1i64, 2, 3][..], false, Kind::Float)
        .sum(Kind::Float);
    Ok((divergence + showing) * 0.5 + area * AREA_WEIGHT)
}
