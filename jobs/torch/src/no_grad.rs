//! Runs map kernels with autograd disabled.

use evoring_runtime::KernelError;
use evoring_runtime::kernel::{MapKernel, Output, Work};

/// Wrapper that initializes libtorch and runs a per-item kernel under [`tch::no_grad`].
pub(crate) struct NoGrad<K>(pub K);

impl<K: MapKernel> MapKernel for NoGrad<K> {
    fn item(&mut self, work: &Work<'_>, item: &[u8]) -> Result<Output, KernelError> {
        crate::initialize();
        tch::no_grad(|| self.0.item(work, item))
    }
}
