//! The two halves of a stream, which carry messages in order, one per frame.

use super::connection::lost;
use super::error::TransportError;
use super::peer::Remote;
use crate::codec::{self, CodecError, HEADER_BYTES, Message};
use quinn::{ReadError, WriteError};
use std::sync::Arc;
use tokio::sync::mpsc;
use tokio::task::JoinHandle;

/// Maximum initial allocation for a frame body. The buffer grows as data arrives.
const FIRST_BODY_BYTES: usize = 64 << 10;

/// The sending half of a stream. Dropping it finishes the stream, like [`Sender::finish`].
#[derive(Debug)]
pub struct Sender {
    inner: quinn::SendStream,
    remote: Arc<Remote>,
}

impl Sender {
    pub(super) fn new(inner: quinn::SendStream, remote: Arc<Remote>) -> Self {
        Self { inner, remote }
    }

    /// Sends one message, waiting for flow control. Success does not imply delivery.
    ///
    /// Not cancel-safe: never use it in `select!`. Use one task per stream, or
    /// [`Sender::into_queue`].
    pub async fn send<M: Message>(&mut self, message: &M) -> Result<(), TransportError> {
        let frame = codec::encode(message).map_err(|source| self.codec(source))?;
        self.inner
            .write_all(&frame)
            .await
            .map_err(|e| self.failed(e))
    }

    /// Sends raw bytes without framing. Not cancel-safe.
    ///
    /// # Errors
    /// Returns an error if the stream or connection fails.
    pub async fn send_bytes(&mut self, bytes: &[u8]) -> Result<(), TransportError> {
        self.inner
            .write_all(bytes)
            .await
            .map_err(|e| self.failed(e))
    }

    /// Finishes the stream. The peer's `receive` returns `None` after the last message.
    pub fn finish(&mut self) {
        // Fails only if the stream is already finished.
        let _ = self.inner.finish();
    }

    /// Finishes the stream and waits until the peer's transport has acknowledged all data, so that
    /// closing the connection loses nothing. The peer application may not have read it yet.
    pub async fn finish_and_wait(mut self) -> Result<(), TransportError> {
        self.finish();
        match self.inner.stopped().await {
            Ok(None) => Ok(()),
            Ok(Some(_)) => Err(TransportError::StreamAborted {
                remote: self.remote,
            }),
            Err(quinn::StoppedError::ConnectionLost(e)) => Err(lost(&self.remote, e)),
            Err(other) => Err(TransportError::Lost {
                remote: self.remote,
                reason: other.to_string(),
            }),
        }
    }

    /// Spawns a writer task and returns a queue of `capacity` messages that is safe to use in
    /// `select!`. When all queue handles are dropped, the task finishes the stream and returns
    /// `Ok`. An error closes the queue.
    pub fn into_queue<M: Message + Send + Sync + 'static>(
        mut self,
        capacity: usize,
    ) -> (mpsc::Sender<M>, JoinHandle<Result<(), TransportError>>) {
        let (queue, mut messages) = mpsc::channel::<M>(capacity);
        let task = tokio::spawn(async move {
            while let Some(message) = messages.recv().await {
                self.send(&message).await?;
            }
            self.finish();
            Ok(())
        });
        (queue, task)
    }

    fn codec(&self, source: CodecError) -> TransportError {
        TransportError::Codec {
            remote: Arc::clone(&self.remote),
            source,
        }
    }

    fn failed(&self, error: WriteError) -> TransportError {
        match error {
            WriteError::ConnectionLost(e) => lost(&self.remote, e),
            WriteError::Stopped(_) => TransportError::StreamAborted {
                remote: Arc::clone(&self.remote),
            },
            other => TransportError::Lost {
                remote: Arc::clone(&self.remote),
                reason: other.to_string(),
            },
        }
    }
}

/// The receiving half of a stream. Dropping it asks the peer to stop sending.
#[derive(Debug)]
pub struct Receiver {
    inner: quinn::RecvStream,
    remote: Arc<Remote>,
    /// Frame header of the next message, if it was already read to peek at the message type.
    header: Option<[u8; HEADER_BYTES]>,
}

impl Receiver {
    pub(super) fn new(inner: quinn::RecvStream, remote: Arc<Remote>) -> Self {
        Self {
            inner,
            remote,
            header: None,
        }
    }

