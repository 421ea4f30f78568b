//! What is learned from a batch, on features of all its pictures.

use evoring_jobs::kinds::reid::Objective;
use tch::{Kind, Reduction, Tensor};

/// Share of the cross-entropy that goes to all labels alike (Szegedy et al. 2016, §7).
const SMOOTHING: f64 = 0.1;
/// Farther than any two features are.
const FAR: f64 = 1e6;

/// What an encoder says about one view of each picture of a batch.
pub struct View {
    /// `[pictures, features]`, as the backbone gives them.
    pub features: Tensor,
    /// `[pictures, labels]`, where there is a classifier.
    pub logits: Option<Tensor>,
}

/// The loss on the views that the encoder and its slow copy see, averaged over pictures and views.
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
                    logits.cross_entropy_loss(labels, None::<Tensor>, none, -100, SMOOTHING);
                each += objective.ce_weight * entropy;
            }
            if let Some(trusted) = &trusted {
                each *= trusted.to_kind(Kind::Float);
            }
            // The slow copy saw the other view, where there are two.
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

/// ln(1 + exp(farthest of the same label − nearest of another)) for each picture (Hermans et al., *In
/// Defense of the Triplet Loss*, 2017, §2). Pictures that are not trusted serve nobody.
fn triplet(features: &Tensor, labels: &Tensor, trusted: Option<&Tensor>) -> Tensor {
    let distances = Tensor::cdist(features, features, 2.0, None);
    let same = labels.unsqueeze(1).eq_tensor(&labels.unsqueeze(0));
    let (mut positive, mut negative) = (same.shallow_clone(), same.logical_not());
    if let Some(trusted) = trusted {
        positive = positive.logical_and(trusted);
        negative = negative.logical_and(trusted);
    }
    let without = |wanted: &Tensor| wanted.logical_not().to_kind(Kind::Float) * FAR;
    let farthest = (&distances - without(&positive))
        .amax(1, false)
        .clamp_min(0.0);
    let nearest = (&distances + without(&negative)).amin(1, false);
    (farthest - nearest).softplus()
}
