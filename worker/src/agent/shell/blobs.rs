//! The agent's blob store client: uploads files by digest and verifies downloads.

use super::cache::{Cache, CachePin, digest_of};
use super::cluster::Cluster;
use evoring_protocol::limits::BLOB_BYTES;
use evoring_protocol::transport::TransferError;
use evoring_protocol::work::{FailureCause, WorkError};
use evoring_protocol::worker::COORDINATOR_BLOB_STORE;
use evoring_protocol::{Digest, blob_store};
use futures::StreamExt as _;
use object_store::path::Path as BlobPath;
use object_store::{MultipartUpload, ObjectStore, ObjectStoreExt};
use sha2::{Digest as _, Sha256};
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::{Arc, PoisonError, Weak};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

/// Part size for multipart uploads. One part is in memory at a time.
const UPLOAD_PART_BYTES: usize = 8 << 20;

/// An error from storing or fetching a blob.
#[derive(Debug, thiserror::Error)]
pub enum BlobError {
    /// A blob upload to, or download from, the coordinators failed.
    #[error("blob {digest}: {source}")]
    Transfer {
        /// The blob's digest.
        digest: Digest,
        /// Underlying transfer error.
        source: TransferError,
    },
    /// The object store returned an error.
    #[error("blob store {url}: {source}")]
    Store {
        /// URL of the blob store.
        url: String,
        /// Underlying object store error.
        source: object_store::Error,
    },
    /// A local file that cannot be read or written.
    #[error("{}: {source}", path.display())]
    File {
        /// Path of the file.
        path: PathBuf,
        /// Underlying I/O error.
        source: std::io::Error,
    },
    /// A blob's contents do not match its digest.
    #[error("blob store {url}: blob {expected} is corrupt: its contents have digest {got}")]
    Corrupt {
        /// URL of the blob store.
        url: String,
        /// Digest of the requested blob.
        expected: Digest,
        /// Digest of the received data.
        got: Digest,
    },
    /// A blob exceeds the size limit.
    #[error("{what}: {bytes} bytes, expected at most {BLOB_BYTES}")]
    TooLarge {
        /// Name of the oversized blob, or path of the oversized file to upload.
        what: String,
        /// Actual size of the blob, in bytes.
        bytes: u64,
    },
}

impl BlobError {
    /// Classifies the error for retries. Bad blob contents are permanent, while I/O and network
    /// errors may succeed later or on another worker.
    pub fn cause(&self) -> FailureCause {
        match self {
            Self::Corrupt { .. } | Self::TooLarge { .. } => FailureCause::Permanent,
            Self::Transfer { source, .. } if source.can_retry() => FailureCause::Lost,
            Self::Store { .. } | Self::File { .. } | Self::Transfer { .. } => FailureCause::Failed,
        }
    }
}

impl From<BlobError> for WorkError {
    fn from(error: BlobError) -> Self {
        Self {
            message: error.to_string(),
            cause: error.cause(),
        }
    }
}

/// Returns a `map_err` closure for I/O errors on `path`.
pub(super) fn file_error(path: &Path) -> impl FnOnce(std::io::Error) -> BlobError {
    let path = path.to_owned();
    move |source| BlobError::File { path, source }
}

/// The backend that holds blobs.
#[derive(Debug, Clone)]
enum Store {
    /// A directory or object store that all machines can access.
    Shared(SharedStore),
    /// Blobs served by the coordinators. A coordinator on this machine has its blob directory read
    /// directly when possible.
    Coordinators(Cluster, Option<SharedStore>),
}

/// A blob store addressed by URL.
#[derive(Debug, Clone)]
struct SharedStore {
    url: String,
    store: Arc<dyn ObjectStore>,
}

/// A blob store with a local cache.
#[derive(Debug, Clone)]
pub struct Blobs {
    store: Store,
    cache: Cache,
    /// One lock per blob being downloaded, so that concurrent fetches share the download.
    download_locks: Arc<std::sync::Mutex<BTreeMap<Digest, Weak<tokio::sync::Mutex<()>>>>>,
}

