//! Layout and locking of a local cluster's state directory.

use crate::exit::{Exit, Failure};
use rustix::fs::{FlockOperation, flock};
use rustix::process::Pid;
use std::fs::{DirBuilder, File, OpenOptions};
use std::io::Write as _;
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};

/// Name of the file in a state directory that gives clients the addresses and credentials.
pub const CLUSTER_FILE: &str = "cluster.json";

/// A cluster's state directory, locked by one process at a time.
#[derive(Debug)]
pub struct StateDir {
    root: PathBuf,
    /// Lock file; the kernel releases the lock however this process exits.
    _lock: File,
}

impl StateDir {
    /// Locks a state directory, creating it if needed with mode 0700, since it holds private keys.
    pub fn open(root: &Path) -> Result<Self, Failure> {
        let what = || format!("cluster directory {}", root.display());
        DirBuilder::new()
            .recursive(true)
            .mode(0o700)
            .create(root)
            .map_err(|error| Failure::local(what(), error))?;
        let root = root
            .canonicalize()
            .map_err(|error| Failure::local(what(), error))?;
        let path = root.join("lock");
        let lock = OpenOptions::new()
            .create(true)
            .truncate(false)
            .write(true)
            .open(&path)
            .map_err(|error| Failure::local(path.display(), error))?;
        match flock(&lock, FlockOperation::NonBlockingLockExclusive) {
            Ok(()) => {
                lock.set_len(0)
                    .and_then(|()| write!(&lock, "{}", std::process::id()))
                    .map_err(|error| Failure::local(path.display(), error))?;
                Ok(Self { root, _lock: lock })
            }
            Err(rustix::io::Errno::WOULDBLOCK) => Err(Failure::new(
                Exit::Local,
                format!(
                    "{} is used by another `evoring run` or `evoring local`; choose another directory with --dir",
                    what()
                ),
            )),
            Err(error) => Err(Failure::local(path.display(), error)),
        }
    }

    /// Returns whether a process holds the lock on the state directory `root`.
    pub fn is_in_use(root: &Path) -> bool {
        File::open(root.join("lock")).is_ok_and(|lock| {
            flock(&lock, FlockOperation::NonBlockingLockShared)
                == Err(rustix::io::Errno::WOULDBLOCK)
        })
    }

    /// Returns the ID of the process that has locked the state directory `root`, if any.
    pub fn holder(root: &Path) -> Option<Pid> {
        let text = std::fs::read_to_string(root.join("lock")).ok()?;
        let holder = text.parse().ok().and_then(Pid::from_raw);
        holder.filter(|_| Self::is_in_use(root))
    }

    /// Returns the absolute path of the state directory.
    pub fn root(&self) -> &Path {
        &self.root
    }

    /// Returns the path of the cluster file that clients read.
    pub fn cluster_file(&self) -> PathBuf {
        self.root.join(CLUSTER_FILE)
    }

    /// Returns the file in which a coordinator announces its addresses after each start.
    pub fn announce(&self, name: &str) -> PathBuf {
        self.root.join(format!("{name}.json"))
    }

    /// Returns whether the coordinator `name` has a Raft log in this state directory.
    pub fn has_log(&self, name: &str) -> bool {
        self.state(name).join("log.redb").exists()
    }

    /// Returns the directory with a process's certificate and key.
    pub fn identity(&self, name: &str) -> PathBuf {
        self.root.join("identity").join(name)
    }

    /// Returns a process's state directory.
    pub fn state(&self, name: &str) -> PathBuf {
        self.root.join(name)
    }

    /// Returns the URL of the blob store.
    pub fn blobs_url(&self) -> Result<String, Failure> {
        let path = self.root.join("blobs");
        let text = path.to_str().ok_or_else(|| {
            Failure::usage(format!(
                "{}: the path of a cluster directory must be UTF-8",
                path.display()
            ))
        })?;
        Ok(evoring_protocol::file_url::from_path(text))
    }

    /// Returns the path of a process's log file.
    pub fn log(&self, name: &str) -> PathBuf {
        self.root.join(format!("{name}.log"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    // The directory has one lock holder at a time, visible to others. The lock is per open file, so
    // one process can play both roles.
    #[test]
    fn folder_has_one_holder() {
        let base = tempfile::tempdir().unwrap();
        let root = base.path().join("a b");
        let folder = StateDir::open(&root).unwrap();
        assert!(StateDir::is_in_use(&root));
        let holder = StateDir::holder(&root).map(|holder| holder.as_raw_nonzero().get());
        assert_eq!(holder, Some(std::process::id() as i32));
        let failure = StateDir::open(&root).unwrap_err();
        assert!(failure.message.contains("used by another"), "{failure}");
        assert!(folder.blobs_url().unwrap().ends_with("/a%20b/blobs"));
        drop(folder);
        assert!(!StateDir::is_in_use(&root) && StateDir::holder(&root).is_none());
        StateDir::open(&root).unwrap();
    }
}
