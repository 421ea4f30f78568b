//! Filter ranking by L1 norm, from which the driver derives all L1-norm prunings.

use super::calls::RankItem;
use crate::driver::DriverError;
use crate::network::NetworkSpec;
use crate::step::{error, results};

/// Maximum filters that one work item ranks by L1 norm, so that the ranks fit in its result.
const MAX_FILTERS_PER_ITEM: u32 = 100;

/// Splits the L1-norm ranking of all prunable filters into work items.
pub(super) fn rank_items(network: &NetworkSpec) -> Vec<RankItem> {
    let mut items = Vec::new();
    for (layer, prunable) in network.prunable().iter().enumerate() {
        for first in (0..prunable.filters).step_by(MAX_FILTERS_PER_ITEM as usize) {
            let count = MAX_FILTERS_PER_ITEM.min(prunable.filters - first);
            items.push(RankItem {
                layer: layer as u32,
                first,
                count,
            });
        }
    }
    items
}

/// Converts per-filter ranks into each layer's filter indices, sorted by descending L1 norm.
pub(super) fn l1_order(
    network: &NetworkSpec,
    bytes: &[Vec<u8>],
) -> Result<Vec<Vec<u32>>, DriverError> {
    let items = rank_items(network);
    let ranks: Vec<Vec<u16>> = results("ranking", bytes, items.len())?;
    let mut order: Vec<Vec<Option<u32>>> = network
        .prunable()
        .iter()
        .map(|layer| vec![None; layer.filters as usize])
        .collect();
    for (
        RankItem {
            layer,
            first,
            count,
        },
        ranks,
    ) in items.iter().zip(&ranks)
    {
        let wrong = || {
            error(format!(
                "ranking: layer {layer}: expected each rank once, got {ranks:?} for {count} filters from {first}"
            ))
        };
        if ranks.len() != *count as usize {
            return Err(wrong());
        }
        for (filter, rank) in (*first..).zip(ranks) {
            let place = order[*layer as usize]
                .get_mut(usize::from(*rank))
                .ok_or_else(wrong)?;
            if place.replace(filter).is_some() {
                return Err(wrong());
            }
        }
    }
    let whole = |layer: Vec<Option<u32>>| layer.into_iter().collect::<Option<Vec<u32>>>();
    let order: Option<Vec<Vec<u32>>> = order.into_iter().map(whole).collect();
    order.ok_or_else(|| error("ranking: a rank is missing"))
}
