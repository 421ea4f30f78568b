//! An executor's numerics class: the build and hardware within which results are bit-identical.
//!
//! Executors with and without libtorch report the same class, so that they can work on one job.

use crate::device;
use evoring_protocol::numerics::{EXECUTOR_ENVIRONMENT, NumericsClass};

/// Version of libtorch that tch is built against; results are reproducible only within one version.
const LIBTORCH: &str = "2.13.0";

/// Returns this process's numerics class: the Evoring and libtorch versions, the slot's GPU, the
/// CPU vendor (which selects libtorch's matmul kernels), and the environment variables that affect
/// kernel selection.
pub fn numerics_class() -> NumericsClass {
    let settings = EXECUTOR_ENVIRONMENT.map(|(name, _)| {
        let value = std::env::var(name).unwrap_or_else(|_| "unset".to_owned());
        format!("{name}={value}")
    });
    let gpu = device::slot_gpu().map_or_else(String::new, |gpu| format!("{gpu}/"));
    NumericsClass(format!(
        "evoring-{}/libtorch-{LIBTORCH}/{gpu}cpu-{}/{}",
        env!("CARGO_PKG_VERSION"),
        cpu_vendor(),
        settings.join(",")
    ))
}

/// Returns the CPU vendor ID from `/proc/cpuinfo`, such as "AuthenticAMD".
fn cpu_vendor() -> String {
    let text = std::fs::read_to_string("/proc/cpuinfo").unwrap_or_default();
    let line = text
        .lines()
        .find_map(|line| line.strip_prefix("vendor_id")?.split_once(':'));
    line.map_or("unknown", |(_, maker)| maker.trim()).to_owned()
}
