//! The part in which the executor binaries differ.

use evoring_runtime::kernel::Tables;
use evoring_runtime::process_group::{ProcessGroup, ProcessGroupError};
use std::sync::Arc;
use std::sync::atomic::AtomicBool;

/// The kernels of an executor, and the library that they compute with.
#[derive(Clone, Copy)]
pub struct Backend {
    /// The kernels that the executor offers.
    pub kernels: Tables,
    /// Initializes the library before any kernel runs; returns whether it can use the slot's GPU.
    pub initialize: fn() -> bool,
    /// All-reduce between GPUs, if the library supports it.
    pub gpu_all_reduce: Option<&'static dyn GpuAllReduce>,
}

/// Moves the all-reduce of a process group to the GPUs.
pub trait GpuAllReduce {
    /// Whether to use it for buffers of `values` elements among `ranks` ranks.
    fn is_used(&self, ranks: u32, values: usize) -> bool;

    /// Wraps `group`, which still serves all other collectives. Setting `stop` aborts an all-reduce.
    ///
    /// # Errors
    /// If a rank is lost or the communicator cannot be created.
    fn join(
        &self,
        group: Box<dyn ProcessGroup>,
        ranks: u32,
        values: usize,
        stop: &Arc<AtomicBool>,
    ) -> Result<Box<dyn ProcessGroup>, ProcessGroupError>;
}
