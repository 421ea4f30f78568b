//! Prometheus metrics and health checks of a coordinator; see `docs/metrics.md` for the names.

use super::curves::Curves;
use super::targets::targets;
use crate::leader::CoordinatorCore;
use crate::scheduler::{Now, SlotState, WAITS_FOR};
use crate::state::Phase;
use evoring_protocol::JobId;
use evoring_protocol::client::OPERATORS;
use evoring_protocol::event::EventKind;
use evoring_protocol::http::Monitoring;
use evoring_protocol::version::build_id;
use prometheus::core::Collector;
use prometheus::process_collector::ProcessCollector;
use prometheus::{
    Gauge, GaugeVec, Histogram, HistogramOpts, IntCounter, IntCounterVec, IntGauge, IntGaugeVec,
    Opts, Registry, TextEncoder,
};
use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Mutex, MutexGuard, OnceLock, PoisonError};
use std::time::{Duration, Instant};

/// Interval in ms between updates of the Prometheus gauges.
const OBSERVE_MS: u64 = 500;
/// The health check fails if the leader thread has been inactive for this long.
const STALL_TIMEOUT_MS: u64 = 5_000;
/// Interval in ms between updates of the list of Prometheus scrape targets.
const TARGETS_MS: u64 = 5_000;
/// Time for which an ended job's metrics stay exported, so that short jobs are scraped too.
const ENDED_RETENTION_MS: u64 = 600_000;
/// Maximum number of recent jobs whose final results are exported to Prometheus.
const MAX_ENDED_JOBS: usize = 100;
/// Time in ms after which a job's Prometheus series is removed unless it is updated.
const STALE_SERIES_MS: u64 = 2_000;

/// Maximum number of job owners whose slot usage is exported to Prometheus.
const MAX_OWNERS: usize = 50;

/// Histogram buckets in seconds, from a fast sync to a stalled disk.
const WRITE_SECONDS: [f64; 12] = [
    0.000_5, 0.001, 0.002, 0.005, 0.01, 0.02, 0.05, 0.1, 0.2, 0.5, 1.0, 5.0,
];

/// All metrics of a coordinator, and the state behind its health endpoints.
pub(super) struct Metrics {
    registry: Registry,
    started: Instant,
    beat_ms: AtomicU64,
    observed_ms: AtomicU64,
    /// Address at which the metrics are served.
    http: OnceLock<SocketAddr>,
    /// Cached Prometheus scrape targets: expiry in ms, JSON list, and whether it lists workers.
    targets: Mutex<(u64, String, bool)>,
    /// In-memory history of the metrics that jobs report, such as training loss.
    pub(super) curves: Curves,
    not_ready: Mutex<Option<String>>,
    is_leader: IntGauge,
    is_read_only: IntGauge,
    term: IntGauge,
    applied: IntGauge,
    state_time: Gauge,
    jobs: IntGaugeVec,
    oldest_waits: IntGaugeVec,
    progress: GaugeVec,
    /// Label sets of the job progress gauge, with the time in ms at which each series is removed.
    shown: Mutex<BTreeMap<[String; 3], u64>>,
    workers: IntGauge,
    slots: IntGaugeVec,
    owner_slots: IntGaugeVec,
    /// Job owners that currently have a series in the per-owner slot usage gauge.
    owners: Mutex<BTreeSet<String>>,
    cache_entries: IntGauge,
    blobs_pending: IntGauge,
    blob_bytes_deleted: IntCounter,
    log_write_seconds: Histogram,
    log_sync_seconds: Histogram,
    snapshot_write_seconds: Histogram,
    commit_seconds: Histogram,
    log_bytes: IntGauge,
    free_bytes: IntGauge,
    raft_term: IntGauge,
    leader_changes: IntCounter,
    rejected: IntCounter,
    /// Time at which each not yet applied Raft entry was proposed, by proposal ID.
    proposals: Mutex<BTreeMap<u64, Instant>>,
    events: EventCounters,
}

