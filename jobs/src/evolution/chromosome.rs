//! Chromosomes: bit strings with one gene per filter, where 1 means that the filter is kept.

use serde::{Deserialize, Serialize};
use std::fmt;

/// A fixed-length bit string. Deserialization rejects non-canonical encodings, so equal chromosomes
/// serialize to equal bytes.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(try_from = "Encoded")]
pub struct Chromosome {
    genes: u32,
    words: Vec<u64>,
}

/// Deserialized chromosome before validation.
#[derive(Deserialize)]
struct Encoded {
    genes: u32,
    words: Vec<u64>,
}

impl TryFrom<Encoded> for Chromosome {
    type Error = &'static str;

    fn try_from(Encoded { genes, words }: Encoded) -> Result<Self, Self::Error> {
        let chromosome = Self { genes, words };
        let message = "invalid chromosome: expected one word per 64 genes and zero padding after the last gene";
        if chromosome.is_canonical() {
            Ok(chromosome)
        } else {
            Err(message)
        }
    }
}

impl fmt::Display for Chromosome {
    /// Formats the chromosome as one digit per gene, `1` for a kept filter.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut digits = String::with_capacity(self.genes as usize);
        let mut left = self.genes;
        for word in &self.words {
            digits
                .extend((0..left.min(64)).map(|bit| if word >> bit & 1 == 1 { '1' } else { '0' }));
            left = left.saturating_sub(64);
        }
        f.write_str(&digits)
    }
}

impl Chromosome {
    /// Creates a chromosome with all genes set.
    pub fn ones(genes: u32) -> Self {
        let mut chromosome = Self {
            genes,
            words: vec![u64::MAX; (genes as usize).div_ceil(64)],
        };
        chromosome.clear_tail();
        chromosome
    }

    /// Creates a chromosome with all genes cleared.
    pub fn zeros(genes: u32) -> Self {
        Self {
            genes,
            words: vec![0; (genes as usize).div_ceil(64)],
        }
    }

    /// Returns the number of genes.
    pub fn len(&self) -> u32 {
        self.genes
    }

    /// Returns whether the chromosome has no genes.
    pub fn is_empty(&self) -> bool {
        self.genes == 0
    }

    /// Returns the gene at `index`, or `false` if out of range.
    pub fn gene(&self, index: u32) -> bool {
        index < self.genes && self.words[index as usize / 64] >> (index % 64) & 1 == 1
    }

    /// Sets gene `index`; ignored if out of range.
    pub fn set(&mut self, index: u32, value: bool) {
        if index < self.genes {
            let bit = 1u64 << (index % 64);
            let word = &mut self.words[index as usize / 64];
            if value { *word |= bit } else { *word &= !bit }
        }
    }

    /// Parses the [`fmt::Display`] format. Returns `None` for any character other than `0` and `1`.
    pub fn parse(digits: &str) -> Option<Self> {
        let mut chromosome = Self::zeros(digits.len().try_into().ok()?);
        for (gene, digit) in digits.bytes().enumerate() {
            match digit {
                b'0' => {}
                b'1' => chromosome.set(gene as u32, true),
                _ => return None,
            }
        }
        Some(chromosome)
    }

    /// Counts the set genes in `range`, clamped to the chromosome length.
    pub fn count(&self, range: std::ops::Range<u32>) -> u32 {
        self.masks(range)
            .map(|(word, mask)| (self.words[word] & mask).count_ones())
            .sum()
    }

    /// Inverts the genes in `range`, clamped to the chromosome length.
    pub fn invert(&mut self, range: std::ops::Range<u32>) {
        for (word, mask) in self.masks(range) {
            self.words[word] ^= mask;
        }
    }

    /// Exchanges the genes in `range` with those of `other`, which must have the same length.
    pub fn swap(&mut self, other: &mut Self, range: std::ops::Range<u32>) {
        for (word, mask) in self.masks(range) {
            let (Some(a), Some(b)) = (self.words.get_mut(word), other.words.get_mut(word)) else {
                return;
            };
            let difference = (*a ^ *b) & mask;
            *a ^= difference;
            *b ^= difference;
        }
    }

    /// Swaps the genes selected by `mask` with `other`, which must have the same length. Each call
    /// of `mask` covers 64 genes.
    pub fn swap_where(&mut self, other: &mut Self, mut mask: impl FnMut() -> u64) {
        // The padding bits of both chromosomes are zero, so swapping them has no effect.
        for (a, b) in self.words.iter_mut().zip(&mut other.words) {
            let difference = (*a ^ *b) & mask();
            *a ^= difference;
            *b ^= difference;
        }
    }

