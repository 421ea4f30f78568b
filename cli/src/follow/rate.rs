//! Estimates rates and remaining time from successive job states. The caller supplies the time.

use evoring_protocol::client::JobView;
use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

/// Length of the sliding window over which progress rates are estimated.
const WINDOW: Duration = Duration::from_secs(10);
/// Minimum time between the retained samples of a progress counter.
const SPACING: Duration = Duration::from_millis(200);

/// Recent samples of one progress counter, for estimating its rate.
#[derive(Debug, Default)]
struct Counter {
    /// Name of what is being counted (the job's stage); a change discards the samples.
    subject: String,
    /// Time and count at each change, including the last one before the window, so that a counter
    /// that changes less than once per window still has a rate.
    past: VecDeque<(Duration, u64)>,
    now: Duration,
}

impl Counter {
    fn note(&mut self, now: Duration, subject: &str, count: u64) {
        let restarted = self.past.back().is_some_and(|&(_, last)| count < last);
        if self.subject != subject || restarted {
            self.subject = subject.to_owned();
            self.past.clear();
        }
        self.now = now;
        if self.past.back().is_some_and(|&(_, last)| count == last) {
            return;
        }
        if self.past.len() > 1
            && self
                .past
                .get(self.past.len() - 2)
                .is_some_and(|&(before, _)| now.saturating_sub(before) < SPACING)
        {
            self.past.pop_back();
        }
        self.past.push_back((now, count));
        while self.past.len() > 2
            && self
                .past
                .get(1)
                .is_some_and(|&(second, _)| now.saturating_sub(second) > WINDOW)
        {
            self.past.pop_front();
        }
    }

    /// Returns the counter's growth per second, if known; it decays while an increment is overdue.
    fn per_second(&self) -> Option<f64> {
        let (&(first, low), &(last, high)) = (self.past.front()?, self.past.back()?);
        let moved = last.saturating_sub(first).as_secs_f64();
        if moved < SPACING.as_secs_f64() || high <= low {
            return None;
        }
        let each = moved / (high - low) as f64;
        let overdue = self.now.saturating_sub(last).as_secs_f64() - each.max(SPACING.as_secs_f64());
        Some((high - low) as f64 / (moved + overdue.max(0.0)))
    }
}

/// Estimator of one job's throughput and remaining time.
#[derive(Debug, Default)]
pub struct RateEstimator {
    evaluations: Counter,
    /// Rate samples, done count and total of each of the job's progress counters, keyed by title.
    progress: BTreeMap<String, (Counter, u64, u64)>,
}

impl RateEstimator {
    /// Samples the job's progress counters at `now`, measured from any fixed instant.
    pub fn note(&mut self, now: Duration, view: &JobView) {
        self.evaluations.note(now, &view.stage, view.evaluated);
        self.progress
            .retain(|known, _| view.progress.iter().any(|(title, _)| title == known));
        for (title, progress) in &view.progress {
            let (counter, done, total) = self.progress.entry(title.clone()).or_default();
            counter.note(now, &view.stage, progress.done);
            (*done, *total) = (progress.done, progress.total);
        }
    }

    /// Returns the number of computed evaluations per second.
    pub fn evaluations_per_second(&self) -> Option<f64> {
        self.evaluations.per_second()
    }

    /// Returns the estimated time until the progress counter `title` reaches its total.
    pub fn left(&self, title: &str) -> Option<Duration> {
        let (counter, done, total) = self.progress.get(title)?;
        left((*done, *total), counter.per_second()?).filter(|_| done < total)
    }
}

fn left((done, all): (u64, u64), per_second: f64) -> Option<Duration> {
    Duration::try_from_secs_f64(all.saturating_sub(done) as f64 / per_second).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    // The rate reflects only the latest window, and resets when the subject changes.
    #[test]
    fn rate_follows_the_latest_window() {
        let mut counter = Counter::default();
        let (mut count, mut now) = (0, Duration::ZERO);
        for step in [10, 100] {
            for _ in 0..80 {
                now += Duration::from_millis(250);
                count += step / 4;
                counter.note(now, "a", count);
            }
            let rate = counter.per_second().unwrap();
            assert!(
                (rate - f64::from(u32::try_from(step / 4 * 4).unwrap())).abs() < 3.0,
                "{rate}"
            );
        }
        counter.note(now, "b", 0);
        assert_eq!(counter.per_second(), None);
    }

    // A counter that changes every 30 s has a rate, which decays when a change is overdue.
    #[test]
    fn slow_counts_have_a_rate() {
        let mut counter = Counter::default();
        let mut now = Duration::ZERO;
        let mut rate_at = |until: u64, growing: bool| {
            while now < Duration::from_secs(until) {
                now += Duration::from_millis(250);
                let seconds = if growing { now.as_secs() } else { until - 60 };
                counter.note(now, "search", 1 + seconds / 30);
            }
            counter.per_second()
        };
        assert_eq!(rate_at(29, true), None);
        for until in [60, 75, 89, 120] {
            let rate = rate_at(until, true).unwrap();
            assert!((rate - 1.0 / 30.0).abs() < 0.002, "{rate} after {until} s");
        }
        let rate = rate_at(180, false).unwrap();
        assert!(rate < 0.6 / 30.0, "{rate} after a standstill");
    }

    // A constant counter has no rate.
    #[test]
    fn standstill_has_no_rate() {
        let mut counter = Counter::default();
        for second in 0..5 {
            counter.note(Duration::from_secs(second), "a", 7);
        }
        assert_eq!(counter.per_second(), None);
    }
}
