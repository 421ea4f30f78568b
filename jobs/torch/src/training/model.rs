//! A trainable model. Parameters and batch-norm buffers are each stored in a flat vector, for
//! all-reduce, optimizers and checkpoints.

use crate::device::device;
use crate::error::torch_error;
use crate::nn::weights::{Weights, float_values};
use crate::nn::{Module, Pass, Trace, tensors};
use evoring_jobs::network::Tensor as Described;
use evoring_jobs::random::Stream;
use evoring_protocol::Digest;
use evoring_runtime::KernelError;
use evoring_runtime::checkpoint::State;
use evoring_runtime::files::read_bounded;
use std::collections::BTreeMap;
use std::ops::Range;
use std::path::Path;
use tch::{CModule, Device, Kind, TchError, Tensor};

/// Batch-norm momentum: weight of the newest batch in the running statistics.
const BATCH_NORM_MOMENTUM: f32 = 0.1;

/// Maximum size of a TorchScript file.
const MAX_SCRIPT_BYTES: u64 = 8 << 30;
/// Maximum images and pixels per evaluation batch on a CPU. Larger tensors get freshly zeroed
/// memory from the OS on every allocation.
const MAX_EVAL_BATCH: u32 = 64;
const MAX_EVAL_PIXELS: u32 = 1 << 18;
/// Multiplier of the evaluation batch size on a GPU.
const GPU_BATCH_FACTOR: u32 = 16;

/// Returns the evaluation batch size for images of this height and width.
pub fn eval_batch_size([height, width]: [u32; 2]) -> usize {
    let pixels = height.saturating_mul(width).max(1);
    let times = if device().is_cuda() {
        GPU_BATCH_FACTOR
    } else {
        1
    };
    (times * MAX_EVAL_PIXELS / pixels).clamp(1, times * MAX_EVAL_BATCH) as usize
}

/// Number of parameter values copied to libtorch at a time, sized to fit the CPU cache.
const SYNC_CHUNK_LEN: usize = 1 << 16;

/// A network with its parameters.
#[derive(Debug)]
pub struct Model {
    body: Body,
    parameter_tensors: FlatTensors,
    running: FlatTensors,
}

#[derive(Debug)]
enum Body {
    Modules(Vec<Module>),
    /// A TorchScript module and the digest of its file.
    Script(CModule, Digest),
}

/// Tensors stored in one flat host vector and mirrored in libtorch.
#[derive(Debug)]
struct FlatTensors {
    described: Vec<Described>,
    values: Vec<f32>,
    /// Device copy of the flat host vector, of which the individual tensors are views.
    mirror: Tensor,
    tensors: Vec<Tensor>,
}

/// Result of a forward pass in training mode.
#[derive(Debug)]
pub struct Forward {
    /// Output of the last module: `[batch, outputs]`, `f32`, on the host.
    pub output: Tensor,
    /// Batch means and variances, each `[channels]`, `f32`, in the order of the running statistics.
    pub statistics: Vec<Tensor>,
}

impl FlatTensors {
    fn new(described: Vec<Described>, weights: &Weights, is_learned: bool) -> Self {
        let all = described
            .iter()
            .map(|tensor| &weights.tensors()[&tensor.name]);
        let values: Vec<f32> = all.flat_map(float_values).collect();
        Self::of(described, values, is_learned)
    }

    fn of(described: Vec<Described>, values: Vec<f32>, is_learned: bool) -> Self {
        let mirror = Tensor::from_slice(&values).to_device(device());
        let (mut tensors, mut start) = (Vec::new(), 0);
        for tensor in &described {
            let shape: Vec<i64> = tensor.shape.iter().map(|size| *size as i64).collect();
            let length = tensor.values() as i64;
            let view = mirror.narrow(0, start, length).view(shape.as_slice());
            tensors.push(view.detach().set_requires_grad(is_learned));
            start += length;
        }
        Self {
            described,
            values,
            mirror,
            tensors,
        }
    }

    /// Copies the flat host vector to the libtorch tensors on the device.
    fn sync_to_device(&mut self) {
        tch::no_grad(|| {
            let mut start = 0;
            for part in self.values.chunks(SYNC_CHUNK_LEN) {
                let mut place = self.mirror.narrow(0, start, part.len() as i64);
                place.copy_(&Tensor::from_slice(part));
                start += part.len() as i64;
            }
        });
    }

