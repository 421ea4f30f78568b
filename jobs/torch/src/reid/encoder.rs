//! Extraction of re-identification embeddings, with images split across ranks.

use super::dataset::ImageSet;
use super::views::normalized_pixels;
use crate::error::torch_error;
use crate::nn::weights::float_values;
use crate::nn::{Module, backbone};
use crate::training::{Model, eval_batch_size};
use evoring_jobs::kinds::reid::Encoder;
use evoring_jobs::random::{Purpose, Stream};
use evoring_runtime::KernelError;
use evoring_runtime::process_group::{ProcessGroup, by_shard};
use std::ops::Range;
use tch::{Kind, Tensor};

/// Batch size for batch-norm recalibration.
const RECALIBRATION_BATCH_SIZE: usize = 160;

/// Returns the encoder's modules. ResNets use last stride 1 (Luo et al., *Bag of Tricks*, 2019,
/// §3.5).
pub fn modules(encoder: &Encoder) -> Vec<Module> {
    backbone(encoder.backbone, 1)
}

/// L2-normalizes embeddings for cosine similarity.
///
/// `rows` and the result: `[num_images, embedding_dim]`, `f32`.
///
/// No BNNeck (Luo et al. 2019, §3.6) precedes this: it would amplify features that the triplet loss
/// suppressed, such as camera color casts. See `docs/methods/reid.md`.
pub fn l2_normalize(rows: &Tensor) -> Tensor {
    let length = rows
        .square()
        .sum_dim_intlist(&[1i64][..], true, Kind::Float)
        .sqrt();
    rows / length.clamp_min(1e-12)
}

/// Unnormalized embeddings of the readable images of a set.
pub struct Embeddings {
    /// Embeddings: `[num_images, embedding_dim]`, `f32`.
    pub rows: Tensor,
    /// Index of the image that each embedding row belongs to, ascending.
    pub image_indices: Vec<usize>,
}

/// Computes the embeddings of all images, sharded across ranks. `skip_corrupt` omits unreadable
/// images.
///
/// # Errors
/// Returns an error if an image cannot be read, the embeddings are NaN, or a rank is lost.
pub fn extract_embeddings(
    model: &Model,
    pictures: &ImageSet,
    skip_corrupt: bool,
    gang: &mut dyn ProcessGroup,
) -> Result<Embeddings, KernelError> {
    let [_, height, width] = pictures.shape();
    let at_once = eval_batch_size([height, width]);
    let compute = |own: Range<usize>| {
        let mut found = Vec::new();
        for start in own.clone().step_by(at_once) {
            let (mut values, mut broken) = (Vec::new(), Vec::new());
            for (row, index) in (start..own.end.min(start + at_once)).enumerate() {
                match normalized_pixels(pictures, index) {
                    Ok(picture) => values.extend(picture),
                    Err(error) if !skip_corrupt => return Err(error),
                    Err(_) => {
                        broken.push(row);
                        values.resize(values.len() + values_per_image(pictures), 0.0);
                    }
                }
            }
            let rows = model.evaluate(&images(&values, pictures))?;
            for row in broken {
                let _ = rows.get(row as i64).fill_(f64::NAN);
            }
            found.extend(float_values(&rows));
        }
        Ok(found)
    };
    let count = pictures.count();
    let rows = by_shard(count, gang, compute)?;
    let rows = Tensor::from_slice(&rows).view([count as i64, -1]);
    let is_read = rows.select(1, 0).isnan().logical_not();
    let read: Vec<i64> = Vec::try_from(is_read.nonzero().flatten(0, -1)).map_err(torch_error)?;
    if read.len() == count {
        let pictures = (0..count).collect();
        return Ok(Embeddings {
            rows,
            image_indices: pictures,
        });
    }
    if read.is_empty() || !skip_corrupt {
        let first = pictures.file(0).display();
        let message = format!(
            "no valid embeddings for {count} images (first: {first}): the images are unreadable or the encoder's weights are NaN; a lower train.learning_rate may help"
        );
        return Err(KernelError::InvalidArgument(message));
    }
    Ok(Embeddings {
        rows: rows.index_select(0, &Tensor::from_slice(&read)),
        image_indices: read.into_iter().map(|index| index as usize).collect(),
    })
}

/// Recomputes batch-norm statistics on the target domain, whose cameras differ from those used in
/// pretraining.
///
/// # Errors
/// Returns an error if an image cannot be read or a rank is lost.
pub fn recalibrate(
    model: &mut Model,
    pictures: &ImageSet,
    skip_corrupt: bool,
    gang: &mut dyn ProcessGroup,
) -> Result<(), KernelError> {
    // Shuffle because consecutive images often show the same identity.
    let mut order: Vec<usize> = (0..pictures.count()).collect();
    Stream::new(0, Purpose::Order, 0, 0).shuffle(&mut order);
    let length = model.statistics().len();
    let sums = by_shard(order.len(), gang, |own| {
        let mut sums = vec![0f32; length + 1];
        for batch in order[own].chunks(RECALIBRATION_BATCH_SIZE) {
            let mut values = Vec::new();
            for index in batch {
                match normalized_pixels(pictures, *index) {
                    Err(error) if !skip_corrupt => return Err(error),
                    picture => values.extend(picture.unwrap_or_default()),
                }
            }
            // Batch variance needs at least two images.
            if values.len() < 2 * values_per_image(pictures) {
                continue;
            }
            let forward = tch::no_grad(|| model.forward(&images(&values, pictures), Vec::new()))?;
            let statistics = forward.statistics.iter().flat_map(float_values);
            // Weight by batch size; the last batch may be smaller.
            let count = (values.len() / values_per_image(pictures)) as f32;
            for (sum, value) in sums.iter_mut().zip(statistics.chain([1.0])) {
                *sum += count * value;
            }
        }
        Ok(sums)
    })?;
    let batches: f32 = sums.chunks_exact(length + 1).map(|part| part[length]).sum();
    if batches > 0.0 {
        let sum = |place: usize| sums.iter().skip(place).step_by(length + 1).sum::<f32>();
        let means: Vec<f32> = (0..length).map(|place| sum(place) / batches).collect();
        model.set_statistics(&means);
    }
    Ok(())
}

fn values_per_image(pictures: &ImageSet) -> usize {
    pictures.shape().iter().map(|side| *side as usize).product()
}

/// Converts normalized pixels to a tensor: `[batch, channels, height, width]`, `f32`.
pub fn images(values: &[f32], pictures: &ImageSet) -> Tensor {
    let [channels, height, width] = pictures.shape().map(i64::from);
    Tensor::from_slice(values).view([-1, channels, height, width])
}
