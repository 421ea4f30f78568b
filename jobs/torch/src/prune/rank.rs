//! Kernel `prune.rank`: ranks a layer's filters by L1 norm.

use crate::nn::weights::{Weights, float_values};
use evoring_jobs::calls;
use evoring_jobs::kinds::prune::calls::{RankCall, RankItem};
use evoring_runtime::KernelError;
use evoring_runtime::kernel::{MapKernel, Output, Work};
use std::path::Path;

pub(super) struct Rank;

impl MapKernel for Rank {
    fn item(&mut self, work: &Work<'_>, item: &[u8]) -> Result<Output, KernelError> {
        let ranks = rank_filters(&work.call()?, work.input(0)?.0, &calls::decode(item)?)?;
        Ok(Output::of(&ranks))
    }
}

/// Returns the ranks of the requested filters within their layer. Rank 0 has the largest norm; ties
/// are broken by index.
fn rank_filters(call: &RankCall, weights: &Path, item: &RankItem) -> Result<Vec<u16>, KernelError> {
    call.network
        .validate()
        .map_err(|error| KernelError::InvalidArgument(error.to_string()))?;
    let prunable = call.network.prunable();
    let unfit = || {
        KernelError::InvalidArgument(format!(
            "{item:?} is out of range for a network with {} prunable layers",
            prunable.len()
        ))
    };
    let layer = prunable.get(item.layer as usize).ok_or_else(unfit)?;
    let end = item
        .first
        .checked_add(item.count)
        .filter(|end| *end <= layer.filters)
        .ok_or_else(unfit)?;
    let weights = Weights::load(weights, &call.network)?;
    let ranks = ranks(
        &float_values(weights.tensor(layer.layer, "weight")),
        layer.filters as usize,
    );
    Ok(ranks[item.first as usize..end as usize].to_vec())
}

/// Returns the L1-norm rank of each of `filters` filters, whose weights are stored consecutively.
fn ranks(weights: &[f32], filters: usize) -> Vec<u16> {
    let norm = |filter: &[f32]| {
        filter
            .iter()
            .map(|value| f64::from(value.abs()))
            .sum::<f64>()
    };
    let norms: Vec<f64> = weights
        .chunks_exact(weights.len() / filters)
        .map(norm)
        .collect();
    let mut order: Vec<usize> = (0..filters).collect();
    order.sort_by(|a, b| norms[*b].total_cmp(&norms[*a]).then(a.cmp(b)));
    let mut ranks = vec![0; filters];
    order
        .into_iter()
        .enumerate()
        .for_each(|(rank, filter)| ranks[filter] = rank as u16);
    ranks
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The filter with the largest L1 norm gets rank 0, and ties are broken by index.
    #[test]
    fn largest_first_ties_by_index() {
        assert_eq!(
            ranks(&[1.0, 1.0, -3.0, 0.0, 2.0, 0.0, 0.0, -2.0], 4),
            [1, 0, 2, 3]
        );
    }
}
