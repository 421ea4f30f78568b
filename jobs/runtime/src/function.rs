//! Kernel of `evolve.function`.

use crate::KernelError;
use crate::device::GpuUse;
use crate::kernel::{Kernel, MapKernel, Output, Run, Work};
use evoring_jobs::kinds::function::{self, FunctionCall, Point};
use evoring_jobs_api::payload;
use std::time::{Duration, Instant};

/// Values of functions in closed form.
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
            KernelError::Unfit(format!(
                "{} has no value at {point:?}",
                call.function.name()
            ))
        })?;
        // It computes as long as it was asked to, as a real evaluation does.
        while begin.elapsed() < Duration::from_millis(call.delay_ms.into()) {
            std::hint::spin_loop();
        }
        Ok(Output::of(&value))
    }
}
