//! Pruning search that briefly fine-tunes every candidate, because networks with batch norm perform
//! at chance right after pruning.
//!
//! [`TrainedDriver`] trains the unpruned network, ranks its filters, and evolves candidates for all
//! target sizes alongside L1-norm baselines with random widths. The best of both then get short and
//! long fine-tuning.

mod candidate;
mod curve;
mod driver;
mod job;
mod size_search;
#[cfg(test)]
mod tests;

pub(super) use curve::report;
pub use curve::{Curve, PruningMethod, Row};
pub use driver::TrainedDriver;
pub(super) use job::read;
pub use job::{TrainedJob, TrainedSearch};
