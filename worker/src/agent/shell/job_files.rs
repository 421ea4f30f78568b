//! Files that users upload with their jobs: datasets, models and images.
//!
//! A job file refers to them by a path under [`JOB_FILES_DIR`], relative to the executors' working
//! directory, that includes the digest of the containing tar archive. Kernels therefore open them
//! like any other file. The agent finds the archives that a call needs by scanning its payload for
//! such paths, as Nix finds the references of a package.

use super::blobs::{BlobError, Blobs, file_error};
use evoring_protocol::Digest;
use evoring_protocol::limits::JOB_FILES_DIR;
use evoring_protocol::named_files::stays_inside;
use std::collections::{BTreeMap, BTreeSet};
use std::io::{BufReader, Read};
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::SystemTime;

/// Cache limit in bytes for unpacked job uploads; the least recently used are evicted first.
const MAX_CACHED_BYTES: u64 = 32 << 30;
/// Length of a digest in hexadecimal digits.
const DIGITS: usize = 64;

/// Guard that protects an unpacked archive from eviction while a task uses it.
pub(super) type JobFilesPin = Arc<Digest>;

/// Disk cache of unpacked tar archives that users uploaded with their jobs. Clones share state.
#[derive(Debug, Clone)]
pub(super) struct JobFileCache {
    folder: PathBuf,
    used: Arc<Mutex<BTreeMap<Digest, JobFilesPin>>>,
    /// Lock that allows only one uploaded archive to be fetched and unpacked at a time.
    unpack_lock: Arc<tokio::sync::Mutex<()>>,
}

/// Returns the digests of the uploaded tar archives that serialized kernel arguments refer to.
pub(super) fn referenced_archives(payload: &[u8]) -> BTreeSet<Digest> {
    let marker = JOB_FILES_DIR.as_bytes();
    let places = payload.windows(marker.len()).enumerate();
    let found = places.filter(|(_, bytes)| *bytes == marker);
    let digest = |(at, _)| {
        // Skip the slash after the directory name.
        let start = at + marker.len() + 1;
        let digits = payload.get(start..start + DIGITS)?;
        std::str::from_utf8(digits).ok()?.parse().ok()
    };
    found.filter_map(digest).collect()
}

impl JobFileCache {
    /// Opens the cache directory and removes archives that an earlier process left partly unpacked.
    pub(super) fn open(agent: &Path) -> std::io::Result<Self> {
        let folder = agent.join(JOB_FILES_DIR);
        std::fs::create_dir_all(&folder)?;
        for entry in std::fs::read_dir(&folder)?.flatten() {
            if digest_of_name(&entry.path()).is_none() {
                std::fs::remove_dir_all(entry.path())?;
            }
        }
        Ok(Self {
            folder,
            used: Arc::default(),
            unpack_lock: Arc::default(),
        })
    }

    /// Fetches and unpacks a tar archive, unless it is already cached.
    pub(super) async fn fetch(
        &self,
        blobs: &Blobs,
        digest: Digest,
    ) -> Result<JobFilesPin, BlobError> {
        let pin = self.pin(digest);
        let place = self.folder.join(digest.to_string());
        let is_here = || {
            // If updating the mtime fails, the archive is merely evicted early and fetched again.
            let _ = std::fs::File::open(&place).and_then(|it| it.set_modified(SystemTime::now()));
            place.is_dir()
        };
        // Fast path: do not wait for other archives that are being fetched.
        if is_here() {
            return Ok(pin);
        }
        let _turn = self.unpack_lock.lock().await;
        if is_here() {
            return Ok(pin);
        }
        let packed = blobs.fetch(digest).await?;
        let files = self.clone();
        let unpacked = tokio::task::spawn_blocking(move || {
            let partial = files.folder.join(format!("{digest}.part"));
            let unpack = || {
                files.make_room(std::fs::metadata(packed.path())?.len());
                let archive = BufReader::new(std::fs::File::open(packed.path())?);
                unpack_regular_files(archive, &partial)?;
                // Sync before the rename: a directory with the final name must be complete, even
                // after a power failure.
                rustix::fs::syncfs(std::fs::File::open(&partial)?)?;
                std::fs::rename(&partial, &place)
            };
            unpack().inspect_err(|_| drop(std::fs::remove_dir_all(&partial)))
        });
        let unpacked = unpacked
            .await
            .unwrap_or_else(|e| Err(std::io::Error::other(e)));
        unpacked.map_err(file_error(&self.folder))?;
        Ok(pin)
    }

    fn pin(&self, digest: Digest) -> JobFilesPin {
        let mut used = self.used.lock().unwrap_or_else(PoisonError::into_inner);
        used.retain(|_, pin| Arc::strong_count(pin) > 1);
        Arc::clone(used.entry(digest).or_insert_with(|| Arc::new(digest)))
    }

    /// Evicts archives to make room for `bytes`, keeping those that tasks use.
    fn make_room(&self, bytes: u64) {
        let used: BTreeSet<Digest> = {
            let used = self.used.lock().unwrap_or_else(PoisonError::into_inner);
            used.keys().copied().collect()
        };
        let entries = std::fs::read_dir(&self.folder).into_iter().flatten();
        let mut kept: Vec<_> = entries
            .flatten()
            .filter_map(|entry| {
                let digest = digest_of_name(&entry.path())?;
                let modified = entry.metadata().ok()?.modified().ok()?;
                Some((modified, digest, size_of_files(&entry.path()), entry.path()))
            })
            .collect();
        kept.sort();
        let mut total = bytes + kept.iter().map(|(_, _, size, _)| size).sum::<u64>();
        for (_, digest, size, path) in kept {
            if total > MAX_CACHED_BYTES
                && !used.contains(&digest)
                && std::fs::remove_dir_all(path).is_ok()
            {
                total -= size;
            }
        }
    }
}

