//! LRU cache of filter outputs shared between the candidates of a genetic pruning search.
//!
//! A filter's output depends only on how earlier layers are pruned. Crossover and inversion
//! preserve long prefixes of the pruning mask, so most of a child's filters were already computed
//! for a parent. An entry holds one layer's outputs for one such prefix.

use super::lanes::Lanes;
use evoring_jobs::evolution::Chromosome;

/// Cached filter outputs of one layer, valid for one way of pruning the layers before it.
#[derive(Debug)]
pub struct Entry {
    stage: usize,
    /// Pruning mask of the preceding layers, on which the cached outputs depend.
    prefix: Chromosome,
    /// Whether each filter's output has been computed and stored in this cache entry.
    is_computed: Vec<bool>,
    /// Cached activations, laid out as `[block of 16 images][filter][position]`.
    values: Vec<Lanes>,
    last_used: u64,
}

/// Size-bounded LRU cache of layer outputs, shared between pruned variants of a network.
#[derive(Debug)]
pub struct ActivationCache {
    limit_bytes: usize,
    bytes: usize,
    clock: u64,
    entries: Vec<Entry>,
}

/// Minimum copies of a layer's output that must fit for it to be cached; fewer would thrash.
const MIN_ENTRIES: usize = 8;

impl ActivationCache {
    /// Creates an empty cache with a capacity of `limit_bytes`.
    pub fn new(limit_bytes: usize) -> Self {
        Self {
            limit_bytes,
            bytes: 0,
            clock: 0,
            entries: Vec::new(),
        }
    }

    /// Returns the total size of the entries in bytes.
    pub fn bytes(&self) -> usize {
        self.bytes
    }

    /// Checks out the cached outputs of layer `stage` under the pruning mask `prefix`; empty on a
    /// miss, `None` if too large to cache. The caller must return the entry with [`Self::put`].
    pub fn take(
        &mut self,
        stage: usize,
        prefix: &Chromosome,
        filters: usize,
        values: usize,
    ) -> Option<Entry> {
        let bytes = values.saturating_mul(size_of::<Lanes>());
        if bytes > self.limit_bytes / MIN_ENTRIES {
            return None;
        }
        self.clock += 1;
        let known = self
            .entries
            .iter()
            .position(|entry| entry.stage == stage && entry.prefix == *prefix);
        if let Some(index) = known {
            let mut entry = self.entries.swap_remove(index);
            entry.last_used = self.clock;
            return Some(entry);
        }
        let mut recycled = None;
        while self.bytes + bytes > self.limit_bytes {
            let oldest =
                (0..self.entries.len()).min_by_key(|index| self.entries[*index].last_used)?;
            let entry = self.entries.swap_remove(oldest);
            self.bytes -= entry.bytes();
            // A buffer of the same stage can be reused, because its zero padding is still in place.
            if entry.stage == stage {
                recycled = Some(entry.values);
            }
        }
        self.bytes += bytes;
        let values = recycled.unwrap_or_else(|| vec![Lanes::ZERO; values]);
        Some(Entry {
            stage,
            prefix: prefix.clone(),
            is_computed: vec![false; filters],
            values,
            last_used: self.clock,
        })
    }

    /// Returns a checked-out entry to the cache.
    pub fn put(&mut self, entry: Entry) {
        self.entries.push(entry);
    }
}

impl Entry {
    fn bytes(&self) -> usize {
        self.values.len() * size_of::<Lanes>()
    }

    /// Returns those of `filters` whose outputs are not yet in this cache entry.
    pub fn missing(&self, filters: &[u32]) -> Vec<u32> {
        filters
            .iter()
            .copied()
            .filter(|filter| !self.is_computed[*filter as usize])
            .collect()
    }

    /// Marks the outputs of `filters` as cached for all images.
    pub fn mark_computed(&mut self, filters: &[u32]) {
        filters
            .iter()
            .for_each(|filter| self.is_computed[*filter as usize] = true);
    }

    /// Returns the cached outputs for one block of 16 images, out of `blocks` in total.
    pub fn block(&self, block: usize, blocks: usize) -> &[Lanes] {
        let each = self.values.len() / blocks;
        &self.values[block * each..][..each]
    }

    /// Returns the cached outputs for one block of 16 images, mutably.
    pub fn block_mut(&mut self, block: usize, blocks: usize) -> &mut [Lanes] {
        let each = self.values.len() / blocks;
        &mut self.values[block * each..][..each]
    }
}
