//! `evolve.prune`: evolutionary filter pruning of a CNN.
//!
//! Wang et al., *Towards Evolutionary Compression* (KDD 2018), <https://arxiv.org/abs/1707.08005>.
//!
//! [`PruneKind`] selects one of two searches. [`trained`] briefly fine-tunes every candidate.
//! [`PruneDriver`] uses one-shot fitness: it trains the unpruned network, ranks its filters,
//! evolves filter masks, selects the winner and baselines on the validation set, fine-tunes them
//! identically and evaluates each once on the test set. [`PruneJob`] holds its parameters.

mod allocation;
pub mod calls;
mod comparison;
mod driver;
mod job;
mod job_file;
mod kind;
mod ranking;
mod report;
mod results;
mod scores;
mod search;
mod shortlist;
pub mod trained;
mod tuning;

#[cfg(test)]
mod simulation;

pub use allocation::WidthRatios;
pub use driver::PruneDriver;
pub use job::{Baselines, FitnessRule, PruneJob, Search, SizeTerm};
pub use kind::PruneKind;
