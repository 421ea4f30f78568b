//! Conversion of libtorch errors.

use evoring_runtime::KernelError;

/// Converts a libtorch error, for `map_err`. Neither type belongs to this crate, so `From` is not possible.
pub(crate) fn torch_error(error: tch::TchError) -> KernelError {
    KernelError::Library {
        name: "libtorch",
        source: Box::new(error),
    }
}
