//! `history.json`, written by the training kernel and read by the report.

use super::job::Scores;
use serde::{Deserialize, Serialize};

/// Number of distance histogram bins, each [`HISTOGRAM_BIN_WIDTH`] wide and starting from 0.
pub const HISTOGRAM_BINS: usize = 40;
/// Histogram bin width. Squared distances are at most 2 for nonnegative embeddings, as after a
/// ReLU.
pub const HISTOGRAM_BIN_WIDTH: f64 = 0.05;

/// Contents of a re-identification job's `history.json`: epoch statistics and evaluations.
#[derive(Debug, Clone, PartialEq, Default, Serialize, Deserialize)]
pub struct History {
    /// Retrieval scores of the encoder before training.
    pub before: Option<RetrievalEvaluation>,
    /// Statistics of each completed epoch.
    pub epochs: Vec<Epoch>,
    /// Retrieval scores of the encoder after training.
    pub after: Option<RetrievalEvaluation>,
}

/// Retrieval scores and distance histograms; empty if the images have no identity labels.
#[derive(Debug, Clone, PartialEq, Default, Serialize, Deserialize)]
pub struct RetrievalEvaluation {
    /// mAP, CMC and mINP.
    pub scores: Option<Scores>,
    /// Histogram of squared embedding distances of cross-camera pairs with the same identity.
    pub positive_histogram: Vec<u32>,
    /// Histogram of squared embedding distances of pairs with different identities.
    pub negative_histogram: Vec<u32>,
}

/// Pseudo-label statistics and loss of an epoch.
#[derive(Debug, Clone, PartialEq, Default, Serialize, Deserialize)]
pub struct Epoch {
    /// Number of clusters, or of identities in supervised training.
    pub clusters: u32,
    /// Number of unclustered images.
    pub outliers: u32,
    /// Adjusted Rand index of the clusters against ground-truth identities, if known. Never used
    /// for training.
    pub ari: Option<f64>,
    /// Mean training loss of the epoch.
    pub loss: f64,
}
