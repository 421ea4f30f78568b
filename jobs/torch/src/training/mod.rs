//! Trainable models ([`Model`]) and batch prefetching ([`Prefetch`]).

mod model;
mod prefetch;

pub use model::{Forward, Model, eval_batch_size};
pub use prefetch::Prefetch;
