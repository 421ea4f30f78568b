//! Serialization (postcard) of the arguments, items and results that drivers exchange with kernels.

use serde::Serialize;
use serde::de::DeserializeOwned;

/// Serializes a kernel's arguments, task input or result with postcard.
pub fn encode<T: Serialize>(value: &T) -> Vec<u8> {
    // Serializing plain data into a `Vec` cannot fail.
    postcard::to_allocvec(value).unwrap_or_default()
}

/// A payload that could not be decoded.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{what}: {reason} ({bytes} bytes)")]
pub struct CallError {
    /// Name of the expected type.
    pub what: &'static str,
    /// Error message of the decoder.
    pub reason: String,
    /// Payload size in bytes.
    pub bytes: usize,
}

/// Deserializes a kernel's arguments, task input or result. Trailing bytes are an error.
pub fn decode<T: DeserializeOwned>(bytes: &[u8]) -> Result<T, CallError> {
    let error = |reason: String| CallError {
        what: std::any::type_name::<T>(),
        reason,
        bytes: bytes.len(),
    };
    let (value, rest) = postcard::take_from_bytes(bytes).map_err(|e| error(e.to_string()))?;
    if rest.is_empty() {
        Ok(value)
    } else {
        Err(error(format!("{} bytes left over", rest.len())))
    }
}
