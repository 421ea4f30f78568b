//! Measurement of CPU time and peak arithmetic throughput.

use evoring_torch::prune::engine::lanes::{LANES, Lanes, ROWS, Windows, accumulate};
use std::time::Instant;

/// Stopwatch for this thread's CPU time. Falls back to wall-clock time if the kernel does not
/// report it.
pub struct Clock {
    begin: Instant,
    used: Option<u64>,
}

impl Clock {
    /// Starts the stopwatch.
    pub fn start() -> Self {
        Self {
            begin: Instant::now(),
            used: used(),
        }
    }

    /// Returns the milliseconds since the start.
    pub fn milliseconds(&self) -> f64 {
        match self.used.zip(used()) {
            Some((before, now)) => now.saturating_sub(before) as f64 / 1e6,
            None => self.begin.elapsed().as_secs_f64() * 1e3,
        }
    }
}

/// Returns this thread's CPU time in nanoseconds. Yielding first makes the kernel update the
/// counter.
fn used() -> Option<u64> {
    std::thread::yield_now();
    let text = std::fs::read_to_string("/proc/thread-self/schedstat").ok()?;
    text.split_whitespace().next()?.parse().ok()
}

/// Measures the peak fused multiply-adds per millisecond with all data in the L1 cache, as the best
/// of several runs.
pub fn multiplications_per_millisecond() -> f64 {
    let input = vec![Lanes([1.0; LANES]); 64];
    let offsets: Vec<u32> = (0..64).collect();
    let weights = vec![[0.5; ROWS]; 64];
    let mut sums = vec![Lanes::ZERO; ROWS];
    let windows = Windows {
        height: 1,
        width: 1,
        stride: 1,
    };
    let rounds = 20_000;
    let mut run = || {
        let clock = Clock::start();
        for _ in 0..rounds {
            accumulate(
                std::hint::black_box(&input),
                windows,
                &offsets,
                &weights,
                &[0.0; ROWS],
                &mut sums,
            );
        }
        f64::from(rounds) * (64 * ROWS * LANES) as f64 / clock.milliseconds()
    };
    (0..10).map(|_| run()).fold(0.0, f64::max)
}
