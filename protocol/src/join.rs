//! Cluster enrollment: a process without a certificate obtains one by presenting a join token to a
//! coordinator.
//!
//! The token identifies the cluster and its CA key, so that the joining process can authenticate
//! the coordinator. It also holds a secret, of which coordinators store only the digest. The
//! joining process generates its own private key.

use crate::bounded::{at_most, bytes};
use crate::client::LeaderHint;
use crate::limits::{MEMBERS, PUBLIC_KEY_BYTES};
use crate::{ClusterId, Digest, RemoteError, Role};
use serde::{Deserialize, Serialize};
use std::fmt;
use std::str::FromStr;
use std::time::Duration;

/// Validity period of a certificate. Holders renew at the halfway point, so a machine that was off
/// for two weeks can still reconnect on its own. Use revocation to remove access earlier.
pub const CERTIFICATE_LIFETIME: Duration = Duration::from_secs(30 * 24 * 60 * 60);

/// Prefix of every join token.
const PREFIX: &str = "evoring";

/// The secret part of a join token.
#[derive(Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Secret(pub [u8; 16]);

impl fmt::Debug for Secret {
    /// Redacts the secret.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Secret")
    }
}

impl Secret {
    /// Returns the digest under which coordinators store this secret.
    pub fn digest(&self) -> Digest {
        Digest::of(&self.0)
    }
}

/// A join token, formatted as `evoring-CLUSTER-AUTHORITY-SECRET` with hexadecimal parts.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Token {
    /// ID of the cluster to join.
    pub cluster: ClusterId,
    /// First 16 bytes of the digest of the CA's public key.
    pub authority: [u8; 16],
    /// Secret that authorizes joining.
    pub secret: Secret,
}

/// Error for a string that is not a valid join token.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error(
    "invalid join token: expected evoring-… ({TOKEN_CHARACTERS} characters) as printed by `evoring init` or `evoring token`, got {0}"
)]
pub struct InvalidToken(String);

/// Length of a join token, in characters.
const TOKEN_CHARACTERS: usize = PREFIX.len() + 3 + 2 * (8 + 16 + 16);

impl fmt::Display for Token {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{PREFIX}-{}-", self.cluster)?;
        let hexadecimal = |f: &mut fmt::Formatter<'_>, bytes: &[u8]| {
            bytes.iter().try_for_each(|byte| write!(f, "{byte:02x}"))
        };
        hexadecimal(f, &self.authority)?;
        f.write_str("-")?;
        hexadecimal(f, &self.secret.0)
    }
}

impl FromStr for Token {
    type Err = InvalidToken;

    fn from_str(text: &str) -> Result<Self, InvalidToken> {
        let read = || {
            let mut parts = text.trim().split('-');
            let is_token = parts.next() == Some(PREFIX);
            let token = Self {
                cluster: ClusterId(from_hexadecimal(parts.next()?)?),
                authority: from_hexadecimal(parts.next()?)?,
                secret: Secret(from_hexadecimal(parts.next()?)?),
            };
            (is_token && parts.next().is_none()).then_some(token)
        };
        // Never echo the input: it may be some other secret.
        let got = || match text.trim().starts_with(PREFIX) {
            true => format!(
                "{} characters; check that it was copied completely",
                text.trim().len()
            ),
            false => "something else".to_owned(),
        };
        read().ok_or_else(|| InvalidToken(got()))
    }
}

/// Decodes exactly `BYTES` bytes from lowercase hexadecimal.
pub(crate) fn from_hexadecimal<const BYTES: usize>(text: &str) -> Option<[u8; BYTES]> {
    let is_digit = |byte: u8| matches!(byte, b'0'..=b'9' | b'a'..=b'f');
    if text.len() != 2 * BYTES || !text.bytes().all(is_digit) {
        return None;
    }
    let mut bytes = [0; BYTES];
    for (index, byte) in bytes.iter_mut().enumerate() {
        *byte = u8::from_str_radix(&text[2 * index..2 * index + 2], 16).ok()?;
    }
    Some(bytes)
}

/// A request for a certificate, authorized by a join token.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct JoinRequest {
    /// Secret of the join token.
    pub secret: Secret,
    /// Role that the joining process requests.
    pub role: Role,
    /// Name requested for the certificate: 1 to 63 characters of `a-z`, `0-9` and `-`.
    pub name: String,
    /// Public key to certify, as an uncompressed P-256 point.
    #[serde(serialize_with = "bytes::serialize")]
    #[serde(deserialize_with = "bytes::at_most::<_, PUBLIC_KEY_BYTES>")]
    pub public_key: Vec<u8>,
}

/// The coordinator's reply to a [`JoinRequest`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum JoinReply {
    /// The process has joined the cluster.
    Joined {
        /// Certificate issued to the process.
        certificate: Certificate,
        /// Addresses of the coordinators, as `HOST:PORT`.
        #[serde(deserialize_with = "at_most::<_, _, MEMBERS>")]
        coordinators: Vec<String>,
        /// Private key of the CA (PEM). Sent only to coordinators, so that each can issue
        /// certificates.
        authority_key: Option<String>,
    },
    /// The request to join the cluster was rejected.
    Refused(RemoteError),
    /// This coordinator is not the leader. Retry at `leader`, or at another coordinator if it is
    /// `None`.
    NotLeader {
        /// Current leader, if known.
        leader: Option<LeaderHint>,
    },
}

/// A PEM certificate together with the certificate of its issuing CA.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Certificate {
    /// Certificate of the process.
    pub own: String,
    /// Certificate of the CA.
    pub authority: String,
}

/// User-facing description of a join token, without its secret.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct TokenView {
    /// Digest of the secret. Its leading digits serve as the token's ID.
    pub secret: Digest,
    /// Role (such as worker or submitter) granted to those who join with the token.
    pub role: Role,
    /// Remaining uses of the join token, or `None` for unlimited.
    pub uses: Option<u32>,
    /// Expiry time, in milliseconds since the Unix epoch.
    pub expires_ms: u64,
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A token round-trips through its string form, surrounding whitespace is ignored, and invalid
    /// input is rejected without being echoed.
    #[test]
    fn tokens() {
        let token = Token {
            cluster: ClusterId([1; 8]),
            authority: [0xab; 16],
            secret: Secret([0xcd; 16]),
        };
        let text = token.to_string();
        assert_eq!(text.len(), TOKEN_CHARACTERS);
        assert_eq!(format!(" {text}\n").parse(), Ok(token));
        assert!(!format!("{token:?}").contains("205"), "{token:?}");
        let upper = text.to_uppercase();
        let longer = format!("{text}-00");
        for wrong in [
            "",
            "evoring",
            &text[..89],
            &text[1..],
            &upper,
            &longer,
            "hunter2",
        ] {
            let error = wrong.parse::<Token>().unwrap_err().to_string();
            assert!(
                error.contains("`evoring token`") && !error.contains("hunter2"),
                "{error}"
            );
        }
    }
}
