//! Kernels and GPU support, which differ between the executors with and without libtorch.

use evoring_runtime::kernel::Tables;
use evoring_runtime::process_group::{ProcessGroup, ProcessGroupError};
use std::sync::Arc;
use std::sync::atomic::AtomicBool;

/// Kernels that an executor binary offers, and hooks into their numerical library.
#[derive(Clone, Copy)]
pub struct Backend {
    /// The kernels that the executor offers.
    pub kernels: Tables,
    /// Initializes the numerical library before any kernel runs; returns whether it can use the
    /// GPU.
    pub initialize: fn() -> bool,
    /// GPU-to-GPU all-reduce implementation (NCCL), if this executor binary has one.
    pub gpu_all_reduce: Option<&'static dyn GpuAllReduce>,
}

/// Moves the all-reduce of a process group to the GPUs.
pub trait GpuAllReduce {
    /// Returns whether to all-reduce on the GPUs, given `ranks` ranks and `values` floats each.
    fn is_used(&self, ranks: u32, values: usize) -> bool;

    /// Wraps `group` so that only its all-reduce runs on the GPUs. Setting `stop` aborts it.
    ///
    /// # Errors
    /// Returns an error if a rank is lost or the communicator cannot be created.
    fn join(
        &self,
        group: Box<dyn ProcessGroup>,
        ranks: u32,
        values: usize,
        stop: &Arc<AtomicBool>,
    ) -> Result<Box<dyn ProcessGroup>, ProcessGroupError>;
}