impl Metrics {
    /// Creates and registers all Prometheus metrics of the coordinator.
    pub(super) fn new() -> prometheus::Result<Self> {
        let made = Registrar(Registry::new());
        made.0.register(Box::new(ProcessCollector::for_self()))?;
        made.gauges(
            "build_info",
            "Constant 1, labeled with the build version",
            "version",
        )?
        .with_label_values(&[build_id()])
        .set(1);
        let free_bytes = made.gauge(
            "disk_available_bytes",
            "Space available on the file system of the Raft log, or -1 until measured",
        )?;
        free_bytes.set(-1);
        Ok(Self {
            started: Instant::now(),
            beat_ms: AtomicU64::new(0),
            observed_ms: AtomicU64::new(0),
            http: OnceLock::new(),
            targets: Mutex::new((0, "[]".to_owned(), false)),
            curves: Curves::default(),
            not_ready: Mutex::new(Some("this coordinator is becoming the leader".to_owned())),
            is_leader: made.gauge(
                "is_leader",
                "Whether this coordinator is the Raft leader (1 or 0)",
            )?,
            is_read_only: made.gauge(
                "is_read_only",
                "Whether new jobs are rejected because the disk is full or failed (1 or 0)",
            )?,
            term: made.gauge(
                "leader_term",
                "Raft term in which this coordinator is the leader, or 0",
            )?,
            applied: made.gauge("applied_index", "Index of the last applied log entry")?,
            state_time: made.seconds(
                "replicated_time_seconds",
                "Clock of the replicated state machine, in Unix time",
            )?,
            jobs: made.gauges("jobs", "Jobs by state", "state")?,
            oldest_waits: made.gauges(
                "oldest_pending_job_reason",
                "1 for the reason why the oldest pending job has no slots, otherwise 0",
                "reason",
            )?,
            progress: made.register(GaugeVec::new(
                made.options(
                    "job_progress",
                    "Latest value of each metric that a job reports",
                ),
                &["job_id", "stage", "metric"],
            )?)?,
            shown: Mutex::default(),
            workers: made.gauge("workers_connected", "Workers connected to this coordinator")?,
            slots: made.gauges("slots", "Slots of connected workers by state", "state")?,
            owner_slots: made.gauges(
                "owner_slots",
                "Slots in use by job owner, for the 50 owners that use the most",
                "owner",
            )?,
            owners: Mutex::default(),
            cache_entries: made.gauge("cache_entries", "Results in the fitness cache")?,
            blobs_pending: made.gauge(
                "blobs_pending",
                "Blobs created by job drivers that are not yet in the blob store",
            )?,
            blob_bytes_deleted: made.counter(
                "blob_deleted_bytes_total",
                "Bytes of unreferenced blobs deleted by garbage collection",
            )?,
            log_write_seconds: made.histogram(
                "log_write_duration_seconds",
                "Latency of a Raft log transaction, including fsync",
            )?,
            log_sync_seconds: made.histogram(
                "log_fsync_duration_seconds",
                "Latency of one fsync of the Raft log file; a transaction needs several",
            )?,
            snapshot_write_seconds: made.histogram(
                "snapshot_write_duration_seconds",
                "Latency of writing a snapshot, including fsync",
            )?,
            commit_seconds: made.histogram(
                "commit_duration_seconds",
                "Latency from proposing a log entry to applying it, on the leader",
            )?,
            log_bytes: made.gauge("log_size_bytes", "Size of the Raft log file")?,
            free_bytes,
            raft_term: made.gauge("raft_term", "Current Raft term")?,
            leader_changes: made.counter("leader_changes_total", "Leader changes observed")?,
            rejected: made.counter(
                "peer_messages_rejected_total",
                "Messages from other coordinators that were rejected",
            )?,
            proposals: Mutex::default(),
            events: EventCounters::new(&made)?,
            registry: made.0,
        })
    }

