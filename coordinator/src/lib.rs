//! The Evoring coordinator.
//!
//! The logic is in sans-IO state machines that take events and return actions: [`consensus`]
//! (Raft), [`state`] (the replicated state machine), [`scheduler`] (work placement), and
//! [`leader`], which combines the last two. [`storage`] persists the Raft log, and [`shell`] drives
//! the state machines and performs their I/O.

pub mod consensus;
pub mod leader;
pub mod scheduler;
#[cfg(feature = "shell")]
pub mod shell;
pub mod state;
pub mod storage;
