//! Job logs, kept in bounded memory and not replicated. Worker output is lost on restart; the
//! coordinator's own lines are rebuilt from its events.

use super::{pages, wall_clock_ms};
use evoring_protocol::client::LogLine;
use evoring_protocol::event::{Event, EventKind};
use evoring_protocol::{JobId, WorkerId, limits};
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::{Arc, Mutex, PoisonError};
use tokio::sync::watch;

/// Maximum number of jobs with logs; the oldest job is evicted first.
const MAX_JOBS: usize = 256;
/// Maximum bytes of log kept per job.
const MAX_JOB_BYTES: usize = 4 << 20;
/// Maximum bytes of log kept for all jobs together.
const MAX_TOTAL_BYTES: usize = 128 << 20;
/// Bytes that each job log line counts toward the memory limits, in addition to its text.
const LINE_OVERHEAD_BYTES: usize = 64;
/// Number of warnings at the start of a job's log that are never evicted by later output.
const PINNED_WARNINGS: usize = 16;

#[derive(Debug, Default)]
struct Lines {
    /// Line number of the oldest line still in a job's log. Warnings that are exempt from eviction
    /// take over the numbers of evicted later lines.
    first: u64,
    lines: VecDeque<LogLine>,
    bytes: usize,
}

impl Lines {
    fn clear(&mut self) {
        self.first += self.lines.len() as u64;
        self.lines = VecDeque::new();
        self.bytes = 0;
    }

    fn push(&mut self, line: LogLine) {
        self.bytes += LINE_OVERHEAD_BYTES + line.text.len();
        self.lines.push_back(line);
        while self.lines.len() > limits::JOB_LOG_LINES || self.bytes > MAX_JOB_BYTES {
            let front = self.lines.iter().take(PINNED_WARNINGS);
            let kept = front.take_while(|line| line.is_warning()).count();
            let Some(oldest) = self.lines.remove(kept) else {
                return;
            };
            self.bytes -= LINE_OVERHEAD_BYTES + oldest.text.len();
            self.first += 1;
        }
    }
}

/// Log lines of all jobs.
#[derive(Debug, Default)]
struct Logs {
    jobs: BTreeMap<JobId, Lines>,
    bytes: usize,
}

impl Logs {
    fn push(&mut self, job: JobId, lines: impl Iterator<Item = LogLine>) {
        let log = self.jobs.entry(job).or_default();
        self.bytes -= log.bytes;
        lines.for_each(|line| log.push(line));
        self.bytes += log.bytes;
        while self.jobs.len() > MAX_JOBS {
            let Some((_, oldest)) = self.jobs.pop_first() else {
                return;
            };
            self.bytes -= oldest.bytes;
        }
        // Clear the oldest jobs' lines but keep their numbering, so that followers can continue.
        let mut oldest = self.jobs.values_mut();
        while self.bytes > MAX_TOTAL_BYTES {
            let Some(log) = oldest.next() else {
                return;
            };
            self.bytes -= log.bytes;
            log.clear();
        }
    }
}

/// Returns the line that the coordinator adds to a job's log for `event`, if any.
pub(super) fn line_of(event: &EventKind) -> Option<(JobId, String)> {
    Some(match event {
        EventKind::StageStarted { job, stage } => (*job, format!("stage {stage} started")),
        EventKind::StageFinished { job, stage } => (*job, format!("stage {stage} completed")),
        EventKind::RosterCommitted {
            job,
            demand,
            stage,
            members,
            resume_step,
            ..
        } => {
            let workers: BTreeSet<&str> = members.iter().map(|(name, _)| name.as_str()).collect();
            let workers = Vec::from_iter(workers).join(", ");
            let slots = members.len();
            let line = format!(
                "{stage}: training {demand} placed on {slots} slots of {workers}, starting at step {resume_step}"
            );
            (*job, line)
        }
        EventKind::RosterBroken {
            job,
            demand,
            stage,
            cause,
            ..
        } => {
            let line = format!("{stage}: training {demand} interrupted: {cause}");
            (*job, line)
        }
        EventKind::ItemsRetried {
            job,
            stage,
            items,
            reason,
            ..
        } => {
            let count = items.len();
            (*job, format!("{stage}: retrying {count} items: {reason}"))
        }
        EventKind::JobFinished { job } => (*job, "finished".to_owned()),
        EventKind::JobFailed { job, error } => (*job, format!("failed: {error}")),
        EventKind::JobCancelled { job } => (*job, "cancelled".to_owned()),
        _ => return None,
    })
}

