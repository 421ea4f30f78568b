//! Reassembly of a snapshot that a peer sends in chunks.

use evoring_protocol::Digest;
use evoring_protocol::limits::SNAPSHOT_BYTES;
use evoring_protocol::peer::RAFT_MESSAGE_BYTES;
use prost::Message as _;
use raft::eraftpb::Message;
use sha2::{Digest as _, Sha256};

/// Size limit of a snapshot transfer's header, a Raft message with metadata only.
const MAX_HEADER_BYTES: usize = 16 << 10;

/// Error from reassembling a chunked snapshot.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum AssemblyError {
    /// The snapshot size declared by the sender exceeds the limit.
    #[error("snapshot of {bytes} bytes exceeds the limit of {SNAPSHOT_BYTES} bytes")]
    SnapshotTooLarge {
        /// Announced snapshot size in bytes.
        bytes: u64,
    },
    /// The header of a chunked snapshot transfer exceeds its size limit.
    #[error("snapshot header of {bytes} bytes exceeds the limit of {MAX_HEADER_BYTES} bytes")]
    HeaderTooLarge {
        /// Size of the Raft message in bytes.
        bytes: usize,
    },
    /// The header of a chunked snapshot transfer cannot be decoded.
    #[error(transparent)]
    Message(#[from] DecodeMessageError),
    /// The header of a chunked snapshot transfer lacks a snapshot or carries inline data.
    #[error("snapshot header must be a Raft snapshot message with empty data")]
    InvalidHeader,
    /// The chunks exceed the announced snapshot size.
    #[error("snapshot is too long: received {got} bytes, expected {expected}")]
    TooLong {
        /// Snapshot bytes received, including the chunk that exceeded the declared size.
        got: u64,
        /// Announced snapshot size in bytes.
        expected: u64,
    },
    /// The chunks ended before the announced snapshot size was reached.
    #[error("snapshot is truncated: received {got} bytes, expected {expected}")]
    TooShort {
        /// Snapshot bytes received before the transfer ended.
        got: u64,
        /// Announced snapshot size in bytes.
        expected: u64,
    },
    /// The received snapshot's SHA-256 digest differs from the one that the sender declared.
    #[error("snapshot of {bytes} bytes has digest {got}, expected {expected}")]
    DigestMismatch {
        /// Size of the received snapshot in bytes.
        bytes: u64,
        /// Digest of the received data.
        got: Digest,
        /// SHA-256 digest of the snapshot, as declared by the sender.
        expected: Digest,
    },
}

/// Error from decoding a Raft message.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum DecodeMessageError {
    /// The encoded message exceeds the size limit.
    #[error("Raft message of {bytes} bytes exceeds the limit of {RAFT_MESSAGE_BYTES} bytes")]
    TooLong {
        /// Size of the encoded message in bytes.
        bytes: usize,
    },
    /// The bytes are not a valid protobuf encoding of a Raft message.
    #[error("malformed Raft message: {0}")]
    Malformed(String),
}

/// Decodes a Raft message.
///
/// # Errors
/// Returns an error if the message is too long or malformed.
pub fn decode_message(bytes: &[u8]) -> Result<Message, DecodeMessageError> {
    if bytes.len() > RAFT_MESSAGE_BYTES {
        let bytes = bytes.len();
        return Err(DecodeMessageError::TooLong { bytes });
    }
    Message::decode(bytes).map_err(|error| DecodeMessageError::Malformed(error.to_string()))
}

/// A partially received snapshot. The buffer grows as chunks arrive and never exceeds the announced
/// size.
#[derive(Debug)]
pub struct SnapshotAssembler {
    message: Message,
    state: Vec<u8>,
    expected_bytes: u64,
    expected: Digest,
    hasher: Sha256,
}

impl SnapshotAssembler {
    /// Starts reassembly from the header: the Raft message without snapshot data, and the data's
    /// size and digest.
    ///
    /// # Errors
    /// Returns an error, before allocating the buffer, if the snapshot is too large or the message
    /// is not a snapshot message.
    pub fn begin(message: &[u8], bytes: u64, digest: Digest) -> Result<Self, AssemblyError> {
        if bytes > SNAPSHOT_BYTES {
            return Err(AssemblyError::SnapshotTooLarge { bytes });
        }
        if message.len() > MAX_HEADER_BYTES {
            let bytes = message.len();
            return Err(AssemblyError::HeaderTooLarge { bytes });
        }
        let message = decode_message(message)?;
        match &message.snapshot {
            Some(snapshot) if snapshot.data.is_empty() => {}
            _ => return Err(AssemblyError::InvalidHeader),
        }
        Ok(Self {
            message,
            state: Vec::new(),
            expected_bytes: bytes,
            expected: digest,
            hasher: Sha256::new(),
        })
    }

