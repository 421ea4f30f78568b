//! Restart policy for crashed child processes.

use std::collections::VecDeque;
use std::time::Duration;

/// Number of crashes within [`WINDOW`] at which a child process is no longer restarted.
pub const MAX_CRASHES: usize = 5;
/// Sliding window over which crashes are counted.
pub const WINDOW: Duration = Duration::from_secs(60);
/// Backoff before each successive restart within [`WINDOW`].
const DELAYS: [Duration; MAX_CRASHES - 1] = [
    Duration::ZERO,
    Duration::from_millis(500),
    Duration::from_secs(1),
    Duration::from_secs(2),
];

/// Decision on whether to restart a crashed child process.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Verdict {
    /// Restart the child after this delay.
    Restart(Duration),
    /// Do not restart: there were too many crashes within [`WINDOW`].
    GiveUp,
}

/// Crash history of one child. The caller supplies the time, measured from any fixed instant.
#[derive(Debug, Default)]
pub struct RestartPolicy {
    deaths: VecDeque<Duration>,
}

impl RestartPolicy {
    /// Records a crash at `now` and decides whether to restart.
    pub fn on_death(&mut self, now: Duration) -> Verdict {
        while self
            .deaths
            .front()
            .is_some_and(|&death| now.saturating_sub(death) >= WINDOW)
        {
            self.deaths.pop_front();
        }
        self.deaths.push_back(now);
        DELAYS
            .get(self.deaths.len() - 1)
            .map_or(Verdict::GiveUp, |&wait| Verdict::Restart(wait))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    // The backoff grows as documented, and the fifth crash within a minute is final.
    #[test]
    fn fifth_death_in_a_minute_gives_up() {
        let mut policy = RestartPolicy::default();
        let verdicts: Vec<Verdict> = (0..5)
            .map(|second| policy.on_death(Duration::from_secs(second)))
            .collect();
        let waits = [0, 500, 1000, 2000].map(|wait| Verdict::Restart(Duration::from_millis(wait)));
        assert_eq!(verdicts[..4], waits);
        assert_eq!(verdicts[4], Verdict::GiveUp);
    }

    // A child that crashes only every 20 s is always restarted.
    #[test]
    fn rare_deaths_are_always_forgiven() {
        let mut policy = RestartPolicy::default();
        for death in 0..100 {
            let verdict = policy.on_death(Duration::from_secs(20 * death));
            assert_ne!(verdict, Verdict::GiveUp, "death {death}");
        }
    }
}
