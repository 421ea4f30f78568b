//! The cluster's certificate authority (CA). Its key controls cluster membership.

use super::error::IdentityError;
use super::identity::{Identity, IdentityPart, KEY_FILE, key_digest, read_file, write_file};
use super::peer::{Peer, cluster_name};
use crate::join::{CERTIFICATE_LIFETIME, Certificate};
use crate::limits::PUBLIC_KEY_BYTES;
use crate::{ClusterId, Role};
use rcgen::{
    BasicConstraints, CertificateParams, CertifiedIssuer, DistinguishedName, DnType,
    ExtendedKeyUsagePurpose, GeneralSubtree, IsCa, KeyPair, KeyUsagePurpose, NameConstraints,
    PKCS_ECDSA_P256_SHA256, PublicKeyData, SanType, SerialNumber, SignatureAlgorithm,
};
use std::fmt;
use std::io::ErrorKind;
use std::path::Path;
use std::time::{Duration, SystemTime};
use time::OffsetDateTime;

/// Validity period of CA and coordinator certificates, used instead of [`CERTIFICATE_LIFETIME`]. Coordinators
/// hold the CA key, so they could issue themselves any certificate anyway.
pub const AUTHORITY_LIFETIME: Duration = Duration::from_secs(10 * 365 * 24 * 60 * 60);

/// Certificates are backdated by this much to tolerate clock skew. A machine that mistakes local
/// time for UTC is off by up to 14 hours.
pub const BACKDATING: Duration = Duration::from_secs(24 * 60 * 60);

/// A cluster's certificate authority with its private key.
pub struct Authority {
    cluster: ClusterId,
    issuer: CertifiedIssuer<'static, KeyPair>,
    not_after: OffsetDateTime,
}

impl fmt::Debug for Authority {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Authority")
            .field("cluster", &self.cluster)
            .finish_non_exhaustive()
    }
}

impl Authority {
    /// Creates a CA for `cluster` with a new key, valid for [`AUTHORITY_LIFETIME`] from `now`. The
    /// key is not saved, so no more certificates can be issued once the CA is dropped.
    pub fn create(cluster: ClusterId, now: SystemTime) -> Result<Self, IdentityError> {
        let key = KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256).map_err(failed(cluster))?;
        Self::with_key(cluster, key, now)
    }

    /// Loads the CA key from `directory`, generating one if there is none, and creates a new CA
    /// certificate for it. A CA is identified by name and key, so peers that trust an earlier CA
    /// certificate also trust newly issued certificates.
    pub fn load_or_create(
        directory: &Path,
        cluster: ClusterId,
        now: SystemTime,
    ) -> Result<Self, IdentityError> {
        let key = match read_file(directory, KEY_FILE) {
            Ok(pem) => {
                let key = KeyPair::from_pem(&pem).map_err(failed(cluster));
                key.map_err(|source| IdentityError::Load {
                    directory: directory.to_owned(),
                    source: Box::new(source),
                })?
            }
            Err(IdentityError::Read { source, .. }) if source.kind() == ErrorKind::NotFound => {
                let key =
                    KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256).map_err(failed(cluster))?;
                write_file(directory, KEY_FILE, &key.serialize_pem(), 0o600)?;
                key
            }
            Err(error) => return Err(error),
        };
        Self::with_key(cluster, key, now)
    }

    fn with_key(cluster: ClusterId, key: KeyPair, now: SystemTime) -> Result<Self, IdentityError> {
        let (not_before, not_after) = validity(now, AUTHORITY_LIFETIME)?;
        let mut parameters = parameters(
            &format!("Evoring authority {cluster}"),
            &key,
            not_before,
            not_after,
        );
        parameters.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
        parameters.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
        // Restrict a stolen key to names in this cluster.
        parameters.name_constraints = Some(NameConstraints {
            permitted_subtrees: vec![GeneralSubtree::DnsName(cluster_name(cluster))],
            excluded_subtrees: Vec::new(),
        });
        let issuer = CertifiedIssuer::self_signed(parameters, key).map_err(failed(cluster))?;
        Ok(Self {
            cluster,
            issuer,
            not_after,
        })
    }

    /// Returns the CA's private key as PEM, to share with another coordinator.
    pub fn key_pem(&self) -> String {
        self.issuer.key().serialize_pem()
    }

    /// Returns whether `identity` has this CA's key as its trust anchor.
    pub fn is_issuer_of(&self, identity: &Identity) -> bool {
        let own = key_digest(self.issuer.der()).ok();
        own.is_some() && own == identity.authority_digest().ok()
    }

    /// Saves a CA key in `directory`, where [`Authority::load_or_create`] loads it.
    ///
    /// # Errors
    /// Returns an error if the file cannot be written.
    pub fn save_key(directory: &Path, key_pem: &str) -> Result<(), IdentityError> {
        write_file(directory, KEY_FILE, key_pem, 0o600)
    }

    /// Issues an identity with a new key. It is valid from `now` for [`CERTIFICATE_LIFETIME`]
    /// ([`AUTHORITY_LIFETIME`] for coordinators and operators), but never beyond the CA's own
    /// expiry.
    ///
    /// # Errors
    /// Returns [`IdentityError::InvalidName`] unless `name` is 1 to 63 characters of `a-z`, `0-9`
    /// and `-`, neither beginning nor ending with `-`.
    pub fn issue(
        &self,
        role: Role,
        name: &str,
        now: SystemTime,
    ) -> Result<Identity, IdentityError> {
        self.issue_to(&Peer::new(role, name, self.cluster)?, now)
    }

    /// Issues a key and certificate for `peer` without validating its name or cluster.
    pub(super) fn issue_to(&self, peer: &Peer, now: SystemTime) -> Result<Identity, IdentityError> {
        let key = KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256).map_err(|source| {
            let subject = peer.to_string();
            IdentityError::Issue { subject, source }
        })?;
        let Certificate { own, authority } = self.sign(peer, &key, now)?;
        Identity::from_pem(own, key.serialize_pem(), authority)
    }

    /// Issues a certificate for a caller-generated public key (an uncompressed P-256 point).
    /// Possession of the private key is proved later, in the TLS handshake.
    ///
    /// # Errors
    /// Returns the errors of [`Authority::issue`], or [`IdentityError::Malformed`] if `public_key`
    /// is not such a point.
    pub fn certify(
        &self,
        role: Role,
        name: &str,
        public_key: &[u8],
        now: SystemTime,
    ) -> Result<Certificate, IdentityError> {
        if public_key.len() != PUBLIC_KEY_BYTES || public_key[0] != UNCOMPRESSED {
            let bytes = public_key.len();
            let reason = format!("a public key of {bytes} bytes, expected {PUBLIC_KEY_BYTES}");
            return Err(IdentityPart::Key.malformed(reason));
        }
        let peer = Peer::new(role, name, self.cluster)?;
        self.sign(&peer, &PublicKey(public_key), now)
    }

    fn sign(
        &self,
        peer: &Peer,
        key: &impl PublicKeyData,
        now: SystemTime,
    ) -> Result<Certificate, IdentityError> {
        let failed = |source| IdentityError::Issue {
            subject: peer.to_string(),
            source,
        };
        let lifetime = match peer.role {
            Role::Coordinator | Role::Operator => AUTHORITY_LIFETIME,
            _ => CERTIFICATE_LIFETIME,
        };
        let (not_before, not_after) = validity(now, lifetime)?;
        let mut parameters = parameters(
            &peer.to_string(),
            key,
            not_before,
            not_after.min(self.not_after),
        );
        parameters.is_ca = IsCa::ExplicitNoCa;
        parameters.key_usages = vec![KeyUsagePurpose::DigitalSignature];
        parameters.extended_key_usages = vec![ExtendedKeyUsagePurpose::ClientAuth];
        if peer.role.can_listen() {
            parameters
                .extended_key_usages
                .push(ExtendedKeyUsagePurpose::ServerAuth);
        }
        for name in [peer.dns_name(), cluster_name(peer.cluster)] {
            let name = name.try_into().map_err(failed)?;
            parameters.subject_alt_names.push(SanType::DnsName(name));
        }
        let certificate = parameters.signed_by(key, &self.issuer).map_err(failed)?;
        Ok(Certificate {
            own: certificate.pem(),
            authority: self.issuer.pem(),
        })
    }
}

