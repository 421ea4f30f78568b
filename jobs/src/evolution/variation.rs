//! Crossover, mutation and repair of pruning masks. `layers` holds each layer's gene range.

use super::Chromosome;
use crate::network::SizeFormula;
use crate::random::Stream;
use std::ops::Range;

/// Samples a range of genes. Both ends come from `0..=genes`, so the last gene can be included.
fn segment(genes: u32, stream: &mut Stream) -> Range<u32> {
    let ends = [(); 2].map(|()| stream.below(u64::from(genes) + 1) as u32);
    ends[0].min(ends[1])..ends[0].max(ends[1])
}

/// Two-point crossover: swaps one random segment.
pub fn swap_segment(a: &mut Chromosome, b: &mut Chromosome, stream: &mut Stream) {
    let inside = segment(a.len(), stream);
    a.swap(b, inside);
}

/// Uniform crossover: swaps each gene with probability ½.
pub fn swap_uniformly(a: &mut Chromosome, b: &mut Chromosome, stream: &mut Stream) {
    a.swap_where(b, || stream.bits());
}

/// Inverts a random range of a chromosome's genes and returns the range.
pub fn invert_segment(chromosome: &mut Chromosome, stream: &mut Stream) -> Range<u32> {
    let inside = segment(chromosome.len(), stream);
    chromosome.invert(inside.clone());
    inside
}

/// Flips each gene with probability `mean_genes / genes`.
pub fn flip_bits(chromosome: &mut Chromosome, mean_genes: f64, stream: &mut Stream) {
    let probability = (mean_genes / f64::from(chromosome.len().max(1))).min(1.0);
    if probability <= 0.0 {
        return;
    }
    // Sample the geometrically distributed gaps between flips instead of testing every gene.
    let log_of_staying = libm::log1p(-probability);
    let mut gene = 0;
    while gene < chromosome.len() {
        let distance = libm::log1p(-stream.uniform()) / log_of_staying;
        // The float-to-integer cast saturates.
        gene = u32::saturating_add(gene, distance as u32);
        chromosome.invert(gene..gene.saturating_add(1));
        gene = gene.saturating_add(1);
    }
}

/// Swap mutation: replaces kept filters with random removed filters of the same layer, `mean_genes`
/// of them on average. Layer widths are preserved.
pub fn swap_filters(
    chromosome: &mut Chromosome,
    layers: &[Range<u32>],
    mean_genes: f64,
    stream: &mut Stream,
) {
    let kept_in_all = layers
        .iter()
        .map(|layer| chromosome.count(layer.clone()))
        .sum::<u32>();
    let probability = mean_genes / f64::from(kept_in_all.max(1));
    for layer in layers {
        let (kept, mut removed): (Vec<u32>, Vec<u32>) =
            layer.clone().partition(|gene| chromosome.gene(*gene));
        for gene in kept {
            if stream.uniform() < probability && !removed.is_empty() {
                let place = stream.below(removed.len() as u64) as usize;
                let other = std::mem::replace(&mut removed[place], gene);
                chromosome.set(gene, false);
                chromosome.set(other, true);
            }
        }
    }
}

/// Restores one random filter in each layer whose filters a pruning mask all removes.
pub fn repair(chromosome: &mut Chromosome, layers: &[Range<u32>], stream: &mut Stream) {
    for layer in layers {
        if chromosome.count(layer.clone()) == 0 {
            let back = stream.below(u64::from(layer.end - layer.start)) as u32;
            chromosome.set(layer.start + back, true);
        }
    }
}

/// Parameter budget that offspring are resized to, and the filter ranking that guides this.
#[derive(Debug, Clone, Copy)]
pub struct BudgetRepair<'a> {
    /// Parameter count as a function of the layer widths.
    pub formula: &'a SizeFormula,
    /// Maximum parameter count.
    pub budget: u64,
    /// Normalized L1-norm rank of each gene within its layer: 0 for the largest norm, near 1 for
    /// the smallest.
    pub weakness: &'a [f64],
}

/// Choice of the filter with the smaller or the larger L1 norm out of two random ones.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Preferred {
    Weaker,
    Stronger,
}

impl BudgetRepair<'_> {
    /// Samples two `(layer, gene)` pairs from `filters`; removes and returns the `preferred` one.
    fn take(
        &self,
        filters: &mut Vec<(usize, u32)>,
        preferred: Preferred,
        stream: &mut Stream,
    ) -> (usize, u32) {
        let [a, b] = [(); 2].map(|()| stream.below(filters.len() as u64) as usize);
        let weakness = |place: usize| self.weakness[filters[place].1 as usize];
        let is_a_stronger = weakness(a) < weakness(b);
        let is_a_taken = is_a_stronger == (preferred == Preferred::Stronger);
        filters.swap_remove(if is_a_taken { a } else { b })
    }
}

