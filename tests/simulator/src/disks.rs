//! Simulated disks that hold a coordinator's log across process restarts.

use super::counters::Sometimes;
use super::rng::SimRng;
use evoring_coordinator::storage::{
    DiskFaults, Fault, LogStore, LogWrite, MemoryStore, RedbStore, SimDisk, StorageError,
};
use std::sync::Arc;

/// One in this many corruptions is a misdirected write instead of a bit flip.
const MISDIRECTED_EVERY: u64 = 5;

/// The disk of one machine.
#[derive(Debug)]
pub(super) enum Disk {
    /// An in-memory store that holds exactly the acknowledged writes. Not subject to power loss.
    Memory(MemoryStore),
    /// A sector-level simulated disk under the production redb store.
    Sectors(SimDisk),
}

impl Disk {
    /// Creates an empty disk.
    pub(super) fn new(uses_redb: bool) -> Self {
        match uses_redb {
            true => Self::Sectors(SimDisk::new()),
            false => Self::Memory(MemoryStore::new()),
        }
    }

    pub(super) fn open(&self) -> Result<Box<dyn LogStore>, StorageError> {
        Ok(match self {
            Self::Memory(store) => Box::new(store.clone()),
            Self::Sectors(disk) => Box::new(RedbStore::open_on(Arc::new(disk.clone()))?),
        })
    }

    /// Sets the fault injected into subsequent operations.
    pub(super) fn set_fault(&self, fault: Fault, syncs_lie: bool) {
        match self {
            Self::Memory(store) => store.set_fault(fault),
            Self::Sectors(disk) => disk.set_faults(DiskFaults {
                is_full: fault == Fault::Full,
                syncs_fail: fault == Fault::Sync,
                syncs_lie,
                ..DiskFaults::default()
            }),
        }
    }

    /// Returns whether an active fault may prevent the store from opening.
    pub(super) fn fails(&self) -> bool {
        match self {
            Self::Memory(_) => false,
            Self::Sectors(disk) => disk.faults().is_full || disk.faults().syncs_fail,
        }
    }

    /// Makes all previous writes durable.
    pub(super) fn settle(&self) {
        if let Self::Sectors(disk) = self {
            disk.write_back();
        }
    }

    /// Simulates killing the process that has the store open. An in-flight write is stored entirely
    /// or not at all.
    ///
    /// The disk is detached before the store is dropped, because a killed process does not shut
    /// down cleanly.
    pub(super) fn kill(
        &self,
        mut store: Box<dyn LogStore>,
        writing: Option<&LogWrite>,
        power: Option<u64>,
        dice: &mut SimRng,
    ) {
        if let Some(write) = writing {
            // Number of disk writes and syncs that complete before the crash.
            let operations = dice.below(12);
            let is_lost = match self {
                // In-memory writes are atomic; one in four is lost.
                Self::Memory(_) => operations < 3,
                Self::Sectors(disk) => {
                    disk.power_fails_after(operations);
                    false
                }
            };
            if !is_lost {
                // The write may fail after reaching the disk fully or partially.
                let _ = store.write(write);
            }
        }
        self.end_process(power);
    }

    /// Detaches the disk from its process. Unsynced writes survive in the page cache unless `power`
    /// is set, in which case that seed selects which are lost.
    pub(super) fn end_process(&self, power: Option<u64>) {
        match (self, power) {
            (Self::Memory(_), _) => {}
            (Self::Sectors(disk), Some(seed)) => disk.power_cut(seed),
            (Self::Sectors(disk), None) => disk.exit_process(),
        }
    }

    /// Injects a bit flip or a misdirected write. Returns `None` if there is nothing to corrupt.
    pub(super) fn corrupt(&self, seed: u64) -> Option<Sometimes> {
        let Self::Sectors(disk) = self else {
            return None;
        };
        disk.write_back();
        match seed.is_multiple_of(MISDIRECTED_EVERY) {
            true => disk.misdirect(seed).map(|_| Sometimes::WriteMisdirected),
            false => disk.flip_bit(seed).map(|_| Sometimes::BitFlipped),
        }
    }
}
