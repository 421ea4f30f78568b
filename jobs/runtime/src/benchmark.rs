//! Kernel of the `benchmark.allreduce` job, which measures all-reduce latency.

use crate::KernelError;
use crate::checkpoint::State;
use crate::device::GpuUse;
use crate::kernel::{BufferLayout, GangKernel, Kernel, Output, Run, Task, Work};
use crate::process_group::ProcessGroup;
use evoring_jobs::kinds::benchmark::{self, AllReduceCall, AllReduceTimings};
use std::time::Instant;

/// Kernel that measures all-reduce latency.
pub const ALL_REDUCE: Kernel = Kernel {
    name: benchmark::ALL_REDUCE,
    run: Run::Gang(&AllReduceBenchmark),
    gpu: GpuUse::Never,
};

struct AllReduceBenchmark;

struct AllReduceTask {
    call: AllReduceCall,
    sums: AllReduceTimings,
}

impl GangKernel for AllReduceBenchmark {
    fn exchange(&self, work: &Work<'_>) -> Result<BufferLayout, KernelError> {
        let AllReduceCall { shards, values, .. } = work.call()?;
        Ok(BufferLayout {
            shards,
            values: values as usize,
        })
    }

    fn begin(&self, work: &Work<'_>, _: Option<State>) -> Result<Box<dyn Task>, KernelError> {
        let sums = AllReduceTimings {
            ranks: 0,
            hosts: 0,
            seconds: Vec::new(),
        };
        Ok(Box::new(AllReduceTask {
            call: work.call()?,
            sums,
        }))
    }
}

impl Task for AllReduceTask {
    fn steps(&self) -> u64 {
        u64::from(self.call.iterations) + 1
    }

    fn checkpoint_steps(&self) -> u64 {
        // No checkpoints: a restarted benchmark measures from scratch.
        u64::MAX
    }

    fn state(&self) -> Result<State, KernelError> {
        Ok(State::default())
    }

    fn step(
        &mut self,
        number: u64,
        gang: &mut dyn ProcessGroup,
    ) -> Result<Vec<(&'static str, f64)>, KernelError> {
        let lost = |lost| KernelError::lost(number, lost);
        let own = gang.shards();
        for shard in own.clone() {
            gang.shard_buffer(shard).fill(shard as f32 + 1.0);
        }
        // The gather acts as a barrier, so all ranks start together.
        let rank = gang.rank() as f32;
        let ranks = gang.gather(&vec![vec![rank]; own.len()]).map_err(lost)?;
        let began = Instant::now();
        let sum = gang.all_reduce().map_err(lost)?;
        let seconds = began.elapsed().as_secs_f32();
        let (first, last) = (sum.first().copied(), sum.last().copied());
        let shards = gang.shard_count() as f32;
        let expected = Some(shards * (shards + 1.0) / 2.0);
        if (first, last) != (expected, expected) {
            let message =
                format!("all-reduce returned {first:?} … {last:?}, expected {expected:?}");
            return Err(KernelError::InvalidArgument(message));
        }
        let times = gang.gather(&vec![vec![seconds]; own.len()]).map_err(lost)?;
        let most = |values: &[Vec<f32>]| values.iter().flatten().copied().fold(0.0, f32::max);
        let seconds = most(&times);
        if number > 0 {
            self.sums.seconds.push(seconds);
        }
        self.sums.ranks = most(&ranks) as u32 + 1;
        self.sums.hosts = gang.place().hosts;
        Ok(vec![("ms", f64::from(seconds) * 1e3)])
    }

    fn finish(self: Box<Self>, _: &Work<'_>) -> Result<Output, KernelError> {
        Ok(Output::of(&self.sums))
    }
}
