//! Real-valued encoding of layer widths and filter choices.

use super::super::allocation::maximal_widths;
use crate::evolution::{Chromosome, keep_top_filters};
use crate::network::{Layer, NetworkSpec, SizeFormula};
use crate::random::Stream;
use serde::{Deserialize, Serialize};
use std::ops::Range;

/// Sampling ranges of width ratios. Dense layers get less: they hold most parameters and are least
/// sensitive to pruning.
const CONV_WIDTH_RATIOS: [f64; 2] = [0.25, 1.0];
const DENSE_WIDTH_RATIOS: [f64; 2] = [0.05, 0.5];
/// Mutation probability and standard deviation for a layer's log width ratio; `KEY_MUTATION` is the
/// same for a filter's priority.
const RATIO_MUTATION: (f64, f64) = (0.4, 0.4);
const KEY_MUTATION: (f64, f64) = (0.1, 0.7);

/// Pruning candidate: a width ratio per layer and a priority (key) per filter. Widths are scaled to
/// the parameter budget and each layer keeps its top keys, so every candidate has the target size
/// and mutations are local.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub(super) struct Candidate {
    /// Natural logarithm of each layer's width ratio.
    log_ratios: Vec<f64>,
    keys: Vec<f32>,
}

/// Space of a network's pruning candidates: its layers, width ranges and L1 filter ranking.
pub(super) struct SearchSpace {
    layers: Vec<Range<u32>>,
    filters: Vec<u32>,
    ratio_ranges: Vec<[f64; 2]>,
    formula: SizeFormula,
    /// Filters of each layer, largest L1 norm first.
    l1: Vec<Vec<u32>>,
}

impl SearchSpace {
    pub(super) fn new(network: &NetworkSpec, l1: &[Vec<u32>]) -> Self {
        let layers = network.prunable();
        let shares = |layer: usize| match network.layers.get(layer) {
            Some(Layer::Conv { .. }) => CONV_WIDTH_RATIOS,
            _ => DENSE_WIDTH_RATIOS,
        };
        Self {
            filters: layers.iter().map(|layer| layer.filters).collect(),
            ratio_ranges: layers.iter().map(|layer| shares(layer.layer)).collect(),
            layers: layers.iter().map(|layer| layer.genes()).collect(),
            formula: network.size_formula(),
            l1: l1.to_vec(),
        }
    }

    /// Returns the mask that keeps the `widths[l]` filters of largest L1 norm in each layer `l`.
    pub(super) fn l1(&self, widths: &[u32]) -> Chromosome {
        keep_top_filters(&self.layers, &self.l1, widths)
    }

    /// Returns the number of filters that `genome` keeps in each layer.
    pub(super) fn widths(&self, genome: &Chromosome) -> Vec<u32> {
        let layers = self.layers.iter();
        layers.map(|genes| genome.count(genes.clone())).collect()
    }

    /// Returns the largest widths within `budget` parameters that keep the same fraction of every
    /// layer.
    pub(super) fn uniform_widths(&self, budget: u64) -> Vec<u32> {
        let shares = vec![1.0; self.filters.len()];
        maximal_widths(&self.formula, &self.filters, &shares, budget)
    }

    /// Samples a candidate with random layer widths and filters ordered by L1 norm.
    pub(super) fn sample(&self, stream: &mut Stream) -> Candidate {
        let share = |[low, high]: &[f64; 2]| stream.between(libm::log(*low), libm::log(*high));
        Candidate {
            log_ratios: self.ratio_ranges.iter().map(share).collect(),
            keys: self.l1.iter().flat_map(|order| l1_keys(order)).collect(),
        }
    }

    /// Applies per-layer uniform crossover, then Gaussian mutation.
    pub(super) fn breed(&self, parents: [&Candidate; 2], stream: &mut Stream) -> Candidate {
        let mut child = parents[0].clone();
        for (layer, genes) in self.layers.iter().enumerate() {
            let parent = parents[stream.below(2) as usize];
            let genes = genes.start as usize..genes.end as usize;
            child.log_ratios[layer] = parent.log_ratios[layer];
            child.keys[genes.clone()].copy_from_slice(&parent.keys[genes]);
        }
        let mut moved = |(rate, distance): (f64, f64)| match stream.uniform() < rate {
            true => distance * stream.normal(),
            false => 0.0,
        };
        for share in &mut child.log_ratios {
            *share += moved(RATIO_MUTATION);
        }
        for key in &mut child.keys {
            *key += moved(KEY_MUTATION) as f32;
        }
        child
    }

    /// Decodes a candidate into a filter mask with at most `budget` parameters.
    pub(super) fn genome(&self, candidate: &Candidate, budget: u64) -> Chromosome {
        let shares: Vec<f64> = candidate
            .log_ratios
            .iter()
            .map(|log| libm::exp(*log))
            .collect();
        let widths = maximal_widths(&self.formula, &self.filters, &shares, budget);
        let order = |genes: &Range<u32>| {
            let keys = &candidate.keys[genes.start as usize..genes.end as usize];
            let mut order: Vec<u32> = (0..keys.len() as u32).collect();
            let key = |filter: &u32| keys[*filter as usize];
            order.sort_by(|a, b| key(b).total_cmp(&key(a)));
            order
        };
        let orders: Vec<Vec<u32>> = self.layers.iter().map(order).collect();
        keep_top_filters(&self.layers, &orders, &widths)
    }
}

/// Returns evenly spaced keys that rank a layer's filters by L1 norm, with mean 0 and standard
/// deviation 1.
fn l1_keys(order: &[u32]) -> Vec<f32> {
    let mut keys = vec![0.0; order.len()];
    for (place, filter) in order.iter().enumerate() {
        let place = (place as f64 + 0.5) / order.len() as f64;
        keys[*filter as usize] = ((0.5 - place) * 12f64.sqrt()) as f32;
    }
    keys
}
