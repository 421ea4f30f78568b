//! Kernel of the `evolve.function` job, which evaluates test functions for optimizers.

use crate::KernelError;
use crate::device::GpuUse;
use crate::kernel::{Kernel, MapKernel, Output, Run, Work};
use evoring_jobs::kinds::function::{self, FunctionCall, Point};
use evoring_jobs_api::payload;
use std::time::{Duration, Instant};

/// Kernel that evaluates a closed-form optimization test function at a point.
pub const EVALUATE: Kernel = Kernel {
    name: function::EVALUATE,
    run: Run::Map(|| Box::new(Evaluate)),
    gpu: GpuUse::Never,
};

struct Evaluate;

impl MapKernel for Evaluate {
    fn item(&mut self, work: &Work<'_>, item: &[u8]) -> Result<Output, KernelError> {
        let begin = Instant::now();
        let call: FunctionCall = work.call()?;
        let point: Point = payload::decode(item)?;
        let value = call.function.value(&point).ok_or_else(|| {
            KernelError::InvalidArgument(format!(
                "{} is undefined at {point:?}",
                call.function.name()
            ))
        })?;
        // Busy-wait, so that the delay uses CPU like a real evaluation.
        while begin.elapsed() < Duration::from_millis(call.delay_ms.into()) {
            std::hint::spin_loop();
        }
        Ok(Output::of(&value))
    }
}
