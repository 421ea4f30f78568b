//! The worker: one agent for each host, one executor process for each slot.
//!
//! [`agent`] holds the private key, speaks QUIC with the coordinator and starts executors;
//! [`collective`] sums between the ranks of a gang. The executor itself is another package,
//! `evoring-executor`, or `evoring-executor-torch` where libtorch is available.

pub mod agent;
pub mod collective;
pub mod text;
