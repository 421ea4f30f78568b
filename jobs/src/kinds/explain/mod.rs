//! Attribution maps: `attribution.maps` shows which pixels a network's answers rest on.

mod driver;
mod job;
mod report;

pub use driver::ExplainDriver;
pub use job::{
    Curves, EXPLAIN, EXPLAIN_SHARDS, ExplainCall, ExplainResult, Explained, MapKind, MapScores,
    PictureAnswer, Scores,
};
