//! Training state and its checkpoint format: a safetensors file with named tensors and `step`.

use crate::KernelError;
use crate::files::{read_bounded, write_tensors};
use safetensors::tensor::{Dtype, SafeTensors};
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

/// Maximum size of a checkpoint file, in bytes.
const MAX_BYTES: u64 = 16 << 30;
/// Name of the tensor that holds the number of completed steps.
const STEP: &str = "step";

/// An element type of checkpoint tensors.
pub trait Element: Copy {
    /// The safetensors dtype of this element type.
    const DTYPE: Dtype;
    /// Serializes values in little-endian order.
    fn to_bytes(values: &[Self]) -> Vec<u8>;
    /// Deserializes little-endian values.
    fn from_bytes(bytes: &[u8]) -> Vec<Self>;
}

macro_rules! elements {
    ($($type:ty: $dtype:ident),*) => {
        /// The dtypes that a checkpoint may contain.
        const DTYPES: &[Dtype] = &[$(Dtype::$dtype),*];

        $(impl Element for $type {
            const DTYPE: Dtype = Dtype::$dtype;

            #[inline]
            fn to_bytes(values: &[Self]) -> Vec<u8> {
                values.iter().flat_map(|value| value.to_le_bytes()).collect()
            }

            #[inline]
            fn from_bytes(bytes: &[u8]) -> Vec<Self> {
                let (words, _) = bytes.as_chunks();
                words.iter().map(|word| Self::from_le_bytes(*word)).collect()
            }
        })*
    };
}

elements!(f32: F32, f64: F64, i64: I64, u8: U8);

/// A tensor as little-endian bytes.
#[derive(Debug)]
struct RawTensor {
    dtype: Dtype,
    shape: Vec<usize>,
    bytes: Vec<u8>,
}

/// Training state: everything the next step depends on, except the kernel arguments.
#[derive(Debug, Default)]
pub struct State {
    tensors: BTreeMap<String, RawTensor>,
    /// Path of the checkpoint that this state was loaded from, for error messages.
    path: PathBuf,
}

impl State {
    /// Adds a named one-dimensional tensor to the training state.
    pub fn insert<T: Element>(&mut self, name: &str, values: &[T]) {
        let tensor = RawTensor {
            dtype: T::DTYPE,
            shape: vec![values.len()],
            bytes: T::to_bytes(values),
        };
        self.tensors.insert(name.to_owned(), tensor);
    }

    /// Returns the total size of the checkpoint's tensors in bytes, excluding the file header.
    pub fn bytes(&self) -> u64 {
        self.tensors
            .values()
            .map(|tensor| tensor.bytes.len() as u64)
            .sum()
    }

    /// Returns the path of the checkpoint that this training state was loaded from.
    pub fn path(&self) -> &Path {
        &self.path
    }

    /// Removes and returns a one-dimensional tensor of `length` elements of type `T`.
    ///
    /// # Errors
    /// Returns an error if the tensor is missing or has a different dtype or shape.
    pub fn take<T: Element>(&mut self, name: &str, length: usize) -> Result<Vec<T>, KernelError> {
        let expected = format!("expected {:?} [{length}]", T::DTYPE);
        match self.tensors.remove(name) {
            Some(tensor) if tensor.dtype == T::DTYPE && tensor.shape == [length] => {
                Ok(T::from_bytes(&tensor.bytes))
            }
            Some(RawTensor { dtype, shape, .. }) => {
                Err(self.corrupt(format!("{name}: {dtype:?} {shape:?}, {expected}")))
            }
            None => Err(self.corrupt(format!("{name} is missing, {expected}"))),
        }
    }

    /// Removes and returns a byte tensor of any length.
    ///
    /// # Errors
    /// Returns an error if there is no byte tensor with this name.
    pub fn take_bytes(&mut self, name: &str) -> Result<Vec<u8>, KernelError> {
        let length = self
            .tensors
            .get(name)
            .map_or(0, |tensor| tensor.bytes.len());
        self.take(name, length)
    }

    fn corrupt(&self, message: String) -> KernelError {
        KernelError::corrupt(&self.path, 8, message)
    }

    /// Serializes the state as a checkpoint of `step`.
    ///
    /// # Errors
    /// Returns an error if safetensors rejects the header.
    pub fn encode(&self, step: u64) -> Result<Vec<u8>, KernelError> {
        let step = step.to_le_bytes();
        let tensors = self.tensors.iter().map(|(name, tensor)| {
            (
                name.as_str(),
                tensor.dtype,
                tensor.shape.clone(),
                &tensor.bytes[..],
            )
        });
        write_tensors(tensors.chain([(STEP, Dtype::I64, vec![1], &step[..])]))
    }

    /// Writes a checkpoint file atomically.
    ///
    /// # Errors
    /// Returns an error if the file cannot be written.
    pub fn save(&self, step: u64, path: &Path) -> Result<(), KernelError> {
        let bytes = self.encode(step)?;
        let temporary = path.with_extension("part");
        std::fs::write(&temporary, bytes).map_err(KernelError::io(&temporary))?;
        std::fs::rename(&temporary, path).map_err(KernelError::io(path))
    }

    /// Loads the checkpoint taken after `step` steps.
    ///
    /// # Errors
    /// Returns an error if the file is unreadable, corrupt, or from a different step.
    pub fn load(path: &Path, step: u64) -> Result<Self, KernelError> {
        Self::decode(&read_bounded(path, MAX_BYTES)?, path, step)
    }

    /// Deserializes a checkpoint; `path` is used only in error messages.
    ///
    /// # Errors
    /// Returns an error if the data is corrupt or from a different step.
    pub fn decode(bytes: &[u8], path: &Path, step: u64) -> Result<Self, KernelError> {
        let corrupt = |message: String| KernelError::corrupt(path, 8, message);
        let file = SafeTensors::deserialize(bytes).map_err(|e| corrupt(e.to_string()))?;
        let mut state = Self {
            tensors: BTreeMap::new(),
            path: path.to_owned(),
        };
        for (name, view) in file.iter() {
            if !DTYPES.contains(&view.dtype()) {
                return Err(corrupt(format!(
                    "{name}: unsupported dtype {:?} in checkpoint",
                    view.dtype()
                )));
            }
            let tensor = RawTensor {
                dtype: view.dtype(),
                shape: view.shape().to_vec(),
                bytes: view.data().to_vec(),
            };
            state.tensors.insert(name.to_owned(), tensor);
        }
        let got = state.take::<i64>(STEP, 1)?[0];
        if got != step.cast_signed() {
            return Err(corrupt(format!(
                "checkpoint of step {got}, expected step {step}"
            )));
        }
        Ok(state)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Checkpoint tensors round-trip, and reading with a wrong step, dtype or length is an error.
    #[test]
    fn round_trip_checks_step_dtype_and_length() {
        let mut state = State::default();
        state.insert("weights", &[0.5f32, -1.0]);
        state.insert("digest", &[7u8; 3]);
        let bytes = state.encode(4).unwrap();
        let decode = |step| State::decode(&bytes, Path::new("checkpoint"), step);
        assert_eq!(
            decode(4).unwrap().take::<f32>("weights", 2).unwrap(),
            [0.5, -1.0]
        );
        assert_eq!(decode(4).unwrap().take_bytes("digest").unwrap(), [7; 3]);
        assert!(decode(5).is_err());
        assert!(decode(4).unwrap().take::<f64>("weights", 2).is_err());
        assert!(decode(4).unwrap().take::<f32>("weights", 1).is_err());
    }
}