    /// Records the address at which the metrics are served.
    pub(super) fn set_http_address(&self, address: SocketAddr) {
        // The address is set only once per process.
        let _ = self.http.set(address);
    }

    /// Updates the Prometheus counters and the jobs' metric histories for a cluster event.
    pub(super) fn event(&self, event: &EventKind) {
        self.events.count(event);
        self.curves.event(event);
    }

    /// Records the duration of a Raft log write.
    pub(super) fn log_write(&self, took: Duration) {
        self.log_write_seconds.observe(took.as_secs_f64());
    }

    /// Returns the histogram of the Raft log's fsync durations.
    pub(super) fn log_syncs(&self) -> Histogram {
        self.log_sync_seconds.clone()
    }

    /// Records the duration of a snapshot write.
    pub(super) fn snapshot_write(&self, took: Duration) {
        self.snapshot_write_seconds.observe(took.as_secs_f64());
    }

    /// Starts measuring the commit latency of a proposed Raft entry.
    pub(super) fn proposed(&self, token: u64) {
        let mut proposals = lock(&self.proposals);
        // Proposals from a lost term never complete, so evict the oldest.
        while proposals.len() >= 2 * crate::leader::MAX_IN_FLIGHT {
            proposals.pop_first();
        }
        proposals.insert(token, Instant::now());
    }

    /// Records the commit latency of a proposal that was applied.
    pub(super) fn committed(&self, token: u64) {
        let since = lock(&self.proposals).remove(&token);
        if let Some(since) = since {
            self.commit_seconds.observe(since.elapsed().as_secs_f64());
        }
    }

    /// Records the size of the Raft log file in bytes.
    pub(super) fn log_bytes(&self, bytes: u64) {
        self.log_bytes.set(bytes as i64);
    }

    /// Returns the last recorded size of the Raft log file in bytes.
    pub(super) fn log_size(&self) -> u64 {
        self.log_bytes.get() as u64
    }

    /// Counts the bytes of garbage-collected blobs.
    pub(super) fn blobs_deleted(&self, bytes: u64) {
        self.blob_bytes_deleted.inc_by(bytes);
    }

    /// Records the free bytes on the log's file system.
    pub(super) fn set_free_bytes(&self, bytes: u64) {
        self.free_bytes
            .set(i64::try_from(bytes).unwrap_or(i64::MAX));
    }

    /// Returns the free bytes on the log's file system, or `None` before the first check.
    pub(super) fn free_bytes(&self) -> Option<u64> {
        u64::try_from(self.free_bytes.get()).ok()
    }

    /// Records the current Raft term.
    pub(super) fn term(&self, term: u64) {
        self.raft_term.set(term as i64);
    }

    /// Counts a change of leader.
    pub(super) fn leader_changed(&self) {
        self.leader_changes.inc();
    }

    /// Counts a rejected Raft message from another coordinator.
    pub(super) fn rejected(&self) {
        self.rejected.inc();
    }

    fn now_ms(&self) -> u64 {
        u64::try_from(self.started.elapsed().as_millis()).unwrap_or(u64::MAX)
    }

