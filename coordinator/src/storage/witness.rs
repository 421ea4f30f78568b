//! Witness file: records the last acknowledged transaction next to the log, to detect rollback
//! (`STORE-4`).
//!
//! The log file has two commit slots and one bit that selects between them. With that bit flipped,
//! or the file deleted, it would open as a shorter but valid log. The witness is written after each
//! commit and before the acknowledgment, but is not synced each time. It survives a killed process.
//! After a power loss it may lag behind the log, which only weakens the check until the next start
//! updates it durably. The first record is synced, so from then on an empty log is never mistaken
//! for a first start.

use super::disk::{Disk, DiskFile, OpenMode};
use super::record::{frame, unframe};
use std::io;

/// Name of the file that holds the log's last acknowledged transaction number.
pub(super) const WITNESS_FILE: &str = "log.witness";
/// Temporary name of `log.witness` while it is being created.
const TEMP_FILE: &str = "log.witness.new";
const KEY: u64 = 0x7769_746e_6573_7300;
const RECORD_BYTES: usize = 12;

/// Open file that holds the log's last acknowledged transaction number, to detect rollback.
#[derive(Debug)]
pub(super) struct Witness {
    file: Box<dyn DiskFile>,
}

/// Result of reading the file that holds the log's last acknowledged transaction number.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum WitnessState {
    /// No log store transaction has been acknowledged yet.
    Nothing,
    /// Transactions up to this sequence number were acknowledged.
    Acknowledged(u64),
    /// `log.witness` is empty: its creation was interrupted, or it was truncated.
    Empty,
    /// `log.witness` has a wrong size or checksum; the string describes the problem.
    Damaged(String),
}

impl Witness {
    /// Opens the log's rollback-detection file, creating it if it is missing.
    pub(super) fn open(disk: &dyn Disk) -> io::Result<Self> {
        match disk.open(WITNESS_FILE, OpenMode::Existing) {
            Ok(file) => Ok(Self { file }),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Self::create(disk),
            Err(error) => Err(error),
        }
    }

    /// Atomically creates or resets the log's rollback-detection file, with no transaction
    /// recorded.
    pub(super) fn create(disk: &dyn Disk) -> io::Result<Self> {
        let file = disk.open(TEMP_FILE, OpenMode::Truncate)?;
        // Allocate the blocks now, so that a full disk cannot fail later in-place updates. On a
        // copy-on-write file system it still can, which stops the store.
        file.write_at(0, &[0; RECORD_BYTES])?;
        file.sync()?;
        disk.rename(TEMP_FILE, WITNESS_FILE)?;
        disk.sync_names()?;
        Ok(Self { file })
    }

    /// Reads the log's last acknowledged transaction number and verifies its checksum.
    pub(super) fn read(&self) -> io::Result<WitnessState> {
        if self.file.is_empty()? {
            return Ok(WitnessState::Empty);
        }
        let mut record = [0u8; RECORD_BYTES];
        match self.file.read_at(0, &mut record) {
            Err(e) if e.kind() == io::ErrorKind::UnexpectedEof => {
                return Ok(WitnessState::Damaged(format!(
                    "witness is shorter than {RECORD_BYTES} bytes"
                )));
            }
            other => other?,
        }
        if record == [0; RECORD_BYTES] {
            return Ok(WitnessState::Nothing);
        }
        Ok(match unframe(KEY, &record) {
            Ok(payload) => match payload.try_into() {
                Ok(bytes) => WitnessState::Acknowledged(u64::from_le_bytes(bytes)),
                Err(_) => WitnessState::Damaged("witness has the wrong size".to_owned()),
            },
            Err(reason) => WitnessState::Damaged(format!("witness: {reason}")),
        })
    }

    /// Records that log transactions up to `sequence` are durable. Syncs only for the first one.
    pub(super) fn record(&self, sequence: u64) -> io::Result<()> {
        self.file
            .write_at(0, &frame(KEY, &sequence.to_le_bytes()))?;
        if sequence == 1 {
            self.file.sync()?;
        }
        Ok(())
    }

    /// Durably records `sequence` as the log's last acknowledged transaction number.
    pub(super) fn record_and_sync(&self, sequence: u64) -> io::Result<()> {
        self.record(sequence)?;
        self.file.sync()
    }
}
