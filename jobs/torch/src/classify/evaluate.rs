//! Kernel `evaluate.classify`: measures a network's test accuracy and inference time with libtorch.

use super::{check_call, check_chromosome};
use crate::data;
use crate::nn::forward::{batches, count_correct, evaluate_layers};
use crate::nn::weights::Weights;
use evoring_jobs::calls::{self, EvaluateCall, EvaluateItem, EvaluateResult, Score};
use evoring_jobs::data::DataSubset;
use evoring_jobs::network::NetworkSpec;
use evoring_runtime::KernelError;
use evoring_runtime::kernel::{MapKernel, Output, Work};
use rustix::time::{ClockId, clock_gettime};
use std::time::{Duration, Instant};
use tch::Tensor;

/// Minimum and maximum number of forward passes timed to measure inference time.
const TIMED_PASSES: std::ops::RangeInclusive<usize> = 5..=31;
const TIMING_BUDGET: Duration = Duration::from_millis(500);

pub(super) struct Evaluate;

impl MapKernel for Evaluate {
    fn item(&mut self, work: &Work<'_>, item: &[u8]) -> Result<Output, KernelError> {
        Ok(Output::of(&evaluate(work, &calls::decode(item)?)?))
    }
}

/// Measures the test accuracy and inference time of one network.
fn evaluate(work: &Work<'_>, item: &EvaluateItem) -> Result<EvaluateResult, KernelError> {
    let call: EvaluateCall = work.call()?;
    check_call(&call.network, &call.data)?;
    let (spec, weights) = load_network(&call, item, work)?;
    let prepared = data::prepare(&call.data, DataSubset::Test)?;
    let [channels, height, width] = call.data.shape.map(i64::from);
    let images = Tensor::from_slice(&prepared.images).view([-1, channels, height, width]);
    let labels: Vec<i64> = prepared
        .labels
        .iter()
        .map(|label| i64::from(*label))
        .collect();
    let labels = Tensor::from_slice(&labels);
    // Copy each batch so that its memory alignment does not depend on its offset.
    let run = |start, count| {
        evaluate_layers(
            &spec,
            &weights,
            0..spec.layers.len(),
            &images.narrow(0, start, count).copy(),
        )
    };
    let total = labels.size()[0];
    let correct = batches(total, call.batch_size)
        .map(|(start, count)| count_correct(&run(start, count), &labels.narrow(0, start, count)))
        .sum();
    let images = total.min(i64::from(call.batch_size.max(1)));
    let nanoseconds = min_cpu_nanoseconds(|| {
        let logits = run(0, images);
        // Read a value to force the computation to complete.
        let _ = logits.double_value(&[0, 0]);
    });
    let nanoseconds_per_image = nanoseconds / images.max(1) as u64;
    Ok(EvaluateResult {
        score: Score {
            correct,
            total: total as u32,
        },
        data: prepared.digest,
        nanoseconds_per_image,
    })
}

/// Returns the network to evaluate: full, pruned from the full weights, or loaded already pruned.
fn load_network(
    call: &EvaluateCall,
    item: &EvaluateItem,
    work: &Work<'_>,
) -> Result<(NetworkSpec, Weights), KernelError> {
    let (path, _) = work.input(item.input)?;
    let Some(chromosome) = &item.chromosome else {
        return Ok((call.network.clone(), Weights::load(path, &call.network)?));
    };
    check_chromosome(&call.network, chromosome)?;
    let small = call.network.pruned(chromosome);
    let weights = match item.is_pruned {
        true => Weights::load(path, &small)?,
        false => Weights::load(path, &call.network)?.pruned(&call.network, chromosome),
    };
    Ok((small, weights))
}

/// Returns the minimum thread CPU time over several passes. Other slots run concurrently, so wall
/// time would include scheduling delays; the fastest pass had the least cache interference.
fn min_cpu_nanoseconds(mut pass: impl FnMut()) -> u64 {
    let begin = Instant::now();
    let mut least = Duration::MAX;
    let mut passes = 0;
    while passes < *TIMED_PASSES.start()
        || (passes < *TIMED_PASSES.end() && begin.elapsed() < TIMING_BUDGET)
    {
        let before = thread_time();
        pass();
        least = least.min(thread_time().saturating_sub(before));
        passes += 1;
    }
    least.as_nanos() as u64
}

/// Returns this thread's CPU time.
fn thread_time() -> Duration {
    let time = clock_gettime(ClockId::ThreadCPUTime);
    Duration::new(time.tv_sec as u64, time.tv_nsec as u32)
}

#[cfg(test)]
mod tests {
    use super::*;

    // Time spent waiting for another thread is not measured, but the thread's own work is.
    #[test]
    fn waiting_is_not_measured() {
        let stretch = Duration::from_millis(20);
        let others = || {
            let begin = Instant::now();
            while begin.elapsed() < stretch {
                std::hint::spin_loop();
            }
        };
        let measured = min_cpu_nanoseconds(|| {
            std::thread::scope(|scope| {
                scope.spawn(others);
            });
        });
        assert!(
            Duration::from_nanos(measured) < stretch,
            "measured {measured} ns, but the thread only waited for {stretch:?}"
        );
        let work = min_cpu_nanoseconds(|| {
            let begin = thread_time();
            while thread_time() - begin < Duration::from_millis(2) {}
        });
        assert!(
            work >= 2_000_000,
            "measured {work} ns for 2 ms of computation"
        );
    }
}
