//! The agent. [`core`] is its state machine (no clock, no I/O), `shell` performs the I/O, and
//! [`work`] defines the events and actions between them.

pub mod core;
mod diagnostics;
mod outbox;
#[cfg(feature = "shell")]
pub mod shell;
pub mod work;
