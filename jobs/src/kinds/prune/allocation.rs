//! Sampling of per-layer filter counts within a parameter budget, and of random pruning masks.

use super::job::PruneJob;
use crate::evolution::Chromosome;
use crate::network::{Layer, SizeFormula};
use crate::random::{Purpose, Stream};
use serde::{Deserialize, Serialize};
use std::ops::Range;

/// Resolution of the bisection that scales all layer widths to fit the parameter budget.
const SCALE_STEPS: u32 = 1 << 12;
/// Number of consecutive duplicates after which sampling of distinct layer widths gives up.
const MAX_DUPLICATE_DRAWS: u64 = 32;

/// Sampling ranges for the fraction of filters that each layer keeps. Only relative values matter,
/// since the widths are then scaled to the parameter budget.
#[derive(Debug, Clone, Copy, PartialEq, Serialize, Deserialize)]
pub struct WidthRatios {
    /// Range of the fraction of filters kept in convolution layers.
    pub conv: [f64; 2],
    /// Range of the fraction of units kept in dense layers.
    pub dense: [f64; 2],
}

impl WidthRatios {
    /// The same range of kept-filter fractions for convolution and dense layers.
    pub const EVEN: Self = Self {
        conv: [0.1, 1.0],
        dense: [0.1, 1.0],
    };
}

/// Samples up to `count` distinct lists of layer widths that fill `budget` parameters. The first
/// uses each ratio range's midpoint. Each is scaled to the budget, then grown until no filter fits.
pub fn allocations(
    job: &PruneJob,
    purpose: Purpose,
    shares: &WidthRatios,
    budget: u64,
    count: u32,
) -> Vec<Vec<u32>> {
    let layers = job.network.prunable();
    let filters: Vec<u32> = layers.iter().map(|layer| layer.filters).collect();
    let formula = job.network.size_formula();
    sample_distinct(count, |index, attempt| {
        let mut stream = Stream::new(job.seed, purpose, 1 + index, attempt);
        let drawn = layers.iter().map(|layer| {
            let [low, high] = match job.network.layers.get(layer.layer) {
                Some(Layer::Conv { .. }) => shares.conv,
                _ => shares.dense,
            };
            let place = if index == 0 { 0.5 } else { stream.uniform() };
            low + (high - low) * place
        });
        let drawn: Vec<f64> = drawn.collect();
        maximal_widths(&formula, &filters, &drawn, budget)
    })
}

/// Collects up to `count` distinct values of `draw(index, attempt)`, stopping after [`MAX_DUPLICATE_DRAWS`]
/// consecutive duplicates to bound the driver step.
fn sample_distinct(count: u32, mut draw: impl FnMut(u64, u64) -> Vec<u32>) -> Vec<Vec<u32>> {
    let mut found: Vec<Vec<u32>> = Vec::new();
    for index in 0..u64::from(count) {
        let new = (0..MAX_DUPLICATE_DRAWS)
            .map(|attempt| draw(index, attempt))
            .find(|widths| !found.contains(widths));
        let Some(widths) = new else { break };
        found.push(widths);
    }
    found
}

/// Returns the largest layer widths proportional to `shares` that fit in `budget` parameters, with
/// at least one filter per layer.
pub(super) fn maximal_widths(
    formula: &SizeFormula,
    filters: &[u32],
    shares: &[f64],
    budget: u64,
) -> Vec<u32> {
    // The largest scale keeps every filter, so the search covers all sizes and few filters remain
    // to be added one by one.
    let smallest_share = shares.iter().copied().min_by(f64::total_cmp).unwrap_or(1.0);
    let scaled = |step: u32| -> Vec<u32> {
        let scale = f64::from(step) / f64::from(SCALE_STEPS) / smallest_share;
        let width = |(filters, share): (&u32, &f64)| {
            ((f64::from(*filters) * share * scale) as u32).clamp(1, *filters)
        };
        filters.iter().zip(shares).map(width).collect()
    };
    let fits = |widths: &[u32]| formula.parameters(widths) <= budget;
    // The parameter count is monotonic in the scale, so bisect for the largest scale that fits.
    let (mut fitting, mut too_large) = (0, SCALE_STEPS + 1);
    while too_large - fitting > 1 {
        let middle = (fitting + too_large) / 2;
        if fits(&scaled(middle)) {
            fitting = middle
        } else {
            too_large = middle
        }
    }
    let mut widths = scaled(fitting);
    let mut has_grown = true;
    while has_grown {
        has_grown = false;
        for layer in 0..widths.len() {
            if widths[layer] < filters[layer] {
                widths[layer] += 1;
                if fits(&widths) {
                    has_grown = true
                } else {
                    widths[layer] -= 1
                }
            }
        }
    }
    widths
}

