//! Peer identities, as encoded in certificates.

use super::error::IdentityError;
use super::identity::IdentityPart;
use crate::join::from_hexadecimal;
use crate::{ClusterId, Role};
use rustls::pki_types::CertificateDer;
use std::fmt;
use std::net::SocketAddr;

/// Top-level label of every DNS name in our certificates.
const DOMAIN: &str = "evoring";

/// The subject of a certificate.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Peer {
    /// Role that determines the peer's permissions.
    pub role: Role,
    /// Name of the peer, unique within its role and cluster.
    pub name: String,
    /// Cluster that the peer belongs to.
    pub cluster: ClusterId,
}

impl fmt::Display for Peer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} {}", self.role, self.name)
    }
}

impl Peer {
    /// Creates a peer after checking that `name` is a DNS label.
    pub(super) fn new(role: Role, name: &str, cluster: ClusterId) -> Result<Self, IdentityError> {
        let allowed = |b: u8| b.is_ascii_lowercase() || b.is_ascii_digit() || b == b'-';
        let valid = (1..=63).contains(&name.len())
            && name.bytes().all(allowed)
            && !name.starts_with('-')
            && !name.ends_with('-');
        if valid {
            Ok(Self {
                role,
                name: name.to_owned(),
                cluster,
            })
        } else {
            Err(IdentityError::InvalidName(name.chars().take(80).collect()))
        }
    }

    /// Returns the placeholder for a peer without a certificate.
    pub(super) fn unauthenticated(cluster: ClusterId) -> Self {
        Self {
            role: Role::Unauthenticated,
            name: "without-a-name".to_owned(),
            cluster,
        }
    }

    /// Returns the DNS name that encodes this peer in a certificate.
    pub(super) fn dns_name(&self) -> String {
        format!("{}.{}.{}", self.role, self.name, cluster_name(self.cluster))
    }

    /// Parses the peer from a certificate. The result is only trustworthy if the chain was
    /// verified.
    pub(super) fn from_certificate(
        certificate: &CertificateDer<'_>,
    ) -> Result<Self, IdentityError> {
        let malformed = |reason: &dyn fmt::Display| IdentityPart::Certificate.malformed(reason);
        let parsed = webpki::EndEntityCert::try_from(certificate).map_err(|e| malformed(&e))?;
        let mut peers = parsed.valid_dns_names().filter_map(Self::from_dns_name);
        match (peers.next(), peers.next()) {
            (Some(peer), None) => Ok(peer),
            (None, _) => Err(malformed(&"no name of the form ROLE.NAME.CLUSTER.evoring")),
            (Some(_), Some(_)) => Err(malformed(&"it names more than one role")),
        }
    }

    fn from_dns_name(name: &str) -> Option<Self> {
        let mut labels = name.split('.');
        let (role, name, cluster) = (labels.next()?, labels.next()?, labels.next()?);
        if labels.next() != Some(DOMAIN) || labels.next().is_some() {
            return None;
        }
        let role = Role::from_name(role)?;
        Self::new(role, name, ClusterId(from_hexadecimal(cluster)?)).ok()
    }
}

/// Returns the DNS name shared by all certificates of a cluster. All their other names are
/// subdomains of it.
pub(super) fn cluster_name(cluster: ClusterId) -> String {
    format!("{cluster}.{DOMAIN}")
}

/// The remote end of a connection.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Remote {
    /// Verified identity of the peer.
    pub peer: Peer,
    /// Address of the peer when the connection was established.
    pub address: SocketAddr,
}

impl fmt::Display for Remote {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} at {}", self.peer, self.address)
    }
}