/// Extracts an untrusted tar archive. Links are rejected, since kernels would follow them out of `folder`.
/// Of the archive's modes only the executable bit of files is kept, so that the tree can always be
/// read and removed.
fn unpack_regular_files(archive: impl Read, folder: &Path) -> std::io::Result<()> {
    std::fs::create_dir_all(folder)?;
    for entry in tar::Archive::new(archive).entries()? {
        let mut entry = entry?;
        let (path, kind) = (entry.path()?, entry.header().entry_type());
        if !(kind.is_file() || kind.is_dir()) || !stays_inside(&path) {
            return Err(std::io::Error::other(format!(
                "uploaded archive: expected a regular file or directory with a relative path, got {path:?} ({kind:?})"
            )));
        }
        let target = folder.join(path);
        if kind.is_dir() {
            std::fs::create_dir_all(target)?;
            continue;
        }
        std::fs::create_dir_all(target.parent().unwrap_or(folder))?;
        let is_executable = entry.header().mode()? & 0o100 != 0;
        let mut file = std::fs::File::options()
            .write(true)
            .create(true)
            .truncate(true)
            .mode(if is_executable { 0o755 } else { 0o644 })
            .open(target)?;
        std::io::copy(&mut entry, &mut file)?;
    }
    Ok(())
}

fn digest_of_name(path: &Path) -> Option<Digest> {
    path.file_name()?.to_str()?.parse().ok()
}

/// Returns the total size of all files under a directory.
fn size_of_files(folder: &Path) -> u64 {
    let entries = std::fs::read_dir(folder).into_iter().flatten().flatten();
    let size = |entry: std::fs::DirEntry| match entry.file_type() {
        Ok(kind) if kind.is_dir() => size_of_files(&entry.path()),
        _ => entry.metadata().map_or(0, |file| file.len()),
    };
    entries.map(size).sum()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn archives_cannot_reach_outside_their_folder() {
        use tar::EntryType::{Fifo, Link, Regular, Symlink};
        for (name, kind, is_accepted) in [
            ("images/a.png", Regular, true),
            ("images/a.png", Symlink, false),
            ("images/a.png", Link, false),
            ("images/a.png", Fifo, false),
            ("../a.png", Regular, false),
            ("/a.png", Regular, false),
        ] {
            let mut header = tar::Header::new_gnu();
            header.as_old_mut().name[..name.len()].copy_from_slice(name.as_bytes());
            header.set_entry_type(kind);
            header.set_link_name("/etc/passwd").unwrap();
            header.set_size(0);
            header.set_mode(0o644);
            header.set_cksum();
            let mut archive = tar::Builder::new(Vec::new());
            archive.append(&header, std::io::empty()).unwrap();
            let folder = tempfile::tempdir().unwrap();
            let outcome = unpack_regular_files(&archive.into_inner().unwrap()[..], folder.path());
            assert_eq!(outcome.is_ok(), is_accepted, "{name} {kind:?}: {outcome:?}");
            assert_eq!(folder.path().join("images/a.png").exists(), is_accepted);
        }
    }

    #[test]
    fn only_the_executable_bit_of_files_is_kept() {
        use std::os::unix::fs::PermissionsExt as _;
        use tar::EntryType::{Directory, Regular};
        let entries = [
            ("locked", Directory, 0o000, 0o700),
            ("locked/data", Regular, 0o000, 0o600),
            ("locked/script", Regular, 0o4100, 0o700),
        ];
        let mut archive = tar::Builder::new(Vec::new());
        for (name, kind, mode, _) in entries {
            let mut header = tar::Header::new_gnu();
            header.set_entry_type(kind);
            header.set_size(0);
            header.set_mode(mode);
            archive
                .append_data(&mut header, name, std::io::empty())
                .unwrap();
        }
        let folder = tempfile::tempdir().unwrap();
        unpack_regular_files(&archive.into_inner().unwrap()[..], folder.path()).unwrap();
        for (name, _, _, expected) in entries {
            let metadata = std::fs::metadata(folder.path().join(name)).unwrap();
            // The bits for group and others depend on the umask.
            assert_eq!(metadata.permissions().mode() & 0o5700, expected, "{name}");
        }
    }

    /// Scanning kernel arguments finds every uploaded archive's digest and ignores malformed ones.
    #[test]
    fn files_are_found_in_calls() {
        let [a, b] = [&b"a"[..], b"b"].map(Digest::of);
        let mut payload = vec![7, 0, 255];
        for text in [
            format!("{JOB_FILES_DIR}/{a}/images"),
            format!("{JOB_FILES_DIR}/{b}"),
            format!("{JOB_FILES_DIR}/{a}/labels.csv"),
            format!(
                "{JOB_FILES_DIR}/not a digest, though it is long enough to be taken for one by somebody"
            ),
            format!("{b}"),
            format!("{JOB_FILES_DIR}/{}", &b.to_string()[..60]),
        ] {
            payload.push(text.len() as u8);
            payload.extend(text.as_bytes());
        }
        assert_eq!(referenced_archives(&payload), BTreeSet::from([a, b]));
        assert!(referenced_archives(b"").is_empty());
    }
}
