//! Person re-identification kernels: matching identities across cameras.
//!
//! Papers: SSKD, <https://arxiv.org/abs/2009.05972>, and *Unsupervised Person Re-ID via
//! Simultaneous Clustering and Consistency Learning* (2021). See `docs/methods/reid.md`.

mod classifier;
mod clusters;
mod dataset;
mod encoder;
mod evaluate;
mod figure;
mod labels;
mod neighbors;
mod objective;
mod ranking;
mod search;
mod synthetic;
#[cfg(test)]
mod tests;
mod train;
mod views;

pub use clusters::cluster;
pub use dataset::Person;
pub use labels::adjusted_rand_index;
pub use ranking::{Ranking, score};

use evoring_jobs::kinds::reid;
use evoring_runtime::device::GpuUse;
use evoring_runtime::kernel::{Kernel, Run};

/// Kernel that trains a re-identification encoder.
pub const TRAIN: Kernel = Kernel {
    name: reid::TRAIN,
    run: Run::Gang(&train::Train),
    gpu: GpuUse::ByLibtorch,
};

/// Kernel that ranks gallery images by similarity to a query image.
pub const SEARCH: Kernel = Kernel {
    name: reid::SEARCH,
    run: Run::Gang(&search::Search),
    gpu: GpuUse::Never,
};
