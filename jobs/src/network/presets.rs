//! Preset network architectures that job files can select by name.

use super::{Layer, NetworkSpec};

/// Names accepted by [`NetworkSpec::preset`].
pub const PRESET_NAMES: [&str; 2] = ["lenet", "vgg-small"];

impl NetworkSpec {
    /// Returns the named preset with its default input shape and `classes` outputs, or `None` for
    /// an unknown name.
    pub fn preset(name: &str, classes: u32) -> Option<Self> {
        match name {
            "lenet" => Some(Self::lenet(classes)),
            "vgg-small" => Some(Self::vgg_small(classes)),
            _ => None,
        }
    }

    /// Returns LeNet 20-50-500 for `[1, 28, 28]` input: 570 genes and 431,080 parameters with 10
    /// classes.
    ///
    /// LeCun et al. 1998, with the Caffe and MatConvNet widths used in *Towards Evolutionary
    /// Compression*. ReLU is applied after max pooling, which is equivalent and processes a quarter
    /// of the values.
    pub fn lenet(classes: u32) -> Self {
        let conv = |filters| Layer::Conv {
            filters,
            kernel_size: 5,
            padding: 0,
        };
        Self {
            name: "lenet".to_owned(),
            input: [1, 28, 28],
            layers: vec![
                conv(20),
                Layer::MaxPool { kernel_size: 2 },
                Layer::Relu,
                conv(50),
                Layer::MaxPool { kernel_size: 2 },
                Layer::Relu,
                Layer::Flatten,
                Layer::Dense { units: 500 },
                Layer::Relu,
                Layer::Dense { units: classes },
            ],
        }
    }

    /// Returns a VGG-style network with batch norm for `[3, 32, 32]` input: three blocks of two 3 ×
    /// 3 convolutions (32, 64 and 128 filters) and one hidden dense layer of 256 units, 704 genes
    /// in total.
    pub fn vgg_small(classes: u32) -> Self {
        let mut layers = Vec::new();
        for filters in [32, 64, 128] {
            for _ in 0..2 {
                layers.extend([
                    Layer::Conv {
                        filters,
                        kernel_size: 3,
                        padding: 1,
                    },
                    Layer::BatchNorm,
                    Layer::Relu,
                ]);
            }
            layers.push(Layer::MaxPool { kernel_size: 2 });
        }
        layers.extend([
            Layer::Flatten,
            Layer::Dense { units: 256 },
            Layer::BatchNorm,
            Layer::Relu,
            Layer::Dropout { percent: 20 },
            Layer::Dense { units: classes },
        ]);
        Self {
            name: "vgg-small".to_owned(),
            input: [3, 32, 32],
            layers,
        }
    }
}
