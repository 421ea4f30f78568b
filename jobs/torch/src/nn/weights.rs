//! Network weights: safetensors I/O, initialization and pruning.

use evoring_jobs::evolution::Chromosome;
use evoring_jobs::network::{NetworkSpec, Tensor as Described};
use evoring_jobs::random::{Purpose, Stream};
use evoring_protocol::named_files;
use evoring_runtime::KernelError;
use evoring_runtime::files::{read_bounded, write_tensors};
use safetensors::tensor::{Dtype, SafeTensors};
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use tch::Tensor;

/// Maximum size of a weights file.
const MAX_FILE_BYTES: u64 = 8 << 30;

/// Initialization gain for backbones, PyTorch's default. Adam's steps are too small relative to
/// He-initialized weights.
pub const DEFAULT_INIT_GAIN: f64 = 1.0;

/// A state dict of `f32` tensors, named and shaped as [`NetworkSpec::tensors`] lists them.
#[derive(Debug)]
pub struct Weights(BTreeMap<String, Tensor>);

impl Weights {
    /// Wraps `f32` tensors, named and shaped as in PyTorch's `state_dict`.
    pub fn new(tensors: BTreeMap<String, Tensor>) -> Self {
        Self(tensors)
    }

    /// Returns tensor `name` of layer `layer`: `f32`, shaped as [`NetworkSpec::tensors`] lists it.
    ///
    /// # Panics
    /// Panics if there is no such tensor.
    pub fn tensor(&self, layer: usize, name: &str) -> &Tensor {
        let key = format!("{layer}.{name}");
        self.0
            .get(&key)
            .unwrap_or_else(|| panic!("missing tensor {key} in the weights"))
    }

    /// Returns all tensors by name: `f32`, shaped as in PyTorch's `state_dict`.
    pub fn tensors(&self) -> &BTreeMap<String, Tensor> {
        &self.0
    }

    /// Unwraps the tensors: `f32`, shaped as in PyTorch's `state_dict`.
    pub fn into_tensors(self) -> BTreeMap<String, Tensor> {
        self.0
    }

    /// Creates He-initialized weights; see [`Weights::initial_with_gain`].
    pub fn initial(spec: &NetworkSpec, seed: u64) -> Self {
        Self::initial_with_gain(spec.tensors(), seed, 6.0)
    }

    /// Creates seeded weights, uniform within `±√(gain / fan_in)`. Gain 6 is He initialization (He
    /// et al. 2015, §2.2), 1 is PyTorch's default. Biases are 0 and batch-norm scales 1.
    pub fn initial_with_gain(tensors: Vec<Described>, seed: u64, gain: f64) -> Self {
        let tensors = tensors.into_iter().enumerate().map(|(index, tensor)| {
            let values = tensor.values() as usize;
            let data = if tensor.shape.len() > 1 {
                let inputs: u64 = tensor.shape[1..].iter().product();
                let bound = (gain / inputs as f64).sqrt();
                let mut stream = Stream::new(seed, Purpose::Weights, index as u64, 0);
                (0..values)
                    .map(|_| ((2.0 * stream.uniform() - 1.0) * bound) as f32)
                    .collect()
            } else {
                // The only one-dimensional weights are batch-norm scales.
                let is_scale =
                    tensor.name.ends_with(".weight") || tensor.name.ends_with("running_var");
                vec![if is_scale { 1f32 } else { 0f32 }; values]
            };
            let shaped = shaped(&data, &tensor.shape);
            (tensor.name, shaped)
        });
        Self(tensors.collect())
    }

    /// Reads a safetensors file that must hold exactly the tensors of `spec`.
    pub fn load(path: &Path, spec: &NetworkSpec) -> Result<Self, KernelError> {
        Self::read(path, spec.tensors(), Some(&spec.name))
    }

    /// Reads the `expected` tensors from a safetensors file, ignoring any others.
    pub fn load_subset(path: &Path, expected: Vec<Described>) -> Result<Self, KernelError> {
        Self::read(path, expected, None)
    }

