//! The blob store.

use super::copies::Copies;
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

/// A blob that cannot be stored is tried again after this, then half as often, up to …
const FIRST_RETRY: Duration = Duration::from_millis(200);
/// … this.
const LAST_RETRY: Duration = Duration::from_secs(10);

/// Parts of an upload that are written at once.
const PARTS: usize = 2;

/// A handle on the blob store.
#[derive(Debug, Clone)]
pub(super) struct Blobs {
    store: Arc<dyn ObjectStore>,
    /// Absent where the store is no folder.
    folder: Option<PathBuf>,
    /// The other coordinators', if each has its own.
    copies: Option<Copies>,
    /// Those that are being stored.
    storing: Arc<Mutex<BTreeSet<Digest>>>,
}

/// A blob on its way from a client.
pub(super) struct Upload {
    digest: Digest,
    /// Bytes that are still to come.
    left: u64,
    hasher: Sha256,
    /// Never locked: it makes the whole of it shareable, as a request's parts must be.
    parts: Mutex<WriteMultipart>,
}

impl Upload {
    /// The digest that it was announced with.
    pub(super) fn digest(&self) -> Digest {
        self.digest
    }

    /// Takes the next bytes; gives itself back until the blob is stored.
    pub(super) async fn add(mut self, piece: Vec<u8>) -> anyhow::Result<Option<Self>> {
        let (digest, bytes, left) = (self.digest, piece.len() as u64, self.left);
        let parts = self.parts.get_mut().unwrap_or_else(PoisonError::into_inner);
        if bytes == 0 || bytes > left {
            self.abort().await;
            bail!("blob {digest}: a piece of {bytes} bytes, {left} are left");
        }
        self.left -= bytes;
        self.hasher.update(&piece);
        parts.wait_for_capacity(PARTS).await?;
        parts.put(piece.into());
        if self.left > 0 {
            return Ok(Some(self));
        }
        let got = Digest(self.hasher.clone().finalize().into());
        if got != digest {
            self.abort().await;
            bail!("blob {digest}: what came has the digest {got}");
        }
        let parts = self.parts.into_inner();
        parts
            .unwrap_or_else(PoisonError::into_inner)
            .finish()
            .await?;
        Ok(None)
    }

    /// What stays of it is nobody's blob, and there is an error to tell already.
    async fn abort(self) {
        let parts = self.parts.into_inner();
        let _ = parts.unwrap_or_else(PoisonError::into_inner).abort().await;
    }
}

/// A blob on its way to a client.
pub(super) struct Download {
    /// Size.
    pub bytes: u64,
    /// Pieces of any size.
    pub pieces: BoxStream<'static, object_store::Result<Vec<u8>>>,
}

impl Blobs {
    /// Opens the store behind a URL.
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

    /// The same store, with those of the other coordinators beside it.
    ///
    /// # Errors
    /// If it is no folder.
    pub(super) fn with_copies(mut self, copies: Copies) -> anyhow::Result<Self> {
        let folder = self.folder.clone();
        let folder = folder.context("--own-blobs: expected --blobs file:///FOLDER")?;
        tokio::spawn(copies.clone().keep_complete(folder));
        self.copies = Some(copies);
        Ok(self)
    }

    /// The folder that they are in, if it is one.
    pub(super) fn folder(&self) -> Option<&std::path::Path> {
        self.folder.as_deref()
    }

    /// What is free on the disk of that folder.
    pub(super) fn free_bytes(&self) -> Option<u64> {
        // It is made with the first blob.
        let mut folders = self.folder.iter().flat_map(|folder| folder.ancestors());
        let disk = folders.find_map(|folder| rustix::fs::statvfs(folder).ok())?;
        Some(disk.f_bavail.saturating_mul(disk.f_frsize))
    }

    /// The file of a blob, where the store is a folder.
    fn path(&self, digest: Digest) -> Option<PathBuf> {
        let folder = self.folder.as_ref();
        folder.map(|folder| folder.join(digest.blob_path()))
    }

    /// Waits until a blob that is stored here is safe: a majority of the coordinators has it.
    pub(super) async fn spread(&self, digest: Digest) -> anyhow::Result<()> {
        match (&self.copies, self.path(digest)) {
            (Some(copies), Some(path)) => copies.spread(digest, &path).await,
            _ => Ok(()),
        }
    }

    /// Opens a blob, which another coordinator may have to give first; `None` if nobody has it.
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

    /// Stores a blob, however long it takes; false if that is under way already: each new leader asks
    /// for what is not stored yet.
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
        let mut wait = FIRST_RETRY;
        loop {
            match self
                .store
                .put(&Path::from(digest.blob_path()), bytes.clone().into())
                .await
            {
                Ok(_) => match self.spread(digest).await {
                    Ok(()) => return,
                    Err(error) => {
                        tracing::warn!(%digest, "a driver's blob has too few copies yet: {error:#}");
                    }
                },
                Err(error) => {
                    tracing::warn!(%digest, %error, "a driver's blob cannot be stored yet")
                }
            }
            tokio::time::sleep(wait).await;
            wait = (wait * 2).min(LAST_RETRY);
        }
    }

    /// Whether the store has a blob of so many bytes. It counts as new from then on, so that it is not deleted
    /// before whoever asks has named it.
    pub(super) async fn has(&self, digest: Digest, bytes: u64) -> anyhow::Result<bool> {
        let Some(path) = self.path(digest) else {
            // Nothing is deleted there.
            return match self.store.head(&Path::from(digest.blob_path())).await {
                Ok(found) => Ok(found.size == bytes),
                Err(object_store::Error::NotFound { .. }) => Ok(false),
                Err(error) => Err(error).with_context(|| format!("looking for blob {digest}")),
            };
        };
        let Ok(file) = File::open(&path) else {
            return Ok(false);
        };
        match file.set_modified(SystemTime::now()) {
            // Another user's, in a common folder: it is written anew.
            Err(error) if error.kind() == ErrorKind::PermissionDenied => return Ok(false),
            renewed => renewed.with_context(|| path.display().to_string())?,
        }
        // It may have been deleted before that.
        Ok(path.exists() && file.metadata()?.len() == bytes)
    }

    /// Begins to take a blob of so many bytes, at least 1.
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
                pieces: blob_store::pieces(found),
            })),
            Err(object_store::Error::NotFound { .. }) => Ok(None),
            Err(error) => Err(error).with_context(|| format!("reading blob {digest}")),
        }
    }
}
