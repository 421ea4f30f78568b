//! Worker health: temporarily stops scheduling on workers that fail repeatedly, straggle, or are
//! unreachable from their peers.

use super::{Worker, WorkerTable};
use evoring_protocol::WorkerId;
use std::net::SocketAddr;

/// Number of consecutive failures after which the worker itself is suspected, for example of a full
/// disk or a missing dataset.
pub(in crate::scheduler) const MAX_CONSECUTIVE_FAILURES: u32 = 8;
/// Time for which a repeatedly failing worker first gets no work; doubles with each repeat.
const QUARANTINE_MS: u64 = 1_000;
/// Maximum time for which a repeatedly failing worker gets no work.
const MAX_QUARANTINE_MS: u64 = 60_000;
/// A worker is a straggler if its items take this multiple of the usual duration.
const STRAGGLER_FACTOR: f64 = 3.0;
/// Number of timing samples needed before a worker can be classified as a straggler.
const MIN_SAMPLES: u32 = 20;
/// Time for which a slow worker first gets no work; doubles with each repeat.
const PAUSE_MS: u64 = 60_000;
/// Maximum time for which a slow worker gets no work.
const MAX_PAUSE_MS: u64 = 3_600_000;
/// Time for which an unreachable worker is left out of multi-host gangs; doubles with each further
/// failure, because every attempt stalls a gang for five seconds.
const UNREACHABLE_MS: u64 = 10_000;
/// Maximum time for which an unreachable worker is left out of multi-host gangs.
const MAX_UNREACHABLE_MS: u64 = 600_000;

/// A worker's speed relative to other workers that run the same kind of items.
#[derive(Debug, Clone, Copy, PartialEq, Default)]
pub struct Slowdown {
    /// Moving average of the item duration on this worker divided by the usual duration.
    pub factor: f64,
    /// Number of timing samples in the worker's average slowdown.
    samples: u32,
    /// Number of times the worker was paused as a straggler since it last ran at normal speed.
    pauses: u32,
    /// Monotonic time until which scheduling is paused because the worker is a straggler.
    pub paused_until_ms: Option<u64>,
}

impl Slowdown {
    /// Adds a sample of a worker's slowdown; returns how long to pause it if it is a straggler.
    pub(in crate::scheduler) fn record(&mut self, factor: f64) -> Option<u64> {
        self.samples = (self.samples + 1).min(MIN_SAMPLES);
        // Clip the sample, so that a single long item has limited weight.
        let factor = factor.min(2.0 * STRAGGLER_FACTOR);
        self.factor += (factor - self.factor) / f64::from(self.samples);
        if self.samples < MIN_SAMPLES {
            return None;
        }
        if self.factor < STRAGGLER_FACTOR {
            self.pauses = 0;
            return None;
        }
        self.samples = 0;
        self.pauses += 1;
        Some((PAUSE_MS << (self.pauses - 1).min(16)).min(MAX_PAUSE_MS))
    }
}

/// Failed attempts of other agents to connect to a worker.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Unreachable {
    /// Monotonic time until which the worker is left out of multi-host gangs.
    pub until_ms: u64,
    /// Number of recent failed attempts by other workers to connect to this one.
    pub count: u32,
}

/// Failure counters and quarantine state of a worker.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Failures {
    /// Number of work failures on the worker since its last success.
    pub consecutive: u32,
    /// Number of times the worker was quarantined (given no work) since its last success.
    pub quarantines: u32,
    /// Monotonic time until which the worker gets no work because of repeated failures.
    pub quarantined_until_ms: Option<u64>,
}

impl WorkerTable {
    /// Resets a worker's failure counters.
    pub(in crate::scheduler) fn record_success(&mut self, name: &WorkerId) {
        if let Some(worker) = self.workers.get_mut(name) {
            worker.failures.consecutive = 0;
            worker.failures.quarantines = 0;
        }
    }

