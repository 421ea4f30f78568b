//! Exact k-nearest-neighbor search over embeddings, block by block, in
//! `O(images² · embedding_dim)`.

use evoring_runtime::KernelError;
use evoring_runtime::process_group::ProcessGroup;
use tch::Tensor;

/// Maximum embeddings per block of the similarity matrix. Smaller blocks halve the throughput.
const MAX_BLOCK_ROWS: usize = 1_024;
/// Number of similarity matrix blocks that each shard computes between two barriers.
const PAIRS_PER_ROUND: usize = if cfg!(test) { 3 } else { 256 };
/// Number of similarities compared at once (SIMD) against the current top-k threshold.
const LANES: usize = 16;

/// Each embedding's nearest neighbors, including itself, sorted by distance and then index.
#[derive(Debug, Clone, PartialEq)]
pub struct NearestNeighbors {
    /// Number of neighbors stored per row.
    k: usize,
    /// Neighbor indices, row-major `[rows, k]`.
    indices: Vec<u32>,
}

impl NearestNeighbors {
    /// Finds up to `count` neighbors per row. Each dot product is computed once, and pairs are
    /// sharded across ranks.
    ///
    /// `features`: `[num_images, embedding_dim]`, `f32`, L2-normalized.
    ///
    /// # Errors
    /// Returns an error if a rank is lost.
    pub fn find(
        features: &Tensor,
        count: usize,
        gang: &mut dyn ProcessGroup,
    ) -> Result<Self, KernelError> {
        let rows = features.size()[0] as usize;
        let each = count.min(rows);
        let shards = gang.shard_count();
        let mut pairs = BlockPairs::new(features, shards);
        let mut found: Vec<Vec<TopK>> =
            gang.shards().map(|_| vec![TopK::new(each); rows]).collect();
        for round in (0..pairs.count()).step_by(PAIRS_PER_ROUND * shards as usize) {
            for (shard, lists) in gang.shards().zip(&mut found) {
                let own = (round + shard as usize..pairs.count()).step_by(shards as usize);
                own.take(PAIRS_PER_ROUND)
                    .for_each(|pair| pairs.process_pair(pair, lists));
            }
            // A barrier per round keeps each wait short.
            gang.gather(&vec![Vec::new(); found.len()])
                .map_err(|lost| KernelError::lost(0, lost))?;
        }
        // Wire format of a row: neighbor count, indices, similarities.
        let flat = |list: &TopK| {
            let length = f32::from_bits(list.indices.len() as u32);
            let indices = list.indices.iter().map(|index| f32::from_bits(*index));
            let products = list.products.iter().copied();
            [length]
                .into_iter()
                .chain(indices)
                .chain(products)
                .collect::<Vec<f32>>()
        };
        let own: Vec<Vec<f32>> = found
            .iter()
            .map(|lists| lists.iter().flat_map(flat).collect())
            .collect();
        drop(found);
        let gathered = gang
            .gather(&own)
            .map_err(|lost| KernelError::lost(0, lost))?;
        let mut lists = vec![TopK::new(each); rows];
        for mut rest in gathered.iter().map(Vec::as_slice) {
            for list in &mut lists {
                let Some((length, behind)) = rest.split_first() else {
                    break;
                };
                let (indices, behind) = behind.split_at(length.to_bits() as usize);
                let (products, behind) = behind.split_at(indices.len());
                for (index, product) in indices.iter().zip(products) {
                    list.insert(*product, index.to_bits());
                }
                rest = behind;
            }
        }
        let all = lists.into_iter().flat_map(|list| list.indices).collect();
        Ok(Self {
            k: each,
            indices: all,
        })
    }

    /// Returns the number of embeddings that were searched.
    pub fn rows(&self) -> usize {
        self.indices.len() / self.k.max(1)
    }

    /// Returns the `count` nearest neighbors of `row`, nearest first.
    pub fn neighbors(&self, row: usize, count: usize) -> &[u32] {
        &self.indices[row * self.k..][..count.min(self.k)]
    }

