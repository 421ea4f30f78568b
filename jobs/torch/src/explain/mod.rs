//! Attribution maps: which pixels a network's answer rests on.

mod draw;
mod gang;
mod learned;
mod maps;
mod score;
#[cfg(test)]
mod tests;

use evoring_runtime::device::GpuUse;
use evoring_runtime::kernel::{Kernel, Run};

/// Makes and compares the maps.
pub const EXPLAIN: Kernel = Kernel {
    name: evoring_jobs::kinds::explain::EXPLAIN,
    run: Run::Gang(&gang::Explain),
    gpu: GpuUse::Never,
};
