//! Contract tests that every `LogStore` implementation must pass.

use super::backend::Failure;
use super::{
    DiskFaults, Fault, LogStore, LogWrite, MemoryStore, RedbStore, SimDisk, SnapshotRecord,
    StorageError, StoredLog,
};
use proptest::prelude::*;
use raft::eraftpb::{ConfState, Entry, HardState};
use std::path::Path;
use std::sync::Arc;

pub(super) fn entry(index: u64, term: u64) -> Entry {
    Entry {
        index,
        term,
        data: format!("entry {index} of term {term}").into_bytes(),
        ..Entry::default()
    }
}

pub(super) fn entries(indices: std::ops::RangeInclusive<u64>, term: u64) -> LogWrite {
    LogWrite {
        entries: indices.map(|index| entry(index, term)).collect(),
        ..LogWrite::default()
    }
}

pub(super) fn snapshot(index: u64, term: u64) -> LogWrite {
    let membership = ConfState {
        voters: vec![1],
        ..ConfState::default()
    };
    let snapshot = SnapshotRecord {
        index,
        term,
        membership,
        data: vec![7; 3 * index as usize],
    };
    let hard_state = Some(HardState {
        term,
        vote: 1,
        commit: index,
    });
    LogWrite {
        entries: Vec::new(),
        hard_state,
        snapshot: Some(snapshot),
        replaces_log: false,
    }
}

/// Returns a write that installs a snapshot from the leader.
pub(super) fn install(index: u64, term: u64) -> LogWrite {
    LogWrite {
        replaces_log: true,
        ..snapshot(index, term)
    }
}

/// Test fixture that opens a store implementation and injects write faults into it.
trait Kind {
    type Store: LogStore;
    fn open(&mut self) -> Self::Store;
    fn fail(&mut self, store: &mut Self::Store, fault: Fault);
}

struct InMemory;

impl Kind for InMemory {
    type Store = MemoryStore;

    fn open(&mut self) -> MemoryStore {
        MemoryStore::new()
    }

    fn fail(&mut self, store: &mut MemoryStore, fault: Fault) {
        store.set_fault(fault);
    }
}

struct OnDisk(tempfile::TempDir);

impl Kind for OnDisk {
    type Store = RedbStore;

    fn open(&mut self) -> RedbStore {
        RedbStore::open(self.0.path()).unwrap()
    }

    fn fail(&mut self, store: &mut RedbStore, fault: Fault) {
        store.inject(match fault {
            Fault::None => None,
            Fault::Full => Some(Failure::Full),
            Fault::Sync => Some(Failure::Sync("injected".to_owned())),
        });
    }
}

/// Test fixture that opens the redb log store on a simulated disk.
#[derive(Default)]
pub(super) struct OnSimDisk(pub(super) SimDisk);

impl OnSimDisk {
    pub(super) fn try_open(&self) -> Result<RedbStore, StorageError> {
        RedbStore::open_on(Arc::new(self.0.clone()))
    }
}

impl Kind for OnSimDisk {
    type Store = RedbStore;

    fn open(&mut self) -> RedbStore {
        self.try_open().unwrap()
    }

    fn fail(&mut self, _: &mut RedbStore, fault: Fault) {
        self.0.set_faults(DiskFaults {
            is_full: fault == Fault::Full,
            syncs_fail: fault == Fault::Sync,
            ..DiskFaults::default()
        });
    }
}

fn on_disk() -> OnDisk {
    OnDisk(tempfile::tempdir().unwrap())
}

/// STORE-1, STORE-2: writes are loaded back unchanged, conflicting entries are replaced, and
/// snapshots compact the log.
fn takes_writes(kind: &mut impl Kind) {
    let mut store = kind.open();
    assert_eq!(store.load().unwrap(), StoredLog::default());
    let mut model = StoredLog::default();
    let hard_state = LogWrite {
        hard_state: Some(HardState {
            term: 3,
            vote: 1,
            commit: 4,
        }),
        ..LogWrite::default()
    };
    let writes = [
        snapshot(1, 1),
        entries(2..=6, 1),
        entries(5..=5, 2),
        hard_state,
        snapshot(4, 1),
        entries(6..=9, 2),
        snapshot(9, 2),
    ];
    for write in &writes {
        store.write(write).unwrap();
        model.apply(write).unwrap();
        assert_eq!(store.load().unwrap(), model);
        assert_eq!(store.snapshot().unwrap(), model.snapshot);
    }
    assert_eq!((model.snapshot_index(), model.last_index()), (9, 9));
}

