//! Mutual TLS 1.3 configuration, without session resumption or early data.
//!
//! Only coordinators accept clients without a certificate, under a separate ALPN name, so that they
//! can request one ([`super::JoinClient`]).

use super::error::IdentityError;
use super::identity::{Identity, IdentityPart, key_digest};
use super::settings::{self, TRANSPORT_VERSION};
use crate::join::{Token, from_hexadecimal};
use crate::{ClusterId, Role};
use quinn::EndpointConfig;
use quinn::crypto::rustls::{QuicClientConfig, QuicServerConfig};
use quinn_proto::HashedConnectionIdGenerator;
use ring::hmac::{self, HMAC_SHA256};
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::client::{Resumption, WebPkiServerVerifier};
use rustls::crypto::{CryptoProvider, verify_tls13_signature};
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::server::{NoServerSessionStorage, WebPkiClientVerifier};
use rustls::version::TLS13;
use rustls::{ClientConfig, DigitallySignedStruct, RootCertStore, ServerConfig, SignatureScheme};
use std::sync::Arc;

/// Prefix of the ALPN name for join connections.
const JOIN_ALPN_PREFIX: &str = "evoring-join/1/";

/// Builds the server config, which requires a client certificate from the same cluster.
pub(super) fn listening(identity: &Identity) -> Result<quinn::ServerConfig, IdentityError> {
    let provider = provider();
    let mut verifier =
        WebPkiClientVerifier::builder_with_provider(roots(identity)?, Arc::clone(&provider));
    let mut protocols = vec![protocol_name(identity.peer().cluster)];
    if identity.peer().role == Role::Coordinator {
        verifier = verifier.allow_unauthenticated();
        protocols.push(joining_protocol_name(identity.peer().cluster));
    }
    let verifier = verifier
        .build()
        .map_err(|e| IdentityPart::Authority.malformed(e))?;
    let mut tls = ServerConfig::builder_with_provider(provider)
        .with_protocol_versions(&[&TLS13])
        .map_err(|e| IdentityPart::Certificate.malformed(e))?
        .with_client_cert_verifier(verifier)
        .with_single_cert(identity.chain()?, identity.key()?)
        .map_err(|e| IdentityPart::Key.malformed(e))?;
    tls.alpn_protocols = protocols;
    tls.session_storage = Arc::new(NoServerSessionStorage {});
    tls.send_tls13_tickets = 0;
    tls.max_early_data_size = 0;
    let tls =
        QuicServerConfig::try_from(tls).map_err(|e| IdentityPart::Certificate.malformed(e))?;
    let mut config = quinn::ServerConfig::with_crypto(Arc::new(tls));
    config.transport_config(Arc::new(settings::listening()));
    settings::limit_incoming(&mut config);
    Ok(config)
}

/// Builds the client config, which presents `identity` and requires a server certificate from the
/// same cluster.
pub(super) fn connecting(identity: &Identity) -> Result<quinn::ClientConfig, IdentityError> {
    let provider = provider();
    let verifier =
        WebPkiServerVerifier::builder_with_provider(roots(identity)?, Arc::clone(&provider))
            .build()
            .map_err(|e| IdentityPart::Authority.malformed(e))?;
    let tls = ClientConfig::builder_with_provider(provider)
        .with_protocol_versions(&[&TLS13])
        .map_err(|e| IdentityPart::Certificate.malformed(e))?
        .with_webpki_verifier(verifier)
        .with_client_auth_cert(identity.chain()?, identity.key()?)
        .map_err(|e| IdentityPart::Key.malformed(e))?;
    client_config(tls, protocol_name(identity.peer().cluster))
}

/// Builds the client config for joining: no client certificate, and the server is verified against
/// the CA pinned in `token`.
pub(super) fn joining(token: &Token) -> Result<quinn::ClientConfig, IdentityError> {
    let provider = provider();
    let verifier = Arc::new(PinnedAuthority {
        key_digest: token.authority,
        provider: Arc::clone(&provider),
    });
    let tls = ClientConfig::builder_with_provider(provider)
        .with_protocol_versions(&[&TLS13])
        .map_err(|e| IdentityPart::Certificate.malformed(e))?
        .dangerous()
        .with_custom_certificate_verifier(verifier)
        .with_no_client_auth();
    client_config(tls, joining_protocol_name(token.cluster))
}

