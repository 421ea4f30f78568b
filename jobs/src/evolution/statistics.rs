//! Diversity and hypervolume statistics of an evolutionary search's population.

/// Population diversity in `[0, 1]`: the square root of the mean per-gene variance, each normalized
/// by its maximum.
#[derive(Debug, Default)]
pub struct Diversity {
    sum: f64,
    genes: u32,
}

impl Diversity {
    /// Adds to the diversity measure a numeric gene's values, which range from `low` to `high`.
    pub fn add_numeric(&mut self, values: impl Iterator<Item = f64> + Clone, low: f64, high: f64) {
        if high <= low {
            return self.add(0.0);
        }
        let count = values.clone().count().max(1) as f64;
        let mean = values.clone().map(|value| value / count).sum::<f64>();
        // Normalize by the range so that the squares stay finite. Variance peaks with half the
        // population at each end.
        let share = |value: f64| value / (high - low) - mean / (high - low);
        let variance = values.map(|value| share(value) * share(value)).sum::<f64>() / count;
        self.add(4.0 * variance);
    }

    /// Adds to the diversity measure a categorical gene's values, as indices below `kinds`.
    pub fn add_categorical(&mut self, values: impl Iterator<Item = f64>, kinds: f64) {
        let mut values: Vec<f64> = values.collect();
        values.sort_by(f64::total_cmp);
        let count = values.len() as f64;
        let both = |equal: &[f64]| (equal.len() as f64 / count) * (equal.len() as f64 / count);
        let equal: f64 = values.chunk_by(|a, b| a == b).map(both).sum();
        // Probability that two individuals differ, relative to a uniform distribution.
        self.add((1.0 - equal) / (1.0 - 1.0 / kinds.max(2.0)));
    }

    fn add(&mut self, variance: f64) {
        self.sum += variance.clamp(0.0, 1.0);
        self.genes += 1;
    }

    /// Returns the population diversity, from 0 (identical individuals) to 1.
    pub fn value(&self) -> f64 {
        (self.sum / f64::from(self.genes.max(1))).sqrt()
    }
}

/// Returns the hypervolume for two minimized objectives: the dominated area up to `reference`
/// (Zitzler and Thiele 1998, §3).
pub fn hypervolume(mut points: Vec<(f64, f64)>, reference: (f64, f64)) -> f64 {
    points.sort_by(|a, b| a.0.total_cmp(&b.0));
    let (mut area, mut lowest) = (0.0, reference.1);
    for (x, y) in points {
        if x < reference.0 && y < lowest {
            area += (reference.0 - x) * (lowest - y);
            lowest = y;
        }
    }
    area
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Diversity is 0 for identical individuals and 1 for maximally spread ones.
    #[test]
    fn diversity_has_a_range() {
        let of = |numbers: [f64; 4], things: [f64; 4]| {
            let mut diversity = Diversity::default();
            diversity.add_numeric(numbers.into_iter(), -1e300, 1e300);
            diversity.add_categorical(things.into_iter(), 4.0);
            diversity.value()
        };
        assert_eq!(of([3.0; 4], [2.0; 4]), 0.0);
        assert!((of([-1e300, 1e300, -1e300, 1e300], [0.0, 1.0, 2.0, 3.0]) - 1.0).abs() < 1e-9);
        let mut fixed = Diversity::default();
        fixed.add_numeric([3.0; 7].into_iter(), 3.0, 3.0);
        assert_eq!(fixed.value(), 0.0);
        let some = of([-1e299, 0.0, 0.0, 1e299], [0.0, 0.0, 0.0, 1.0]);
        assert!(some > 0.0 && some < 1.0);
    }

    /// The hypervolume is the area of the union of the dominated rectangles.
    #[test]
    fn hypervolume_is_an_area() {
        let points = vec![(0.5, 0.25), (0.25, 0.5), (0.6, 0.6), (2.0, 0.0)];
        let area = 0.5 * 0.75 + 0.25 * 0.5;
        assert_eq!(hypervolume(points, (1.0, 1.0)), area);
        assert_eq!(hypervolume(Vec::new(), (1.0, 1.0)), 0.0);
    }
}
