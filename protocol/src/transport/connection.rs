//! A connection with a verified peer.

use super::error::TransportError;
use super::peer::{Peer, Remote};
use super::settings::CLOSE_TIMEOUT;
use super::stream::{Receiver, Sender};
use super::tls;
use quinn::crypto::rustls::HandshakeData;
use quinn::{ConnectionError, VarInt};
use rustls::pki_types::CertificateDer;
use std::net::SocketAddr;
use std::sync::Arc;

/// QUIC application close codes. Values are never reused.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[repr(u32)]
pub(super) enum CloseCode {
    /// Normal close; the reason string has the details.
    Done = 0,
    /// Closed because the server's certificate has a different role than the client expected.
    WrongRole = 1,
    /// Closed because the peer presented no certificate that names a cluster role.
    NoRole = 2,
}

impl From<CloseCode> for VarInt {
    fn from(code: CloseCode) -> Self {
        Self::from_u32(code as u32)
    }
}

/// Maximum length of a close reason. Longer ones are truncated.
const REASON_BYTES: usize = 512;

/// A connection to a verified peer. Clones share the connection, which closes on
/// [`Connection::close`] or when the last clone and stream are dropped.
#[derive(Debug, Clone)]
pub struct Connection {
    inner: quinn::Connection,
    remote: Arc<Remote>,
    /// The client endpoint dedicated to this connection; `None` on the server side.
    endpoint: Option<quinn::Endpoint>,
}

impl Connection {
    /// Wraps a connection whose TLS handshake is complete.
    pub(super) fn new(
        inner: quinn::Connection,
        endpoint: Option<quinn::Endpoint>,
    ) -> Result<Self, TransportError> {
        let address = inner.remote_address();
        let peer = verified_peer(&inner).map_err(|error| {
            let reason = error.as_deref().unwrap_or("it presented no certificate");
            inner.close(CloseCode::NoRole.into(), reason.as_bytes());
            match error {
                Some(reason) => TransportError::Refused { address, reason },
                None => TransportError::NoCertificate { address },
            }
        })?;
        Ok(Self {
            inner,
            remote: Arc::new(Remote { peer, address }),
            endpoint,
        })
    }

    pub(super) fn inner(&self) -> &quinn::Connection {
        &self.inner
    }

    /// Returns the verified identity of the peer.
    pub fn peer(&self) -> &Peer {
        &self.remote.peer
    }

    /// Returns the peer's current address.
    pub fn remote_address(&self) -> SocketAddr {
        self.inner.remote_address()
    }

    /// Opens a bidirectional stream. The peer only sees it once data arrives, so send before
    /// receiving. Waits while the limit of 64 open streams is reached. Cancel-safe.
    pub async fn open(&self) -> Result<(Sender, Receiver), TransportError> {
        let streams = self
            .inner
            .open_bi()
            .await
            .map_err(|e| lost(&self.remote, e))?;
        Ok(self.wrap(streams))
    }

    /// Waits for the next stream that the other side opens. Cancel-safe.
    pub async fn accept(&self) -> Result<(Sender, Receiver), TransportError> {
        let streams = self
            .inner
            .accept_bi()
            .await
            .map_err(|e| lost(&self.remote, e))?;
        Ok(self.wrap(streams))
    }

    fn wrap(&self, (send, receive): (quinn::SendStream, quinn::RecvStream)) -> (Sender, Receiver) {
        (
            Sender::new(send, Arc::clone(&self.remote)),
            Receiver::new(receive, Arc::clone(&self.remote)),
        )
    }

    /// Closes the connection immediately, failing all streams on both sides. `reason` is reported
    /// to the peer.
    ///
    /// Data in flight is lost, so wait for an application-level acknowledgment first. A process
    /// that is about to exit should use [`Connection::close_and_wait`].
    pub fn close(&self, reason: &str) {
        self.close_with(CloseCode::Done, reason);
    }

    pub(super) fn close_with(&self, code: CloseCode, reason: &str) {
        // If truncation splits a character, the peer's lossy decoding replaces it.
        let bytes = reason.as_bytes();
        self.inner
            .close(code.into(), &bytes[..bytes.len().min(REASON_BYTES)]);
    }

    /// Closes the connection. On the client side, also waits up to 0.5 s for the close to reach the
    /// peer, so that the peer need not wait for its idle timeout.
    pub async fn close_and_wait(&self, reason: &str) {
        self.close(reason);
        if let Some(endpoint) = &self.endpoint {
            // Ignore a timeout: the peer may already be gone.
            let _ = tokio::time::timeout(CLOSE_TIMEOUT, endpoint.wait_idle()).await;
        }
    }

    /// Returns whether the connection is closed.
    pub fn is_closed(&self) -> bool {
        self.inner.close_reason().is_some()
    }

    /// Waits until the connection is closed and returns the reason. Cancel-safe.
    pub async fn closed(&self) -> TransportError {
        lost(&self.remote, self.inner.closed().await)
    }
}

/// Returns the peer named in the TLS-verified certificate, or an unauthenticated peer for a join
/// connection. Fails with `Some(reason)` for an invalid certificate and `None` for a missing one.
fn verified_peer(connection: &quinn::Connection) -> Result<Peer, Option<String>> {
    let chain = connection.peer_identity();
    let chain = chain.and_then(|chain| chain.downcast::<Vec<CertificateDer<'static>>>().ok());
    if let Some(certificate) = chain.as_deref().and_then(|chain| chain.first()) {
        return Peer::from_certificate(certificate).map_err(|e| Some(format!("its {e}")));
    }
    let data = connection.handshake_data();
    let data = data.and_then(|data| data.downcast::<HandshakeData>().ok());
    let protocol = data.and_then(|data| data.protocol).unwrap_or_default();
    tls::parse_join_alpn(&protocol)
        .map(Peer::unauthenticated)
        .ok_or(None)
}

/// Converts the error that closed an established connection into a [`TransportError`].
pub(super) fn lost(remote: &Arc<Remote>, error: ConnectionError) -> TransportError {
    let remote = Arc::clone(remote);
    match error {
        ConnectionError::ApplicationClosed(close) => TransportError::Closed {
            remote,
            reason: String::from_utf8_lossy(&close.reason).into_owned(),
        },
        ConnectionError::LocallyClosed => TransportError::ClosedLocally { remote },
        ConnectionError::TimedOut => TransportError::Lost {
            remote,
            reason: "idle timeout".to_owned(),
        },
        other => TransportError::Lost {
            remote,
            reason: other.to_string(),
        },
    }
}
