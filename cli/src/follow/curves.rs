//! Sparklines of metrics for the terminal.

use evoring_protocol::client::JobView;
use std::collections::BTreeMap;

/// Width of a sparkline, in columns.
const COLUMNS: usize = 12;
/// Maximum points kept per metric; beyond that, every second point is dropped and the sampling rate
/// is halved.
const POINTS: usize = 8 * COLUMNS;
/// Unicode block characters for drawing sparklines, from lowest to highest.
const LEVELS: [char; 8] = ['▁', '▂', '▃', '▄', '▅', '▆', '▇', '█'];

/// Downsampled history of one metric.
#[derive(Debug)]
struct History {
    points: Vec<f64>,
    /// Sampling stride: one in this many steps is kept.
    every: u64,
    seen: u64,
    done: u64,
}

/// Histories of all metrics seen, keyed by progress title and metric name.
#[derive(Debug, Default)]
pub struct Curves(BTreeMap<(String, String), History>);

impl Curves {
    /// Adds the job's current metric values to their sparkline histories.
    pub fn note(&mut self, view: &JobView) {
        for (title, progress) in &view.progress {
            for (name, value) in &progress.values {
                let key = (title.clone(), name.clone());
                let course = self.0.entry(key).or_insert(History {
                    points: Vec::new(),
                    every: 1,
                    seen: 0,
                    done: u64::MAX,
                });
                // Skip repeated updates for the same step.
                if course.done != progress.done && value.is_finite() {
                    course.done = progress.done;
                    course.add(*value);
                }
            }
        }
    }

    /// Returns a metric's sparkline, or an empty string if it has too few points.
    pub fn curve(&self, title: &str, name: &str) -> String {
        let key = (title.to_owned(), name.to_owned());
        self.0.get(&key).map(History::draw).unwrap_or_default()
    }
}

impl History {
    fn add(&mut self, value: f64) {
        if self.seen.is_multiple_of(self.every) {
            self.points.push(value);
        }
        self.seen += 1;
        if self.points.len() > POINTS {
            let mut is_kept = false;
            self.points.retain(|_| {
                is_kept = !is_kept;
                is_kept
            });
            self.every *= 2;
        }
    }

    fn draw(&self) -> String {
        let columns = self.points.len().min(COLUMNS);
        if columns < 3 {
            return String::new();
        }
        let means: Vec<f64> = (0..columns)
            .map(|column| {
                let bound = |column: usize| column * self.points.len() / columns;
                let part = &self.points[bound(column)..bound(column + 1)];
                part.iter().sum::<f64>() / part.len() as f64
            })
            .collect();
        let least = means.iter().copied().fold(f64::INFINITY, f64::min);
        let greatest = means.iter().copied().fold(f64::NEG_INFINITY, f64::max);
        let range = (greatest - least).max(f64::MIN_POSITIVE);
        let level = |mean: f64| ((mean - least) / range * 7.0).round() as usize;
        means
            .into_iter()
            .map(|mean| LEVELS[level(mean).min(7)])
            .collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    // A sparkline covers the whole history at a bounded width, and a constant metric is flat.
    #[test]
    fn curves_show_the_whole_history() {
        let course = |values: &mut dyn Iterator<Item = f64>| {
            let mut course = History {
                points: Vec::new(),
                every: 1,
                seen: 0,
                done: 0,
            };
            values.for_each(|value| course.add(value));
            assert!(course.points.len() <= POINTS + 1);
            course.draw()
        };
        let rising = course(&mut (0..10_000).map(f64::from));
        assert_eq!(rising.chars().count(), COLUMNS);
        assert!(rising.starts_with('▁') && rising.ends_with('█'), "{rising}");
        assert_eq!(course(&mut [2.0; 5].into_iter()), "▁▁▁▁▁");
        assert_eq!(course(&mut [2.0; 2].into_iter()), "");
    }
}
