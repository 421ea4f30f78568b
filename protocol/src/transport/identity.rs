//! The TLS identity of a process, and its storage on disk.

use super::error::IdentityError;
use super::peer::Peer;
use super::tls;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use std::fmt;
use std::fs;
use std::io::{self, Read, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;

/// File name of the certificate.
pub const CERTIFICATE_FILE: &str = "certificate.pem";
/// File name of the private key, which only its owner can read.
pub const KEY_FILE: &str = "key.pem";
/// File name of the CA certificate.
pub const AUTHORITY_FILE: &str = "authority.pem";

/// Maximum size of an identity file. Real ones are under 1,000 bytes.
const FILE_BYTES: u64 = 64 << 10;

/// A certificate, its private key, and the CA certificate used to verify peers.
#[derive(Clone)]
pub struct Identity {
    peer: Peer,
    pub(super) certificate_pem: String,
    pub(super) key_pem: String,
    pub(super) authority_pem: String,
}

impl fmt::Debug for Identity {
    /// Formats the identity without its private key.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Identity")
            .field("peer", &self.peer)
            .finish_non_exhaustive()
    }
}

impl Identity {
    /// Creates an identity from PEM strings. Checks that all three parse, that the key matches the
    /// certificate, and that the certificate names a role.
    pub fn from_pem(
        certificate_pem: String,
        key_pem: String,
        authority_pem: String,
    ) -> Result<Self, IdentityError> {
        let certificate = CertificateDer::from_pem_slice(certificate_pem.as_bytes())
            .map_err(|e| IdentityPart::Certificate.malformed(e))?;
        let identity = Self {
            peer: Peer::from_certificate(&certificate)?,
            certificate_pem,
            key_pem,
            authority_pem,
        };
        tls::connecting(&identity)?;
        Ok(identity)
    }

    /// Returns the role, name and cluster in the certificate.
    pub fn peer(&self) -> &Peer {
        &self.peer
    }

    /// Writes the three PEM files to `directory`, creating it if needed. Each file is replaced
    /// atomically, and the key is never readable by other users.
    pub fn save(&self, directory: &Path) -> Result<(), IdentityError> {
        write_file(directory, AUTHORITY_FILE, &self.authority_pem, 0o644)?;
        write_file(directory, KEY_FILE, &self.key_pem, 0o600)?;
        self.save_certificate(directory)
    }

    /// Writes only the certificate file to `directory`, keeping the existing key file.
    pub(super) fn save_certificate(&self, directory: &Path) -> Result<(), IdentityError> {
        write_file(directory, CERTIFICATE_FILE, &self.certificate_pem, 0o644)
    }

    pub(super) fn key_pem(&self) -> &str {
        &self.key_pem
    }

    /// Loads an identity written by [`Identity::save`].
    pub fn load(directory: &Path) -> Result<Self, IdentityError> {
        Self::from_pem(
            read_file(directory, CERTIFICATE_FILE)?,
            read_file(directory, KEY_FILE)?,
            read_file(directory, AUTHORITY_FILE)?,
        )
        .map_err(|source| IdentityError::Load {
            directory: directory.to_owned(),
            source: Box::new(source),
        })
    }

    /// Returns the first 16 bytes of the digest of the CA's public key, as used in join tokens.
    ///
    /// # Errors
    /// Returns an error if the CA certificate is invalid.
    pub fn authority_digest(&self) -> Result<[u8; 16], IdentityError> {
        key_digest(&self.authority()?).map_err(|e| IdentityPart::Authority.malformed(e))
    }

    /// Returns the certificate chain. It includes the CA certificate, because a joining process
    /// only knows the digest of the CA key.
    pub(super) fn chain(&self) -> Result<Vec<CertificateDer<'static>>, IdentityError> {
        let certificate = CertificateDer::from_pem_slice(self.certificate_pem.as_bytes());
        Ok(vec![
            certificate.map_err(|e| IdentityPart::Certificate.malformed(e))?,
            self.authority()?,
        ])
    }

    pub(super) fn key(&self) -> Result<PrivateKeyDer<'static>, IdentityError> {
        PrivateKeyDer::from_pem_slice(self.key_pem.as_bytes())
            .map_err(|e| IdentityPart::Key.malformed(e))
    }

    pub(super) fn authority(&self) -> Result<CertificateDer<'static>, IdentityError> {
        CertificateDer::from_pem_slice(self.authority_pem.as_bytes())
            .map_err(|e| IdentityPart::Authority.malformed(e))
    }
}

/// Returns the first 16 bytes of the digest of a certificate's public key.
pub(super) fn key_digest(certificate: &CertificateDer<'_>) -> Result<[u8; 16], webpki::Error> {
    let anchor = webpki::anchor_from_trusted_cert(certificate)?;
    let digest = crate::Digest::of(&anchor.subject_public_key_info);
    let mut beginning = [0; 16];
    beginning.copy_from_slice(&digest.0[..16]);
    Ok(beginning)
}

/// One of the three PEM components of an identity.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum IdentityPart {
    /// The certificate, stored in [`CERTIFICATE_FILE`].
    Certificate,
    /// The private key, stored in [`KEY_FILE`].
    Key,
    /// The CA certificate, stored in [`AUTHORITY_FILE`].
    Authority,
}

impl IdentityPart {
    pub(super) fn malformed(self, reason: impl fmt::Display) -> IdentityError {
        let reason = reason.to_string();
        IdentityError::Malformed { part: self, reason }
    }
}

impl fmt::Display for IdentityPart {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Certificate => write!(f, "certificate ({CERTIFICATE_FILE})"),
            Self::Key => write!(f, "private key ({KEY_FILE})"),
            Self::Authority => write!(f, "CA certificate ({AUTHORITY_FILE})"),
        }
    }
}

pub(super) fn read_file(directory: &Path, name: &str) -> Result<String, IdentityError> {
    let path = directory.join(name);
    let mut text = String::new();
    match fs::File::open(&path).and_then(|file| file.take(FILE_BYTES + 1).read_to_string(&mut text))
    {
        Ok(read) if read as u64 > FILE_BYTES => Err(IdentityError::TooLarge {
            path,
            limit: FILE_BYTES,
        }),
        Ok(_) => Ok(text),
        Err(source) => Err(IdentityError::Read { path, source }),
    }
}

/// Replaces a file atomically, creating `directory` if needed.
pub(super) fn write_file(
    directory: &Path,
    name: &str,
    text: &str,
    mode: u32,
) -> Result<(), IdentityError> {
    fs::create_dir_all(directory).map_err(|source| IdentityError::Write {
        path: directory.to_owned(),
        source,
    })?;
    let path = directory.join(name);
    let temporary = directory.join(format!(".{name}.new"));
    let write = || -> io::Result<()> {
        // A leftover from an earlier attempt could have different permissions.
        match fs::remove_file(&temporary) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
            _ => {}
        }
        let mut file = fs::OpenOptions::new()
            .write(true)
            .create_new(true)
            .mode(mode)
            .open(&temporary)?;
        file.write_all(text.as_bytes())?;
        file.sync_all()?;
        fs::rename(&temporary, &path)
    };
    write().map_err(|source| IdentityError::Write {
        path: path.clone(),
        source,
    })
}
