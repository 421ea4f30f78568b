//! Frame codec. A frame is `length: u32` (little-endian), `kind: u8`, `version: u8` and a postcard
//! body.
//!
//! `length` counts only the body, and is checked against the kind's limit before the body is read.

use crate::client::{ClientReply, ClientRequest};
use crate::executor::{ExecutorCommand, ExecutorReport};
use crate::join::{JoinReply, JoinRequest};
use crate::limits;
use crate::peer::{PeerMessage, PeerReply};
use crate::worker::{LinkReady, LinkRequest, WorkerCommand, WorkerReport};
use serde::Serialize;
use serde::de::DeserializeOwned;
use std::io::Read as _;

/// Size of the frame header, in bytes.
pub const HEADER_BYTES: usize = 6;
/// Newest frame version that this build can read. It covers the frame layout and the types that all
/// messages share.
pub const FRAME_VERSION: u8 = 4;
/// Oldest frame version that this build can read. Raise it once no supported build writes that
/// version.
pub const MIN_FRAME_VERSION: u8 = 4;
/// Frame version that this build writes. Every supported peer must be able to read it, so a new
/// version is first written one release after it became readable (VERSION-2 in [`crate::version`]).
pub const WRITTEN_FRAME_VERSION: u8 = 4;

/// Frame kinds, one per direction of each stream type. Discriminants are never reused.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[repr(u8)]
pub enum FrameKind {
    /// Frame with a [`WorkerReport`], from a worker's agent to the coordinator.
    WorkerReport = 1,
    /// Frame with a [`WorkerCommand`], from the coordinator to a worker's agent.
    WorkerCommand = 2,
    /// Frame with a [`ClientRequest`], from a client to the coordinator.
    ClientRequest = 3,
    /// Frame with a [`ClientReply`], from the coordinator to a client.
    ClientReply = 4,
    /// Frame with an [`ExecutorCommand`], from an agent to its executor process.
    ExecutorCommand = 5,
    /// Frame with an [`ExecutorReport`], from an executor process to its agent.
    ExecutorReport = 6,
    /// Frame with a [`PeerMessage`], from one coordinator to another.
    PeerMessage = 7,
    /// Frame with a [`PeerReply`], a coordinator's reply to another coordinator.
    PeerReply = 8,
    /// Frame with a [`JoinRequest`], in which a new machine or user requests a certificate.
    JoinRequest = 9,
    /// Frame with a [`JoinReply`], which grants or denies a certificate request.
    JoinReply = 10,
    /// Frame with a [`LinkRequest`], which opens a data stream between two hosts of a gang.
    LinkRequest = 11,
    /// Frame with a [`LinkReady`], which accepts a data stream between two hosts of a gang.
    LinkReady = 12,
}

impl FrameKind {
    /// Returns the maximum body size of a frame of this kind, in bytes.
    pub fn limit_bytes(self) -> usize {
        match self {
            Self::WorkerReport => limits::WORKER_REPORT_BYTES,
            Self::WorkerCommand => limits::WORKER_COMMAND_BYTES,
            Self::ClientRequest => limits::CLIENT_REQUEST_BYTES,
            Self::ClientReply => limits::CLIENT_REPLY_BYTES,
            Self::ExecutorCommand | Self::ExecutorReport => limits::EXECUTOR_FRAME_BYTES,
            Self::PeerMessage => limits::PEER_MESSAGE_BYTES,
            Self::PeerReply => limits::PEER_REPLY_BYTES,
            Self::JoinRequest => limits::JOIN_REQUEST_BYTES,
            Self::JoinReply => limits::JOIN_REPLY_BYTES,
            Self::LinkRequest | Self::LinkReady => limits::LINK_BYTES,
        }
    }
}

/// A message type that can be sent in a frame.
pub trait Message: Serialize + DeserializeOwned {
    /// Frame kind that carries this message type.
    const KIND: FrameKind;
}

impl Message for WorkerReport {
    const KIND: FrameKind = FrameKind::WorkerReport;
}
impl Message for WorkerCommand {
    const KIND: FrameKind = FrameKind::WorkerCommand;
}
impl Message for ClientRequest {
    const KIND: FrameKind = FrameKind::ClientRequest;
}
impl Message for ClientReply {
    const KIND: FrameKind = FrameKind::ClientReply;
}
impl Message for ExecutorCommand {
    const KIND: FrameKind = FrameKind::ExecutorCommand;
}
impl Message for ExecutorReport {
    const KIND: FrameKind = FrameKind::ExecutorReport;
}
impl Message for PeerMessage {
    const KIND: FrameKind = FrameKind::PeerMessage;
}
impl Message for PeerReply {
    const KIND: FrameKind = FrameKind::PeerReply;
}
impl Message for JoinRequest {
    const KIND: FrameKind = FrameKind::JoinRequest;
}
impl Message for JoinReply {
    const KIND: FrameKind = FrameKind::JoinReply;
}
impl Message for LinkRequest {
    const KIND: FrameKind = FrameKind::LinkRequest;
}
impl Message for LinkReady {
    const KIND: FrameKind = FrameKind::LinkReady;
}

