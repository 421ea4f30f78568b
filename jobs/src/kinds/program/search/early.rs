//! Ends evaluations early whose intermediate values are bad: the median rule (Golovin et al., *Google Vizier*,
//! 2017, §3.2.2).

use crate::kinds::program::{INTERMEDIATE_VALUES, Watch};
use serde::{Deserialize, Serialize};
use std::collections::VecDeque;

/// Earlier evaluations that a value is compared with: the last ones, as a search gets better.
const COMPARED: usize = 100;
/// Fewer say too little.
const FEWEST: usize = 10;

/// What whole evaluations said on their way.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub(super) struct EarlyStop {
    is_max: bool,
    /// The first value that can end an evaluation, from 1.
    from: u32,
    /// The first, second, … value of each.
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

    /// Enters the values of an evaluation that ran to its end.
    pub(super) fn add(&mut self, said: &[f32]) {
        for (place, value) in said.iter().take(INTERMEDIATE_VALUES).enumerate() {
            if place == self.values.len() {
                self.values.push(VecDeque::new());
            }
            let values = &mut self.values[place];
            if values.len() == COMPARED {
                values.pop_front();
            }
            values.push_back(*value);
        }
    }

    /// Forgets all values.
    pub(super) fn clear(&mut self) {
        self.values.clear();
    }

    /// The medians that the next ones are compared with.
    pub(super) fn watch(&self) -> Watch {
        let unlimited = if self.is_max { f32::MIN } else { f32::MAX };
        let median = |(place, values): (u32, &VecDeque<f32>)| {
            let mut sorted = Vec::from_iter(values.iter().copied());
            sorted.sort_by(f32::total_cmp);
            match place < self.from || sorted.len() < FEWEST {
                true => unlimited,
                false => sorted[sorted.len() / 2],
            }
        };
        Watch {
            is_max: self.is_max,
            is_told: true,
            limits: (1..).zip(&self.values).map(median).collect(),
        }
    }
}
