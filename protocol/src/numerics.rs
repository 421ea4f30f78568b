//! The hardware and software properties that determine bitwise results.

use serde::{Deserialize, Serialize};
use std::fmt;
use std::str::FromStr;

/// A class of workers that produce bit-identical results from identical inputs. It encodes the
/// Evoring and libtorch versions, the device type, and the settings that affect kernel selection.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct NumericsClass(pub String);

impl fmt::Display for NumericsClass {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

impl NumericsClass {
    /// Returns the GPU that each slot of such a worker has, or `None` for CPU workers.
    pub fn gpu(&self) -> Option<Gpu> {
        self.0.split('/').find_map(|part| part.parse().ok())
    }

    /// Returns whether such a worker meets a job's GPU requirement. GPU workers never run CPU jobs.
    pub fn satisfies(&self, need: Option<GpuRequirement>) -> bool {
        match (self.gpu(), need) {
            (None, None) => true,
            (Some(gpu), Some(need)) => gpu.memory_mib >= need.memory_mib,
            _ => false,
        }
    }
}

/// A job's GPU requirement per slot.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct GpuRequirement {
    /// Minimum GPU memory per slot, in MiB.
    pub memory_mib: u32,
}

/// The GPU, or share of a GPU, assigned to a slot. Formatted as `gpu-NAME-MEMORYMiB`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Gpu {
    /// Model name of the GPU.
    pub name: String,
    /// GPU memory available to the slot, in MiB.
    pub memory_mib: u32,
}

impl fmt::Display for Gpu {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "gpu-{}-{}MiB", self.name, self.memory_mib)
    }
}

/// Error for a string that is not a valid [`Gpu`] description.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("expected gpu-NAME-MEMORYMiB")]
pub struct InvalidGpu;

impl FromStr for Gpu {
    type Err = InvalidGpu;
    fn from_str(text: &str) -> Result<Self, InvalidGpu> {
        let rest = text.strip_prefix("gpu-").ok_or(InvalidGpu)?;
        let (name, memory) = rest.rsplit_once('-').ok_or(InvalidGpu)?;
        let memory = memory.strip_suffix("MiB").ok_or(InvalidGpu)?;
        Ok(Self {
            name: name.to_owned(),
            memory_mib: memory.parse().map_err(|_| InvalidGpu)?,
        })
    }
}

/// Environment variable that passes a slot's [`Gpu`] to its executor.
pub const GPU_VARIABLE: &str = "EVORING_GPU";

/// Environment variables set for every executor to make results bitwise reproducible. AVX-512 is
/// disabled because its results differ from AVX2's and it measured less than 10% faster.
pub const EXECUTOR_ENVIRONMENT: [(&str, &str); 4] = [
    ("OMP_NUM_THREADS", "1"),
    ("MKL_NUM_THREADS", "1"),
    ("ATEN_CPU_CAPABILITY", "avx2"),
    ("ONEDNN_MAX_CPU_ISA", "AVX2"),
];

/// glibc malloc settings for every executor, so that each training step reuses the memory that the
/// previous one freed. Otherwise large tensors are unmapped and zeroed again on every step, which
/// took up to a third of CPU time.
pub const MEMORY_ENVIRONMENT: [(&str, &str); 2] = [
    ("MALLOC_MMAP_MAX_", "0"),
    ("MALLOC_TRIM_THRESHOLD_", "536870912"),
];

#[cfg(test)]
mod tests {
    use super::*;

    /// A worker's hardware fingerprint names its GPU and matches only jobs whose GPU requirement it
    /// meets. CPU jobs never match a GPU worker.
    #[test]
    fn classes_with_and_without_gpus() {
        let plain = NumericsClass("evoring-1/libtorch-2/cpu-GenuineIntel/X=1".to_owned());
        let text = "evoring-1/libtorch-2/gpu-NVIDIA-A100-40960MiB/X=1";
        let with = NumericsClass(text.to_owned());
        let gpu = with.gpu().unwrap();
        assert_eq!((&*gpu.name, gpu.memory_mib), ("NVIDIA-A100", 40_960));
        assert_eq!(gpu.to_string().parse(), Ok(gpu));
        let need = |memory_mib| Some(GpuRequirement { memory_mib });
        let fits = [None, need(0), need(40_960), need(40_961)];
        assert_eq!(
            fits.map(|need| plain.satisfies(need)),
            [true, false, false, false]
        );
        assert_eq!(
            fits.map(|need| with.satisfies(need)),
            [false, true, true, false]
        );
    }
}
