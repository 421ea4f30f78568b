//! End-to-end test harness. Runs the real binaries on loopback, drives them through the CLI, kills
//! and restarts them, and synchronizes on observable state (events, job views) rather than sleeps.
//!
//! - [`cluster::Cluster`] is the entry point, and [`binaries`] builds what it runs.
//! - [`job`] and [`images`] provide small job files and datasets.
//! - [`scenario`], [`group`] and [`network`] inject process kills, leader faults and partitions;
//!   [`evidence`] checks their effect in the event log.
//! - [`machines`] simulates multi-machine clusters with network namespaces.
//! - [`client`] records concurrent histories for [`evoring_simulator::linearizability`].
//! - [`process`], [`namespace`] and [`python`] wrap facilities of the host.
//! - [`fuzz`] fuzzes the decoders of network, disk and user input.

pub mod binaries;
pub mod client;
pub mod cluster;
pub mod evidence;
pub mod fuzz;
pub mod group;
pub mod images;
pub mod job;
pub mod machines;
pub mod namespace;
pub mod network;
pub mod process;
pub mod python;
pub mod scenario;
