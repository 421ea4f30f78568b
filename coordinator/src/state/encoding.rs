//! Snapshot format of the replicated state: `EVST`, a little-endian `u16` version, then postcard.

use super::State;
use evoring_protocol::Digest;
#[cfg(evoring_injected_bugs)]
use evoring_protocol::injected_bugs::{InjectedBug, is_injected};

const MAGIC: &[u8; 4] = b"EVST";
const VERSION: u16 = 9;
const HEADER_BYTES: usize = 6;

/// Error from decoding a state snapshot.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("snapshot of {bytes} bytes: {reason}")]
pub struct StateError {
    /// Size of the snapshot in bytes.
    pub bytes: usize,
    /// Reason why the snapshot could not be decoded.
    pub reason: String,
}

impl State {
    /// Serializes the replicated state as a snapshot. Equal states produce identical bytes.
    pub fn encode(&self) -> Vec<u8> {
        #[cfg(evoring_injected_bugs)]
        if is_injected(InjectedBug::SnapshotOmitsKeys) && !self.submissions.is_empty() {
            let mut copy = self.clone();
            copy.submissions.clear();
            return copy.encode();
        }
        #[cfg(evoring_injected_bugs)]
        if is_injected(InjectedBug::SnapshotOmitsQuotas) && self.owners != super::Owners::default()
        {
            let mut copy = self.clone();
            copy.owners = super::Owners::default();
            return copy.encode();
        }
        let mut header = MAGIC.to_vec();
        header.extend_from_slice(&VERSION.to_le_bytes());
        // Serializing plain data into a `Vec` cannot fail.
        postcard::to_extend(self, header).unwrap_or_else(|e| panic!("cannot encode state: {e}"))
    }

    /// Deserializes the replicated state from a snapshot. Trailing bytes are an error.
    pub fn decode(bytes: &[u8]) -> Result<Self, StateError> {
        let error = |reason: String| StateError {
            bytes: bytes.len(),
            reason,
        };
        let Some((header, body)) = bytes.split_first_chunk::<HEADER_BYTES>() else {
            return Err(error("too short for a header".to_owned()));
        };
        if header[..4] != *MAGIC {
            return Err(error("not an Evoring snapshot".to_owned()));
        }
        let version = u16::from_le_bytes([header[4], header[5]]);
        if version != VERSION {
            let reason = format!(
                "version {version}, expected {VERSION}; it was written by another build of Evoring"
            );
            return Err(error(reason));
        }
        let malformed = |e: postcard::Error| error(e.to_string());
        let (mut state, rest) = postcard::take_from_bytes::<Self>(body).map_err(malformed)?;
        if !rest.is_empty() {
            return Err(error(format!("{} bytes left over", rest.len())));
        }
        let owners = state.active_jobs().map(|(_, job, _)| job.owner.clone());
        for owner in owners.collect::<Vec<_>>() {
            state.count_active(owner, true);
        }
        Ok(state)
    }

    /// Returns the digest of the encoded state, as computed for snapshots.
    pub fn full_hash(&self) -> Digest {
        Digest::of(&self.encode())
    }
}