impl Blobs {
    /// Opens the store at `url`, or the coordinators' store for [`COORDINATOR_BLOB_STORE`]. `near`
    /// is the store URL of a coordinator on this machine, if any.
    pub fn open(
        url: &str,
        near: Option<&str>,
        cache: Cache,
        cluster: &Cluster,
    ) -> Result<Self, BlobError> {
        let store = match url {
            COORDINATOR_BLOB_STORE => {
                Store::Coordinators(cluster.clone(), near.map(SharedStore::open).transpose()?)
            }
            url => Store::Shared(SharedStore::open(url)?),
        };
        Ok(Self {
            store,
            cache,
            download_locks: Arc::default(),
        })
    }

    /// Uploads a file in chunks, deletes it, and returns its digest. The file must not change
    /// during the upload.
    pub async fn store(&self, path: &Path) -> Result<Digest, BlobError> {
        let bytes = tokio::fs::metadata(path)
            .await
            .map_err(file_error(path))?
            .len();
        if bytes > BLOB_BYTES {
            let what = path.display().to_string();
            return Err(BlobError::TooLarge { what, bytes });
        }
        let read = path.to_owned();
        let digest = tokio::task::spawn_blocking(move || digest_of(&read)).await;
        let digest = digest
            .unwrap_or_else(|error| Err(std::io::Error::other(error)))
            .map_err(file_error(path))?;
        match &self.store {
            Store::Shared(common) => common.put(digest, path).await?,
            Store::Coordinators(cluster, _) => {
                let stored = cluster.store(path, digest, bytes).await;
                stored.map_err(|source| BlobError::Transfer { digest, source })?;
            }
        }
        // The upload succeeded; a leftover file only wastes space.
        let _ = tokio::fs::remove_file(path).await;
        Ok(digest)
    }

    /// Fetches a blob into the local cache. The file is not evicted while the returned pin is
    /// alive.
    pub async fn fetch(&self, digest: Digest) -> Result<CachePin, BlobError> {
        // Pin first, so that no concurrent fetch evicts the file.
        let pin = self.cache.pin(digest);
        let turn = self.download_lock(digest);
        let _turn = turn.lock().await;
        // Hashing a large file blocks, so it runs on another thread. Skip that hop for files that
        // are already verified.
        let (is_cached, pin) = if self.cache.is_verified(&pin) {
            (self.cache.contains(&pin), pin)
        } else {
            let cache = self.cache.clone();
            let looked = tokio::task::spawn_blocking(move || (cache.contains(&pin), pin)).await;
            looked.map_err(|error| file_error(Path::new("cache"))(std::io::Error::other(error)))?
        };
        if is_cached {
            return Ok(pin);
        }
        let temporary = self.cache.temp_path(digest);
        let outcome = match self.download(digest, &temporary).await {
            Ok(()) => tokio::fs::rename(&temporary, pin.path())
                .await
                .map_err(file_error(pin.path())),
            Err(error) => Err(error),
        };
        if let Err(error) = outcome {
            // If this fails, the file is removed at the agent's next start.
            let _ = tokio::fs::remove_file(&temporary).await;
            return Err(error);
        }
        self.cache.mark_verified(&pin);
        Ok(pin)
    }

    /// Returns the lock that is held while downloading `digest`.
    fn download_lock(&self, digest: Digest) -> Arc<tokio::sync::Mutex<()>> {
        let mut coming = self
            .download_locks
            .lock()
            .unwrap_or_else(PoisonError::into_inner);
        coming.retain(|_, turn| turn.strong_count() > 0);
        let known = coming.get(&digest).and_then(Weak::upgrade);
        known.unwrap_or_else(|| {
            let turn = Arc::default();
            coming.insert(digest, Arc::downgrade(&turn));
            turn
        })
    }

    /// Downloads a blob to `path` and verifies its digest.
    async fn download(&self, digest: Digest, path: &Path) -> Result<(), BlobError> {
        match &self.store {
            Store::Shared(common) => common.copy(digest, path, &self.cache).await,
            Store::Coordinators(cluster, near) => {
                if let Some(near) = near
                    && near.copy(digest, path, &self.cache).await.is_ok()
                {
                    return Ok(());
                }
                // The size is not known yet; any excess is evicted at the next fetch.
                self.cache.make_room(0);
                let fetched = cluster.fetch(digest, path).await;
                fetched.map_err(|source| BlobError::Transfer { digest, source })
            }
        }
    }
}

