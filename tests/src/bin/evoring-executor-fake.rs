//! Executor with fake kernels for `evolve.prune`, which platform tests install as `evoring-executor-torch`.
//!
//! The fake kernels sleep instead of computing, so every stage lasts long enough to inject a fault and
//! several clusters fit on two cores. Everything around them is real: the step loop, all-reduce,
//! checkpoints and blobs. Set `EVORING_FAKE_NO_DELAY` to skip the sleeps, as reference runs do.

use evoring_executor::Backend;
use evoring_jobs::calls::{EVALUATE_CLASSIFY, TRAIN_CLASSIFY, TrainCall, TrainResult, decode};
use evoring_jobs::fake;
use evoring_jobs::kinds::prune::calls::{EVALUATE, RANK};
use evoring_protocol::Digest;
use evoring_protocol::work::KernelName;
use evoring_runtime::KernelError;
use evoring_runtime::checkpoint::State;
use evoring_runtime::device::GpuUse;
use evoring_runtime::kernel::{
    BufferLayout, GangKernel, Kernel, MapKernel, Output, Run, Task, Work,
};
use evoring_runtime::process_group::ProcessGroup;
use std::process::ExitCode;
use std::time::Duration;

const NUM_WEIGHTS: usize = 32;
const STEPS_PER_EPOCH: u64 = 25;
const STEP_MS: u64 = 30;

const KERNELS: &[Kernel] = &[
    kernel(TRAIN_CLASSIFY, Run::Gang(&FakeTraining)),
    kernel(RANK, Run::Map(|| Box::new(FakeMap { item_ms: 0 }))),
    kernel(EVALUATE, Run::Map(|| Box::new(FakeMap { item_ms: 200 }))),
    kernel(
        EVALUATE_CLASSIFY,
        Run::Map(|| Box::new(FakeMap { item_ms: 800 })),
    ),
];

const fn kernel(name: KernelName, run: Run) -> Kernel {
    let gpu = GpuUse::Never;
    Kernel { name, run, gpu }
}

fn main() -> ExitCode {
    evoring_executor::serve(Backend {
        kernels: &[evoring_runtime::KERNELS, KERNELS],
        initialize: || false,
        gpu_all_reduce: None,
    })
}

fn delay(milliseconds: u64) {
    if std::env::var_os("EVORING_FAKE_NO_DELAY").is_none() {
        std::thread::sleep(Duration::from_millis(milliseconds));
    }
}

/// Map kernel whose result is a pure function of the item.
struct FakeMap {
    item_ms: u64,
}

impl MapKernel for FakeMap {
    fn item(&mut self, work: &Work<'_>, item: &[u8]) -> Result<Output, KernelError> {
        delay(self.item_ms);
        let value = fake::compute(work.kernel, work.payload, item)
            .map_err(|error| KernelError::InvalidArgument(error.message))?;
        let files = Vec::new();
        Ok(Output { value, files })
    }
}

/// Gang kernel whose weights depend on every shard of every step, so that a lost or repeated step
/// changes the bytes of the model.
struct FakeTraining;

struct FakeTask {
    call: TrainCall,
    weights: Vec<f32>,
}

impl GangKernel for FakeTraining {
    fn exchange(&self, work: &Work<'_>) -> Result<BufferLayout, KernelError> {
        let TrainCall { shards, .. } = work.call()?;
        let values = NUM_WEIGHTS;
        Ok(BufferLayout { shards, values })
    }

    fn begin(&self, work: &Work<'_>, state: Option<State>) -> Result<Box<dyn Task>, KernelError> {
        let weights = match state {
            Some(mut state) => state.take("weights", NUM_WEIGHTS)?,
            None => {
                // Fine-tuning depends on the trained weights, which are among the inputs.
                let inputs = work.digests.iter().flat_map(|digest| digest.0);
                let seed: Vec<u8> = work.payload.iter().copied().chain(inputs).collect();
                Digest::of(&seed).0.map(f32::from).to_vec()
            }
        };
        let call = work.call()?;
        Ok(Box::new(FakeTask { call, weights }))
    }
}

impl Task for FakeTask {
    fn steps(&self) -> u64 {
        u64::from(self.call.recipe.epochs) * STEPS_PER_EPOCH
    }

    fn checkpoint_steps(&self) -> u64 {
        u64::from(self.call.checkpoint_steps)
    }

    fn state(&self) -> Result<State, KernelError> {
        let mut state = State::default();
        state.insert("weights", &self.weights);
        Ok(state)
    }

    fn step(
        &mut self,
        step: u64,
        group: &mut dyn ProcessGroup,
    ) -> Result<Vec<(&'static str, f64)>, KernelError> {
        delay(STEP_MS);
        for shard in group.shards() {
            let gradients = group.shard_buffer(shard).iter_mut();
            for (gradient, weight) in gradients.zip(&self.weights) {
                *gradient = 2.0 + (weight + step as f32 + shard as f32).sin();
            }
        }
        let gradients = group
            .all_reduce()
            .map_err(|lost| KernelError::lost(step, lost))?;
        for (weight, gradient) in self.weights.iter_mut().zip(gradients) {
            *weight -= 0.1 * gradient;
        }
        Ok(vec![("loss", 1.0 / (step + 1) as f64)])
    }

    fn finish(self: Box<Self>, work: &Work<'_>) -> Result<Output, KernelError> {
        let mut result: TrainResult = decode(&fake::trained(work.payload))?;
        let mut files = work.output();
        let weights = self.state()?.encode(self.steps())?;
        result.weights = files.write("model.safetensors", &weights)?;
        if let Some(dataset) = &mut result.metadata {
            dataset.classes = 10;
            dataset.class_names = files.write("classes.json", b"[]")?;
        }
        Ok(files.finish(&result))
    }
}
