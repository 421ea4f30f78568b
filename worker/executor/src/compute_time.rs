//! Measures a rank's compute time per step. Communication time is excluded, since it is mostly
//! spent waiting for other ranks.

use evoring_runtime::process_group::{ProcessGroup, ProcessGroupError, RankTopology};
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Instant;

/// A process group wrapper that measures the time spent in collective operations.
pub struct TimedGang {
    gang: Box<dyn ProcessGroup>,
    exchanged_ns: Arc<AtomicU64>,
}

/// Measures the time that a training rank spends computing, excluding communication.
#[derive(Debug)]
pub struct ComputeTimer {
    exchanged_ns: Arc<AtomicU64>,
    shards: u32,
    /// Timestamp, total communication time (ns) and completed steps at the previous measurement.
    last: Option<(Instant, u64, u64)>,
}

impl TimedGang {
    /// Wraps a process group to time its collectives; also returns the rank's compute timer.
    pub fn new(gang: Box<dyn ProcessGroup>) -> (Self, ComputeTimer) {
        let exchanged_ns = Arc::new(AtomicU64::new(0));
        let own_time = ComputeTimer {
            exchanged_ns: exchanged_ns.clone(),
            shards: gang.shards().len() as u32,
            last: None,
        };
        (Self { gang, exchanged_ns }, own_time)
    }
}

impl ComputeTimer {
    /// Returns the mean compute time per shard and step (ms) and the share of communication time
    /// (percent) since the last call. `done` is the number of completed steps.
    pub fn measure(&mut self, done: u64) -> Option<(f64, f64)> {
        let (now, exchanged_ns) = (Instant::now(), self.exchanged_ns.load(Ordering::Relaxed));
        let (since, before_ns, step) = self.last.replace((now, exchanged_ns, done))?;
        let parts = done.checked_sub(step)? * u64::from(self.shards);
        let all_ns = now.duration_since(since).as_nanos() as u64;
        let exchanged_ns = (exchanged_ns - before_ns).min(all_ns);
        let shard_ms = (all_ns - exchanged_ns) as f64 / 1e6 / parts as f64;
        let exchanged = 100.0 * exchanged_ns as f64 / all_ns as f64;
        (parts > 0 && all_ns > 0).then_some((shard_ms, exchanged))
    }
}

/// Guard that adds the duration of a collective operation to a counter when dropped.
struct CommunicationTimer<'a>(&'a AtomicU64, Instant);

impl<'a> CommunicationTimer<'a> {
    fn begin(exchanged_ns: &'a AtomicU64) -> Self {
        Self(exchanged_ns, Instant::now())
    }
}

impl Drop for CommunicationTimer<'_> {
    fn drop(&mut self) {
        let spent_ns = self.1.elapsed().as_nanos() as u64;
        self.0.fetch_add(spent_ns, Ordering::Relaxed);
    }
}

impl ProcessGroup for TimedGang {
    fn rank(&self) -> u32 {
        self.gang.rank()
    }

    fn place(&self) -> RankTopology {
        self.gang.place()
    }

    fn shards(&self) -> Range<u32> {
        self.gang.shards()
    }

    fn shard_count(&self) -> u32 {
        self.gang.shard_count()
    }

    fn shard_buffer(&mut self, shard: u32) -> &mut [f32] {
        self.gang.shard_buffer(shard)
    }

    fn all_reduce(&mut self) -> Result<&[f32], ProcessGroupError> {
        let _exchange = CommunicationTimer::begin(&self.exchanged_ns);
        self.gang.all_reduce()
    }

    fn gather(&mut self, own: &[Vec<f32>]) -> Result<Vec<Vec<f32>>, ProcessGroupError> {
        let _exchange = CommunicationTimer::begin(&self.exchanged_ns);
        self.gang.gather(own)
    }

    fn broadcast(&mut self, from: u32, values: &mut [f32]) -> Result<(), ProcessGroupError> {
        let _exchange = CommunicationTimer::begin(&self.exchanged_ns);
        self.gang.broadcast(from, values)
    }
}