    /// Updates the Prometheus gauges and health checks from the coordinator's current state.
    pub(super) fn observe(&self, leader: &CoordinatorCore, now: Now) {
        let now_ms = self.now_ms();
        self.beat_ms.store(now_ms, Ordering::Relaxed);
        let not_ready = match (leader.scheduler(), leader.read_only()) {
            (None, _) if leader.knows_leader() => None,
            (None, _) => Some("this coordinator is becoming the leader".to_owned()),
            (Some(_), Some(reason)) => Some(format!("the coordinator is read-only: {reason}")),
            (Some(_), None) => None,
        };
        *lock(&self.not_ready) = not_ready;
        if now_ms < self.observed_ms.load(Ordering::Relaxed) + OBSERVE_MS {
            return;
        }
        self.observed_ms.store(now_ms, Ordering::Relaxed);
        self.is_leader.set(i64::from(leader.scheduler().is_some()));
        self.is_read_only
            .set(i64::from(leader.read_only().is_some()));
        self.term.set(leader.term() as i64);
        let state = leader.state();
        self.applied.set(state.applied() as i64);
        self.state_time.set(state.time_ms() as f64 / 1e3);
        self.cache_entries.set(state.cache().len() as i64);
        self.blobs_pending.set(state.blobs().len() as i64);
        let (mut queued, mut running) = (0, 0);
        for (_, job, _) in state.active_jobs() {
            match job.started_ms {
                Some(_) => running += 1,
                None => queued += 1,
            }
        }
        let ended = state.jobs().len() as i64 - queued - running;
        for (state, count) in [
            ("queued", queued),
            ("running", running),
            ("completed", ended),
        ] {
            self.jobs.with_label_values(&[state]).set(count);
        }
        self.show_progress(leader, now_ms);
        self.show_workers(leader, now);
        self.list_targets(leader, now, now_ms);
    }

    /// Updates the gauges of workers, slots and why the oldest job waits; all are 0 on a follower.
    fn show_workers(&self, leader: &CoordinatorCore, now: Now) {
        let scheduler = leader.scheduler();
        let connected = || {
            let workers = scheduler.into_iter().flat_map(|all| all.workers());
            workers.filter(|(_, worker)| worker.connection.is_some())
        };
        self.workers.set(connected().count() as i64);
        let mut counts = [("idle", 0), ("items", 0), ("rank", 0), ("other", 0)];
        for slot in connected().flat_map(|(_, worker)| &worker.slots) {
            let position = match slot.state {
                SlotState::Idle => 0,
                SlotState::Lease(..) => 1,
                SlotState::Rank(_) => 2,
                _ => 3,
            };
            counts[position].1 += 1;
        }
        for (state, count) in counts {
            self.slots.with_label_values(&[state]).set(count);
        }
        self.show_owners(leader);
        let waits = scheduler.and_then(|scheduler| scheduler.oldest_waits(leader.state(), now));
        for reason in WAITS_FOR {
            let is_it = waits == Some(reason);
            self.oldest_waits
                .with_label_values(&[reason])
                .set(i64::from(is_it));
        }
    }

    fn show_owners(&self, leader: &CoordinatorCore) {
        let scheduler = leader.scheduler();
        let mut owners = scheduler.map_or_else(Vec::new, |all| all.owners(leader.state()));
        owners.sort_by_key(|view| Reverse(view.slots));
        owners.truncate(MAX_OWNERS);
        let mut shown = BTreeSet::new();
        for view in owners {
            let owner = view.owner.unwrap_or_else(|| OPERATORS.to_owned());
            let gauge = self.owner_slots.with_label_values(&[&owner]);
            gauge.set(view.slots.into());
            shown.insert(owner);
        }
        let mut before = lock(&self.owners);
        for gone in before.difference(&shown) {
            // Cannot fail: the label was set earlier.
            let _ = self.owner_slots.remove_label_values(&[gone]);
        }
        *before = shown;
    }

    fn list_targets(&self, leader: &CoordinatorCore, now: Now, now_ms: u64) {
        let mut listed = lock(&self.targets);
        let (until_ms, list, has_workers) = &mut *listed;
        let leads = leader.scheduler().is_some();
        // Keep listing the workers until there is a new leader; otherwise their alerts could not
        // fire.
        if *has_workers && !leads && !leader.knows_leader() {
            return;
        }
        if let Some(http) = self.http.get()
            && now_ms >= *until_ms
        {
            *list = targets(leader, *http, now.mono_ms);
            (*until_ms, *has_workers) = (now_ms + TARGETS_MS, leads);
        }
    }

