//! The server side of the transport.

use super::address_limiter::AddressLimiter;
use super::connection::{CloseCode, Connection};
use super::error::{IdentityError, TransportError};
use super::identity::Identity;
use super::settings::{
    ACCEPTED_QUEUE, CLOSE_TIMEOUT, CONNECT_TIMEOUT, MAX_CONNECTIONS, MAX_HANDSHAKES,
    TRANSPORT_VERSION,
};
use super::{alert, settings, tls};
use crate::{ClusterId, Role};
use quinn::{ConnectionError, Incoming};
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use tokio::sync::{Semaphore, mpsc};
use tokio::time::Instant;

/// QUIC server that accepts connections from its own cluster. Dropping it stops accepting but
/// leaves existing connections open.
#[derive(Debug)]
pub struct Listener {
    endpoint: quinn::Endpoint,
    address: SocketAddr,
    accepted: mpsc::Receiver<Result<Connection, TransportError>>,
}

impl Listener {
    /// Listens on `address`; port 0 picks a free port. Must be called inside a tokio runtime.
    ///
    /// # Errors
    /// Returns [`TransportError::AddressInUse`] if the port is in use, [`TransportError::Bind`] if
    /// the address is not local, or [`TransportError::Identity`] if the identity is invalid or its
    /// role cannot listen.
    pub fn bind(address: SocketAddr, identity: &Identity) -> Result<Self, TransportError> {
        let peer = identity.peer();
        if !peer.role.can_listen() {
            return Err(IdentityError::CannotListen {
                role: peer.role,
                name: peer.name.clone(),
            }
            .into());
        }
        let failed = |source: io::Error| match source.kind() {
            io::ErrorKind::AddrInUse => TransportError::AddressInUse { address },
            _ => TransportError::Bind { address, source },
        };
        let socket = settings::socket(address).map_err(failed)?;
        let endpoint = quinn::Endpoint::new(
            tls::listening_endpoint(identity)?,
            Some(tls::listening(identity)?),
            socket,
            Arc::new(quinn::TokioRuntime),
        )
        .map_err(failed)?;
        let address = endpoint.local_addr().map_err(failed)?;
        let (sender, accepted) = mpsc::channel(ACCEPTED_QUEUE);
        tokio::spawn(accept_all(endpoint.clone(), peer.cluster, sender));
        Ok(Self {
            endpoint,
            address,
            accepted,
        })
    }

    /// Presents a renewed certificate on all future connections.
    ///
    /// # Errors
    /// Returns an error if the identity is invalid.
    pub fn renew(&self, identity: &Identity) -> Result<(), IdentityError> {
        let config = tls::listening(identity)?;
        self.endpoint.set_server_config(Some(config));
        Ok(())
    }

    /// Returns the bound address, with the actual port.
    pub fn local_addr(&self) -> SocketAddr {
        self.address
    }

    /// Returns the next connection, or the error of a failed handshake (log it and continue).
    /// Returns `None` once the listener is closed. Handshakes run concurrently, so a slow one does
    /// not delay others. Cancel-safe.
    ///
    /// All roles of the cluster are accepted, so callers must authorize [`Connection::peer`].
    pub async fn accept(&mut self) -> Option<Result<Connection, TransportError>> {
        self.accepted.recv().await
    }

    /// Closes all connections with `reason` and waits up to 0.5 s for the close to reach the peers.
    pub async fn close(self, reason: &str) {
        self.endpoint
            .close(CloseCode::Done.into(), reason.as_bytes());
        // Ignore a timeout: the peers may already be gone.
        let _ = tokio::time::timeout(CLOSE_TIMEOUT, self.endpoint.wait_idle()).await;
    }
}

type Accepted = mpsc::Sender<Result<Connection, TransportError>>;

