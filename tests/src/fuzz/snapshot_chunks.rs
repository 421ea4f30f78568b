//! Fuzz target for the reassembly of a chunked snapshot received from another coordinator.

use evoring_coordinator::consensus::{AssemblyError, SnapshotAssembler};
use evoring_protocol::Digest;
use evoring_protocol::codec::read_frame;
use evoring_protocol::limits::SNAPSHOT_BYTES;
use evoring_protocol::peer::PeerMessage;
use raft::eraftpb::Message;
use std::io::Cursor;

/// Flag in the first byte that replaces the announced size with the actual size of the chunks.
pub const FIX_SIZE: u8 = 1;
/// Flag in the first byte that replaces the announced digest with the actual digest of the chunks.
pub const FIX_DIGEST: u8 = 2;

/// Reassembles a snapshot from a start frame and chunk frames. The result must match the
/// announcement and the concatenated chunks, or be rejected for a valid reason.
///
/// The first byte holds flags that let mutated inputs pass the size and digest checks.
pub fn snapshot_chunks(data: &[u8]) {
    let Some((flags, frames)) = data.split_first() else {
        return;
    };
    let mut frames = Cursor::new(frames);
    let Ok(Some(PeerMessage::SnapshotStart {
        message,
        bytes,
        digest,
    })) = read_frame(&mut frames)
    else {
        return;
    };
    let mut pieces = Vec::new();
    while let Ok(Some(PeerMessage::SnapshotChunk(piece))) = read_frame(&mut frames) {
        pieces.push(piece);
    }
    let whole = pieces.concat();
    let length = whole.len() as u64;
    let fits = flags & FIX_SIZE != 0;
    let bytes = if fits { length } else { bytes };
    let is_genuine = flags & FIX_DIGEST != 0;
    let digest = if is_genuine {
        Digest::of(&whole)
    } else {
        digest
    };
    match reassemble(&message, bytes, digest, &pieces) {
        Ok(message) => {
            let state = message.snapshot.map(|snapshot| snapshot.data);
            assert_eq!(state, Some(whole));
            assert!(length == bytes && bytes <= SNAPSHOT_BYTES);
        }
        Err(AssemblyError::SnapshotTooLarge { .. }) => assert!(bytes > SNAPSHOT_BYTES),
        Err(AssemblyError::TooLong { .. }) => assert!(length > bytes),
        Err(AssemblyError::TooShort { .. }) => assert!(length < bytes),
        Err(AssemblyError::DigestMismatch { got, .. }) => {
            assert!(!is_genuine && got == Digest::of(&whole));
        }
        Err(
            AssemblyError::HeaderTooLarge { .. }
            | AssemblyError::Message(_)
            | AssemblyError::InvalidHeader,
        ) => {}
    }
}

fn reassemble(
    message: &[u8],
    bytes: u64,
    digest: Digest,
    pieces: &[Vec<u8>],
) -> Result<Message, AssemblyError> {
    let mut assembly = SnapshotAssembler::begin(message, bytes, digest)?;
    pieces.iter().try_for_each(|piece| assembly.add(piece))?;
    assembly.finish()
}
