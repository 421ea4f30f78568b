//! Crash tests of the redb store on a simulated disk: power cuts, bit flips, failed syncs and full
//! disks (`STORE-1`, `STORE-3`, `STORE-4`, `STORE-5`).

use super::contract::{OnSimDisk, entries, snapshot};
use super::sim_disk::SplitMix;
use super::{BitFlip, DiskFaults, LogStore, LogWrite, RedbStore, StorageError, StoredLog};
use raft::eraftpb::{Entry, HardState};

/// Maximum number of log writes between two simulated power cuts.
const WRITES: u64 = 12;
/// Approximate number of disk operations (writes and syncs) between two power cuts.
const OPERATIONS: u64 = 160;
/// Approximate number of disk operations needed to create a new log store.
const FIRST_OPERATIONS: u64 = 40;

/// Returns a random write that is valid for `stored`: usually an append or overwrite of entries,
/// otherwise a hard state, a local snapshot or a leader snapshot.
fn fitting_write(random: &mut SplitMix, stored: &StoredLog) -> LogWrite {
    let (cut, last) = (stored.snapshot_index(), stored.last_index());
    let committed = stored.hard_state.as_ref().map_or(0, |it| it.commit);
    let term = 1 + random.below(1 << 40);
    match random.below(12) {
        0 => LogWrite {
            hard_state: Some(HardState {
                term,
                vote: random.below(5),
                commit: last,
            }),
            ..LogWrite::default()
        },
        1 if last > 0 => snapshot(cut + random.below(last - cut + 1), term),
        2 => LogWrite {
            replaces_log: true,
            ..snapshot(cut + 1 + random.below(9), term)
        },
        kind => {
            let replaced = if kind == 3 {
                random.below(last - committed.max(cut) + 1)
            } else {
                0
            };
            let first = last + 1 - replaced;
            let entry = |index| Entry {
                index,
                term,
                data: vec![index as u8; random.below(900) as usize],
                ..Entry::default()
            };
            LogWrite {
                entries: (first..=first + kind % 3).map(entry).collect(),
                ..LogWrite::default()
            }
        }
    }
}

/// Returns the log contents expected after applying `write` to `stored`.
fn after(stored: &StoredLog, write: &LogWrite) -> StoredLog {
    let mut stored = stored.clone();
    stored.apply(write).unwrap();
    stored
}

/// Makes random writes to a log store and its model; returns the first that fails, if any.
fn write_some(
    store: &mut RedbStore,
    model: &mut StoredLog,
    random: &mut SplitMix,
) -> Option<LogWrite> {
    for _ in 0..WRITES {
        let write = fitting_write(random, model);
        if store.write(&write).is_err() {
            return Some(write);
        }
        model.apply(&write).unwrap();
    }
    None
}

// STORE-1, STORE-4: after a power cut at any point, even while opening, all acknowledged writes
// survive and an in-flight write is atomic.
#[test]
fn power_cuts() {
    let kind = OnSimDisk::default();
    let mut random = SplitMix(7);
    let mut model = StoredLog::default();
    // Counts of: no write in flight, write lost, write persisted.
    let mut outcomes = [0; 3];
    for cut in 0..400 {
        let mut store = kind.try_open().unwrap();
        kind.0.power_fails_after(random.below(OPERATIONS));
        let under_way = write_some(&mut store, &mut model, &mut random);
        kind.0.power_cut(random.next());
        drop(store);
        if cut % 3 == 0 {
            // Cut the power again while the store is being opened.
            kind.0.power_fails_after(random.below(OPERATIONS / 2));
            drop(kind.try_open());
            kind.0.power_cut(random.next());
        }
        let found = kind.try_open().unwrap().load().unwrap();
        let outcome = match under_way.map(|write| after(&model, &write)) {
            None => 0,
            Some(more) if found == more => {
                model = more;
                2
            }
            Some(_) => 1,
        };
        assert!(found == model, "cut {cut}: {found:?} instead of {model:?}");
        outcomes[outcome] += 1;
    }
    assert!(
        outcomes[1] > 10 && outcomes[2] > 0,
        "few cuts hit a write: {outcomes:?}"
    );
}

