//! A backward pass built from differentiable operations, with a custom propagation rule at each
//! activation. The input attribution can thus be differentiated with respect to the rules.

use super::{BATCH_NORM_EPSILON, Module, Pass};
use evoring_jobs::data::PIXEL_STD;
use evoring_jobs::network::IMAGENET_STD;
use tch::{Kind, Tensor};

/// An eval-mode forward pass, recorded so that it can be backpropagated with custom rules.
pub struct Trace {
    /// Network output: `[batch, outputs]`, `f32`.
    pub output: Tensor,
    /// Output and derivative of each ReLU, in forward order.
    pub activations: Vec<Activation>,
    steps: Vec<Step>,
}

/// Output and derivative recorded at one activation function.
pub struct Activation {
    /// Activation output: `[batch, channels, height, width]`, `f32`, or `[batch, features]`.
    pub output: Tensor,
    /// Derivative of the activation (0 or 1), shaped like `output`.
    pub derivative: Tensor,
}

/// The backward operation of one module.
enum Step {
    Conv {
        weight: Tensor,
        /// Stride, padding and groups.
        geometry: [i64; 3],
        /// Input height and width.
        size: [i64; 2],
    },
    Dense(Tensor),
    /// Backward step of eval-mode batch norm: scales each channel's gradient.
    Scale(Tensor),
    ImageNet {
        channels: i64,
    },
    Activation(usize),
    MaxPool {
        input: Tensor,
        indices: Tensor,
        /// Kernel size, stride and padding.
        window: [i64; 3],
    },
    /// Backward step of average pooling, with the layer's input and kernel size.
    AvgPool {
        input: Tensor,
        size: i64,
    },
    /// Backward step of global average pooling, with the input's height and width.
    GlobalAvgPool([i64; 2]),
    Flatten(Vec<i64>),
    Sum(Vec<Step>, Vec<Step>),
}

impl Trace {
    /// Runs and records `modules`. `pass` must be in eval mode.
    ///
    /// `images`: `[batch, channels, height, width]`, `f32`.
    pub fn new(mut pass: Pass<'_>, modules: &[Module], images: &Tensor) -> Self {
        let mut activations = Vec::new();
        let (output, steps) = forward(&mut pass, modules, images, &mut activations);
        Self {
            output,
            activations,
            steps,
        }
    }

    /// Propagates `signal` from the output to the input. `rule` maps an activation's index and
    /// output gradient to its input gradient; multiplying by [`Activation::derivative`] gives ordinary
    /// backpropagation.
    ///
    /// `signal`: `[batch, outputs]`, `f32`. Returns `[batch, channels, height, width]`, `f32`.
    pub fn backward(
        &self,
        signal: &Tensor,
        rule: &mut dyn FnMut(usize, &Tensor) -> Tensor,
    ) -> Tensor {
        backward(&self.steps, signal, rule)
    }
}

fn forward(
    pass: &mut Pass<'_>,
    modules: &[Module],
    images: &Tensor,
    activations: &mut Vec<Activation>,
) -> (Tensor, Vec<Step>) {
    let (mut x, mut steps) = (images.shallow_clone(), Vec::new());
    for module in modules {
        let step = match module {
            Module::Sum(one, other) => {
                let (first, one) = forward(pass, one, &x, activations);
                let (second, other) = forward(pass, other, &x, activations);
                x = first + second;
                Some(Step::Sum(one, other))
            }
            Module::MaxPool {
                size,
                stride,
                padding,
            } => {
                let window = [*size, *stride, *padding].map(i64::from);
                let [size, stride, padding] = window;
                let (output, indices) = x.max_pool2d_with_indices(size, stride, padding, 1, false);
                let input = std::mem::replace(&mut x, output);
                Some(Step::MaxPool {
                    input,
                    indices,
                    window,
                })
            }
            Module::Relu | Module::Relu6 => {
                x = pass.run(std::slice::from_ref(module), &x);
                let is_below = match module {
                    Module::Relu6 => x.lt(6.0),
                    _ => x.ones_like().to_kind(Kind::Bool),
                };
                activations.push(Activation {
                    output: x.shallow_clone(),
                    derivative: x.gt(0.0).logical_and(&is_below).to_kind(Kind::Float),
                });
                Some(Step::Activation(activations.len() - 1))
            }
            _ => {
                let step = transpose(pass, module, &x);
                x = pass.run(std::slice::from_ref(module), &x);
                step
            }
        };
        steps.extend(step);
    }
    (x, steps)
}

