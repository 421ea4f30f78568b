//! Kernels of `evolve.prune`, a genetic search for the filters to prune from a network.
//!
//! Paper: *Towards Evolutionary Compression*, <https://arxiv.org/abs/1707.08005>.
//!
//! [`engine`] scores candidates without libtorch; [`masked`] is the reference for tests and
//! benchmarks.

pub mod engine;
mod evaluate;
pub mod masked;
mod rank;
#[cfg(test)]
mod tests;
mod tune;

use crate::no_grad::NoGrad;
use evoring_jobs::kinds::prune::calls;
use evoring_runtime::device::GpuUse;
use evoring_runtime::kernel::{Kernel, Run};

/// Ranks a layer's filters by L1 norm.
pub const RANK: Kernel = Kernel {
    name: calls::RANK,
    run: Run::Map(|| Box::new(NoGrad(rank::Rank))),
    gpu: GpuUse::Never,
};

/// Briefly fine-tunes pruned networks.
pub const TUNE: Kernel = Kernel {
    name: calls::TUNE,
    run: Run::Map(|| Box::new(NoGrad(tune::Tune))),
    gpu: GpuUse::Never,
};

/// Counts the correct predictions of a pruned network.
pub const EVALUATE: Kernel = Kernel {
    name: calls::EVALUATE,
    run: Run::Map(|| Box::new(NoGrad(evaluate::Evaluate::default()))),
    gpu: GpuUse::Never,
};
