//! The registry of kernels that need libtorch.

use crate::{classify, enrich, explain, graph, prune, reid};
use evoring_runtime::kernel::Kernel;

/// The kernels of the built-in methods.
pub const KERNELS: &[Kernel] = &[
    classify::TRAIN,
    classify::EVALUATE,
    classify::PREDICT,
    prune::RANK,
    prune::EVALUATE,
    prune::TUNE,
    enrich::TRAIN,
    enrich::PROPOSE,
    explain::EXPLAIN,
    graph::DISTIL,
    reid::TRAIN,
    reid::SEARCH,
];
