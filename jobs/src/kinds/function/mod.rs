//! `evolve.function`: minimizes a closed-form test function. It checks a cluster's health and
//! latency within seconds, and compares search settings without training a model.
//!
//! [`FunctionDriver`] uses differential evolution for real vectors, and uniform crossover with
//! bit-flip mutation for bit strings.

mod driver;
mod job;
mod report;
mod search;

pub use driver::FunctionDriver;
pub use job::{EVALUATE, Function, FunctionCall, FunctionJob, Point};