    /// Reads the `expected` tensors from a safetensors file; if `whole` is set, others are an
    /// error.
    fn read(
        path: &Path,
        expected: Vec<Described>,
        whole: Option<&str>,
    ) -> Result<Self, KernelError> {
        let bytes = read_bounded(path, MAX_FILE_BYTES)?;
        let file = SafeTensors::deserialize(&bytes)
            .map_err(|e| KernelError::corrupt(path, 0, e.to_string()))?;
        if let Some(name) = whole
            && file.len() != expected.len()
        {
            let (got, expected) = (file.len(), expected.len());
            let message = format!("{got} tensors, expected {expected} for network {name:?}");
            return Err(KernelError::corrupt(path, 8, message));
        }
        let mut tensors = BTreeMap::new();
        for tensor in expected {
            let view = file
                .tensor(&tensor.name)
                .map_err(|e| KernelError::corrupt(path, 8, e.to_string()))?;
            let shape: Vec<u64> = view.shape().iter().map(|size| *size as u64).collect();
            if shape != tensor.shape || view.dtype() != Dtype::F32 {
                let message = format!(
                    "tensor {}: {:?} of shape {shape:?}, expected F32 of shape {:?}",
                    tensor.name,
                    view.dtype(),
                    tensor.shape
                );
                return Err(KernelError::corrupt(path, 8, message));
            }
            tensors.insert(tensor.name, shaped(&floats(view.data()), &tensor.shape));
        }
        Ok(Self(tensors))
    }

    /// Serializes the weights as safetensors, deterministically.
    pub fn to_bytes(&self) -> Result<Vec<u8>, KernelError> {
        let data: Vec<(&String, Vec<usize>, Vec<u8>)> = self
            .0
            .iter()
            .map(|(name, tensor)| (name, sizes(tensor), float_bytes(tensor)))
            .collect();
        write_tensors(data.iter().map(|(name, shape, bytes)| {
            (name.as_str(), Dtype::F32, shape.clone(), bytes.as_slice())
        }))
    }

    /// Returns the weights in contiguous (channels-first) memory format.
    pub fn with_channels_first(&self) -> Self {
        Self(
            self.0
                .iter()
                .map(|(name, tensor)| (name.clone(), tensor.contiguous()))
                .collect(),
        )
    }

    /// Returns the weights with convolutions in channels-last memory format.
    pub fn with_channels_last(&self) -> Self {
        let last = |tensor: &Tensor| match tensor.dim() {
            4 => tensor
                .permute([0, 2, 3, 1])
                .contiguous()
                .permute([0, 3, 1, 2]),
            _ => tensor.shallow_clone(),
        };
        Self(
            self.0
                .iter()
                .map(|(name, tensor)| (name.clone(), last(tensor)))
                .collect(),
        )
    }

    /// Returns the weights of the pruned network: the kept filters and their kept input channels.
    pub fn pruned(&self, spec: &NetworkSpec, chromosome: &Chromosome) -> Self {
        let mut tensors = BTreeMap::new();
        for cut in spec.kept_indices(chromosome) {
            let outputs = index_tensor(&cut.outputs);
            for name in ["weight", "bias", "running_mean", "running_var"] {
                let key = format!("{}.{name}", cut.layer);
                let Some(tensor) = self.0.get(&key) else {
                    continue;
                };
                let kept = tensor.index_select(0, &outputs);
                let kept = match tensor.dim() {
                    1 => kept,
                    _ => kept.index_select(1, &index_tensor(&cut.inputs)),
                };
                tensors.insert(key, kept);
            }
        }
        Self(tensors)
    }
}

/// Finds a job's pretrained weights: an upload, an absolute path, or a path in the datasets
/// directory.
///
/// # Errors
/// Returns an error if the file does not exist.
pub fn resolve_pretrained(path: &str) -> Result<PathBuf, KernelError> {
    let path = named_files::path(path);
    match path.exists() {
        true => Ok(path),
        false => Err(KernelError::WeightsNotFound { path }),
    }
}

/// Converts indices to a one-dimensional `i64` tensor.
fn index_tensor(indices: &[u32]) -> Tensor {
    Tensor::from_slice(
        &indices
            .iter()
            .map(|index| i64::from(*index))
            .collect::<Vec<i64>>(),
    )
}

/// Decodes little-endian `f32` values.
pub fn floats(bytes: &[u8]) -> Vec<f32> {
    bytes
        .chunks_exact(4)
        .map(|four| f32::from_le_bytes([four[0], four[1], four[2], four[3]]))
        .collect()
}

/// Serializes a tensor's elements as little-endian `f32` values.
fn float_bytes(tensor: &Tensor) -> Vec<u8> {
    float_values(tensor)
        .iter()
        .flat_map(|value| value.to_le_bytes())
        .collect()
}

/// Copies a tensor to a vector in row-major order.
///
/// `tensor`: any shape, `f32`.
pub fn float_values(tensor: &Tensor) -> Vec<f32> {
    let mut values = vec![0f32; tensor.numel()];
    tensor.contiguous().copy_data(&mut values, tensor.numel());
    values
}

fn sizes(tensor: &Tensor) -> Vec<usize> {
    tensor.size().iter().map(|size| *size as usize).collect()
}

fn shaped(values: &[f32], shape: &[u64]) -> Tensor {
    Tensor::from_slice(values).view(
        shape
            .iter()
            .map(|size| *size as i64)
            .collect::<Vec<i64>>()
            .as_slice(),
    )
}
