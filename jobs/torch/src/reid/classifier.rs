//! Tells labels apart by features of a whole batch. It exists on every rank, which all compute the same.

use super::encoder::unit;
use crate::nn::BATCH_NORM_EPSILON;
use crate::nn::weights::float_values;
use crate::optim::Optimizer;
use evoring_jobs::calls::Rule;
use evoring_runtime::KernelError;
use evoring_runtime::checkpoint::State;
use tch::{Kind, Tensor};

/// The mean of each label's features (`[pictures, features]`, length 1 each), of length 1 too.
pub fn means(features: &Tensor, members: &[Vec<usize>]) -> Tensor {
    let mean = |members: &Vec<usize>| {
        let members: Vec<i64> = members.iter().map(|member| *member as i64).collect();
        let own = features.index_select(0, &Tensor::from_slice(&members));
        own.mean_dim(&[0i64][..], false, Kind::Float)
    };
    let means: Vec<Tensor> = members.iter().map(mean).collect();
    unit(&Tensor::stack(&means, 0))
}

/// One row for each label, `[labels, features]`, beside an optimizer of its own.
pub struct Classifier {
    rows: Tensor,
    optimizer: Optimizer,
}

impl Classifier {
    /// Begins with these rows.
    pub fn new(rows: Tensor, weight_decay: f64) -> Self {
        Self {
            optimizer: Optimizer::new(Rule::Adam, weight_decay, rows.numel()),
            rows: rows.set_requires_grad(true),
        }
    }

    /// The rows, to take a gradient of.
    pub fn rows(&self) -> &Tensor {
        &self.rows
    }

    /// What it says about a batch of the backbone's features, each of which is given mean 0 and deviation 1
    /// over the batch.
    pub fn logits(&self, features: &Tensor) -> Tensor {
        let mean = features.mean_dim(&[0i64][..], false, Kind::Float);
        let variance = features.var_dim(&[0i64][..], false, false);
        let even = (features - mean) / (variance + BATCH_NORM_EPSILON).sqrt();
        even.matmul(&self.rows.tr())
    }

    /// One step down a gradient of the rows.
    pub fn step(&mut self, gradient: &Tensor, rate: f64) {
        let mut values = float_values(&self.rows);
        let every = [(0..values.len(), true)];
        self.optimizer
            .step(&mut values, &float_values(gradient), 1.0, rate, &every);
        self.set(&values);
    }

    /// Moves towards another one: the share `keep` stays.
    pub fn follow(&mut self, other: &Self, keep: f64) {
        let rows = tch::no_grad(|| keep * &self.rows + (1.0 - keep) * &other.rows);
        self.set(&float_values(&rows));
    }

    fn set(&mut self, values: &[f32]) {
        let values = Tensor::from_slice(values).view_as(&self.rows);
        tch::no_grad(|| self.rows.copy_(&values));
    }

    /// Adds it to a state, under `name`.
    pub fn save(&self, name: &str, state: &mut State) {
        let rows = float_values(&self.rows);
        state.insert(&format!("{name}.rows"), &rows);
        self.optimizer.save(name, state);
    }

    /// Takes it back; there are as many labels as before.
    ///
    /// # Errors
    /// If the state has another one.
    pub fn restore(&mut self, name: &str, state: &mut State) -> Result<(), KernelError> {
        let rows = state.take(&format!("{name}.rows"), self.rows.numel())?;
        self.set(&rows);
        self.optimizer.restore(name, state)
    }
}
