//! Shared-memory backend for the ranks of one host. Gradients live in one shared mapping and are
//! reduced in place.
//!
//! Access rules, where a *phase* is the interval between two barriers:
//!
//! - A rank writes its shard buffers outside of operations, that is, before the first barrier of an
//!   all-reduce. Between the first and second barrier, all ranks read all shards and write their
//!   own slice of the result area. After the second barrier no rank reads shards, so they can be
//!   rewritten immediately.
//! - The result area is written only after an operation's first barrier. Reaching that barrier
//!   takes `&mut self`, so every rank has released its borrow of the previous result. A slow rank's
//!   result is thus never overwritten, and two barriers per all-reduce suffice.
//! - `broadcast` and `all_gather` move chunks through the result area, each between two barriers.
//!
//! Each rank publishes a tag for the operation that it entered, and the tags are compared after the
//! first barrier. A tag is not overwritten before all ranks have read it: every operation except
//! `barrier` has a second barrier, and `barrier` compares no tags.

use super::barrier::{Barrier, abort};
use super::join::{GangMemory, join};
use super::layout::{Layout, WORD_OPERATIONS};
use super::mapping::{DataArea, Header};
use super::peer_monitor::PeerMonitor;
use super::{Collective, CollectiveError};
use evoring_protocol::tree::shards_of;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

/// Default timeout for all ranks to join. A restarted executor needs about a second.
const JOIN_TIMEOUT: Duration = Duration::from_secs(600);
/// Default timeout for an operation. Ranks load data and compute at different speeds, and dead
/// ranks are detected immediately, so this only catches a hung rank.
const TIMEOUT: Duration = Duration::from_secs(600);

/// Parameters for joining a gang.
#[derive(Debug, Clone)]
pub struct Settings {
    /// Rank of this process, in `0..world_size`.
    pub rank: u32,
    /// Global rank of the first rank on this host in a multi-host gang, for error messages.
    pub first_rank: u32,
    /// Number of ranks, at most `shards`.
    pub world_size: u32,
    /// Number of micro-batches per step; a power of two.
    pub shards: u32,
    /// Number of floats per shard.
    pub length: usize,
    /// Rendezvous secret, known only to the gang's members.
    pub secret: [u8; 32],
    /// Stop flag that, when set, aborts every wait for other ranks.
    pub stop: Arc<AtomicBool>,
    /// Timeout for all ranks to join.
    pub join_timeout: Duration,
    /// Timeout for waiting on other ranks within an operation.
    pub timeout: Duration,
}

impl Settings {
    /// Creates settings for rank 0 of a single-rank gang, with the default timeouts.
    pub fn new(shards: u32, length: usize, secret: [u8; 32]) -> Self {
        let stop = Arc::new(AtomicBool::new(false));
        Self {
            rank: 0,
            first_rank: 0,
            world_size: 1,
            shards,
            length,
            secret,
            stop,
            join_timeout: JOIN_TIMEOUT,
            timeout: TIMEOUT,
        }
    }
}

/// One rank's handle to a single-host gang.
#[derive(Debug)]
pub struct ShmCollective {
    rank: u32,
    layout: Layout,
    header: Arc<Header>,
    area: DataArea,
    barrier: Barrier,
    has_failed: bool,
    /// Monitor of the sockets to peer ranks; dropping it signals to them that this rank has left.
    _watch: PeerMonitor,
}

/// Kinds of collective operations, as encoded in operation tags.
#[derive(Debug, Clone, Copy)]
enum Operation {
    AllReduce = 1,
    AllGather = 2,
    Broadcast = 3,
    Barrier = 4,
}

impl Operation {
    /// Packs a collective and its arguments into a nonzero tag, which ranks compare to detect
    /// accidentally mismatched calls.
    fn tag(self, length: usize, root: u32) -> u32 {
        let arguments = (length as u64)
            .wrapping_mul(31)
            .wrapping_add(u64::from(root));
        (self as u32) << 28 | (arguments % 0x0fff_ffff) as u32
    }
}

impl ShmCollective {
    /// Joins a gang. The first rank blocks until all others have joined.
    pub fn join(settings: &Settings) -> Result<Self, CollectiveError> {
        let layout = Layout::new(settings.world_size, settings.shards, settings.length)?;
        let (rank, world_size) = (settings.rank, settings.world_size);
        if rank >= world_size {
            return Err(CollectiveError::Refused(format!(
                "invalid rank {rank} for world size {world_size}"
            )));
        }
        let GangMemory {
            file,
            header,
            connections,
        } = join(settings, &layout)?;
        let header = Arc::new(header);
        let area = DataArea::map(&file, &layout)?;
        let barrier = Barrier::new(
            header.clone(),
            (settings.first_rank, world_size),
            settings.timeout,
            settings.stop.clone(),
        );
        let watch = PeerMonitor::start(header.clone(), connections)?;
        Ok(Self {
            rank,
            layout,
            header,
            area,
            barrier,
            has_failed: false,
            _watch: watch,
        })
    }

    /// Starts a collective: waits for all ranks and checks that they called the same operation.
    fn begin_operation(&mut self, operation: u32) -> Result<(), CollectiveError> {
        self.enter(operation)?;
        let others = (0..self.layout.world_size)
            .map(|rank| (rank, self.operation(rank).load(Ordering::Relaxed)));
        match others.clone().find(|(_, other)| *other != operation) {
            None => Ok(()),
            Some((rank, other)) => {
                let message = format!(
                    "collective mismatch: rank {} entered operation {operation:#010x}, rank {rank} {other:#010x}",
                    self.rank
                );
                Err(self.fail(CollectiveError::Refused(message)))
            }
        }
    }

