//! In-memory log store with fault injection, for tests and the simulator. It retains exactly the
//! acknowledged writes.

use super::{LogStore, LogWrite, SnapshotRecord, StorageError, StoredLog};
use std::path::PathBuf;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

/// Fault to inject into writes to the in-memory log store.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum Fault {
    /// No fault is injected: log writes succeed.
    #[default]
    None,
    /// Writes fail with a disk-full error before anything is written.
    Full,
    /// Log writes fail with a simulated fsync error.
    Sync,
}

/// Store state that survives a simulated process restart.
#[derive(Debug, Clone, Default)]
struct SharedState {
    stored: StoredLog,
    fault: Fault,
    writes: u64,
}

/// An in-memory log store.
///
/// Clones model successive processes that open the same directory. They share the log and the
/// injected fault, but each tracks its own failed state.
#[derive(Debug, Clone, Default)]
pub struct MemoryStore {
    shared: Arc<Mutex<SharedState>>,
    failed: Option<Fault>,
}

impl MemoryStore {
    /// Creates an empty in-memory log store.
    pub fn new() -> Self {
        Self::default()
    }

    /// Returns a deep copy of the in-memory log store; a clone would share its contents.
    pub fn fork(&self) -> Self {
        let kept = self.shared().clone();
        Self {
            shared: Arc::new(Mutex::new(kept)),
            failed: None,
        }
    }

    /// Sets the fault to inject into subsequent writes.
    pub fn set_fault(&self, fault: Fault) {
        self.shared().fault = fault;
    }

    /// Returns the number of successful writes to the in-memory log store.
    pub fn writes(&self) -> u64 {
        self.shared().writes
    }

    fn shared(&self) -> MutexGuard<'_, SharedState> {
        self.shared.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn path() -> PathBuf {
        PathBuf::from("(memory)")
    }

    fn refuse(fault: Fault) -> StorageError {
        match fault {
            Fault::Sync => StorageError::Poisoned {
                path: Self::path(),
                reason: "sync failed".to_owned(),
            },
            Fault::Full | Fault::None => StorageError::Full { path: Self::path() },
        }
    }
}

impl LogStore for MemoryStore {
    fn load(&self) -> Result<StoredLog, StorageError> {
        Ok(self.shared().stored.clone())
    }

    fn snapshot(&self) -> Result<Option<SnapshotRecord>, StorageError> {
        Ok(self.shared().stored.snapshot.clone())
    }

    fn write(&mut self, write: &LogWrite) -> Result<(), StorageError> {
        if let Some(fault) = self.failed {
            return Err(Self::refuse(fault));
        }
        let mut kept = self.shared();
        let fault = kept.fault;
        if fault != Fault::None {
            drop(kept);
            self.failed = Some(fault);
            return Err(Self::refuse(fault));
        }
        kept.stored.apply(write)?;
        kept.writes += 1;
        Ok(())
    }

    fn reopen(&mut self) -> Result<(), StorageError> {
        let is_full = self.shared().fault == Fault::Full;
        match self.failed {
            Some(Fault::Sync) => Err(Self::refuse(Fault::Sync)),
            Some(fault) if is_full => Err(Self::refuse(fault)),
            _ => {
                self.failed = None;
                Ok(())
            }
        }
    }
}
