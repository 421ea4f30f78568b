//! On-disk Raft log store: a redb file, plus a "witness" file that holds the last acknowledged
//! transaction number to detect rollback.

use super::backend::{Failure, FailureTracker, WatchedFile};
use super::disk::{Disk, OpenMode, RealDisk};
use super::record::{frame, frame_message, unframe, unframe_message};
use super::witness::{WITNESS_FILE, Witness, WitnessState};
use super::{
    Extent, LogStore, LogWrite, MAX_LOG_INDEX, SnapshotRecord, StorageError, StoredLog,
    check_snapshot, check_write,
};
#[cfg(evoring_injected_bugs)]
use evoring_protocol::injected_bugs::{InjectedBug, is_injected};
use raft::eraftpb::{ConfState, Entry, HardState};
use redb::{Builder, Database, DatabaseError, ReadableDatabase, ReadableTable, TableDefinition};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

/// File name of the log in the data directory.
pub const LOG_FILE: &str = "log.redb";

/// Table that maps log indices to checksummed entries.
const ENTRIES: TableDefinition<'_, u64, &[u8]> = TableDefinition::new("entries/1");
/// redb table for the transaction number, hard state, membership and snapshot.
const SINGLES: TableDefinition<'_, u64, &[u8]> = TableDefinition::new("singles/1");
const SEQUENCE: u64 = 1;
const HARD_STATE: u64 = 2;
const MEMBERSHIP: u64 = 3;
const SNAPSHOT_POSITION: u64 = 4;
const SNAPSHOT_DATA: u64 = 5;

/// Size of redb's page cache in bytes. It can be small because Raft reads the log from memory.
const CACHE_BYTES: usize = 16 << 20;
/// Maximum number of copies of a corrupt file, so that a crash loop cannot fill the disk.
const MAX_CORRUPT_COPIES: u32 = 3;
/// Length of the magic number at the start of a redb file.
const MAGIC_BYTES: usize = 9;
/// Range of redb repair progress that signals a rollback. Every integrity check reports 0.0 and
/// 0.6; 0.3 means that the latest commit is corrupt and an older one would be used.
const ROLLBACK_PROGRESS: std::ops::Range<f64> = 0.2..0.5;

/// Log store backed by a redb file.
#[derive(Debug)]
pub struct RedbStore {
    disk: Arc<dyn Disk>,
    /// Open redb database; `None` only after a failed attempt to reopen it.
    database: Option<Database>,
    witness: Witness,
    failures: FailureTracker,
    extent: Extent,
    failed: bool,
    has_space: bool,
}

impl RedbStore {
    /// Opens or creates the store in `folder`, verifying all of its contents.
    ///
    /// # Errors
    /// Returns [`StorageError::Corrupt`] if verification fails; a copy of the file is saved.
    pub fn open(folder: &Path) -> Result<Self, StorageError> {
        Self::open_on(Arc::new(RealDisk::new(folder)))
    }

    /// Opens or creates the Raft log store on a real or simulated disk.
    ///
    /// # Errors
    /// Returns the same errors as [`open`](Self::open).
    pub fn open_on(disk: Arc<dyn Disk>) -> Result<Self, StorageError> {
        let io = |e: io::Error| StorageError::Io {
            path: disk.path(""),
            reason: e.to_string(),
        };
        let had_witness = disk.exists(WITNESS_FILE);
        let witness = Witness::open(&*disk).map_err(io)?;
        let statement = witness.read().map_err(io)?;
        if had_witness && matches!(statement, WitnessState::Nothing | WitnessState::Empty) {
            truncate_if_uninitialized(&*disk).map_err(io)?;
        }
        let notes = FailureTracker::default();
        #[cfg(evoring_injected_bugs)]
        let statement = match is_injected(InjectedBug::CorruptLogTruncated)
            .then(|| open_database(&*disk, &FailureTracker::default()))
        {
            Some(Err(StorageError::Corrupt { .. })) => {
                disk.open(LOG_FILE, OpenMode::Truncate).map_err(io)?;
                WitnessState::Nothing
            }
            _ => statement,
        };
        let database = open_database(&*disk, &notes)?;
        let mut store = Self {
            disk: Arc::clone(&disk),
            database: Some(database),
            witness,
            failures: notes,
            extent: Extent::default(),
            failed: false,
            has_space: false,
        };
        let (stored, sequence) = store.read()?;
        store.extent = Extent::of(&stored, sequence);
        store.check_witness(statement)?;
        if sequence > 0 {
            store.witness.record_and_sync(sequence).map_err(io)?;
        }
        Ok(store)
    }

