//! The client side of the transport.

use super::connection::{CloseCode, Connection};
use super::error::{IdentityError, TransportError};
use super::identity::Identity;
use super::peer::{Peer, cluster_name};
use super::settings::{self, CONNECT_STAGGER, CONNECT_TIMEOUT};
use super::{alert, tls};
use crate::join::Token;
use crate::{ClusterId, Role};
use quinn::{ConnectionError, EndpointConfig};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;
use tokio::task::JoinSet;

/// Opens connections authenticated with one identity.
#[derive(Debug, Clone)]
pub struct Connector {
    config: quinn::ClientConfig,
    peer: Peer,
}

impl Connector {
    /// Creates a QUIC client that authenticates as `identity`. Performs no network I/O.
    pub fn new(identity: &Identity) -> Result<Self, IdentityError> {
        Ok(Self {
            config: tls::connecting(identity)?,
            peer: identity.peer().clone(),
        })
    }

    /// Creates a connector without a client certificate, which can only request one from a
    /// coordinator.
    pub(super) fn unauthenticated(token: &Token) -> Result<Self, IdentityError> {
        Ok(Self {
            config: tls::joining(token)?,
            peer: Peer::unauthenticated(token.cluster),
        })
    }

    /// Connects to a peer of the same cluster with role `expected`, and returns once both sides
    /// have accepted each other's certificate. Times out after [`CONNECT_TIMEOUT`]. Must be called
    /// inside a tokio runtime. Cancel-safe.
    ///
    /// # Errors
    /// Returns an error if the attempt fails. It is not retried; use [`TransportError::can_retry`]
    /// to decide.
    pub async fn connect(
        &self,
        address: SocketAddr,
        expected: Role,
    ) -> Result<Connection, TransportError> {
        self.connect_timeout(CONNECT_TIMEOUT, address, expected)
            .await
    }

    /// Like [`Connector::connect`], but times out after `limit`.
    pub async fn connect_timeout(
        &self,
        limit: Duration,
        address: SocketAddr,
        expected: Role,
    ) -> Result<Connection, TransportError> {
        let target = Target {
            address,
            expected,
            cluster: self.peer.cluster,
        };
        let no_answer = TransportError::ConnectTimeout {
            address,
            expected,
            waited: limit,
        };
        tokio::time::timeout(limit, self.connect_unbounded(target))
            .await
            .unwrap_or(Err(no_answer))
    }

    /// Shortens the idle timeout to [`FAILOVER_IDLE_TIMEOUT`](super::FAILOVER_IDLE_TIMEOUT), for a
    /// replicated service where the caller can fail over to another address.
    pub fn with_fast_failover(mut self) -> Self {
        self.config
            .transport_config(Arc::new(settings::connecting_with_failover()));
        self
    }

    /// Races connections to `addresses` and returns the first that succeeds. Attempts start 250 ms
    /// apart, or immediately after a failure, and each times out after `limit`. Must be called
    /// inside a tokio runtime. Cancel-safe.
    ///
    /// # Errors
    /// Returns the error of every attempt if all of them fail.
    pub async fn connect_first(
        &self,
        limit: Duration,
        addresses: &[SocketAddr],
        expected: Role,
    ) -> Result<Connection, Vec<TransportError>> {
        let mut waiting = addresses.iter().copied();
        // Dropping this future aborts all pending attempts.
        let mut attempts = JoinSet::new();
        let mut failures = Vec::new();
        loop {
            if let Some(address) = waiting.next() {
                let connector = self.clone();
                attempts.spawn(
                    async move { connector.connect_timeout(limit, address, expected).await },
                );
            } else if attempts.is_empty() {
                return Err(failures);
            }
            let head_start = async {
                match waiting.len() {
                    0 => std::future::pending().await,
                    _ => tokio::time::sleep(CONNECT_STAGGER).await,
                }
            };
            tokio::select! {
                biased;
                Some(Ok(outcome)) = attempts.join_next() => match outcome {
                    Ok(connection) => return Ok(connection),
                    Err(failure) => failures.push(failure),
                },
                () = head_start => {}
            }
        }
    }

