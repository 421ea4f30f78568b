//! Tests that corruption is reported on open and never mistaken for a shorter log (`STORE-3`,
//! `STORE-4`).

use super::contract::{closed_store, entries};
use super::{LogStore, RedbStore, StorageError, StoredLog};
use std::fs;
use std::path::Path;

/// Opens a damaged store and returns whether corruption was reported. If it was not, the log must
/// be intact.
fn open_damaged(folder: &Path, whole: &StoredLog, what: &str) -> bool {
    match RedbStore::open(folder) {
        Ok(store) => {
            assert_eq!(
                &store.load().unwrap(),
                whole,
                "{what}: opened with different contents"
            );
            false
        }
        Err(error) => {
            let traces = matches!(error, StorageError::Corrupt { .. });
            assert!(traces, "{what}: {error}");
            true
        }
    }
}

fn copy(from: &Path, to: &Path) {
    for name in ["log.redb", "log.witness"] {
        fs::copy(from.join(name), to.join(name)).unwrap();
    }
}

// A flipped byte anywhere in the log file is either reported or harmless. It never changes the log
// or causes a panic.
#[test]
fn flipped_bytes() {
    let folder = tempfile::tempdir().unwrap();
    let whole = closed_store(folder.path());
    let bytes = fs::read(folder.path().join("log.redb")).unwrap();
    let used = bytes.iter().rposition(|byte| *byte != 0).unwrap() + 1;
    let places = (0..320)
        .step_by(3)
        .chain((320..used).step_by((used / 90).max(1)));
    let mut reported = 0;
    for place in places {
        let damaged = tempfile::tempdir().unwrap();
        copy(folder.path(), damaged.path());
        let mut bytes = bytes.clone();
        bytes[place] ^= 0x41;
        fs::write(damaged.path().join("log.redb"), &bytes).unwrap();
        reported += u32::from(open_damaged(
            damaged.path(),
            &whole,
            &format!("byte {place}"),
        ));
    }
    assert!(reported > 10, "only {reported} flipped bytes were reported");
}

// Every flipped header bit is either reported or harmless, including those that change the file
// format version (found by simulation seed 8630).
#[test]
fn flipped_bits_of_the_header() {
    let folder = tempfile::tempdir().unwrap();
    let whole = closed_store(folder.path());
    let bytes = fs::read(folder.path().join("log.redb")).unwrap();
    let damaged = tempfile::tempdir().unwrap();
    let mut reported = 0;
    for bit in 0..320 * 8 {
        for file in fs::read_dir(damaged.path()).unwrap() {
            fs::remove_file(file.unwrap().path()).unwrap();
        }
        copy(folder.path(), damaged.path());
        let mut bytes = bytes.clone();
        bytes[bit / 8] ^= 1 << (bit % 8);
        fs::write(damaged.path().join("log.redb"), &bytes).unwrap();
        let what = format!("bit {} of byte {}", bit % 8, bit / 8);
        reported += u32::from(open_damaged(damaged.path(), &whole, &what));
    }
    assert!(reported > 100, "only {reported} bits were reported");
}

// A truncated, empty or missing log file is reported rather than treated as a new store.
#[test]
fn truncated_files() {
    let folder = tempfile::tempdir().unwrap();
    let whole = closed_store(folder.path());
    let length = fs::metadata(folder.path().join("log.redb")).unwrap().len();
    for left in [length - 1, length - 4096, length / 2, 4096, 100, 1, 0] {
        let damaged = tempfile::tempdir().unwrap();
        copy(folder.path(), damaged.path());
        fs::OpenOptions::new()
            .write(true)
            .open(damaged.path().join("log.redb"))
            .unwrap()
            .set_len(left)
            .unwrap();
        assert!(open_damaged(
            damaged.path(),
            &whole,
            &format!("{left} of {length} bytes")
        ));
    }
    let damaged = tempfile::tempdir().unwrap();
    copy(folder.path(), damaged.path());
    fs::remove_file(damaged.path().join("log.redb")).unwrap();
    assert!(open_damaged(damaged.path(), &whole, "removed"));
}

// A valid but outdated copy of the log file is reported as corrupt.
#[test]
fn older_copy() {
    let folder = tempfile::tempdir().unwrap();
    closed_store(folder.path());
    let old = fs::read(folder.path().join("log.redb")).unwrap();
    RedbStore::open(folder.path())
        .unwrap()
        .write(&entries(41..=41, 1))
        .unwrap();
    fs::write(folder.path().join("log.redb"), old).unwrap();
    let error = RedbStore::open(folder.path()).unwrap_err();
    assert!(
        matches!(&error, StorageError::Corrupt { copy: Some(copy), .. } if copy.exists()),
        "{error}"
    );
    assert!(error.to_string().contains("was acknowledged"), "{error}");
}

// Corruption of any byte of the witness file is reported.
#[test]
fn damaged_witness() {
    let folder = tempfile::tempdir().unwrap();
    closed_store(folder.path());
    let path = folder.path().join("log.witness");
    let bytes = fs::read(&path).unwrap();
    for place in 0..bytes.len() {
        let mut bytes = bytes.clone();
        bytes[place] ^= 1;
        fs::write(&path, &bytes).unwrap();
        assert!(
            matches!(
                RedbStore::open(folder.path()),
                Err(StorageError::Corrupt { .. })
            ),
            "byte {place}"
        );
    }
}

// A first start interrupted by a full disk or a kill does not block the next start, because nothing
// was acknowledged yet.
#[test]
fn interrupted_first_start() {
    let lay = |files: &[(&str, &[u8])]| {
        let folder = tempfile::tempdir().unwrap();
        for (name, bytes) in files {
            fs::write(folder.path().join(name), bytes).unwrap();
        }
        folder
    };
    let zeros = vec![0u8; 8192];
    for folder in [
        lay(&[("log.witness", b"")]),
        lay(&[("log.witness.new", b"x")]),
        lay(&[("log.witness", b""), ("log.redb", b"")]),
        lay(&[("log.witness", &[0; 12]), ("log.redb", b"")]),
        lay(&[("log.witness", &[0; 12]), ("log.redb", &zeros)]),
        lay(&[("log.witness", &[0; 12]), ("log.redb", &[0; 3])]),
    ] {
        let whole = closed_store(folder.path());
        let again = RedbStore::open(folder.path()).unwrap();
        assert_eq!(again.load().unwrap(), whole);
    }
}

// Once a write has been acknowledged, an empty witness file or a log without its magic number
// counts as corruption rather than a first start.
#[test]
fn emptied_later() {
    let folder = tempfile::tempdir().unwrap();
    closed_store(folder.path());
    let witness = fs::read(folder.path().join("log.witness")).unwrap();
    fs::write(folder.path().join("log.witness"), b"").unwrap();
    let is_corrupt = || {
        matches!(
            RedbStore::open(folder.path()),
            Err(StorageError::Corrupt { .. })
        )
    };
    assert!(is_corrupt());
    fs::write(folder.path().join("log.witness"), witness).unwrap();
    let mut log = fs::read(folder.path().join("log.redb")).unwrap();
    log[..9].fill(0);
    fs::write(folder.path().join("log.redb"), log).unwrap();
    assert!(is_corrupt());
}

// A store cannot be opened twice concurrently.
#[test]
fn in_use() {
    let folder = tempfile::tempdir().unwrap();
    let _first = RedbStore::open(folder.path()).unwrap();
    assert!(matches!(
        RedbStore::open(folder.path()),
        Err(StorageError::InUse { .. })
    ));
}