    /// Updates the job progress gauges, which only the leader exports.
    fn show_progress(&self, leader: &CoordinatorCore, now_ms: u64) {
        let mut shown = lock(&self.shown);
        let Some(scheduler) = leader.scheduler() else {
            shown.clear();
            return self.progress.reset();
        };
        let mut show = |id: JobId, title: &str, value: &str, number: f64, stays_ms: u64| {
            let label = [id.to_string(), title.to_owned(), value.to_owned()];
            self.progress.with_label_values(&label).set(number);
            shown.insert(label, now_ms + stays_ms);
        };
        let state = leader.state();
        for (id, job, _) in state.active_jobs() {
            for (title, progress) in scheduler.job_progress(id, job) {
                let is_gang = job.progress.as_ref().is_none_or(|(own, _)| *own != title);
                if is_gang {
                    self.curves.add(id, &title, &progress);
                }
                for (value, number) in &progress.values {
                    show(id, &title, value, *number, ENDED_RETENTION_MS);
                }
                // These series expire with the job, so that a stalled job can be distinguished from
                // an ended one.
                show(id, &title, "done", progress.done as f64, STALE_SERIES_MS);
                show(id, &title, "total", progress.total as f64, STALE_SERIES_MS);
            }
            for (value, count) in [
                ("computed", job.evaluated),
                ("cache hits", job.cache_hits),
                ("retries", job.retries),
            ] {
                show(id, "evaluations", value, count as f64, ENDED_RETENTION_MS);
            }
        }
        for (id, job) in state.jobs().iter().rev().take(MAX_ENDED_JOBS) {
            let ended_ms = job.ended_ms.unwrap_or(0);
            if let Phase::Finished { metrics } = &job.phase
                && state.time_ms() < ended_ms + ENDED_RETENTION_MS
            {
                for (value, number) in metrics {
                    show(*id, "result", value, *number, STALE_SERIES_MS);
                }
            }
        }
        shown.retain(|label, until_ms| {
            let stays = now_ms < *until_ms;
            if !stays {
                // It fails only for labels that were never set.
                let _ = self.progress.remove_label_values(label);
            }
            stays
        });
    }
}

/// Locks a mutex, ignoring poisoning, which at worst leaves a stale value.
fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

impl Monitoring for Metrics {
    fn metrics(&self) -> String {
        TextEncoder::new()
            .encode_to_string(&self.registry.gather())
            .unwrap_or_else(|error| format!("# {error}\n"))
    }

    /// Liveness check: fails if the thread that runs the scheduler has stalled.
    fn health(&self) -> Result<(), String> {
        let silent_ms = self
            .now_ms()
            .saturating_sub(self.beat_ms.load(Ordering::Relaxed));
        if silent_ms <= STALL_TIMEOUT_MS {
            Ok(())
        } else {
            Err(format!(
                "the leader thread has been unresponsive for {silent_ms} ms"
            ))
        }
    }

    /// Checks that the coordinator is healthy and that writes can be accepted.
    fn readiness(&self) -> Result<(), String> {
        self.health()?;
        lock(&self.not_ready).clone().map_or(Ok(()), Err)
    }

    fn targets(&self) -> Option<String> {
        Some(lock(&self.targets).1.clone())
    }
}

/// Counters derived from cluster events.
struct EventCounters {
    leases_granted: IntCounter,
    items_granted: IntCounter,
    items_copied: IntCounter,
    items_retried: IntCounter,
    rosters_committed: IntCounter,
    rosters_broken: IntCounter,
    checkpoints: IntCounter,
    workers_lost: IntCounter,
    executors_exited: IntCounter,
    jobs_ended: IntCounterVec,
}

