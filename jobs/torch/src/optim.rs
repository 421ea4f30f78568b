//! SGD, Adam and AdamW over a flat parameter vector, matching `torch.optim`.

use evoring_jobs::calls::OptimizerKind;
use evoring_runtime::KernelError;
use evoring_runtime::checkpoint::State;
use std::ops::Range;

/// Adam's `1 − β₁` and `1 − β₂` (Kingma and Ba 2015, §2).
const ADAM_ONE_MINUS_BETAS: [f64; 2] = [0.1, 0.001];
const ADAM_EPSILON: f32 = 1e-8;

/// An optimizer and its state.
#[derive(Debug, Clone)]
pub struct Optimizer {
    kind: OptimizerKind,
    weight_decay: f32,
    /// SGD momentum buffer, or Adam's first moment.
    exp_avg: Vec<f32>,
    /// Adam's second moment; empty for SGD.
    exp_avg_sq: Vec<f32>,
    steps: u64,
}

impl Optimizer {
    /// Creates an optimizer for a flat vector of `parameters` elements.
    pub fn new(rule: OptimizerKind, weight_decay: f64, parameters: usize) -> Self {
        let squares = match rule {
            OptimizerKind::Sgd { .. } => 0,
            OptimizerKind::Adam | OptimizerKind::AdamW => parameters,
        };
        Self {
            kind: rule,
            weight_decay: weight_decay as f32,
            exp_avg: vec![0.0; parameters],
            exp_avg_sq: vec![0.0; squares],
            steps: 0,
        }
    }

    /// Takes one step with gradients `sums * each` and learning rate `rate`. `stretches` partitions
    /// `values` into parameter groups, flagged `true` where weight decay applies.
    pub fn step(
        &mut self,
        values: &mut [f32],
        sums: &[f32],
        each: f32,
        rate: f64,
        stretches: &[(Range<usize>, bool)],
    ) {
        self.steps += 1;
        for (range, is_decayed) in stretches {
            let decay = if *is_decayed { self.weight_decay } else { 0.0 };
            let (values, sums) = (&mut values[range.clone()], &sums[range.clone()]);
            let first = &mut self.exp_avg[range.clone()];
            match self.kind {
                OptimizerKind::Sgd { momentum } => {
                    let (rate, keep) = (rate as f32, momentum as f32);
                    for ((value, momentum), sum) in values.iter_mut().zip(first).zip(sums) {
                        let gradient = sum * each + decay * *value;
                        *momentum = keep * *momentum + gradient;
                        *value -= rate * *momentum;
                    }
                }
                OptimizerKind::Adam | OptimizerKind::AdamW => {
                    // libm gives identical results on every machine.
                    let [first_bias, second_bias] = ADAM_ONE_MINUS_BETAS
                        .map(|new| 1.0 - libm::pow(1.0 - new, self.steps as f64));
                    let [new, new_square] = ADAM_ONE_MINUS_BETAS.map(|new| new as f32);
                    let (size, root) = ((rate / first_bias) as f32, second_bias.sqrt() as f32);
                    let is_decoupled = self.kind == OptimizerKind::AdamW;
                    let (in_gradient, shrink) = match is_decoupled {
                        true => (0.0, 1.0 - rate as f32 * decay),
                        false => (decay, 1.0),
                    };
                    let second = &mut self.exp_avg_sq[range.clone()];
                    let moments = first.iter_mut().zip(second);
                    for ((value, (mean, square)), sum) in values.iter_mut().zip(moments).zip(sums) {
                        let gradient = sum * each + in_gradient * *value;
                        *mean += new * (gradient - *mean);
                        *square += new_square * (gradient * gradient - *square);
                        *value =
                            shrink * *value - size * *mean / (square.sqrt() / root + ADAM_EPSILON);
                    }
                }
            }
        }
    }

    /// Adds the optimizer state to a checkpoint under `name`.
    pub fn save(&self, name: &str, state: &mut State) {
        state.insert(&format!("{name}.first"), &self.exp_avg);
        state.insert(&format!("{name}.second"), &self.exp_avg_sq);
        let steps = [self.steps.cast_signed()];
        state.insert(&format!("{name}.steps"), &steps);
    }

    /// Restores the optimizer state from a checkpoint.
    ///
    /// # Errors
    /// Returns an error if the checkpoint belongs to a different optimizer.
    pub fn restore(&mut self, name: &str, state: &mut State) -> Result<(), KernelError> {
        for (part, values) in [
            ("first", &mut self.exp_avg),
            ("second", &mut self.exp_avg_sq),
        ] {
            *values = state.take(&format!("{name}.{part}"), values.len())?;
        }
        let steps = state.take::<i64>(&format!("{name}.steps"), 1)?;
        self.steps = steps[0].cast_unsigned();
        Ok(())
    }
}

/// Returns the learning rate at `step`: linear warmup to `peak`, then cosine decay to 1% of it.
pub fn learning_rate(peak: f64, warmup_steps: u64, step: u64, steps: u64) -> f64 {
    let warmup = warmup_steps.min(steps);
    if step < warmup {
        return peak * (step + 1) as f64 / warmup as f64;
    }
    let progress = (step - warmup) as f64 / (steps - warmup).max(1) as f64;
    // libm gives identical results on every machine.
    let cosine = libm::cos(progress * std::f64::consts::PI);
    peak * (0.01 + 0.99 * 0.5 * (1.0 + cosine))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Runs one optimizer step per gradient on a weight and a bias, both initially 1, with weight
    /// decay 0.1 and learning rate 0.5. Returns the final values.
    fn steps(rule: OptimizerKind, gradients: &[f32]) -> [f32; 2] {
        let mut optimizer = Optimizer::new(rule, 0.1, 2);
        let mut values = [1.0; 2];
        for gradient in gradients {
            let sums = [4.0 * gradient; 2];
            optimizer.step(
                &mut values,
                &sums,
                0.25,
                0.5,
                &[(0..1, true), (1..2, false)],
            );
        }
        values
    }

    /// Each optimizer matches reference values from three steps of `torch.optim` (PyTorch 2.13),
    /// with weight decay applied to weights only.
    #[test]
    fn steps_match_pytorch() {
        for (rule, expected) in [
            (OptimizerKind::Sgd { momentum: 0.9 }, [-0.168, 0.06]),
            (OptimizerKind::Adam, [-0.053_254_31, 0.037_775_725]),
            (OptimizerKind::AdamW, [-0.049_440_86, 0.037_775_725]),
        ] {
            let values = steps(rule, &[0.5, -0.25, 1.0]);
            for (value, expected) in values.iter().zip(expected) {
                let difference: f32 = value - expected;
                assert!(difference.abs() < 1e-6, "{rule:?}: {values:?}");
            }
        }
    }

    /// The learning rate warms up linearly, then follows cosine decay to 1% of the peak.
    #[test]
    fn learning_rate_warms_up_then_decays() {
        for (step, expected) in [(0, 0.2), (9, 2.0), (10, 2.0), (60, 1.01), (110, 0.02)] {
            let rate = learning_rate(2.0, 10, step, 110);
            assert!((rate - expected).abs() < 1e-12, "{step}: {rate}");
        }
        // The warmup may be longer than the whole run.
        assert!(learning_rate(2.0, 10, 3, 4) <= 2.0);
    }
}
