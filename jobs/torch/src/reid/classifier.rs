//! Linear classifier head over the embeddings of all ranks, replicated on every rank.

use super::encoder::l2_normalize;
use crate::nn::BATCH_NORM_EPSILON;
use crate::nn::weights::float_values;
use crate::optim::Optimizer;
use evoring_jobs::calls::OptimizerKind;
use evoring_runtime::KernelError;
use evoring_runtime::checkpoint::State;
use tch::{Kind, Tensor};

/// Returns the L2-normalized centroid of each label. `members` lists each label's rows.
///
/// `features`: `[num_images, embedding_dim]`, `f32`, L2-normalized. Returns
/// `[num_labels, embedding_dim]`, `f32`.
pub fn centroids(features: &Tensor, members: &[Vec<usize>]) -> Tensor {
    let mean = |members: &Vec<usize>| {
        let members: Vec<i64> = members.iter().map(|member| *member as i64).collect();
        let own = features.index_select(0, &Tensor::from_slice(&members));
        own.mean_dim(&[0i64][..], false, Kind::Float)
    };
    let means: Vec<Tensor> = members.iter().map(mean).collect();
    l2_normalize(&Tensor::stack(&means, 0))
}

/// A linear classifier without bias, and its optimizer.
pub struct Classifier {
    rows: Tensor,
    optimizer: Optimizer,
}

impl Classifier {
    /// Creates a classifier whose weight is initialized from cluster centroids.
    ///
    /// `rows`: one centroid per label, `[num_labels, embedding_dim]`, `f32`.
    pub fn from_centroids(rows: Tensor, weight_decay: f64) -> Self {
        Self {
            optimizer: Optimizer::new(OptimizerKind::Adam, weight_decay, rows.numel()),
            rows: rows.set_requires_grad(true),
        }
    }

    /// Returns the weight: `[num_labels, embedding_dim]`, `f32`, an autograd leaf.
    pub fn rows(&self) -> &Tensor {
        &self.rows
    }

    /// Standardizes the embeddings over the batch and returns logits.
    ///
    /// `features`: `[batch, embedding_dim]`, `f32`. Returns `[batch, num_labels]`, `f32`.
    pub fn logits(&self, features: &Tensor) -> Tensor {
        let mean = features.mean_dim(&[0i64][..], false, Kind::Float);
        let variance = features.var_dim(&[0i64][..], false, false);
        let even = (features - mean) / (variance + BATCH_NORM_EPSILON).sqrt();
        even.matmul(&self.rows.tr())
    }

    /// Takes one Adam step.
    ///
    /// `gradient`: `[num_labels, embedding_dim]`, `f32`.
    pub fn step(&mut self, gradient: &Tensor, rate: f64) {
        let mut values = float_values(&self.rows);
        let every = [(0..values.len(), true)];
        self.optimizer
            .step(&mut values, &float_values(gradient), 1.0, rate, &every);
        self.set_weight(&values);
    }

    /// Applies an EMA update to the weight: `w ← keep·w + (1 − keep)·w_other`.
    pub fn ema_update(&mut self, other: &Self, keep: f64) {
        let rows = tch::no_grad(|| keep * &self.rows + (1.0 - keep) * &other.rows);
        self.set_weight(&float_values(&rows));
    }

    fn set_weight(&mut self, values: &[f32]) {
        let values = Tensor::from_slice(values).view_as(&self.rows);
        tch::no_grad(|| self.rows.copy_(&values));
    }

    /// Adds the weight and optimizer state to a checkpoint under `name`.
    pub fn save(&self, name: &str, state: &mut State) {
        let rows = float_values(&self.rows);
        state.insert(&format!("{name}.rows"), &rows);
        self.optimizer.save(name, state);
    }

    /// Restores the weight and optimizer state from a checkpoint.
    ///
    /// # Errors
    /// Returns an error if the checkpoint has a different number of labels.
    pub fn restore(&mut self, name: &str, state: &mut State) -> Result<(), KernelError> {
        let rows = state.take(&format!("{name}.rows"), self.rows.numel())?;
        self.set_weight(&rows);
        self.optimizer.restore(name, state)
    }
}