// STORE-4: a power cut at any point of the first start does not block the next start.
#[test]
fn first_starts() {
    for seed in 0..3 * FIRST_OPERATIONS {
        let kind = OnSimDisk::default();
        kind.0.power_fails_after(seed % FIRST_OPERATIONS);
        let is_taken = kind
            .try_open()
            .is_ok_and(|mut store| store.write(&entries(1..=2, 1)).is_ok());
        kind.0.power_cut(seed);
        let found = kind.try_open().unwrap().load().unwrap();
        let whole = after(&StoredLog::default(), &entries(1..=2, 1));
        assert!(
            found == whole || !is_taken && found == StoredLog::default(),
            "seed {seed}: {found:?}"
        );
    }
}

/// Returns a store that holds entries, a snapshot and a hard state.
fn written(kind: &OnSimDisk) -> RedbStore {
    let mut store = kind.try_open().unwrap();
    for write in [entries(1..=4, 1), snapshot(3, 1), entries(5..=7, 2)] {
        store.write(&write).unwrap();
    }
    store
}

/// Populates a log store, closes it cleanly and flushes the simulated disk.
fn closed(kind: &OnSimDisk) -> StoredLog {
    let stored = written(kind).load().unwrap();
    kind.0.write_back();
    stored
}

/// Populates a log store, simulates a process kill and flushes the simulated disk.
fn killed(kind: &OnSimDisk) -> StoredLog {
    let store = written(kind);
    let stored = store.load().unwrap();
    kind.0.exit_process();
    drop(store);
    kind.0.write_back();
    stored
}

/// Opens a copy of a log store with one bit flipped and returns whether corruption was reported. If
/// not, asserts that the log is intact and writable (STORE-3, STORE-4).
fn is_reported(kind: &OnSimDisk, whole: &StoredLog, flip: &BitFlip) -> bool {
    let disk = kind.0.fork();
    disk.flip(flip);
    let damaged = OnSimDisk(disk);
    let mut store = match damaged.try_open() {
        Ok(store) => store,
        Err(StorageError::Corrupt { .. }) => return true,
        Err(other) => panic!("{flip:?}: {other}"),
    };
    assert_eq!(&store.load().unwrap(), whole, "{flip:?}");
    let more = entries(whole.last_index() + 1..=whole.last_index() + 3, 3);
    store.write(&more).unwrap();
    drop(store);
    let found = damaged.try_open().unwrap().load().unwrap();
    assert_eq!(found, after(whole, &more), "{flip:?}");
    false
}

// STORE-5: after any failed disk operation, the store rejects writes, and a restart recovers all
// acknowledged ones.
#[test]
fn failing_operations() {
    for operation in 0..30 {
        let kind = OnSimDisk::default();
        let whole = closed(&kind);
        let mut store = kind.try_open().unwrap();
        let write = entries(8..=8, 3);
        kind.0.power_fails_after(operation);
        let is_taken = store.write(&write).is_ok();
        kind.0.power_fails_after(u64::MAX);
        let more = entries(9..=9, 3);
        if !is_taken {
            assert!(matches!(store.reopen(), Err(StorageError::Poisoned { .. })));
            let refused = store.write(&write);
            assert!(matches!(refused, Err(StorageError::Poisoned { .. })));
        } else {
            store.write(&more).unwrap();
        }
        kind.0.power_cut(operation);
        drop(store);
        let found = kind.try_open().unwrap().load().unwrap();
        let written = after(&whole, &write);
        if is_taken {
            assert_eq!(found, after(&written, &more));
        } else {
            assert!(found == whole || found == written, "{operation}: {found:?}");
        }
    }
}

// STORE-5: after a failed sync, writes are rejected even if later syncs would succeed. A power cut
// then preserves all acknowledged writes and possibly the failed one.
#[test]
fn failed_syncs() {
    let kind = OnSimDisk::default();
    let mut random = SplitMix(5);
    let mut model = closed(&kind);
    for round in 0..20 {
        let mut store = kind.try_open().unwrap();
        kind.0.set_faults(DiskFaults {
            syncs_fail: true,
            ..DiskFaults::default()
        });
        let write = fitting_write(&mut random, &model);
        let refused = store.write(&write);
        assert!(matches!(refused, Err(StorageError::Poisoned { .. })));
        kind.0.set_faults(DiskFaults::default());
        assert!(store.write(&write).is_err() && store.reopen().is_err());
        kind.0.power_cut(round);
        drop(store);
        let found = kind.try_open().unwrap().load().unwrap();
        let more = after(&model, &write);
        assert!(found == model || found == more, "round {round}");
        model = found;
    }
}

