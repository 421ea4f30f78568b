//! Bounded in-memory history of job metrics, so that a client that connects late sees the whole
//! curve. Job-level progress (such as generations) is in the event file and survives a restart;
//! gang progress is known only to the leader that received it.

use evoring_protocol::JobId;
use evoring_protocol::client::Curve;
use evoring_protocol::event::{Event, EventKind};
use evoring_protocol::limits::{CURVE_POINTS, CURVES};
use evoring_protocol::work::Progress;
use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

/// Maximum number of jobs whose metric history is kept; the least recently updated is evicted.
const MAX_JOBS: usize = 128;

/// Downsampled history of one metric.
#[derive(Debug)]
struct Series {
    points: Vec<(u64, f64)>,
    /// Latest `(step, value)` of the metric, if downsampling left it out of `points`.
    newest: Option<(u64, f64)>,
    /// Downsampling factor: every `stride`-th point is kept.
    stride: u64,
    seen: u64,
}

impl Series {
    fn new() -> Self {
        Self {
            points: Vec::new(),
            newest: None,
            stride: 1,
            seen: 0,
        }
    }

    /// Adds a point to a metric's history. Training that resumes from a checkpoint repeats steps,
    /// and the newer values replace the older ones.
    fn push(&mut self, step: u64, value: f64) {
        let last = self.newest.or(self.points.last().copied());
        match last {
            Some((known, _)) if known == step => return,
            Some((known, _)) if known > step => {
                self.points.retain(|(known, _)| *known < step);
            }
            _ => {}
        }
        let is_kept = self.seen.is_multiple_of(self.stride);
        self.seen += 1;
        self.newest = (!is_kept).then_some((step, value));
        if is_kept {
            self.points.push((step, value));
        }
        if self.points.len() >= CURVE_POINTS {
            self.newest = self.points.last().copied();
            let mut index = 0;
            self.points.retain(|_| {
                index += 1;
                index % 2 == 1
            });
            // Do not report the last point twice.
            self.newest = self.newest.filter(|it| self.points.last() != Some(it));
            self.stride *= 2;
        }
    }
}

/// Metric histories (such as loss curves) of one job.
#[derive(Debug, Default)]
struct JobCurves {
    /// History of each metric, keyed by progress title (such as "training") and metric name.
    series: BTreeMap<(String, String), Series>,
    /// Logical time of this job's last metric update, used for LRU eviction.
    last_update: u64,
}

/// Metric histories of all jobs, and a counter of updates for LRU eviction.
#[derive(Debug, Default)]
struct CurveStore {
    jobs: BTreeMap<JobId, JobCurves>,
    updates: u64,
}

/// Shared handle to the metric histories (such as loss curves) of all jobs.
#[derive(Debug, Clone, Default)]
pub(super) struct Curves(Arc<Mutex<CurveStore>>);

impl Curves {
    /// Rebuilds the jobs' metric histories from the events recorded before a restart.
    pub(super) fn recover(&self, events: &[Event]) {
        events.iter().for_each(|event| self.event(&event.kind));
    }

    /// Adds the values of a job progress event to the job's metric history; ignores other events.
    pub(super) fn event(&self, event: &EventKind) {
        if let EventKind::Progressed {
            job,
            title,
            progress,
        } = event
        {
            self.add(*job, title, progress);
        }
    }

    /// Appends each metric value in a progress report to the job's history of that metric.
    pub(super) fn add(&self, job: JobId, title: &str, progress: &Progress) {
        let mut kept = self.lock();
        let CurveStore {
            jobs,
            updates: told,
        } = &mut *kept;
        *told += 1;
        let curves = jobs.entry(job).or_default();
        curves.last_update = *told;
        for (name, value) in &progress.values {
            let key = (title.to_owned(), name.clone());
            if curves.series.len() < CURVES || curves.series.contains_key(&key) {
                let series = curves.series.entry(key).or_insert_with(Series::new);
                series.push(progress.done, *value);
            }
        }
        if jobs.len() > MAX_JOBS {
            let oldest = jobs.iter().min_by_key(|(_, curves)| curves.last_update);
            let oldest = oldest.map(|(job, _)| *job);
            oldest.map(|job| jobs.remove(&job));
        }
    }

    /// Returns a job's metric histories, sorted by progress title and metric name.
    pub(super) fn of(&self, job: JobId) -> Vec<Curve> {
        let kept = self.lock();
        let curves = kept.jobs.get(&job).into_iter();
        let curves = curves.flat_map(|curves| &curves.series);
        let curve = |((title, value), series): (&(String, String), &Series)| Curve {
            title: title.clone(),
            value: value.clone(),
            points: series.points.iter().copied().chain(series.newest).collect(),
        };
        curves.map(curve).collect()
    }

    fn lock(&self) -> MutexGuard<'_, CurveStore> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(done: u64) -> Progress {
        Progress {
            done,
            total: 0,
            values: vec![("loss".to_owned(), done as f64)],
        }
    }

    /// A metric history of any length keeps its full range at a lower resolution, including the
    /// latest point. Repeated steps replace the earlier ones.
    #[test]
    fn long_curves_are_thinned_out() {
        let curves = Curves::default();
        let job = JobId(1);
        let points = || curves.of(job)[0].points.clone();
        for step in 1..=10_000 {
            curves.add(job, "training", &at(step));
            assert_eq!(points().last(), Some(&(step, step as f64)));
        }
        assert!(points().len() <= CURVE_POINTS && points().len() > CURVE_POINTS / 4);
        assert_eq!(points().first(), Some(&(1, 1.0)));
        curves.add(job, "training", &at(5_000));
        assert_eq!(points().last(), Some(&(5_000, 5_000.0)));
        assert!(points().is_sorted_by(|a, b| a.0 < b.0));
    }

    /// A job that keeps reporting retains its metric history while many short jobs lose theirs.
    #[test]
    fn active_job_is_not_evicted() {
        let curves = Curves::default();
        for short in 2..=3 * MAX_JOBS as u64 {
            curves.add(JobId(1), "training", &at(short));
            curves.add(JobId(short), "training", &at(1));
        }
        assert!(!curves.of(JobId(1)).is_empty() && curves.of(JobId(2)).is_empty());
        assert_eq!(curves.lock().jobs.len(), MAX_JOBS);
    }
}
