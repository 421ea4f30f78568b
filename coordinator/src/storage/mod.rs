//! Durable coordinator storage behind the [`LogStore`] trait: Raft log, hard state, membership and
//! the state machine snapshot. Coordinators use a [`RedbStore`] on a real or simulated [`Disk`];
//! most simulated ones use the faster [`MemoryStore`].
//!
//! Invariants, checked by the contract tests in `contract.rs` and, with disk faults, in `crash.rs`:
//!
//! - `STORE-1`: a [`LogWrite`] is atomic and is synced before `write` returns.
//! - `STORE-2`: indices are contiguous; a write that would leave a gap is rejected.
//! - `STORE-3`: every record has a CRC over its key and payload; a mismatch stops the store.
//! - `STORE-4`: a store never opens with less than it acknowledged.
//! - `STORE-5`: after a failed write, writes are rejected until the store is reopened. After a
//!   failed *sync* they are rejected until the process restarts, because the kernel may report
//!   success for lost pages.

mod backend;
mod disk;
mod memory;
mod record;
mod redb_store;
mod sim_disk;
mod witness;
mod write_queue;

#[cfg(test)]
mod contract;
#[cfg(test)]
mod corruption;
#[cfg(test)]
mod crash;

pub use disk::{Disk, DiskFile, OpenMode, RealDisk};
pub use memory::{Fault, MemoryStore};
pub use redb_store::{LOG_FILE, RedbStore};
pub use sim_disk::{BitFlip, DiskFaults, SimDisk};
pub use write_queue::{TRANSACTION_BYTES, WriteQueue};

#[cfg(evoring_injected_bugs)]
use evoring_protocol::injected_bugs::{InjectedBug, is_injected};
use raft::eraftpb::{ConfState, Entry, HardState};
use std::path::PathBuf;

/// Maximum log index, chosen so that `index + 1` cannot overflow.
const MAX_LOG_INDEX: u64 = u64::MAX - 1;

/// A snapshot of the replicated state at one log index.
#[derive(Debug, Clone, PartialEq)]
pub struct SnapshotRecord {
    /// Last log index included in the snapshot.
    pub index: u64,
    /// Raft term of the last log entry included in the snapshot.
    pub term: u64,
    /// Raft voters and learners as of the snapshot's log index.
    pub membership: ConfState,
    /// Serialized contents of the replicated state machine.
    pub data: Vec<u8>,
}

/// A set of changes to the log store, written in one transaction.
#[derive(Debug, Clone, PartialEq, Default)]
pub struct LogWrite {
    /// Entries to append, contiguous; entries already stored at or after the first are replaced.
    pub entries: Vec<Entry>,
    /// New hard state (term, vote and commit index), if it changed.
    pub hard_state: Option<HardState>,
    /// A new snapshot; entries up to its index are dropped, later ones stay.
    pub snapshot: Option<SnapshotRecord>,
    /// Whether the snapshot came from the leader and replaces the whole log, including later
    /// entries. Such a write must have a snapshot and no entries.
    pub replaces_log: bool,
}

impl LogWrite {
    /// Returns whether the directly following write `next` can share this write's transaction.
    /// Snapshot writes are never merged, because later writes are validated against their result.
    pub fn can_merge(&self, next: &LogWrite) -> bool {
        let is_plain = |write: &LogWrite| write.snapshot.is_none() && !write.replaces_log;
        is_plain(self) && is_plain(next)
    }

    /// Merges the next log write into this one. The caller must first check `can_merge`.
    pub fn merge(&mut self, next: LogWrite) {
        if let Some(first) = next.entries.first() {
            let kept = self
                .entries
                .partition_point(|entry| entry.index < first.index);
            self.entries.truncate(kept);
            self.entries.extend(next.entries);
        }
        #[cfg(evoring_injected_bugs)]
        if self.hard_state.is_some() && is_injected(InjectedBug::BatchedWriteDropsHardState) {
            return;
        }
        if next.hard_state.is_some() {
            self.hard_state = next.hard_state;
        }
    }

    /// Returns the total payload size, in bytes, of the log entries in this write.
    pub fn bytes(&self) -> usize {
        self.entries.iter().map(|entry| entry.data.len()).sum()
    }
}

