//! Errors that are sent to a remote peer, with their codes and stable names.

use serde::{Deserialize, Serialize};
use std::fmt;

/// Reason why a request or connection was rejected.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum ErrorCode {
    /// The request is invalid; retrying cannot succeed.
    Invalid,
    /// No such job, worker or blob.
    NotFound,
    /// The certificate's role is not authorized to make this request.
    Forbidden,
    /// The two processes run incompatible builds.
    VersionMismatch,
    /// The coordinator is read-only because its disk is full or has failed.
    ReadOnly,
    /// There is no leader, or the new leader is not ready yet; retry.
    NotReady,
    /// A resource limit was reached; retry later.
    Busy,
    /// The request failed because of a bug in Evoring.
    Internal,
}

impl ErrorCode {
    /// Returns the stable name used in `--json` output.
    pub fn name(self) -> &'static str {
        match self {
            Self::Invalid => "invalid",
            Self::NotFound => "not_found",
            Self::Forbidden => "forbidden",
            Self::VersionMismatch => "version_mismatch",
            Self::ReadOnly => "read_only",
            Self::NotReady => "not_ready",
            Self::Busy => "busy",
            Self::Internal => "internal",
        }
    }

    /// Returns whether the same request may succeed later.
    pub fn can_retry(self) -> bool {
        matches!(self, Self::ReadOnly | Self::NotReady | Self::Busy)
    }
}

/// An error returned by a remote peer.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub struct RemoteError {
    /// Category of the error.
    pub code: ErrorCode,
    /// Human-readable message: what failed, where, and what to do.
    pub message: String,
}

impl RemoteError {
    /// Creates an error with the given code and message.
    pub fn new(code: ErrorCode, message: impl Into<String>) -> Self {
        Self {
            code,
            message: message.into(),
        }
    }
}

impl fmt::Display for RemoteError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.message)
    }
}