/// First byte of an uncompressed elliptic-curve point.
const UNCOMPRESSED: u8 = 4;

/// A public key without its private key.
struct PublicKey<'a>(&'a [u8]);

impl PublicKeyData for PublicKey<'_> {
    fn der_bytes(&self) -> &[u8] {
        self.0
    }

    fn algorithm(&self) -> &'static SignatureAlgorithm {
        &PKCS_ECDSA_P256_SHA256
    }
}

fn failed(cluster: ClusterId) -> impl Fn(rcgen::Error) -> IdentityError {
    move |source| IdentityError::Issue {
        subject: format!("the authority of cluster {cluster}"),
        source,
    }
}

fn validity(
    now: SystemTime,
    lifetime: Duration,
) -> Result<(OffsetDateTime, OffsetDateTime), IdentityError> {
    let since_1970 = now
        .duration_since(SystemTime::UNIX_EPOCH)
        .map_err(|_| IdentityError::ClockOutOfRange)?;
    let at = |moment: Duration| {
        i64::try_from(moment.as_secs())
            .ok()
            .and_then(|seconds| OffsetDateTime::from_unix_timestamp(seconds).ok())
            .ok_or(IdentityError::ClockOutOfRange)
    };
    Ok((
        at(since_1970.saturating_sub(BACKDATING))?,
        at(since_1970.saturating_add(lifetime))?,
    ))
}

/// Builds certificate parameters. Every field is set here or by the caller, because `rcgen`'s
/// defaults are valid from 1975 to 4096.
fn parameters(
    common_name: &str,
    key: &impl PublicKeyData,
    not_before: OffsetDateTime,
    not_after: OffsetDateTime,
) -> CertificateParams {
    let mut distinguished_name = DistinguishedName::new();
    distinguished_name.push(DnType::CommonName, common_name);
    let mut parameters = CertificateParams::default();
    parameters.not_before = not_before;
    parameters.not_after = not_after;
    parameters.distinguished_name = distinguished_name;
    parameters.serial_number = Some(serial_number(key));
    parameters.use_authority_key_identifier_extension = true;
    parameters
}

/// Derives a positive serial number from the first 16 bytes of the public key's digest. Renewal
/// keeps the same serial number.
fn serial_number(key: &impl PublicKeyData) -> SerialNumber {
    let mut bytes = crate::Digest::of(key.der_bytes()).0;
    bytes[0] = bytes[0] & 0x7f | 0x40;
    SerialNumber::from_slice(&bytes[..16])
}
