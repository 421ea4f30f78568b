//! Collective operations between the ranks of a gang. The executor provides the shared-memory
//! backend.

use crate::KernelError;
use evoring_jobs_api::payload::{decode, encode};
use evoring_protocol::Digest;
use evoring_protocol::tree::tree_sum;
use serde::Serialize;
use serde::de::DeserializeOwned;
use std::net::IpAddr;
use std::ops::Range;

pub use crate::error::ProcessGroupError;

/// Layout of a gang's all-reduce buffers.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct BufferLayout {
    /// Number of micro-batches per step, a power of two. Determines the reduction order.
    pub shards: u32,
    /// Number of `f32` values per shard in the task's largest all-reduce.
    pub values: usize,
}

/// Position of a rank in the gang's host topology, for programs that set up their own
/// communication.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct RankTopology {
    /// Index of this rank's host.
    pub host: u32,
    /// Number of hosts.
    pub hosts: u32,
    /// Index of this rank among the ranks on its host.
    pub local_rank: u32,
    /// Number of ranks on this host.
    pub local_ranks: u32,
    /// Address of rank 0's host; `None` in a single-host gang.
    pub first: Option<IpAddr>,
    /// Address of some other host in the gang; `None` in a single-host gang.
    pub other: Option<IpAddr>,
}

impl Default for RankTopology {
    /// Returns the topology of a single rank on a single host.
    fn default() -> Self {
        Self {
            host: 0,
            hosts: 1,
            local_rank: 0,
            local_ranks: 1,
            first: None,
            other: None,
        }
    }
}

/// A rank's handle for collective operations. All ranks must call the same operations in the same
/// order. Results depend only on the shards, never on the world size.
pub trait ProcessGroup {
    /// Returns this process's rank. Rank 0 writes files.
    fn rank(&self) -> u32;

    /// Returns this rank's position in the host topology.
    fn place(&self) -> RankTopology {
        RankTopology::default()
    }

    /// Returns the shards (micro-batches of each step) that this rank computes.
    fn shards(&self) -> Range<u32>;

    /// Returns the total number of shards across all ranks.
    fn shard_count(&self) -> u32;

    /// Returns the all-reduce input buffer of `shard`, which must be in [`ProcessGroup::shards`].
    fn shard_buffer(&mut self, shard: u32) -> &mut [f32];

    /// Sums the buffers of all shards with a fixed reduction tree.
    ///
    /// # Errors
    /// Returns an error if a peer was lost.
    fn all_reduce(&mut self) -> Result<&[f32], ProcessGroupError>;

    /// All-gathers variable-length values from every shard, in shard order. `own` holds the values
    /// of this rank's shards.
    ///
    /// # Errors
    /// Returns an error if a peer was lost.
    fn gather(&mut self, own: &[Vec<f32>]) -> Result<Vec<Vec<f32>>, ProcessGroupError>;

    /// Broadcasts `values` from rank `from`. The length must be equal on all ranks.
    ///
    /// # Errors
    /// Returns an error if a peer was lost.
    fn broadcast(&mut self, from: u32, values: &mut [f32]) -> Result<(), ProcessGroupError>;
}

/// Rows that a gang processes between two all-gathers; bounds how long ranks wait for each other.
const ROWS_PER_ROUND: usize = 1 << 10;

/// Returns the rows assigned to `shard` in an even, contiguous partition.
pub fn rows_of(shard: u32, shards: u32, rows: usize) -> Range<usize> {
    let start = |shard: u32| rows * shard as usize / shards as usize;
    start(shard)..start(shard + 1)
}

/// Splits `rows` across the gang's shards, computes each part with `make`, and all-gathers the
/// values in row order.
///
/// # Errors
/// Returns an error if `make` fails or a peer was lost.
pub fn by_shard(
    rows: usize,
    gang: &mut dyn ProcessGroup,
    mut make: impl FnMut(Range<usize>) -> Result<Vec<f32>, KernelError>,
) -> Result<Vec<f32>, KernelError> {
    let (shards, mut all) = (gang.shard_count(), Vec::new());
    for start in (0..rows).step_by(ROWS_PER_ROUND) {
        let length = ROWS_PER_ROUND.min(rows - start);
        let part = |shard| {
            let own = rows_of(shard, shards, length);
            make(start + own.start..start + own.end)
        };
        let own: Vec<Vec<f32>> = gang.shards().map(part).collect::<Result<_, _>>()?;
        let gathered = gang
            .gather(&own)
            .map_err(|lost| KernelError::lost(0, lost))?;
        all.extend(gathered.into_iter().flatten());
    }
    Ok(all)
}

