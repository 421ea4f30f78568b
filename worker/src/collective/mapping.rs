//! The shared memory mapping; the only unsafe code in the collectives.
//!
//! The memfd is mapped in two parts: the header, as atomic words shared between threads
//! ([`Header`]), and the floats, which within a process only the owner of [`DataArea`] accesses. The
//! barrier synchronizes access between processes; see [`super::shm`] for the rules.
#![expect(unsafe_code, reason = "shared memory is accessed through raw pointers")]

use super::CollectiveError;
use super::layout::Layout;
use evoring_protocol::tree::{tree_sum, tree_sum_of_blocks};
use memmap2::{MmapOptions, MmapRaw};
use std::ops::Range;
use std::os::fd::{AsFd, AsRawFd};
use std::sync::atomic::AtomicU32;

/// Header of a gang's shared memory, mapped as an array of atomic 32-bit words.
#[derive(Debug)]
pub struct Header {
    map: MmapRaw,
    words: usize,
}

impl Header {
    /// Maps the shared-memory header; `file` must have `layout.bytes()` bytes and a shrink seal.
    pub fn map(file: impl AsFd, layout: &Layout) -> Result<Self, CollectiveError> {
        let bytes = layout.header_bytes();
        let raw = file.as_fd().as_raw_fd();
        let map = MmapOptions::new()
            .len(bytes)
            .map_raw(raw)
            .map_err(CollectiveError::io("map the gang's header"))?;
        Ok(Self {
            map,
            words: bytes / 4,
        })
    }

    /// Returns the atomic word at `index` in the shared-memory header.
    ///
    /// # Panics
    /// Panics if `index` is out of bounds.
    pub fn word(&self, index: usize) -> &AtomicU32 {
        assert!(index < self.words, "word {index} of {}", self.words);
        // SAFETY: in bounds (asserted above), aligned (mappings are page-aligned), alive as long as
        // `self`, valid for any bit pattern, and only ever accessed atomically.
        unsafe { AtomicU32::from_ptr(self.map.as_mut_ptr().cast::<u32>().add(index)) }
    }
}

/// Data part of a gang's shared memory: a buffer per shard and one for collective results.
#[derive(Debug)]
pub struct DataArea {
    map: MmapRaw,
    layout: Layout,
}

impl DataArea {
    /// Maps the buffers of a gang's shared memory. `file` must have `layout.bytes()` bytes and be
    /// sealed against shrinking.
    pub fn map(file: impl AsFd, layout: &Layout) -> Result<Self, CollectiveError> {
        let raw = file.as_fd().as_raw_fd();
        let map = MmapOptions::new()
            .offset(layout.header_bytes() as u64)
            .len(4 * layout.floats())
            .map_raw(raw)
            .map_err(CollectiveError::io("map the gang's buffers"))?;
        Ok(Self {
            map,
            layout: *layout,
        })
    }

    /// Returns a pointer to the start of the range `floats` in the shared memory.
    ///
    /// # Panics
    /// Panics if the range is out of bounds.
    fn pointer(&self, floats: &Range<usize>) -> *mut f32 {
        let all = self.layout.floats();
        assert!(
            floats.start <= floats.end && floats.end <= all,
            "floats {floats:?} of {all}"
        );
        // SAFETY: the offset is within the mapping, as asserted.
        unsafe { self.map.as_mut_ptr().cast::<f32>().add(floats.start) }
    }

    fn shard_floats(&self, shard: u32) -> Range<usize> {
        assert!(
            shard < self.layout.shards,
            "shard {shard} of {}",
            self.layout.shards
        );
        let start = shard as usize * self.layout.stride();
        start..start + self.layout.length
    }

    fn result_floats(&self, elements: &Range<usize>) -> Range<usize> {
        let (start, floats) = (
            self.layout.stride() * self.layout.shards as usize,
            self.layout.result_floats(),
        );
        assert!(
            elements.end <= floats,
            "elements {elements:?} of a result area of {floats}"
        );
        start + elements.start..start + elements.end
    }

    /// Returns a shard's buffer. Only the rank that owns the shard may write it, and not during an
    /// all-reduce.
    pub fn shard_mut(&mut self, shard: u32) -> &mut [f32] {
        let floats = self.shard_floats(shard);
        // SAFETY: in bounds, aligned, and valid for any bit pattern. `&mut self` prevents aliasing
        // within this process, and other ranks read it only between the barriers of an all-reduce.
        unsafe { std::slice::from_raw_parts_mut(self.pointer(&floats), floats.len()) }
    }