impl EventCounters {
    fn new(made: &Registrar) -> prometheus::Result<Self> {
        let jobs_ended = made.counters(
            "jobs_completed_total",
            "Jobs that reached a final status",
            "status",
        )?;
        // Initialize every series to 0; otherwise `increase()` misses its first event.
        for status in ["finished", "failed", "cancelled"] {
            jobs_ended.with_label_values(&[status]);
        }
        Ok(Self {
            jobs_ended,
            leases_granted: made.counter("leases_granted_total", "Leases granted to workers")?,
            items_granted: made
                .counter("items_dispatched_total", "Map items dispatched to workers")?,
            items_copied: made.counter(
                "items_speculated_total",
                "Map items dispatched again for speculative execution",
            )?,
            items_retried: made.counter(
                "item_retries_total",
                "Retries of map items that failed or were lost",
            )?,
            rosters_committed: made.counter(
                "gang_starts_total",
                "Gang starts and restarts, one for each committed roster",
            )?,
            rosters_broken: made.counter(
                "gang_interruptions_total",
                "Gangs interrupted by a lost rank, a failure or resizing",
            )?,
            checkpoints: made.counter("checkpoints_total", "Checkpoints committed by gangs")?,
            workers_lost: made.counter(
                "worker_disconnects_total",
                "Worker sessions that were closed or lost",
            )?,
            executors_exited: made.counter(
                "executor_exits_total",
                "Executor process exits reported by workers",
            )?,
        })
    }

    fn count(&self, event: &EventKind) {
        match event {
            EventKind::LeaseGranted {
                items,
                is_speculative,
                ..
            } => {
                self.leases_granted.inc();
                self.items_granted.inc_by(items.len() as u64);
                if *is_speculative {
                    self.items_copied.inc_by(items.len() as u64);
                }
            }
            EventKind::ItemsRetried { items, .. } => self.items_retried.inc_by(items.len() as u64),
            EventKind::RosterCommitted { .. } => self.rosters_committed.inc(),
            EventKind::RosterBroken { .. } => self.rosters_broken.inc(),
            EventKind::Checkpointed { .. } => self.checkpoints.inc(),
            EventKind::WorkerLost { .. } => self.workers_lost.inc(),
            EventKind::ExecutorExited { .. } => self.executors_exited.inc(),
            EventKind::JobFinished { .. } => self.jobs_ended.with_label_values(&["finished"]).inc(),
            EventKind::JobFailed { .. } => self.jobs_ended.with_label_values(&["failed"]).inc(),
            EventKind::JobCancelled { .. } => {
                self.jobs_ended.with_label_values(&["cancelled"]).inc()
            }
            _ => {}
        }
    }
}

/// Helper that creates and registers metrics.
struct Registrar(Registry);

impl Registrar {
    fn register<M: Collector + Clone + 'static>(&self, metric: M) -> prometheus::Result<M> {
        self.0.register(Box::new(metric.clone()))?;
        Ok(metric)
    }

    fn options(&self, name: &str, help: &str) -> Opts {
        Opts::new(format!("evoring_coordinator_{name}"), help)
    }

    fn gauge(&self, name: &str, help: &str) -> prometheus::Result<IntGauge> {
        self.register(IntGauge::with_opts(self.options(name, help))?)
    }

    fn seconds(&self, name: &str, help: &str) -> prometheus::Result<Gauge> {
        self.register(Gauge::with_opts(self.options(name, help))?)
    }

    fn gauges(&self, name: &str, help: &str, label: &str) -> prometheus::Result<IntGaugeVec> {
        self.register(IntGaugeVec::new(self.options(name, help), &[label])?)
    }

    fn counter(&self, name: &str, help: &str) -> prometheus::Result<IntCounter> {
        self.register(IntCounter::with_opts(self.options(name, help))?)
    }

    fn counters(&self, name: &str, help: &str, label: &str) -> prometheus::Result<IntCounterVec> {
        self.register(IntCounterVec::new(self.options(name, help), &[label])?)
    }

    fn histogram(&self, name: &str, help: &str) -> prometheus::Result<Histogram> {
        let options = HistogramOpts::from(self.options(name, help)).buckets(WRITE_SECONDS.to_vec());
        self.register(Histogram::with_opts(options)?)
    }
}