fn client_config(
    mut tls: ClientConfig,
    protocol: Vec<u8>,
) -> Result<quinn::ClientConfig, IdentityError> {
    tls.alpn_protocols = vec![protocol];
    tls.resumption = Resumption::disabled();
    tls.enable_early_data = false;
    let tls =
        QuicClientConfig::try_from(tls).map_err(|e| IdentityPart::Certificate.malformed(e))?;
    let mut config = quinn::ClientConfig::new(Arc::new(tls));
    config.transport_config(Arc::new(settings::connecting()));
    Ok(config)
}

/// Server verifier that trusts the CA whose public key has the pinned digest, and otherwise
/// verifies as usual.
#[derive(Debug)]
struct PinnedAuthority {
    key_digest: [u8; 16],
    provider: Arc<CryptoProvider>,
}

impl ServerCertVerifier for PinnedAuthority {
    fn verify_server_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        server_name: &ServerName<'_>,
        ocsp_response: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, rustls::Error> {
        let is_known =
            |other: &&CertificateDer<'_>| key_digest(other).is_ok_and(|it| it == self.key_digest);
        let authority = intermediates.iter().find(is_known);
        let authority = authority.ok_or(rustls::CertificateError::UnknownIssuer)?;
        let mut roots = RootCertStore::empty();
        roots.add(authority.clone().into_owned())?;
        let provider = Arc::clone(&self.provider);
        let verifier = WebPkiServerVerifier::builder_with_provider(Arc::new(roots), provider)
            .build()
            .map_err(|error| rustls::Error::General(error.to_string()))?;
        verifier.verify_server_cert(end_entity, &[], server_name, ocsp_response, now)
    }

    fn verify_tls12_signature(
        &self,
        _: &[u8],
        _: &CertificateDer<'_>,
        _: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        Err(rustls::PeerIncompatible::Tls12NotOffered.into())
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        let algorithms = &self.provider.signature_verification_algorithms;
        verify_tls13_signature(message, certificate, signature, algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        let algorithms = &self.provider.signature_verification_algorithms;
        algorithms.supported_schemes()
    }
}

/// Builds the server's endpoint config, with keys derived from the identity. A restarted process
/// then recognizes packets of its predecessor's connections and sends a stateless reset. With
/// Quinn's default random keys, peers would have to wait for their idle timeout.
pub(super) fn listening_endpoint(identity: &Identity) -> Result<EndpointConfig, IdentityError> {
    let secret = hmac::Key::new(HMAC_SHA256, identity.key()?.secret_der());
    let derive = |purpose: &[u8]| hmac::sign(&secret, purpose);
    let reset_key = hmac::Key::new(HMAC_SHA256, derive(b"evoring stateless reset").as_ref());
    let mut id_key = [0u8; 8];
    id_key.copy_from_slice(&derive(b"evoring connection id").as_ref()[..8]);
    let id_key = u64::from_le_bytes(id_key);
    let mut config = EndpointConfig::new(Arc::new(reset_key));
    config.cid_generator(move || Box::new(HashedConnectionIdGenerator::from_key(id_key)));
    Ok(config)
}

/// Returns the cluster's ALPN name. Peers of another cluster fail before certificates are
/// exchanged.
fn protocol_name(cluster: ClusterId) -> Vec<u8> {
    format!("evoring/{TRANSPORT_VERSION}/{cluster}").into_bytes()
}

/// Returns the cluster's ALPN name for join connections.
fn joining_protocol_name(cluster: ClusterId) -> Vec<u8> {
    format!("{JOIN_ALPN_PREFIX}{cluster}").into_bytes()
}

/// Parses the cluster ID from a join ALPN name. Returns `None` for any other name.
pub(super) fn parse_join_alpn(protocol: &[u8]) -> Option<ClusterId> {
    let cluster = std::str::from_utf8(protocol)
        .ok()?
        .strip_prefix(JOIN_ALPN_PREFIX)?;
    from_hexadecimal(cluster).map(ClusterId)
}

fn provider() -> Arc<CryptoProvider> {
    Arc::new(rustls::crypto::ring::default_provider())
}

fn roots(identity: &Identity) -> Result<Arc<RootCertStore>, IdentityError> {
    let mut roots = RootCertStore::empty();
    roots
        .add(identity.authority()?)
        .map_err(|e| IdentityPart::Authority.malformed(e))?;
    Ok(Arc::new(roots))
}
