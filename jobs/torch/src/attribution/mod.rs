//! Attribution maps, which score each pixel's contribution to a prediction.
//!
//! Paper: *Learning Propagation Rules for Attribution Map Generation*,
//! <https://arxiv.org/abs/2010.07210>.

mod gang;
mod learned;
mod maps;
mod render;
mod score;
#[cfg(test)]
mod tests;

use evoring_runtime::device::GpuUse;
use evoring_runtime::kernel::{Kernel, Run};

/// Kernel that computes attribution maps and compares attribution methods.
pub const EXPLAIN: Kernel = Kernel {
    name: evoring_jobs::kinds::attribution::ATTRIBUTION,
    run: Run::Gang(&gang::Explain),
    gpu: GpuUse::Never,
};
