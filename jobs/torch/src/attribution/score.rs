//! Insertion and deletion faithfulness metrics (Petsiuk et al. 2018).

use super::maps::AttributionBatch;
use crate::nn::weights::float_values;
use evoring_jobs::kinds::attribution::Curves;
use evoring_runtime::KernelError;
use tch::{Kind, Tensor};

/// Number of steps from no pixels to all pixels in the insertion and deletion curves.
const STEPS: i64 = 12;

/// Returns each image's class probability as pixels are inserted or deleted in attribution order.
///
/// `map`: `[batch, 1, height, width]`, `f32`. Averages over the mean-color and blurred baselines.
///
/// # Errors
/// Returns an error if the TorchScript module fails.
pub fn curves(batch: &AttributionBatch<'_>, map: &Tensor) -> Result<Vec<Curves>, KernelError> {
    let size = batch.images.size();
    let (pictures, pixels) = (size[0], size[2] * size[3]);
    let order = map.flatten(1, -1).argsort_stable(true, 1, true);
    let places = Tensor::arange(pixels, (Kind::Int64, order.device())).expand_as(&order);
    let rank = order.zeros_like().scatter(1, &order, &places);
    let rank = rank.view([pictures, 1, size[2], size[3]]);
    let mut curves = vec![Curves::default(); pictures as usize];
    for step in 0..=STEPS {
        let is_chosen = rank.lt(step * pixels / STEPS);
        let images = &batch.images;
        let [first, second] = &batch.baselines;
        let mixed = [
            images.where_self(&is_chosen, first),
            images.where_self(&is_chosen, second),
            first.where_self(&is_chosen, images),
            second.where_self(&is_chosen, images),
        ];
        let answers = batch.model.evaluate(&Tensor::cat(&mixed, 0))?;
        let answers = answers.softmax(-1, Kind::Float).view([2, 2, pictures, -1]);
        let shown = (answers * &batch.class).sum_dim_intlist(&[3i64][..], false, Kind::Float);
        let shown = float_values(&shown.mean_dim(&[1i64][..], false, Kind::Float));
        let (insertion, deletion) = shown.split_at(pictures as usize);
        for (curves, (insertion, deletion)) in curves.iter_mut().zip(insertion.iter().zip(deletion))
        {
            curves.insertion.push(f64::from(*insertion));
            curves.deletion.push(f64::from(*deletion));
        }
    }
    Ok(curves)
}