    /// Peeks at the [`FrameKind`](codec::FrameKind) byte of the next message. Returns `None` at end
    /// of stream. Not cancel-safe.
    ///
    /// # Errors
    /// Returns an error if the stream or connection fails.
    pub async fn next_kind(&mut self) -> Result<Option<u8>, TransportError> {
        if self.header.is_none() {
            self.header = self.read_header().await?;
        }
        Ok(self.header.map(|header| header[4]))
    }

    /// Receives one message, or `None` if the peer has finished the stream. The header is validated
    /// before allocation, and the buffer grows as data arrives. After an error the stream is
    /// unusable.
    ///
    /// Not cancel-safe: a canceled call loses the bytes that it has read. Never use it in
    /// `select!`; read each stream from one task, for example with [`Receiver::into_queue`].
    pub async fn receive<M: Message>(&mut self) -> Result<Option<M>, TransportError> {
        let header = match self.header.take() {
            Some(header) => Some(header),
            None => self.read_header().await?,
        };
        let Some(header) = header else {
            return Ok(None);
        };
        let bytes = codec::decode_header::<M>(header).map_err(|source| self.codec(source))?;
        let body = self.body(bytes).await?;
        codec::decode_body(&body)
            .map(Some)
            .map_err(|source| self.codec(source))
    }

    async fn read_header(&mut self) -> Result<Option<[u8; HEADER_BYTES]>, TransportError> {
        let mut header = [0u8; HEADER_BYTES];
        let mut filled = 0;
        while filled < HEADER_BYTES {
            match self
                .inner
                .read(&mut header[filled..])
                .await
                .map_err(|e| self.failed(e))?
            {
                Some(read) => filled += read,
                None if filled == 0 => return Ok(None),
                None => return Err(self.truncated(HEADER_BYTES, filled)),
            }
        }
        Ok(Some(header))
    }

    /// Reads raw, unframed bytes into `to` and returns their count (at least one), or `None` at end
    /// of stream. Cancel-safe.
    ///
    /// # Errors
    /// Returns an error if the stream or connection fails.
    pub async fn receive_bytes(&mut self, to: &mut [u8]) -> Result<Option<usize>, TransportError> {
        self.inner.read(to).await.map_err(|e| self.failed(e))
    }

    async fn body(&mut self, bytes: usize) -> Result<Vec<u8>, TransportError> {
        let mut body = Vec::with_capacity(bytes.min(FIRST_BODY_BYTES));
        while body.len() < bytes {
            match self
                .inner
                .read_chunk(bytes - body.len(), true)
                .await
                .map_err(|e| self.failed(e))?
            {
                Some(chunk) => body.extend_from_slice(&chunk.bytes),
                None => return Err(self.truncated(bytes, body.len())),
            }
        }
        Ok(body)
    }

    /// Spawns a reader task and returns a queue of `capacity` messages that is safe to use in
    /// `select!`. The queue closes at end of stream or after the first error. Dropping it stops the
    /// task and asks the peer to stop sending.
    pub fn into_queue<M: Message + Send + 'static>(
        mut self,
        capacity: usize,
    ) -> mpsc::Receiver<Result<M, TransportError>> {
        let (messages, queue) = mpsc::channel(capacity);
        tokio::spawn(async move {
            loop {
                // Canceling `receive` is safe here, because the stream is never read again.
                let received = tokio::select! {
                    biased;
                    () = messages.closed() => return,
                    received = self.receive::<M>() => received,
                };
                let Some(message) = received.transpose() else {
                    return;
                };
                let failed = message.is_err();
                if messages.send(message).await.is_err() || failed {
                    return;
                }
            }
        });
        queue
    }

    fn codec(&self, source: CodecError) -> TransportError {
        TransportError::Codec {
            remote: Arc::clone(&self.remote),
            source,
        }
    }

    fn truncated(&self, expected: usize, got: usize) -> TransportError {
        TransportError::Truncated {
            remote: Arc::clone(&self.remote),
            expected,
            got,
        }
    }

    fn failed(&self, error: ReadError) -> TransportError {
        match error {
            ReadError::ConnectionLost(e) => lost(&self.remote, e),
            ReadError::Reset(_) => TransportError::StreamAborted {
                remote: Arc::clone(&self.remote),
            },
            other => TransportError::Lost {
                remote: Arc::clone(&self.remote),
                reason: other.to_string(),
            },
        }
    }
}
