//! How long a rank takes for its own part of a step: the time that is left without exchanges, as those are mostly
//! waiting for other ranks.

use evoring_runtime::process_group::{Lost, Place, ProcessGroup};
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Instant;

/// A gang whose exchanges are timed.
pub struct TimedGang {
    gang: Box<dyn ProcessGroup>,
    exchanged_ns: Arc<AtomicU64>,
}

/// What a rank's shards take.
#[derive(Debug)]
pub struct OwnTime {
    exchanged_ns: Arc<AtomicU64>,
    shards: u32,
    /// Time, exchanges and completed steps when it was asked for last.
    last: Option<(Instant, u64, u64)>,
}

impl TimedGang {
    /// The same gang, and what its rank takes.
    pub fn new(gang: Box<dyn ProcessGroup>) -> (Self, OwnTime) {
        let exchanged_ns = Arc::new(AtomicU64::new(0));
        let own_time = OwnTime {
            exchanged_ns: exchanged_ns.clone(),
            shards: gang.shards().len() as u32,
            last: None,
        };
        (Self { gang, exchanged_ns }, own_time)
    }
}

impl OwnTime {
    /// Since the last call: mean milliseconds of one shard in one step, and the part of the time that exchanges
    /// took, in percent; `done` steps are complete.
    pub fn of_steps(&mut self, done: u64) -> Option<(f64, f64)> {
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

/// Adds the time of an exchange when it is over, however it ends.
struct Exchange<'a>(&'a AtomicU64, Instant);

impl<'a> Exchange<'a> {
    fn begin(exchanged_ns: &'a AtomicU64) -> Self {
        Self(exchanged_ns, Instant::now())
    }
}

impl Drop for Exchange<'_> {
    fn drop(&mut self) {
        let spent_ns = self.1.elapsed().as_nanos() as u64;
        self.0.fetch_add(spent_ns, Ordering::Relaxed);
    }
}

impl ProcessGroup for TimedGang {
    fn rank(&self) -> u32 {
        self.gang.rank()
    }

    fn place(&self) -> Place {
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

    fn all_reduce(&mut self) -> Result<&[f32], Lost> {
        let _exchange = Exchange::begin(&self.exchanged_ns);
        self.gang.all_reduce()
    }

    fn gather(&mut self, own: &[Vec<f32>]) -> Result<Vec<Vec<f32>>, Lost> {
        let _exchange = Exchange::begin(&self.exchanged_ns);
        self.gang.gather(own)
    }

    fn broadcast(&mut self, from: u32, values: &mut [f32]) -> Result<(), Lost> {
        let _exchange = Exchange::begin(&self.exchanged_ns);
        self.gang.broadcast(from, values)
    }
}
