//! Uploads to the blob store.

use super::{Client, RequestError};
use crate::exit::Failure;
use crate::upload::Upload;
use evoring_protocol::transport::{TransferError, send_blob};
use std::time::Instant;

impl Client {
    /// Uploads a file unless the blob store already has it, restarting if the connection is lost.
    pub async fn store(&mut self, upload: &Upload) -> Result<(), Failure> {
        let began = Instant::now();
        loop {
            match self.try_store(upload).await {
                Ok(()) => return Ok(()),
                Err(error) => self.wait_or_fail(error, began).await?,
            }
        }
    }

    async fn try_store(&mut self, upload: &Upload) -> Result<(), RequestError> {
        let connection = self.connection().await?.connection;
        let local = |error| RequestError::Permanent(Failure::local("uploaded file", error));
        let file = upload.open().map_err(local)?;
        let sent = send_blob(&connection, upload.digest, upload.bytes, file).await;
        sent.map_err(|error| match error {
            TransferError::Transport(error) => self.lost(&error),
            TransferError::File(error) => local(error),
            TransferError::Refused(error) => RequestError::refused(&error, self.access.is_group()),
            error => RequestError::unreachable(error.to_string()),
        })
    }
}
