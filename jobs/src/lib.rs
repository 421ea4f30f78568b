//! Job kinds ([`kinds`], [`kind`]), their drivers ([`driver`]), job files ([`job_file`]), reports
//! ([`report`]) and the genetic algorithm ([`evolution`]).
//!
//! The crate is pure: no clock, no I/O, and no randomness except the counter-based RNG in
//! [`random`]. Coordinators replay drivers deterministically, and workers execute the shared specs
//! ([`network`], [`data`], [`calls`]).

pub mod calls;
pub mod data;
pub mod evolution;
#[cfg(any(test, feature = "fake"))]
pub mod fake;
pub mod history;
pub mod job_file;
pub mod kind;
pub mod kinds;
pub mod network;
pub mod random;
mod step;

pub use evoring_jobs_api::{command, conversation, driver, report};
