//! The runtime for kernels, and the kernels that need no libtorch.
//!
//! [`kernel`] has the traits that kernels implement. The ranks of a gang communicate through a
//! [`process_group`] and are driven by the [`step_loop`], which saves and restores a [`checkpoint`].
//! [`program`] runs users' programs and Python calls as sandboxed subprocesses. [`function`] and [`benchmark`] are
//! synthetic workloads for tests and benchmarks.

pub mod benchmark;
pub mod checkpoint;
pub mod device;
pub mod error;
pub mod files;
pub mod function;
pub mod kernel;
mod numerics;
pub mod process_group;
pub mod program;
pub mod recorder;
pub mod step_loop;

pub use error::KernelError;
pub use numerics::numerics_class;

/// The kernels that every executor has.
pub const KERNELS: &[kernel::Kernel] = &[
    function::EVALUATE,
    benchmark::ALL_REDUCE,
    program::RUN,
    program::TRAIN,
];
