//! The libtorch device of this process.

use evoring_runtime::device::slot_gpu;
use std::sync::OnceLock;
use tch::Device;

/// Where [`crate::training::Model`] has its tensors. Pictures go there and answers come back, so that all other code
/// has its own on the processor.
pub fn device() -> Device {
    static DEVICE: OnceLock<Device> = OnceLock::new();
    *DEVICE.get_or_init(|| {
        // The agent shows this process no other.
        let has_gpu = slot_gpu().is_some() && tch::Cuda::is_available();
        if has_gpu {
            Device::Cuda(0)
        } else {
            Device::Cpu
        }
    })
}
