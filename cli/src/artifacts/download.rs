//! Blob downloads with a size limit and digest verification.

use crate::client::{Client, RequestError, unexpected};
use crate::exit::{Exit, Failure};
use evoring_protocol::Digest;
use evoring_protocol::client::{ClientReply, ClientRequest};
use sha2::{Digest as _, Sha256};
use std::fs::File;
use std::io::{Seek, Write};
use std::time::Instant;

/// Destination of a blob download, which restarts if the connection is lost.
pub trait Sink {
    /// Discards the bytes received so far, before the download starts over.
    fn restart(&mut self) -> std::io::Result<()>;
    /// Appends the next downloaded chunk of the blob.
    fn write_chunk(&mut self, bytes: &[u8]) -> std::io::Result<()>;
}

impl Sink for Vec<u8> {
    fn restart(&mut self) -> std::io::Result<()> {
        self.clear();
        Ok(())
    }

    fn write_chunk(&mut self, bytes: &[u8]) -> std::io::Result<()> {
        self.extend_from_slice(bytes);
        Ok(())
    }
}

impl Sink for File {
    fn restart(&mut self) -> std::io::Result<()> {
        self.set_len(0)?;
        self.rewind()
    }

    fn write_chunk(&mut self, bytes: &[u8]) -> std::io::Result<()> {
        self.write_all(bytes)
    }
}

/// Downloads a blob of at most `limit` bytes into `sink`. `name` is used in error messages.
pub async fn blob(
    client: &mut Client,
    name: &str,
    digest: Digest,
    limit: u64,
    sink: &mut impl Sink,
) -> Result<(), Failure> {
    let began = Instant::now();
    loop {
        match attempt(client, name, digest, limit, sink).await {
            Ok(()) => return Ok(()),
            Err(error) => client.wait_or_fail(error, began).await?,
        }
    }
}

async fn attempt(
    client: &mut Client,
    name: &str,
    digest: Digest,
    limit: u64,
    sink: &mut impl Sink,
) -> Result<(), RequestError> {
    let local = |error: std::io::Error| {
        RequestError::Permanent(Failure::local(format!("artifact {name}"), error))
    };
    let mut replies = client
        .open(&ClientRequest::Blob { digest })
        .await
        .map_err(RequestError::Permanent)?;
    sink.restart().map_err(local)?;
    let expected = match replies.next().await? {
        Some(ClientReply::BlobStart { bytes }) => bytes,
        Some(other) => return Err(RequestError::Permanent(unexpected("Blob", &other))),
        None => return Err(truncated(name, 0, 0)),
    };
    if expected > limit {
        let message = format!("artifact {name} has {expected} bytes: expected at most {limit}");
        return Err(RequestError::Permanent(Failure::new(Exit::Local, message)));
    }
    let (mut got, mut hash) = (0u64, Sha256::new());
    while got < expected {
        match replies.next().await? {
            Some(ClientReply::BlobChunk(piece))
                if !piece.is_empty() && piece.len() as u64 <= expected - got =>
            {
                got += piece.len() as u64;
                hash.update(&piece);
                sink.write_chunk(&piece).map_err(local)?;
            }
            Some(other) => return Err(RequestError::Permanent(unexpected("Blob", &other))),
            None => return Err(truncated(name, got, expected)),
        }
    }
    let found = Digest(hash.finalize().into());
    if found == digest {
        return Ok(());
    }
    let message = format!(
        "artifact {name} is corrupt: expected digest {digest}, got {found}; restore the cluster's blob store"
    );
    Err(RequestError::Permanent(Failure::new(Exit::Local, message)))
}

fn truncated(name: &str, got: u64, expected: u64) -> RequestError {
    let message = format!(
        "download of artifact {name} was interrupted: expected {expected} bytes, got {got}"
    );
    RequestError::Temporary(Failure::new(Exit::Unreachable, message))
}
