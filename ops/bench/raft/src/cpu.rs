//! CPU time of processes, read from `/proc`.

use std::time::Duration;

/// Clock ticks per second in `/proc/PID/stat`; fixed on Linux.
const TICKS: u64 = 100;

/// Stopwatch for the total CPU time of a set of processes.
#[derive(Debug)]
pub struct Clock {
    processes: Vec<u32>,
    before: u64,
}

impl Clock {
    /// Starts measuring the given PIDs.
    pub fn start(processes: &[u32]) -> Self {
        Self {
            processes: processes.to_vec(),
            before: sum(processes),
        }
    }

    /// Returns the CPU time used since the start by the processes that are still alive.
    pub fn used(&self) -> Duration {
        Duration::from_millis(sum(&self.processes).saturating_sub(self.before) * 1000 / TICKS)
    }
}

fn sum(processes: &[u32]) -> u64 {
    processes.iter().filter_map(|&process| ticks(process)).sum()
}

/// Returns user plus system time (fields 14 and 15) in ticks. The second field is a name that may
/// contain any character.
fn ticks(process: u32) -> Option<u64> {
    let text = std::fs::read_to_string(format!("/proc/{process}/stat")).ok()?;
    let mut fields = text.rsplit_once(')')?.1.split_whitespace().skip(11);
    let user: u64 = fields.next()?.parse().ok()?;
    let system: u64 = fields.next()?.parse().ok()?;
    Some(user + system)
}

/// Returns whether a process is alive; a zombie is not.
pub fn lives(process: u32) -> bool {
    std::fs::read_to_string(format!("/proc/{process}/stat")).is_ok_and(|text| {
        text.rsplit_once(')')
            .is_some_and(|(_, rest)| !matches!(rest.trim_start().chars().next(), Some('Z' | 'X')))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    // This process's CPU time is counted, and a nonexistent process is not alive.
    #[test]
    fn own_time_counts() {
        let own = std::process::id();
        let clock = Clock::start(&[own]);
        while clock.used().is_zero() {
            std::hint::black_box((0..100_000_u64).sum::<u64>());
        }
        assert!(lives(own));
        assert!(!lives(u32::MAX));
    }
}
