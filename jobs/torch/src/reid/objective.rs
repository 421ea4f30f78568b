//! Training loss over the global batch: triplet, cross-entropy and distillation terms.

use evoring_jobs::kinds::reid::Objective;
use tch::{Kind, Reduction, Tensor};

/// Label smoothing factor of the cross-entropy loss (Szegedy et al. 2016, §7).
const LABEL_SMOOTHING: f64 = 0.1;
/// Distance offset that excludes a pair of images from the triplet loss's hard mining.
const MASK_DISTANCE: f64 = 1e6;

/// Encoder outputs for one augmented view of a batch.
pub struct View {
    /// Unnormalized embeddings: `[batch, embedding_dim]`, `f32`.
    pub features: Tensor,
    /// Classifier logits, if there is a classifier: `[batch, num_labels]`, `f32`.
    pub logits: Option<Tensor>,
}

/// Returns the loss, averaged over images and views. `slow` holds the EMA teacher's outputs.
///
/// `labels`: `[batch]`, `i64`. Returns a scalar, `f32`.
pub fn loss(objective: &Objective, views: &[View], slow: &[View], labels: &Tensor) -> Tensor {
    let answers: Vec<Tensor> = slow
        .iter()
        .filter_map(|view| view.logits.as_ref())
        .map(|logits| logits.softmax(-1, Kind::Float))
        .collect();
    let trusted = (objective.agreement_filter && !answers.is_empty()).then(|| {
        let both = answers
            .iter()
            .fold(Tensor::from(0f32), |sum, answer| sum + answer);
        both.argmax(1, false).eq_tensor(labels)
    });
    let mut sum = Tensor::from(0f32);
    for (number, view) in views.iter().enumerate() {
        let mut each = triplet(&view.features, labels, trusted.as_ref());
        if let Some(logits) = &view.logits {
            if objective.ce_weight > 0.0 {
                let none = Reduction::None;
                let entropy =
                    logits.cross_entropy_loss(labels, None::<Tensor>, none, -100, LABEL_SMOOTHING);
                each += objective.ce_weight * entropy;
            }
            if let Some(trusted) = &trusted {
                each *= trusted.to_kind(Kind::Float);
            }
            // With two views, distill from the teacher's prediction for the other view.
            if objective.distill_weight > 0.0
                && let Some(answer) = answers.get(views.len() - 1 - number)
            {
                let said = (answer * logits.log_softmax(-1, Kind::Float)).sum_dim_intlist(
                    1,
                    false,
                    Kind::Float,
                );
                each -= objective.distill_weight * said;
            }
        }
        sum += each.mean(Kind::Float);
    }
    sum / views.len() as f64
}

/// Returns the per-image soft-margin batch-hard triplet loss (Hermans et al., *In Defense of the
/// Triplet Loss*, 2017, §2). Only `trusted` images serve as positives or negatives.
fn triplet(features: &Tensor, labels: &Tensor, trusted: Option<&Tensor>) -> Tensor {
    let distances = Tensor::cdist(features, features, 2.0, None);
    let same = labels.unsqueeze(1).eq_tensor(&labels.unsqueeze(0));
    let (mut positive, mut negative) = (same.shallow_clone(), same.logical_not());
    if let Some(trusted) = trusted {
        positive = positive.logical_and(trusted);
        negative = negative.logical_and(trusted);
    }
    let without = |wanted: &Tensor| wanted.logical_not().to_kind(Kind::Float) * MASK_DISTANCE;
    let farthest = (&distances - without(&positive))
        .amax(1, false)
        .clamp_min(0.0);
    let nearest = (&distances + without(&negative)).amin(1, false);
    (farthest - nearest).softplus()
}
