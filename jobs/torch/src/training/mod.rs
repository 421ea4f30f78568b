//! Trainable models ([`Model`]) and batch prefetching ([`Prefetch`]).

mod model;
mod prefetch;

pub use model::{Forward, Model, images_at_once};
pub use prefetch::Prefetch;
