//! `attribution.maps`: per-pixel attribution of a classifier's predictions.
//!
//! Yang et al., *Learning Propagation Rules for Attribution Map Generation*,
//! <https://arxiv.org/abs/2010.07210>.

mod driver;
mod job;
mod report;

pub use driver::AttributionDriver;
pub use job::{
    ATTRIBUTION, ATTRIBUTION_SHARDS, AttributionCall, AttributionMethod, AttributionResult, Curves,
    ImagePrediction, MapScores, ModelSource, Scores,
};
