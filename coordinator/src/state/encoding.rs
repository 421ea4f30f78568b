//! The state's storage encoding, with its own version: `EVST`, version `u16` little-endian, then
//! postcard.
//!
//! Version 6 has the requests that labelled jobs behind version 5, version 7 who may join and how far gangs have come
//! behind that, version 8 whose jobs are whose. Each is written as soon as the version of the records in force has them: until then a member of an older
//! build must understand a snapshot.

use super::State;
use evoring_protocol::Digest;
#[cfg(evoring_injected_bugs)]
use evoring_protocol::injected_bugs::{InjectedBug, is_injected};

const MAGIC: &[u8; 4] = b"EVST";
const OLDEST: u16 = 5;
const WITH_LABEL_REQUESTS: u16 = 6;
const WITH_ACCESS: u16 = 7;
const WITH_OWNERS: u16 = 8;
const HEADER_BYTES: usize = 6;

/// Bytes that are not an encoded state.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("snapshot of {bytes} bytes: {reason}")]
pub struct StateError {
    /// Size.
    pub bytes: usize,
    /// What does not fit.
    pub reason: String,
}

impl State {
    /// Encodes the state; equal states give equal bytes.
    pub fn encode(&self) -> Vec<u8> {
        #[cfg(evoring_injected_bugs)]
        if is_injected(InjectedBug::SnapshotForgetsKeys) && !self.submissions.is_empty() {
            let mut copy = self.clone();
            copy.submissions.clear();
            return copy.encode();
        }
        #[cfg(evoring_injected_bugs)]
        if is_injected(InjectedBug::SnapshotForgetsOwners) && !self.owners.is_empty() {
            let mut copy = self.clone();
            copy.owners = super::Owners::default();
            return copy.encode();
        }
        let mut header = MAGIC.to_vec();
        let version = self.encoding();
        debug_assert!(version >= WITH_LABEL_REQUESTS || self.label_requests.is_empty());
        let is_empty = self.access.is_empty() && self.reached.is_empty();
        debug_assert!(version >= WITH_ACCESS || is_empty);
        let is_empty = self.owners.is_empty() && self.distrusted.is_empty();
        debug_assert!(version >= WITH_OWNERS || is_empty);
        header.extend_from_slice(&version.to_le_bytes());
        let mut encoded = postcard::to_extend(self, header);
        if version >= WITH_LABEL_REQUESTS {
            encoded = encoded.and_then(|bytes| postcard::to_extend(&self.label_requests, bytes));
        }
        if version >= WITH_ACCESS {
            encoded = encoded
                .and_then(|bytes| postcard::to_extend(&(&self.access, &self.reached), bytes));
        }
        if version >= WITH_OWNERS {
            encoded = encoded.and_then(|bytes| {
                postcard::to_extend(&(&self.owners, &self.distrusted, &self.histories), bytes)
            });
        }
        // Writing plain data into a growing vector cannot fail.
        encoded.unwrap_or_else(|e| panic!("the state does not encode: {e}"))
    }

    fn encoding(&self) -> u16 {
        match self.version {
            9.. => WITH_OWNERS,
            8 => WITH_ACCESS,
            6.. => WITH_LABEL_REQUESTS,
            _ => OLDEST,
        }
    }

    /// Decodes a state; bytes left over are an error.
    pub fn decode(bytes: &[u8]) -> Result<Self, StateError> {
        let error = |reason: String| StateError {
            bytes: bytes.len(),
            reason,
        };
        let Some((header, body)) = bytes.split_first_chunk::<HEADER_BYTES>() else {
            return Err(error("it is too short".to_owned()));
        };
        if header[..4] != *MAGIC {
            return Err(error("it is not a state of Evoring".to_owned()));
        }
        let version = u16::from_le_bytes([header[4], header[5]]);
        if !(OLDEST..=WITH_OWNERS).contains(&version) {
            let reason = format!(
                "version {version}, expected {OLDEST} to {WITH_OWNERS}; it was written by another build of Evoring"
            );
            return Err(error(reason));
        }
        let malformed = |e: postcard::Error| error(e.to_string());
        let (mut state, mut rest) = postcard::take_from_bytes::<Self>(body).map_err(malformed)?;
        if version >= WITH_LABEL_REQUESTS {
            (state.label_requests, rest) = postcard::take_from_bytes(rest).map_err(malformed)?;
        }
        if version >= WITH_ACCESS {
            let tail = postcard::take_from_bytes(rest).map_err(malformed)?;
            ((state.access, state.reached), rest) = tail;
        }
        if version >= WITH_OWNERS {
            let tail = postcard::take_from_bytes(rest).map_err(malformed)?;
            ((state.owners, state.distrusted, state.histories), rest) = tail;
        }
        if !rest.is_empty() {
            return Err(error(format!("{} bytes left over", rest.len())));
        }
        let owners = state
            .active_jobs()
            .map(|(_, job, _)| job.owner().map(str::to_owned));
        for owner in owners.collect::<Vec<_>>() {
            state.count_active(owner, true);
        }
        // Equal states have equal bytes, so that there is one encoding for each.
        if state.encoding() != version {
            let reason = format!(
                "version {version}, expected {} with records of version {}",
                state.encoding(),
                state.version
            );
            return Err(error(reason));
        }
        Ok(state)
    }

    /// Hash over the whole state, taken at snapshots.
    pub fn full_hash(&self) -> Digest {
        Digest::of(&self.encode())
    }
}
