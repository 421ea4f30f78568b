//! In-memory disk with deterministic fault injection: a seed decides what survives a power cut.
//!
//! It provides only the guarantees that a store may rely on:
//!
//! - Writes to a sector of [`SECTOR_BYTES`] bytes are atomic.
//! - Data and length are durable after the file is synced. Before that, a power cut keeps an
//!   arbitrary subset of the changed sectors.
//! - Directory entries are durable after [`Disk::sync_names`]. Before that, a power cut keeps a
//!   prefix of the changes, because file systems journal them in order.
//! - A process exit loses no written data but invalidates the process's open files.

mod damage;

pub use damage::BitFlip;

use super::disk::{Disk, DiskFile, OpenMode};
use std::collections::BTreeMap;
use std::fmt;
use std::io;
use std::path::PathBuf;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

/// Size of an atomic write in bytes: the minimum that any disk guarantees.
const SECTOR_BYTES: usize = 512;
type Sector = [u8; SECTOR_BYTES];
const ZEROS: Sector = [0; SECTOR_BYTES];

/// Faults to inject into a simulated disk.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct DiskFaults {
    /// Limit on the total size of all files in bytes.
    pub capacity_bytes: Option<u64>,
    /// All writes fail, even in-place ones, as on a full copy-on-write file system.
    pub is_full: bool,
    /// Syncs fail, and the affected data never becomes durable unless it is rewritten.
    pub syncs_fail: bool,
    /// Injected fault: syncs report success without making data durable.
    pub syncs_lie: bool,
    /// Injected fault: every read from the simulated disk fails with an I/O error.
    pub reads_fail: bool,
}

/// Handle to a simulated disk. Clones share the same disk.
#[derive(Clone, Default)]
pub struct SimDisk(Arc<Mutex<State>>);

impl SimDisk {
    /// Creates an empty simulated disk with no faults.
    pub fn new() -> Self {
        Self::default()
    }

    /// Returns an independent copy of the disk, including unsynced data, with no open files.
    pub fn fork(&self) -> Self {
        let mut copy = self.state().clone();
        copy.process += 1;
        Self(Arc::new(Mutex::new(copy)))
    }

    /// Returns the currently injected faults.
    pub fn faults(&self) -> DiskFaults {
        self.state().faults
    }

    /// Sets the faults to inject into subsequent operations.
    pub fn set_faults(&self, faults: DiskFaults) {
        self.state().faults = faults;
    }

    /// Schedules a power failure after this many more writes and syncs. All later operations fail
    /// until [`power_cut`](Self::power_cut) is called.
    pub fn power_fails_after(&self, operations: u64) {
        self.state().operations_left = Some(operations);
    }

    /// Simulates a power cycle: invalidates open files and keeps a subset of the unsynced changes,
    /// chosen by `seed`.
    pub fn power_cut(&self, seed: u64) {
        let mut state = self.state();
        let mut random = SplitMix(seed);
        state.end_process();
        state.cut_names(&mut random);
        for file in state.files.values_mut() {
            file.power_cut(&mut random);
        }
    }

    /// Simulates a process exit: invalidates open files but loses no data.
    pub fn exit_process(&self) {
        self.state().end_process();
    }

    /// Makes unsynced changes on the simulated disk durable, as kernel writeback would.
    pub fn write_back(&self) {
        let mut state = self.state();
        state.settle_names();
        for file in state.files.values_mut() {
            file.settle();
        }
    }

    /// Returns a file's length in bytes, or `None` if it does not exist.
    pub fn length(&self, name: &str) -> Option<u64> {
        let state = self.state();
        let file = state.names.get(name)?;
        Some(state.files.get(file)?.len)
    }

