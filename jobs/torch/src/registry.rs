//! The registry of kernels that need libtorch.

use crate::{attribution, classify, enrich, graph, prune, reid};
use evoring_runtime::kernel::Kernel;

/// All built-in kernels that need libtorch.
pub const KERNELS: &[Kernel] = &[
    classify::TRAIN,
    classify::EVALUATE,
    classify::PREDICT,
    prune::RANK,
    prune::EVALUATE,
    prune::TUNE,
    enrich::TRAIN,
    enrich::PROPOSE,
    attribution::EXPLAIN,
    graph::DISTILL,
    reid::TRAIN,
    reid::SEARCH,
];