/// Samples a random chromosome with the given layer widths, determined by `seed` and `index`.
pub fn random_with_widths(
    layers: &[Range<u32>],
    widths: &[u32],
    seed: u64,
    index: u64,
) -> Chromosome {
    let mut stream = Stream::new(seed, Purpose::RandomSearch, 0, index);
    let mut chromosome = Chromosome::zeros(layers.last().map_or(0, |last| last.end));
    for (layer, width) in layers.iter().zip(widths) {
        // Sample without replacement using a partial Fisher–Yates shuffle.
        let mut genes: Vec<u32> = layer.clone().collect();
        for place in 0..(*width as usize).min(genes.len()) {
            let other = place + stream.below((genes.len() - place) as u64) as usize;
            genes.swap(place, other);
            chromosome.set(genes[place], true);
        }
    }
    chromosome
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::kinds::prune::PruneKind;

    fn lenet() -> PruneJob {
        let text = "name = \"x\"\nkind = \"evolve.prune\"\n[data]\nset = \"fashion-mnist\"\n[network]\nname = \"lenet\"";
        let driver = crate::job_file::parse("x.toml", text).unwrap().driver;
        driver
            .downcast::<PruneKind>()
            .unwrap()
            .one_shot()
            .unwrap()
            .job()
            .clone()
    }

    /// Layer widths sampled for LeNet are distinct, varied, and fill the parameter budget.
    #[test]
    fn allocations_are_distinct_and_maximal() {
        let job = lenet();
        let budget = job.parameter_budget();
        let formula = job.network.size_formula();
        let all = allocations(&job, Purpose::Allocation, &WidthRatios::EVEN, budget, 60);
        assert_eq!(all.len(), 60);
        for widths in &all {
            assert!(formula.parameters(widths) <= budget);
            for layer in 0..3 {
                let mut wider = widths.clone();
                wider[layer] += 1;
                assert!(
                    wider[layer] > [20, 50, 500][layer] || formula.parameters(&wider) > budget,
                    "{widths:?}"
                );
            }
        }
        for layer in 0..3 {
            let shares: Vec<u32> = all
                .iter()
                .map(|widths| widths[layer] * 100 / [20, 50, 500][layer])
                .collect();
            assert!(
                shares.iter().any(|share| *share < 25) && shares.iter().any(|share| *share > 70),
                "{shares:?}"
            );
        }
        assert_eq!(
            allocations(&job, Purpose::Allocation, &WidthRatios::EVEN, budget, 60),
            all
        );
    }

    /// Raising a layer type's kept-filter ratio makes the sampled layers of that type wider.
    #[test]
    fn ratios_apply_per_layer_type() {
        let job = lenet();
        let shares = WidthRatios {
            conv: [0.5, 1.0],
            dense: [0.05, 0.3],
        };
        let budget = job.parameter_budget();
        let all = allocations(&job, Purpose::FirstGeneration, &shares, budget, 31);
        assert_eq!(all.len(), 31);
        for widths in &all {
            let kept = |layer: usize| f64::from(widths[layer]) / [20.0, 50.0, 500.0][layer];
            assert!(kept(0) > kept(2) && kept(1) > kept(2), "{widths:?}");
        }
    }

    /// Sampling finds layer widths for any parameter budget that fits one filter per layer.
    #[test]
    fn any_budget_is_met() {
        let job = lenet();
        let formula = job.network.size_formula();
        let smallest = formula.parameters(&[1, 1, 1]);
        for budget in [smallest, smallest + 1, 5_000, 431_079, 431_080, u64::MAX] {
            let all = allocations(&job, Purpose::Allocation, &WidthRatios::EVEN, budget, 4);
            assert!(
                !all.is_empty()
                    && all
                        .iter()
                        .all(|widths| formula.parameters(widths) <= budget)
            );
        }
        assert_eq!(
            allocations(&job, Purpose::Allocation, &WidthRatios::EVEN, smallest, 4),
            [[1, 1, 1]]
        );
        assert_eq!(
            allocations(&job, Purpose::Allocation, &WidthRatios::EVEN, u64::MAX, 4),
            [[20, 50, 500]]
        );
    }

    /// Sampling of distinct layer widths gives up on consecutive duplicates, not scattered ones.
    #[test]
    fn consecutive_duplicates_stop_sampling() {
        let search = |count: u32, values: u64, hit_every: u64| {
            let mut draws = 0;
            let found = sample_distinct(count, |_, _| {
                draws += 1;
                vec![(draws / hit_every % values) as u32]
            });
            (found.len(), draws)
        };
        assert_eq!(search(1_000, 3, 1), (3, 3 + MAX_DUPLICATE_DRAWS));
        assert_eq!(search(100, 1_000, 31), (100, 99 * 31));
        assert_eq!(search(0, 3, 1), (0, 0));
    }

    /// Random chromosomes have the requested widths and select filters uniformly.
    #[test]
    fn random_chromosomes_have_the_widths() {
        let job = lenet();
        let layers = job.layers();
        let mut counts = [0u32; 20];
        for index in 0..4_000 {
            let genome = random_with_widths(&layers, &[5, 20, 100], 3, index);
            assert_eq!(job.network.widths(&genome), [5, 20, 100]);
            (0..20).for_each(|gene| counts[gene as usize] += u32::from(genome.gene(gene)));
        }
        assert!(
            counts.iter().all(|count| (880..1120).contains(count)),
            "{counts:?}"
        );
    }
}
