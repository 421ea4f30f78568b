//! The private working, temporary and output directories of a user program.

use crate::KernelError;
use evoring_protocol::Digest;
use std::fs::{self, File};
use std::io::{BufReader, ErrorKind};
use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _, lchown};
use std::path::{Path, PathBuf};

/// Disk usage in bytes below which a program is never blamed for a full disk.
const HARMLESS_BYTES: u64 = 16 << 20;

/// A program's private directory, emptied before the next program uses it.
pub(super) struct ProgramDir {
    root: PathBuf,
}

impl ProgramDir {
    /// Creates a user program's directory at `root` and unpacks the tar archive `contents` into it.
    pub(super) fn new(root: &Path, contents: Option<&Path>) -> Result<Self, KernelError> {
        // The path is passed to programs, which have a different working directory.
        let root = &std::path::absolute(root).map_err(KernelError::io(root))?;
        remove(root).map_err(KernelError::io(root))?;
        let folder = Self {
            root: root.to_owned(),
        };
        fs::create_dir_all(folder.work()).map_err(KernelError::io(root))?;
        if let Some(path) = contents {
            let file = File::open(path).map_err(KernelError::io(path))?;
            let mut archive = tar::Archive::new(BufReader::new(file));
            let unpacked = archive.unpack(folder.work());
            unpacked.map_err(KernelError::io(&folder.work()))?;
        }
        folder.clear()?;
        Ok(folder)
    }

    /// Returns the parent of a user program's working, temporary and output directories.
    pub(super) fn root(&self) -> &Path {
        &self.root
    }

    /// Recursively gives a program's directory to `user`, the UID that the program runs as.
    pub(super) fn chown(&self, user: u32) -> Result<(), KernelError> {
        chown_recursive(&self.root, user).map_err(KernelError::io(&self.root))
    }

    /// Returns a program's working directory, which holds the files uploaded with the job.
    pub(super) fn work(&self) -> PathBuf {
        self.root.join("work")
    }

    /// Returns a user program's directory for temporary files (`TMPDIR`).
    pub(super) fn temporary(&self) -> PathBuf {
        self.root.join("tmp")
    }

    /// Returns a user program's directory for output files (`EVORING_OUTPUT`).
    pub(super) fn output(&self) -> PathBuf {
        self.root.join("output")
    }

    /// Empties a user program's temporary and output directories before its next item.
    pub(super) fn clear(&self) -> Result<(), KernelError> {
        for folder in [self.temporary(), self.output()] {
            let is_empty = fs::read_dir(&folder).map(|mut entries| entries.next().is_none());
            if matches!(is_empty, Ok(true)) {
                continue;
            }
            remove(&folder).map_err(KernelError::io(&folder))?;
            fs::create_dir_all(&folder).map_err(KernelError::io(&folder))?;
        }
        Ok(())
    }

    /// Returns an error message if the disk is nearly full and the program uses more space than
    /// remains free.
    pub(super) fn excess(&self) -> Option<String> {
        let disk = rustix::fs::statvfs(&self.root).ok()?;
        (disk.f_bavail < disk.f_blocks / 10).then(|| Self::excess_of(&self.root))?
    }

    /// Returns an error message if `folder` uses more space than remains free, however full the
    /// disk is.
    fn excess_of(folder: &Path) -> Option<String> {
        let disk = rustix::fs::statvfs(folder).ok()?;
        let free = disk.f_bavail.saturating_mul(disk.f_frsize);
        let own = bytes_in(folder);
        let mb = |bytes: u64| bytes / 1_000_000;
        (own > free.max(HARMLESS_BYTES)).then(|| {
            format!(
                "the program wrote {} MB to its directory, and the worker's disk has {} MB left",
                mb(own),
                mb(free)
            )
        })
    }

    /// Reads a regular file of at most `most_bytes` from [`Self::root`] after the program has
    /// exited. Symlinks could expose the worker's files and pipes could block forever, so both are
    /// rejected.
    pub(super) fn read(&self, name: &str, most_bytes: u64) -> Option<Vec<u8>> {
        let path = self.root.join(name);
        let facts = fs::symlink_metadata(&path).ok()?;
        (facts.is_file() && facts.len() <= most_bytes).then(|| fs::read(path).ok())?
    }

    /// Packs a user program's output directory into the tar archive `to`, unless it is empty.
    pub(super) fn pack(&self, to: &Path) -> Result<Option<(PathBuf, Digest)>, KernelError> {
        let output = self.output();
        // A symlink could make the worker read files that the program cannot access.
        if !fs::symlink_metadata(&output).is_ok_and(|facts| facts.is_dir()) {
            let message = "the program removed or replaced its output directory, EVORING_OUTPUT";
            return Err(KernelError::Program(message.to_owned()));
        }
        let mut entries = fs::read_dir(&output).map_err(KernelError::io(&output))?;
        if entries.next().is_none() {
            return Ok(None);
        }
        if let Some(problem) = Self::excess_of(&output) {
            return Err(KernelError::Program(problem));
        }
        let file = File::create(to).map_err(KernelError::io(to))?;
        let mut archive = tar::Builder::new(file);
        archive.mode(tar::HeaderMode::Deterministic);
        archive.follow_symlinks(false);
        let packed = archive.append_dir_all(".", &output);
        packed
            .and_then(|()| archive.finish())
            .map_err(KernelError::io(&output))?;
        let digest = File::open(to).and_then(Digest::of_reader);
        let (digest, _) = digest.map_err(KernelError::io(to))?;
        Ok(Some((to.to_owned(), digest)))
    }
}

impl Drop for ProgramDir {
    fn drop(&mut self) {
        // Leftovers are removed when the executor next starts.
        let _ = remove(&self.root);
    }
}

/// Returns an upper bound on the size of a copy of `folder`, counting sparse regions and every hard
/// link.
fn bytes_in(folder: &Path) -> u64 {
    let entries = fs::read_dir(folder).into_iter().flatten().flatten();
    let bytes = |entry: fs::DirEntry| match entry.metadata() {
        Ok(facts) if facts.is_dir() => bytes_in(&entry.path()),
        Ok(facts) => facts.len().max(facts.blocks() * 512),
        // The entry was removed concurrently.
        Err(_) => 0,
    };
    entries.map(bytes).fold(0, u64::saturating_add)
}

/// Recursively changes the owner to `user`, skipping entries that the user already owns.
fn chown_recursive(path: &Path, user: u32) -> std::io::Result<()> {
    let facts = fs::symlink_metadata(path)?;
    if facts.is_dir() {
        for entry in fs::read_dir(path)? {
            let entry = entry?;
            if entry.metadata()?.uid() != user {
                chown_recursive(&entry.path(), user)?;
            }
        }
    }
    lchown(path, Some(user), Some(user))
}

/// Removes a directory tree, including read-only subdirectories.
fn remove(folder: &Path) -> std::io::Result<()> {
    match fs::remove_dir_all(folder) {
        Err(error) if error.kind() == ErrorKind::PermissionDenied => {
            open(folder)?;
            fs::remove_dir_all(folder)
        }
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(()),
        outcome => outcome,
    }
}

/// Recursively makes directories writable by their owner.
fn open(folder: &Path) -> std::io::Result<()> {
    if !fs::symlink_metadata(folder)?.is_dir() {
        return Ok(());
    }
    fs::set_permissions(folder, fs::Permissions::from_mode(0o700))?;
    for entry in fs::read_dir(folder)? {
        let entry = entry?;
        if entry.file_type()?.is_dir() {
            open(&entry.path())?;
        }
    }
    Ok(())
}
