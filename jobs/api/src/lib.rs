//! The interface between Evoring and a job kind (job type), independent of any ML method.
//!
//! A kind ([`kind`]) reads its sections of a job file ([`job_file`]), requests work from a pure
//! state machine ([`driver`]) and presents the results ([`report`]). Nothing here uses a clock, I/O
//! or any randomness other than [`random`], so every coordinator replica computes the same.

pub mod command;
pub mod conversation;
pub mod driver;
pub mod job_file;
pub mod kind;
pub mod payload;
pub mod random;
pub mod report;
