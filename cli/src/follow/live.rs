//! Progress bars on a terminal.

use super::View;
use super::curves::Curves;
use super::describe;
use super::rate::RateEstimator;
use crate::output::json::status_name;
use crate::output::table::{count, thousands};
use crate::output::time::duration;
use crate::output::{one_line, sanitize};
use evoring_protocol::client::{JobStatus, JobView};
use indicatif::{MultiProgress, ProgressBar, ProgressDrawTarget, ProgressStyle};
use std::time::Duration;

/// Redraw rate of the progress bars, kept low to leave CPU time for the workers.
const FRAMES_PER_SECOND: u8 = 5;
/// `indicatif` template of a text line, truncated to the terminal width.
const WORDS: &str = "{prefix}{wide_msg}";
/// `indicatif` template of a full-width progress bar with a text line below it.
const BAR: &str = "{wide_bar} {pos}/{len}\n  {prefix}: {wide_msg}";

/// Terminal progress bar for one of a job's progress counters, such as epochs.
struct Row {
    name: String,
    bar: ProgressBar,
    is_shown: bool,
}

impl Row {
    fn new(name: &str) -> Self {
        Self {
            name: name.to_owned(),
            bar: ProgressBar::hidden(),
            is_shown: false,
        }
    }

    fn show(
        &mut self,
        bars: &MultiProgress,
        before: &ProgressBar,
        (done, all): (u64, u64),
        parts: impl IntoIterator<Item = Option<String>>,
    ) {
        if !self.is_shown {
            self.bar = bars.insert_before(
                before,
                ProgressBar::new(all)
                    .with_style(style(BAR))
                    .with_prefix(self.name.clone()),
            );
            self.is_shown = true;
        }
        self.bar.set_length(all.max(1));
        self.bar.set_position(done);
        self.bar
            .set_message(parts.into_iter().flatten().collect::<Vec<_>>().join(" · "));
    }
}

/// Terminal view of a job: a header, one bar per progress counter, and a status line.
pub struct LiveView {
    pace: RateEstimator,
    curves: Curves,
    bars: MultiProgress,
    head: ProgressBar,
    /// One bar for each of the job's progress counters.
    progress: Vec<Row>,
    foot: ProgressBar,
    stage: String,
    last: Option<JobView>,
}

impl LiveView {
    /// Creates a terminal progress display with no bars yet.
    pub fn new() -> Self {
        let bars =
            MultiProgress::with_draw_target(ProgressDrawTarget::stderr_with_hz(FRAMES_PER_SECOND));
        let line = || bars.add(ProgressBar::new(1).with_style(style(WORDS)));
        let (head, foot) = (line(), line());
        Self {
            pace: RateEstimator::default(),
            curves: Curves::default(),
            bars,
            head,
            progress: Vec::new(),
            foot,
            stage: String::new(),
            last: None,
        }
    }

    fn show_head(&mut self, now: Duration, view: &JobView) {
        let stages = view.stages.iter().map(|stage| {
            if *stage == view.stage {
                format!("[{stage}]")
            } else {
                stage.clone()
            }
        });
        let stages: Vec<String> = stages.collect();
        self.head.set_prefix(format!("job {} ", view.job));
        self.head.set_message(format!(
            "{} · {} · {}",
            one_line(&view.name),
            duration(now.as_secs() * 1_000).replace(".0 s", " s"),
            stages.join(" → ")
        ));
        if view.stage != self.stage && !view.stage.is_empty() {
            self.stage.clone_from(&view.stage);
            self.note(now, &format!("stage {}", view.stage));
        }
    }

    fn show_progress(&mut self, view: &JobView) {
        let is_shown = |row: &Row| view.progress.iter().any(|(title, _)| *title == row.name);
        for row in self.progress.extract_if(.., |row| !is_shown(row)) {
            self.bars.remove(&row.bar);
        }
        for (title, progress) in &view.progress {
            let values = progress.values.iter().map(|(name, value)| {
                let curve = self.curves.curve(title, name);
                Some(format!("{name} {} {curve}", describe::number(*value)))
            });
            let parts: Vec<Option<String>> = values
                .chain([describe::left(self.pace.left(title))])
                .collect();
            let place = self.progress.iter().position(|row| row.name == *title);
            let place = place.unwrap_or_else(|| {
                self.progress.push(Row::new(title));
                self.progress.len() - 1
            });
            let counts = (progress.done, progress.total);
            self.progress[place].show(&self.bars, &self.foot, counts, parts);
        }
    }

    /// Updates the status line with the job's state, slots and evaluation counts.
    fn show_foot(&self, view: &JobView) {
        let number =
            |count: u64, what: &str| (count > 0).then(|| format!("{} {what}", thousands(count)));
        let parts = [
            (view.status != JobStatus::Queued)
                .then(|| format!("{} busy", count(u64::from(view.slots), "slot"))),
            number(view.evaluated, "evaluated"),
            describe::evaluation_speed(&self.pace).filter(|_| view.items.1 > 0),
            number(view.cache_hits, "from the cache"),
            number(view.retries, "retried"),
        ];
        let mut text = status_name(view.status).to_owned();
        if view.status == JobStatus::Queued {
            text.push_str(&describe::waiting(view));
        }
        for part in parts.into_iter().flatten() {
            text.push_str(&format!(" · {part}"));
        }
        self.foot.set_message(text);
    }
}

fn style(template: &str) -> ProgressStyle {
    // The templates are constants that a test validates.
    ProgressStyle::with_template(template)
        .unwrap_or_else(|_| ProgressStyle::default_bar())
        .progress_chars("█▉▊▋▌▍▎▏ ")
}

impl View for LiveView {
    fn update(&mut self, now: Duration, view: &JobView) {
        self.pace.note(now, view);
        self.show_head(now, view);
        self.curves.note(view);
        self.show_progress(view);
        self.show_foot(view);
        self.last = Some(view.clone());
    }

    fn tick(&mut self, now: Duration) {
        if let Some(view) = self.last.take() {
            self.show_head(now, &view);
            self.last = Some(view);
        }
    }

    fn note(&mut self, now: Duration, text: &str) {
        // Fails only if the terminal is closed.
        let _ = self
            .bars
            .println(sanitize(&format!("[{:>7.1} s] {text}", now.as_secs_f64())));
    }

    fn finish(&mut self) {
        let _ = self.bars.clear();
    }
}

impl Drop for LiveView {
    fn drop(&mut self) {
        self.finish();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    // The progress bar templates parse.
    #[test]
    fn templates_are_valid() {
        for template in [WORDS, BAR] {
            assert!(ProgressStyle::with_template(template).is_ok(), "{template}");
        }
    }
}