/// Like [`by_shard`], splits `rows` across ranks and all-gathers the results, of any serde type.
///
/// # Errors
/// Returns an error if `make` fails or a peer was lost.
pub fn values_by_shard<T: Serialize + DeserializeOwned>(
    rows: usize,
    gang: &mut dyn ProcessGroup,
    mut make: impl FnMut(Range<usize>) -> Result<Vec<T>, KernelError>,
) -> Result<Vec<T>, KernelError> {
    // Bytes are sent length-prefixed and bit-cast to `f32`.
    let word = |bytes: &[u8]| {
        let mut word = [0; 4];
        word[..bytes.len()].copy_from_slice(bytes);
        f32::from_bits(u32::from_le_bytes(word))
    };
    let shards = gang.shard_count();
    let part = |shard| {
        let bytes = encode(&make(rows_of(shard, shards, rows))?);
        let length = f32::from_bits(bytes.len() as u32);
        Ok(std::iter::once(length)
            .chain(bytes.chunks(4).map(word))
            .collect())
    };
    let own: Vec<Vec<f32>> = gang
        .shards()
        .map(part)
        .collect::<Result<_, KernelError>>()?;
    let gathered = gang
        .gather(&own)
        .map_err(|lost| KernelError::lost(0, lost))?;
    let mut all = Vec::new();
    for words in gathered {
        let words: Vec<u32> = words.into_iter().map(f32::to_bits).collect();
        let (length, words) = words.split_first().unwrap_or((&0, &[]));
        let bytes = words.iter().flat_map(|word| word.to_le_bytes());
        let bytes: Vec<u8> = bytes.take(*length as usize).collect();
        all.extend(decode::<Vec<T>>(&bytes)?);
    }
    Ok(all)
}

/// Verifies that all ranks see the same files by comparing their digests.
///
/// # Errors
/// Returns an error if the digests differ or a peer was lost.
pub fn check_equal(own: Digest, gang: &mut dyn ProcessGroup) -> Result<(), KernelError> {
    let words = own.0.chunks_exact(4);
    let words =
        words.map(|word| f32::from_bits(u32::from_le_bytes([word[0], word[1], word[2], word[3]])));
    let words: Vec<f32> = words.collect();
    let all = gang.gather(&vec![words.clone(); gang.shards().len()]);
    let is_other = |part: &Vec<f32>| {
        let mut pairs = part.iter().zip(&words);
        pairs.any(|(a, b)| a.to_bits() != b.to_bits())
    };
    let all = all.map_err(|lost| KernelError::lost(0, lost))?;
    if !all.iter().any(is_other) {
        return Ok(());
    }
    let message = "the workers of this gang found different files for this job: give every worker identical files, and do not modify them while the job runs";
    Err(KernelError::InvalidArgument(message.to_owned()))
}

/// A process group of one rank that computes every shard; the reference implementation.
#[derive(Debug)]
pub struct SingleProcess {
    parts: Vec<Vec<f32>>,
    sum: Vec<f32>,
}

impl SingleProcess {
    /// Creates a single-rank process group with `shards` buffers of `values` floats each.
    pub fn new(shards: u32, values: usize) -> Self {
        Self {
            parts: vec![vec![0.0; values]; shards as usize],
            sum: vec![0.0; values],
        }
    }
}

impl ProcessGroup for SingleProcess {
    fn rank(&self) -> u32 {
        0
    }

    fn shards(&self) -> Range<u32> {
        0..self.shard_count()
    }

    fn shard_count(&self) -> u32 {
        self.parts.len() as u32
    }

    fn shard_buffer(&mut self, shard: u32) -> &mut [f32] {
        &mut self.parts[shard as usize]
    }

    fn all_reduce(&mut self) -> Result<&[f32], ProcessGroupError> {
        let parts: Vec<&[f32]> = self.parts.iter().map(Vec::as_slice).collect();
        let length = self.sum.len();
        tree_sum(&parts, 0..length, &mut self.sum);
        Ok(&self.sum)
    }

    fn gather(&mut self, own: &[Vec<f32>]) -> Result<Vec<Vec<f32>>, ProcessGroupError> {
        Ok(own.to_vec())
    }

    fn broadcast(&mut self, _: u32, _: &mut [f32]) -> Result<(), ProcessGroupError> {
        Ok(())
    }
}

