//! The Evoring command-line interface: cluster client, local cluster supervisor and job output.
//!
//! - [`commands`]: the entry point, with one file per group of commands.
//! - [`client`]: requests to coordinators, with retries and failover.
//! - [`local`]: starting, supervising and stopping processes.
//! - [`follow`]: progress display.
//! - [`artifacts`]: downloading, verifying and assembling results.
//! - [`plot`]: SVG plots.
//! - [`upload`]: packing files to upload with a job.
//! - [`kind_commands`]: commands provided by job kinds.
//! - [`output`]: tables and JSON.
//! - [`web`]: the web dashboard.
//! - [`exit`]: exit codes.

// `println!` and `eprintln!` panic on a closed pipe or terminal, which would kill a running job.
#![deny(clippy::print_stdout, clippy::print_stderr)]

pub mod args;
pub mod artifacts;
pub mod client;
pub mod commands;
pub mod exit;
pub mod follow;
mod help;
pub mod job_file;
pub mod kind_commands;
pub mod local;
pub mod output;
pub mod plot;
pub mod upload;
pub mod web;
