//! Fuzz target for the on-disk log store, which must either open or report an error for any file
//! contents.

use evoring_coordinator::storage::{
    Disk, LOG_FILE, LogStore, LogWrite, OpenMode, RedbStore, SimDisk, SnapshotRecord, StorageError,
};
use raft::eraftpb::{ConfState, Entry, HardState};
use std::sync::{Arc, OnceLock};

const WITNESS_FILE: &str = "log.witness";
/// Index of the last entry in [`writes`].
const LAST_INDEX: u64 = 11;

/// Interpretation of an input, selected by its first byte.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[repr(u8)]
pub enum InputKind {
    /// Patches to a valid log, each an offset (3 bytes), a length (1 byte) and data.
    Changes = 0,
    /// Contents of the witness file next to a valid log.
    Witness = 1,
}

/// Corrupts a valid log or replaces its witness file, then opens the store.
pub fn log_record(data: &[u8]) {
    match data.split_first() {
        Some((kind, rest)) if kind % 2 == InputKind::Witness as u8 => drop(open_with_witness(rest)),
        Some((_, rest)) => changes(rest),
        None => {}
    }
}

fn write(disk: &SimDisk, name: &str, offset: u64, bytes: &[u8]) {
    let file = disk.open(name, OpenMode::Create);
    let file = file.expect("simulated disk should not fail");
    file.write_at(offset, bytes)
        .expect("simulated disk should not fail");
    file.sync().expect("simulated disk should not fail");
}

/// Opens the store. Returns `None` if it reports corruption or an I/O error.
fn try_open(disk: SimDisk) -> Option<RedbStore> {
    match RedbStore::open_on(Arc::new(disk)) {
        Ok(store) => {
            drop(store.load().expect("opened store should be readable"));
            drop(store.snapshot().expect("opened store should be readable"));
            Some(store)
        }
        Err(StorageError::Corrupt { .. } | StorageError::Io { .. }) => None,
        Err(error) => panic!("{error}"),
    }
}

/// Returns a disk with a valid, cleanly closed log that has a snapshot and entries.
fn valid_log() -> &'static SimDisk {
    static SOUND: OnceLock<SimDisk> = OnceLock::new();
    SOUND.get_or_init(|| {
        let disk = SimDisk::new();
        let mut store =
            RedbStore::open_on(Arc::new(disk.clone())).expect("store should open on an empty disk");
        for write in writes() {
            store.write(&write).expect("simulated disk should not fail");
        }
        drop(store);
        disk.write_back();
        disk
    })
}

/// Returns the writes of the valid log: a snapshot, then entries.
fn writes() -> [LogWrite; 2] {
    let entry = |index| Entry {
        index,
        term: 2,
        data: vec![3, 1, 2],
        ..Entry::default()
    };
    let first = LogWrite {
        hard_state: Some(HardState {
            term: 2,
            vote: 1,
            commit: 7,
        }),
        snapshot: Some(SnapshotRecord {
            index: 7,
            term: 1,
            membership: ConfState {
                voters: vec![1, 2, 3],
                ..ConfState::default()
            },
            data: vec![1; 9],
        }),
        ..LogWrite::default()
    };
    let second = LogWrite {
        entries: (8..=LAST_INDEX).map(entry).collect(),
        ..LogWrite::default()
    };
    [first, second]
}

fn changes(mut rest: &[u8]) {
    let disk = valid_log().fork();
    let length = disk.length(LOG_FILE).unwrap_or_default();
    while let Some([a, b, c, count]) = rest.split_off(..4).and_then(|bytes| bytes.first_chunk()) {
        let bytes = rest.split_off(..rest.len().min(usize::from(*count)));
        let place = u64::from(u32::from_le_bytes([*a, *b, *c, 0])) % length.max(1);
        write(&disk, LOG_FILE, place, bytes.unwrap_or_default());
    }
    drop(try_open(disk));
}

/// Opens the valid log with the given witness file. The log must be complete if it opens.
fn open_with_witness(witness: &[u8]) -> Option<RedbStore> {
    let disk = valid_log().fork();
    let file = disk.open(WITNESS_FILE, OpenMode::Truncate);
    drop(file.expect("simulated disk should not fail"));
    write(&disk, WITNESS_FILE, 0, witness);
    let store = try_open(disk)?;
    let stored = store.load().expect("opened store should be readable");
    assert_eq!(stored.last_index(), LAST_INDEX);
    Some(store)
}

/// Returns a seed with the valid log's witness file, which records that its [`writes`] were
/// acknowledged.
pub fn witness() -> Vec<u8> {
    let disk = valid_log().fork();
    let mut bytes = vec![0; disk.length(WITNESS_FILE).unwrap_or_default() as usize];
    let file = disk.open(WITNESS_FILE, OpenMode::Existing);
    let read = file.and_then(|file| file.read_at(0, &mut bytes));
    read.expect("simulated disk should not fail");
    [vec![InputKind::Witness as u8], bytes].concat()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fuzz::seeds;

    /// The witness seed opens, so that its mutations reach deep code paths, and a corrupted witness
    /// is rejected.
    #[test]
    fn seeds_are_logs() {
        let seeds = seeds::for_target("log_record");
        let (_, witness) = seeds.iter().find(|(seed, _)| *seed == "witness").unwrap();
        let mut witness = witness[1..].to_vec();
        assert!(open_with_witness(&witness).is_some());
        witness[4] += 1;
        assert!(open_with_witness(&witness).is_none());
    }
}
