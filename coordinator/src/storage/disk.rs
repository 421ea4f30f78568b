//! File system abstraction for the log store: named files in one directory. [`RealDisk`] uses the
//! real file system and [`SimDisk`](super::SimDisk) simulates one.

use std::fmt::Debug;
use std::fs::{File, OpenOptions, TryLockError};
use std::io;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

/// Creation and truncation behavior when opening a file.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum OpenMode {
    /// Opens an existing file; fails with [`io::ErrorKind::NotFound`] if it is missing.
    Existing,
    /// Creates the file if it is missing.
    Create,
    /// Creates the file, or truncates it if it exists.
    Truncate,
}

/// A directory of files.
///
/// Creating or renaming a file is durable only after [`sync_names`](Self::sync_names).
pub trait Disk: Debug + Send + Sync {
    /// Opens a file for reading and writing.
    ///
    /// # Errors
    /// Returns the underlying I/O error.
    fn open(&self, name: &str, open_as: OpenMode) -> io::Result<Box<dyn DiskFile>>;

    /// Returns whether the file exists.
    fn exists(&self, name: &str) -> bool;

    /// Renames a file, replacing any file at the destination.
    ///
    /// # Errors
    /// Returns the underlying I/O error.
    fn rename(&self, from: &str, to: &str) -> io::Result<()>;

    /// Copies a file for diagnosis. The copy need not be durable.
    ///
    /// # Errors
    /// Returns the underlying I/O error.
    fn copy(&self, from: &str, to: &str) -> io::Result<()>;

    /// Syncs the directory, making file creations and renames durable.
    ///
    /// # Errors
    /// Returns the underlying I/O error.
    fn sync_names(&self) -> io::Result<()>;

    /// Returns a file's path for error messages, or the directory's path if `name` is empty.
    fn path(&self, name: &str) -> PathBuf;
}

/// An open file. Dropping it closes it and releases its lock.
pub trait DiskFile: Debug + Send + Sync {
    /// Returns the file's length in bytes.
    ///
    /// # Errors
    /// Returns the underlying I/O error.
    fn len(&self) -> io::Result<u64>;

    /// Returns whether the file is empty.
    ///
    /// # Errors
    /// Returns the underlying I/O error.
    fn is_empty(&self) -> io::Result<bool> {
        Ok(self.len()? == 0)
    }

    /// Reads exactly `out.len()` bytes at `offset`.
    ///
    /// # Errors
    /// Returns [`io::ErrorKind::UnexpectedEof`] if the file is too short, or the underlying I/O
    /// error.
    fn read_at(&self, offset: u64, out: &mut [u8]) -> io::Result<()>;

    /// Writes all of `data` at `offset`, extending the file if needed.
    ///
    /// # Errors
    /// Returns the underlying I/O error. Part of the data may have been written.
    fn write_at(&self, offset: u64, data: &[u8]) -> io::Result<()>;

    /// Truncates or extends the file. An extension is zero-filled and preallocated, so a full disk
    /// fails here rather than on a later write.
    ///
    /// # Errors
    /// Returns the underlying I/O error. The file may have been partially extended.
    fn set_len(&self, len: u64) -> io::Result<()>;

    /// Makes the file's contents and length durable.
    ///
    /// # Errors
    /// Returns the underlying I/O error. After a failure, data written since the last successful
    /// sync cannot be trusted, even if a later sync succeeds (`STORE-5`).
    fn sync(&self) -> io::Result<()>;

    /// Tries to lock the file exclusively. Returns `false` if another handle holds the lock.
    ///
    /// # Errors
    /// Returns the underlying I/O error.
    fn try_lock(&self) -> io::Result<bool>;

    /// Releases the file lock.
    ///
    /// # Errors
    /// Returns the underlying I/O error.
    fn unlock(&self) -> io::Result<()>;
}

/// A directory on the real file system.
#[derive(Debug, Clone)]
pub struct RealDisk {
    dir: PathBuf,
}

impl RealDisk {
    /// Creates a file system backend for the log store in an existing directory.
    pub fn new(folder: &Path) -> Self {
        Self {
            dir: folder.to_owned(),
        }
    }
}

impl Disk for RealDisk {
    fn open(&self, name: &str, open_as: OpenMode) -> io::Result<Box<dyn DiskFile>> {
        let file = OpenOptions::new()
            .read(true)
            .write(true)
            .create(open_as != OpenMode::Existing)
            .truncate(open_as == OpenMode::Truncate)
            .open(self.path(name))?;
        Ok(Box::new(RealFile(file)))
    }

    fn exists(&self, name: &str) -> bool {
        self.path(name).exists()
    }

    fn rename(&self, from: &str, to: &str) -> io::Result<()> {
        std::fs::rename(self.path(from), self.path(to))
    }

    fn copy(&self, from: &str, to: &str) -> io::Result<()> {
        let copied = std::fs::copy(self.path(from), self.path(to)).map(drop);
        // A partial copy is useless and wastes space on a full disk.
        copied.inspect_err(|_| drop(std::fs::remove_file(self.path(to))))
    }

    fn sync_names(&self) -> io::Result<()> {
        File::open(&self.dir)?.sync_all()
    }

    fn path(&self, name: &str) -> PathBuf {
        if name.is_empty() {
            self.dir.clone()
        } else {
            self.dir.join(name)
        }
    }
}

/// A file on the real file system.
#[derive(Debug)]
struct RealFile(File);

impl DiskFile for RealFile {
    fn len(&self) -> io::Result<u64> {
        Ok(self.0.metadata()?.len())
    }

    fn read_at(&self, offset: u64, out: &mut [u8]) -> io::Result<()> {
        self.0.read_exact_at(out, offset)
    }

    fn write_at(&self, offset: u64, data: &[u8]) -> io::Result<()> {
        self.0.write_all_at(data, offset)
    }

    fn set_len(&self, len: u64) -> io::Result<()> {
        let old = self.len()?;
        if len > old {
            use rustix::fs::{FallocateFlags, fallocate};
            match fallocate(&self.0, FallocateFlags::empty(), old, len - old) {
                // Without `fallocate` support, blocks are allocated on write and ENOSPC surfaces
                // there.
                Ok(()) | Err(rustix::io::Errno::OPNOTSUPP) => {}
                Err(errno) => return Err(errno.into()),
            }
        }
        self.0.set_len(len)
    }

    fn sync(&self) -> io::Result<()> {
        self.0.sync_data()
    }

    fn try_lock(&self) -> io::Result<bool> {
        match self.0.try_lock() {
            Ok(()) => Ok(true),
            Err(TryLockError::WouldBlock) => Ok(false),
            Err(TryLockError::Error(error)) => Err(error),
        }
    }

    fn unlock(&self) -> io::Result<()> {
        self.0.unlock()
    }
}

/// Returns whether an error indicates a full disk or an exceeded quota.
pub(super) fn is_full(error: &io::Error) -> bool {
    use rustix::io::Errno;
    let full = [Errno::NOSPC, Errno::DQUOT];
    error
        .raw_os_error()
        .is_some_and(|code| full.iter().any(|errno| errno.raw_os_error() == code))
}