/// Returns the backward operation of a module that is affine in eval mode. Must be called before
/// the module runs on `x`.
fn transpose(pass: &Pass<'_>, module: &Module, x: &Tensor) -> Option<Step> {
    let size = x.size();
    let weight = || match pass.next_parameter() {
        Some(weight) => weight.detach(),
        None => panic!("the forward pass has fewer parameters than its modules require"),
    };
    Some(match module {
        Module::Conv {
            stride,
            padding,
            groups,
            ..
        } => Step::Conv {
            weight: weight(),
            geometry: [*stride, *padding, *groups].map(i64::from),
            size: [size[2], size[3]],
        },
        Module::Dense { .. } => Step::Dense(weight()),
        Module::BatchNorm { .. } => {
            let [_, variance] = pass.next_statistics()? else {
                return None;
            };
            let scale = weight() / (variance + BATCH_NORM_EPSILON).sqrt();
            Step::Scale(match size.len() {
                4 => scale.view([1, -1, 1, 1]),
                _ => scale,
            })
        }
        Module::ImageNet => Step::ImageNet { channels: size[1] },
        Module::AvgPool { size } => Step::AvgPool {
            input: x.shallow_clone(),
            size: i64::from(*size),
        },
        Module::GlobalAvgPool => Step::GlobalAvgPool([size[2], size[3]]),
        Module::Flatten => Step::Flatten(size),
        // Dropout is the identity in eval mode.
        Module::Dropout { .. } => return None,
        Module::Sum(..) | Module::MaxPool { .. } | Module::Relu | Module::Relu6 => {
            unreachable!("nonlinear and composite modules are handled by the caller")
        }
    })
}

fn backward(
    steps: &[Step],
    signal: &Tensor,
    rule: &mut dyn FnMut(usize, &Tensor) -> Tensor,
) -> Tensor {
    let mut r = signal.shallow_clone();
    for step in steps.iter().rev() {
        r = match step {
            Step::Conv {
                weight,
                geometry,
                size,
            } => conv_backward(&r, weight, *geometry, *size),
            Step::Dense(weight) => r.matmul(weight),
            Step::Scale(scale) => r * scale,
            Step::ImageNet { channels } => {
                let scale = IMAGENET_STD.map(|deviation| PIXEL_STD / deviation);
                let r = r * Tensor::from_slice(&scale).view([1, 3, 1, 1]);
                match channels {
                    1 => r.sum_dim_intlist(&[1i64][..], true, Kind::Float),
                    _ => r,
                }
            }
            Step::Activation(number) => rule(*number, &r),
            Step::MaxPool {
                input,
                indices,
                window,
            } => {
                let [size, stride, padding] = *window;
                input.max_pool2d_with_indices_backward(&r, size, stride, padding, 1, false, indices)
            }
            Step::AvgPool { input, size } => {
                input.avg_pool2d_backward(&r, *size, *size, 0, false, true, None)
            }
            Step::GlobalAvgPool([height, width]) => {
                let each = r / (height * width) as f64;
                let size = [each.size()[0], each.size()[1], *height, *width];
                each.unsqueeze(2).unsqueeze(3).expand(size, false)
            }
            Step::Flatten(size) => r.reshape(size.as_slice()),
            Step::Sum(one, other) => backward(one, &r, rule) + backward(other, &r, rule),
        };
    }
    r
}

/// Returns a convolution's input gradient, given its output gradient `r`.
fn conv_backward(
    r: &Tensor,
    weight: &Tensor,
    [stride, padding, groups]: [i64; 3],
    size: [i64; 2],
) -> Tensor {
    let kernel = weight.size()[2];
    let above = [r.size()[2], r.size()[3]];
    // Output padding restores the border pixels that no window covered.
    let rest = [0, 1].map(|axis| size[axis] - (above[axis] - 1) * stride - kernel + 2 * padding);
    r.conv_transpose2d(weight, None::<Tensor>, stride, padding, rest, groups, 1)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::nn::weights::{DEFAULT_INIT_GAIN, Weights};
    use crate::nn::{backbone, layers, tensors};
    use crate::training::Model;
    use evoring_jobs::network::{Backbone, NetworkSpec};
    use tch::Device;

    /// With the ordinary gradient rule, the custom backward pass matches autograd. Covers residual
    /// blocks, grouped convolutions, overlapping pooling, batch norm, linear layers and image sizes
    /// that the strides do not divide.
    #[test]
    fn backward_matches_autograd() {
        crate::initialize();
        tch::manual_seed(5);
        let networks = [
            (layers(&NetworkSpec::lenet(10)), [1, 28, 28]),
            (layers(&NetworkSpec::vgg_small(10)), [3, 32, 32]),
            (backbone(Backbone::ResNet18, 2), [3, 45, 39]),
            (backbone(Backbone::MobileNetV2, 2), [3, 45, 39]),
        ];
        for (mut modules, [channels, height, width]) in networks {
            if channels == 3 && height == 45 {
                modules.insert(0, Module::ImageNet);
            }
            let weights = Weights::initial_with_gain(tensors(&modules), 3, DEFAULT_INIT_GAIN);
            let model = Model::new(modules, &weights);
            let images = Tensor::randn([2, channels, height, width], (Kind::Float, Device::Cpu));
            let trace = model.trace(&images).unwrap();
            let signal = trace.output.randn_like();
            let found = tch::no_grad(|| {
                trace.backward(&signal, &mut |number, r| {
                    r * &trace.activations[number].derivative
                })
            });

            let images = images.set_requires_grad(true);
            let output = model.evaluate_with_grad(&images).unwrap();
            let loss = (&output * &signal).sum(Kind::Float);
            let expected = Tensor::run_backward(&[loss], &[&images], false, false).remove(0);
            let difference = (&found - &expected).abs().max().double_value(&[]);
            let largest = expected.abs().max().double_value(&[]);
            assert!(
                largest > 0.0 && difference < 1e-4 * largest,
                "max difference {difference}, max gradient {largest}"
            );
        }
    }
}