/// A process group whose ranks are threads, for tests and for benchmarks without a cluster.
pub mod threads {
    use super::{BufferLayout, ProcessGroup, ProcessGroupError};
    use evoring_protocol::tree::{shards_of, tree_sum};
    use std::ops::Range;
    use std::sync::{Barrier, Mutex, MutexGuard, PoisonError};

    /// State shared by all rank threads.
    struct Shared {
        barrier: Barrier,
        shards: Mutex<Vec<Vec<f32>>>,
    }

    impl Shared {
        fn lock(&self) -> MutexGuard<'_, Vec<Vec<f32>>> {
            self.shards.lock().unwrap_or_else(PoisonError::into_inner)
        }
    }

    struct Rank<'a> {
        rank: u32,
        own: Range<u32>,
        count: u32,
        parts: Vec<Vec<f32>>,
        sum: Vec<f32>,
        shared: &'a Shared,
    }

    /// Runs `work` on one thread per rank and returns the results in rank order.
    pub fn run<T: Send>(
        world_size: u32,
        exchange: BufferLayout,
        work: impl Fn(&mut dyn ProcessGroup) -> T + Sync,
    ) -> Vec<T> {
        let BufferLayout { shards, values } = exchange;
        let shared = Shared {
            barrier: Barrier::new(world_size as usize),
            shards: Mutex::new(vec![Vec::new(); shards as usize]),
        };
        let rank = |rank: u32| {
            let own = shards_of(rank, world_size, shards);
            work(&mut Rank {
                rank,
                parts: vec![vec![0.0; values]; own.len()],
                sum: vec![0.0; values],
                own,
                count: shards,
                shared: &shared,
            })
        };
        std::thread::scope(|scope| {
            let rank = &rank;
            let all: Vec<_> = (0..world_size)
                .map(|number| scope.spawn(move || rank(number)))
                .collect();
            let joined = all.into_iter().map(|rank| rank.join());
            joined
                .map(|rank| rank.unwrap_or_else(|panic| std::panic::resume_unwind(panic)))
                .collect()
        })
    }

    impl Rank<'_> {
        /// All-gathers the values of every shard.
        fn meet(&self, own: &[Vec<f32>]) -> Vec<Vec<f32>> {
            for (shard, part) in self.own.clone().zip(own) {
                self.shared.lock()[shard as usize].clone_from(part);
            }
            self.shared.barrier.wait();
            let all = self.shared.lock().clone();
            self.shared.barrier.wait();
            all
        }
    }

    impl ProcessGroup for Rank<'_> {
        fn rank(&self) -> u32 {
            self.rank
        }
        fn shards(&self) -> Range<u32> {
            self.own.clone()
        }
        fn shard_count(&self) -> u32 {
            self.count
        }
        fn shard_buffer(&mut self, shard: u32) -> &mut [f32] {
            &mut self.parts[(shard - self.own.start) as usize]
        }
        fn all_reduce(&mut self) -> Result<&[f32], ProcessGroupError> {
            let all = self.meet(&self.parts);
            let parts: Vec<&[f32]> = all.iter().map(Vec::as_slice).collect();
            tree_sum(&parts, 0..self.sum.len(), &mut self.sum);
            Ok(&self.sum)
        }
        fn gather(&mut self, own: &[Vec<f32>]) -> Result<Vec<Vec<f32>>, ProcessGroupError> {
            Ok(self.meet(own))
        }
        fn broadcast(&mut self, from: u32, values: &mut [f32]) -> Result<(), ProcessGroupError> {
            // Shard 0's buffer carries the broadcast.
            if self.rank == from {
                self.shared.lock()[0] = values.to_vec();
            }
            self.shared.barrier.wait();
            values.copy_from_slice(&self.shared.lock()[0]);
            self.shared.barrier.wait();
            Ok(())
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Rows split across ranks are gathered in order over several all-gathers, for any world size.
    #[test]
    fn rows_are_gathered_in_order() {
        let rows = 2 * ROWS_PER_ROUND + 5;
        let values = |rows: Range<usize>| rows.map(|row| row as f32).collect::<Vec<_>>();
        for world_size in 1..=3 {
            let exchange = BufferLayout {
                shards: 4,
                values: 1,
            };
            let ranks = threads::run(world_size, exchange, |group| {
                by_shard(rows, group, |rows| Ok(values(rows))).unwrap()
            });
            assert_eq!(ranks, vec![values(0..rows); world_size as usize]);
        }
    }
}
