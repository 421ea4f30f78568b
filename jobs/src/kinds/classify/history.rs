//! Files of a training, as its kernel writes and the report reads them.

use crate::calls::Score;
use serde::{Deserialize, Serialize};

/// An epoch in `history.json`, which is a list of them.
#[derive(Debug, Clone, Copy, PartialEq, Serialize, Deserialize)]
pub struct Epoch {
    /// Mean loss of its steps.
    pub loss: f64,
    /// On the selection images after it.
    pub score: Score,
}

/// `test_predictions.json`: what the trained network says about the test images.
#[derive(Debug, Clone, PartialEq, Default, Serialize, Deserialize)]
pub struct Answers {
    /// `[label, prediction, images]`, without those that no image has.
    pub confusion: Vec<[u32; 3]>,
    /// The most certain wrong answers, the most certain first.
    pub misclassified: Vec<Mistake>,
}

/// A wrong answer.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Mistake {
    /// File below the folder of the data, or the number of the image.
    pub image: String,
    /// The class that it is in.
    pub label: u32,
    /// The class that the network says.
    pub prediction: u32,
    /// Probability that the network gives its prediction.
    pub probability: f64,
}