    /// Detects a rolled-back log by comparing its transaction number with `log.witness`.
    fn check_witness(&mut self, statement: WitnessState) -> Result<(), StorageError> {
        let sequence = self.extent.sequence;
        match statement {
            // The witness is synced before the first transaction is acknowledged, so it can lag by
            // at most that one.
            WitnessState::Nothing if sequence <= 1 => Ok(()),
            WitnessState::Nothing => Err(self.corrupt(format!(
                "log.witness has no record of the log's {sequence} transactions; it was removed or emptied"
            ))),
            // Nothing was ever acknowledged: the first start was interrupted.
            WitnessState::Empty if sequence == 0 => {
                self.witness = Witness::create(&*self.disk).map_err(|e| StorageError::Io {
                    path: self.disk.path(WITNESS_FILE),
                    reason: e.to_string(),
                })?;
                Ok(())
            }
            WitnessState::Empty => Err(self.corrupt("log.witness is empty".to_owned())),
            WitnessState::Acknowledged(acknowledged) if acknowledged <= sequence => Ok(()),
            WitnessState::Acknowledged(acknowledged) => Err(self.corrupt(format!(
                "the log ends at transaction {sequence}, but transaction {acknowledged} was acknowledged"
            ))),
            WitnessState::Damaged(what) => Err(self.corrupt(what)),
        }
    }

    fn path(&self) -> PathBuf {
        self.disk.path(LOG_FILE)
    }

    #[cfg(test)]
    pub(super) fn inject(&self, failure: Option<Failure>) {
        self.failures.inject(failure);
    }

    fn corrupt(&self, what: String) -> StorageError {
        corrupt(&*self.disk, what)
    }

    fn database(&self) -> Result<&Database, StorageError> {
        self.database.as_ref().ok_or_else(|| StorageError::Io {
            path: self.path(),
            reason: "the file is not open".to_owned(),
        })
    }

    /// Reads the store's contents and the sequence number of the last transaction.
    fn read(&self) -> Result<(StoredLog, u64), StorageError> {
        self.try_read().map_err(|error| self.read_error(error))
    }

    fn read_error(&self, error: ReadError) -> StorageError {
        match error {
            ReadError::Store(error) => error,
            ReadError::Redb(redb::Error::Corrupted(what)) | ReadError::Record(what) => {
                self.corrupt(what)
            }
            ReadError::Redb(error) => StorageError::Io {
                path: self.path(),
                reason: error.to_string(),
            },
        }
    }

    fn try_snapshot(&self) -> Result<Option<SnapshotRecord>, ReadError> {
        match open_singles(&self.database()?.begin_read()?)? {
            Some(singles) => read_snapshot(&singles),
            None => Ok(None),
        }
    }

