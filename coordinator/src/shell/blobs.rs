//! The coordinator's access to the blob store: uploads, downloads and replication.

use super::blob_replicator::BlobReplicator;
use anyhow::{Context as _, bail};
use evoring_protocol::{Digest, blob_store};
use futures::stream::BoxStream;
use object_store::path::Path;
use object_store::{ObjectStore, ObjectStoreExt as _, WriteMultipart};
use prost::bytes::Bytes;
use sha2::{Digest as _, Sha256};
use std::collections::BTreeSet;
use std::fs::File;
use std::io::ErrorKind;
use std::path::PathBuf;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, SystemTime};

/// Initial delay before retrying a failed blob write; doubles after each failure.
const INITIAL_RETRY_DELAY: Duration = Duration::from_millis(200);
/// Maximum delay between retries of a blob write.
const MAX_RETRY_DELAY: Duration = Duration::from_secs(10);

/// Maximum number of parts of one upload that are written concurrently.
const MAX_CONCURRENT_PARTS: usize = 2;

/// A handle on the blob store.
#[derive(Debug, Clone)]
pub(super) struct Blobs {
    store: Arc<dyn ObjectStore>,
    /// Local directory of the store; `None` for a remote object store.
    folder: Option<PathBuf>,
    /// Copies blobs to the other coordinators; `None` if all of them share one blob store.
    copies: Option<BlobReplicator>,
    /// Digests of the blobs that are currently being written.
    storing: Arc<Mutex<BTreeSet<Digest>>>,
}

/// A blob upload from a client that is in progress.
pub(super) struct Upload {
    digest: Digest,
    /// Number of bytes of the uploaded blob that have not been received yet.
    left: u64,
    hasher: Sha256,
    /// Multipart writer. The mutex is never locked; it only makes `Upload` `Sync`, as a request
    /// must be.
    parts: Mutex<WriteMultipart>,
}

impl Upload {
    /// Returns the digest that the client declared for the blob.
    pub(super) fn digest(&self) -> Digest {
        self.digest
    }

    /// Appends a chunk to a blob upload. Returns the upload if more bytes are expected, or `None`
    /// once the blob is stored.
    pub(super) async fn add(mut self, piece: Vec<u8>) -> anyhow::Result<Option<Self>> {
        let (digest, bytes, left) = (self.digest, piece.len() as u64, self.left);
        let parts = self.parts.get_mut().unwrap_or_else(PoisonError::into_inner);
        if bytes == 0 || bytes > left {
            self.abort().await;
            bail!("blob {digest}: invalid chunk of {bytes} bytes; {left} bytes remain");
        }
        self.left -= bytes;
        self.hasher.update(&piece);
        parts.wait_for_capacity(MAX_CONCURRENT_PARTS).await?;
        parts.put(piece.into());
        if self.left > 0 {
            return Ok(Some(self));
        }
        let got = Digest(self.hasher.clone().finalize().into());
        if got != digest {
            self.abort().await;
            bail!("blob {digest}: digest mismatch; the uploaded data has digest {got}");
        }
        let parts = self.parts.into_inner();
        parts
            .unwrap_or_else(PoisonError::into_inner)
            .finish()
            .await?;
        Ok(None)
    }

    /// Aborts the upload. Errors are ignored: leftovers are unreferenced, and the caller already
    /// has an error to report.
    async fn abort(self) {
        let parts = self.parts.into_inner();
        let _ = parts.unwrap_or_else(PoisonError::into_inner).abort().await;
    }
}

/// A blob that is being streamed to a client.
pub(super) struct Download {
    /// Size of the blob in bytes.
    pub bytes: u64,
    /// Contents of the blob, in chunks of arbitrary size.
    pub pieces: BoxStream<'static, object_store::Result<Vec<u8>>>,
}

impl Blobs {
    /// Opens the blob store at `url`.
    pub(super) fn open(url: &str) -> anyhow::Result<Self> {
        let store = blob_store::open(url).with_context(|| format!("--blobs {url}"))?;
        let folder = evoring_protocol::file_url::to_path(url);
        Ok(Self {
            store,
            folder: folder.map(Into::into),
            copies: None,
            storing: Arc::default(),
        })
    }

    /// Enables copying blobs to the other coordinators' blob stores.
    ///
    /// # Errors
    /// Returns an error if this coordinator's store is not a local directory.
    pub(super) fn with_replication(mut self, copies: BlobReplicator) -> anyhow::Result<Self> {
        let folder = self.folder.clone();
        let folder = folder.context("--replicate-blobs: expected --blobs file:///DIR")?;
        tokio::spawn(copies.clone().run_repair(folder));
        self.copies = Some(copies);
        Ok(self)
    }

    /// Returns the blob store's local directory, or `None` for a remote object store.
    pub(super) fn folder(&self) -> Option<&std::path::Path> {
        self.folder.as_deref()
    }

