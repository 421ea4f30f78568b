//! In-memory cache of dataset splits.
//!
//! Entries are validated by file name, size, inode and timestamps, because executors outlive jobs
//! and users edit files in between.

use super::{Images, Split, files, read, source_path};
use evoring_jobs::data::{DataSource, DataSpec};
use evoring_protocol::Digest;
use evoring_runtime::KernelError;
use std::os::unix::fs::MetadataExt;
use std::path::PathBuf;
use std::sync::{Arc, Mutex, PoisonError};

/// Number of cached splits: enough for one dataset.
const MAX_CACHED_SPLITS: usize = 2;

/// A decoded training or test split, shared with the process's dataset cache.
#[derive(Debug, Clone)]
pub struct LoadedSplit {
    /// Decoded images.
    pub images: Arc<Images>,
    /// Content digest; see [`Images::digest`].
    pub digest: Digest,
}

/// Cache key of a dataset split: its source, decoding settings and file metadata.
#[derive(Debug, PartialEq, Eq)]
struct CacheKey {
    source: DataSource,
    shape: [u32; 3],
    classes: u32,
    split: Split,
    files: Vec<FileState>,
}

/// File metadata for change detection. Tools that preserve mtime still change the inode or ctime.
#[derive(Debug, PartialEq, Eq)]
struct FileState {
    path: PathBuf,
    device: u64,
    inode: u64,
    size: u64,
    /// Modification time as seconds and nanoseconds since the Unix epoch.
    modified: (i64, i64),
    changed: (i64, i64),
}

impl FileState {
    fn of(path: PathBuf) -> Result<Self, KernelError> {
        let metadata = std::fs::metadata(&path).map_err(KernelError::io(&path))?;
        Ok(Self {
            path,
            device: metadata.dev(),
            inode: metadata.ino(),
            size: metadata.size(),
            modified: (metadata.mtime(), metadata.mtime_nsec()),
            changed: (metadata.ctime(), metadata.ctime_nsec()),
        })
    }
}

impl CacheKey {
    /// Builds a dataset split's cache key from its files' current metadata.
    fn now(spec: &DataSpec, side: Split) -> Result<Self, KernelError> {
        let files: Result<_, _> = files(spec, side)?.into_iter().map(FileState::of).collect();
        Ok(Self {
            source: spec.source.clone(),
            shape: spec.shape,
            classes: spec.num_classes,
            split: side,
            files: files?,
        })
    }

    /// Returns whether two cache keys name the same dataset split, ignoring file metadata.
    fn is_same_split(&self, other: &Self) -> bool {
        self.source == other.source
            && (self.shape, self.classes, self.split) == (other.shape, other.classes, other.split)
    }

    /// Returns a retryable error if the dataset's files changed after this cache key was built.
    fn check_unchanged(&self, spec: &DataSpec) -> Result<(), KernelError> {
        let now = Self::now(spec, self.split)?;
        if now == *self {
            return Ok(());
        }
        let mut both = self.files.iter().zip(&now.files);
        let changed = both.find(|(before, now)| before != now);
        let path = match changed {
            Some((before, _)) => before.path.clone(),
            // An image was added or removed at the end of the list.
            None => source_path(&self.source)?,
        };
        Err(KernelError::Io {
            path,
            source: std::io::Error::other("the dataset was modified while it was being read"),
        })
    }
}

/// Loads a split, from the cache if its files are unchanged.
pub fn load(spec: &DataSpec, side: Split) -> Result<LoadedSplit, KernelError> {
    static KNOWN: Mutex<Vec<(CacheKey, LoadedSplit)>> = Mutex::new(Vec::new());
    let origin = CacheKey::now(spec, side)?;
    let mut known = KNOWN.lock().unwrap_or_else(PoisonError::into_inner);
    if let Some((_, loaded)) = known.iter().find(|(known, _)| *known == origin) {
        return Ok(loaded.clone());
    }
    // Evict before loading to limit peak memory.
    known.retain(|(known, _)| !known.is_same_split(&origin));
    known.truncate(MAX_CACHED_SPLITS - 1);
    let images = read(spec, side)?;
    origin.check_unchanged(spec)?;
    let loaded = LoadedSplit {
        digest: images.digest(spec.shape),
        images: Arc::new(images),
    };
    known.insert(0, (origin, loaded.clone()));
    Ok(loaded)
}
