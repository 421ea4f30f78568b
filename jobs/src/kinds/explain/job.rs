//! Argument, result and files of the kernel that makes attribution maps.

use crate::calls::TrainCall;
use crate::job_file::Trust;
use evoring_protocol::Digest;
use evoring_protocol::work::KernelName;
use serde::{Deserialize, Serialize};

/// Makes and compares attribution maps (gang): [`ExplainCall`], [`ExplainResult`].
pub const EXPLAIN: KernelName = KernelName::new("attribution.maps/1");
/// Parts that the pictures of a step are cut into; fixes the arithmetic.
pub const EXPLAIN_SHARDS: u32 = 4;

/// The network whose answers are explained.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Explained {
    /// That of a folder with the results of a `train.classify` job, and the submitter's privileges, which
    /// limit what that folder may refer to.
    Folder(String, Trust),
    /// That of a training, whose weights are the only input.
    Trained(Box<TrainCall>),
}

/// Argument of [`EXPLAIN`].
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct ExplainCall {
    /// The network.
    pub network: Explained,
    /// Folder of pictures; `None` = the test images of the training.
    pub image_folder: Option<String>,
    /// Pictures to explain, at most; of more, as many at equal distances.
    pub max_images: u32,
    /// Pictures of these on which all maps are compared.
    pub num_compared: u32,
    /// Steps in which the rules of a picture are learned.
    pub steps: u32,
}

/// Result of [`EXPLAIN`].
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct ExplainResult {
    /// `maps.zip`: for each picture the map over it as PNG, and the map as `.npy` `[height, width]`.
    pub maps: Digest,
    /// `overview.png`: some pictures with all maps.
    pub overview: Digest,
    /// `scores.json`: [`Scores`].
    pub scores: Digest,
    /// Insertion minus deletion of the first map, and the most of any other.
    pub faithfulness: [f64; 2],
    /// Pictures that were explained.
    pub num_images: u32,
}

/// `scores.json`.
#[derive(Debug, Clone, PartialEq, Default, Serialize, Deserialize)]
pub struct Scores {
    /// Each kind of map; the first is the one that the job is about.
    pub maps: Vec<MapScores>,
    /// What the network says about each picture.
    pub predictions: Vec<PictureAnswer>,
}

/// How pixels get their numbers.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum MapKind {
    /// Gradient × input with gates at the activations that are learned for each picture.
    LearnedRules,
    /// Gradient of the class (Simonyan et al. 2013).
    Gradient,
    /// Gradient × input.
    InputXGradient,
    /// As that, with positive signals alone (Springenberg et al., *Striving for Simplicity*, 2014).
    GuidedBackprop,
    /// As that, with the strongest signals of each activation alone (Kim et al., *RectGrad*, 2019).
    RectGrad,
    /// Mean gradient on the way from the mean colour to the picture, × input (Sundararajan et al. 2017).
    IntegratedGradients,
    /// Mean gradient under noise (Smilkov et al. 2017).
    SmoothGrad,
    /// Last feature maps by their mean gradient (Selvaraju et al. 2017).
    GradCam,
}

impl MapKind {
    /// For people.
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

/// How well a kind of map names the pixels that matter, as a mean over the compared pictures.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct MapScores {
    /// Kind of map.
    pub kind: MapKind,
    /// See there.
    pub curves: Curves,
    /// Of drawn pictures: share of the map that lies on the shape, and on the stripes.
    pub relevance_mass: Option<[f64; 2]>,
}

/// Probability of the predicted class while pixels change in the order of the map, the highest first, in equal
/// steps from none to all of them; a mean over two fillings, the picture's mean colour and the blurred picture.
#[derive(Debug, Clone, PartialEq, Default, Serialize, Deserialize)]
pub struct Curves {
    /// Pixels of the picture come into the filling.
    pub insertion: Vec<f64>,
    /// Pixels of the filling come into the picture.
    pub deletion: Vec<f64>,
}

impl Curves {
    /// Area under insertion minus area under deletion, −1 to 1: the higher, the better (Petsiuk et al., *RISE*,
    /// 2018, §4.3).
    pub fn faithfulness(&self) -> f64 {
        Self::area(&self.insertion) - Self::area(&self.deletion)
    }

    /// Mean height of a curve, by trapezoids.
    pub(super) fn area(curve: &[f64]) -> f64 {
        let pairs = curve.windows(2).map(|pair| f64::midpoint(pair[0], pair[1]));
        pairs.sum::<f64>() / (curve.len().max(2) - 1) as f64
    }
}

/// What the network says about a picture.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct PictureAnswer {
    /// Path below the folder, or the number of a test image.
    pub file: String,
    /// The class that the map speaks for; `None` if the picture cannot be read.
    pub prediction: Option<String>,
    /// Its probability, 0 to 1.
    pub probability: f64,
}
