//! `evoring-executor`: runs users' programs and Python calls. It does not link libtorch.

use evoring_executor::Backend;
use std::process::ExitCode;

fn main() -> ExitCode {
    evoring_executor::serve(Backend {
        kernels: &[evoring_runtime::KERNELS],
        initialize: || false,
        gpu_all_reduce: None,
    })
}
