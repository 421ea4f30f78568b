//! Blob upload to and download from a coordinator.

use super::connection::Connection;
use super::error::TransportError;
use crate::client::{ClientReply, ClientRequest, LeaderHint};
use crate::limits::{BLOB_BYTES, BLOB_CHUNK_BYTES};
use crate::{Digest, RemoteError};
use sha2::{Digest as _, Sha256};
use std::io::{Read, Write};

/// Maximum number of unacknowledged upload chunks in flight.
const MAX_CHUNKS_IN_FLIGHT: u32 = 4;

/// An error from a blob transfer.
#[derive(Debug, thiserror::Error)]
pub enum TransferError {
    /// The connection failed.
    #[error(transparent)]
    Transport(#[from] TransportError),
    /// The local file cannot be read or written.
    #[error("local file error: {0}")]
    File(#[from] std::io::Error),
    /// The coordinator rejected the request.
    #[error("{0}")]
    Refused(RemoteError),
    /// The coordinator is not the leader.
    #[error("the coordinator is not the leader")]
    NotLeader(Option<LeaderHint>),
    /// The received data is not the requested blob.
    #[error("blob {digest}: {reason}")]
    Corrupt {
        /// Digest of the requested blob.
        digest: Digest,
        /// Description of how the received data differs from the requested blob.
        reason: String,
    },
}

impl TransferError {
    /// Returns whether another attempt may succeed.
    pub fn can_retry(&self) -> bool {
        match self {
            Self::Transport(error) => error.can_retry(),
            Self::Refused(error) => error.code.can_retry(),
            Self::NotLeader(_) => true,
            Self::File(_) | Self::Corrupt { .. } => false,
        }
    }
}

/// Converts an unexpected reply into an error.
fn refusal(digest: Digest, reply: Option<ClientReply>) -> TransferError {
    match reply {
        Some(ClientReply::Error(error)) => TransferError::Refused(error),
        Some(ClientReply::NotLeader { leader }) => TransferError::NotLeader(leader),
        Some(other) => TransferError::Corrupt {
            digest,
            reason: format!("unexpected reply: {}", short(&other)),
        },
        None => TransferError::Corrupt {
            digest,
            reason: "the transfer was interrupted".to_owned(),
        },
    }
}

fn short(reply: &ClientReply) -> String {
    format!("{reply:?}").chars().take(80).collect()
}

/// Uploads a non-empty blob of size `bytes` to a coordinator, unless it is already stored there.
///
/// # Errors
/// Returns a [`TransferError`] if the upload fails. A retry starts from the beginning.
pub async fn send_blob(
    connection: &Connection,
    digest: Digest,
    bytes: u64,
    mut file: impl Read,
) -> Result<(), TransferError> {
    let (mut sender, mut receiver) = connection.open().await?;
    sender
        .send(&ClientRequest::Upload { digest, bytes })
        .await?;
    // Number of unacknowledged chunks.
    let mut sent = 0;
    loop {
        match receiver.receive::<ClientReply>().await? {
            Some(ClientReply::Done) => return Ok(()),
            Some(ClientReply::ContinueUpload) => {}
            other => return Err(refusal(digest, other)),
        }
        sent = u32::saturating_sub(sent, 1);
        while sent < MAX_CHUNKS_IN_FLIGHT {
            let mut piece = Vec::with_capacity(BLOB_CHUNK_BYTES);
            let mut part = (&mut file).take(BLOB_CHUNK_BYTES as u64);
            part.read_to_end(&mut piece)?;
            // An empty chunk signals that the file is shorter than announced.
            if piece.is_empty() && sent > 0 {
                break;
            }
            sender.send(&ClientRequest::UploadChunk(piece)).await?;
            sent += 1;
        }
    }
}

/// Downloads a blob from a coordinator into `file`, verifies its digest, and returns its size.
///
/// # Errors
/// Returns a [`TransferError`] if the download fails. The contents of `file` are then invalid.
pub async fn receive_blob(
    connection: &Connection,
    digest: Digest,
    mut file: impl Write,
) -> Result<u64, TransferError> {
    let (mut sender, mut receiver) = connection.open().await?;
    sender.send(&ClientRequest::Blob { digest }).await?;
    sender.finish();
    let damaged = |reason: String| TransferError::Corrupt { digest, reason };
    let expected = match receiver.receive::<ClientReply>().await? {
        Some(ClientReply::BlobStart { bytes }) if bytes <= BLOB_BYTES => bytes,
        Some(ClientReply::BlobStart { bytes }) => {
            return Err(damaged(format!(
                "{bytes} bytes, at most {BLOB_BYTES} are allowed"
            )));
        }
        other => return Err(refusal(digest, other)),
    };
    let (mut got, mut hasher) = (0, Sha256::new());
    while got < expected {
        match receiver.receive::<ClientReply>().await? {
            Some(ClientReply::BlobChunk(piece)) if !piece.is_empty() => {
                got += piece.len() as u64;
                hasher.update(&piece);
                file.write_all(&piece)?;
            }
            other => return Err(refusal(digest, other)),
        }
    }
    let found = Digest(hasher.finalize().into());
    match found == digest && got == expected {
        true => Ok(got),
        false => Err(damaged(format!("received data has digest {found}"))),
    }
}
