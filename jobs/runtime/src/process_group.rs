//! How the ranks of a gang put their shards together; the executor brings the shared-memory way.

use crate::KernelError;
use evoring_jobs_api::payload::{decode, encode};
use evoring_protocol::Digest;
use evoring_protocol::tree::tree_sum;
use serde::Serialize;
use serde::de::DeserializeOwned;
use std::net::IpAddr;
use std::ops::Range;

pub use crate::error::Lost;

/// Size of what the ranks of a gang exchange.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Exchange {
    /// Micro-batches of one step, a power of two; fixes the arithmetic.
    pub shards: u32,
    /// Values of one shard in a sum: as many as the largest sum has, where a training has several.
    pub values: usize,
}

/// Where a rank is among the hosts of its gang: for programs that connect by themselves.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Place {
    /// Its host.
    pub host: u32,
    /// Number of hosts.
    pub hosts: u32,
    /// Its position among the ranks of its host.
    pub local_rank: u32,
    /// Number of these.
    pub local_ranks: u32,
    /// Address of the first rank's host, if there are several.
    pub first: Option<IpAddr>,
    /// Address of another host than its own, likewise.
    pub other: Option<IpAddr>,
}

impl Default for Place {
    /// The only rank of the only host.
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

/// One rank's view of its gang. All ranks call the same operations in the same order. What comes out
/// depends on the shards alone, never on the number of ranks.
pub trait ProcessGroup {
    /// This rank; the first one writes files.
    fn rank(&self) -> u32;

    /// Where this rank is.
    fn place(&self) -> Place {
        Place::default()
    }

    /// Shards that this rank computes.
    fn shards(&self) -> Range<u32>;

    /// Shards of all ranks.
    fn shard_count(&self) -> u32;

    /// Where to write what shard `shard`, one of [`ProcessGroup::shards`], adds to the next sum.
    fn shard_buffer(&mut self, shard: u32) -> &mut [f32];

    /// Sums all shards' buffers by the fixed tree.
    ///
    /// # Errors
    /// If a member is gone.
    fn all_reduce(&mut self) -> Result<&[f32], Lost>;

    /// Collects values of any length from each shard, in the order of shards. `own` has those of this
    /// rank's shards.
    ///
    /// # Errors
    /// If a member is gone.
    fn gather(&mut self, own: &[Vec<f32>]) -> Result<Vec<Vec<f32>>, Lost>;

    /// Gives `values` of rank `from` to all ranks; all have as many.
    ///
    /// # Errors
    /// If a member is gone.
    fn broadcast(&mut self, from: u32, values: &mut [f32]) -> Result<(), Lost>;
}

/// Rows between two exchanges: the ranks wait for each other, and not for long.
const ROUND: usize = 1 << 10;

/// Rows that a shard looks after: equal parts in their order.
pub fn rows_of(shard: u32, shards: u32, rows: usize) -> Range<usize> {
    let start = |shard: u32| rows * shard as usize / shards as usize;
    start(shard)..start(shard + 1)
}

/// Lets each shard make values for its rows, in rounds; gives all of them in the order of rows.
///
/// # Errors
/// Those of `make`, and if a member is gone.
pub fn by_shard(
    rows: usize,
    gang: &mut dyn ProcessGroup,
    mut make: impl FnMut(Range<usize>) -> Result<Vec<f32>, KernelError>,
) -> Result<Vec<f32>, KernelError> {
    let (shards, mut all) = (gang.shard_count(), Vec::new());
    for start in (0..rows).step_by(ROUND) {
        let length = ROUND.min(rows - start);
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

/// As [`by_shard`], for values of any type.
///
/// # Errors
/// Likewise.
pub fn values_by_shard<T: Serialize + DeserializeOwned>(
    rows: usize,
    gang: &mut dyn ProcessGroup,
    mut make: impl FnMut(Range<usize>) -> Result<Vec<T>, KernelError>,
) -> Result<Vec<T>, KernelError> {
    // Bytes travel as bits of floats, behind their number.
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

/// Makes sure that all ranks have the same files, by a digest of what each found.
///
/// # Errors
/// If a rank has others, or is gone.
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
    let message = "the workers of this gang found different files for this job: give every worker the same ones, and change none while it runs";
    Err(KernelError::Unfit(message.to_owned()))
}

/// One rank that computes every shard: the reference for all others.
#[derive(Debug)]
pub struct SingleProcess {
    parts: Vec<Vec<f32>>,
    sum: Vec<f32>,
}

impl SingleProcess {
    /// For `shards` shards of `values` values.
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

    fn all_reduce(&mut self) -> Result<&[f32], Lost> {
        let parts: Vec<&[f32]> = self.parts.iter().map(Vec::as_slice).collect();
        let length = self.sum.len();
        tree_sum(&parts, 0..length, &mut self.sum);
        Ok(&self.sum)
    }

    fn gather(&mut self, own: &[Vec<f32>]) -> Result<Vec<Vec<f32>>, Lost> {
        Ok(own.to_vec())
    }

    fn broadcast(&mut self, _: u32, _: &mut [f32]) -> Result<(), Lost> {
        Ok(())
    }
}

/// Threads as ranks: for tests, and for measurements without a cluster.
pub mod threads {
    use super::{Exchange, Lost, ProcessGroup};
    use evoring_protocol::tree::{shards_of, tree_sum};
    use std::ops::Range;
    use std::sync::{Barrier, Mutex, MutexGuard, PoisonError};

    /// What all ranks see.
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

    /// Runs `work` as each rank of a gang; gives what it gave, by rank.
    pub fn run<T: Send>(
        world_size: u32,
        exchange: Exchange,
        work: impl Fn(&mut dyn ProcessGroup) -> T + Sync,
    ) -> Vec<T> {
        let Exchange { shards, values } = exchange;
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
        /// Gives each shard's values to all.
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
        fn all_reduce(&mut self) -> Result<&[f32], Lost> {
            let all = self.meet(&self.parts);
            let parts: Vec<&[f32]> = all.iter().map(Vec::as_slice).collect();
            tree_sum(&parts, 0..self.sum.len(), &mut self.sum);
            Ok(&self.sum)
        }
        fn gather(&mut self, own: &[Vec<f32>]) -> Result<Vec<Vec<f32>>, Lost> {
            Ok(self.meet(own))
        }
        fn broadcast(&mut self, from: u32, values: &mut [f32]) -> Result<(), Lost> {
            // The first shard's place serves the named rank.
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

    /// Rows come back in order over several rounds, for any world size.
    #[test]
    fn rows_are_gathered_in_order() {
        let rows = 2 * ROUND + 5;
        let values = |rows: Range<usize>| rows.map(|row| row as f32).collect::<Vec<_>>();
        for world_size in 1..=3 {
            let exchange = Exchange {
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
