//! The shared mapping itself; the only unsafe code of the collectives.
//!
//! A memfd is mapped twice: its header as atomic words that threads share ([`Header`]), and its
//! floats, which only the owner of [`Area`] touches in this process. Between processes the barrier
//! keeps order: see the module [`super::shm`] for who may touch which floats when.
#![expect(
    unsafe_code,
    reason = "memory shared between processes is reached through pointers"
)]

use super::CollectiveError;
use super::layout::Layout;
use evoring_protocol::tree::{tree_sum, tree_sum_of_blocks};
use memmap2::{MmapOptions, MmapRaw};
use std::ops::Range;
use std::os::fd::{AsFd, AsRawFd};
use std::sync::atomic::AtomicU32;

/// The words in front.
#[derive(Debug)]
pub struct Header {
    map: MmapRaw,
    words: usize,
}

impl Header {
    /// Maps the header of a file that has `layout.bytes()` bytes and can no more shrink.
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

    /// One word.
    ///
    /// # Panics
    /// If there are not so many.
    pub fn word(&self, index: usize) -> &AtomicU32 {
        assert!(index < self.words, "word {index} of {}", self.words);
        // SAFETY: within the mapping (asserted above), aligned (a mapping begins on a page), alive
        // as long as `self`, valid for any bits, and reached by nobody but through atomics.
        unsafe { AtomicU32::from_ptr(self.map.as_mut_ptr().cast::<u32>().add(index)) }
    }
}

/// The floats behind the header.
#[derive(Debug)]
pub struct Area {
    map: MmapRaw,
    layout: Layout,
}

impl Area {
    /// Maps the floats of a file that has `layout.bytes()` bytes and can no more shrink.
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

    /// Pointer to `floats` of the area.
    ///
    /// # Panics
    /// If they are not all inside.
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

    /// Buffer of one shard, to be written by the rank that holds it outside of a sum.
    pub fn shard_mut(&mut self, shard: u32) -> &mut [f32] {
        let floats = self.shard_floats(shard);
        // SAFETY: within the mapping, aligned, valid for any bits. `&mut self` keeps this process
        // from reaching it twice; other ranks read it only between the barriers of a sum.
        unsafe { std::slice::from_raw_parts_mut(self.pointer(&floats), floats.len()) }
    }

    /// Elements of the result area, to be read when nobody writes them.
    pub fn result(&self, elements: Range<usize>) -> &[f32] {
        let floats = self.result_floats(&elements);
        // SAFETY: within the mapping, aligned, valid for any bits; other ranks write the result
        // area only after a barrier that this rank passes with `&mut self`, so not meanwhile.
        unsafe { std::slice::from_raw_parts(self.pointer(&floats), floats.len()) }
    }

    /// Elements of the result area that this rank writes in this phase.
    pub fn result_mut(&mut self, elements: Range<usize>) -> &mut [f32] {
        let floats = self.result_floats(&elements);
        // SAFETY: as in `result`; in each phase a rank writes elements that no other touches.
        unsafe { std::slice::from_raw_parts_mut(self.pointer(&floats), floats.len()) }
    }

    /// Elements of one shard, to be read when nobody writes them.
    fn part(&self, shard: u32, elements: &Range<usize>) -> &[f32] {
        let start = self.shard_floats(shard).start;
        let floats = start + elements.start..start + elements.end;
        // SAFETY: within the mapping, aligned, valid for any bits; between the barriers of a sum a rank
        // writes only elements that no other reads.
        unsafe { std::slice::from_raw_parts(self.pointer(&floats), floats.len()) }
    }

    /// Sums `elements` of all shards by the fixed tree into the result area. The buffer of each block's first
    /// shard holds the sum of the block.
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

    /// Sums `elements` of the shards of a block into the buffer of its first one.
    pub fn sum_in_place(&mut self, block: Range<u32>, elements: Range<usize>) {
        /// Elements that are summed beside the buffers.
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

    /// Buffers of some shards at once, to be read and written when nobody else does.
    ///
    /// # Panics
    /// Unless the shards grow.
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

/// The bytes of some floats, as this machine keeps them.
pub fn as_bytes(values: &[f32]) -> &[u8] {
    // SAFETY: the same memory; bytes need no alignment, and any are valid.
    unsafe { std::slice::from_raw_parts(values.as_ptr().cast(), size_of_val(values)) }
}

/// [`as_bytes`], to be overwritten.
pub fn as_bytes_mut(values: &mut [f32]) -> &mut [u8] {
    // SAFETY: as in `as_bytes`; any bits are a float.
    unsafe { std::slice::from_raw_parts_mut(values.as_mut_ptr().cast(), size_of_val(values)) }
}
