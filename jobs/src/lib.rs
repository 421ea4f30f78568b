//! What Evoring runs: kinds of jobs ([`kinds`], the list; [`kind`], what a kind is), their drivers
//! (pure state machines that say what runs next, [`driver`]), job files ([`job_file`]), results for
//! people ([`report`]) and the evolution engine ([`evolution`]).
//!
//! Everything here is a pure function of its arguments: no clock, no IO, no randomness but the
//! counter-based generator of [`random`]. Coordinators replay it; workers read the same
//! descriptions ([`network`], [`data`], [`calls`]) and compute.

pub mod calls;
pub mod data;
pub mod evolution;
pub mod history;
pub mod job_file;
pub mod kind;
pub mod kinds;
#[cfg(any(test, feature = "made-up"))]
pub mod made_up;
pub mod network;
pub mod random;
mod step;

pub use evoring_jobs_api::{command, conversation, driver, report};