/// The complete contents of a log store.
#[derive(Debug, Clone, PartialEq, Default)]
pub struct StoredLog {
    /// Raft hard state (term, vote and commit index), if ever written.
    pub hard_state: Option<HardState>,
    /// Latest stored snapshot of the state machine, if any.
    pub snapshot: Option<SnapshotRecord>,
    /// Entries after the snapshot, contiguous.
    pub entries: Vec<Entry>,
}

impl StoredLog {
    /// Returns the index of the last log entry, or the snapshot's index if there are none.
    pub fn last_index(&self) -> u64 {
        self.entries
            .last()
            .map_or(self.snapshot_index(), |entry| entry.index)
    }

    /// Index of the snapshot; 0 without one.
    pub fn snapshot_index(&self) -> u64 {
        self.snapshot.as_ref().map_or(0, |snapshot| snapshot.index)
    }

    /// Validates a write and applies it in memory. This defines the semantics of a write
    /// (`STORE-2`).
    ///
    /// # Errors
    /// Returns [`StorageError::NotContiguous`] or [`StorageError::InvalidWrite`] if the write is
    /// invalid, and changes nothing.
    pub fn apply(&mut self, write: &LogWrite) -> Result<(), StorageError> {
        check_write(Extent::of(self, 0), write)?;
        if let Some(first) = write.entries.first() {
            let kept = self.before(first.index);
            self.entries.truncate(kept);
            self.entries.extend_from_slice(&write.entries);
        }
        if write.replaces_log {
            self.entries.clear();
        }
        if let Some(snapshot) = &write.snapshot {
            let dropped = self.before(snapshot.index + 1);
            self.entries.drain(..dropped);
            self.snapshot = Some(snapshot.clone());
        }
        if let Some(hard_state) = &write.hard_state {
            self.hard_state = Some(hard_state.clone());
        }
        Ok(())
    }

    /// Returns the number of stored log entries with an index below `index`.
    fn before(&self, index: u64) -> usize {
        self.entries.partition_point(|entry| entry.index < index)
    }
}

/// Transaction number and index range of the log store, used to validate writes and reopens.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
struct Extent {
    sequence: u64,
    snapshot: u64,
    last: u64,
    /// The commit index, if one was ever written.
    committed: Option<u64>,
}

impl Extent {
    fn of(stored: &StoredLog, sequence: u64) -> Self {
        Self {
            sequence,
            snapshot: stored.snapshot_index(),
            last: stored.last_index(),
            committed: stored.hard_state.as_ref().map(|it| it.commit),
        }
    }

    /// Returns the log's transaction number and index range as they would be after `write`.
    fn after(mut self, write: &LogWrite) -> Self {
        self.sequence += 1;
        if let Some(hard_state) = &write.hard_state {
            self.committed = Some(hard_state.commit);
        }
        if let Some(entry) = write.entries.last() {
            self.last = entry.index;
        }
        if let Some(snapshot) = &write.snapshot {
            self.snapshot = snapshot.index;
            self.last = if write.replaces_log {
                snapshot.index
            } else {
                self.last.max(snapshot.index)
            };
        }
        self
    }

    /// Checks that the commit index lies within the log, as `raft` requires at startup.
    fn check_commit(self) -> Result<(), String> {
        let (first, last) = (self.snapshot, self.last);
        match self.committed {
            Some(commit) if !(first..=last).contains(&commit) => Err(format!(
                "commit index {commit} is outside the log range {first} to {last}"
            )),
            _ => Ok(()),
        }
    }
}

/// Validates a write: entries are contiguous, the snapshot index does not decrease, an installed
/// snapshot has no entries, and the commit index lies within the log.
fn check_write(stored: Extent, write: &LogWrite) -> Result<(), StorageError> {
    let Extent { snapshot, last, .. } = stored;
    if write.replaces_log && (write.snapshot.is_none() || !write.entries.is_empty()) {
        return Err(StorageError::InvalidWrite(
            "a write that replaces the log must have a snapshot and no entries".to_owned(),
        ));
    }
    let mut next = None;
    for entry in &write.entries {
        let fits = entry.index <= MAX_LOG_INDEX
            && match next {
                None => entry.index > snapshot && entry.index <= last + 1,
                Some(next) => entry.index == next,
            };
        if !fits {
            let expected = next.unwrap_or(last + 1);
            return Err(StorageError::NotContiguous {
                expected,
                got: entry.index,
            });
        }
        next = Some(entry.index + 1);
    }
    if let Some(new) = &write.snapshot
        && (new.index < snapshot || new.index > MAX_LOG_INDEX)
    {
        return Err(StorageError::InvalidWrite(format!(
            "invalid snapshot index {}; the current snapshot is at {snapshot}",
            new.index
        )));
    }
    stored
        .after(write)
        .check_commit()
        .map_err(StorageError::InvalidWrite)
}