/// Accepts connections until the listener is dropped or closed.
async fn accept_all(endpoint: quinn::Endpoint, cluster: ClusterId, accepted: Accepted) {
    let handshakes = Arc::new(Semaphore::new(MAX_HANDSHAKES));
    let addresses = AddressLimiter::default();
    loop {
        let incoming = tokio::select! {
            biased;
            () = accepted.closed() => break,
            incoming = endpoint.accept() => incoming,
        };
        let Some(incoming) = incoming else { break };
        let ip = incoming.remote_address().ip();
        if endpoint.open_connections() >= MAX_CONNECTIONS
            || addresses.is_flooding(ip, Instant::now())
        {
            incoming.refuse();
            continue;
        }
        // Under load, require address validation (a QUIC retry) first.
        if handshakes.available_permits() < MAX_HANDSHAKES / 2
            && !incoming.remote_address_validated()
        {
            // Fails only for a validated address.
            let _ = incoming.retry();
            continue;
        }
        let Some(place) = addresses.try_acquire(ip, incoming.remote_address_validated()) else {
            // The client will retransmit its initial packet soon.
            incoming.ignore();
            continue;
        };
        // The semaphore is never closed.
        let Ok(permit) = Arc::clone(&handshakes).acquire_owned().await else {
            break;
        };
        let (accepted, addresses) = (accepted.clone(), addresses.clone());
        tokio::spawn(async move {
            let began = Instant::now();
            let outcome = handshake(incoming, cluster).await;
            let is_stranger = match &outcome {
                Ok(connection) => connection.peer().role == Role::Unauthenticated,
                // A timeout does not count: the source address may have been spoofed.
                Err(_) => began.elapsed() < CONNECT_TIMEOUT,
            };
            if is_stranger {
                addresses.record_unauthenticated(ip, Instant::now());
            }
            // Fails only if the listener is gone.
            let _ = accepted.send(outcome).await;
            drop((permit, place));
        });
    }
    refuse_all(&endpoint).await;
}

/// Refuses new connections after the listener is gone, for as long as existing connections keep the
/// socket open.
async fn refuse_all(endpoint: &quinn::Endpoint) {
    loop {
        tokio::select! {
            biased;
            () = endpoint.wait_idle() => return,
            incoming = endpoint.accept() => match incoming {
                Some(incoming) => incoming.refuse(),
                None => return,
            },
        }
    }
}

async fn handshake(incoming: Incoming, cluster: ClusterId) -> Result<Connection, TransportError> {
    let address = incoming.remote_address();
    let complete = async {
        let inner = incoming
            .accept()
            .map_err(|e| refused(address, cluster, e))?;
        let inner = inner.await.map_err(|e| refused(address, cluster, e))?;
        let connection = Connection::new(inner, None)?;
        greet(connection.inner())
            .await
            .map_err(|e| refused(address, cluster, e))?;
        Ok(connection)
    };
    tokio::time::timeout(CONNECT_TIMEOUT, complete)
        .await
        .unwrap_or_else(|_| {
            let reason = format!(
                "the handshake took longer than {} s",
                CONNECT_TIMEOUT.as_secs()
            );
            Err(TransportError::Refused { address, reason })
        })
}

/// Signals to the client that its certificate was accepted; see [`super::Connector::connect`].
async fn greet(connection: &quinn::Connection) -> Result<(), ConnectionError> {
    let mut stream = connection.open_uni().await?;
    match stream.write_all(&[TRANSPORT_VERSION]).await {
        Err(quinn::WriteError::ConnectionLost(error)) => Err(error),
        // The client may stop the stream without reading the byte; it has seen the stream by then.
        Ok(()) | Err(_) => Ok(()),
    }
}

fn refused(address: SocketAddr, cluster: ClusterId, error: ConnectionError) -> TransportError {
    match error {
        ConnectionError::TransportError(e) => match alert::from_error_code(e.code) {
            Some(alert::UNKNOWN_CA | alert::DECRYPT_ERROR | alert::NO_APPLICATION_PROTOCOL) => {
                TransportError::ForeignClient { address, cluster }
            }
            Some(alert::CERTIFICATE_REQUIRED) => TransportError::NoCertificate { address },
            Some(alert::CERTIFICATE_EXPIRED) => TransportError::Expired {
                address,
                whose: "the peer's",
            },
            _ => TransportError::Refused {
                address,
                reason: e.to_string(),
            },
        },
        ConnectionError::ConnectionClosed(close) => {
            match alert::from_error_code(close.error_code) {
                Some(alert::UNKNOWN_CA | alert::DECRYPT_ERROR) => {
                    TransportError::ForeignClient { address, cluster }
                }
                Some(alert::CERTIFICATE_EXPIRED) => TransportError::Expired {
                    address,
                    whose: "this process's",
                },
                _ => TransportError::Refused {
                    address,
                    reason: close.to_string(),
                },
            }
        }
        ConnectionError::ApplicationClosed(close) => TransportError::Refused {
            address,
            reason: String::from_utf8_lossy(&close.reason).into_owned(),
        },
        other => TransportError::Refused {
            address,
            reason: other.to_string(),
        },
    }
}
