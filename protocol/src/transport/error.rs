//! Errors of TLS identities (certificates and keys) and of connections.

use super::{IdentityPart, Remote, Role};
use crate::ClusterId;
use crate::codec::CodecError;
use std::io;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

/// An error from issuing, storing, loading or using a TLS certificate and its key.
#[derive(Debug, thiserror::Error)]
pub enum IdentityError {
    /// The name is not valid in a certificate.
    #[error(
        "name {0:?}: expected 1 to 63 characters of a-z, 0-9 and '-', neither beginning nor ending with '-'"
    )]
    InvalidName(String),
    /// A key or certificate could not be generated.
    #[error("cannot issue a certificate for {subject}: {source}")]
    Issue {
        /// Subject of the certificate.
        subject: String,
        /// Underlying `rcgen` error.
        source: rcgen::Error,
    },
    /// The system time cannot be represented in a certificate.
    #[error("cannot issue a certificate: the system clock is out of range")]
    ClockOutOfRange,
    /// An identity file cannot be read.
    #[error("cannot read {path}: {source}; expected an identity file issued by the cluster")]
    Read {
        /// Path of the file.
        path: PathBuf,
        /// Underlying I/O error.
        source: io::Error,
    },
    /// An identity file cannot be written.
    #[error("cannot write {path}: {source}")]
    Write {
        /// Path of the file.
        path: PathBuf,
        /// Underlying I/O error.
        source: io::Error,
    },
    /// An identity file is too large to be a certificate or key.
    #[error("{path}: identity file exceeds {limit} bytes; restore the identity")]
    TooLarge {
        /// Path of the file.
        path: PathBuf,
        /// Maximum file size, in bytes.
        limit: u64,
    },
    /// A certificate or key is invalid.
    #[error("invalid {part}: {reason}; restore it or have the cluster issue a new identity")]
    Malformed {
        /// Invalid component: the certificate, the private key or the CA certificate.
        part: IdentityPart,
        /// Description of what is wrong with the certificate or key.
        reason: String,
    },
    /// The identity files were read, but their contents are invalid.
    #[error("the identity in {directory} cannot be used: {source}", directory = directory.display())]
    Load {
        /// Directory that holds the certificate and key files.
        directory: PathBuf,
        /// Underlying error.
        source: Box<IdentityError>,
    },
    /// The identity's role is not allowed to accept connections.
    #[error(
        "the identity of {role} {name} cannot listen: only coordinators and workers accept connections"
    )]
    CannotListen {
        /// The role in the certificate.
        role: Role,
        /// The name in the certificate.
        name: String,
    },
}

