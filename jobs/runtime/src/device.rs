//! Where this process computes: on the processor, or on the GPU of its slot.

use evoring_protocol::numerics::{GPU_VARIABLE, Gpu};

/// The GPU that the agent gave this slot.
pub fn slot_gpu() -> Option<Gpu> {
    std::env::var(GPU_VARIABLE).ok()?.parse().ok()
}

/// What a kernel does with the GPU of its slot.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum GpuUse {
    /// It has none.
    Never,
    /// Its networks compute there.
    ByLibtorch,
    /// It starts a program that may use it.
    ByProgram,
}

impl GpuUse {
    /// Whether a kernel can do its work in this process: slots with a GPU do nothing else.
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
