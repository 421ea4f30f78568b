//! Optimizers over parameters in one flat row, in PyTorch's formulas.

use evoring_jobs::calls::Rule;
use evoring_runtime::KernelError;
use evoring_runtime::checkpoint::State;
use std::ops::Range;

/// Weights of the newest gradient and of its square in Adam's means (Kingma and Ba 2015, §2).
const ADAM: [f64; 2] = [0.1, 0.001];
const ADAM_EPSILON: f32 = 1e-8;

/// An optimizer with what it remembers of earlier gradients.
#[derive(Debug, Clone)]
pub struct Optimizer {
    rule: Rule,
    weight_decay: f32,
    /// Momentum, or the mean gradient.
    first: Vec<f32>,
    /// Mean square of the gradient; only of Adam.
    second: Vec<f32>,
    steps: u64,
}

impl Optimizer {
    /// For so many parameters, before its first step.
    pub fn new(rule: Rule, weight_decay: f64, parameters: usize) -> Self {
        let squares = match rule {
            Rule::Sgd { .. } => 0,
            Rule::Adam | Rule::AdamW => parameters,
        };
        Self {
            rule,
            weight_decay: weight_decay as f32,
            first: vec![0.0; parameters],
            second: vec![0.0; squares],
            steps: 0,
        }
    }

    /// One step. `sums` times `each` are the gradients. Weights decay where `stretches` says so, all of
    /// which together are the whole row.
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
            let first = &mut self.first[range.clone()];
            match self.rule {
                Rule::Sgd { momentum } => {
                    let (rate, keep) = (rate as f32, momentum as f32);
                    for ((value, momentum), sum) in values.iter_mut().zip(first).zip(sums) {
                        let gradient = sum * each + decay * *value;
                        *momentum = keep * *momentum + gradient;
                        *value -= rate * *momentum;
                    }
                }
                Rule::Adam | Rule::AdamW => {
                    // libm: the same bits on every machine.
                    let [first_bias, second_bias] =
                        ADAM.map(|new| 1.0 - libm::pow(1.0 - new, self.steps as f64));
                    let [new, new_square] = ADAM.map(|new| new as f32);
                    let (size, root) = ((rate / first_bias) as f32, second_bias.sqrt() as f32);
                    let is_decoupled = self.rule == Rule::AdamW;
                    let (in_gradient, shrink) = match is_decoupled {
                        true => (0.0, 1.0 - rate as f32 * decay),
                        false => (decay, 1.0),
                    };
                    let second = &mut self.second[range.clone()];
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

    /// Adds what it remembers to a state, under `name`.
    pub fn save(&self, name: &str, state: &mut State) {
        state.insert(&format!("{name}.first"), &self.first);
        state.insert(&format!("{name}.second"), &self.second);
        let steps = [self.steps.cast_signed()];
        state.insert(&format!("{name}.steps"), &steps);
    }

    /// Takes it back.
    ///
    /// # Errors
    /// If the state is that of another optimizer.
    pub fn restore(&mut self, name: &str, state: &mut State) -> Result<(), KernelError> {
        for (part, values) in [("first", &mut self.first), ("second", &mut self.second)] {
            *values = state.take(&format!("{name}.{part}"), values.len())?;
        }
        let steps = state.take::<i64>(&format!("{name}.steps"), 1)?;
        self.steps = steps[0].cast_unsigned();
        Ok(())
    }
}

/// Linear warm-up to `peak`, then half a cosine down to 1 % of it.
pub fn learning_rate(peak: f64, warmup_steps: u64, step: u64, steps: u64) -> f64 {
    let warmup = warmup_steps.min(steps);
    if step < warmup {
        return peak * (step + 1) as f64 / warmup as f64;
    }
    let progress = (step - warmup) as f64 / (steps - warmup).max(1) as f64;
    // libm: the same bits on every machine.
    let cosine = libm::cos(progress * std::f64::consts::PI);
    peak * (0.01 + 0.99 * 0.5 * (1.0 + cosine))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Steps of `rule` with weight decay 0.1 and rate 0.5 on one weight of 1 and one bias of 1.
    fn steps(rule: Rule, gradients: &[f32]) -> [f32; 2] {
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

    /// Claim: each rule gives PyTorch's numbers, with decay on weights alone. Method: three steps, against
    /// what `torch.optim` of PyTorch 2.13 gave for the same gradients.
    #[test]
    fn steps_are_those_of_pytorch() {
        for (rule, expected) in [
            (Rule::Sgd { momentum: 0.9 }, [-0.168, 0.06]),
            (Rule::Adam, [-0.053_254_31, 0.037_775_725]),
            (Rule::AdamW, [-0.049_440_86, 0.037_775_725]),
        ] {
            let values = steps(rule, &[0.5, -0.25, 1.0]);
            for (value, expected) in values.iter().zip(expected) {
                let difference: f32 = value - expected;
                assert!(difference.abs() < 1e-6, "{rule:?}: {values:?}");
            }
        }
    }

    /// Claim: the learning rate rises linearly and falls as half a cosine to 1 % of the peak.
    #[test]
    fn learning_rate_follows_its_curve() {
        for (step, expected) in [(0, 0.2), (9, 2.0), (10, 2.0), (60, 1.01), (110, 0.02)] {
            let rate = learning_rate(2.0, 10, step, 110);
            assert!((rate - expected).abs() < 1e-12, "{step}: {rate}");
        }
        // Warm-up longer than the training.
        assert!(learning_rate(2.0, 10, 3, 4) <= 2.0);
    }
}