/// An error from establishing or using a connection.
#[derive(Debug, thiserror::Error)]
pub enum TransportError {
    /// Another process is bound to the address.
    #[error(
        "UDP port {} of {} is already in use: stop the process that holds it, choose another port, or use 0 for a free one",
        address.port(),
        address.ip()
    )]
    AddressInUse {
        /// Address that could not be bound.
        address: SocketAddr,
    },
    /// A UDP socket cannot be bound to the address.
    #[error("cannot bind UDP address {address}: {source}; choose an address of this machine")]
    Bind {
        /// Local address that could not be bound.
        address: SocketAddr,
        /// Underlying I/O error.
        source: io::Error,
    },
    /// This process's own TLS certificate or key cannot be used.
    #[error(transparent)]
    Identity(#[from] IdentityError),
    /// The connection attempt timed out.
    #[error(
        "{address} did not respond within {:.1} s: check that the {expected} is running there and reachable over UDP",
        waited.as_secs_f64()
    )]
    ConnectTimeout {
        /// Address of the connection attempt.
        address: SocketAddr,
        /// Role that the peer was expected to have.
        expected: Role,
        /// Time spent waiting for the connection before giving up.
        waited: Duration,
    },
    /// The connection attempt failed with a network error.
    #[error("cannot connect to the {expected} at {address}: {reason}")]
    Unreachable {
        /// Address of the connection attempt.
        address: SocketAddr,
        /// Role that the peer was expected to have.
        expected: Role,
        /// Description of the failure.
        reason: String,
    },
    /// The server rejected our certificate because another cluster issued it.
    #[error(
        "the {expected} at {address} refused this certificate: it belongs to another cluster ({cluster}); use an identity issued by the cluster that runs there"
    )]
    OtherCluster {
        /// Address of the server.
        address: SocketAddr,
        /// Role that the server was expected to have.
        expected: Role,
        /// ID of the cluster that issued our certificate.
        cluster: ClusterId,
    },
    /// We rejected the server's certificate because another cluster issued it.
    #[error(
        "the process at {address} belongs to another cluster: its certificate was not issued by cluster {cluster}; use an identity issued by the cluster that runs there, or the address of this cluster's {expected}"
    )]
    ForeignServer {
        /// Address of the server.
        address: SocketAddr,
        /// Role that the server was expected to have.
        expected: Role,
        /// ID of the cluster that issued our certificate.
        cluster: ClusterId,
    },
    /// A client connected with a certificate of another cluster.
    #[error(
        "refused {address}: its certificate belongs to another cluster, this one is {cluster}; it must use an identity issued by this cluster"
    )]
    ForeignClient {
        /// Address of the client.
        address: SocketAddr,
        /// ID of our cluster.
        cluster: ClusterId,
    },
    /// A client connected without a certificate.
    #[error(
        "refused {address}: it presented no certificate; it must use an identity issued by this cluster"
    )]
    NoCertificate {
        /// Address of the client.
        address: SocketAddr,
    },
    /// One side's certificate has expired or is not yet valid.
    #[error(
        "{whose} certificate has expired or is not valid yet (connection with {address}): check the clocks of both machines, or have the cluster issue a new identity"
    )]
    Expired {
        /// Address of the peer.
        address: SocketAddr,
        /// Owner of the certificate: "this process's" or "the peer's".
        whose: &'static str,
    },
    /// The server belongs to our cluster but has an unexpected role.
    #[error("the process at {address} is a {got}: expected a {expected}; check the address")]
    WrongRole {
        /// Address of the server.
        address: SocketAddr,
        /// Role that the server was expected to have.
        expected: Role,
        /// Role in the server's certificate.
        got: Role,
    },
    /// The TLS handshake failed for a reason that no other variant covers.
    #[error("handshake with {address} failed: {reason}")]
    Refused {
        /// Address of the peer.
        address: SocketAddr,
        /// Description of the failure.
        reason: String,
    },
    /// The peer closed the connection deliberately.
    #[error("{remote} closed the connection: {reason}")]
    Closed {
        /// Identity and address of the peer.
        remote: Arc<Remote>,
        /// Reason that the peer gave for closing the connection.
        reason: String,
    },
    /// This side closed the connection.
    #[error("the connection with {remote} was closed locally")]
    ClosedLocally {
        /// Identity and address of the peer.
        remote: Arc<Remote>,
    },
    /// The connection was lost.
    #[error("lost the connection with {remote}: {reason}")]
    Lost {
        /// Identity and address of the peer.
        remote: Arc<Remote>,
        /// Description of the failure.
        reason: String,
    },
    /// The stream finished in the middle of a frame.
    #[error("truncated frame from {remote}: expected {expected} bytes, got {got}")]
    Truncated {
        /// Identity and address of the peer.
        remote: Arc<Remote>,
        /// Expected size of the truncated frame header or body, in bytes.
        expected: usize,
        /// Number of bytes received before the stream ended.
        got: usize,
    },
    /// The peer stopped reading this stream or reset it.
    #[error("{remote} aborted the stream")]
    StreamAborted {
        /// Identity and address of the peer.
        remote: Arc<Remote>,
    },
    /// A frame could not be encoded or decoded.
    #[error("{remote}: {source}")]
    Codec {
        /// Identity and address of the peer.
        remote: Arc<Remote>,
        /// Underlying codec error.
        source: CodecError,
    },
}

impl TransportError {
    /// Returns whether reconnecting with the same configuration may succeed.
    pub fn can_retry(&self) -> bool {
        matches!(
            self,
            Self::ConnectTimeout { .. }
                | Self::Unreachable { .. }
                | Self::Closed { .. }
                | Self::Lost { .. }
                | Self::StreamAborted { .. }
        )
    }
}
