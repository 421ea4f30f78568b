//! The I/O shell around the agent's core. [`session`] connects to the coordinator, `executors`
//! manages processes, [`blobs`] transfers files, [`metrics`] exports metrics, and [`mod@run`] ties
//! them together in the event loop.

pub mod blobs;
mod cache;
pub mod cluster;
pub mod executor_binary;
mod executors;
pub mod gpus;
mod job_files;
mod links;
pub mod metrics;
pub mod run;
pub mod session;
mod spans;
mod staging;
mod usage;
