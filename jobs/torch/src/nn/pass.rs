//! A forward pass in training or eval mode.

use super::Module;
use crate::nn::forward::avg_pool;
use evoring_jobs::data::{PIXEL_MEAN, PIXEL_STD};
use evoring_jobs::network::{IMAGENET_MEAN, IMAGENET_STD};
use evoring_jobs::random::Stream;
use std::slice::Iter;
use tch::Tensor;

/// Epsilon that batch norm adds to the variance for numerical stability.
pub const BATCH_NORM_EPSILON: f64 = 1e-5;
/// Input convolutions with at most this many channels use im2col, because libtorch vectorizes them
/// poorly (gradients of 128 one-channel images on one thread: 7 ms instead of 16 ms).
const IM2COL_MAX_CHANNELS: u32 = 4;

/// State of one forward pass. Modules consume their tensors in the order of [`super::tensors`].
pub struct Pass<'a> {
    parameters: Iter<'a, Tensor>,
    mode: Mode<'a>,
}

enum Mode<'a> {
    /// Training mode: batch norm uses and records batch statistics.
    Training {
        statistics: Vec<Tensor>,
        /// One dropout RNG stream per image.
        streams: Vec<Stream>,
    },
    /// Eval mode: batch norm uses the running means and variances.
    Evaluation { running: Iter<'a, Tensor> },
}

impl<'a> Pass<'a> {
    /// Starts a training-mode pass. `streams` holds one dropout RNG per image.
    ///
    /// `parameters`: `f32`, ordered and shaped as [`super::tensors`] lists them.
    pub fn training(parameters: &'a [Tensor], streams: Vec<Stream>) -> Self {
        Self {
            parameters: parameters.iter(),
            mode: Mode::Training {
                statistics: Vec::new(),
                streams,
            },
        }
    }

    /// Starts an eval-mode pass.
    ///
    /// `parameters`: `f32`, ordered and shaped as [`super::tensors`] lists them. `running`: mean
    /// and variance per batch norm, each `[channels]`, `f32`.
    pub fn evaluation(parameters: &'a [Tensor], running: &'a [Tensor]) -> Self {
        Self {
            parameters: parameters.iter(),
            mode: Mode::Evaluation {
                running: running.iter(),
            },
        }
    }

    /// Returns the batch means and unbiased variances, each `[channels]`, `f32`, in the order of
    /// the running statistics. Empty in eval mode.
    pub fn into_statistics(self) -> Vec<Tensor> {
        match self.mode {
            Mode::Training { statistics, .. } => statistics,
            Mode::Evaluation { .. } => Vec::new(),
        }
    }

    /// Runs `modules` sequentially.
    ///
    /// `x` and the result: `[batch, channels, height, width]`, `f32`, or `[..., features]` for
    /// linear layers.
    ///
    /// # Panics
    /// Panics if the pass has fewer tensors than the modules need.
    pub fn run(&mut self, modules: &[Module], x: &Tensor) -> Tensor {
        let mut x = x.shallow_clone();
        for module in modules {
            x = self.apply(module, &x);
        }
        x
    }

