//! What owners' jobs take of the coordinators' memory: who takes more than is left for all others adds no more work.

use super::{Context, Scheduler};
use crate::state::Job;
use evoring_protocol::{DemandId, ItemIndex, JobId};
use postcard::ser_flavors::Size;

const MB: u64 = 1_000_000;
/// For the active jobs of all owners.
const ACTIVE_BYTES: u64 = 1_000 * MB;
/// An owner with less is never refused, whatever others take.
const ASSURED_BYTES: u64 = 16 * MB;
/// Of an item beside its content: its entries in the state's lists and in the queue.
const ITEM_OVERHEAD_BYTES: u64 = 80;

/// What is counted of a map.
#[derive(Debug, Default)]
pub(super) struct MapSize {
    pub bytes: u64,
    /// Bytes of each item's content, until it has a result.
    contents: Vec<u32>,
}

/// Bytes of a job's driver, encoded.
pub(super) fn driver_bytes(job: &Job) -> u64 {
    let driver = job.work().map(|work| &work.driver);
    postcard::serialize_with_flavor(&driver, Size::default()).map_or(0, |bytes| bytes as u64)
}

impl Scheduler {
    /// Counts the items that a map has gained, and no more the contents of those that are `done`.
    pub(super) fn count_items(
        &mut self,
        context: Context<'_>,
        key: (JobId, DemandId),
        done: &[ItemIndex],
    ) {
        let map = context.state.demand(key.0, key.1).and_then(|it| it.map());
        let Some((map, work)) = map.zip(self.maps.get_mut(&key)) else {
            return;
        };
        let (before, size) = (work.size.bytes, &mut work.size);
        size.bytes = before.max(map.call.payload.len() as u64);
        for item in map.items.iter().skip(size.contents.len()) {
            size.contents.push(item.len() as u32);
            size.bytes += ITEM_OVERHEAD_BYTES + item.len() as u64;
        }
        for item in done {
            size.bytes -= u64::from(
                size.contents
                    .get_mut(item.0 as usize)
                    .map_or(0, std::mem::take),
            );
        }
        self.workers.shares.resize(key.0, before, size.bytes);
    }

    /// Whether an owner may add a job, or calls to one.
    ///
    /// # Errors
    /// What it is told if not.
    pub fn check_memory(&self, owner: Option<&str>) -> Result<(), String> {
        let (own, all) = self.workers.shares.bytes(owner);
        let left = ACTIVE_BYTES.saturating_sub(all);
        if own <= left.max(ASSURED_BYTES) {
            return Ok(());
        }
        Err(format!(
            "the active jobs of {} take {} MB of the coordinators' memory and leave {} MB to all others: wait for some, or cancel some",
            owner.unwrap_or("the operators"),
            own / MB,
            left / MB
        ))
    }
}
