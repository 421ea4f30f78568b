//! Where a program runs.

use crate::KernelError;
use evoring_protocol::Digest;
use std::fs::{self, File};
use std::io::{BufReader, ErrorKind};
use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _, lchown};
use std::path::{Path, PathBuf};

/// A program with less in its folder is not what has filled a disk.
const HARMLESS_BYTES: u64 = 16 << 20;

/// A folder of one program, which is emptied before the next one comes.
pub(super) struct Folder {
    root: PathBuf,
}

impl Folder {
    /// Makes it below `root`, with what the tar file holds.
    pub(super) fn new(root: &Path, contents: Option<&Path>) -> Result<Self, KernelError> {
        // Programs are told where it is, and run elsewhere.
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

    /// All of it.
    pub(super) fn root(&self) -> &Path {
        &self.root
    }

    /// Makes all of it another user's, whose programs run in it.
    pub(super) fn give_to(&self, user: u32) -> Result<(), KernelError> {
        give(&self.root, user).map_err(KernelError::io(&self.root))
    }

    /// Where it is started, with the user's files.
    pub(super) fn work(&self) -> PathBuf {
        self.root.join("work")
    }

    /// For its temporary files.
    pub(super) fn temporary(&self) -> PathBuf {
        self.root.join("tmp")
    }

    /// For files that belong to the answer.
    pub(super) fn output(&self) -> PathBuf {
        self.root.join("output")
    }

    /// Empties what belongs to one item.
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

    /// What is to be said of a program that has written more than it leaves to all others, on a disk that is nearly full.
    pub(super) fn excess(&self) -> Option<String> {
        let disk = rustix::fs::statvfs(&self.root).ok()?;
        (disk.f_bavail < disk.f_blocks / 10).then(|| Self::excess_of(&self.root))?
    }

    /// The same for a part of its folder, however full the disk is.
    fn excess_of(folder: &Path) -> Option<String> {
        let disk = rustix::fs::statvfs(folder).ok()?;
        let free = disk.f_bavail.saturating_mul(disk.f_frsize);
        let own = bytes_in(folder);
        let mb = |bytes: u64| bytes / 1_000_000;
        (own > free.max(HARMLESS_BYTES)).then(|| {
            format!(
                "the program wrote {} MB into its folder, and the worker's disk has {} MB left",
                mb(own),
                mb(free)
            )
        })
    }

    /// A plain file of at most so many bytes that a program has left in [`Self::root`], after its end. A link would
    /// have the worker read what the program may not, a pipe have it wait for ever.
    pub(super) fn read(&self, name: &str, most_bytes: u64) -> Option<Vec<u8>> {
        let path = self.root.join(name);
        let facts = fs::symlink_metadata(&path).ok()?;
        (facts.is_file() && facts.len() <= most_bytes).then(|| fs::read(path).ok())?
    }

    /// Packs the files that belong to the answer, if there are any.
    pub(super) fn pack(&self, to: &Path) -> Result<Option<(PathBuf, Digest)>, KernelError> {
        let output = self.output();
        // A link would have the worker read what the program may not.
        if !fs::symlink_metadata(&output).is_ok_and(|facts| facts.is_dir()) {
            let message = "the program removed its folder for files, EVORING_OUTPUT, or put something else there";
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

impl Drop for Folder {
    fn drop(&mut self) {
        // What cannot be removed is emptied at the executor's next start.
        let _ = remove(&self.root);
    }
}

/// Bytes that a copy of a folder could take: holes in files count, and each link to a file.
fn bytes_in(folder: &Path) -> u64 {
    let entries = fs::read_dir(folder).into_iter().flatten().flatten();
    let bytes = |entry: fs::DirEntry| match entry.metadata() {
        Ok(facts) if facts.is_dir() => bytes_in(&entry.path()),
        Ok(facts) => facts.len().max(facts.blocks() * 512),
        // It was removed meanwhile.
        Err(_) => 0,
    };
    entries.map(bytes).fold(0, u64::saturating_add)
}

/// Gives a folder and all in it to a user; what is that one's already is not looked into again.
fn give(path: &Path, user: u32) -> std::io::Result<()> {
    let facts = fs::symlink_metadata(path)?;
    if facts.is_dir() {
        for entry in fs::read_dir(path)? {
            let entry = entry?;
            if entry.metadata()?.uid() != user {
                give(&entry.path(), user)?;
            }
        }
    }
    lchown(path, Some(user), Some(user))
}

/// Removes a folder, also where a program has left others in it that nobody may write to.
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

/// Lets the owner write to a folder and to all in it.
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
