//! Assigns batch shards to ranks and sums their gradients in a fixed binary tree order.

use std::ops::Range;

/// Returns the consecutive batch shards that `rank` computes, so that ranks hold whole subtrees of
/// the reduction tree where possible. The range is empty if no shard is left for `rank`.
///
/// With 4 shards: 2 ranks hold 0–1 and 2–3; 3 ranks hold 0–1, 2 and 3.
pub fn shards_of(rank: u32, world_size: u32, shards: u32) -> Range<u32> {
    let world_size = world_size.max(1);
    // The first ranks take one more.
    let (each, more) = (shards / world_size, shards % world_size);
    let start = |rank: u32| rank * each + rank.min(more);
    start(rank.min(world_size))..start((rank + 1).min(world_size))
}

/// Splits a shard range into maximal aligned power-of-two blocks (reduction subtrees), in order.
pub fn blocks_of(shards: Range<u32>) -> Vec<Range<u32>> {
    let (mut blocks, mut start) = (Vec::new(), shards.start);
    while start < shards.end {
        let aligned = match start {
            0 => u32::MAX.ilog2(),
            start => start.trailing_zeros(),
        };
        let length = 1 << aligned.min((shards.end - start).ilog2());
        blocks.push(start..start + length);
        start += length;
    }
    blocks
}

/// Sums `parts` element-wise over `elements` into `out`, pairwise in a fixed tree order for bitwise
/// reproducibility. The number of parts must be a power of two.
///
/// # Panics
/// Panics if a part is too short.
pub fn tree_sum(parts: &[&[f32]], elements: Range<usize>, out: &mut [f32]) {
    let shards = 0..parts.len() as u32;
    let single: Vec<Range<u32>> = shards.map(|shard| shard..shard + 1).collect();
    tree_sum_of_blocks(&single, parts, elements, out);
}

/// Completes a fixed-order tree sum from partial sums: `parts[k]` is the sum of the shards in
/// `blocks[k]`. The blocks must be consecutive and together form a subtree.
///
/// # Panics
/// Panics if a part is too short.
pub fn tree_sum_of_blocks(
    blocks: &[Range<u32>],
    parts: &[&[f32]],
    elements: Range<usize>,
    out: &mut [f32],
) {
    /// Number of elements summed per pass, so that four such slices fit in the L1 cache.
    const BLOCK: usize = 512;
    let merges = merges(blocks);
    let mut scratch = vec![0f32; BLOCK * parts.len().max(1)];
    for start in elements.clone().step_by(BLOCK) {
        let block = start..elements.end.min(start + BLOCK);
        let length = block.len();
        for (part, row) in parts.iter().zip(scratch.chunks_exact_mut(BLOCK)) {
            row[..length].copy_from_slice(&part[block.clone()]);
        }
        for &(left, right) in &merges {
            let (before, behind) = scratch.split_at_mut(right * BLOCK);
            let left = &mut before[left * BLOCK..][..length];
            left.iter_mut()
                .zip(&behind[..length])
                .for_each(|(a, b)| *a += *b);
        }
        out[block].copy_from_slice(&scratch[..length]);
    }
}

/// Returns the `(target, source)` additions that reduce per-block sums into row 0 in tree order.
fn merges(blocks: &[Range<u32>]) -> Vec<(usize, usize)> {
    let mut left: Vec<(Range<u32>, usize)> = blocks.iter().cloned().zip(0..).collect();
    let (mut merges, mut length) = (Vec::new(), 1);
    while left.len() > 1 {
        let mut merged: Vec<(Range<u32>, usize)> = Vec::with_capacity(left.len());
        for (block, row) in left {
            match merged.last_mut() {
                Some((other, into))
                    if other.len() == length
                        && block.len() == length
                        && other.start % (2 * length as u32) == 0 =>
                {
                    merges.push((*into, row));
                    other.end = block.end;
                }
                _ => merged.push((block, row)),
            }
        }
        left = merged;
        length *= 2;
        assert!(length <= 1 << 31, "{blocks:?} are no subtree");
    }
    merges
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Four shards are summed as `(s0+s1)+(s2+s3)` for every element, whatever range is requested.
    #[test]
    fn four_shards_are_summed_by_pairs() {
        let part = |shard: u32| -> Vec<f32> {
            (0..1500)
                .map(|i| [1.0, 1e7][shard as usize % 2] + 0.1 * i as f32 + shard as f32)
                .collect()
        };
        let parts: Vec<Vec<f32>> = (0..4).map(part).collect();
        let slices: Vec<&[f32]> = parts.iter().map(Vec::as_slice).collect();
        let mut out = vec![0f32; 1500];
        tree_sum(&slices, 0..700, &mut out);
        tree_sum(&slices, 700..1500, &mut out);
        for (i, sum) in out.iter().enumerate() {
            let expected = (parts[0][i] + parts[1][i]) + (parts[2][i] + parts[3][i]);
            assert_eq!(sum.to_bits(), expected.to_bits());
        }
    }

    /// Summing subtrees separately is bit-identical to one tree sum, however shards are split.
    #[test]
    fn blocks_give_the_same_bits() {
        const SHARDS: u32 = 16;
        let part = |shard: u32| -> Vec<f32> {
            let value = |i: u32| (i + 1) as f32 * [1e-3, 1.0, 1e5][(shard + i) as usize % 3];
            (0..700).map(value).collect()
        };
        let parts: Vec<Vec<f32>> = (0..SHARDS).map(part).collect();
        let parts: Vec<&[f32]> = parts.iter().map(Vec::as_slice).collect();
        let mut expected = vec![0f32; 700];
        tree_sum(&parts, 0..700, &mut expected);
        for cuts in [vec![8], vec![12], vec![3, 11], vec![1, 2, 7], vec![]] {
            let ends = cuts.iter().copied().chain([SHARDS]);
            let starts = std::iter::once(0).chain(cuts.iter().copied());
            let blocks: Vec<Range<u32>> = starts
                .zip(ends)
                .flat_map(|(start, end)| blocks_of(start..end))
                .collect();
            let sums: Vec<Vec<f32>> = blocks
                .iter()
                .map(|block| {
                    let mut sum = vec![0f32; 700];
                    let own = &parts[block.start as usize..block.end as usize];
                    tree_sum(own, 0..700, &mut sum);
                    sum
                })
                .collect();
            let sums: Vec<&[f32]> = sums.iter().map(Vec::as_slice).collect();
            let mut out = vec![0f32; 700];
            tree_sum_of_blocks(&blocks, &sums, 0..700, &mut out);
            assert!(
                out.iter()
                    .zip(&expected)
                    .all(|(a, b)| a.to_bits() == b.to_bits()),
                "{cuts:?}"
            );
        }
        assert_eq!(blocks_of(3..8), [3..4, 4..8]);
        assert_eq!(blocks_of(0..6), [0..4, 4..6]);
    }

    /// The ranks' shard ranges cover all shards of a batch, in order and without gaps.
    #[test]
    fn ranks_hold_consecutive_shards() {
        for shards in [1, 2, 4, 8] {
            for world_size in 1..=shards {
                let all: Vec<u32> = (0..world_size)
                    .flat_map(|rank| shards_of(rank, world_size, shards))
                    .collect();
                assert_eq!(all, (0..shards).collect::<Vec<u32>>());
                assert!(
                    (0..world_size).all(|rank| !shards_of(rank, world_size, shards).is_empty())
                );
            }
        }
        assert_eq!(shards_of(0, 3, 4), 0..2);
    }
}
