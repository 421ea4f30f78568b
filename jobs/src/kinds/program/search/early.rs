//! Early stopping by the median stopping rule (Golovin et al., *Google Vizier*, 2017, §3.2.2).

use crate::kinds::program::{INTERMEDIATE_VALUES, StopRule};
use serde::{Deserialize, Serialize};
use std::collections::VecDeque;

/// Number of recent evaluations that the median stopping rule uses, since a search improves.
const WINDOW: usize = 100;
/// Minimum number of completed evaluations before the median stopping rule applies.
const MIN_SAMPLES: usize = 10;

/// Median stopping rule state: the intermediate values of recently completed evaluations.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub(super) struct EarlyStop {
    is_max: bool,
    /// First step (1-based) at which an evaluation may be stopped.
    from: u32,
    /// Intermediate values that recent evaluations reported, grouped by step.
    values: Vec<VecDeque<f32>>,
}

impl EarlyStop {
    pub(super) fn new(is_max: bool, from: u32) -> Self {
        let values = Vec::new();
        Self {
            is_max,
            from,
            values,
        }
    }

    /// Records the intermediate values of a completed evaluation.
    pub(super) fn add(&mut self, said: &[f32]) {
        for (place, value) in said.iter().take(INTERMEDIATE_VALUES).enumerate() {
            if place == self.values.len() {
                self.values.push(VecDeque::new());
            }
            let values = &mut self.values[place];
            if values.len() == WINDOW {
                values.pop_front();
            }
            values.push_back(*value);
        }
    }

    /// Discards all intermediate values recorded for early stopping.
    pub(super) fn clear(&mut self) {
        self.values.clear();
    }

    /// Returns the stopping rule for new evaluations, with the per-step medians as thresholds.
    pub(super) fn watch(&self) -> StopRule {
        let unlimited = if self.is_max { f32::MIN } else { f32::MAX };
        let median = |(place, values): (u32, &VecDeque<f32>)| {
            let mut sorted = Vec::from_iter(values.iter().copied());
            sorted.sort_by(f32::total_cmp);
            match place < self.from || sorted.len() < MIN_SAMPLES {
                true => unlimited,
                false => sorted[sorted.len() / 2],
            }
        };
        StopRule {
            maximize: self.is_max,
            report_values: true,
            limits: (1..).zip(&self.values).map(median).collect(),
        }
    }
}