    /// Returns the total size of all files in bytes.
    pub fn used_bytes(&self) -> u64 {
        self.state().used_bytes()
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl fmt::Debug for SimDisk {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("SimDisk").finish_non_exhaustive()
    }
}

impl Disk for SimDisk {
    fn open(&self, name: &str, open_as: OpenMode) -> io::Result<Box<dyn DiskFile>> {
        let mut state = self.state();
        let known = state.names.get(name).copied();
        let file = match known {
            Some(file) => file,
            None if open_as == OpenMode::Existing => return Err(io::ErrorKind::NotFound.into()),
            None => state.make(name)?,
        };
        state.last_opening += 1;
        let opened = SimFile {
            disk: self.clone(),
            file,
            process: state.process,
            opening: state.last_opening,
        };
        drop(state);
        if known.is_some() && open_as == OpenMode::Truncate {
            opened.set_len(0)?;
        }
        Ok(Box::new(opened))
    }

    fn exists(&self, name: &str) -> bool {
        self.state().names.contains_key(name)
    }

    fn rename(&self, from: &str, to: &str) -> io::Result<()> {
        let mut state = self.state();
        state.step()?;
        let change = NameChange::Rename {
            from: from.to_owned(),
            to: to.to_owned(),
        };
        if !change.apply(&mut state.names) {
            return Err(io::ErrorKind::NotFound.into());
        }
        state.name_changes.push(change);
        Ok(())
    }

    fn copy(&self, from: &str, to: &str) -> io::Result<()> {
        let source = self.open(from, OpenMode::Existing)?;
        let mut bytes = vec![0; source.len()? as usize];
        source.read_at(0, &mut bytes)?;
        self.open(to, OpenMode::Truncate)?.write_at(0, &bytes)
    }

    fn sync_names(&self) -> io::Result<()> {
        let mut state = self.state();
        if state.begin_sync()? {
            state.settle_names();
        }
        Ok(())
    }

    fn path(&self, name: &str) -> PathBuf {
        PathBuf::from("(simulated disk)").join(name)
    }
}

/// An open file on a simulated disk.
#[derive(Debug)]
struct SimFile {
    disk: SimDisk,
    file: u64,
    process: u64,
    opening: u64,
}

impl SimFile {
    /// Locks the disk's state, or fails if the process that opened this file has exited.
    fn state(&self) -> io::Result<MutexGuard<'_, State>> {
        let state = self.disk.state();
        if state.process == self.process {
            Ok(state)
        } else {
            Err(io::Error::other(
                "the process that opened the file has exited",
            ))
        }
    }
}

impl DiskFile for SimFile {
    fn len(&self) -> io::Result<u64> {
        Ok(self.state()?.file(self.file)?.len)
    }

    fn read_at(&self, offset: u64, out: &mut [u8]) -> io::Result<()> {
        let mut state = self.state()?;
        if state.operations_left == Some(0) || state.faults.reads_fail {
            return Err(rustix::io::Errno::IO.into());
        }
        let file = state.file(self.file)?;
        let end = offset.saturating_add(out.len() as u64);
        let range = offset as usize..end as usize;
        match file.bytes.get(range) {
            Some(bytes) if end <= file.len => out.copy_from_slice(bytes),
            _ => return Err(io::ErrorKind::UnexpectedEof.into()),
        }
        Ok(())
    }

    fn write_at(&self, offset: u64, data: &[u8]) -> io::Result<()> {
        let mut state = self.state()?;
        state.step()?;
        if data.is_empty() {
            return Ok(());
        }
        let end = offset + data.len() as u64;
        state.make_room(self.file, end)?;
        let file = state.file(self.file)?;
        if end > file.len {
            file.set_len(end);
        }
        let sector_bytes = SECTOR_BYTES as u64;
        for sector in offset / sector_bytes..=(end - 1) / sector_bytes {
            file.remember(sector);
        }
        file.bytes[offset as usize..end as usize].copy_from_slice(data);
        Ok(())
    }

