//! Gradient-based attribution methods. All maps except Grad-CAM, which is already smooth, get the
//! same Gaussian smoothing, which improves faithfulness.

use super::learned::learned_rule_maps;
use crate::error::torch_error;
use crate::nn::Trace;
use crate::nn::weights::float_values;
use crate::training::Model;
use evoring_jobs::kinds::attribution::AttributionMethod;
use evoring_jobs::random::{Purpose, Stream};
use evoring_runtime::KernelError;
use tch::{Kind, Tensor};

/// Number of Integrated Gradients steps and SmoothGrad samples.
const SAMPLES: u32 = 32;
/// Standard deviation of SmoothGrad noise, for pixels in `[-1, 1]`.
const NOISE_STD: f64 = 0.2;
/// Fraction of gradients that RectGrad keeps at each activation.
const RECTGRAD_KEEP_FRACTION: f64 = 0.05;
/// Gaussian sigmas for map smoothing and the blur baseline, as fractions of the shorter side.
const SMOOTHING_SIGMA: f64 = 0.027;
const BASELINE_BLUR_SIGMA: f64 = 0.125;

/// A batch of images and the classifier's predictions, for computing attribution maps.
pub struct AttributionBatch<'a> {
    pub model: &'a Model,
    /// Normalized images: `[batch, channels, height, width]`, `f32`.
    pub images: Tensor,
    /// Dataset index of each image, which seeds its SmoothGrad noise.
    pub image_indices: Vec<u64>,
    /// Log-probabilities: `[batch, num_classes]`, `f32`.
    pub log_probs: Tensor,
    /// One-hot predicted class: `[batch, num_classes]`, `f32`.
    pub class: Tensor,
    /// Mean-color and blurred stand-ins for masked pixels: each `[batch, channels, height, width]`,
    /// `f32`.
    pub baselines: [Tensor; 2],
    /// Recorded activations; `None` if the model's layers are inaccessible (TorchScript) or none is
    /// spatial.
    trace: Option<Trace>,
}

impl<'a> AttributionBatch<'a> {
    /// Classifies `images` and records the activations needed for attribution.
    ///
    /// `images`: `[batch, channels, height, width]`, `f32`.
    ///
    /// # Errors
    /// Returns an error if the TorchScript module fails.
    pub fn new(model: &'a Model, images: Tensor, numbers: Vec<u64>) -> Result<Self, KernelError> {
        let trace = model.trace(&images);
        let output = match &trace {
            Some(trace) => trace.output.shallow_clone(),
            None => model.evaluate(&images)?,
        };
        let class = output.argmax(1, false).one_hot(output.size()[1]);
        let mean = images.mean_dim(&[2i64, 3][..], true, Kind::Float);
        Ok(Self {
            baselines: [mean.expand_as(&images), blur(&images, BASELINE_BLUR_SIGMA)],
            log_probs: output.log_softmax(-1, Kind::Float),
            class: class.to_kind(Kind::Float),
            trace: trace.filter(|trace| feature_maps(trace).next().is_some()),
            model,
            images,
            image_indices: numbers,
        })
    }

    /// Returns the attribution methods that the model supports, the preferred one first.
    pub fn methods(&self) -> Vec<AttributionMethod> {
        let inputs_alone = [
            AttributionMethod::IntegratedGradients,
            AttributionMethod::SmoothGrad,
        ];
        let gradients = [
            AttributionMethod::InputXGradient,
            AttributionMethod::Gradient,
        ];
        let kinds: &[&[AttributionMethod]] = match self.trace {
            Some(_) => &[
                &[AttributionMethod::LearnedRules],
                &gradients,
                &[
                    AttributionMethod::GuidedBackprop,
                    AttributionMethod::RectGrad,
                ],
                &inputs_alone,
                &[AttributionMethod::GradCam],
            ],
            None => &[&inputs_alone, &gradients],
        };
        kinds.concat()
    }

    /// Computes maps with one of [`AttributionBatch::methods`]. `steps` is the number of optimizer
    /// steps for learned rules.
    ///
    /// Returns `[batch, 1, height, width]`, `f32`.
    ///
    /// # Errors
    /// Returns an error if a libtorch operation fails.
    pub fn map(&self, kind: AttributionMethod, steps: u32) -> Result<Tensor, KernelError> {
        let values = match (kind, &self.trace) {
            (AttributionMethod::LearnedRules, Some(trace)) => {
                return learned_rule_maps(self, trace, steps);
            }
            (AttributionMethod::GradCam, Some(trace)) => return Ok(self.grad_cam(trace)),
            (AttributionMethod::GuidedBackprop, Some(trace)) => {
                self.inputs() * self.backward_with_rule(trace, &|_, r| r.relu())
            }
            (AttributionMethod::RectGrad, Some(trace)) => {
                self.inputs()
                    * self.backward_with_rule(trace, &|output, r| rectgrad_rule(output, r))
            }
            (AttributionMethod::IntegratedGradients, _) => {
                let point = |sample: u32| {
                    let share = (f64::from(sample) + 0.5) / f64::from(SAMPLES);
                    &self.baselines[0] + self.inputs() * share
                };
                self.inputs() * self.mean_gradient(&point)?
            }
            (AttributionMethod::SmoothGrad, _) => {
                self.mean_gradient(&|sample| self.noisy(sample))?
            }
            (AttributionMethod::Gradient, _) => self.gradient(&self.images)?,
            _ => self.inputs() * self.gradient(&self.images)?,
        };
        Ok(reduce_and_smooth(&values))
    }

