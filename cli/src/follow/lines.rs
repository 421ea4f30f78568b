//! Plain-text job progress: a line per stage change or new progress counter, plus periodic updates.

use super::View;
use super::describe;
use super::rate::RateEstimator;
use crate::output::json::status_name;
use crate::output::print_stderr;
use evoring_protocol::client::{JobStatus, JobView};
use evoring_protocol::work::Progress;
use std::collections::BTreeMap;
use std::time::Duration;

/// Interval between progress lines while a job stays in the same stage.
const EVERY: Duration = Duration::from_secs(5);

/// Rate limiter that selects the progress lines to print.
#[derive(Debug, Default)]
pub struct Lines {
    pace: RateEstimator,
    status: Option<String>,
    /// Last printed `done` count of each progress counter (such as epochs), keyed by its title.
    printed: BTreeMap<String, u64>,
    last_line: Duration,
}

impl Lines {
    /// Returns the progress lines that are due for the job's state at `now`.
    pub fn on(&mut self, now: Duration, view: &JobView) -> Vec<String> {
        self.pace.note(now, view);
        let mut lines = Vec::new();
        let status = match view.stage.as_str() {
            // A started job may briefly have no slots between steps; that is reported below.
            _ if view.status == JobStatus::Queued && view.started_ms.is_none() => {
                format!("queued{}", describe::waiting(view))
            }
            "" => status_name(view.status).to_owned(),
            stage if view.status.is_final() => {
                format!("{} after stage {stage}", status_name(view.status))
            }
            stage => format!("stage {stage}"),
        };
        if self.status.as_ref() != Some(&status) {
            lines.push(format!("job {} ({}): {status}", view.job, view.name));
            self.status = Some(status);
        }
        let is_due = now.saturating_sub(self.last_line) >= EVERY;
        // Map items have no values; a single line below summarizes them.
        let in_progress = view.progress.iter();
        for (title, progress) in in_progress.filter(|(_, shown)| !shown.values.is_empty()) {
            if self.should_print(title, progress, is_due) {
                self.printed.insert(title.clone(), progress.done);
                lines.push(describe::progress_with_pace(title, progress, &self.pace));
            }
        }
        if lines.is_empty() && is_due && view.status == JobStatus::Queued {
            lines.push(format!("waiting for slots{}", describe::waiting(view)));
        } else if lines.is_empty() && is_due && !view.status.is_final() {
            lines.extend(describe::items(view, &self.pace));
        }
        if !lines.is_empty() {
            self.last_line = now;
        }
        lines
    }

    /// Returns whether to print a progress counter: it is new, has just completed, or has advanced
    /// and is due for an update.
    fn should_print(&self, title: &str, progress: &Progress, is_due: bool) -> bool {
        match self.printed.get(title) {
            None => true,
            Some(&told) => told != progress.done && (is_due || progress.done == progress.total),
        }
    }
}

/// Progress view that prints plain lines to standard error.
#[derive(Debug, Default)]
pub struct LineView {
    lines: Lines,
}

impl View for LineView {
    fn update(&mut self, now: Duration, view: &JobView) {
        for line in self.lines.on(now, view) {
            self.note(now, &line);
        }
    }

    fn note(&mut self, now: Duration, text: &str) {
        print_stderr(format_args!("[{:>7.1} s] {text}", now.as_secs_f64()));
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::follow::tests::view;

    // Each change prints one line, repeats print none, and updates come every five seconds.
    #[test]
    fn lines_are_few_and_complete() {
        let mut lines = Lines::default();
        let mut seen = Vec::new();
        let mut state = view();
        let progress = |done, total, name: &str, value| Progress {
            done,
            total,
            values: vec![(name.to_owned(), value)],
        };
        for tick in 0..120u64 {
            if tick < 60 {
                state.stage = "train".to_owned();
                let shown = progress(tick, 60, "loss", 0.5);
                state.progress = vec![("the full net".to_owned(), shown)];
            } else {
                state.stage = "search".to_owned();
                let shown = progress(1 + u64::from(tick >= 90), 2, "best fitness", 1.2);
                state.progress = vec![("generation".to_owned(), shown)];
            }
            seen.extend(lines.on(Duration::from_millis(100 * tick), &state));
        }
        let expected = [
            "job 1 (small): stage train",
            "the full net 0/60: loss 0.5000",
            "the full net 50/60: loss 0.5000, 1 s left",
            "stage search",
            "generation 1/2: best fitness 1.2000",
            "generation 2/2",
        ];
        assert_eq!(seen.len(), expected.len(), "{seen:#?}");
        for (line, part) in seen.iter().zip(expected) {
            assert!(line.contains(part), "{line:?} should contain {part:?}");
        }
    }
}