    fn set_len(&self, len: u64) -> io::Result<()> {
        let mut state = self.state()?;
        state.step()?;
        if len > state.file(self.file)?.len {
            state.make_room(self.file, len)?;
        }
        state.file(self.file)?.set_len(len);
        Ok(())
    }

    fn sync(&self) -> io::Result<()> {
        let mut state = self.state()?;
        match state.begin_sync() {
            Ok(true) => state.file(self.file)?.settle(),
            Ok(false) => {}
            Err(error) => {
                state.file(self.file)?.forget();
                return Err(error);
            }
        }
        Ok(())
    }

    fn try_lock(&self) -> io::Result<bool> {
        let mut state = self.state()?;
        let (process, opening) = (state.process, self.opening);
        let file = state.file(self.file)?;
        if matches!(file.locked_by, Some(holder) if holder.0 == process && holder.1 != opening) {
            return Ok(false);
        }
        file.locked_by = Some((process, opening));
        Ok(true)
    }

    fn unlock(&self) -> io::Result<()> {
        let mut state = self.state()?;
        let file = state.file(self.file)?;
        if file.locked_by == Some((self.process, self.opening)) {
            file.locked_by = None;
        }
        Ok(())
    }
}

impl Drop for SimFile {
    fn drop(&mut self) {
        // Fails only if the process has exited, which already released its locks.
        let _ = self.unlock();
    }
}

/// A directory change that is not yet durable.
#[derive(Debug, Clone)]
enum NameChange {
    Make { name: String, file: u64 },
    Rename { from: String, to: String },
}

impl NameChange {
    /// Applies a file creation or rename to a directory listing; returns whether it succeeded.
    fn apply(&self, names: &mut BTreeMap<String, u64>) -> bool {
        let (name, file) = match self {
            Self::Make { name, file } => (name, Some(*file)),
            Self::Rename { from, to } => (to, names.remove(from)),
        };
        file.is_some_and(|file| {
            names.insert(name.clone(), file);
            true
        })
    }
}

#[derive(Clone, Default)]
struct State {
    /// Directory entries as processes see them, including unsynced changes.
    names: BTreeMap<String, u64>,
    durable_names: BTreeMap<String, u64>,
    /// Directory changes since the last directory sync.
    name_changes: Vec<NameChange>,
    files: BTreeMap<u64, Contents>,
    last_file: u64,
    /// ID of the current simulated process. Files opened by earlier ones are invalid.
    process: u64,
    last_opening: u64,
    faults: DiskFaults,
    /// Operations remaining until the scheduled power failure.
    operations_left: Option<u64>,
}

impl State {
    /// Counts a write or sync toward the simulated power failure, and fails once it is reached.
    fn step(&mut self) -> io::Result<()> {
        match &mut self.operations_left {
            Some(0) => return Err(io::Error::other("simulated power failure")),
            Some(left) => *left -= 1,
            None => {}
        }
        Ok(())
    }

    /// Starts a simulated fsync; returns `false` if an injected fault makes it a silent no-op.
    fn begin_sync(&mut self) -> io::Result<bool> {
        self.step()?;
        if self.faults.syncs_fail {
            return Err(rustix::io::Errno::IO.into());
        }
        Ok(!self.faults.syncs_lie)
    }

    fn file(&mut self, file: u64) -> io::Result<&mut Contents> {
        self.files
            .get_mut(&file)
            .ok_or_else(|| io::Error::other("the file no longer exists"))
    }

    fn make(&mut self, name: &str) -> io::Result<u64> {
        self.step()?;
        if self.faults.is_full {
            return Err(rustix::io::Errno::NOSPC.into());
        }
        self.last_file += 1;
        let change = NameChange::Make {
            name: name.to_owned(),
            file: self.last_file,
        };
        change.apply(&mut self.names);
        self.name_changes.push(change);
        self.files.insert(self.last_file, Contents::default());
        Ok(self.last_file)
    }

