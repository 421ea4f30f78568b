//! A cross-process barrier, built from an arrival counter and a round number used as a futex.
//!
//! The last rank to arrive resets the counter, increments the round and wakes the others. Waiters
//! spin briefly and then sleep in the kernel: with more ranks than cores, spinning would steal CPU
//! time from the rank being waited for.

use super::CollectiveError;
use super::layout::{WORD_ABORT, WORD_ARRIVED, WORD_ROUND};
use super::mapping::Header;
use rustix::io::Errno;
use rustix::thread::futex;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

/// Spin iterations at a barrier before sleeping: about 5 µs, less than a sleep and wake-up cost.
const SPINS: u32 = 200;
/// Maximum sleep at a barrier between checks of the stop and abort flags. Wake-ups are immediate;
/// this bounds the reaction to a stop, or to an abort that races with going to sleep.
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// One rank's handle to the shared-memory barrier between the ranks of a host.
#[derive(Debug, Clone)]
pub struct Barrier {
    header: Arc<Header>,
    /// Global rank of the first rank on this host, for error messages.
    first_rank: u32,
    world_size: u32,
    timeout: Duration,
    stop: Arc<AtomicBool>,
}

impl Barrier {
    /// Creates a barrier whose waits fail after `timeout`, or as soon as `stop` is set.
    pub fn new(
        header: Arc<Header>,
        (first_rank, world_size): (u32, u32),
        timeout: Duration,
        stop: Arc<AtomicBool>,
    ) -> Self {
        Self {
            header,
            first_rank,
            world_size,
            timeout,
            stop,
        }
    }

    /// Waits until all ranks have arrived. Their earlier writes are then visible.
    pub fn wait(&self) -> Result<(), CollectiveError> {
        let (arrived, round) = (self.header.word(WORD_ARRIVED), self.header.word(WORD_ROUND));
        let current = round.load(Ordering::Acquire);
        // Check before arriving, too: a stopped rank must not complete the round for the others.
        self.check_aborted()?;
        if arrived.fetch_add(1, Ordering::AcqRel) + 1 == self.world_size {
            arrived.store(0, Ordering::Relaxed);
            round.store(current.wrapping_add(1), Ordering::Release);
            wake_all(&self.header);
            return Ok(());
        }
        for _ in 0..SPINS {
            if round.load(Ordering::Acquire) != current {
                return Ok(());
            }
            std::hint::spin_loop();
        }
        self.sleep(current)
    }

    fn sleep(&self, current: u32) -> Result<(), CollectiveError> {
        let round = self.header.word(WORD_ROUND);
        let begin = Instant::now();
        let slice = futex::Timespec {
            tv_sec: 0,
            tv_nsec: POLL_INTERVAL.subsec_nanos().into(),
        };
        loop {
            // Check the round first: a rank may exit right after passing the barrier, which must
            // not fail a completed round.
            if round.load(Ordering::Acquire) != current {
                return Ok(());
            }
            self.check_aborted()?;
            if begin.elapsed() >= self.timeout {
                let what = "the other ranks to reach a barrier".to_owned();
                return Err(CollectiveError::TimedOut {
                    what,
                    waited: begin.elapsed(),
                });
            }
            match futex::wait(round, futex::Flags::empty(), current, Some(&slice)) {
                Ok(()) | Err(Errno::AGAIN | Errno::TIMEDOUT | Errno::INTR) => {}
                Err(error) => return Err(CollectiveError::io("wait at a barrier")(error)),
            }
        }
    }

    /// Returns an error if this rank was asked to stop or another rank disconnected.
    pub fn check_aborted(&self) -> Result<(), CollectiveError> {
        let reason = match self.header.word(WORD_ABORT).load(Ordering::Acquire) {
            _ if self.stop.load(Ordering::Acquire) => "stop requested".to_owned(),
            0 => return Ok(()),
            gone => format!("rank {} disconnected", self.first_rank + gone - 1),
        };
        Err(CollectiveError::Aborted { reason })
    }
}

/// Aborts all ranks' collectives, recording rank `gone` as the cause unless one is already set.
pub fn abort(header: &Header, gone: u32) {
    let _ = header.word(WORD_ABORT).compare_exchange(
        0,
        gone.saturating_add(1),
        Ordering::AcqRel,
        Ordering::Relaxed,
    );
    wake_all(header);
}

fn wake_all(header: &Header) {
    // No `PRIVATE` flag, because the waiters are in other processes. Fails only for an invalid
    // address.
    let _ = futex::wake(
        header.word(WORD_ROUND),
        futex::Flags::empty(),
        i32::MAX as u32,
    );
}
