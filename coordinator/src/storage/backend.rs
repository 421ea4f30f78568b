//! Storage backend for redb that records the first I/O failure and supports whole-file locking.

use super::disk::{DiskFile, is_full};
#[cfg(evoring_injected_bugs)]
use evoring_protocol::injected_bugs::{InjectedBug, is_injected};
use redb::{BackendError, StorageBackend};
use std::io;
use std::ops::Bound;
use std::sync::{Arc, Mutex, PoisonError};

/// Classification of the log file's first I/O failure.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Failure {
    /// A write failed because the disk is full; previously durable data is intact.
    Full,
    /// A sync failed, so data written since the last successful sync cannot be trusted.
    Sync(String),
    /// An I/O error on the log file other than a full disk or a failed sync.
    Other(String),
}

/// First I/O failure on the log file, shared between the log store and its redb backend.
#[derive(Debug, Clone, Default)]
pub(super) struct FailureTracker {
    failure: Arc<Mutex<Option<Failure>>>,
    /// Failure to inject into writes and syncs.
    #[cfg(test)]
    injected: Arc<Mutex<Option<Failure>>>,
}

impl FailureTracker {
    /// Returns the first I/O failure since the log file was opened.
    pub(super) fn failure(&self) -> Option<Failure> {
        self.failure
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
            .clone()
    }

    pub(super) fn record(&self, failure: Failure) {
        self.failure
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
            .get_or_insert(failure);
    }

    /// Returns an I/O failure tracker for a reopened log file, with no failure recorded.
    pub(super) fn reopened(&self) -> Self {
        let mut notes = self.clone();
        notes.failure = Arc::default();
        notes
    }

    #[cfg(test)]
    pub(super) fn inject(&self, failure: Option<Failure>) {
        *self.injected.lock().unwrap_or_else(PoisonError::into_inner) = failure;
    }

    #[cfg(not(test))]
    fn injected(&self, _is_sync: bool) -> io::Result<()> {
        Ok(())
    }

    #[cfg(test)]
    fn injected(&self, is_sync: bool) -> io::Result<()> {
        match &*self.injected.lock().unwrap_or_else(PoisonError::into_inner) {
            Some(Failure::Full) if !is_sync => Err(rustix::io::Errno::NOSPC.into()),
            Some(Failure::Sync(reason)) if is_sync => Err(io::Error::other(reason.clone())),
            _ => Ok(()),
        }
    }
}

/// A file wrapper that records its first I/O failure.
#[derive(Debug)]
pub(super) struct WatchedFile {
    file: Box<dyn DiskFile>,
    failures: FailureTracker,
}

impl WatchedFile {
    /// Wraps an open log file so that its first I/O failure is recorded.
    pub(super) fn new(file: Box<dyn DiskFile>, notes: FailureTracker) -> Self {
        Self {
            file,
            failures: notes,
        }
    }

    fn track<T>(&self, outcome: io::Result<T>, is_sync: bool) -> io::Result<T> {
        if let Err(error) = &outcome {
            self.failures.record(match is_sync {
                true => Failure::Sync(error.to_string()),
                false if is_full(error) => Failure::Full,
                false => Failure::Other(error.to_string()),
            });
        }
        outcome
    }
}

fn is_whole(start: Bound<u64>, end: Bound<u64>) -> bool {
    matches!(start, Bound::Unbounded | Bound::Included(0)) && end == Bound::Unbounded
}

/// Byte-range locks are unsupported. redb falls back to a whole-file lock, which suffices for one
/// process with one database.
impl StorageBackend for WatchedFile {
    fn len(&self) -> io::Result<u64> {
        self.track(self.file.len(), false)
    }

    fn read(&self, offset: u64, out: &mut [u8]) -> io::Result<()> {
        self.track(self.file.read_at(offset, out), false)
    }

    fn set_len(&self, len: u64) -> io::Result<()> {
        self.track(self.file.set_len(len), false)
    }

    fn sync_data(&self) -> io::Result<()> {
        #[cfg(evoring_injected_bugs)]
        if is_injected(InjectedBug::WritesNotSynced) {
            return Ok(());
        }
        self.track(
            self.failures.injected(true).and_then(|()| self.file.sync()),
            true,
        )
    }

    fn write(&self, offset: u64, data: &[u8]) -> io::Result<()> {
        self.track(
            self.failures
                .injected(false)
                .and_then(|()| self.file.write_at(offset, data)),
            false,
        )
    }

    fn close(&self) -> io::Result<()> {
        self.file.unlock()
    }

    fn try_lock_range(&self, start: Bound<u64>, end: Bound<u64>) -> Result<bool, BackendError> {
        if !is_whole(start, end) {
            return Err(BackendError::Unsupported);
        }
        self.file.try_lock().map_err(BackendError::from)
    }

    fn unlock_range(&self, start: Bound<u64>, end: Bound<u64>) -> Result<(), BackendError> {
        if !is_whole(start, end) {
            return Err(BackendError::Unsupported);
        }
        self.file.unlock().map_err(BackendError::from)
    }
}