/// Shared handle to the logs of all jobs.
#[derive(Debug, Clone)]
pub(super) struct JobLogs {
    logs: Arc<Mutex<Logs>>,
    changed: watch::Sender<()>,
}

impl Default for JobLogs {
    fn default() -> Self {
        Self {
            logs: Arc::default(),
            changed: watch::Sender::new(()),
        }
    }
}

impl JobLogs {
    /// Rebuilds the coordinator's own lines in job logs from the events recorded before a restart.
    pub(super) fn recover(&self, events: &[Event]) {
        for event in events {
            if let Some((job, text)) = line_of(&event.kind) {
                self.append_at(event.time_ms, job, None, vec![text]);
            }
        }
    }

    /// Appends lines to a job's log.
    pub(super) fn append(&self, job: JobId, worker: Option<WorkerId>, lines: Vec<String>) {
        self.append_at(wall_clock_ms(), job, worker, lines);
    }

    fn append_at(&self, time_ms: u64, job: JobId, worker: Option<WorkerId>, lines: Vec<String>) {
        let lines = lines.into_iter().map(|text| LogLine {
            time_ms,
            worker: worker.clone(),
            text,
        });
        let mut logs = self.logs.lock().unwrap_or_else(PoisonError::into_inner);
        logs.push(job, lines);
        drop(logs);
        self.changed.send_replace(());
    }

    /// Returns one page of a job's log starting at line number `from`, and the next line number.
    pub(super) fn page(&self, job: JobId, from: u64) -> (Vec<LogLine>, u64) {
        let logs = self.logs.lock().unwrap_or_else(PoisonError::into_inner);
        let Some(log) = logs.jobs.get(&job) else {
            return (Vec::new(), from);
        };
        let from = from.max(log.first);
        let skip = usize::try_from(from - log.first).unwrap_or(usize::MAX);
        let lines = pages::page(log.lines.iter().skip(skip));
        let next = from + lines.len() as u64;
        (lines, next)
    }

    /// Returns a receiver that is notified whenever lines are added to any job's log.
    pub(super) fn changed(&self) -> watch::Receiver<()> {
        self.changed.subscribe()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn fill(logs: &mut Logs, job: u64, lines: usize, bytes: usize) {
        let line = |_| LogLine {
            time_ms: 1,
            worker: None,
            text: "x".repeat(bytes),
        };
        logs.push(JobId(job), (0..lines).map(line));
    }

    // Log memory is bounded per job and in total; the latest lines are kept and numbering
    // continues.
    #[test]
    fn bytes_are_bounded() {
        let mut logs = Logs::default();
        let text = 4 << 10;
        let most = MAX_JOB_BYTES / (text + LINE_OVERHEAD_BYTES);
        fill(&mut logs, 1, most + 7, text);
        let log = &logs.jobs[&JobId(1)];
        assert_eq!((log.first, log.lines.len()), (7, most));
        let jobs = 2 * (MAX_TOTAL_BYTES / MAX_JOB_BYTES) as u64;
        for job in 2..=jobs {
            fill(&mut logs, job, most, text);
            assert!(logs.bytes <= MAX_TOTAL_BYTES);
        }
        let oldest = &logs.jobs[&JobId(1)];
        assert_eq!((oldest.first, oldest.lines.len()), (most as u64 + 7, 0));
        assert_eq!(logs.jobs[&JobId(jobs)].lines.len(), most);
        fill(&mut logs, 1, 1, text);
        assert_eq!(logs.jobs[&JobId(1)].first, most as u64 + 7);
        let counted: usize = logs.jobs.values().map(|log| log.bytes).sum();
        assert_eq!(counted, logs.bytes);
    }

    // A program's output can neither evict a coordinator warning nor forge one.
    #[test]
    fn warnings_outlast_other_lines() {
        let (logs, line) = (JobLogs::default(), format!("{}x", LogLine::WARNING));
        logs.append(JobId(1), None, vec![line.clone()]);
        let many = vec![line; limits::JOB_LOG_LINES + 5];
        logs.append(JobId(1), WorkerId::new("w").ok(), many);
        let (page, _) = logs.page(JobId(1), 0);
        assert!(page[0].is_warning() && !page[1].is_warning());
    }
}
