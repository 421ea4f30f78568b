//! Kernels of `evolve.prune`.
//!
//! [`engine`] computes fitness, fast and without libtorch; [`masked`] is the slow and obvious way,
//! against which it is tested and measured.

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

/// Order of a layer's filters by L1 norm.
pub const RANK: Kernel = Kernel {
    name: calls::RANK,
    run: Run::Map(|| Box::new(NoGrad(rank::Rank))),
    gpu: GpuUse::Never,
};

/// Short trainings of pruned networks.
pub const TUNE: Kernel = Kernel {
    name: calls::TUNE,
    run: Run::Map(|| Box::new(NoGrad(tune::Tune))),
    gpu: GpuUse::Never,
};

/// Correct answers of a pruned network.
pub const EVALUATE: Kernel = Kernel {
    name: calls::EVALUATE,
    run: Run::Map(|| Box::new(NoGrad(evaluate::Evaluate::default()))),
    gpu: GpuUse::Never,
};
