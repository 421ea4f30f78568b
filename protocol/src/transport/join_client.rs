//! Client side of joining a cluster with a token, and of certificate renewal.

use super::connection::Connection;
use super::connector::Connector;
use super::error::{IdentityError, TransportError};
use super::identity::{CERTIFICATE_FILE, Identity, IdentityPart};
use super::peer::Peer;
use super::settings::CONNECT_TIMEOUT;
use super::transfer::TransferError;
use crate::client::{ClientReply, ClientRequest};
use crate::join::{CERTIFICATE_LIFETIME, Certificate, JoinReply, JoinRequest, Secret, Token};
use crate::{ClusterId, ErrorCode, RemoteError, Role};
use rcgen::{KeyPair, PKCS_ECDSA_P256_SHA256};
use std::fmt;
use std::net::SocketAddr;
use std::path::Path;

/// A private key that has no certificate yet.
struct PendingKey(KeyPair);

impl fmt::Debug for PendingKey {
    /// Formats only the type name, to keep the private key out of logs.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("PendingKey")
    }
}

impl PendingKey {
    fn new() -> Result<Self, IdentityError> {
        let key = KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256);
        key.map(Self).map_err(|source| IdentityError::Issue {
            subject: "this process".to_owned(),
            source,
        })
    }

    fn from_identity(identity: &Identity) -> Result<Self, IdentityError> {
        let key = KeyPair::from_pem(identity.key_pem());
        key.map(Self).map_err(|e| IdentityPart::Key.malformed(e))
    }

    fn public_key(&self) -> Vec<u8> {
        self.0.public_key_raw().to_vec()
    }

    fn with_certificate(&self, certificate: Certificate) -> Result<Identity, IdentityError> {
        let Certificate { own, authority } = certificate;
        Identity::from_pem(own, self.0.serialize_pem(), authority)
    }
}

/// Client that exchanges a join token for a certificate.
#[derive(Debug)]
pub struct JoinClient {
    connector: Connector,
    cluster: ClusterId,
    secret: Secret,
    key: PendingKey,
}

impl JoinClient {
    /// Creates a client with a new private key. Performs no network I/O.
    ///
    /// # Errors
    /// Returns an error if the system's random number generator fails.
    pub fn new(token: &Token) -> Result<Self, IdentityError> {
        Ok(Self {
            connector: Connector::unauthenticated(token)?,
            cluster: token.cluster,
            secret: token.secret,
            key: PendingKey::new()?,
        })
    }

    /// Sends a join request to the first coordinator that accepts a connection. Retrying with the
    /// same name does not consume another use of the token. Must be called inside a tokio runtime.
    ///
    /// # Errors
    /// Returns the error of every address if all of them fail.
    pub async fn join(
        &self,
        addresses: &[SocketAddr],
        role: Role,
        name: &str,
    ) -> Result<JoinReply, Vec<TransportError>> {
        let connecting =
            self.connector
                .connect_first(CONNECT_TIMEOUT, addresses, Role::Coordinator);
        let connection = connecting.await?;
        let request = JoinRequest {
            secret: self.secret,
            role,
            name: name.to_owned(),
            public_key: self.key.public_key(),
        };
        let exchange = async {
            let (mut sender, mut receiver) = connection.open().await?;
            sender.send(&request).await?;
            sender.finish();
            match receiver.receive().await? {
                Some(reply) => Ok(reply),
                None => Err(connection.closed().await),
            }
        };
        let reply = exchange.await.map_err(|error| vec![error])?;
        connection.close_and_wait("done").await;
        Ok(reply)
    }

    /// Combines the issued certificate with this client's key into an identity.
    ///
    /// # Errors
    /// Returns an error if the certificate does not match the key, cluster, role or name.
    pub fn identity(
        &self,
        certificate: Certificate,
        role: Role,
        name: &str,
    ) -> Result<Identity, IdentityError> {
        let identity = self.key.with_certificate(certificate)?;
        let expected = Peer::new(role, name, self.cluster)?;
        if *identity.peer() != expected {
            let got = identity.peer();
            let reason = format!("issued to {got}, expected {expected}");
            return Err(IdentityPart::Certificate.malformed(reason));
        }
        Ok(identity)
    }
}

/// Returns whether the certificate in `folder` has passed half of its lifetime.
///
/// # Errors
/// Returns an error if the certificate file is missing.
pub fn is_renewal_due(folder: &Path) -> std::io::Result<bool> {
    let made = std::fs::metadata(folder.join(CERTIFICATE_FILE))?.modified()?;
    Ok(made.elapsed().unwrap_or_default() >= CERTIFICATE_LIFETIME / 2)
}

/// Requests a new certificate for the existing key from the connected coordinator and saves it in
/// `folder`. Concurrent renewals are safe.
///
/// # Errors
/// Returns an error if the coordinator refuses or the file cannot be written. The old certificate
/// then remains valid.
pub async fn renew(connection: &Connection, folder: &Path) -> Result<Identity, TransferError> {
    let transport = |error: IdentityError| TransportError::from(error);
    let old = Identity::load(folder).map_err(transport)?;
    let key = PendingKey::from_identity(&old).map_err(transport)?;
    let (mut sender, mut receiver) = connection.open().await?;
    let public_key = key.public_key();
    sender.send(&ClientRequest::Renew { public_key }).await?;
    sender.finish();
    let certificate = match receiver.receive().await? {
        Some(ClientReply::Certificate(certificate)) => certificate,
        Some(ClientReply::Error(error)) => return Err(TransferError::Refused(error)),
        _ => {
            let message = "the coordinator did not return a certificate";
            let error = RemoteError::new(ErrorCode::Internal, message);
            return Err(TransferError::Refused(error));
        }
    };
    let identity = key.with_certificate(certificate).map_err(transport)?;
    identity.save_certificate(folder).map_err(transport)?;
    Ok(identity)
}
