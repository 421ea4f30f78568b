//! Parent selection: roulette wheel and tournament.

use super::Scaling;
use crate::random::Stream;

/// A roulette wheel that samples index `k` with probability `weight[k] / Σ weight`.
#[derive(Debug, Clone, PartialEq)]
pub struct RouletteWheel {
    /// Cumulative sums of the individuals' selection weights.
    sums: Vec<f64>,
}

impl RouletteWheel {
    /// Creates a wheel from finite fitness values. Negative weights, which over-budget networks can
    /// have, count as 0. If all weights are 0, sampling is uniform.
    pub fn new(fitness: &[f64], scaling: Scaling) -> Self {
        let lowest = match scaling {
            Scaling::Raw => 0.0,
            Scaling::Windowed => fitness
                .iter()
                .copied()
                .min_by(f64::total_cmp)
                .unwrap_or(0.0),
        };
        let mut sum = 0.0;
        let mut add = |weight: f64| {
            sum += weight;
            sum
        };
        let mut sums: Vec<f64> = fitness
            .iter()
            .map(|value| add((value - lowest).max(0.0)))
            .collect();
        if sums.last().is_none_or(|total| *total <= 0.0) {
            sums = (1..=fitness.len()).map(|count| count as f64).collect();
        }
        Self { sums }
    }

    /// Samples an individual's index in proportion to its weight; 0 if there are none.
    pub fn spin(&self, stream: &mut Stream) -> usize {
        let total = self.sums.last().copied().unwrap_or(0.0);
        let at = stream.uniform() * total;
        // Rounding can make `at` equal to the total, so clamp to the last index.
        self.sums
            .partition_point(|sum| *sum <= at)
            .min(self.sums.len().saturating_sub(1))
    }
}

/// Runs a tournament among `size` indices sampled with replacement from `0..count`. Returns the
/// smallest, which is the winner if individuals are sorted best first.
pub fn tournament(count: usize, size: u32, stream: &mut Stream) -> usize {
    (0..size.max(1))
        .map(|_| stream.below(count as u64) as usize)
        .min()
        .unwrap_or(0)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::random::Purpose;

    fn chi_squared(counts: &[u64], probabilities: &[f64]) -> f64 {
        let total: u64 = counts.iter().sum();
        let term = |(count, probability): (&u64, &f64)| {
            let expected = probability * total as f64;
            (*count as f64 - expected) * (*count as f64 - expected) / expected
        };
        counts.iter().zip(probabilities).map(term).sum()
    }

    /// Roulette selects index k with probability f_k / Σ f (χ² test, 9 degrees of freedom, p =
    /// 0.001).
    #[test]
    fn roulette_frequencies_pass_chi_squared() {
        let fitness = [0.1, 0.9, 0.3, 1.2, 0.05, 0.7, 0.7, 0.25, 1.0, 0.5];
        let wheel = RouletteWheel::new(&fitness, Scaling::Raw);
        let mut stream = Stream::new(11, Purpose::Breeding, 0, 0);
        let mut counts = [0u64; 10];
        (0..100_000).for_each(|_| counts[wheel.spin(&mut stream)] += 1);
        let probabilities = fitness.map(|value| value / fitness.iter().sum::<f64>());
        let chi = chi_squared(&counts, &probabilities);
        assert!(chi < 27.9, "χ² = {chi}, counts {counts:?}");
    }

    /// Subtracting the minimum fitness restores selection pressure when values are nearly equal.
    #[test]
    fn windowing_restores_pressure() {
        let fitness = [0.90, 0.925, 0.95];
        let share = |scaling| {
            let wheel = RouletteWheel::new(&fitness, scaling);
            let mut stream = Stream::new(5, Purpose::Breeding, 0, 0);
            let mut counts = [0u64; 3];
            (0..100_000).for_each(|_| counts[wheel.spin(&mut stream)] += 1);
            counts.map(|count| count as f64 / 100_000.0)
        };
        let raw = share(Scaling::Raw);
        assert!((raw[2] / raw[0] - 0.95 / 0.90).abs() < 0.03, "{raw:?}");
        let windowed = share(Scaling::Windowed);
        assert_eq!(windowed[0], 0.0);
        assert!((windowed[2] - 2.0 / 3.0).abs() < 0.01, "{windowed:?}");
    }

    /// Roulette selection is uniform if all weights are 0, and otherwise never picks a zero weight.
    #[test]
    fn degenerate_wheels() {
        let mut stream = Stream::new(1, Purpose::Breeding, 0, 0);
        let fair = RouletteWheel::new(&[0.0; 4], Scaling::Raw);
        let mut counts = [0u64; 4];
        (0..4000).for_each(|_| counts[fair.spin(&mut stream)] += 1);
        assert!(
            counts.iter().all(|count| (850..1150).contains(count)),
            "{counts:?}"
        );
        assert_eq!(
            RouletteWheel::new(&[], Scaling::Windowed).spin(&mut stream),
            0
        );
        let mut seen = [false; 4];
        let wheel = RouletteWheel::new(&[0.0, 1.0, 0.0, 0.0], Scaling::Raw);
        (0..1000).for_each(|_| seen[wheel.spin(&mut stream)] = true);
        assert_eq!(seen, [false, true, false, false]);
    }

    /// Tournament selection of 3 among 10 picks the best with probability 1 − (9/10)³.
    #[test]
    fn tournaments_prefer_the_best() {
        let mut stream = Stream::new(3, Purpose::Breeding, 0, 0);
        let wins = (0..100_000)
            .filter(|_| tournament(10, 3, &mut stream) == 0)
            .count();
        assert!((wins as f64 / 100_000.0 - 0.271).abs() < 0.006, "{wins}");
    }
}