    /// Counts a failure, and quarantines the worker after too many consecutive ones.
    pub(in crate::scheduler) fn record_failure(&mut self, name: &WorkerId, now_ms: u64) {
        let Some(worker) = self.workers.get_mut(name) else {
            return;
        };
        let failures = &mut worker.failures;
        failures.consecutive += 1;
        if failures.consecutive < MAX_CONSECUTIVE_FAILURES
            || failures.quarantined_until_ms.is_some()
        {
            return;
        }
        let wait_ms = (QUARANTINE_MS << failures.quarantines.min(16)).min(MAX_QUARANTINE_MS);
        failures.quarantined_until_ms = Some(now_ms + wait_ms);
        failures.quarantines += 1;
        self.schedule_timer(now_ms + wait_ms);
        self.reindex(name);
    }

    /// Records that items took `factor` times their usual duration on a worker. Pauses a straggler,
    /// unless no other worker of its numerics class is available.
    pub(in crate::scheduler) fn record_slowdown(
        &mut self,
        name: &WorkerId,
        factor: f64,
        now_ms: u64,
    ) {
        let Some(worker) = self.workers.get_mut(name) else {
            return;
        };
        let Some(pause_ms) = worker.slowdown.record(factor) else {
            return;
        };
        let class = worker.numerics.clone();
        let is_alternative = |(other, worker): (&WorkerId, &Worker)| {
            other != name && worker.numerics == class && worker.is_schedulable()
        };
        let has_others = self.connected().any(is_alternative);
        if let Some(worker) = self.workers.get_mut(name).filter(|_| has_others) {
            worker.slowdown.paused_until_ms = Some(now_ms + pause_ms);
            let factor = worker.slowdown.factor;
            tracing::warn!(worker = %name, slowdown = factor, pause_ms, "straggler detected; scheduling paused");
            self.schedule_timer(now_ms + pause_ms);
            self.reindex(name);
        }
    }

    /// Resumes scheduling on workers whose quarantine or straggler pause has expired.
    pub(super) fn end_quarantines(&mut self, now_ms: u64) {
        let is_over = |worker: &&Worker| {
            let until_ms = [
                worker.failures.quarantined_until_ms,
                worker.slowdown.paused_until_ms,
            ];
            until_ms
                .into_iter()
                .flatten()
                .any(|until_ms| now_ms >= until_ms)
        };
        let over: Vec<WorkerId> = self
            .workers
            .iter()
            .filter(|(_, worker)| is_over(worker))
            .map(|(name, _)| name.clone())
            .collect();
        for name in over {
            if let Some(worker) = self.workers.get_mut(&name) {
                for until_ms in [
                    &mut worker.failures.quarantined_until_ms,
                    &mut worker.slowdown.paused_until_ms,
                ] {
                    *until_ms = until_ms.filter(|until_ms| now_ms < *until_ms);
                }
            }
            self.reindex(&name);
        }
    }

    /// Records that a peer could not connect to `address`. Returns the worker at that address and
    /// the time for which it is left out of multi-host gangs.
    pub(in crate::scheduler) fn record_unreachable(
        &mut self,
        address: SocketAddr,
        now_ms: u64,
    ) -> Option<(&WorkerId, u64)> {
        let mut workers = self.workers.iter_mut();
        let (name, worker) = workers.find(|(_, worker)| worker.peer_address == Some(address))?;
        let unreachable = &mut worker.unreachable;
        // Several agents may report the same attempt.
        if unreachable.until_ms <= now_ms {
            if now_ms - unreachable.until_ms > MAX_UNREACHABLE_MS {
                // The previous failure is long past, so reset the backoff.
                unreachable.count = 0;
            }
            let wait_ms = (UNREACHABLE_MS << unreachable.count.min(16)).min(MAX_UNREACHABLE_MS);
            unreachable.until_ms = now_ms + wait_ms;
            unreachable.count += 1;
        }
        Some((name, unreachable.until_ms - now_ms))
    }
}