    /// Returns each tensor's description and its range in `values`.
    fn ranges(&self) -> impl Iterator<Item = (&Described, Range<usize>)> {
        let mut start = 0;
        self.described.iter().map(move |tensor| {
            let end = start + tensor.values() as usize;
            (tensor, std::mem::replace(&mut start, end)..end)
        })
    }
}

fn run_script(script: &CModule, images: &Tensor) -> Result<Tensor, KernelError> {
    let output = script.forward_ts(&[images.to_device(device())]);
    output.map(to_host).map_err(|error| {
        let size = images.size();
        KernelError::InvalidArgument(format!(
            "the TorchScript module (network.script) failed on input of shape {size:?} (network.input_size): {error}"
        ))
    })
}

/// Moves a tensor to the host, preserving autograd history.
fn to_host(answer: Tensor) -> Tensor {
    answer.to_device(Device::Cpu)
}

impl Model {
    /// Creates a model from `weights`, which must contain every tensor of `modules`.
    pub fn new(modules: Vec<Module>, weights: &Weights) -> Self {
        let (learned, running) = tensors(&modules)
            .into_iter()
            .partition(Described::is_parameter);
        Self {
            body: Body::Modules(modules),
            parameter_tensors: FlatTensors::new(learned, weights, true),
            running: FlatTensors::new(running, weights, false),
        }
    }

    /// Loads a TorchScript module in eval mode. Frozen parameters and running statistics are never
    /// updated.
    ///
    /// # Errors
    /// Returns an error if the file cannot be loaded or has no trainable parameters.
    pub fn script(path: &Path) -> Result<Self, KernelError> {
        // JIT optimization starts after a few passes and would change the results bitwise.
        tch::jit::f_set_graph_executor_optimize(false).map_err(torch_error)?;
        tch::jit::f_set_profiling_mode(false).map_err(torch_error)?;
        let bytes = read_bounded(path, MAX_SCRIPT_BYTES)?;
        let wrong = |error: TchError| {
            KernelError::corrupt(path, 0, format!("invalid TorchScript file: {error}"))
        };
        let script = CModule::load_data_on_device(&mut bytes.as_slice(), device());
        let mut script = script.map_err(wrong)?;
        script.f_set_eval().map_err(torch_error)?;
        let mut parameters = script.named_parameters().map_err(torch_error)?;
        parameters.retain(|(_, tensor)| tensor.requires_grad());
        let is_float = |(_, tensor): &(String, Tensor)| tensor.kind() == Kind::Float;
        if parameters.is_empty() || !parameters.iter().all(is_float) {
            let message = "expected at least one trainable parameter, and all trainable parameters to be float32";
            return Err(KernelError::corrupt(path, 0, message.to_owned()));
        }
        let describe = |(name, tensor): &(String, Tensor)| Described {
            name: name.clone(),
            shape: tensor.size().iter().map(|size| *size as u64).collect(),
        };
        let described = parameters.iter().map(describe).collect();
        let values = parameters
            .iter()
            .flat_map(|(_, tensor)| float_values(&tensor.detach()));
        let mut learned = FlatTensors::of(described, values.collect(), true);
        for ((_, parameter), view) in parameters.iter_mut().zip(&learned.tensors) {
            parameter.f_set_data(&view.detach()).map_err(torch_error)?;
        }
        learned.tensors = parameters.into_iter().map(|(_, tensor)| tensor).collect();
        Ok(Self {
            body: Body::Script(script, Digest::of(&bytes)),
            parameter_tensors: learned,
            running: FlatTensors::of(Vec::new(), Vec::new(), false),
        })
    }

    /// Returns the number of values that [`Model::write_gradients`] writes: gradients and batch
    /// statistics.
    pub fn all_reduce_len(&self) -> usize {
        self.parameter_tensors.values.len() + self.running.values.len()
    }

    /// Returns all parameters as a flat slice.
    pub fn parameters(&self) -> &[f32] {
        &self.parameter_tensors.values
    }

    /// Returns the parameters in forward order: `f32`, shaped as in PyTorch's `state_dict`.
    pub fn parameter_tensors(&self) -> &[Tensor] {
        &self.parameter_tensors.tensors
    }

    /// Returns all batch-norm running statistics as a flat slice.
    pub fn statistics(&self) -> &[f32] {
        &self.running.values
    }