    fn try_read(&self) -> Result<(StoredLog, u64), ReadError> {
        let transaction = self.database()?.begin_read()?;
        let Some(singles) = open_singles(&transaction)? else {
            return Ok((StoredLog::default(), 0));
        };
        let sequence = single(&singles, SEQUENCE)?
            .as_deref()
            .and_then(number)
            .filter(|&sequence| sequence <= MAX_LOG_INDEX)
            .ok_or_else(|| ReadError::Record("no sequence number".to_owned()))?;
        let hard_state = match singles.get(HARD_STATE)? {
            Some(record) => Some(
                unframe_message::<HardState>(HARD_STATE, record.value())
                    .map_err(ReadError::Record)?,
            ),
            None => None,
        };
        let mut stored = StoredLog {
            hard_state,
            snapshot: read_snapshot(&singles)?,
            entries: Vec::new(),
        };
        check_snapshot(&stored.snapshot).map_err(ReadError::Record)?;
        let table = transaction.open_table(ENTRIES)?;
        for row in table.iter()? {
            let (index, record) = row?;
            let index = index.value();
            let entry: Entry = unframe_message(index, record.value()).map_err(ReadError::Record)?;
            let expected = stored.last_index() + 1;
            if index != entry.index || index != expected || index > MAX_LOG_INDEX {
                return Err(ReadError::Record(format!(
                    "entry {index}: expected index {expected}"
                )));
            }
            stored.entries.push(entry);
        }
        Extent::of(&stored, sequence)
            .check_commit()
            .map_err(ReadError::Record)?;
        Ok((stored, sequence))
    }

    fn try_write(&self, write: &LogWrite, sequence: u64) -> Result<(), redb::Error> {
        let Some(database) = &self.database else {
            return Err(redb::Error::DatabaseClosed);
        };
        let mut transaction = database.begin_write()?;
        // Two-phase commit prevents a silent rollback if the latest commit is corrupt.
        transaction.set_two_phase_commit(true);
        // Quick repair writes the free-page table on every commit, which keeps reusable pages in
        // the file. It costs about 20% of throughput. Without it, redb scans the whole file after a
        // crash, which every start does anyway.
        transaction.set_quick_repair(!self.has_space);
        {
            let mut entries = transaction.open_table(ENTRIES)?;
            let first = write.entries.first().map(|entry| entry.index);
            // Most writes only append.
            let replaced = first.filter(|first| *first <= self.extent.last);
            if let Some(replaced) = replaced.or(write.replaces_log.then_some(0)) {
                entries.retain_in(replaced.., |_, _| false)?;
            }
            for entry in &write.entries {
                entries.insert(entry.index, frame_message(entry.index, entry).as_slice())?;
            }
            let mut singles = transaction.open_table(SINGLES)?;
            let mut put = |key: u64, payload: &[u8]| {
                singles
                    .insert(key, frame(key, payload).as_slice())
                    .map(drop)
            };
            put(SEQUENCE, &sequence.to_le_bytes())?;
            if let Some(hard_state) = &write.hard_state {
                put(HARD_STATE, &prost::Message::encode_to_vec(hard_state))?;
            }
            if let Some(snapshot) = &write.snapshot {
                let mut place = snapshot.index.to_le_bytes().to_vec();
                place.extend_from_slice(&snapshot.term.to_le_bytes());
                put(SNAPSHOT_POSITION, &place)?;
                put(
                    MEMBERSHIP,
                    &prost::Message::encode_to_vec(&snapshot.membership),
                )?;
                put(SNAPSHOT_DATA, &snapshot.data)?;
                entries.retain_in(..=snapshot.index, |_, _| false)?;
            }
        }
        transaction.commit()?;
        Ok(())
    }

    /// Classifies a failed write by the first I/O failure that the backend recorded.
    fn failure(&self, error: &redb::Error) -> StorageError {
        let path = self.path();
        match self.failures.failure() {
            Some(Failure::Full) => StorageError::Full { path },
            Some(Failure::Sync(reason)) => StorageError::Poisoned { path, reason },
            Some(Failure::Other(reason)) => StorageError::Poisoned { path, reason },
            None => StorageError::Poisoned {
                path,
                reason: error.to_string(),
            },
        }
    }
}

impl LogStore for RedbStore {
    fn load(&self) -> Result<StoredLog, StorageError> {
        self.read().map(|(stored, _)| stored)
    }