/// Fits a chromosome to the parameter budget.
///
/// Removes filters until the network is within the budget, keeping at least one per layer, then
/// restores filters until no more fit. Binary tournaments favor removing filters with a low L1 norm
/// and restoring those with a high one.
///
/// When networks within the budget are ranked by accuracy alone, an over-budget offspring wastes an
/// evaluation and one far below the budget is at a disadvantage. Large norms are favored because
/// filters chosen by accuracy alone gained less from fine-tuning.
pub fn fit_to_budget(
    chromosome: &mut Chromosome,
    layers: &[Range<u32>],
    size: BudgetRepair<'_>,
    stream: &mut Stream,
) {
    let mut widths: Vec<u32> = layers
        .iter()
        .map(|layer| chromosome.count(layer.clone()))
        .collect();
    let mut parameters = size.formula.parameters(&widths);
    let filters_with = |chromosome: &Chromosome, is_kept: bool| -> Vec<(usize, u32)> {
        let all = layers.iter().enumerate();
        all.flat_map(|(layer, genes)| genes.clone().map(move |gene| (layer, gene)))
            .filter(|(_, gene)| chromosome.gene(*gene) == is_kept)
            .collect()
    };
    let mut kept = filters_with(chromosome, true);
    while parameters > size.budget && !kept.is_empty() {
        let (layer, gene) = size.take(&mut kept, Preferred::Weaker, stream);
        if widths[layer] > 1 {
            parameters -= size.formula.parameters_per_filter(&widths, layer);
            widths[layer] -= 1;
            chromosome.set(gene, false);
        }
    }
    let mut removed = filters_with(chromosome, false);
    while parameters <= size.budget && !removed.is_empty() {
        let (layer, gene) = size.take(&mut removed, Preferred::Stronger, stream);
        // The parameter cost of one more filter does not depend on the width of its own layer.
        let more = size.formula.parameters_per_filter(&widths, layer);
        if more <= size.budget - parameters {
            parameters += more;
            widths[layer] += 1;
            chromosome.set(gene, true);
        } else {
            // Widths only grow from here, so no other filter of this layer fits either.
            removed.retain(|(other, _)| *other != layer);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::network::NetworkSpec;
    use crate::random::Purpose;
    use proptest::prelude::*;

    fn random(genes: u32, seed: u64) -> Chromosome {
        let mut stream = Stream::new(seed, Purpose::FirstGeneration, 0, 0);
        let mut chromosome = Chromosome::zeros(genes);
        (0..genes).for_each(|gene| chromosome.set(gene, stream.below(2) == 1));
        chromosome
    }

    /// Fitting a mask to the parameter budget favors large-norm filters but keeps some weak ones.
    #[test]
    fn budget_repair_favors_large_norms() {
        let network = NetworkSpec::lenet(10);
        let layers: Vec<Range<u32>> = network.prunable().iter().map(|each| each.genes()).collect();
        let place = |gene: u32| {
            let layer = layers.iter().find(|layer| layer.contains(&gene)).unwrap();
            f64::from(gene - layer.start) / f64::from(layer.end - layer.start)
        };
        let weakness: Vec<f64> = (0..570).map(place).collect();
        let size = BudgetRepair {
            formula: &network.size_formula(),
            budget: network.parameters() / 4,
            weakness: &weakness,
        };
        let mut smallest = Chromosome::zeros(570);
        layers
            .iter()
            .for_each(|layer| smallest.set(layer.start, true));
        for start in [Chromosome::ones(570), smallest] {
            let mut sums = [(0.0, 0.0); 2];
            for index in 0..50 {
                let mut child = start.clone();
                fit_to_budget(
                    &mut child,
                    &layers,
                    size,
                    &mut Stream::new(1, Purpose::Breeding, 0, index),
                );
                for gene in 70..570 {
                    let sum = &mut sums[usize::from(child.gene(gene))];
                    *sum = (sum.0 + weakness[gene as usize], sum.1 + 1.0);
                }
            }
            let [removed, kept] = sums.map(|(sum, count)| sum / count);
            assert!(kept + 0.05 < removed, "{kept} {removed}");
            assert!(kept > 0.15 && removed < 0.85, "{kept} {removed}");
        }
    }

    proptest! {
        /// Two-point and uniform crossover preserve the pair's number of ones at each gene
        /// position.
        #[test]
        fn crossover_preserves_per_locus_bit_sums(genes in 1u32..200, seed in any::<u64>(), uniform in any::<bool>()) {
            let (a, b) = (random(genes, seed), random(genes, !seed));
            let (mut x, mut y) = (a.clone(), b.clone());
            let mut stream = Stream::new(seed, Purpose::Breeding, 0, 0);
            if uniform { swap_uniformly(&mut x, &mut y, &mut stream) } else { swap_segment(&mut x, &mut y, &mut stream) }
            for gene in 0..genes {
                let sum = |p: &Chromosome, q: &Chromosome| u8::from(p.gene(gene)) + u8::from(q.gene(gene));
                prop_assert_eq!(sum(&a, &b), sum(&x, &y));
            }
        }

        /// Inverting the same range of genes twice restores the original chromosome.
        #[test]
        fn mutation_is_an_involution(genes in 1u32..200, seed in any::<u64>()) {
            let parent = random(genes, seed);
            let mut child = parent.clone();
            let inside = invert_segment(&mut child, &mut Stream::new(seed, Purpose::Breeding, 0, 0));
            prop_assert_eq!(child == parent, inside.is_empty());
            child.invert(inside);
            prop_assert_eq!(child, parent);
        }

        /// Swap mutation preserves layer widths.
        #[test]
        fn exchange_keeps_widths(seed in any::<u64>(), mean in 0.0f64..30.0) {
            let layers = [0..20, 20..70, 70..130];
            let parent = random(130, seed);
            let mut child = parent.clone();
            swap_filters(&mut child, &layers, mean, &mut Stream::new(seed, Purpose::Breeding, 0, 0));
            for layer in layers {
                prop_assert_eq!(child.count(layer.clone()), parent.count(layer));
            }
        }

        /// Repairing a pruning mask gives each empty layer one filter and leaves other layers
        /// alone.
        #[test]
        fn empty_layers_are_repaired(seed in any::<u64>(), empty in 0usize..3) {
            let layers = [0..3, 3..64, 64..70];
            let mut chromosome = random(70, seed);
            layers[empty].clone().for_each(|gene| chromosome.set(gene, false));
            let before = chromosome.clone();
            repair(&mut chromosome, &layers, &mut Stream::new(seed, Purpose::Breeding, 0, 0));
            for layer in layers {
                match before.count(layer.clone()) {
                    0 => prop_assert_eq!(chromosome.count(layer), 1),
                    _ => layer.for_each(|gene| assert_eq!(chromosome.gene(gene), before.gene(gene))),
                }
            }
        }
    }

    /// A random crossover or mutation segment covers gene i of L with probability 2 (i+1) (L−i) /
    /// (L+1)², so the last gene is reachable.
    #[test]
    fn the_last_gene_is_reachable() {
        let mut stream = Stream::new(9, Purpose::Breeding, 0, 0);
        let mut inverted = [0u32; 10];
        let mut swapped = [0u32; 10];
        for _ in 0..40_000 {
            let mut child = Chromosome::zeros(10);
            invert_segment(&mut child, &mut stream);
            let (mut a, mut b) = (Chromosome::zeros(10), Chromosome::ones(10));
            swap_segment(&mut a, &mut b, &mut stream);
            for gene in 0..10 {
                inverted[gene as usize] += u32::from(child.gene(gene));
                swapped[gene as usize] += u32::from(a.gene(gene));
            }
        }
        for gene in 0..10 {
            let expected = 2.0 * (gene as f64 + 1.0) * (10.0 - gene as f64) / 121.0;
            for counts in [inverted, swapped] {
                let share = f64::from(counts[gene]) / 40_000.0;
                assert!(
                    (share - expected).abs() < 0.01,
                    "gene {gene}: got {share}, expected {expected}"
                );
            }
        }
    }

    /// On average a segment covers a third of the genes, and a bit flip changes
    /// `genes_per_mutation`.
    #[test]
    fn mutations_have_their_mean_size() {
        let mut stream = Stream::new(2, Purpose::Breeding, 0, 0);
        let full = Chromosome::ones(570);
        let mut changed = [0u64; 2];
        for _ in 0..10_000 {
            let (mut a, mut b) = (full.clone(), full.clone());
            invert_segment(&mut a, &mut stream);
            flip_bits(&mut b, 4.0, &mut stream);
            changed[0] += u64::from(570 - a.count(0..570));
            changed[1] += u64::from(570 - b.count(0..570));
        }
        let mean = changed.map(|sum| sum as f64 / 10_000.0);
        assert!((mean[0] - 190.0).abs() < 5.0, "{mean:?}");
        assert!((mean[1] - 4.0).abs() < 0.1, "{mean:?}");
    }

    /// Bit flips are uniform over genes, including at probabilities 0 and 1.
    #[test]
    fn flips_reach_every_gene() {
        let mut stream = Stream::new(4, Purpose::Breeding, 0, 0);
        let mut counts = [0u32; 20];
        for _ in 0..20_000 {
            let mut child = Chromosome::zeros(20);
            flip_bits(&mut child, 3.0, &mut stream);
            (0..20).for_each(|gene| counts[gene as usize] += u32::from(child.gene(gene)));
        }
        assert!(
            counts.iter().all(|count| (2_800..3_200).contains(count)),
            "{counts:?}"
        );
        for (mean, expected) in [(0.0, 0), (20.0, 20), (1e9, 20)] {
            let mut child = Chromosome::zeros(20);
            flip_bits(&mut child, mean, &mut stream);
            assert_eq!(child.count(0..20), expected);
        }
    }
}
