//! Argument, result and artifacts of the attribution kernel.

use crate::calls::TrainCall;
use crate::job_file::Trust;
use evoring_protocol::Digest;
use evoring_protocol::work::KernelName;
use serde::{Deserialize, Serialize};

/// Gang kernel that computes and compares attribution maps: [`AttributionCall`],
/// [`AttributionResult`].
pub const ATTRIBUTION: KernelName = KernelName::new("attribution.maps/1");
/// Micro-batches per step. Fixes the reduction order.
pub const ATTRIBUTION_SHARDS: u32 = 4;

/// Source of the classifier whose predictions the attribution maps explain.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum ModelSource {
    /// Results directory of a `train.classify` job, and the submitter's privileges, which limit
    /// what it may reference.
    Folder(String, Trust),
    /// A model trained by this job, whose weights are the only input blob.
    Trained(Box<TrainCall>),
}

/// Model, images and settings for the [`ATTRIBUTION`] kernel.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct AttributionCall {
    /// Classifier whose predictions the attribution maps explain.
    pub network: ModelSource,
    /// Image directory; `None` uses the training job's test set.
    pub image_folder: Option<String>,
    /// Maximum number of images to compute attribution maps for; larger sets are subsampled evenly.
    pub max_images: u32,
    /// Number of images on which all attribution methods are compared.
    pub num_compared: u32,
    /// Optimization steps per image for learning the attribution's backpropagation rules.
    pub steps: u32,
}

/// Output files and faithfulness scores of the [`ATTRIBUTION`] kernel.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct AttributionResult {
    /// `maps.zip`: for each image, a PNG overlay and a `[height, width]` `.npy` map.
    pub maps: Digest,
    /// Digest of `overview.png`: sample images with each method's attribution map.
    pub overview: Digest,
    /// Blob of `scores.json`, which holds [`Scores`].
    pub scores: Digest,
    /// Insertion minus deletion AUC of the learned-rules method and of the best baseline.
    pub faithfulness: [f64; 2],
    /// Number of images for which attribution maps were computed.
    pub num_images: u32,
}

/// Contents of an attribution job's `scores.json`: method scores and predictions.
#[derive(Debug, Clone, PartialEq, Default, Serialize, Deserialize)]
pub struct Scores {
    /// Faithfulness scores of each attribution method, learned rules first.
    pub maps: Vec<MapScores>,
    /// Prediction for each image.
    pub predictions: Vec<ImagePrediction>,
}

/// Attribution method.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum AttributionMethod {
    /// Input × gradient with activation gates learned per image.
    LearnedRules,
    /// Gradient of the class score with respect to the input (Simonyan et al. 2013).
    Gradient,
    /// Gradient × input.
    InputXGradient,
    /// Input × gradient, backpropagating only positive signals (Springenberg et al., *Striving for
    /// Simplicity*, 2014).
    GuidedBackprop,
    /// Input × gradient, backpropagating only each activation's strongest signals (Kim et al.,
    /// *RectGrad*, 2019).
    RectGrad,
    /// Integrated gradients from a mean-color baseline (Sundararajan et al. 2017).
    IntegratedGradients,
    /// Gradient averaged over noisy copies of the input (Smilkov et al. 2017).
    SmoothGrad,
    /// Last feature maps weighted by their mean gradient (Selvaraju et al. 2017).
    GradCam,
}

impl AttributionMethod {
    /// Returns the display name.
    pub fn name(self) -> &'static str {
        match self {
            Self::LearnedRules => "learned rules",
            Self::Gradient => "gradient",
            Self::InputXGradient => "input x gradient",
            Self::GuidedBackprop => "guided backprop",
            Self::RectGrad => "RectGrad",
            Self::IntegratedGradients => "integrated gradients",
            Self::SmoothGrad => "SmoothGrad",
            Self::GradCam => "Grad-CAM",
        }
    }
}

/// Faithfulness of an attribution method, averaged over the compared images.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct MapScores {
    /// Attribution method.
    pub kind: AttributionMethod,
    /// Insertion and deletion curves.
    pub curves: Curves,
    /// Fractions of attribution on a synthetic image's shape and on its striped patch.
    pub relevance_mass: Option<[f64; 2]>,
}

/// Predicted-class probability as pixels are changed in equal steps, highest attribution first.
/// Averaged over mean-color and blurred baselines.
#[derive(Debug, Clone, PartialEq, Default, Serialize, Deserialize)]
pub struct Curves {
    /// Predicted-class probability as pixels are added to a baseline image, most relevant first.
    pub insertion: Vec<f64>,
    /// Predicted-class probability as pixels are masked out, most relevant first.
    pub deletion: Vec<f64>,
}

impl Curves {
    /// Returns insertion AUC minus deletion AUC, in `[-1, 1]`; higher is better (Petsiuk et al.,
    /// *RISE*, 2018, §4.3).
    pub fn faithfulness(&self) -> f64 {
        Self::area(&self.insertion) - Self::area(&self.deletion)
    }

    /// Returns the normalized area under a curve, by the trapezoidal rule.
    pub(super) fn area(curve: &[f64]) -> f64 {
        let pairs = curve.windows(2).map(|pair| f64::midpoint(pair[0], pair[1]));
        pairs.sum::<f64>() / (curve.len().max(2) - 1) as f64
    }
}

/// Prediction for one image.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct ImagePrediction {
    /// Path relative to the image directory, or the test image index.
    pub file: String,
    /// Predicted class, which is the attribution target; `None` if the image is unreadable.
    pub prediction: Option<String>,
    /// Probability of the predicted class.
    pub probability: f64,
}