    /// Fails with `ENOSPC` if the simulated disk has no room to write a file up to offset `end`.
    fn make_room(&mut self, file: u64, end: u64) -> io::Result<()> {
        let has = self.file(file)?.bytes.len();
        let more = padded(end).saturating_sub(has) as u64;
        let capacity = self.faults.capacity_bytes.unwrap_or(u64::MAX);
        if self.faults.is_full || (more > 0 && self.used_bytes() + more > capacity) {
            return Err(rustix::io::Errno::NOSPC.into());
        }
        Ok(())
    }

    fn used_bytes(&self) -> u64 {
        self.files
            .values()
            .map(|file| file.bytes.len() as u64)
            .sum()
    }

    fn end_process(&mut self) {
        self.process += 1;
        self.operations_left = None;
        self.remove_unnamed();
    }

    fn settle_names(&mut self) {
        self.durable_names.clone_from(&self.names);
        self.name_changes.clear();
    }

    fn cut_names(&mut self, random: &mut SplitMix) {
        let kept = random.below(self.name_changes.len() as u64 + 1);
        for change in self.name_changes.drain(..).take(kept as usize) {
            change.apply(&mut self.durable_names);
        }
        self.names.clone_from(&self.durable_names);
        self.remove_unnamed();
    }

    fn remove_unnamed(&mut self) {
        let (names, durable) = (&self.names, &self.durable_names);
        let is_named = |file: &u64| {
            names
                .values()
                .chain(durable.values())
                .any(|one| one == file)
        };
        self.files.retain(|file, _| is_named(file));
    }
}

/// The last durable contents of a modified sector.
#[derive(Clone)]
struct DurableSector {
    bytes: Box<Sector>,
    /// Whether a sync of the modified sector failed. Later syncs do not retry it.
    is_forgotten: bool,
}

/// Contents of a simulated file.
#[derive(Clone, Default)]
struct Contents {
    len: u64,
    /// File data, zero-padded to a whole number of sectors.
    bytes: Vec<u8>,
    durable_len: u64,
    /// Sectors modified since the last sync, with their durable contents.
    unsynced: BTreeMap<u64, DurableSector>,
    /// Simulated process and file handle that hold this file's lock, if any.
    locked_by: Option<(u64, u64)>,
}

impl Contents {
    /// Saves a sector's durable contents before its first unsynced modification.
    fn remember(&mut self, sector: u64) {
        let bytes = &self.bytes;
        self.unsynced
            .entry(sector)
            .and_modify(|durable| durable.is_forgotten = false)
            .or_insert_with(|| {
                let mut old = Box::new(ZEROS);
                let begin = sector as usize * SECTOR_BYTES;
                if let Some(bytes) = bytes.get(begin..begin + SECTOR_BYTES) {
                    old.copy_from_slice(bytes);
                }
                DurableSector {
                    bytes: old,
                    is_forgotten: false,
                }
            });
    }

    fn set_len(&mut self, len: u64) {
        if len < self.len {
            let sectors = self.bytes.len() / SECTOR_BYTES;
            for sector in len / SECTOR_BYTES as u64..sectors as u64 {
                self.remember(sector);
            }
        }
        self.resize(len);
    }

    /// Truncates the file or extends it with zeros.
    fn resize(&mut self, len: u64) {
        if len < self.len {
            self.bytes.truncate(len as usize);
        }
        self.bytes.resize(padded(len), 0);
        self.len = len;
    }

    /// Simulates a successful fsync. Sectors dropped by an earlier failed one stay non-durable.
    fn settle(&mut self) {
        self.durable_len = self.len;
        self.unsynced.retain(|_, durable| durable.is_forgotten);
    }

    /// Simulates a failed sync: dirty sectors are marked clean without becoming durable.
    fn forget(&mut self) {
        for durable in self.unsynced.values_mut() {
            durable.is_forgotten = true;
        }
    }