    /// Returns the images minus the mean-color baseline: `[batch, channels, height, width]`, `f32`.
    pub fn inputs(&self) -> Tensor {
        &self.images - &self.baselines[0]
    }

    /// Returns the gradient of the predicted class's logit with respect to `images`.
    fn gradient(&self, images: &Tensor) -> Result<Tensor, KernelError> {
        let images = images.detach().set_requires_grad(true);
        let score = (self.model.evaluate_with_grad(&images)? * &self.class).sum(Kind::Float);
        Ok(Tensor::f_run_backward(&[score], &[&images], false, false)
            .map_err(torch_error)?
            .remove(0))
    }

    fn mean_gradient(&self, sample: &dyn Fn(u32) -> Tensor) -> Result<Tensor, KernelError> {
        let mut sum = self.images.zeros_like();
        for number in 0..SAMPLES {
            sum += self.gradient(&sample(number))?;
        }
        Ok(sum / f64::from(SAMPLES))
    }

    /// Returns the images plus the Gaussian noise of SmoothGrad sample `sample`.
    fn noisy(&self, sample: u32) -> Tensor {
        let each = self.images.numel() / self.image_indices.len().max(1);
        let noise = self.image_indices.iter().flat_map(|number| {
            let mut stream = Stream::new(0, Purpose::Noise, *number, sample.into());
            (0..each).map(move |_| (NOISE_STD * stream.normal()) as f32)
        });
        let noise = Tensor::from_slice(&noise.collect::<Vec<f32>>());
        &self.images + noise.view_as(&self.images)
    }

    /// Backpropagates to the input, applying `rule(activation, gradient)` at each activation.
    fn backward_with_rule(
        &self,
        trace: &Trace,
        rule: &dyn Fn(&Tensor, &Tensor) -> Tensor,
    ) -> Tensor {
        trace.backward(&self.class, &mut |number, r| {
            let activation = &trace.activations[number];
            rule(&activation.output, r) * &activation.derivative
        })
    }

    fn grad_cam(&self, trace: &Trace) -> Tensor {
        let last = feature_maps(trace).last().unwrap_or_default();
        let features = &trace.activations[last].output;
        let mut above = features.zeros_like();
        // Only the gradient at the last feature map is needed.
        let _ = trace.backward(&self.class, &mut |number, r| {
            if number == last {
                above = r.shallow_clone();
            }
            r * &trace.activations[number].derivative
        });
        let weights = above.mean_dim(&[2i64, 3][..], true, Kind::Float);
        let map = (features * weights).sum_dim_intlist(&[1i64][..], true, Kind::Float);
        let size = &self.images.size()[2..];
        map.relu().upsample_bilinear2d(size, false, None, None)
    }
}

/// Returns the indices of the recorded activations that are 4-D feature maps.
pub fn feature_maps(trace: &Trace) -> impl Iterator<Item = usize> {
    let all = trace.activations.iter().enumerate();
    all.filter(|(_, activation)| activation.output.dim() == 4)
        .map(|(number, _)| number)
}

/// Applies the RectGrad rule: keeps each image's largest activation-gradient products.
fn rectgrad_rule(output: &Tensor, r: &Tensor) -> Tensor {
    let strength = output * r;
    let all = strength.flatten(1, -1);
    let weaker = ((1.0 - RECTGRAD_KEEP_FRACTION) * (all.size()[1] - 1) as f64) as i64;
    let least = all.kthvalue(weaker + 1, 1, false).0.clamp_min(0.0);
    let size: Vec<i64> = (0..r.dim())
        .map(|axis| if axis == 0 { -1 } else { 1 })
        .collect();
    r * strength
        .gt_tensor(&least.view(size.as_slice()))
        .to_kind(Kind::Float)
}

/// Sums absolute attributions over channels and smooths them.
///
/// `values`: `[batch, channels, height, width]`, `f32`. Returns `[batch, 1, height, width]`, `f32`.
pub fn reduce_and_smooth(values: &Tensor) -> Tensor {
    let sum = values.abs().sum_dim_intlist(&[1i64][..], true, Kind::Float);
    blur(&sum, SMOOTHING_SIGMA)
}

/// Applies a Gaussian blur to each channel. The standard deviation is `part` times the shorter
/// side.
fn blur(images: &Tensor, part: f64) -> Tensor {
    let size = images.size();
    let [height, width] = [size[2], size[3]];
    let deviation = part * height.min(width) as f64;
    let radius = ((3.0 * deviation).round() as i64).min(height.min(width) - 1);
    let weight = |place: i64| (-((place * place) as f64) / (2.0 * deviation * deviation)).exp();
    let weights: Vec<f64> = (-radius..=radius).map(weight).collect();
    let sum: f64 = weights.iter().sum();
    let weights: Vec<f32> = weights.iter().map(|weight| (weight / sum) as f32).collect();
    let weights = Tensor::from_slice(&weights);
    let planes = images.reshape([-1, 1, height, width]);
    let padded = planes.reflection_pad2d([radius; 4]);
    let blurred = padded
        .conv2d(&weights.view([1, 1, -1, 1]), None::<Tensor>, 1, 0, 1, 1)
        .conv2d(&weights.view([1, 1, 1, -1]), None::<Tensor>, 1, 0, 1, 1);
    blurred.view(size.as_slice())
}

/// Splits a batch of attribution maps into one row-major vector per image.
///
/// `maps`: `[batch, 1, height, width]`, `f32`.
pub fn values(maps: &Tensor) -> Vec<Vec<f32>> {
    let each = maps.numel() / maps.size()[0].max(1) as usize;
    let all = float_values(&maps.detach());
    all.chunks_exact(each.max(1)).map(<[f32]>::to_vec).collect()
}
