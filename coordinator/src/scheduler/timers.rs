//! Timing: heartbeats, ticks, retry backoff, and the grace period after a leader change.

use evoring_protocol::worker::{CONNECT_ROUND_MS, RECONNECT_MS};

/// Interval between an agent's heartbeats.
pub const HEARTBEAT_MS: u64 = 500;
/// Heartbeat timeout: a worker that sends nothing for this long is considered lost.
pub const LOST_MS: u64 = 2_000;
/// Time that known workers have to reconnect to a new leader before their work is reassigned.
///
/// Covers a round of connection attempts that started too early, the pause after it, and one second
/// for the next round.
pub const GRACE_MS: u64 = CONNECT_ROUND_MS + RECONNECT_MS + 1_000;
/// Interval at which the scheduler expects [`Event::Tick`](super::Event::Tick).
pub const TICK_MS: u64 = 50;
/// Gap between scheduler ticks above which the coordinator process counts as stalled.
const STALL_MS: u64 = HEARTBEAT_MS;
/// Base delay of the exponential backoff before a failed item or gang is retried.
const BACKOFF_MS: u64 = 100;

/// Returns the delay before retrying work that has failed `failures` times (`SCHED-7`).
pub(super) fn backoff_ms(failures: u32) -> u64 {
    BACKOFF_MS << failures.min(16)
}

/// Times a new leader's wait for workers to reconnect, and the scheduler's periodic work.
#[derive(Debug)]
pub(super) struct Timers {
    /// Deadline for workers to reconnect to the new leader; `None` once the wait is over.
    grace_until_ms: Option<u64>,
    last_tick_ms: u64,
    last_sweep_ms: u64,
}

impl Timers {
    pub fn new(now_ms: u64) -> Self {
        Self {
            grace_until_ms: Some(now_ms + GRACE_MS),
            last_tick_ms: now_ms,
            last_sweep_ms: 0,
        }
    }

    pub fn is_in_grace(&self) -> bool {
        self.grace_until_ms.is_some()
    }

    /// Ends a new leader's wait for workers if it has expired or all have reconnected. Returns
    /// `true` only on the call that ends it.
    pub fn end_grace(&mut self, now_ms: u64, all_reconnected: impl FnOnce() -> bool) -> bool {
        let is_over = |until_ms: &mut u64| now_ms >= *until_ms || all_reconnected();
        self.grace_until_ms.take_if(is_over).is_some()
    }

    /// Records a tick and returns whether this process was stalled since the previous one.
    pub fn tick_after_stall(&mut self, now_ms: u64) -> bool {
        let previous_ms = std::mem::replace(&mut self.last_tick_ms, now_ms);
        now_ms.saturating_sub(previous_ms) > STALL_MS
    }

    /// Returns whether the periodic timeout check of all workers and leases is due, and if so
    /// resets its timer. Extra ticks for gang placement do not trigger it.
    pub fn begin_sweep(&mut self, now_ms: u64) -> bool {
        let is_due = now_ms >= self.last_sweep_ms + TICK_MS;
        if is_due {
            self.last_sweep_ms = now_ms;
        }
        is_due
    }
}
