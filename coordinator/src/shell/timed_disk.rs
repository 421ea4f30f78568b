//! A disk wrapper that measures sync latency, since the stores themselves have no clock.

use crate::storage::{Disk, DiskFile, LOG_FILE, OpenMode, RealDisk};
use prometheus::Histogram;
use std::io;
use std::path::{Path, PathBuf};
use std::time::Instant;

/// A disk wrapper that records the duration of each fsync of the Raft log file.
#[derive(Debug)]
pub(super) struct TimedDisk {
    disk: RealDisk,
    syncs: Histogram,
}

impl TimedDisk {
    /// Wraps the existing directory `folder` so that Raft log fsync times are recorded in `syncs`.
    pub(super) fn new(folder: &Path, syncs: Histogram) -> Self {
        let disk = RealDisk::new(folder);
        Self { disk, syncs }
    }
}

impl Disk for TimedDisk {
    fn open(&self, name: &str, open_as: OpenMode) -> io::Result<Box<dyn DiskFile>> {
        let file = self.disk.open(name, open_as)?;
        if name != LOG_FILE {
            return Ok(file);
        }
        let syncs = self.syncs.clone();
        Ok(Box::new(TimedFile { file, syncs }))
    }

    fn exists(&self, name: &str) -> bool {
        self.disk.exists(name)
    }

    fn rename(&self, from: &str, to: &str) -> io::Result<()> {
        self.disk.rename(from, to)
    }

    fn copy(&self, from: &str, to: &str) -> io::Result<()> {
        self.disk.copy(from, to)
    }

    fn sync_names(&self) -> io::Result<()> {
        self.disk.sync_names()
    }

    fn path(&self, name: &str) -> PathBuf {
        self.disk.path(name)
    }
}

/// A file whose syncs are timed, including failed ones, which can be slow too.
#[derive(Debug)]
struct TimedFile {
    file: Box<dyn DiskFile>,
    syncs: Histogram,
}

impl DiskFile for TimedFile {
    fn len(&self) -> io::Result<u64> {
        self.file.len()
    }

    fn read_at(&self, offset: u64, out: &mut [u8]) -> io::Result<()> {
        self.file.read_at(offset, out)
    }

    fn write_at(&self, offset: u64, data: &[u8]) -> io::Result<()> {
        self.file.write_at(offset, data)
    }

    fn set_len(&self, len: u64) -> io::Result<()> {
        self.file.set_len(len)
    }

    fn sync(&self) -> io::Result<()> {
        let began = Instant::now();
        let outcome = self.file.sync();
        self.syncs.observe(began.elapsed().as_secs_f64());
        outcome
    }

    fn try_lock(&self) -> io::Result<bool> {
        self.file.try_lock()
    }

    fn unlock(&self) -> io::Result<()> {
        self.file.unlock()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::consensus::bootstrap_write;
    use crate::storage::{LogStore as _, RedbStore};
    use prometheus::HistogramOpts;
    use std::sync::Arc;

    /// A Raft log write records plausible fsync durations, and timing it leaves the data intact.
    #[test]
    fn syncs_are_counted() {
        let folder = tempfile::tempdir().unwrap();
        let syncs = Histogram::with_opts(HistogramOpts::new("syncs", "of this test")).unwrap();
        let began = Instant::now();
        let disk = TimedDisk::new(folder.path(), syncs.clone());
        let mut store = RedbStore::open_on(Arc::new(disk)).unwrap();
        let before = syncs.get_sample_count();
        store.write(&bootstrap_write(1, vec![1])).unwrap();
        assert!(syncs.get_sample_count() > before);
        assert!(syncs.get_sample_sum() <= began.elapsed().as_secs_f64());
        let stored = store.load().unwrap();
        drop(store);
        let again = RedbStore::open(folder.path()).unwrap();
        assert_eq!(again.load().unwrap(), stored);
    }
}