    /// Peeks at the forward pass's next unused parameter: `f32`, shaped as [`super::tensors`] lists
    /// it.
    pub(super) fn next_parameter(&self) -> Option<&'a Tensor> {
        self.parameters.as_slice().first()
    }

    /// Peeks at the next batch norm's running mean and variance, each `[channels]`, `f32`; `None`
    /// in training mode.
    pub(super) fn next_statistics(&self) -> Option<&'a [Tensor]> {
        match &self.mode {
            Mode::Evaluation { running } => running.as_slice().get(..2),
            Mode::Training { .. } => None,
        }
    }

    fn parameter(&mut self) -> &'a Tensor {
        let next = self.parameters.next();
        next.unwrap_or_else(|| {
            panic!("the forward pass has fewer parameters than its modules require")
        })
    }

    fn apply(&mut self, module: &Module, x: &Tensor) -> Tensor {
        match module {
            Module::Conv { .. } => self.convolve(module, x),
            Module::BatchNorm { .. } => self.batch_norm(x),
            Module::ImageNet => imagenet(x),
            Module::Relu => x.relu(),
            Module::Relu6 => x.clamp(0.0, 6.0),
            Module::MaxPool {
                size,
                stride,
                padding,
            } => {
                let [size, stride, padding] = [*size, *stride, *padding].map(i64::from);
                x.max_pool2d(size, stride, padding, 1, false)
            }
            Module::AvgPool { size } => avg_pool(x, *size),
            Module::GlobalAvgPool => x.mean_dim(&[2i64, 3][..], false, tch::Kind::Float),
            Module::Flatten => x.flatten(1, -1),
            Module::Dense { .. } => {
                let (weight, bias) = (self.parameter(), self.parameter());
                x.linear(weight, Some(bias))
            }
            Module::Dropout { percent } => self.dropout(x, *percent),
            Module::Sum(one, other) => {
                let one = self.run(one, x);
                one + self.run(other, x)
            }
        }
    }

    /// Applies a convolution in channels-last memory format, which is fastest.
    fn convolve(&mut self, module: &Module, x: &Tensor) -> Tensor {
        let Module::Conv {
            inputs,
            kernel,
            stride,
            padding,
            groups,
            has_bias,
            ..
        } = module
        else {
            return x.shallow_clone();
        };
        let weight = self.parameter();
        let bias = has_bias.then(|| self.parameter());
        let [kernel, stride, padding, groups] =
            [*kernel, *stride, *padding, *groups].map(i64::from);
        if x.requires_grad() || *inputs > IM2COL_MAX_CHANNELS {
            let x = x.permute([0, 2, 3, 1]).contiguous().permute([0, 3, 1, 2]);
            return x.conv2d(weight, bias, stride, padding, 1, groups);
        }
        let x = if padding > 0 {
            x.constant_pad_nd([padding; 4])
        } else {
            x.shallow_clone()
        };
        let windows = x.unfold(2, kernel, stride).unfold(3, kernel, stride);
        let windows = windows.permute([0, 2, 3, 1, 4, 5]);
        let size = windows.size();
        let rows = windows.reshape([-1, i64::from(*inputs) * kernel * kernel]);
        let sums = rows.linear(&weight.flatten(1, -1), bias);
        sums.view([size[0], size[1], size[2], -1])
            .permute([0, 3, 1, 2])
    }

    fn batch_norm(&mut self, x: &Tensor) -> Tensor {
        let (scale, shift) = (self.parameter(), self.parameter());
        let norm = |mean: &Tensor, variance: &Tensor, is_training| {
            x.batch_norm(
                Some(scale),
                Some(shift),
                Some(mean),
                Some(variance),
                is_training,
                // Momentum 1 stores the batch statistics in the buffers.
                1.0,
                BATCH_NORM_EPSILON,
                false,
            )
        };
        match &mut self.mode {
            Mode::Training { statistics, .. } => {
                let (mean, variance) = tch::no_grad(|| (scale.zeros_like(), scale.ones_like()));
                let y = norm(&mean, &variance, true);
                statistics.extend([mean, variance]);
                y
            }
            Mode::Evaluation { running } => match (running.next(), running.next()) {
                (Some(mean), Some(variance)) => norm(mean, variance, false),
                _ => {
                    panic!("the forward pass has fewer running statistics than its modules require")
                }
            },
        }
    }

    /// Applies inverted dropout using the job's RNG streams.
    fn dropout(&mut self, x: &Tensor, percent: u32) -> Tensor {
        let Mode::Training { streams, .. } = &mut self.mode else {
            return x.shallow_clone();
        };
        let keep = 1.0 - f64::from(percent) / 100.0;
        let each = x.numel() / streams.len().max(1);
        let mut factors = Vec::with_capacity(x.numel());
        for stream in streams {
            factors.extend((0..each).map(|_| {
                if stream.uniform() < keep {
                    (1.0 / keep) as f32
                } else {
                    0.0
                }
            }));
        }
        let factors = Tensor::from_slice(&factors).to_device(x.device());
        x * factors.view(x.size().as_slice())
    }
}

/// Applies ImageNet normalization; see [`Module::ImageNet`].
fn imagenet(x: &Tensor) -> Tensor {
    let channels = |values: [f32; 3]| {
        let values = Tensor::from_slice(&values).to_device(x.device());
        values.view([1, 3, 1, 1])
    };
    let pixels = x * f64::from(PIXEL_STD) + f64::from(PIXEL_MEAN);
    (pixels - channels(IMAGENET_MEAN)) / channels(IMAGENET_STD)
}