    fn snapshot(&self) -> Result<Option<SnapshotRecord>, StorageError> {
        self.try_snapshot().map_err(|error| self.read_error(error))
    }

    fn write(&mut self, write: &LogWrite) -> Result<(), StorageError> {
        if self.failed {
            return Err(self.failure(&redb::Error::PreviousIo));
        }
        check_write(self.extent, write)?;
        if let Err(error) = self.try_write(write, self.extent.sequence + 1) {
            #[cfg(evoring_injected_bugs)]
            if self.failures.failure() == Some(Failure::Full)
                && is_injected(InjectedBug::FailedWriteIgnored)
            {
                return Ok(());
            }
            self.failed = true;
            return Err(self.failure(&error));
        }
        self.extent = self.extent.after(write);
        self.witness.record(self.extent.sequence).map_err(|e| {
            self.failed = true;
            StorageError::Poisoned {
                path: self.disk.path(WITNESS_FILE),
                reason: e.to_string(),
            }
        })
    }

    fn reopen(&mut self) -> Result<(), StorageError> {
        match self.failures.failure() {
            None if !self.failed => return Ok(()),
            Some(Failure::Full) => {}
            _ => return Err(self.failure(&redb::Error::PreviousIo)),
        }
        // Closing releases the file lock and discards the failed transaction.
        self.database = None;
        let notes = self.failures.reopened();
        let opened = open_database(&*self.disk, &notes);
        if let Some(failure) = notes.failure() {
            if failure != Failure::Full {
                self.failures = notes;
            }
            return Err(self.failure(&redb::Error::PreviousIo));
        }
        self.database = Some(opened?);
        let (stored, sequence) = self.read()?;
        let found = Extent::of(&stored, sequence);
        if found != self.extent {
            return Err(self.corrupt(format!(
                "after a disk-full error the log holds {found:?}, expected {:?}",
                self.extent
            )));
        }
        self.failures = notes;
        self.failed = false;
        Ok(())
    }

    fn expect_space(&mut self, is_plenty: bool) {
        self.has_space = is_plenty;
    }
}

type Singles = redb::ReadOnlyTable<u64, &'static [u8]>;

/// Opens the redb table of Raft metadata, or returns `None` if nothing was ever written.
fn open_singles(transaction: &redb::ReadTransaction) -> Result<Option<Singles>, ReadError> {
    match transaction.open_table(SINGLES) {
        Ok(table) => Ok(Some(table)),
        Err(redb::TableError::TableDoesNotExist(_)) => Ok(None),
        Err(error) => Err(error.into()),
    }
}

fn number(bytes: &[u8]) -> Option<u64> {
    bytes
        .first_chunk::<8>()
        .map(|bytes| u64::from_le_bytes(*bytes))
}

/// Reads one value from the redb table of Raft metadata and verifies its CRC.
fn single(singles: &Singles, key: u64) -> Result<Option<Vec<u8>>, ReadError> {
    let Some(record) = singles.get(key)? else {
        return Ok(None);
    };
    Ok(Some(
        unframe(key, record.value())
            .map_err(ReadError::Record)?
            .to_vec(),
    ))
}

fn read_snapshot(singles: &Singles) -> Result<Option<SnapshotRecord>, ReadError> {
    let Some(place) = single(singles, SNAPSHOT_POSITION)? else {
        return Ok(None);
    };
    let missing = |what: &str| ReadError::Record(format!("snapshot is missing its {what}"));
    let membership = singles
        .get(MEMBERSHIP)?
        .ok_or_else(|| missing("membership"))?;
    let membership =
        unframe_message::<ConfState>(MEMBERSHIP, membership.value()).map_err(ReadError::Record)?;
    Ok(Some(SnapshotRecord {
        index: number(&place).ok_or_else(|| missing("index"))?,
        term: place
            .get(8..)
            .and_then(number)
            .ok_or_else(|| missing("term"))?,
        membership,
        data: single(singles, SNAPSHOT_DATA)?.ok_or_else(|| missing("data"))?,
    }))
}