impl SharedStore {
    fn open(url: &str) -> Result<Self, BlobError> {
        let url = url.to_owned();
        match blob_store::open(&url) {
            Ok(store) => Ok(Self { url, store }),
            Err(source) => Err(BlobError::Store { url, source }),
        }
    }

    /// Returns a `map_err` closure for errors from this store.
    fn error(&self) -> impl Fn(object_store::Error) -> BlobError {
        |source| BlobError::Store {
            url: self.url.clone(),
            source,
        }
    }

    /// Uploads a file to the object store under its digest.
    async fn put(&self, digest: Digest, path: &Path) -> Result<(), BlobError> {
        let place = BlobPath::from(digest.blob_path());
        // Overwrite any existing blob: it may be corrupt, and rewriting the same bytes is harmless.
        let upload = self.store.put_multipart(&place).await;
        let mut upload = upload.map_err(self.error())?;
        if let Err(error) = self.put_parts(&mut *upload, path).await {
            // Ignore abort errors: leftover parts are never read, and the first error is the one to
            // report.
            let _ = upload.abort().await;
            return Err(error);
        }
        upload.complete().await.map_err(self.error())?;
        Ok(())
    }

    /// Uploads a file's multipart chunks one at a time; the file system backend serializes them
    /// anyway.
    async fn put_parts(
        &self,
        upload: &mut dyn MultipartUpload,
        path: &Path,
    ) -> Result<(), BlobError> {
        let mut file = tokio::fs::File::open(path)
            .await
            .map_err(file_error(path))?;
        loop {
            let mut piece = Vec::with_capacity(UPLOAD_PART_BYTES);
            (&mut file)
                .take(UPLOAD_PART_BYTES as u64)
                .read_to_end(&mut piece)
                .await
                .map_err(file_error(path))?;
            if piece.is_empty() {
                return Ok(());
            }
            let put = upload.put_part(piece.into()).await;
            put.map_err(self.error())?;
        }
    }

    /// Streams a blob to `path` and verifies its digest.
    async fn copy(&self, digest: Digest, path: &Path, cache: &Cache) -> Result<(), BlobError> {
        let place = BlobPath::from(digest.blob_path());
        let found = self.store.get(&place).await.map_err(self.error())?;
        check_size(digest, found.meta.size)?;
        cache.make_room(found.meta.size);
        let mut file = tokio::fs::File::create(path)
            .await
            .map_err(file_error(path))?;
        let (mut hasher, mut bytes) = (Sha256::new(), 0);
        let mut pieces = blob_store::chunk_stream(found);
        while let Some(piece) = pieces.next().await {
            let piece = piece.map_err(self.error())?;
            bytes += piece.len() as u64;
            check_size(digest, bytes)?;
            hasher.update(&piece);
            file.write_all(&piece).await.map_err(file_error(path))?;
        }
        file.flush().await.map_err(file_error(path))?;
        let got = Digest(hasher.finalize().into());
        match got == digest {
            true => Ok(()),
            false => Err(BlobError::Corrupt {
                url: self.url.clone(),
                expected: digest,
                got,
            }),
        }
    }
}

