//! TLS alerts (RFC 8446, section 6) as QUIC carries them: error codes 0x100 and above.

use quinn::TransportErrorCode;

/// The certificate's signature was not made by the CA.
pub(super) const DECRYPT_ERROR: u8 = 51;
/// The certificate has expired or is not yet valid.
pub(super) const CERTIFICATE_EXPIRED: u8 = 45;
/// The certificate was issued by another CA.
pub(super) const UNKNOWN_CA: u8 = 48;
/// No certificate was presented.
pub(super) const CERTIFICATE_REQUIRED: u8 = 116;
/// ALPN mismatch: the peer belongs to another cluster or uses another transport version.
pub(super) const NO_APPLICATION_PROTOCOL: u8 = 120;

/// Extracts the TLS alert from a QUIC error code, if it carries one.
pub(super) fn from_error_code(code: TransportErrorCode) -> Option<u8> {
    u64::from(code)
        .checked_sub(0x100)
        .and_then(|alert| u8::try_from(alert).ok())
}
