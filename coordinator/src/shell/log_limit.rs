//! Rate limit for log lines that remote peers can trigger, so that they cannot fill the disk.

use std::sync::{Mutex, PoisonError};
use std::time::{Duration, Instant};

/// Maximum number of log lines of one rate-limited kind per [`INTERVAL`].
const MAX_LINES: u64 = 20;
const INTERVAL: Duration = Duration::from_secs(10);

/// Rate limiter for one kind of log line.
#[derive(Debug)]
pub(super) struct LogLimit(Mutex<(Option<Instant>, u64)>);

impl LogLimit {
    pub(super) const fn new() -> Self {
        Self(Mutex::new((None, 0)))
    }

    /// Applies the log rate limit: returns `None` to suppress a line, or else the number of lines
    /// suppressed since the last one logged.
    pub(super) fn enter(&self) -> Option<u64> {
        self.enter_at(Instant::now())
    }

    fn enter_at(&self, now: Instant) -> Option<u64> {
        let mut counted = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let (began, lines) = &mut *counted;
        let is_over = began.is_none_or(|began| now.duration_since(began) >= INTERVAL);
        if is_over {
            let suppressed = lines.saturating_sub(MAX_LINES);
            (*began, *lines) = (Some(now), 1);
            return Some(suppressed);
        }
        *lines += 1;
        (*lines <= MAX_LINES).then_some(0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A flood logs a bounded number of lines per interval, and the first one reports how many were
    /// suppressed.
    #[test]
    fn floods_are_counted() {
        let limit = LogLimit::new();
        let began = Instant::now();
        let lines = |at| {
            let lines = (0..1_000).filter_map(|_| limit.enter_at(at));
            lines.collect::<Vec<u64>>()
        };
        assert_eq!(lines(began), [0; MAX_LINES as usize]);
        let next = lines(began + INTERVAL);
        assert_eq!(
            (next.len() as u64, next[0], next[1]),
            (MAX_LINES, 1_000 - MAX_LINES, 0)
        );
    }
}
