//! Layout of a gang's shared memory.
//!
//! ```text
//! header    whole pages of 32-bit words: see the constants below
//! shards    one buffer per shard, `stride` floats apart
//! result    `max(length, world size)` floats, rounded up
//! ```

use super::CollectiveError;
use std::ops::Range;

/// Magic number at the start of a gang's shared memory: "EVRG".
pub const MAGIC: u32 = 0x4752_5645;
/// Index of the shared-memory header word that holds [`MAGIC`].
pub const WORD_MAGIC: usize = 0;
/// Index of the shared-memory header word that holds the world size.
pub const WORD_WORLD_SIZE: usize = 1;
/// Index of the shared-memory header word that holds the number of shards.
pub const WORD_SHARDS: usize = 2;
/// Index of the two shared-memory header words that hold the floats per shard, low half first.
pub const WORD_LENGTH: usize = 3;
/// Index of the barrier's arrival counter in the shared-memory header. It, the round number and the
/// abort word each have their own cache line.
pub const WORD_ARRIVED: usize = 16;
/// Index of the barrier's round number, the futex that waiting ranks sleep on.
pub const WORD_ROUND: usize = 32;
/// Index of the shared-memory word that aborts the gang: 0, or 1 + the rank that disconnected.
pub const WORD_ABORT: usize = 48;
/// Start of the shared-memory words in which each rank records its current collective operation.
pub const WORD_OPERATIONS: usize = 64;

/// Floats per cache line. Buffers and slices are aligned to this to avoid false sharing.
const LINE_FLOATS: usize = 16;
/// Page size. The data area is mapped separately, so it must be page-aligned.
const PAGE_BYTES: usize = 4096;
/// Maximum size of a gang's shared memory, far above any model that fits on a host.
const MAX_BYTES: usize = 1 << 38;

/// Dimensions of a gang's shared memory. Each rank computes them independently and checks them
/// against the header.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Layout {
    /// Number of ranks that share the memory.
    pub world_size: u32,
    /// Number of gradient buffers, one per micro-batch shard; a power of two.
    pub shards: u32,
    /// Number of floats per shard.
    pub length: usize,
}

impl Layout {
    /// Creates a shared-memory layout, checking that its dimensions are valid and not too large.
    pub fn new(world_size: u32, shards: u32, length: usize) -> Result<Self, CollectiveError> {
        let layout = Self {
            world_size,
            shards,
            length,
        };
        let is_possible = world_size > 0
            && world_size <= evoring_protocol::limits::GANG_RANKS
            && shards.is_power_of_two()
            && world_size <= shards
            && length > 0;
        let bytes = length.checked_add(2 * LINE_FLOATS + world_size as usize);
        let bytes = bytes.and_then(|floats| floats.checked_mul(4 * (shards as usize + 1)));
        let is_small = bytes.is_some_and(|bytes| bytes <= MAX_BYTES);
        if is_possible && is_small {
            Ok(layout)
        } else {
            let expected = "1 to `shards` ranks, a power-of-two number of shards, at least one value, and at most 256 GiB in total";
            Err(CollectiveError::Refused(format!(
                "invalid gang of {layout}: expected {expected}"
            )))
        }
    }

    /// Returns the size of the shared-memory header, in bytes.
    pub fn header_bytes(&self) -> usize {
        (4 * (WORD_OPERATIONS + self.world_size as usize)).next_multiple_of(PAGE_BYTES)
    }

    /// Returns the distance between consecutive shard buffers, in floats.
    pub fn stride(&self) -> usize {
        self.length.next_multiple_of(LINE_FLOATS)
    }

    /// Returns the size of the collectives' result buffer in floats, at least one per rank.
    pub fn result_floats(&self) -> usize {
        self.length
            .max(self.world_size as usize)
            .next_multiple_of(LINE_FLOATS)
    }

    /// Returns the total size of the shard buffers and the result buffer, in floats.
    pub fn floats(&self) -> usize {
        self.stride() * self.shards as usize + self.result_floats()
    }

    /// Returns the total size of the shared memory, in bytes.
    pub fn bytes(&self) -> usize {
        self.header_bytes() + 4 * self.floats()
    }

    /// Returns the range of buffer elements that `rank` sums in an all-reduce.
    pub fn slice(&self, rank: u32) -> Range<usize> {
        let each = self
            .length
            .div_ceil(self.world_size as usize)
            .next_multiple_of(LINE_FLOATS);
        let bound = |rank: u32| (rank as usize * each).min(self.length);
        bound(rank)..bound(rank + 1)
    }
}

impl std::fmt::Display for Layout {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(
            f,
            "{} ranks, {} shards of {} values",
            self.world_size, self.shards, self.length
        )
    }
}