fn check_size(digest: Digest, bytes: u64) -> Result<(), BlobError> {
    if bytes <= BLOB_BYTES {
        return Ok(());
    }
    let what = format!("blob {digest}");
    Err(BlobError::TooLarge { what, bytes })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::agent::shell::cache::CacheLimits;
    use evoring_protocol::ClusterId;
    use evoring_protocol::transport::{Authority, Connector, Role};
    use tempfile::TempDir;

    fn bounds(files: usize) -> CacheLimits {
        CacheLimits {
            files,
            bytes: 1 << 30,
        }
    }

    fn open(files: usize) -> (TempDir, Blobs) {
        let folder = tempfile::tempdir().unwrap();
        let cache = Cache::open(&folder.path().join("cache"), bounds(files)).unwrap();
        let url = format!("file://{}", folder.path().join("blobs").display());
        let store = Store::Shared(SharedStore::open(&url).unwrap());
        let coming = Arc::default();
        let blobs = Blobs {
            store,
            cache,
            download_locks: coming,
        };
        (folder, blobs)
    }

    async fn stored(folder: &TempDir, blobs: &Blobs, bytes: &[u8]) -> Digest {
        let path = folder.path().join("file");
        std::fs::write(&path, bytes).unwrap();
        blobs.store(&path).await.unwrap()
    }

    /// A file larger than the part size round-trips intact. The source file is removed, and no
    /// partial upload remains in the store.
    #[tokio::test]
    async fn large_files_pass_in_pieces() {
        let (folder, blobs) = open(4);
        let bytes: Vec<u8> = (0..2 * UPLOAD_PART_BYTES + 77)
            .map(|k| ((k * k) >> 7) as u8)
            .collect();
        let digest = stored(&folder, &blobs, &bytes).await;
        assert_eq!(digest, Digest::of(&bytes));
        assert!(!folder.path().join("file").exists());
        let pin = blobs.fetch(digest).await.unwrap();
        assert!(std::fs::read(pin.path()).unwrap() == bytes);
        let blob = folder.path().join("blobs").join(digest.blob_path());
        let beside = std::fs::read_dir(blob.parent().unwrap()).unwrap().count();
        assert_eq!(beside, 1);
    }

    /// Pinned files survive eviction while other blobs are fetched beyond the cache's capacity.
    #[tokio::test]
    async fn held_inputs_stay() {
        let (folder, blobs) = open(2);
        let mut digests = Vec::new();
        for number in 0u32..10 {
            digests.push(stored(&folder, &blobs, &vec![number as u8; 300_000]).await);
        }
        let held = [
            blobs.fetch(digests[0]).await.unwrap(),
            blobs.fetch(digests[1]).await.unwrap(),
        ];
        for digest in &digests[2..] {
            let pin = blobs.fetch(*digest).await.unwrap();
            assert_eq!(
                crate::agent::shell::cache::digest_of(pin.path()).unwrap(),
                *digest
            );
        }
        for (pin, digest) in held.iter().zip(&digests) {
            assert_eq!(
                crate::agent::shell::cache::digest_of(pin.path()).unwrap(),
                *digest
            );
        }
        let files = std::fs::read_dir(folder.path().join("cache")).unwrap();
        assert!(files.count() <= 3);
    }

    /// Corrupt and oversized blobs are permanent errors and leave nothing in the cache. A missing
    /// blob is retryable. An oversized file is not uploaded.
    #[tokio::test]
    async fn errors_are_classified() {
        let (folder, blobs) = open(2);
        let digest = stored(&folder, &blobs, b"bytes").await;
        let place = folder.path().join("blobs").join(digest.blob_path());
        std::fs::write(&place, b"other").unwrap();
        let error = blobs.fetch(digest).await.unwrap_err();
        assert!(matches!(error, BlobError::Corrupt { .. }), "{error}");
        assert_eq!(error.cause(), FailureCause::Permanent);
        let file = std::fs::File::create(&place).unwrap();
        file.set_len(BLOB_BYTES + 1).unwrap();
        let error = blobs.fetch(digest).await.unwrap_err();
        assert!(matches!(error, BlobError::TooLarge { .. }), "{error}");
        assert_eq!(error.cause(), FailureCause::Permanent);
        let error = blobs.store(&place).await.unwrap_err();
        assert!(matches!(error, BlobError::TooLarge { .. }), "{error}");
        std::fs::remove_file(&place).unwrap();
        let error = blobs.fetch(digest).await.unwrap_err();
        assert_eq!(error.cause(), FailureCause::Failed, "{error}");
        let files = std::fs::read_dir(folder.path().join("cache")).unwrap();
        assert_eq!(files.count(), 0);
    }

    /// Blobs of a coordinator on this machine are read from its directory, without any network
    /// transfer.
    #[tokio::test]
    async fn local_coordinator_blobs_are_read_directly() {
        let (folder, common) = open(2);
        let digest = stored(&folder, &common, b"bytes").await;
        let now = std::time::SystemTime::now();
        let authority = Authority::create(ClusterId([1; 8]), now).unwrap();
        let identity = authority.issue(Role::Worker, "w1", now).unwrap();
        let cluster = Cluster::new(Connector::new(&identity).unwrap(), Vec::new());
        let url = format!("file://{}", folder.path().join("blobs").display());
        let blobs = Blobs::open(COORDINATOR_BLOB_STORE, Some(&url), common.cache, &cluster);
        let pin = blobs.unwrap().fetch(digest).await.unwrap();
        assert_eq!(std::fs::read(pin.path()).unwrap(), b"bytes");
    }
}
