//! What Evoring's processes say to each other: typed ids, messages, the frame codec, limits and
//! versions. Nothing here decides anything.
//!
//! Start with [`worker`] (agent and coordinator), [`client`] (command line and coordinator) and
//! [`executor`] (agent and executor). [`codec`] turns messages into frames whose size is checked
//! before anything is allocated; [`limits`] holds every bound. The QUIC transport with mutual TLS
//! is in `transport`, the HTTP server that shows metrics in `http`, each behind the feature of that name; stores of
//! blobs that have a URL are in `blob_store`, behind `blobs`.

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
pub mod kept_address;
pub mod limits;
pub mod named_files;
pub mod numerics;
pub mod peer;
mod role;
#[cfg(feature = "transport")]
pub mod transport;
pub mod version;
pub mod work;
pub mod worker;

/// Exit status of a process that would end in the same way if it were started again: what is
/// missing or refused has to be seen to first (`EX_CONFIG` of BSD's `sysexits.h`).
pub const EXIT_CONFIG: u8 = 78;

/// Exit status of a coordinator that was removed from its group: with what it has it can never take
/// part again, so it is left alone.
pub const EXIT_REMOVED: u8 = 79;

pub use digest::Digest;
pub use error::{ErrorCode, RemoteError};
pub use evoring_tree as tree;
pub use ids::*;
pub use role::Role;