/// STORE-2: writes that leave a gap, precede the snapshot or commit past the last entry are
/// rejected without effect.
fn refuses_gaps(kind: &mut impl Kind) {
    let mut store = kind.open();
    store.write(&snapshot(4, 1)).unwrap();
    store.write(&entries(5..=7, 1)).unwrap();
    let before = store.load().unwrap();
    let mut holed = entries(8..=9, 1);
    holed.entries.push(entry(11, 1));
    let hard_state = Some(HardState {
        term: 1,
        vote: 1,
        commit: 8,
    });
    let beyond = LogWrite {
        hard_state,
        ..entries(7..=7, 1)
    };
    let gaps = [entries(9..=9, 1), entries(4..=5, 1), holed];
    for wrong in gaps {
        let outcome = store.write(&wrong);
        let is_gap = matches!(outcome, Err(StorageError::NotContiguous { .. }));
        assert!(is_gap, "{wrong:?}: {outcome:?}");
        assert_eq!(store.load().unwrap(), before);
    }
    for wrong in [snapshot(3, 1), beyond] {
        let outcome = store.write(&wrong);
        let is_misused = matches!(outcome, Err(StorageError::InvalidWrite(_)));
        assert!(is_misused, "{wrong:?}: {outcome:?}");
        assert_eq!(store.load().unwrap(), before);
    }
    // The log cannot be truncated below the commit index.
    let commits = LogWrite {
        hard_state: Some(HardState {
            term: 1,
            vote: 1,
            commit: 7,
        }),
        ..LogWrite::default()
    };
    store.write(&commits).unwrap();
    assert!(matches!(
        store.write(&entries(6..=6, 1)),
        Err(StorageError::InvalidWrite(_))
    ));
    store.write(&entries(8..=8, 1)).unwrap();
}

/// STORE-1, STORE-2: a leader snapshot replaces the whole log, and appends continue from it.
/// Malformed install writes are rejected without effect.
fn installs_snapshots(kind: &mut impl Kind) {
    let mut store = kind.open();
    assert_eq!(store.snapshot().unwrap(), None);
    store.write(&snapshot(2, 1)).unwrap();
    store.write(&entries(3..=9, 1)).unwrap();
    let before = store.load().unwrap();
    let bare = LogWrite {
        replaces_log: true,
        ..LogWrite::default()
    };
    let with_entries = LogWrite {
        entries: vec![entry(6, 2)],
        ..install(5, 2)
    };
    for wrong in [bare, with_entries] {
        let refused = store.write(&wrong);
        assert!(
            matches!(refused, Err(StorageError::InvalidWrite(_))),
            "{wrong:?}"
        );
        assert_eq!(store.load().unwrap(), before);
    }
    assert!(store.write(&install(1, 2)).is_err());
    for (index, last) in [(5, 5), (20, 20), (20, 20)] {
        store.write(&install(index, 2)).unwrap();
        let stored = store.load().unwrap();
        assert_eq!(
            (stored.snapshot_index(), stored.last_index()),
            (index, last)
        );
        assert_eq!(store.snapshot().unwrap(), install(index, 2).snapshot);
        assert_eq!(stored.hard_state, install(index, 2).hard_state);
        assert!(store.write(&entries(last + 2..=last + 2, 2)).is_err());
        store.write(&entries(last + 1..=last + 3, 2)).unwrap();
    }
}

/// STORE-5: after a disk-full error, writes fail until the store is reopened; the same write then
/// succeeds.
fn recovers_from_full(kind: &mut impl Kind) {
    let mut store = kind.open();
    store.write(&snapshot(1, 1)).unwrap();
    store.write(&entries(2..=3, 1)).unwrap();
    kind.fail(&mut store, Fault::Full);
    let error = store.write(&entries(4..=5, 1)).unwrap_err();
    assert!(
        matches!(error, StorageError::Full { .. }) && error.can_retry(),
        "{error}"
    );
    assert!(store.reopen().is_err());
    kind.fail(&mut store, Fault::None);
    assert!(store.write(&entries(4..=5, 1)).is_err());
    store.reopen().unwrap();
    assert_eq!(store.load().unwrap().last_index(), 3);
    store.write(&entries(4..=5, 1)).unwrap();
    assert_eq!(store.load().unwrap().last_index(), 5);
}

