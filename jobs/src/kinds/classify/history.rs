//! JSON artifacts that the training kernel writes and the report reads.

use crate::calls::Score;
use serde::{Deserialize, Serialize};

/// Per-epoch entry of the list in `history.json`.
#[derive(Debug, Clone, Copy, PartialEq, Serialize, Deserialize)]
pub struct Epoch {
    /// Mean training loss.
    pub loss: f64,
    /// Validation score after the epoch.
    pub score: Score,
}

/// Contents of `test_predictions.json`.
#[derive(Debug, Clone, PartialEq, Default, Serialize, Deserialize)]
pub struct TestPredictions {
    /// Nonzero confusion matrix entries, as `[label, prediction, count]`.
    pub confusion: Vec<[u32; 3]>,
    /// Most confident errors, in descending order of confidence.
    pub misclassified: Vec<Misclassification>,
}

/// A misclassified image.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Misclassification {
    /// Path relative to the dataset directory, or the image index.
    pub image: String,
    /// Ground-truth class.
    pub label: u32,
    /// Predicted class.
    pub prediction: u32,
    /// Probability of the predicted class.
    pub probability: f64,
}
