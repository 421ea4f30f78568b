//! Evoring's wire protocol: typed IDs, messages, the frame codec, limits and versions. This crate
//! contains no policy.
//!
//! Start with [`worker`] (agent and coordinator), [`client`] (CLI and coordinator) and [`executor`]
//! (agent and executor). [`codec`] encodes messages as frames whose size is checked before
//! allocation, and [`limits`] defines all limits.
//!
//! The `transport` module (QUIC with mutual TLS) and the `http` module (metrics server) are behind
//! features of the same names. `blob_store` (URL-addressed blob stores) is behind the `blobs`
//! feature.

#[cfg(feature = "blobs")]
pub mod blob_store;
pub mod bounded;
pub mod byte_size;
pub mod client;
pub mod codec;
pub mod digest;
pub mod error;
pub mod event;
pub mod executor;
pub mod file_url;
#[cfg(feature = "http")]
pub mod http;
pub mod ids;
#[cfg(evoring_injected_bugs)]
pub mod injected_bugs;
pub mod job;
pub mod join;
pub mod limits;
pub mod named_files;
pub mod numerics;
pub mod peer;
mod role;
pub mod saved_address;
#[cfg(feature = "transport")]
pub mod transport;
pub mod version;
pub mod work;
pub mod worker;

/// Exit status for a configuration error that a restart cannot fix (`EX_CONFIG` in BSD's
/// `sysexits.h`).
pub const EXIT_CONFIG: u8 = 78;

/// Exit status of a coordinator that was removed from its Raft group. It can never rejoin with its
/// current state, so it must not be restarted.
pub const EXIT_REMOVED: u8 = 79;

pub use digest::Digest;
pub use error::{ErrorCode, RemoteError};
pub use evoring_tree as tree;
pub use ids::*;
pub use role::Role;