    /// Appends the next chunk of a snapshot being received.
    ///
    /// # Errors
    /// Returns an error if the data exceeds the size that the sender declared.
    pub fn add(&mut self, piece: &[u8]) -> Result<(), AssemblyError> {
        let got = (self.state.len() + piece.len()) as u64;
        if got > self.expected_bytes {
            let expected = self.expected_bytes;
            return Err(AssemblyError::TooLong { got, expected });
        }
        self.make_room(got as usize);
        self.state.extend_from_slice(piece);
        self.hasher.update(piece);
        Ok(())
    }

    /// Doubles the buffer's capacity, capped at the announced size, to avoid both a copy per chunk
    /// and overallocation.
    fn make_room(&mut self, bytes: usize) {
        if bytes > self.state.capacity() {
            let doubled = bytes.max(2 * self.state.capacity());
            let room = (doubled as u64).min(self.expected_bytes) as usize;
            self.state.reserve_exact(room - self.state.len());
        }
    }

    /// Returns the Raft message with the complete snapshot data.
    ///
    /// # Errors
    /// Returns an error if the data does not have the announced size and digest.
    pub fn finish(self) -> Result<Message, AssemblyError> {
        let (bytes, expected) = (self.state.len() as u64, self.expected_bytes);
        if bytes != expected {
            let got = bytes;
            return Err(AssemblyError::TooShort { got, expected });
        }
        let got = Digest(self.hasher.finalize().into());
        if got != self.expected {
            let expected = self.expected;
            return Err(AssemblyError::DigestMismatch {
                bytes,
                got,
                expected,
            });
        }
        let mut message = self.message;
        if let Some(snapshot) = &mut message.snapshot {
            snapshot.data = self.state;
        }
        Ok(message)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use raft::eraftpb::{Snapshot, SnapshotMetadata};

    fn announced() -> Message {
        let metadata = SnapshotMetadata {
            index: 7,
            ..SnapshotMetadata::default()
        };
        Message {
            snapshot: Some(Snapshot {
                data: Vec::new(),
                metadata: Some(metadata),
            }),
            ..Message::default()
        }
    }

    fn begin(bytes: u64, digest: Digest) -> Result<SnapshotAssembler, AssemblyError> {
        SnapshotAssembler::begin(&announced().encode_to_vec(), bytes, digest)
    }

    /// Chunks of any size reassemble into the announced snapshot. Corrupt, missing or excess bytes
    /// each yield the matching error.
    #[test]
    fn verifies_size_and_digest() {
        let state: Vec<u8> = (0..100).collect();
        let digest = Digest::of(&state);
        for size in [1, 7, 100, 1_000] {
            let mut assembly = begin(100, digest).unwrap();
            state
                .chunks(size)
                .for_each(|piece| assembly.add(piece).unwrap());
            let message = assembly.finish().unwrap();
            let mut expected = announced();
            expected.snapshot.as_mut().unwrap().data = state.clone();
            assert_eq!(message, expected);
        }
        let mut short = begin(100, digest).unwrap();
        short.add(&state[..99]).unwrap();
        let (got, expected) = (101, 100);
        let refused = short.add(&[99, 0]);
        assert_eq!(refused, Err(AssemblyError::TooLong { got, expected }));
        let got = 99;
        assert_eq!(
            short.finish(),
            Err(AssemblyError::TooShort { got, expected })
        );
        let mut other = begin(100, digest).unwrap();
        other.add(&[1; 100]).unwrap();
        assert!(matches!(
            other.finish(),
            Err(AssemblyError::DigestMismatch { bytes: 100, .. })
        ));
        let empty = begin(0, Digest::of(&[])).unwrap().finish();
        assert_eq!(empty, Ok(announced()));
    }

    /// Invalid snapshot headers are rejected, and a valid one allocates no buffer before data
    /// arrives.
    #[test]
    fn header_does_not_allocate() {
        let digest = Digest([0; 32]);
        let bytes = SNAPSHOT_BYTES + 1;
        assert_eq!(
            begin(bytes, digest).unwrap_err(),
            AssemblyError::SnapshotTooLarge { bytes }
        );
        assert_eq!(begin(SNAPSHOT_BYTES, digest).unwrap().state.capacity(), 0);
        let mut with_state = announced();
        with_state.snapshot.as_mut().unwrap().data = vec![1];
        for message in [Message::default(), with_state] {
            let refused = SnapshotAssembler::begin(&message.encode_to_vec(), 9, digest);
            assert_eq!(refused.unwrap_err(), AssemblyError::InvalidHeader);
        }
        let bytes = MAX_HEADER_BYTES + 1;
        let long = SnapshotAssembler::begin(&vec![0; bytes], 9, digest);
        assert_eq!(long.unwrap_err(), AssemblyError::HeaderTooLarge { bytes });
        let malformed = SnapshotAssembler::begin(&[0xff; 9], 9, digest).unwrap_err();
        assert!(malformed.to_string().contains("malformed"), "{malformed}");
        let mut assembly = begin(10_000, digest).unwrap();
        for piece in 1..=10 {
            assembly.add(&[0; 1_000]).unwrap();
            let room = assembly.state.capacity();
            assert!(
                room <= (2_000 * piece).min(10_000),
                "capacity {room} after chunk {piece}"
            );
        }
    }
}
