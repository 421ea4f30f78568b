//! `history.json`: how a training went, as its kernel writes and the report reads it.

use super::job::Scores;
use serde::{Deserialize, Serialize};

/// Bins of the distances; each is [`BIN`] wide, from 0 on.
pub const BINS: usize = 40;
/// Width of a bin of squared distances. They end at 2 where no feature is negative, as behind a ReLU.
pub const BIN: f64 = 0.05;

/// The file.
#[derive(Debug, Clone, PartialEq, Default, Serialize, Deserialize)]
pub struct History {
    /// How well people are found before the training.
    pub before: Option<Found>,
    /// Every epoch so far.
    pub epochs: Vec<Epoch>,
    /// The same after it.
    pub after: Option<Found>,
}

/// How well people are found; nothing of it is known where names do not say who is on a picture.
#[derive(Debug, Clone, PartialEq, Default, Serialize, Deserialize)]
pub struct Found {
    /// Scores.
    pub scores: Option<Scores>,
    /// Pairs of pictures of one person by two cameras, by squared distance of their features.
    pub positive_histogram: Vec<u32>,
    /// Pairs of pictures of two people, likewise.
    pub negative_histogram: Vec<u32>,
}

/// Labels of an epoch, and what came of them.
#[derive(Debug, Clone, PartialEq, Default, Serialize, Deserialize)]
pub struct Epoch {
    /// Clusters of pictures, or people.
    pub clusters: u32,
    /// Pictures that belong to none.
    pub outliers: u32,
    /// Adjusted Rand index of clusters and people, where these are known: for people to see, never used in
    /// training.
    pub ari: Option<f64>,
    /// Mean loss.
    pub loss: f64,
}
