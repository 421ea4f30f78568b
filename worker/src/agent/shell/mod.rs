//! The process around the agent's core: [`session`] talks to the coordinator, [`executors`] starts
//! processes, [`blobs`] moves files (`handed`: those that executors hand over), [`metrics`] counts
//! (`usage`: memory, processor and GPUs), [`mod@run`] connects them.

pub mod blobs;
mod cache;
pub mod cluster;
pub mod executor_binary;
mod executors;
mod files;
pub mod gpus;
mod handed;
mod links;
pub mod metrics;
pub mod run;
pub mod session;
mod spans;
mod usage;