fn open_database(disk: &dyn Disk, notes: &FailureTracker) -> Result<Database, StorageError> {
    let io = |e: io::Error| StorageError::Io {
        path: disk.path(LOG_FILE),
        reason: e.to_string(),
    };
    let file = disk.open(LOG_FILE, OpenMode::Create).map_err(io)?;
    let backend = WatchedFile::new(file, notes.clone());
    let mut builder = Builder::new();
    builder
        .set_cache_size(CACHE_BYTES)
        .set_check_integrity_on_open(true)
        .set_repair_callback(|session| {
            if ROLLBACK_PROGRESS.contains(&session.progress()) {
                session.abort();
            }
        });
    let database = builder
        .create_with_backend(backend)
        .map_err(|e| database_error(disk, e))?;
    // A new file is durable only once its directory entry is synced.
    disk.sync_names().map_err(io)?;
    Ok(database)
}

/// Truncates a log file whose creation was interrupted. redb writes the magic number last, so a
/// file without it holds no data if nothing was acknowledged.
fn truncate_if_uninitialized(disk: &dyn Disk) -> io::Result<()> {
    let file = match disk.open(LOG_FILE, OpenMode::Existing) {
        Ok(file) => file,
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
        Err(error) => return Err(error),
    };
    let mut magic = [0u8; MAGIC_BYTES];
    match file.read_at(0, &mut magic) {
        Ok(()) if magic != [0; MAGIC_BYTES] => Ok(()),
        Err(error) if error.kind() != io::ErrorKind::UnexpectedEof => Err(error),
        _ => file.set_len(0),
    }
}

fn database_error(disk: &dyn Disk, error: DatabaseError) -> StorageError {
    let path = disk.path(LOG_FILE);
    match error {
        DatabaseError::DatabaseAlreadyOpen => StorageError::InUse { path },
        DatabaseError::RepairAborted => corrupt(disk, "the latest commit is damaged".to_owned()),
        DatabaseError::Storage(redb::StorageError::Corrupted(what)) => corrupt(disk, what),
        DatabaseError::UpgradeRequired(version) => {
            let what = format!("unexpected file format version {version} in the header");
            corrupt(disk, what)
        }
        DatabaseError::Storage(redb::StorageError::Io(e))
            if e.kind() == io::ErrorKind::InvalidData =>
        {
            corrupt(disk, e.to_string())
        }
        DatabaseError::Storage(redb::StorageError::Io(e))
            if e.kind() == io::ErrorKind::UnexpectedEof =>
        {
            corrupt(
                disk,
                format!("the file is shorter than its header specifies: {e}"),
            )
        }
        other => StorageError::Io {
            path,
            reason: other.to_string(),
        },
    }
}

/// Builds a corruption error and saves a copy of the file for diagnosis.
fn corrupt(disk: &dyn Disk, what: String) -> StorageError {
    let copy = (0..MAX_CORRUPT_COPIES)
        .map(|number| format!("{LOG_FILE}.corrupt-{number}"))
        .find(|candidate| !disk.exists(candidate))
        .filter(|candidate| disk.copy(LOG_FILE, candidate).is_ok());
    StorageError::Corrupt {
        path: disk.path(LOG_FILE),
        what,
        copy: copy.map(|copy| disk.path(&copy)),
    }
}

enum ReadError {
    Store(StorageError),
    Redb(redb::Error),
    Record(String),
}

impl From<StorageError> for ReadError {
    fn from(error: StorageError) -> Self {
        Self::Store(error)
    }
}

macro_rules! from_redb {
    ($($error:ty),*) => {$(
        impl From<$error> for ReadError {
            fn from(error: $error) -> Self {
                Self::Redb(error.into())
            }
        }
    )*};
}
from_redb!(redb::TransactionError, redb::TableError, redb::StorageError);
