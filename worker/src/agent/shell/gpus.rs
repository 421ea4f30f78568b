//! Discovers and monitors this machine's GPUs through NVML.

use evoring_protocol::numerics::{GPU_VARIABLE, Gpu};
use nvml_wrapper::Nvml;
use nvml_wrapper::error::NvmlError;

/// The GPU, or share of a GPU, assigned to a slot.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SlotGpu {
    /// UUID of the GPU, which is stable across restarts.
    uuid: String,
    /// GPU model and memory size, as advertised to the cluster.
    gpu: Gpu,
    /// Index of the slot, if slots share GPUs.
    sharing: Option<usize>,
}

impl SlotGpu {
    /// Returns the environment variables for the slot's executor and the programs that it starts.
    pub(super) fn variables(&self) -> impl Iterator<Item = (&'static str, String)> {
        let own = [
            ("CUDA_VISIBLE_DEVICES", self.uuid.clone()),
            (GPU_VARIABLE, self.gpu.to_string()),
        ];
        // NCCL allows one rank per GPU and host, so give each slot that shares a GPU its own host
        // ID.
        let host = self
            .sharing
            .map(|slot| ("NCCL_HOSTID", format!("evoring-{}-{slot}", self.uuid)));
        own.into_iter().chain(host)
    }
}

/// A physical GPU in this machine.
#[derive(Debug, Clone)]
struct PhysicalGpu {
    uuid: String,
    name: String,
    memory_mib: u32,
}

/// An error from GPU discovery.
#[derive(Debug, thiserror::Error)]
pub enum GpuError {
    /// The NVIDIA driver or NVML is missing or failed.
    #[error("--gpus: cannot list this machine's GPUs: {0}; check that `nvidia-smi` works")]
    Driver(#[from] NvmlError),
    /// The machine has no GPU.
    #[error("--gpus: this machine has no GPU")]
    None,
}

/// Reads the utilization of this machine's GPUs.
#[derive(Debug)]
pub struct GpuMeter(Nvml);

impl GpuMeter {
    /// Creates a GPU utilization reader, or returns `None` if NVML is unavailable.
    pub fn new() -> Option<Self> {
        Nvml::init().ok().map(Self)
    }

    /// Returns the UUID, recent utilization (0 to 1) and used memory in bytes of each GPU. GPUs
    /// that cannot be queried are skipped.
    pub fn read(&self) -> Vec<(String, f64, u64)> {
        let read = |index| {
            let device = self.0.device_by_index(index)?;
            let busy = f64::from(device.utilization_rates()?.gpu) / 100.0;
            Ok::<_, NvmlError>((device.uuid()?, busy, device.memory_info()?.used))
        };
        let count = self.0.device_count().unwrap_or(0);
        (0..count).filter_map(|index| read(index).ok()).collect()
    }
}

/// Assigns a GPU to each of `slots` slots, or creates one slot per GPU if `slots` is `None`.
///
/// # Errors
/// Returns an error if NVML fails or the machine has no GPU.
pub fn assign_to_slots(slots: Option<u32>) -> Result<Vec<SlotGpu>, GpuError> {
    let nvml = Nvml::init()?;
    let cards = (0..nvml.device_count()?).map(|index| {
        let device = nvml.device_by_index(index)?;
        Ok(PhysicalGpu {
            uuid: device.uuid()?,
            name: device.name()?,
            memory_mib: (device.memory_info()?.total >> 20) as u32,
        })
    });
    let cards = cards.collect::<Result<Vec<_>, NvmlError>>()?;
    for card in &cards {
        tracing::info!(
            name = card.name,
            memory_mib = card.memory_mib,
            uuid = card.uuid,
            "found a GPU"
        );
    }
    assign_round_robin(&cards, slots).ok_or(GpuError::None)
}

/// Assigns GPUs to slots round-robin. A worker's slots are interchangeable, so all advertise the
/// smallest memory share.
fn assign_round_robin(cards: &[PhysicalGpu], slots: Option<u32>) -> Option<Vec<SlotGpu>> {
    let slots = slots.map_or(cards.len(), |slots| slots as usize);
    let used = &cards[..cards.len().min(slots)];
    let first = used.first()?;
    let is_same = used.iter().all(|card| card.name == first.name);
    let memory = (0..used.len()).map(|card| {
        let sharing = (slots - card).div_ceil(used.len());
        used[card].memory_mib / sharing as u32
    });
    let in_names = |c: char| if c.is_ascii_alphanumeric() { c } else { '-' };
    let gpu = Gpu {
        name: match is_same {
            true => first.name.chars().map(in_names).collect(),
            false => "mixed".to_owned(),
        },
        memory_mib: memory.min()?,
    };
    let slot = |(slot, card): (usize, &PhysicalGpu)| SlotGpu {
        uuid: card.uuid.clone(),
        gpu: gpu.clone(),
        sharing: (slots > used.len()).then_some(slot),
    };
    Some((0..slots).zip(used.iter().cycle()).map(slot).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    /// GPUs are assigned round-robin, and every slot advertises the smallest memory share.
    #[test]
    fn gpus_are_assigned_round_robin() {
        let card = |uuid: &str, name: &str, memory_mib| PhysicalGpu {
            uuid: uuid.to_owned(),
            name: name.to_owned(),
            memory_mib,
        };
        let cards = [card("a", "NVIDIA H200", 1_000), card("b", "Tesla T4", 600)];
        let dealt = |slots| {
            let slots = assign_round_robin(&cards, slots).unwrap();
            let uuids: String = slots.iter().map(|slot| &*slot.uuid).collect();
            (uuids, slots[0].gpu.to_string())
        };
        let expected = |uuids: &str, gpu: &str| (uuids.to_owned(), gpu.to_owned());
        assert_eq!(dealt(None), expected("ab", "gpu-mixed-600MiB"));
        assert_eq!(dealt(Some(1)), expected("a", "gpu-NVIDIA-H200-1000MiB"));
        assert_eq!(dealt(Some(3)), expected("aba", "gpu-mixed-500MiB"));
        assert_eq!(assign_round_robin(&[], None), None);
    }
}