// STORE-1: a write to a full disk has no effect, and succeeds when retried after space is freed.
#[test]
fn full_then_room() {
    let kind = OnSimDisk::default();
    let mut random = SplitMix(6);
    let mut model = closed(&kind);
    let mut store = kind.try_open().unwrap();
    let mut times = 0;
    for _ in 0..400 {
        let room = |bytes| DiskFaults {
            capacity_bytes: Some(kind.0.used_bytes() + bytes),
            ..DiskFaults::default()
        };
        kind.0.set_faults(room(random.below(2_000)));
        let mut write = fitting_write(&mut random, &model);
        if let Some(last) = write.entries.last_mut() {
            last.data.resize(30_000, 7);
        }
        if let Err(error) = store.write(&write) {
            assert!(error.can_retry(), "{error}");
            assert!(store.write(&write).is_err());
            kind.0.set_faults(room(1 << 24));
            store.reopen().unwrap();
            assert_eq!(store.load().unwrap(), model);
            store.write(&write).unwrap();
            times += 1;
        }
        model.apply(&write).unwrap();
        if times == 20 {
            break;
        }
    }
    assert!(times > 3, "the disk was full only {times} times");
    drop(store);
    assert_eq!(kind.try_open().unwrap().load().unwrap(), model);
}

// STORE-3: if syncs silently do nothing, a restart after a power cut either recovers an earlier
// state or reports corruption.
#[test]
fn lying_syncs() {
    let mut reported = 0;
    for seed in 0..40 {
        let (kind, mut random) = (OnSimDisk::default(), SplitMix(seed));
        let mut model = closed(&kind);
        let mut history = vec![model.clone()];
        let mut store = kind.try_open().unwrap();
        kind.0.set_faults(DiskFaults {
            syncs_lie: true,
            ..DiskFaults::default()
        });
        for _ in 0..6 {
            let write = fitting_write(&mut random, &model);
            store.write(&write).unwrap();
            model.apply(&write).unwrap();
            history.push(model.clone());
        }
        kind.0.power_cut(seed);
        drop(store);
        kind.0.set_faults(DiskFaults::default());
        match kind.try_open() {
            Ok(store) => assert!(history.contains(&store.load().unwrap()), "seed {seed}"),
            Err(StorageError::Corrupt { .. }) => reported += 1,
            Err(other) => panic!("seed {seed}: {other}"),
        }
    }
    assert!(reported > 0, "no ineffective sync was detected");
}

// A read failure is reported as an I/O error, not as an empty or corrupt store.
#[test]
fn failing_reads() {
    let kind = OnSimDisk::default();
    let whole = closed(&kind);
    kind.0.set_faults(DiskFaults {
        reads_fail: true,
        ..DiskFaults::default()
    });
    assert!(matches!(kind.try_open(), Err(StorageError::Io { .. })));
    kind.0.set_faults(DiskFaults::default());
    assert_eq!(kind.try_open().unwrap().load().unwrap(), whole);
}

// A flipped bit is either reported or harmless, after a clean close and after a kill. Covers the
// byte that selects the commit slot, other header bits, the witness file and random data sectors.
#[test]
fn flips() {
    let header = (0..320 * 8).step_by(37).chain(9 * 8..10 * 8);
    let header = header.map(|bit| ("log.redb", bit));
    let witness = (0..12 * 8).step_by(5).map(|bit| ("log.witness", bit));
    let chosen: Vec<BitFlip> = header
        .chain(witness)
        .map(|(name, bit)| BitFlip {
            name: name.to_owned(),
            offset: bit / 8,
            bit: bit as u32 % 8,
        })
        .collect();
    for leave in [closed, killed] {
        let kind = OnSimDisk::default();
        let whole = leave(&kind);
        let random = (0..700).map(|seed| kind.0.fork().flip_bit(seed).unwrap());
        let flips = chosen.iter().cloned().chain(random);
        let reported = flips
            .filter(|flip| is_reported(&kind, &whole, flip))
            .count();
        assert!(reported > 80, "only {reported} were reported");
    }
}
