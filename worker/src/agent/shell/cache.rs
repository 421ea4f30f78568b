//! LRU cache of blobs on local disk, limited by file count and total size. Files in use by a task
//! are never evicted.

use evoring_protocol::Digest;
use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::SystemTime;

/// A blob cache in a directory that only this agent uses.
#[derive(Debug, Clone)]
pub struct Cache {
    folder: PathBuf,
    bounds: CacheLimits,
    inner: Arc<Mutex<Inner>>,
}

/// Capacity of a cache, beyond which the least recently used files are evicted.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct CacheLimits {
    /// Maximum number of files in the blob cache.
    pub files: usize,
    /// Maximum total size of the blob cache, in bytes.
    pub bytes: u64,
}

#[derive(Debug, Default)]
struct Inner {
    /// Blobs whose files this process has written or verified.
    checked: BTreeSet<Digest>,
    /// Number of live guards that protect each cached blob from eviction.
    pins: BTreeMap<Digest, usize>,
}

/// Guard that protects a cached blob from eviction.
#[derive(Debug)]
pub struct CachePin {
    digest: Digest,
    path: PathBuf,
    inner: Arc<Mutex<Inner>>,
}

impl CachePin {
    /// Returns the path of the cached file.
    pub fn path(&self) -> &Path {
        &self.path
    }
}

impl Drop for CachePin {
    fn drop(&mut self) {
        let mut inner = lock(&self.inner);
        if let Some(count) = inner.pins.get_mut(&self.digest) {
            *count -= 1;
            if *count == 0 {
                inner.pins.remove(&self.digest);
            }
        }
    }
}

fn lock(inner: &Mutex<Inner>) -> MutexGuard<'_, Inner> {
    inner.lock().unwrap_or_else(PoisonError::into_inner)
}

impl Cache {
    /// Opens the cache directory and removes partial downloads left by an earlier process.
    pub fn open(folder: &Path, bounds: CacheLimits) -> io::Result<Self> {
        std::fs::create_dir_all(folder)?;
        let cache = Self {
            folder: folder.to_owned(),
            bounds,
            inner: Arc::default(),
        };
        for entry in std::fs::read_dir(folder)?.flatten() {
            if digest_of_name(&entry.path()).is_none() {
                // A file that cannot be removed only wastes space.
                let _ = std::fs::remove_file(entry.path());
            }
        }
        Ok(cache)
    }

    /// Pins a blob's cache entry, whether or not its file exists yet.
    pub fn pin(&self, digest: Digest) -> CachePin {
        *lock(&self.inner).pins.entry(digest).or_default() += 1;
        CachePin {
            digest,
            path: self.folder.join(digest.to_string()),
            inner: Arc::clone(&self.inner),
        }
    }

    /// Returns a unique temporary path for a download; two slots may fetch the same blob at once.
    pub fn temp_path(&self, digest: Digest) -> PathBuf {
        static NUMBER: AtomicU64 = AtomicU64::new(0);
        let number = NUMBER.fetch_add(1, Ordering::Relaxed);
        self.folder.join(format!("{digest}.part-{number}"))
    }

    /// Returns whether this process has already written or checked the digest of a cached blob.
    pub fn is_verified(&self, pin: &CachePin) -> bool {
        lock(&self.inner).checked.contains(&pin.digest)
    }

    /// Returns whether a blob is cached and intact, and if so marks it as most recently used. Files
    /// from an earlier process are hashed once, because a power failure may have corrupted them.
    pub fn contains(&self, pin: &CachePin) -> bool {
        let is_whole = if self.is_verified(pin) {
            pin.path.exists()
        } else {
            digest_of(&pin.path).is_ok_and(|digest| digest == pin.digest)
        };
        if is_whole {
            self.mark_verified(pin);
            // If this fails, the file is merely evicted early and fetched again.
            let _ = File::open(&pin.path).and_then(|f| f.set_modified(SystemTime::now()));
        }
        is_whole
    }

    /// Records that a cached blob's contents match its digest.
    pub fn mark_verified(&self, pin: &CachePin) {
        let mut inner = lock(&self.inner);
        // Bound the set's size; forgotten files are verified again on their next use.
        if inner.checked.len() >= 16 * self.bounds.files {
            inner.checked.clear();
        }
        inner.checked.insert(pin.digest);
    }