    /// Simulates a power cut: keeps a random subset of this file's unsynced changes.
    fn power_cut(&mut self, random: &mut SplitMix) {
        let written = self.len;
        let len = [self.durable_len, written][random.below(2) as usize];
        self.resize(len);
        // Vary the survival probability so that losing everything, some and nothing are all common.
        let kept_of_8 = [0, 1, 4, 7, 8][random.below(5) as usize];
        for (sector, durable) in std::mem::take(&mut self.unsynced) {
            let begin = sector as usize * SECTOR_BYTES;
            let was_cut_off = begin as u64 >= written;
            if !was_cut_off && random.below(8) < kept_of_8 {
                continue;
            }
            if let Some(bytes) = self.bytes.get_mut(begin..begin + SECTOR_BYTES) {
                bytes.copy_from_slice(&durable.bytes[..]);
            }
        }
        // Zero the padding past the end of the file.
        self.bytes[len as usize..].fill(0);
        self.durable_len = len;
    }
}

fn padded(len: u64) -> usize {
    (len as usize).next_multiple_of(SECTOR_BYTES)
}

/// SplitMix64, a small deterministic random number generator.
#[derive(Debug, Clone)]
pub(super) struct SplitMix(pub(super) u64);

impl SplitMix {
    pub(super) fn next(&mut self) -> u64 {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mut z = self.0;
        z = (z ^ (z >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        z = (z ^ (z >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        z ^ (z >> 31)
    }

    /// Returns a number below `limit`, or 0 if `limit` is 0. The modulo bias is negligible here.
    pub(super) fn below(&mut self, limit: u64) -> u64 {
        self.next().checked_rem(limit).unwrap_or(0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    pub(super) fn open(disk: &SimDisk, name: &str) -> Box<dyn DiskFile> {
        disk.open(name, OpenMode::Create).unwrap()
    }

    pub(super) fn bytes(disk: &SimDisk, name: &str) -> Vec<u8> {
        let file = open(disk, name);
        let mut bytes = vec![0; file.len().unwrap() as usize];
        file.read_at(0, &mut bytes).unwrap();
        bytes
    }

    pub(super) fn durable(name: &str, content: &[u8]) -> SimDisk {
        let disk = SimDisk::new();
        let file = open(&disk, name);
        file.write_at(0, content).unwrap();
        file.sync().unwrap();
        disk.sync_names().unwrap();
        disk
    }

    // A power cut keeps synced data and leaves each unsynced sector, length and directory entry
    // either old or new. Every combination occurs, and the outcome is determined by the seed.
    #[test]
    fn power_cuts() {
        let (old, new) = ([1u8; 3 * SECTOR_BYTES], [2u8; 4 * SECTOR_BYTES]);
        let mut seen = std::collections::BTreeSet::new();
        for seed in 0..2_000 {
            let run = || {
                let disk = durable("a", &old);
                open(&disk, "a").write_at(0, &new).unwrap();
                let second = open(&disk, "b");
                second.write_at(0, &[3]).unwrap();
                second.sync().unwrap();
                disk.power_cut(seed);
                assert!(second.write_at(0, &[3]).is_err() && second.len().is_err());
                let first = bytes(&disk, "a");
                let second = disk.exists("b").then(|| bytes(&disk, "b"));
                (first, second)
            };
            let (first, second) = run();
            assert_eq!((first.clone(), second.clone()), run());
            assert!(second.is_none() || second.as_deref() == Some(&[3]));
            let sectors: Vec<u8> = first.chunks(SECTOR_BYTES).map(|sector| sector[0]).collect();
            for (sector, place) in first.chunks(SECTOR_BYTES).zip(0..) {
                assert_eq!(sector, [sector[0]; SECTOR_BYTES]);
                let known: &[u8] = if place == 3 { &[0, 2] } else { &[1, 2] };
                assert!(known.contains(&sector[0]), "sector {place}: {}", sector[0]);
            }
            seen.insert((sectors, second.is_some()));
        }
        // 2^3 sector contents, times three tails (absent, zeros, written), with or without the
        // second file.
        assert_eq!(seen.len(), 8 * 3 * 2);
    }

    // After a power cut, an unsynced truncation either persists or is undone with the data intact.
    #[test]
    fn cut_off() {
        let mut seen = std::collections::BTreeSet::new();
        for seed in 0..40 {
            let disk = durable("a", &[1; 2 * SECTOR_BYTES]);
            open(&disk, "a").set_len(SECTOR_BYTES as u64).unwrap();
            disk.power_cut(seed);
            let bytes = bytes(&disk, "a");
            assert!(bytes.iter().all(|byte| *byte == 1));
            seen.insert(bytes.len());
        }
        assert_eq!(seen.into_iter().collect::<Vec<_>>(), [512, 1024]);
    }

    // After a power cut, a renamed file has exactly one of its two names.
    #[test]
    fn renames() {
        let mut seen = std::collections::BTreeSet::new();
        for seed in 0..20 {
            let disk = durable("a", &[1]);
            open(&disk, "b").write_at(0, &[2]).unwrap();
            open(&disk, "b").sync().unwrap();
            disk.sync_names().unwrap();
            disk.rename("b", "a").unwrap();
            disk.power_cut(seed);
            let is_renamed = !disk.exists("b");
            assert_eq!(bytes(&disk, "a"), if is_renamed { [2] } else { [1] });
            seen.insert(is_renamed);
        }
        assert_eq!(seen.len(), 2);
    }

    // Each injected fault has its documented effect. A power cut can lose data after an ineffective
    // sync, and after a failed sync even if a later one succeeds.
    #[test]
    fn faults() {
        let disk = durable("a", &[1; SECTOR_BYTES]);
        let with = |faults| {
            let disk = disk.fork();
            disk.set_faults(faults);
            let file = open(&disk, "a");
            (disk, file)
        };
        let none = DiskFaults::default();
        let is_full =
            |outcome: io::Result<()>| crate::storage::disk::is_full(&outcome.unwrap_err());

        let (_, file) = with(DiskFaults {
            capacity_bytes: Some(1024),
            ..none
        });
        file.write_at(0, &[2; 1024]).unwrap();
        assert!(is_full(file.write_at(1024, &[2])) && is_full(file.set_len(1025)));
        assert_eq!(file.len().unwrap(), 1024);

        let (_, file) = with(DiskFaults {
            is_full: true,
            ..none
        });
        assert!(is_full(file.write_at(0, &[2])));
        file.sync().unwrap();

        let (_, file) = with(DiskFaults {
            reads_fail: true,
            ..none
        });
        assert!(file.read_at(0, &mut [0]).is_err());

        let loses = |faults: DiskFaults| {
            (0..20).any(|seed| {
                let (disk, file) = with(faults);
                file.write_at(0, &[2]).unwrap();
                assert_eq!(file.sync().is_err(), faults.syncs_fail);
                disk.set_faults(none);
                if faults.syncs_fail {
                    file.sync().unwrap();
                }
                disk.power_cut(seed);
                bytes(&disk, "a")[0] == 1
            })
        };
        let (syncs_fail, syncs_lie) = (true, true);
        assert!(loses(DiskFaults { syncs_fail, ..none }));
        assert!(loses(DiskFaults { syncs_lie, ..none }));
    }

    // Only one handle holds a file's lock, until it is dropped or its process exits.
    #[test]
    fn locks() {
        let disk = durable("a", &[1]);
        let first = open(&disk, "a");
        let second = open(&disk, "a");
        assert!(first.try_lock().unwrap() && first.try_lock().unwrap());
        assert!(!second.try_lock().unwrap());
        drop(first);
        assert!(second.try_lock().unwrap());
        disk.exit_process();
        assert!(open(&disk, "a").try_lock().unwrap());
    }
}
