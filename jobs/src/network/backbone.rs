//! Named backbone architectures.

use serde::{Deserialize, Serialize};

/// Per-channel ImageNet mean for pixels in `[0, 1]`, as torchvision's weights expect.
pub const IMAGENET_MEAN: [f32; 3] = [0.485, 0.456, 0.406];
/// Per-channel ImageNet standard deviation; see [`IMAGENET_MEAN`].
pub const IMAGENET_STD: [f32; 3] = [0.229, 0.224, 0.225];

/// Image feature extractor, with torchvision's tensor names.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Backbone {
    /// Four convolutions with 98,000 parameters, for images a few dozen pixels wide.
    Small,
    /// ResNet-18 (He et al. 2015), 11 million parameters.
    #[serde(rename = "resnet18")]
    ResNet18,
    /// ResNet-50, 24 million parameters.
    #[serde(rename = "resnet50")]
    ResNet50,
    /// MobileNetV2 (Sandler et al. 2018), 2.2 million parameters.
    #[serde(rename = "mobilenetv2")]
    MobileNetV2,
}

impl Backbone {
    /// All backbones with their names in job files.
    pub const NAMES: [(&str, Self); 4] = [
        ("small", Self::Small),
        ("resnet18", Self::ResNet18),
        ("resnet50", Self::ResNet50),
        ("mobilenetv2", Self::MobileNetV2),
    ];

    /// Returns an upper bound on the number of parameters and batch-norm running statistics.
    pub fn values(self) -> u64 {
        match self {
            Self::Small => 100_000,
            Self::ResNet18 => 11_200_000,
            Self::ResNet50 => 23_600_000,
            Self::MobileNetV2 => 2_300_000,
        }
    }

    /// Returns the embedding dimension.
    pub fn embedding_dim(self) -> u32 {
        match self {
            Self::Small => 128,
            Self::ResNet18 => 512,
            Self::ResNet50 => 2_048,
            Self::MobileNetV2 => 1_280,
        }
    }
}
