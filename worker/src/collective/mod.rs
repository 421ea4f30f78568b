//! Collective operations (all-reduce, all-gather, broadcast) between the ranks of a gang.
//!
//! Each of a job's `shards` micro-batches has its own buffer, and [`Collective::all_reduce`] sums
//! them in a fixed balanced tree ([`evoring_protocol::tree`]), so every world size gives
//! bit-identical results. [`shm`] is the backend for one host, even across agents; [`hosts`]
//! combines several hosts.
//!
//! - `COLLECTIVE-1` An all-reduce result depends only on the shards' values.
//! - `COLLECTIVE-2` Once one operation has failed on a rank, all later ones on it fail.
//! - `COLLECTIVE-3` When a rank exits, its unfinished operations fail on all others within a
//!   second, with [`CollectiveError::Aborted`]. Ranks connect only to the first rank, which
//!   notifies the rest: while it is suspended (not dead), another rank's exit is only detected
//!   by the timeout in [`shm::Settings`].

mod barrier;
pub mod hosts;
mod join;
mod layout;
mod mapping;
mod peer_monitor;
pub(crate) mod rendezvous;
pub mod shm;
#[cfg(test)]
mod tests;

use std::ops::Range;
use std::time::Duration;

/// Collective operations. All ranks of a gang must call them in the same order and with the same
/// lengths; a mismatch gives [`CollectiveError::Refused`].
pub trait Collective: Send {
    /// Returns this process's rank, in `0..world_size`.
    fn rank(&self) -> u32;

    /// Returns the number of ranks.
    fn world_size(&self) -> u32;

    /// Returns the micro-batch shards of this rank (see [`evoring_protocol::tree::shards_of`]).
    fn shards(&self) -> Range<u32>;

    /// Returns the input buffer of `shard`, one of [`Collective::shards`]. Its values persist until
    /// overwritten.
    ///
    /// # Panics
    /// Panics if the shard belongs to another rank.
    fn shard_buffer(&mut self, shard: u32) -> &mut [f32];

    /// Sums all shard buffers in the fixed tree order. Every rank gets a bit-identical result.
    fn all_reduce(&mut self) -> Result<&[f32], CollectiveError>;

    /// Gathers every rank's `own` values into `all`. Rank `r`'s values are at
    /// `all[r * own.len()..][..own.len()]`.
    fn all_gather(&mut self, own: &[f32], all: &mut [f32]) -> Result<(), CollectiveError>;

    /// Copies `values` from rank `root` to all ranks.
    fn broadcast(&mut self, root: u32, values: &mut [f32]) -> Result<(), CollectiveError>;

    /// Blocks until all ranks have reached this barrier.
    fn barrier(&mut self) -> Result<(), CollectiveError>;
}

/// An error from a collective operation or from joining a gang. Callers add the job and rank when
/// reporting it.
#[derive(Debug, thiserror::Error)]
pub enum CollectiveError {
    /// Another rank disconnected, or this rank was asked to stop.
    #[error("{reason}")]
    Aborted {
        /// Cause of the abort, naming the rank or host if known.
        reason: String,
    },
    /// Other ranks are alive but did not arrive in time.
    #[error("waited {} s for {what}", waited.as_secs())]
    TimedOut {
        /// Description of what the rank was waiting for, such as peers reaching a barrier.
        what: String,
        /// Time spent waiting for other ranks before the timeout.
        waited: Duration,
    },
    /// A system call failed.
    #[error("{what}: {source}")]
    Io {
        /// Description of the attempted operation.
        what: &'static str,
        /// Underlying I/O error.
        source: std::io::Error,
    },
    /// The ranks disagree about the gang or the operation, or the gang's parameters are invalid.
    #[error("{0}")]
    Refused(String),
}

impl CollectiveError {
    /// Returns whether restarting the gang may resolve this error.
    pub fn can_retry(&self) -> bool {
        !matches!(self, Self::Refused(_))
    }

    /// Returns a `map_err` closure for I/O errors during the operation `what`.
    fn io<E: Into<std::io::Error>>(what: &'static str) -> impl FnOnce(E) -> Self {
        move |source| Self::Io {
            what,
            source: source.into(),
        }
    }
}