/// An error from encoding or decoding a frame.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum CodecError {
    /// A frame's body exceeds the size limit for its message type.
    #[error("frame of {got} bytes exceeds the {kind:?} limit of {limit} bytes")]
    TooLarge {
        /// Message type of the oversized frame.
        kind: FrameKind,
        /// Maximum body size, in bytes.
        limit: usize,
        /// Size of the frame body in bytes, actual or as declared in the header.
        got: usize,
    },
    /// A frame has a different message type than this stream carries.
    #[error("frame of kind {got}: expected {expected:?} ({})", *expected as u8)]
    WrongKind {
        /// Frame kind that this stream carries.
        expected: FrameKind,
        /// Message type byte in the received frame header.
        got: u8,
    },
    /// The peer uses an unsupported frame version.
    #[error(
        "unsupported frame version {got}: this build reads {MIN_FRAME_VERSION} to {FRAME_VERSION}; use compatible builds of Evoring"
    )]
    WrongVersion {
        /// Version byte in the received frame header.
        got: u8,
    },
    /// A frame's body cannot be decoded as its declared message type.
    #[error("malformed {kind:?} body ({bytes} bytes): {reason}")]
    Malformed {
        /// Message type of the malformed frame.
        kind: FrameKind,
        /// Size of the malformed frame body, in bytes.
        bytes: usize,
        /// Error message from the decoder.
        reason: String,
    },
}

/// Encodes `message` as one frame.
pub fn encode<M: Message>(message: &M) -> Result<Vec<u8>, CodecError> {
    let kind = M::KIND;
    let malformed = |e: postcard::Error| CodecError::Malformed {
        kind,
        bytes: 0,
        reason: e.to_string(),
    };
    let mut frame = postcard::to_extend(message, vec![0u8; HEADER_BYTES]).map_err(malformed)?;
    let body_bytes = frame.len() - HEADER_BYTES;
    if body_bytes > kind.limit_bytes() {
        return Err(CodecError::TooLarge {
            kind,
            limit: kind.limit_bytes(),
            got: body_bytes,
        });
    }
    // The limit is far below 4 GiB.
    frame[..4].copy_from_slice(&(body_bytes as u32).to_le_bytes());
    frame[4] = kind as u8;
    frame[5] = WRITTEN_FRAME_VERSION;
    Ok(frame)
}

/// Validates a frame header and returns the size of the frame body, in bytes.
pub fn decode_header<M: Message>(header: [u8; HEADER_BYTES]) -> Result<usize, CodecError> {
    let [a, b, c, d, kind, version] = header;
    if kind != M::KIND as u8 {
        return Err(CodecError::WrongKind {
            expected: M::KIND,
            got: kind,
        });
    }
    if !(MIN_FRAME_VERSION..=FRAME_VERSION).contains(&version) {
        return Err(CodecError::WrongVersion { got: version });
    }
    let bytes = u32::from_le_bytes([a, b, c, d]) as usize;
    if bytes > M::KIND.limit_bytes() {
        return Err(CodecError::TooLarge {
            kind: M::KIND,
            limit: M::KIND.limit_bytes(),
            got: bytes,
        });
    }
    Ok(bytes)
}

/// Decodes a frame body. Trailing bytes are an error.
pub fn decode_body<M: Message>(body: &[u8]) -> Result<M, CodecError> {
    let malformed = |reason: String| CodecError::Malformed {
        kind: M::KIND,
        bytes: body.len(),
        reason,
    };
    let (message, rest) = postcard::take_from_bytes(body).map_err(|e| malformed(e.to_string()))?;
    if rest.is_empty() {
        Ok(message)
    } else {
        Err(malformed(format!("{} bytes left over", rest.len())))
    }
}

/// Writes one frame to a blocking stream.
pub fn write_frame<M: Message>(
    writer: &mut impl std::io::Write,
    message: &M,
) -> std::io::Result<()> {
    let frame = encode(message).map_err(std::io::Error::other)?;
    writer.write_all(&frame)
}

/// Reads one frame from a blocking stream. Returns `None` at end of stream.
pub fn read_frame<M: Message>(reader: &mut impl std::io::Read) -> std::io::Result<Option<M>> {
    let mut header = [0u8; HEADER_BYTES];
    let mut filled = 0;
    while filled < HEADER_BYTES {
        match reader.read(&mut header[filled..]) {
            Ok(0) if filled == 0 => return Ok(None),
            Ok(0) => return Err(std::io::ErrorKind::UnexpectedEof.into()),
            Ok(count) => filled += count,
            Err(error) if error.kind() == std::io::ErrorKind::Interrupted => {}
            Err(error) => return Err(error),
        }
    }
    let bytes = decode_header::<M>(header).map_err(std::io::Error::other)?;
    // Grow the buffer as data arrives instead of trusting the announced length.
    let mut body = Vec::new();
    std::io::Read::take(reader, bytes as u64).read_to_end(&mut body)?;
    if body.len() < bytes {
        return Err(std::io::ErrorKind::UnexpectedEof.into());
    }
    decode_body(&body).map(Some).map_err(std::io::Error::other)
}