    /// Returns part of the shared result buffer. No rank may write it until the next barrier.
    pub fn result(&self, elements: Range<usize>) -> &[f32] {
        let floats = self.result_floats(&elements);
        // SAFETY: in bounds, aligned, and valid for any bit pattern. Other ranks write the result
        // area only after a barrier, which this rank cannot pass without `&mut self`.
        unsafe { std::slice::from_raw_parts(self.pointer(&floats), floats.len()) }
    }

    /// Returns part of the shared result buffer, which only this rank may use until the next
    /// barrier.
    pub fn result_mut(&mut self, elements: Range<usize>) -> &mut [f32] {
        let floats = self.result_floats(&elements);
        // SAFETY: as in `result`; in each phase a rank writes elements that no other touches.
        unsafe { std::slice::from_raw_parts_mut(self.pointer(&floats), floats.len()) }
    }

    /// Returns part of a shard's buffer. No other rank may write it until the next barrier.
    fn part(&self, shard: u32, elements: &Range<usize>) -> &[f32] {
        let start = self.shard_floats(shard).start;
        let floats = start + elements.start..start + elements.end;
        // SAFETY: in bounds, aligned, and valid for any bit pattern. Between the barriers of an
        // all-reduce, a rank writes only elements that no other rank reads.
        unsafe { std::slice::from_raw_parts(self.pointer(&floats), floats.len()) }
    }

    /// Sums `elements` across `blocks` (shard ranges) into the result buffer, in a fixed tree
    /// order. The buffer of each block's first shard must hold that block's sum.
    pub fn sum(&mut self, blocks: &[Range<u32>], elements: Range<usize>) {
        let parts: Vec<&[f32]> = blocks
            .iter()
            .map(|block| self.part(block.start, &elements))
            .collect();
        let floats = self.result_floats(&elements);
        // SAFETY: as in `result_mut`; result area and shards do not overlap.
        let out = unsafe { std::slice::from_raw_parts_mut(self.pointer(&floats), floats.len()) };
        tree_sum_of_blocks(blocks, &parts, 0..out.len(), out);
    }

    /// Reduces `elements` over the shards of `block` into the buffer of its first shard.
    pub fn sum_in_place(&mut self, block: Range<u32>, elements: Range<usize>) {
        const PIECE: usize = 4096;
        if block.len() < 2 {
            return;
        }
        let mut sum = [0.0; PIECE];
        for start in elements.clone().step_by(PIECE) {
            let piece = start..elements.end.min(start + PIECE);
            let sum = &mut sum[..piece.len()];
            let parts: Vec<&[f32]> = block
                .clone()
                .map(|shard| self.part(shard, &piece))
                .collect();
            tree_sum(&parts, 0..sum.len(), sum);
            self.shard_mut(block.start)[piece].copy_from_slice(sum);
        }
    }

    /// Returns the shared-memory buffers of `shards`. No other rank may access them until the next
    /// barrier.
    ///
    /// # Panics
    /// Panics unless `shards` is strictly increasing.
    pub fn shards_mut(&mut self, shards: &[u32]) -> Vec<&mut [f32]> {
        assert!(shards.is_sorted_by(|a, b| a < b), "shards {shards:?}");
        let buffer = |shard: &u32| {
            let floats = self.shard_floats(*shard);
            // SAFETY: as in `shard_mut`; buffers of different shards do not overlap.
            unsafe { std::slice::from_raw_parts_mut(self.pointer(&floats), floats.len()) }
        };
        shards.iter().map(buffer).collect()
    }
}

/// Reinterprets floats as bytes in native byte order.
pub fn as_bytes(values: &[f32]) -> &[u8] {
    // SAFETY: covers the same memory; `u8` needs no alignment and is valid for any bit pattern.
    unsafe { std::slice::from_raw_parts(values.as_ptr().cast(), size_of_val(values)) }
}

/// Reinterprets floats as mutable bytes in native byte order.
pub fn as_bytes_mut(values: &mut [f32]) -> &mut [u8] {
    // SAFETY: as in `as_bytes`; any bit pattern is a valid `f32`.
    unsafe { std::slice::from_raw_parts_mut(values.as_mut_ptr().cast(), size_of_val(values)) }
}