    /// Evicts files to make room for one more of size `bytes`. Pinned files are kept even if the
    /// limits are exceeded.
    pub fn make_room(&self, bytes: u64) {
        let Ok(entries) = std::fs::read_dir(&self.folder) else {
            return;
        };
        let pinned: BTreeSet<Digest> = lock(&self.inner).pins.keys().copied().collect();
        let mut files: Vec<_> = entries
            .flatten()
            .filter_map(|entry| {
                let digest = digest_of_name(&entry.path())?;
                let metadata = entry.metadata().ok()?;
                Some((
                    metadata.modified().ok()?,
                    digest,
                    metadata.len(),
                    entry.path(),
                ))
            })
            .collect();
        files.sort();
        let mut count = files.len() + 1;
        let mut total = files
            .iter()
            .map(|(_, _, bytes, _)| bytes)
            .fold(bytes, |sum, bytes| sum.saturating_add(*bytes));
        for (_, digest, bytes, path) in files {
            if count <= self.bounds.files && total <= self.bounds.bytes {
                return;
            }
            // Check again: the file may have been pinned in the meantime.
            let inner = lock(&self.inner);
            if !pinned.contains(&digest)
                && !inner.pins.contains_key(&digest)
                && std::fs::remove_file(path).is_ok()
            {
                count -= 1;
                total = total.saturating_sub(bytes);
            }
        }
    }
}

/// Parses the digest from the name of a cached file.
fn digest_of_name(path: &Path) -> Option<Digest> {
    path.file_name()?.to_str()?.parse().ok()
}

/// Computes the digest of a file.
pub fn digest_of(path: &Path) -> io::Result<Digest> {
    let (digest, _) = Digest::of_reader(File::open(path)?)?;
    Ok(digest)
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::time::Duration;

    const ROOMY: u64 = 1 << 20;

    fn bounds(files: usize, bytes: u64) -> CacheLimits {
        CacheLimits { files, bytes }
    }

    fn put(cache: &Cache, number: u64) -> CachePin {
        let text = number.to_string();
        let pin = cache.pin(Digest::of(text.as_bytes()));
        std::fs::write(pin.path(), text).unwrap();
        // Use an mtime older than any that the cache sets.
        let time = SystemTime::UNIX_EPOCH + Duration::from_secs(number);
        File::open(pin.path())
            .and_then(|f| f.set_modified(time))
            .unwrap();
        cache.mark_verified(&pin);
        pin
    }

    /// Eviction is in LRU order, and pinned files are kept beyond the limit until they are
    /// unpinned.
    #[test]
    fn pinned_and_recent_files_stay() {
        let folder = tempfile::tempdir().unwrap();
        let cache = Cache::open(folder.path(), bounds(3, ROOMY)).unwrap();
        let pinned = put(&cache, 1);
        let recent = put(&cache, 2).path().to_owned();
        let old = put(&cache, 3).path().to_owned();
        let pin = cache.pin(Digest::of(b"2"));
        assert!(cache.contains(&pin));
        drop(pin);
        cache.make_room(1);
        assert!(pinned.path().exists() && recent.exists() && !old.exists());
        let also: Vec<CachePin> = (4..9).map(|number| put(&cache, number)).collect();
        cache.make_room(1);
        assert!(also.iter().all(|pin| pin.path().exists()) && !recent.exists());
        let (first, rest) = (pinned.path().to_owned(), also[4].path().to_owned());
        drop((pinned, also));
        cache.make_room(1);
        assert!(!first.exists() && rest.exists());
        assert_eq!(std::fs::read_dir(folder.path()).unwrap().count(), 2);
    }

    /// Cache eviction frees just enough bytes for the incoming file.
    #[test]
    fn bytes_are_bounded() {
        let folder = tempfile::tempdir().unwrap();
        let cache = Cache::open(folder.path(), bounds(100, 6)).unwrap();
        (1..5).for_each(|number| drop(put(&cache, number)));
        let count = || std::fs::read_dir(folder.path()).unwrap().count();
        for (bytes, left) in [(2, 4), (3, 3), (7, 0)] {
            cache.make_room(bytes);
            assert_eq!(count(), left, "{bytes} incoming bytes");
        }
    }

    /// Cache pins are reference-counted: dropping one of two still protects the file from eviction.
    #[test]
    fn pins_are_counted() {
        let folder = tempfile::tempdir().unwrap();
        let cache = Cache::open(folder.path(), bounds(1, ROOMY)).unwrap();
        let first = put(&cache, 1);
        let second = cache.pin(Digest::of(b"1"));
        drop(first);
        cache.make_room(1);
        assert!(second.path().exists());
    }

    /// Cached blobs from an earlier process are used only if intact; partial downloads are removed.
    #[test]
    fn files_of_earlier_processes_are_checked() {
        let folder = tempfile::tempdir().unwrap();
        let (whole, damaged) = (Digest::of(b"whole"), Digest::of(b"damaged"));
        std::fs::write(folder.path().join(whole.to_string()), b"whole").unwrap();
        std::fs::write(folder.path().join(damaged.to_string()), b"dama").unwrap();
        let half = folder.path().join(format!("{whole}.part-7"));
        std::fs::write(&half, b"who").unwrap();
        let cache = Cache::open(folder.path(), bounds(9, ROOMY)).unwrap();
        assert!(cache.contains(&cache.pin(whole)));
        assert!(!cache.contains(&cache.pin(damaged)));
        assert!(!half.exists());
    }
}
