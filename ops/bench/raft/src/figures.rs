//! Medians and percentiles.

/// Sorted latency samples in microseconds.
#[derive(Debug, Clone)]
pub struct Latencies {
    sorted_us: Vec<u32>,
}

impl Latencies {
    /// Creates a distribution from unsorted samples in microseconds.
    pub fn new(mut us: Vec<u32>) -> Self {
        us.sort_unstable();
        Self { sorted_us: us }
    }

    /// Returns the nearest-rank percentile for `share` (0 to 1) in milliseconds, or 0 without
    /// samples.
    pub fn percentile_ms(&self, share: f64) -> f64 {
        let count = self.sorted_us.len();
        let rank = (share * count as f64).ceil().max(1.0) as usize;
        self.sorted_us
            .get(rank.min(count).wrapping_sub(1))
            .map_or(0.0, |&us| f64::from(us) / 1e3)
    }

    /// Returns the maximum latency in milliseconds.
    pub fn max_ms(&self) -> f64 {
        self.percentile_ms(1.0)
    }

    /// Returns the number of samples.
    pub fn count(&self) -> usize {
        self.sorted_us.len()
    }
}

/// Returns the median, or 0 without values.
pub fn median(values: impl IntoIterator<Item = f64>) -> f64 {
    let mut values: Vec<f64> = values.into_iter().collect();
    values.sort_by(f64::total_cmp);
    let half = values.len() / 2;
    match values.len() {
        0 => 0.0,
        count if count % 2 == 1 => values[half],
        _ => f64::midpoint(values[half - 1], values[half]),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    // Percentiles are actual samples, or 0 without samples.
    #[test]
    fn percentiles_of_a_hundred() {
        let latencies = Latencies::new((1..=100).rev().map(|ms| ms * 1000).collect());
        assert_eq!(latencies.percentile_ms(0.5), 50.0);
        assert_eq!(latencies.percentile_ms(0.99), 99.0);
        assert_eq!(latencies.max_ms(), 100.0);
        assert_eq!(Latencies::new(vec![7000]).percentile_ms(0.5), 7.0);
        assert_eq!(Latencies::new(Vec::new()).max_ms(), 0.0);
    }

    // The median of an even number of values is the mean of the middle two.
    #[test]
    fn medians() {
        assert_eq!(median([3.0, 1.0, 2.0]), 2.0);
        assert_eq!(median([4.0, 1.0, 2.0, 3.0]), 2.5);
        assert_eq!(median([]), 0.0);
    }
}