/// Checks that a loaded snapshot's index is in range.
fn check_snapshot(snapshot: &Option<SnapshotRecord>) -> Result<(), String> {
    match snapshot {
        Some(snapshot) if snapshot.index > MAX_LOG_INDEX => {
            Err(format!("snapshot index {} is out of range", snapshot.index))
        }
        _ => Ok(()),
    }
}

/// Error from opening, reading or writing a log store.
#[derive(Debug, thiserror::Error)]
pub enum StorageError {
    /// The log store is corrupt: the data on disk differs from what was written.
    #[error(
        "{}: corrupt: {what}; the file was left unchanged{}; restore the data directory from a backup, or delete it and join as a new coordinator",
        path.display(),
        copy.as_ref().map_or(String::new(), |copy| format!(" and copied to {}", copy.display()))
    )]
    Corrupt {
        /// Path of the corrupt file.
        path: PathBuf,
        /// Description of the corruption.
        what: String,
        /// Path of a copy of the corrupt log file saved for diagnosis, if one was made.
        copy: Option<PathBuf>,
    },
    /// No space is left on the device; nothing was written.
    #[error("{}: no space left on the device; free some space and writes will resume automatically", path.display())]
    Full {
        /// Path of the file being written.
        path: PathBuf,
    },
    /// An I/O operation on the log store failed.
    #[error("{}: {reason}", path.display())]
    Io {
        /// Path of the file or directory on which the I/O operation failed.
        path: PathBuf,
        /// Message of the underlying I/O error.
        reason: String,
    },
    /// An earlier sync failed, so the file's durability can no longer be trusted.
    #[error("{}: writes are disabled because a sync failed ({reason}); check the disk, then restart", path.display())]
    Poisoned {
        /// Path of the file whose write or sync failed.
        path: PathBuf,
        /// Message of the I/O error that disabled writes to the log store.
        reason: String,
    },
    /// Another process holds the store's lock.
    #[error("{}: data directory is in use by another coordinator process", path.display())]
    InUse {
        /// Path of the locked file.
        path: PathBuf,
    },
    /// A write would leave a gap in the log. Indicates a bug in the caller.
    #[error("log entry {got} is not contiguous: expected index {expected}")]
    NotContiguous {
        /// Log index that the next entry was expected to have.
        expected: u64,
        /// Log index that the rejected entry actually had.
        got: u64,
    },
    /// A log write has an invalid snapshot or commit index. Indicates a bug in the caller.
    #[error("invalid log write: {0}")]
    InvalidWrite(String),
}

impl StorageError {
    /// Returns whether a failed log write may be retried, which is only so for a full disk.
    pub fn can_retry(&self) -> bool {
        matches!(self, Self::Full { .. })
    }
}

/// Durable storage for a coordinator's Raft log, hard state and snapshot.
pub trait LogStore: Send {
    /// Loads the Raft log, hard state and snapshot, verifying their checksums.
    fn load(&self) -> Result<StoredLog, StorageError>;

    /// Loads and verifies only the latest snapshot.
    fn snapshot(&self) -> Result<Option<SnapshotRecord>, StorageError>;

    /// Atomically applies a write to the log store and syncs it to disk (`STORE-1`).
    fn write(&mut self, write: &LogWrite) -> Result<(), StorageError>;

    /// Reopens the store after [`StorageError::Full`] and verifies that the failed write left no
    /// trace. The write may then be retried.
    fn reopen(&mut self) -> Result<(), StorageError>;

    /// Hints whether the device has ample free space. If not (the default), the store trades write
    /// speed for the ability to restart on a full device and still persist an election.
    fn expect_space(&mut self, is_plenty: bool) {
        let _ = is_plenty;
    }
}
