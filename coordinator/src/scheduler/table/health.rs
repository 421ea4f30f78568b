//! Workers that get nothing for a while: those where much fails, those that are slow, those that others do not reach.

use super::{Worker, Workers};
use evoring_protocol::WorkerId;
use std::net::SocketAddr;

/// After this many failures in a row, without one success, a worker is the likely cause: a full disk,
/// a data set that it does not have.
pub(in crate::scheduler) const FAILURES_IN_ROW: u32 = 8;
/// Its first quarantine; each next one is twice as long …
const QUARANTINE_MS: u64 = 1_000;
/// … up to this.
const LONGEST_QUARANTINE_MS: u64 = 60_000;
/// A worker whose items take so many times as long as for others is set aside …
const SLOW_WORKER: f64 = 3.0;
/// … once so many reports show it …
const PACE_REPORTS: u32 = 20;
/// … for so long, then twice as long after each further attempt …
const ASIDE_MS: u64 = 60_000;
/// … up to this.
const LONGEST_ASIDE_MS: u64 = 3_600_000;
/// For so long no training spans a worker that another one could not reach, for twice as long after each further
/// attempt: one costs a training five seconds …
const UNREACHED_MS: u64 = 10_000;
/// … up to this.
const LONGEST_UNREACHED_MS: u64 = 600_000;

/// How fast a worker is, beside others with the same items.
#[derive(Debug, Clone, Copy, PartialEq, Default)]
pub struct Pace {
    /// How many times as long items take here; the mean of those it had lately.
    pub times: f64,
    /// Reports that this is the mean of.
    seen: u32,
    /// How often it was set aside since it was fast.
    asides: u32,
    /// Until this monotonic time it gets nothing, because it is slow.
    pub aside_until_ms: Option<u64>,
}

impl Pace {
    /// Notes a report; gives for how long the worker is set aside now, if it is.
    pub(in crate::scheduler) fn took(&mut self, times: f64) -> Option<u64> {
        self.seen = (self.seen + 1).min(PACE_REPORTS);
        // One item that is long by itself says little.
        let times = times.min(2.0 * SLOW_WORKER);
        self.times += (times - self.times) / f64::from(self.seen);
        if self.seen < PACE_REPORTS {
            return None;
        }
        if self.times < SLOW_WORKER {
            self.asides = 0;
            return None;
        }
        self.seen = 0;
        self.asides += 1;
        Some((ASIDE_MS << (self.asides - 1).min(16)).min(LONGEST_ASIDE_MS))
    }
}

/// Attempts of other agents to reach a worker that failed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Unreached {
    /// Until this monotonic time its ranks train by themselves.
    pub until_ms: u64,
    /// How often that was so.
    pub times: u32,
}

/// What failed on a worker.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Failures {
    /// Failures since the last success.
    pub in_row: u32,
    /// Quarantines since the last success.
    pub quarantines: u32,
    /// Until this monotonic time it gets nothing.
    pub quarantined_until_ms: Option<u64>,
}

impl Workers {
    /// Something succeeded on a worker.
    pub(in crate::scheduler) fn succeeded(&mut self, name: &WorkerId) {
        if let Some(worker) = self.workers.get_mut(name) {
            worker.failures.in_row = 0;
            worker.failures.quarantines = 0;
        }
    }

    /// Something failed on a worker: after a few failures in a row it gets nothing for a while, after
    /// each further one for twice as long.
    pub(in crate::scheduler) fn failed(&mut self, name: &WorkerId, now_ms: u64) {
        let Some(worker) = self.workers.get_mut(name) else {
            return;
        };
        let failures = &mut worker.failures;
        failures.in_row += 1;
        if failures.in_row < FAILURES_IN_ROW || failures.quarantined_until_ms.is_some() {
            return;
        }
        let wait_ms = (QUARANTINE_MS << failures.quarantines.min(16)).min(LONGEST_QUARANTINE_MS);
        failures.quarantined_until_ms = Some(now_ms + wait_ms);
        failures.quarantines += 1;
        self.wait_until(now_ms + wait_ms);
        self.set_again(name);
    }

    /// Items took a worker so many times as long as usual. One that is much slower than its like is set aside, unless
    /// nobody else could do its work.
    pub(in crate::scheduler) fn took(&mut self, name: &WorkerId, times: f64, now_ms: u64) {
        let Some(worker) = self.workers.get_mut(name) else {
            return;
        };
        let Some(aside_ms) = worker.pace.took(times) else {
            return;
        };
        let class = worker.numerics.clone();
        let could = |(other, worker): (&WorkerId, &Worker)| {
            other != name && worker.numerics == class && worker.is_open()
        };
        let has_others = self.connected().any(could);
        if let Some(worker) = self.workers.get_mut(name).filter(|_| has_others) {
            worker.pace.aside_until_ms = Some(now_ms + aside_ms);
            let times = worker.pace.times;
            tracing::warn!(worker = %name, times, aside_ms, "a worker is much slower than its like: it gets nothing for a while");
            self.wait_until(now_ms + aside_ms);
            self.set_again(name);
        }
    }

    /// Ends quarantines whose time is over.
    pub(super) fn end_quarantines(&mut self, now_ms: u64) {
        let is_over = |worker: &&Worker| {
            let until_ms = [
                worker.failures.quarantined_until_ms,
                worker.pace.aside_until_ms,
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
                    &mut worker.pace.aside_until_ms,
                ] {
                    *until_ms = until_ms.filter(|until_ms| now_ms < *until_ms);
                }
            }
            self.set_again(&name);
        }
    }

    /// Notes that another agent does not reach the worker that listens at this address; gives its name, and for
    /// how long its ranks train by themselves.
    pub(in crate::scheduler) fn unreached(
        &mut self,
        address: SocketAddr,
        now_ms: u64,
    ) -> Option<(&WorkerId, u64)> {
        let mut workers = self.workers.iter_mut();
        let (name, worker) = workers.find(|(_, worker)| worker.listens == Some(address))?;
        let unreached = &mut worker.unreached;
        // Several agents may tell of one attempt.
        if unreached.until_ms <= now_ms {
            if now_ms - unreached.until_ms > LONGEST_UNREACHED_MS {
                // It was reached for long.
                unreached.times = 0;
            }
            let wait_ms = (UNREACHED_MS << unreached.times.min(16)).min(LONGEST_UNREACHED_MS);
            unreached.until_ms = now_ms + wait_ms;
            unreached.times += 1;
        }
        Some((name, unreached.until_ms - now_ms))
    }
}
