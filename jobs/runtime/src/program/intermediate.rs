//! Intermediate objective values that a user program reports, and early stopping based on them.

use evoring_jobs::kinds::program::{INTERMEDIATE_VALUES, StopRule};

/// Intermediate objective values that a user program has reported for its current item.
#[derive(Debug, Default)]
pub(super) struct Intermediate {
    /// Intermediate objective values to include in the result, at most [`INTERMEDIATE_VALUES`].
    pub values: Vec<f32>,
    count: usize,
    best: Option<f32>,
    /// Latest intermediate objective value, before clamping to the `f32` range.
    pub last: f64,
}

impl Intermediate {
    /// Records an intermediate objective value; returns whether to stop early. NaN counts as worst.
    pub(super) fn add(&mut self, value: f64, watch: &StopRule) -> bool {
        self.last = value;
        let worst = if watch.maximize { f32::MIN } else { f32::MAX };
        let value = match value.is_nan() {
            true => worst,
            false => (value as f32).clamp(f32::MIN, f32::MAX),
        };
        let is_better = |new: f32, old: f32| if watch.maximize { new > old } else { new < old };
        let best = self.best.filter(|best| !is_better(value, *best));
        let best = *self.best.insert(best.unwrap_or(value));
        let limit = watch.limits.get(self.count);
        self.count += 1;
        if watch.report_values && self.values.len() < INTERMEDIATE_VALUES {
            self.values.push(value);
        }
        limit.is_some_and(|limit| is_better(*limit, best))
    }
}

/// Parses a line of the form `{"intermediate": 0.25}`. A JSON parser would reject the `NaN` and
/// `Infinity` that Python prints when training diverges.
pub(super) fn intermediate_value(line: &[u8]) -> Option<f64> {
    let text = std::str::from_utf8(line).ok()?.trim();
    let field = text.strip_prefix('{')?.strip_suffix('}')?.trim_start();
    let value = field.strip_prefix("\"intermediate\"")?.trim_start();
    value.strip_prefix(':')?.trim().parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Early stopping triggers when the best value so far is worse than the step's threshold,
    /// whether minimizing or maximizing, and never after the last threshold.
    #[test]
    fn compared_with_limits() {
        let ended = |is_max: bool, limits: &[f32], values: &[f64]| {
            let watch = StopRule {
                maximize: is_max,
                report_values: false,
                limits: limits.to_vec(),
            };
            let mut said = Intermediate::default();
            let mut outcomes = values.iter().map(|value| said.add(*value, &watch));
            outcomes.position(|is_ended| is_ended)
        };
        let values = [0.3, 0.5, 0.4, 0.4];
        assert_eq!(ended(true, &[0.2, 0.5, 0.5], &values), None);
        assert_eq!(ended(true, &[0.2, 0.6], &values), Some(1));
        assert_eq!(ended(false, &[0.3, 0.3, 0.2], &values), Some(2));
        assert_eq!(ended(false, &[f32::MAX; 2], &values), None);
        assert_eq!(ended(false, &[0.5, 0.5], &[f64::NAN, 0.4]), Some(0));
        assert_eq!(ended(false, &[f32::MAX, 0.5], &[f64::NAN, 0.4]), None);
        assert_eq!(intermediate_value(b" {\"intermediate\": 2} "), Some(2.0));
        let diverged = intermediate_value(b"{\"intermediate\":NaN}");
        assert!(diverged.is_some_and(f64::is_nan));
        for other in ["2", "{\"value\": 2}", "{\"intermediate\": \"x\"}"] {
            assert_eq!(intermediate_value(other.as_bytes()), None, "{other}");
        }
    }
}
