//! Device selection: the CPU, or the GPU assigned to this executor's slot.

use evoring_protocol::numerics::{GPU_VARIABLE, Gpu};

/// Returns the GPU that the agent assigned to this slot.
pub fn slot_gpu() -> Option<Gpu> {
    std::env::var(GPU_VARIABLE).ok()?.parse().ok()
}

/// A kernel's use of the slot's GPU.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum GpuUse {
    /// The kernel is CPU-only.
    Never,
    /// The kernel runs on the GPU through libtorch.
    ByLibtorch,
    /// The kernel launches a user program that may use the GPU.
    ByProgram,
}

impl GpuUse {
    /// Returns whether this executor should advertise the kernel. GPU slots run only kernels that
    /// can use the GPU.
    ///
    /// `has_cuda` is true if libtorch is loaded and can use the GPU.
    pub fn is_offered(self, has_cuda: bool) -> bool {
        match self {
            _ if slot_gpu().is_none() => true,
            Self::Never => false,
            Self::ByLibtorch => has_cuda,
            Self::ByProgram => true,
        }
    }
}