    /// Returns the k-reciprocal neighbors of a row for `k = count` (Zhong et al. 2017, §3.2).
    pub fn reciprocal_neighbors(&self, row: usize, count: usize) -> impl Iterator<Item = u32> {
        let is_mutual = move |other: &u32| {
            self.neighbors(*other as usize, count)
                .contains(&(row as u32))
        };
        self.neighbors(row, count).iter().copied().filter(is_mutual)
    }
}

/// The unordered pairs of row blocks that tile the similarity matrix.
struct BlockPairs<'a> {
    features: &'a Tensor,
    /// Number of rows per block.
    block_rows: usize,
    all: Vec<(usize, usize)>,
    /// Scratch buffer for the similarities of two blocks.
    products: Vec<f32>,
}

impl<'a> BlockPairs<'a> {
    fn new(features: &'a Tensor, shards: u32) -> Self {
        let rows = features.size()[0] as usize;
        // Use smaller blocks for small datasets so that every shard gets work.
        let side = (rows / (2 * shards as usize)).clamp(1, MAX_BLOCK_ROWS);
        let blocks = rows.div_ceil(side);
        let pairs = (0..blocks).flat_map(|one| (one..blocks).map(move |other| (one, other)));
        Self {
            features,
            block_rows: side,
            all: pairs.collect(),
            products: vec![0f32; side * side],
        }
    }

    fn count(&self) -> usize {
        self.all.len()
    }

    /// Computes the similarities between two blocks of embeddings and updates their top-k lists.
    fn process_pair(&mut self, pair: usize, lists: &mut [TopK]) {
        let (one, other) = self.all[pair];
        let rows = self.features.size()[0] as usize;
        let block = |number: usize| {
            let start = number * self.block_rows;
            let length = self.block_rows.min(rows - start) as i64;
            (start, self.features.narrow(0, start as i64, length))
        };
        let ((first, rows), (second, columns)) = (block(one), block(other));
        let product = rows.matmul(&columns.tr());
        self.update_lists(&mut lists[first..], second, &product);
        if one != other {
            self.update_lists(&mut lists[second..], first, &product.tr());
        }
    }

    /// Updates `lists` from the similarity block `product`, whose columns are the embeddings from
    /// index `start` onward.
    fn update_lists(&mut self, lists: &mut [TopK], start: usize, product: &Tensor) {
        let [height, width] = [0, 1].map(|side| product.size()[side] as usize);
        let products = &mut self.products[..height * width];
        product.contiguous().copy_data(products, height * width);
        for (list, line) in lists.iter_mut().zip(products.chunks_exact(width)) {
            list.update(line, start as u32);
        }
    }
}

/// Running top-k by similarity.
#[derive(Debug, Clone)]
struct TopK {
    count: usize,
    /// Similarities in descending order; ties are ordered by ascending index.
    products: Vec<f32>,
    indices: Vec<u32>,
}

impl TopK {
    fn new(count: usize) -> Self {
        Self {
            count,
            products: Vec::new(),
            indices: Vec::new(),
        }
    }

    /// Updates the top-k from `line`, the similarities to consecutive embeddings starting at index
    /// `first`.
    fn update(&mut self, line: &[f32], first: u32) {
        for (place, lanes) in line.chunks(LANES).enumerate() {
            let least = self.threshold();
            if lanes
                .iter()
                .fold(false, |any, product| any | (*product >= least))
            {
                for (lane, product) in lanes.iter().enumerate() {
                    // Rounding can push a cosine similarity above 1.
                    self.insert(product.min(1.0), first + (LANES * place + lane) as u32);
                }
            }
        }
    }

    /// Returns the minimum similarity that a neighbor needs to enter the top k.
    fn threshold(&self) -> f32 {
        match self.products.len() < self.count {
            true => f32::NEG_INFINITY,
            false => self.products.last().copied().unwrap_or(f32::INFINITY),
        }
    }

    fn insert(&mut self, product: f32, index: u32) {
        if product < self.threshold() {
            return;
        }
        let mut place = self.products.partition_point(|other| *other > product);
        while self.products.get(place) == Some(&product) && self.indices[place] < index {
            place += 1;
        }
        if place < self.count {
            self.products.insert(place, product);
            self.indices.insert(place, index);
            self.products.truncate(self.count);
            self.indices.truncate(self.count);
        }
    }
}
