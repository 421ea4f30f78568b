//! Size-limited file reads and safetensors serialization.

use crate::KernelError;
use safetensors::tensor::{Dtype, TensorView};
use std::path::Path;

/// Reads a file of at most `limit` bytes.
pub fn read_bounded(path: &Path, limit: u64) -> Result<Vec<u8>, KernelError> {
    let bytes = std::fs::metadata(path)
        .map_err(KernelError::io(path))?
        .len();
    if bytes > limit {
        return Err(KernelError::corrupt(
            path,
            limit,
            format!("{bytes} bytes, expected at most {limit}"),
        ));
    }
    std::fs::read(path).map_err(KernelError::io(path))
}

/// Serializes tensors as safetensors, in a deterministic order.
pub fn write_tensors<'a>(
    tensors: impl Iterator<Item = (&'a str, Dtype, Vec<usize>, &'a [u8])>,
) -> Result<Vec<u8>, KernelError> {
    let unfit =
        |e: safetensors::SafeTensorError| KernelError::InvalidArgument(format!("safetensors: {e}"));
    let views: Result<Vec<_>, _> = tensors
        .map(|(name, kind, shape, bytes)| {
            TensorView::new(kind, shape, bytes).map(|view| (name, view))
        })
        .collect();
    safetensors::serialize(views.map_err(unfit)?, None).map_err(unfit)
}
