//! Rate limit for warnings about rejected peer messages, so that one faulty peer cannot flood the
//! log.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

/// Minimum interval between warnings about the same peer.
const INTERVAL: Duration = Duration::from_secs(1);
/// Maximum number of peers with their own warning rate limit; further peers share one.
const MAX_PEERS: usize = evoring_protocol::limits::LISTED_MEMBERS;

/// Per-peer rate limiter for warnings.
#[derive(Debug, Default)]
pub(in super::super) struct WarningLimiter(BTreeMap<u64, LastWarning>);

#[derive(Debug)]
struct LastWarning {
    at: Instant,
    /// Number of warnings about this peer suppressed since the last one was logged.
    suppressed: u64,
}

impl WarningLimiter {
    /// Returns the number of suppressed warnings if one about peer `about` may be logged now,
    /// otherwise `None`.
    pub(in super::super) fn try_warn(&mut self, about: u64, now: Instant) -> Option<u64> {
        let is_known = self.0.contains_key(&about) || self.0.len() < MAX_PEERS;
        let about = if is_known { about } else { 0 };
        match self.0.get_mut(&about) {
            Some(said) if now.saturating_duration_since(said.at) < INTERVAL => {
                said.suppressed += 1;
                None
            }
            Some(said) => {
                said.at = now;
                Some(std::mem::take(&mut said.suppressed))
            }
            None => {
                self.0.insert(
                    about,
                    LastWarning {
                        at: now,
                        suppressed: 0,
                    },
                );
                Some(0)
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// At most one warning per peer and second is logged, with the number suppressed, and memory is
    /// bounded.
    #[test]
    fn one_warning_per_peer_and_second() {
        let mut complaints = WarningLimiter::default();
        let began = Instant::now();
        let mut at = |about, ms| complaints.try_warn(about, began + Duration::from_millis(ms));
        assert_eq!(at(2, 0), Some(0));
        assert_eq!(at(3, 1), Some(0));
        assert_eq!([at(2, 500), at(2, 999), at(3, 1_000)], [None; 3]);
        assert_eq!([at(2, 1_000), at(3, 1_001)], [Some(2), Some(1)]);
        assert_eq!(at(2, 2_000), Some(0));
        let others = 10..1_010;
        let said = others.filter(|&about| at(about, 3_000).is_some()).count();
        assert!(said <= MAX_PEERS);
        assert!(complaints.0.len() <= MAX_PEERS + 1);
    }
}
