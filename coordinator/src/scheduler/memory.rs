//! Admission control by coordinator memory: an owner that uses more than remains for all other
//! owners cannot add work.

use super::context::DemandKey;
use crate::state::{Job, MapState};
use evoring_protocol::ItemIndex;
use postcard::ser_flavors::Size;
use std::collections::BTreeMap;

const MB: u64 = 1_000_000;
/// Coordinator memory that the active jobs of all owners may use together.
const BUDGET_BYTES: u64 = 1_000 * MB;
/// Coordinator memory up to which an owner may always add work, regardless of other owners.
const GUARANTEED_BYTES: u64 = 16 * MB;
/// Estimated coordinator memory per map item, excluding the item's payload.
const ITEM_OVERHEAD_BYTES: u64 = 80;

/// Estimated coordinator memory used by the items of each active map.
#[derive(Debug, Default)]
pub struct MapSizes {
    maps: BTreeMap<DemandKey, MapSize>,
}

#[derive(Debug, Default)]
struct MapSize {
    bytes: u64,
    /// Payload size of each item; zero once the item has a result.
    payload_bytes: Vec<u32>,
}

impl MapSizes {
    pub fn insert(&mut self, key: DemandKey) {
        self.maps.insert(key, MapSize::default());
    }

    /// Stops accounting for a map's memory and returns the bytes that it used.
    pub fn remove(&mut self, key: DemandKey) -> Option<u64> {
        self.maps.remove(&key).map(|size| size.bytes)
    }

    /// Adds a map's new items to its memory estimate and subtracts the payloads of `done` ones.
    /// Returns the estimate in bytes before and after.
    pub fn update(
        &mut self,
        key: DemandKey,
        map: &MapState,
        done: &[ItemIndex],
    ) -> Option<(u64, u64)> {
        let size = self.maps.get_mut(&key)?;
        let before = size.bytes;
        size.bytes = before.max(map.call.payload.len() as u64);
        for item in map.items.iter().skip(size.payload_bytes.len()) {
            size.payload_bytes.push(item.len() as u32);
            size.bytes += ITEM_OVERHEAD_BYTES + item.len() as u64;
        }
        for item in done {
            let payload = size.payload_bytes.get_mut(item.0 as usize);
            size.bytes -= u64::from(payload.map_or(0, std::mem::take));
        }
        Some((before, size.bytes))
    }
}

/// Returns the serialized size in bytes of a job's driver (its state machine).
pub fn driver_bytes(job: &Job) -> u64 {
    let driver = job.work().map(|work| &work.driver);
    postcard::serialize_with_flavor(&driver, Size::default()).map_or(0, |bytes| bytes as u64)
}

/// Checks whether an owner using `own_bytes` of the coordinator's `total_bytes` may add work.
pub fn admit(owner: Option<&str>, own_bytes: u64, total_bytes: u64) -> Result<(), String> {
    let free_bytes = BUDGET_BYTES.saturating_sub(total_bytes);
    if own_bytes <= free_bytes.max(GUARANTEED_BYTES) {
        return Ok(());
    }
    Err(format!(
        "the active jobs of {} use {} MB of coordinator memory, leaving {} MB for all other owners; wait for jobs to finish or cancel some",
        owner.unwrap_or("the operators"),
        own_bytes / MB,
        free_bytes / MB
    ))
}
