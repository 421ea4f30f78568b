//! Resource requests and scheduling policy of a job, common to all job kinds.

use crate::numerics::GpuRequirement;
use serde::{Deserialize, Serialize};
use std::ops::RangeInclusive;

/// Valid values of [`Policy::priority`].
pub const PRIORITIES: RangeInclusive<i32> = -100..=100;

/// Resources that each task or rank of a job requests, in addition to one CPU core.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Resources {
    /// Requested GPU, or `None` for a CPU job.
    pub gpu: Option<GpuRequirement>,
}

/// Scheduling policy of a job.
#[derive(Debug, Clone, Copy, Default, PartialEq, Serialize, Deserialize)]
pub struct Policy {
    /// Scheduling priority among one user's jobs, higher first; within [`PRIORITIES`].
    pub priority: i32,
    /// Fraction of the evaluations, in `[0, 1]`, that are repeated on a second worker and compared.
    pub verify: f64,
    /// Whether slow tasks that run a user's program are speculatively duplicated.
    pub speculate: bool,
}