    /// Yields the index of each word that overlaps `range`, with a mask of the overlapping bits.
    fn masks(&self, range: std::ops::Range<u32>) -> impl Iterator<Item = (usize, u64)> + use<> {
        let (start, end) = (range.start, range.end.min(self.genes));
        let words = if start < end {
            start / 64..(end - 1) / 64 + 1
        } else {
            0..0
        };
        words.map(move |word| {
            let low = start.saturating_sub(word * 64).min(63);
            let high = (end - word * 64).min(64);
            (word as usize, (u64::MAX << low) & (u64::MAX >> (64 - high)))
        })
    }

    /// Returns whether the encoding is canonical: the word count matches the length and all padding
    /// bits are zero.
    pub fn is_canonical(&self) -> bool {
        let rest = self.genes % 64;
        let has_clear_tail = rest == 0 || self.words.last().is_none_or(|last| last >> rest == 0);
        self.words.len() == (self.genes as usize).div_ceil(64) && has_clear_tail
    }

    fn clear_tail(&mut self) {
        let rest = self.genes % 64;
        if rest != 0
            && let Some(last) = self.words.last_mut()
        {
            *last &= (1u64 << rest) - 1;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn range(genes: u32) -> impl Strategy<Value = (u32, u32)> {
        (0..=genes, 0..=genes).prop_map(|(a, b)| (a.min(b), a.max(b)))
    }

    proptest! {
        /// Counting, inverting and swapping gene ranges 64 bits at a time matches per-gene loops.
        #[test]
        fn ranges_match_single_genes(
            genes in 1u32..300,
            seed in any::<u64>(),
            cut in (0.0f64..=1.0, 0.0f64..=1.0),
        ) {
            let mut stream = crate::random::Stream::new(seed, crate::random::Purpose::Breeding, 0, 0);
            let mut draw = || {
                let mut drawn = Chromosome::zeros(genes);
                (0..genes).for_each(|gene| drawn.set(gene, stream.below(2) == 1));
                drawn
            };
            let (a, b) = (draw(), draw());
            let cut = [cut.0, cut.1].map(|at| (at * f64::from(genes)) as u32);
            let inside = cut[0].min(cut[1])..cut[0].max(cut[1]);
            prop_assert_eq!(a.count(inside.clone()), inside.clone().filter(|gene| a.gene(*gene)).count() as u32);
            let mut inverted = a.clone();
            inverted.invert(inside.clone());
            let (mut x, mut y) = (a.clone(), b.clone());
            x.swap(&mut y, inside.clone());
            for gene in 0..genes {
                let is_inside = inside.contains(&gene);
                prop_assert_eq!(inverted.gene(gene), a.gene(gene) ^ is_inside);
                prop_assert_eq!(x.gene(gene), if is_inside { b.gene(gene) } else { a.gene(gene) });
                prop_assert_eq!(y.gene(gene), if is_inside { a.gene(gene) } else { b.gene(gene) });
            }
            prop_assert!(inverted.is_canonical() && x.is_canonical() && y.is_canonical());
            prop_assert_eq!(Chromosome::parse(&a.to_string()), Some(a.clone()));
            let bytes = postcard::to_allocvec(&a).unwrap();
            prop_assert_eq!(postcard::from_bytes::<Chromosome>(&bytes).unwrap(), a);
        }

        /// Gene ranges are clamped to the chromosome length.
        #[test]
        fn ranges_end_at_the_last_gene(genes in 0u32..200, (from, to) in range(400)) {
            let mut chromosome = Chromosome::zeros(genes);
            chromosome.invert(from..to);
            prop_assert!(chromosome.is_canonical());
            prop_assert_eq!(chromosome.count(0..u32::MAX), to.min(genes).saturating_sub(from));
        }

        /// Decoding arbitrary bytes yields a canonical chromosome or an error.
        #[test]
        fn decoding_never_panics(bytes in proptest::collection::vec(any::<u8>(), 0..64)) {
            if let Ok(chromosome) = postcard::from_bytes::<Chromosome>(&bytes) {
                prop_assert!(chromosome.is_canonical());
            }
        }
    }

    /// Decoding a chromosome rejects nonzero padding bits and wrong word counts.
    #[test]
    fn non_canonical_encodings_are_rejected() {
        for (genes, words) in [
            (3u32, vec![8u64]),
            (3, vec![]),
            (3, vec![1, 0]),
            (64, vec![]),
        ] {
            let bytes = postcard::to_allocvec(&(genes, words)).unwrap();
            assert!(postcard::from_bytes::<Chromosome>(&bytes).is_err());
        }
    }
}