    /// Records in shared memory which collective this rank entered, and waits for the other ranks.
    fn enter(&mut self, operation: u32) -> Result<(), CollectiveError> {
        if self.has_failed {
            let reason = "an earlier operation failed".to_owned();
            return Err(CollectiveError::Aborted { reason });
        }
        // The barrier orders this store before the other ranks' loads.
        self.operation(self.rank)
            .store(operation, Ordering::Relaxed);
        self.wait()
    }

    fn operation(&self, rank: u32) -> &std::sync::atomic::AtomicU32 {
        self.header.word(WORD_OPERATIONS + rank as usize)
    }

    fn wait(&mut self) -> Result<(), CollectiveError> {
        self.barrier.wait().map_err(|error| self.fail(error))
    }

    /// Marks this rank as failed and aborts the gang, since its ranks are no longer synchronized.
    pub(super) fn fail(&mut self, error: CollectiveError) -> CollectiveError {
        self.has_failed = true;
        abort(&self.header, self.rank);
        error
    }

    /// Runs the local half of a multi-host all-reduce: waits for this host's ranks, then sums each
    /// shard range in `blocks` into the buffer of its first shard.
    pub(super) fn reduce_local_blocks(
        &mut self,
        blocks: &[Range<u32>],
    ) -> Result<(), CollectiveError> {
        self.begin_operation(Operation::AllReduce.tag(self.layout.length, 0))?;
        let slice = self.layout.slice(self.rank);
        for block in blocks {
            self.area.sum_in_place(block.clone(), slice.clone());
        }
        self.wait()
    }

    /// Finishes a multi-host all-reduce by adding up all hosts' partial sums, once this host's
    /// first rank has received them.
    pub(super) fn reduce_all_blocks(
        &mut self,
        blocks: &[Range<u32>],
    ) -> Result<&[f32], CollectiveError> {
        self.wait()?;
        self.area.sum(blocks, self.layout.slice(self.rank));
        self.wait()?;
        Ok(self.area.result(0..self.layout.length))
    }

    /// Returns the buffers of `shards`. Only the first rank may call this, between
    /// [`ShmCollective::reduce_local_blocks`] and [`ShmCollective::reduce_all_blocks`].
    pub(super) fn buffers(&mut self, shards: &[u32]) -> Vec<&mut [f32]> {
        self.area.shards_mut(shards)
    }

    /// Returns a handle to this rank's barrier, for checking its stop and abort flags.
    pub(super) fn barrier_handle(&self) -> Barrier {
        self.barrier.clone()
    }
}

impl Collective for ShmCollective {
    fn rank(&self) -> u32 {
        self.rank
    }

    fn world_size(&self) -> u32 {
        self.layout.world_size
    }

    fn shards(&self) -> Range<u32> {
        shards_of(self.rank, self.layout.world_size, self.layout.shards)
    }

    fn shard_buffer(&mut self, shard: u32) -> &mut [f32] {
        assert!(
            self.shards().contains(&shard),
            "shard {shard}: rank {} holds {:?}",
            self.rank,
            self.shards()
        );
        self.area.shard_mut(shard)
    }

    fn all_reduce(&mut self) -> Result<&[f32], CollectiveError> {
        self.begin_operation(Operation::AllReduce.tag(self.layout.length, 0))?;
        let shards = 0..self.layout.shards;
        let single: Vec<Range<u32>> = shards.map(|shard| shard..shard + 1).collect();
        self.area.sum(&single, self.layout.slice(self.rank));
        self.wait()?;
        Ok(self.area.result(0..self.layout.length))
    }

    fn all_gather(&mut self, own: &[f32], all: &mut [f32]) -> Result<(), CollectiveError> {
        let (ranks, length) = (self.layout.world_size as usize, own.len());
        if length.checked_mul(ranks) != Some(all.len()) {
            let message = format!(
                "all-gather of {length} values from each of {ranks} ranks does not match the output length {}",
                all.len()
            );
            return Err(self.fail(CollectiveError::Refused(message)));
        }
        self.begin_operation(Operation::AllGather.tag(length, 0))?;
        let piece = self.layout.result_floats() / ranks;
        for start in (0..length).step_by(piece) {
            let count = piece.min(length - start);
            let place = self.rank as usize * piece;
            self.area
                .result_mut(place..place + count)
                .copy_from_slice(&own[start..start + count]);
            self.wait()?;
            for (rank, values) in all.chunks_exact_mut(length).enumerate() {
                let place = rank * piece;
                values[start..start + count]
                    .copy_from_slice(self.area.result(place..place + count));
            }
            self.wait()?;
        }
        // An empty gather still needs a second barrier, so that all ranks can compare the tags.
        if length == 0 { self.wait() } else { Ok(()) }
    }

    fn broadcast(&mut self, root: u32, values: &mut [f32]) -> Result<(), CollectiveError> {
        if root >= self.layout.world_size {
            let message = format!(
                "invalid broadcast root {root} for world size {}",
                self.layout.world_size
            );
            return Err(self.fail(CollectiveError::Refused(message)));
        }
        self.begin_operation(Operation::Broadcast.tag(values.len(), root))?;
        for piece in values.chunks_mut(self.layout.result_floats()) {
            let place = 0..piece.len();
            if self.rank == root {
                self.area.result_mut(place.clone()).copy_from_slice(piece);
            }
            self.wait()?;
            if self.rank != root {
                piece.copy_from_slice(self.area.result(place));
            }
            self.wait()?;
        }
        if values.is_empty() {
            self.wait()
        } else {
            Ok(())
        }
    }

    fn barrier(&mut self) -> Result<(), CollectiveError> {
        self.enter(Operation::Barrier.tag(0, 0))
    }
}
