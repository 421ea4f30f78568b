//! Linearizability checker: decides whether the responses that clients saw match some sequential
//! execution in which each operation takes effect between its call and its response.
//!
//! A run records every operation in a [`History`]. [`check()`] searches for an order that a
//! [`Model`] accepts and returns a [`Verdict`]. [`JobModel`] models jobs by submission key, and
//! [`LabelModel`] models one job label. The rules are:
//!
//! - **LIN-1** An operation takes effect once, between its call and its response. Equal timestamps
//!   overlap.
//! - **LIN-2** An operation without a response is indeterminate: it takes effect at any time after
//!   its call, or never.
//! - **LIN-3** An operation that definitely did not happen ([`History::failed`]) is omitted.
//! - **LIN-4** A history is linearizable if and only if each per-key history is (locality: Herlihy
//!   and Wing 1990, Theorem 1), so keys are checked independently.
//!
//! # Algorithm
//!
//! The checker uses the search of Wing and Gong (1993) with the memoization of Lowe ("Testing for
//! linearizability", 2017), structured like Porcupine. Calls and responses form a doubly linked
//! list (`entries`). Linearizing an operation lifts both of its entries, backtracking restores
//! them, and no pair of linearized set and state is searched twice (`cache`). The tests compare the
//! following optimizations with brute-force enumeration:
//!
//! - Indeterminate operations have their own list and are tried last. Of two search states that
//!   differ only in these, the one that used fewer subsumes the other. One that does not affect the
//!   next operation is skipped.
//! - Indeterminate operations with equal inputs are linearized in call order.
//! - A completed read-only operation ([`Model::is_observation`]) is linearized as soon as the model
//!   accepts it. Other operations are tried in response order.
//!
//! The problem is NP-complete (Gibbons and Korach 1997), hence the per-key step limit.

mod cache;
mod check;
mod entries;
mod history;
mod job;
mod label;
mod model;
mod search;

pub use check::{Verdict, check};
pub use history::{Handle, History};
pub use job::{JobInput, JobModel, JobOutput, JobState, JobStatus, Phase};
pub use label::{LabelInput, LabelModel, LabelOutput};
pub use model::Model;

#[cfg(test)]
mod tests;