    /// Returns the free disk space in bytes of a local blob store, or `None` for a remote one.
    pub(super) fn free_bytes(&self) -> Option<u64> {
        // The directory may not exist until the first blob is written.
        let mut folders = self.folder.iter().flat_map(|folder| folder.ancestors());
        let disk = folders.find_map(|folder| rustix::fs::statvfs(folder).ok())?;
        Some(disk.f_bavail.saturating_mul(disk.f_frsize))
    }

    /// Returns the path of a blob, or `None` for a remote object store.
    fn path(&self, digest: Digest) -> Option<PathBuf> {
        let folder = self.folder.as_ref();
        folder.map(|folder| folder.join(digest.blob_path()))
    }

    /// Replicates a locally stored blob and waits until a majority of the coordinators has it.
    pub(super) async fn replicate(&self, digest: Digest) -> anyhow::Result<()> {
        match (&self.copies, self.path(digest)) {
            (Some(copies), Some(path)) => copies.replicate(digest, &path).await,
            _ => Ok(()),
        }
    }

    /// Opens a blob, first fetching it from another coordinator if necessary. Returns `None` if no
    /// coordinator has it.
    pub(super) async fn find(&self, digest: Digest) -> anyhow::Result<Option<Download>> {
        let found = self.get(digest).await?;
        let (None, Some(copies), Some(folder), Some(path)) =
            (&found, &self.copies, &self.folder, self.path(digest))
        else {
            return Ok(found);
        };
        let Some(fetched) = copies.fetch(digest, folder).await? else {
            return Ok(None);
        };
        if let Some(folder) = path.parent() {
            std::fs::create_dir_all(folder)?;
        }
        std::fs::rename(fetched, &path).with_context(|| path.display().to_string())?;
        self.get(digest).await
    }

    /// Stores a blob, retrying until it succeeds. Returns `false` if it is already being stored,
    /// which happens because every new leader requests all unstored blobs again.
    pub(super) async fn put_until_stored(&self, digest: Digest, bytes: Vec<u8>) -> bool {
        let storing = || self.storing.lock().unwrap_or_else(PoisonError::into_inner);
        let is_first = storing().insert(digest);
        if is_first {
            self.put(digest, bytes).await;
            storing().remove(&digest);
        }
        is_first
    }

    async fn put(&self, digest: Digest, bytes: Vec<u8>) {
        let bytes = Bytes::from(bytes);
        let mut wait = INITIAL_RETRY_DELAY;
        loop {
            match self
                .store
                .put(&Path::from(digest.blob_path()), bytes.clone().into())
                .await
            {
                Ok(_) => match self.replicate(digest).await {
                    Ok(()) => return,
                    Err(error) => {
                        tracing::warn!(%digest, "driver blob is under-replicated; retrying: {error:#}");
                    }
                },
                Err(error) => {
                    tracing::warn!(%digest, %error, "failed to store driver blob; retrying")
                }
            }
            tokio::time::sleep(wait).await;
            wait = (wait * 2).min(MAX_RETRY_DELAY);
        }
    }

    /// Returns whether the store has this blob with the given size. Refreshes its modification time
    /// so that it is not garbage-collected before the caller references it.
    pub(super) async fn has(&self, digest: Digest, bytes: u64) -> anyhow::Result<bool> {
        let Some(path) = self.path(digest) else {
            // Remote object stores are not garbage-collected.
            return match self.store.head(&Path::from(digest.blob_path())).await {
                Ok(found) => Ok(found.size == bytes),
                Err(object_store::Error::NotFound { .. }) => Ok(false),
                Err(error) => Err(error).with_context(|| format!("cannot look up blob {digest}")),
            };
        };
        let Ok(file) = File::open(&path) else {
            return Ok(false);
        };
        match file.set_modified(SystemTime::now()) {
            // The file belongs to another user of a shared directory; have it uploaded again.
            Err(error) if error.kind() == ErrorKind::PermissionDenied => return Ok(false),
            renewed => renewed.with_context(|| path.display().to_string())?,
        }
        // The file may have been deleted before its time was refreshed.
        Ok(path.exists() && file.metadata()?.len() == bytes)
    }

    /// Starts receiving a blob of `bytes` bytes (at least 1) into the blob store.
    pub(super) async fn upload(&self, digest: Digest, bytes: u64) -> anyhow::Result<Upload> {
        let path = Path::from(digest.blob_path());
        let parts = self.store.put_multipart(&path).await?;
        Ok(Upload {
            digest,
            left: bytes,
            hasher: Sha256::new(),
            parts: Mutex::new(WriteMultipart::new(parts)),
        })
    }

    /// Opens a blob; `None` if the store does not have it.
    pub(super) async fn get(&self, digest: Digest) -> anyhow::Result<Option<Download>> {
        match self.store.get(&Path::from(digest.blob_path())).await {
            Ok(found) => Ok(Some(Download {
                bytes: found.meta.size,
                pieces: blob_store::chunk_stream(found),
            })),
            Err(object_store::Error::NotFound { .. }) => Ok(None),
            Err(error) => Err(error).with_context(|| format!("cannot read blob {digest}")),
        }
    }
}
