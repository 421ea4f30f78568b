//! Opens and reads URL-addressed blob stores, for coordinators and workers.

use futures::StreamExt as _;
use futures::stream::{BoxStream, try_unfold};
use object_store::local::LocalFileSystem;
use object_store::prefix::PrefixStore;
use object_store::signer::Url;
use object_store::{Error, GetResult, GetResultPayload, ObjectStore, Result, parse_url_opts};
use std::io::Read as _;
use std::sync::Arc;

/// Read size for local files. Every read is a hop to a blocking thread, so `object_store`'s default
/// of 8 KiB is too slow.
const READ_CHUNK_BYTES: u64 = crate::limits::BLOB_CHUNK_BYTES as u64;

/// Supported object stores: URL scheme, and prefix of the environment variables that configure the
/// store.
const OBJECT_STORES: [(&str, &str); 3] =
    [("s3://", "AWS_"), ("gs://", "GOOGLE_"), ("az://", "AZURE_")];

/// Opens the blob store at `url`: a local `file:///DIR` (created if missing) or an object store.
///
/// # Errors
/// Returns an error if the scheme is unsupported, the directory cannot be created, or required
/// environment variables are missing.
pub fn open(url: &str) -> Result<Arc<dyn ObjectStore>> {
    if let Some(folder) = crate::file_url::to_path(url) {
        std::fs::create_dir_all(&folder)
            .map_err(|error| store_error(format!("{folder}: {error}")))?;
        let store = LocalFileSystem::new_with_prefix(&folder)?;
        // Blobs referenced by the Raft log must survive a power failure.
        return Ok(Arc::new(store.with_fsync(true)));
    }
    let known = OBJECT_STORES
        .iter()
        .find(|(scheme, _)| url.starts_with(scheme));
    let (Some((_, beginning)), Ok(parsed)) = (known, url.parse::<Url>()) else {
        return Err(store_error(format!(
            "expected file:///DIR, s3://BUCKET/PREFIX, gs://BUCKET/PREFIX or az://CONTAINER/PREFIX, got {url:?}"
        )));
    };
    // HTTPS needs a crypto provider. If one is already installed, it is this one.
    let _ = rustls::crypto::ring::default_provider().install_default();
    let variables = std::env::vars_os()
        .filter_map(|(name, value)| Some((name.into_string().ok()?, value.into_string().ok()?)))
        .filter(|(name, _)| name.starts_with(beginning));
    let (store, folder) = parse_url_opts(&parsed, variables)?;
    Ok(Arc::new(PrefixStore::new(store, folder)))
}

fn store_error(reason: impl Into<Box<dyn std::error::Error + Send + Sync>>) -> Error {
    Error::Generic {
        store: "blob store",
        source: reason.into(),
    }
}

/// Streams the contents of an object. Local files are read in chunks of at most
/// [`crate::limits::BLOB_CHUNK_BYTES`].
pub fn chunk_stream(found: GetResult) -> BoxStream<'static, Result<Vec<u8>>> {
    let GetResultPayload::File(file, _) = found.payload else {
        let pieces = found.into_stream();
        return pieces.map(|piece| piece.map(Into::into)).boxed();
    };
    let next = |file: std::fs::File| async {
        let read = move || {
            let mut piece = Vec::with_capacity(READ_CHUNK_BYTES as usize);
            (&file).take(READ_CHUNK_BYTES).read_to_end(&mut piece)?;
            Ok::<_, std::io::Error>((!piece.is_empty()).then_some((piece, file)))
        };
        let read = tokio::task::spawn_blocking(read).await;
        read.map_err(store_error)?.map_err(store_error)
    };
    try_unfold(file, next).boxed()
}
