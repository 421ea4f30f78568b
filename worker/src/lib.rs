//! The worker: one agent for each host, one executor process for each slot.
//!
//! [`agent`] holds the private key, connects to the coordinator over QUIC and starts executors;
//! [`collective`] implements all-reduce between training ranks. The executor itself is another
//! package, `evoring-executor`, or `evoring-executor-torch` where libtorch is available.

pub mod agent;
pub mod collective;
pub mod text;
