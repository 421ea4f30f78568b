//! `evoring-executor-torch`: runs everything that `evoring-executor` runs, and the built-in methods.

mod nccl;

use evoring_executor::Backend;
use std::process::ExitCode;

fn main() -> ExitCode {
    evoring_executor::serve(Backend {
        kernels: &[evoring_runtime::KERNELS, evoring_torch::KERNELS],
        initialize: || {
            evoring_torch::initialize();
            evoring_torch::device::device().is_cuda()
        },
        gpu_all_reduce: Some(&nccl::Nccl),
    })
}
