//! Paired comparison of methods over seeds, which fix the data, initialization and batch order.

/// Statistics of two training methods' score differences, paired by random seed.
#[derive(Debug, Clone, Copy, PartialEq)]
pub(super) struct Comparison {
    /// Mean of the per-seed score differences.
    pub mean: f64,
    /// Number of seeds on which the first method outscored the second.
    pub wins: usize,
    /// Two-sided p-value; see [`sign_flip`].
    pub p: f64,
}

impl Comparison {
    /// Compares `scores` with `others`, paired by seed.
    pub fn new(scores: &[f64], others: &[f64]) -> Self {
        let pairs = scores.iter().zip(others);
        let differences: Vec<f64> = pairs.map(|(score, other)| score - other).collect();
        Self {
            mean: mean(&differences),
            wins: differences.iter().filter(|each| **each > 0.0).count(),
            p: sign_flip(&differences),
        }
    }
}

pub(super) fn mean(values: &[f64]) -> f64 {
    values.iter().sum::<f64>() / values.len().max(1) as f64
}

/// Returns the sample standard deviation, or 0 for a single value.
pub(super) fn sample_std(values: &[f64]) -> f64 {
    let mean = mean(values);
    let squares = values.iter().map(|value| (value - mean) * (value - mean));
    (squares.sum::<f64>() / values.len().saturating_sub(1).max(1) as f64).sqrt()
}

/// Returns the p-value of the exact two-sided sign-flip test (Fisher 1935, §21): the fraction of
/// sign assignments whose sum is at least as extreme as the observed one.
///
/// Uses meet-in-the-middle, so 24 differences need only 2 · 2¹² sums.
fn sign_flip(differences: &[f64]) -> f64 {
    // Tolerate rounding error when comparing sums.
    let seen = differences.iter().sum::<f64>().abs() - 1e-9;
    if seen <= 0.0 {
        return 1.0;
    }
    let sums = |part: &[f64]| {
        let mut sums = vec![0.0];
        for difference in part {
            sums = sums
                .iter()
                .flat_map(|sum| [sum + difference, sum - difference])
                .collect();
        }
        sums.sort_by(f64::total_cmp);
        sums
    };
    let (first, second) = differences.split_at(differences.len() / 2);
    let (first, second) = (sums(first), sums(second));
    let far = |sum: &f64| {
        let below = second.partition_point(|other| sum + other <= -seen);
        let above = second.len() - second.partition_point(|other| sum + other < seen);
        below + above
    };
    let count: usize = first.iter().map(far).sum();
    count as f64 / (first.len() * second.len()) as f64
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The sign-flip test matches hand-counted p-values.
    #[test]
    fn patterns_of_signs_are_counted() {
        assert_eq!(sign_flip(&[1.0; 10]), 2.0 / 1024.0);
        assert_eq!(sign_flip(&[1.0, 1.0, -1.0]), 1.0);
        // Only ±(1 + 2 + 4 + 8) and ±(−1 + 2 + 4 + 8) are at least as extreme as the observed sum.
        assert_eq!(sign_flip(&[-1.0, 2.0, 4.0, 8.0]), 4.0 / 16.0);
        assert_eq!(sign_flip(&[]), 1.0);
        let comparison = Comparison::new(&[3.0, 5.0, 1.0], &[1.0, 1.0, 1.0]);
        assert_eq!((comparison.mean, comparison.wins), (2.0, 2));
        assert_eq!(sample_std(&[1.0, 3.0]), 2f64.sqrt());
    }
}