/// STORE-5: after a failed fsync, the log store rejects writes and cannot be reopened.
fn stays_poisoned(kind: &mut impl Kind) {
    let mut store = kind.open();
    store.write(&snapshot(1, 1)).unwrap();
    kind.fail(&mut store, Fault::Sync);
    let error = store.write(&entries(2..=2, 1)).unwrap_err();
    assert!(
        matches!(error, StorageError::Poisoned { .. }) && !error.can_retry(),
        "{error}"
    );
    kind.fail(&mut store, Fault::None);
    assert!(matches!(store.reopen(), Err(StorageError::Poisoned { .. })));
    assert!(store.write(&entries(2..=2, 1)).is_err());
}

macro_rules! contract {
    ($($claim:ident),*) => {
        mod memory {
            $(#[test] fn $claim() { super::$claim(&mut super::InMemory); })*
        }
        mod disk {
            $(#[test] fn $claim() { super::$claim(&mut super::on_disk()); })*
        }
        mod simulated_disk {
            $(#[test] fn $claim() { super::$claim(&mut super::OnSimDisk::default()); })*
        }
    };
}
contract!(
    takes_writes,
    refuses_gaps,
    installs_snapshots,
    recovers_from_full,
    stays_poisoned
);

/// Generates a random Raft log write, which may be invalid, for property tests.
fn any_write() -> impl Strategy<Value = LogWrite> {
    let entries = (1u64..12, 0u64..5, 1u64..4).prop_map(|(first, count, term)| {
        let entries = (first..first + count)
            .map(|index| entry(index, term))
            .collect();
        LogWrite {
            entries,
            ..LogWrite::default()
        }
    });
    let cut = (1u64..12, 1u64..4, any::<bool>()).prop_map(|(index, term, installs)| LogWrite {
        replaces_log: installs,
        ..snapshot(index, term)
    });
    let hard_state = (1u64..4, 0u64..12).prop_map(|(term, commit)| LogWrite {
        hard_state: Some(HardState {
            term,
            vote: 1,
            commit,
        }),
        ..LogWrite::default()
    });
    prop_oneof![4 => entries, 1 => cut, 1 => hard_state]
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 24, ..ProptestConfig::default() })]

    // The memory and disk stores agree after any sequence of writes, including invalid ones, and
    // the disk store survives reopening.
    #[test]
    fn stores_agree(writes in proptest::collection::vec(any_write(), 1..30)) {
        let mut on_disk = on_disk();
        let mut disk = on_disk.open();
        let mut memory = MemoryStore::new();
        let middle = writes.len() / 2;
        for (position, write) in writes.iter().enumerate() {
            let is_taken = memory.write(write).is_ok();
            prop_assert_eq!(disk.write(write).is_ok(), is_taken);
            if position == middle {
                drop(disk);
                disk = on_disk.open();
            }
            prop_assert_eq!(disk.load().unwrap(), memory.load().unwrap());
            prop_assert_eq!(disk.snapshot().unwrap(), memory.snapshot().unwrap());
        }
        drop(disk);
        prop_assert_eq!(on_disk.open().load().unwrap(), memory.load().unwrap());
    }
}

proptest! {
    // Merging writes into one transaction gives the same result as applying them one by one.
    #[test]
    fn joined_writes_agree(writes in proptest::collection::vec(any_write(), 1..20)) {
        let (mut single, mut joined) = (MemoryStore::new(), MemoryStore::new());
        let mut waiting = LogWrite::default();
        for write in writes {
            if single.write(&write).is_err() {
                continue;
            }
            if waiting.can_merge(&write) {
                waiting.merge(write);
            } else {
                joined.write(&waiting).unwrap();
                waiting = write;
            }
        }
        joined.write(&waiting).unwrap();
        prop_assert_eq!(single.load().unwrap(), joined.load().unwrap());
    }
}

/// Creates a log store in `folder`, writes some entries, closes it and returns its contents.
pub(super) fn closed_store(folder: &Path) -> StoredLog {
    let mut store = RedbStore::open(folder).unwrap();
    store.write(&snapshot(1, 1)).unwrap();
    for index in 2..=40 {
        store.write(&entries(index..=index, 1)).unwrap();
    }
    store.load().unwrap()
}
