//! Scene graph enrichment kernels.
//!
//! Paper: *Generated Contents Enrichment*, <https://arxiv.org/abs/2405.03650>. See
//! `docs/methods/enrich.md`.

mod evaluate;
mod grammar;
mod network;
mod proposals;
mod propose;
mod rooms;
mod scenes;
#[cfg(test)]
mod tests;
mod train;

use evoring_jobs::kinds::enrich;
use evoring_runtime::device::GpuUse;
use evoring_runtime::kernel::{Kernel, Run};

/// Kernel that trains a graph network to predict the objects missing from a scene graph.
pub const TRAIN: Kernel = Kernel {
    name: enrich::TRAIN,
    run: Run::Gang(&train::Train),
    gpu: GpuUse::Never,
};

/// Kernel that proposes missing objects for a scene described in text.
pub const PROPOSE: Kernel = Kernel {
    name: enrich::PROPOSE,
    run: Run::Gang(&propose::Propose),
    gpu: GpuUse::Never,
};
