//! Kernels of the built-in ML job kinds, run with single-threaded libtorch in an executor process.
//!
//! [`KERNELS`] lists the kernels; each method has its own module. They share [`nn`] (networks and
//! weights), [`optim`], [`data`] (datasets) and [`training`]. [`local`] runs a whole job without a
//! cluster, unless the job adds items to a parallel map while it runs.
//!
//! Identical inputs give bitwise identical results on machines with the same floating-point
//! behavior ([`evoring_runtime::numerics_class`]).

pub mod attribution;
pub mod classify;
pub mod data;
pub mod device;
pub mod enrich;
mod error;
pub mod graph;
pub mod local;
pub mod nn;
mod no_grad;
pub mod optim;
pub mod prune;
mod registry;
pub mod reid;
pub mod training;

pub use registry::KERNELS;

/// Restricts libtorch to one thread. Call before any computation; later calls do nothing.
pub fn initialize() {
    // The inter-op thread count can be set only once, before libtorch does any work.
    static ONCE: std::sync::Once = std::sync::Once::new();
    ONCE.call_once(|| {
        tch::set_num_threads(1);
        tch::set_num_interop_threads(1);
    });
}
