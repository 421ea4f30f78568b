//! Classifier inference split across ranks, and classification metrics.

use crate::data::Images;
use crate::error::torch_error;
use crate::nn::weights::float_values;
use crate::training::{Model, eval_batch_size};
use evoring_jobs::calls::Score;
use evoring_jobs::data::DataSpec;
use evoring_jobs::kinds::classify::{Misclassification, TestPredictions};
use evoring_runtime::KernelError;
use evoring_runtime::process_group::{ProcessGroup, by_shard};
use std::collections::BTreeMap;
use std::ops::Range;
use tch::{Kind, Tensor};

/// Number of misclassified images to report.
const MAX_MISCLASSIFIED: usize = 10;

/// The prediction for one image.
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct ImagePrediction {
    /// Index of the image in its split.
    index: u32,
    label: u32,
    prediction: u32,
    /// Probability of the predicted class.
    probability: f32,
}

/// Classifies the images at `indices`, sharded across ranks.
///
/// # Errors
/// Returns an error if the TorchScript module fails or a rank is lost.
pub fn predict_sharded(
    model: &Model,
    data: &DataSpec,
    images: &Images,
    indices: &[u32],
    gang: &mut dyn ProcessGroup,
) -> Result<Vec<ImagePrediction>, KernelError> {
    let at_once = eval_batch_size([data.shape[1], data.shape[2]]);
    let each = crate::data::values_per_image(data);
    let compute = |own: Range<usize>| {
        let mut found = Vec::with_capacity(2 * own.len());
        for indices in indices[own].chunks(at_once) {
            let mut pixels = vec![0f32; indices.len() * each];
            for (index, out) in indices.iter().zip(pixels.chunks_exact_mut(each)) {
                images.write(*index as usize, out);
            }
            found.extend(classify(model, &pixels, data)?);
        }
        Ok(found)
    };
    let found = by_shard(indices.len(), gang, compute)?;
    let answer = |(index, found): (&u32, &[f32])| ImagePrediction {
        index: *index,
        label: images.labels[*index as usize].into(),
        prediction: found[0].to_bits(),
        probability: found[1],
    };
    let found = indices.iter().zip(found.chunks_exact(2));
    Ok(found.map(answer).collect())
}

/// Returns each image's predicted class (bit-cast to `f32`) and its probability.
///
/// # Errors
/// Returns an error if the TorchScript module fails.
pub fn classify(model: &Model, pixels: &[f32], data: &DataSpec) -> Result<Vec<f32>, KernelError> {
    let [channels, height, width] = data.shape.map(i64::from);
    let images = Tensor::from_slice(pixels).view([-1, channels, height, width]);
    let output = model.evaluate(&images)?;
    check_output(&output, images.size()[0], data.num_classes)?;
    let (probability, class) = output.softmax(-1, Kind::Float).max_dim(1, false);
    let classes: Vec<i64> = Vec::try_from(class).map_err(torch_error)?;
    let classes = classes.iter().map(|class| f32::from_bits(*class as u32));
    let pairs = classes.zip(float_values(&probability));
    let flat = pairs.flat_map(|(class, probability)| [class, probability]);
    Ok(flat.collect())
}

/// Validates the shape of a model's logits; a TorchScript module may return anything.
///
/// `output`: expected to be `[images, classes]`, `f32`.
///
/// # Errors
/// Returns an error if the shape differs.
pub fn check_output(output: &Tensor, images: i64, classes: u32) -> Result<(), KernelError> {
    let expected = [images, i64::from(classes)];
    if output.size() == expected {
        return Ok(());
    }
    let got = output.size();
    Err(KernelError::InvalidArgument(format!(
        "the network's output has shape {got:?} for {images} images, expected [images, classes] = {expected:?}"
    )))
}

/// Counts the correct predictions.
pub fn score(answers: &[ImagePrediction]) -> Score {
    let right = answers.iter().filter(|each| each.prediction == each.label);
    Score {
        correct: right.count() as u32,
        total: answers.len() as u32,
    }
}

/// Builds the content of `test_predictions.json`. Unnamed images are identified by index.
pub fn summary(answers: &[ImagePrediction], names: &[String]) -> TestPredictions {
    let mut counts = BTreeMap::new();
    for each in answers {
        *counts.entry((each.label, each.prediction)).or_insert(0) += 1;
    }
    let wrong = answers.iter().filter(|each| each.prediction != each.label);
    let mut wrong: Vec<&ImagePrediction> = wrong.collect();
    wrong.sort_by(|a, b| b.probability.total_cmp(&a.probability));
    let mistake = |each: &&ImagePrediction| Misclassification {
        image: match names.get(each.index as usize) {
            Some(name) => name.clone(),
            None => format!("number {}", each.index),
        },
        label: each.label,
        prediction: each.prediction,
        probability: each.probability.into(),
    };
    let counts = counts.into_iter();
    TestPredictions {
        confusion: counts
            .map(|((label, prediction), images)| [label, prediction, images])
            .collect(),
        misclassified: wrong.iter().take(MAX_MISCLASSIFIED).map(mistake).collect(),
    }
}