    /// Starts a training-mode pass for a non-sequential network without dropout.
    pub fn pass(&self) -> Pass<'_> {
        Pass::training(&self.parameter_tensors.tensors, Vec::new())
    }

    /// Runs a forward pass in training mode. `streams` holds one dropout RNG per image.
    ///
    /// `images`: `[batch, channels, height, width]`, `f32`. The output is `[batch, outputs]`,
    /// `f32`.
    ///
    /// # Errors
    /// Returns an error if the TorchScript module fails.
    pub fn forward(&self, images: &Tensor, streams: Vec<Stream>) -> Result<Forward, KernelError> {
        let modules = match &self.body {
            Body::Modules(modules) => modules,
            Body::Script(script, _) => {
                let (output, statistics) = (run_script(script, images)?, Vec::new());
                return Ok(Forward { output, statistics });
            }
        };
        let mut pass = Pass::training(&self.parameter_tensors.tensors, streams);
        Ok(Forward {
            output: to_host(pass.run(modules, &images.to_device(device()))),
            statistics: pass.into_statistics(),
        })
    }

    /// Runs a forward pass in eval mode without gradients.
    ///
    /// `images`: `[batch, channels, height, width]`, `f32`. Returns `[batch, outputs]`, `f32`, on
    /// the host.
    ///
    /// # Errors
    /// Returns an error if the TorchScript module fails.
    pub fn evaluate(&self, images: &Tensor) -> Result<Tensor, KernelError> {
        tch::no_grad(|| self.evaluate_with_grad(images))
    }

    /// Runs a forward pass in eval mode with autograd enabled, for input gradients.
    ///
    /// `images`: `[batch, channels, height, width]`, `f32`. Returns `[batch, outputs]`, `f32`, on
    /// the host.
    ///
    /// # Errors
    /// Returns an error if the TorchScript module fails.
    pub fn evaluate_with_grad(&self, images: &Tensor) -> Result<Tensor, KernelError> {
        match &self.body {
            Body::Modules(modules) => {
                let images = images.to_device(device());
                Ok(to_host(self.evaluation().run(modules, &images)))
            }
            Body::Script(script, _) => run_script(script, images),
        }
    }

    /// Records an eval-mode forward pass for a custom backward pass. Returns `None` for TorchScript
    /// modules, whose layers are opaque.
    ///
    /// `images`: `[batch, channels, height, width]`, `f32`.
    pub fn trace(&self, images: &Tensor) -> Option<Trace> {
        match &self.body {
            Body::Modules(modules) => Some(tch::no_grad(|| {
                Trace::new(self.evaluation(), modules, images)
            })),
            Body::Script(..) => None,
        }
    }

    /// Starts an eval-mode pass.
    pub fn evaluation(&self) -> Pass<'_> {
        Pass::evaluation(&self.parameter_tensors.tensors, &self.running.tensors)
    }

    /// Writes the gradients of `loss`, then `statistics`, to the front of `buffer`, and returns the
    /// remainder.
    ///
    /// `loss`: scalar, `f32`. `statistics`: each `[channels]`, `f32`.
    ///
    /// # Errors
    /// Returns an error if the backward pass fails.
    pub fn write_gradients<'b>(
        &self,
        loss: &Tensor,
        statistics: &[Tensor],
        buffer: &'b mut [f32],
    ) -> Result<&'b mut [f32], KernelError> {
        let leaves: Vec<&Tensor> = self.parameter_tensors.tensors.iter().collect();
        let gradients =
            Tensor::f_run_backward(&[loss], &leaves, false, false).map_err(torch_error)?;
        let mut rest = buffer;
        for (part, values) in gradients
            .iter()
            .zip(leaves)
            .chain(statistics.iter().zip(statistics))
        {
            let (here, behind) = rest.split_at_mut(values.numel());
            match part.defined() {
                true => part
                    .f_copy_data(here, values.numel())
                    .map_err(torch_error)?,
                // Unused parameters of a TorchScript module have no gradient.
                false => here.fill(0.0),
            }
            rest = behind;
        }
        Ok(rest)
    }

    /// Updates the parameters in place. `change` receives the flat parameters and the parameter
    /// groups, flagged `true` where weight decay applies (convolution and linear weights).
    pub fn update(&mut self, change: impl FnOnce(&mut [f32], &[(Range<usize>, bool)])) {
        let stretches: Vec<(Range<usize>, bool)> = self
            .parameter_tensors
            .ranges()
            .map(|(tensor, range)| (range, tensor.shape.len() > 1))
            .collect();
        change(&mut self.parameter_tensors.values, &stretches);
        self.parameter_tensors.sync_to_device();
    }

    /// Updates the running statistics with momentum 0.1, from the summed statistics of `batches`
    /// batches.
    pub fn update_running_stats(&mut self, sums: &[f32], batches: u32) {
        let each = 1.0 / batches as f32;
        for (value, sum) in self.running.values.iter_mut().zip(sums) {
            *value = (1.0 - BATCH_NORM_MOMENTUM) * *value + BATCH_NORM_MOMENTUM * (sum * each);
        }
        self.running.sync_to_device();
    }

    /// Replaces the running statistics with a slice of the same length.
    pub fn set_statistics(&mut self, statistics: &[f32]) {
        self.running.values.copy_from_slice(statistics);
        self.running.sync_to_device();
    }

    /// Applies an EMA update to parameters and batch-norm buffers:
    /// `θ ← keep·θ + (1 − keep)·θ_other`.
    ///
    /// Mean Teacher, <https://arxiv.org/abs/1703.01780>.
    pub fn ema_update(&mut self, other: &Self, keep: f32) {
        for (own, other) in [
            (&mut self.parameter_tensors, &other.parameter_tensors),
            (&mut self.running, &other.running),
        ] {
            for (value, other) in own.values.iter_mut().zip(&other.values) {
                *value = keep * *value + (1.0 - keep) * other;
            }
            own.sync_to_device();
        }
    }

    /// Returns the first infinite or NaN value and the name of its tensor.
    pub fn find_non_finite(&self) -> Option<(&str, f32)> {
        [&self.parameter_tensors, &self.running]
            .into_iter()
            .find_map(|flat| {
                flat.ranges().find_map(|(tensor, range)| {
                    let value = flat.values[range].iter().find(|value| !value.is_finite())?;
                    Some((tensor.name.as_str(), *value))
                })
            })
    }

    /// Returns a host copy of the current weights.
    pub fn weights(&self) -> Weights {
        let mut tensors = BTreeMap::new();
        for flat in [&self.parameter_tensors, &self.running] {
            for (described, tensor) in flat.described.iter().zip(&flat.tensors) {
                let tensor = to_host(tensor.detach()).copy();
                tensors.insert(described.name.clone(), tensor);
            }
        }
        Weights::new(tensors)
    }

    /// Writes the model as TorchScript if it was loaded from that, otherwise as safetensors. The
    /// output is deterministic.
    ///
    /// # Errors
    /// Returns an error if the file cannot be written.
    pub fn write(&self, path: &Path) -> Result<(), KernelError> {
        match &self.body {
            Body::Modules(_) => {
                std::fs::write(path, self.weights().to_bytes()?).map_err(KernelError::io(path))
            }
            Body::Script(script, _) => {
                script.save(path).map_err(torch_error)?;
                if device().is_cuda() {
                    // Save again with CPU tensors so that the file loads without a GPU.
                    CModule::load_on_device(path, Device::Cpu)
                        .and_then(|script| script.save(path))
                        .map_err(torch_error)?;
                }
                Ok(())
            }
        }
    }

    /// Adds the parameters and running statistics to a checkpoint under `name`.
    pub fn save(&self, name: &str, state: &mut State) {
        state.insert(
            &format!("{name}.parameters"),
            &self.parameter_tensors.values,
        );
        state.insert(&format!("{name}.statistics"), &self.running.values);
        if let Body::Script(_, digest) = &self.body {
            state.insert(&format!("{name}.script"), &digest.0);
        }
    }

    /// Restores the parameters and running statistics from a checkpoint.
    ///
    /// # Errors
    /// Returns an error if the checkpoint belongs to a different model.
    pub fn restore(&mut self, name: &str, state: &mut State) -> Result<(), KernelError> {
        for (part, flat) in [
            ("parameters", &mut self.parameter_tensors),
            ("statistics", &mut self.running),
        ] {
            flat.values = state.take(&format!("{name}.{part}"), flat.values.len())?;
            flat.sync_to_device();
        }
        if let Body::Script(_, digest) = &self.body
            && state.take_bytes(&format!("{name}.script"))? != digest.0
        {
            let message =
                "the TorchScript file has changed since training started; resubmit the job";
            return Err(KernelError::InvalidArgument(message.to_owned()));
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::nn::forward::evaluate_layers;
    use crate::nn::layers;
    use evoring_jobs::network::{Layer, NetworkSpec};
    use evoring_jobs::random::Purpose;

    /// Gradients match autograd on [`evaluate_layers`], for LeNet with one input channel (im2col
    /// path) and with five (regular convolution).
    #[test]
    fn gradients_match_reference_convolutions() {
        crate::initialize();
        let mut five = NetworkSpec::lenet(10);
        five.input[0] = 5;
        for spec in [NetworkSpec::lenet(10), five] {
            let mut stream = Stream::new(3, Purpose::Order, 0, 0);
            let shape = [8, i64::from(spec.input[0]), 28, 28];
            let pixels = shape.iter().product::<i64>();
            let pixels: Vec<f32> = (0..pixels)
                .map(|_| (2.0 * stream.uniform() - 1.0) as f32)
                .collect();
            let images = Tensor::from_slice(&pixels).view(shape);
            let labels: Vec<i64> = (0..8).map(|_| stream.below(10) as i64).collect();
            let labels = Tensor::from_slice(&labels);

            let weights = Weights::initial(&spec, 1);
            let model = Model::new(layers(&spec), &weights);
            let Forward { output, statistics } = model.forward(&images, Vec::new()).unwrap();
            let mut buffer = vec![0.0; model.all_reduce_len()];
            let loss = output.cross_entropy_for_logits(&labels);
            model
                .write_gradients(&loss, &statistics, &mut buffer)
                .unwrap();

            let leaves = weights.into_tensors().into_iter();
            let leaves = leaves.map(|(name, tensor)| (name, tensor.set_requires_grad(true)));
            let weights = Weights::new(leaves.collect());
            let logits = evaluate_layers(&spec, &weights, 0..spec.layers.len(), &images);
            let loss = logits.cross_entropy_for_logits(&labels);
            let leaves: Vec<Tensor> = spec
                .tensors()
                .iter()
                .map(|tensor| weights.tensors()[&tensor.name].shallow_clone())
                .collect();
            let gradients = Tensor::run_backward(&[loss], &leaves, false, false);
            let parts: Vec<Tensor> = gradients.iter().map(|part| part.flatten(0, -1)).collect();
            let expected = float_values(&Tensor::cat(&parts, 0));
            let largest = expected
                .iter()
                .fold(0f32, |most, value| most.max(value.abs()));
            for (value, expected) in buffer.iter().zip(expected) {
                assert!(
                    (value - expected).abs() <= 1e-5 * largest,
                    "got {value}, expected {expected}"
                );
            }
        }
    }

    /// Running statistics use momentum 0.1, only weights are decayed, and checkpoints round-trip.
    #[test]
    fn running_stats_update_and_round_trip() {
        crate::initialize();
        let spec = NetworkSpec {
            name: "x".to_owned(),
            input: [1, 1, 1],
            layers: vec![Layer::Flatten, Layer::Dense { units: 2 }, Layer::BatchNorm],
        };
        let weights = Weights::initial(&spec, 1);
        let mut model = Model::new(layers(&spec), &weights);
        model.update(|values, stretches| {
            assert_eq!(
                stretches,
                [(0..2, true), (2..4, false), (4..6, false), (6..8, false)]
            );
            values[3] = 7.0;
        });
        model.update_running_stats(&[4.0, 8.0, 12.0, 16.0], 4);
        let expected = [0.1, 0.2, 0.9 + 0.3, 0.9 + 0.4];
        for (value, expected) in model.statistics().iter().zip(expected) {
            assert!(
                (value - expected).abs() < 1e-6,
                "got {value}, expected {expected}"
            );
        }
        let mut state = State::default();
        model.save("net", &mut state);
        let mut other = Model::new(layers(&spec), &weights);
        other.restore("net", &mut state).unwrap();
        assert_eq!(other.parameters(), model.parameters());
        assert_eq!(other.statistics(), model.statistics());
        assert_eq!(float_values(other.weights().tensor(1, "bias")), [0.0, 7.0]);
    }
}
