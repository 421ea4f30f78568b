//! The libtorch device of this process.

use evoring_runtime::device::slot_gpu;
use std::sync::OnceLock;
use tch::Device;

/// Returns the device that holds the tensors of [`crate::training::Model`]. The model moves inputs
/// there and outputs back, so all other code uses host tensors.
pub fn device() -> Device {
    static DEVICE: OnceLock<Device> = OnceLock::new();
    *DEVICE.get_or_init(|| {
        // The agent exposes only the slot's GPU to this process.
        let has_gpu = slot_gpu().is_some() && tch::Cuda::is_available();
        if has_gpu {
            Device::Cuda(0)
        } else {
            Device::Cpu
        }
    })
}
