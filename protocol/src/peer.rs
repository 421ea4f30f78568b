//! Messages between the coordinators of a Raft group.
//!
//! Each coordinator opens one connection to every other member, and sends only on connections that
//! it opened. A connection's first stream starts with [`PeerMessage::Hello`] (or
//! [`PeerMessage::Join`], if the receiver has no ID yet) and then carries Raft messages. Each
//! snapshot uses its own stream to avoid head-of-line blocking.

use crate::Digest;
use crate::bounded::{at_most, bytes, pieces};
use crate::limits::{BLOB_CHUNK_BYTES, KINDS, PEER_MESSAGE_BYTES};
use serde::{Deserialize, Serialize};

/// Maximum size of one encoded Raft message, including its entries.
pub const RAFT_MESSAGE_BYTES: usize = 6 << 20;
/// Maximum number of Raft messages per frame.
pub const RAFT_MESSAGES: usize = 256;

/// Random ID of a Raft group, generated when the group is created.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct GroupId(pub [u8; 16]);

impl std::fmt::Display for GroupId {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        self.0.iter().try_for_each(|byte| write!(f, "{byte:02x}"))
    }
}

/// Handshake that one coordinator sends to another.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PeerHello {
    /// ID of the sender's Raft group.
    pub group: GroupId,
    /// Raft member ID of the sending coordinator.
    pub from: u64,
    /// Member ID of the intended receiver. A process that lost its disk no longer has its old ID.
    pub to: u64,
    /// Address that the sender listens on.
    pub address: String,
}

/// Health report that a coordinator sends to its peers twice per second.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PeerHealth {
    /// Build identifier, from [`crate::version::build_id`].
    pub build: String,
    /// Newest format version of Raft log entries that the coordinator can apply.
    pub version: u16,
    /// Job kinds that the coordinator supports, as `NAME/VERSION`; at most [`KINDS`].
    #[serde(deserialize_with = "at_most::<_, _, KINDS>")]
    pub kinds: Vec<String>,
    /// PID of the coordinator.
    pub process: u32,
    /// Index of the last Raft log entry that the coordinator has applied.
    pub applied: u64,
    /// Size of the Raft log file, in bytes.
    pub log_bytes: u64,
    /// Free bytes on the store's file system, or `None` until first measured.
    pub free_bytes: Option<u64>,
    /// Reason why the Raft log is not writable or disk space is low.
    pub read_only_reason: Option<String>,
}

/// A message from the coordinator that opened the connection.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub enum PeerMessage {
    /// Handshake that opens a connection to another coordinator of the Raft group.
    Hello(PeerHello),
    /// Handshake that opens a connection to a coordinator being added as Raft member `hello.to`.
    Join(PeerHello),
    /// A batch of at most [`RAFT_MESSAGES`] protobuf-encoded Raft messages.
    Raft(
        #[serde(serialize_with = "pieces::serialize")]
        #[serde(deserialize_with = "pieces::at_most::<_, RAFT_MESSAGES, PEER_MESSAGE_BYTES>")]
        Vec<Vec<u8>>,
    ),
    /// Periodic health report of the sending coordinator.
    Health(PeerHealth),
    /// Header that starts the transfer of a Raft snapshot, on its own stream.
    SnapshotStart {
        /// Encoded Raft snapshot message without the snapshot data, which follows in chunks.
        #[serde(serialize_with = "bytes::serialize")]
        #[serde(deserialize_with = "bytes::at_most::<_, PEER_MESSAGE_BYTES>")]
        message: Vec<u8>,
        /// Size of the Raft snapshot's data, in bytes.
        bytes: u64,
        /// SHA-256 of the Raft snapshot's data.
        digest: Digest,
    },
    /// Next chunk of the snapshot, at most [`BLOB_CHUNK_BYTES`] bytes.
    SnapshotChunk(
        #[serde(serialize_with = "bytes::serialize")]
        #[serde(deserialize_with = "bytes::at_most::<_, BLOB_CHUNK_BYTES>")]
        Vec<u8>,
    ),
}

/// A reply from the coordinator that accepted the connection.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum PeerReply {
    /// The handshake was accepted.
    Welcome,
    /// The handshake was rejected.
    Refused {
        /// Reason for the rejection.
        refusal: PeerRefusal,
        /// Human-readable explanation of why the handshake was rejected.
        message: String,
    },
    /// A snapshot was received completely.
    SnapshotReceived,
}

/// Reason why a coordinator rejects a peer's connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum PeerRefusal {
    /// The connecting coordinator was removed from the Raft group and must stop.
    Removed,
    /// The receiving coordinator does not have the expected Raft ID, because its disk was lost.
    WrongId,
    /// The receiver belongs to another Raft group.
    OtherGroup,
    /// The name in the sender's certificate is not the one registered for its Raft member ID.
    WrongName,
    /// The receiver is shutting down or not ready yet.
    NotReady,
}