    async fn connect_unbounded(&self, target: Target) -> Result<Connection, TransportError> {
        let local = local_address(target.address);
        let config = EndpointConfig::default();
        let endpoint = settings::socket(local).and_then(|socket| {
            quinn::Endpoint::new(config, None, socket, Arc::new(quinn::TokioRuntime))
        });
        let endpoint = endpoint.map_err(|source| TransportError::Bind {
            address: local,
            source,
        })?;
        let inner = endpoint
            .connect_with(
                self.config.clone(),
                target.address,
                &cluster_name(target.cluster),
            )
            .map_err(|e| target.unreachable(e))?
            .await
            .map_err(|e| target.failed(e))?;
        let connection = Connection::new(inner, Some(endpoint))?;
        let got = connection.peer().role;
        if got != target.expected {
            connection.close_with(
                CloseCode::WrongRole,
                &format!("expected a {}, found a {got}", target.expected),
            );
            return Err(TransportError::WrongRole {
                address: target.address,
                expected: target.expected,
                got,
            });
        }
        // In TLS 1.3, the client's handshake completes before the server has verified the client
        // certificate.
        wait_for_greeting(connection.inner())
            .await
            .map_err(|e| target.failed(e))?;
        Ok(connection)
    }
}

/// Waits for the server's greeting, which confirms that it accepted our certificate.
async fn wait_for_greeting(connection: &quinn::Connection) -> Result<(), ConnectionError> {
    // The stream's existence is the signal; its single byte only makes it visible.
    connection.accept_uni().await.map(drop)
}

/// The target of a connection attempt, for error messages.
#[derive(Debug, Clone, Copy)]
struct Target {
    address: SocketAddr,
    expected: Role,
    cluster: ClusterId,
}

impl Target {
    fn unreachable(self, reason: impl ToString) -> TransportError {
        let Self {
            address, expected, ..
        } = self;
        TransportError::Unreachable {
            address,
            expected,
            reason: reason.to_string(),
        }
    }

    fn failed(self, error: ConnectionError) -> TransportError {
        let Self {
            address,
            expected,
            cluster,
        } = self;
        match error {
            ConnectionError::TransportError(e) => match alert::from_error_code(e.code) {
                Some(alert::UNKNOWN_CA | alert::DECRYPT_ERROR | alert::NO_APPLICATION_PROTOCOL) => {
                    TransportError::ForeignServer {
                        address,
                        expected,
                        cluster,
                    }
                }
                Some(alert::CERTIFICATE_EXPIRED) => TransportError::Expired {
                    address,
                    whose: "the peer's",
                },
                Some(_) => TransportError::Refused {
                    address,
                    reason: e.to_string(),
                },
                None => self.unreachable(e),
            },
            ConnectionError::ConnectionClosed(close) => {
                match alert::from_error_code(close.error_code) {
                    Some(
                        alert::UNKNOWN_CA | alert::DECRYPT_ERROR | alert::NO_APPLICATION_PROTOCOL,
                    ) => TransportError::OtherCluster {
                        address,
                        expected,
                        cluster,
                    },
                    Some(alert::CERTIFICATE_EXPIRED) => TransportError::Expired {
                        address,
                        whose: "this process's",
                    },
                    Some(_) => TransportError::Refused {
                        address,
                        reason: close.to_string(),
                    },
                    None => self.unreachable(close),
                }
            }
            ConnectionError::ApplicationClosed(close) => {
                self.unreachable(String::from_utf8_lossy(&close.reason))
            }
            other => self.unreachable(other),
        }
    }
}

/// Returns the local address to bind. A loopback target gets a loopback socket, which other hosts
/// cannot reach.
fn local_address(remote: SocketAddr) -> SocketAddr {
    let ip = match remote.ip() {
        IpAddr::V4(ip) if ip.is_loopback() => IpAddr::V4(Ipv4Addr::LOCALHOST),
        IpAddr::V4(_) => IpAddr::V4(Ipv4Addr::UNSPECIFIED),
        IpAddr::V6(ip) if ip.is_loopback() => IpAddr::V6(Ipv6Addr::LOCALHOST),
        IpAddr::V6(_) => IpAddr::V6(Ipv6Addr::UNSPECIFIED),
    };
    SocketAddr::new(ip, 0)
}
