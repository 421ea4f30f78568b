//! Kernel `train.classify`: supervised data-parallel training.
//!
//! The global batch is split into `shards` micro-batches. Each rank writes its shards' gradients,
//! batch-norm statistics and loss to buffers, which are all-reduced along a fixed tree; all ranks
//! then take the same step. Results are bitwise independent of rank count and interruptions.

use super::batch::{BatchLoader, MicroBatch};
use super::inference::{ImagePrediction, check_output, predict_sharded, score, summary};
use super::network;
use crate::data::{self, Images, Split, image_names, load, part_indices};
use crate::error::torch_error;
use crate::optim::{Optimizer, learning_rate};
use crate::training::{Forward, Model, Prefetch};
use evoring_jobs::calls::{
    ClassifierEvaluation, OptimizerKind, TrainCall, TrainResult, decode, encode,
};
use evoring_jobs::data::{DataSpec, DataSubset, DatasetMetadata};
use evoring_jobs::kinds::classify::Epoch;
use evoring_jobs::report::json;
use evoring_protocol::Digest;
use evoring_runtime::KernelError;
use evoring_runtime::checkpoint::State;
use evoring_runtime::kernel::{BufferLayout, GangKernel, Output, Task, Work};
use evoring_runtime::process_group::{ProcessGroup, SingleProcess};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Instant;
use tch::Tensor;

pub(super) struct Train;

impl GangKernel for Train {
    /// Sizes the all-reduce buffer: gradients, batch statistics and loss. Loading images here could
    /// exceed the rendezvous timeout.
    fn exchange(&self, work: &Work<'_>) -> Result<BufferLayout, KernelError> {
        let mut call: TrainCall = work.call()?;
        if let Some(left_out) = &call.left_out {
            call.data = data::infer_missing_settings(&call.data, left_out)?;
            call.fit_network().map_err(KernelError::InvalidArgument)?;
        }
        Ok(BufferLayout {
            shards: call.shards,
            values: network::all_reduce_len(&call)? + 1,
        })
    }

    fn begin(&self, work: &Work<'_>, state: Option<State>) -> Result<Box<dyn Task>, KernelError> {
        let (call, found) = resolve_call(work)?;
        let mut training = Training::begin(call, found, work.inputs)?;
        if let Some(state) = state {
            training.restore(state)?;
        }
        Ok(Box::new(training))
    }
}

/// Dataset metadata and the content of `classes.json`.
type DatasetInfo = (DatasetMetadata, Vec<u8>);

/// Decodes the training settings and infers omitted ones from the dataset.
fn resolve_call(work: &Work<'_>) -> Result<(TrainCall, Option<DatasetInfo>), KernelError> {
    let mut call: TrainCall = work.call()?;
    let Some(left_out) = &call.left_out else {
        return Ok((call, None));
    };
    let found = data::inspect_dataset(&call.data, left_out)?;
    call.apply_metadata(&found.0)
        .map_err(KernelError::InvalidArgument)?;
    Ok((call, Some(found)))
}

/// Trains on a single rank for `steps` steps, ignoring the recipe's epochs. Divergence is not an
/// error; check the weights.
///
/// # Errors
/// Returns an error if the data or model cannot be loaded or a step fails.
pub(crate) fn train_single_rank(
    call: TrainCall,
    steps: u64,
    inputs: &[PathBuf],
) -> Result<Model, KernelError> {
    let mut training = Training::begin(call, None, inputs)?;
    training.steps = steps;
    let values = training.model.all_reduce_len() + 1;
    let mut gang = SingleProcess::new(training.call.shards, values);
    for step in 0..steps {
        training.train(step, &mut gang)?;
    }
    Ok(training.model)
}

/// Phase that a step of a classifier training job runs: training, validation or testing.
#[derive(Clone, Copy)]
enum Step {
    /// Runs the optimizer step with this index.
    Train(u64),
    /// Evaluates on the validation set after an epoch.
    Validate,
    /// Evaluates on the test set after the last epoch.
    Test,
}

/// Validation and test images.
struct EvalData {
    /// Indices of the training split's images that are held out for validation.
    validation_indices: Vec<u32>,
    test: Arc<Images>,
    /// File names of the test images; empty if the dataset format has none.
    names: Vec<String>,
}

impl EvalData {
    fn new(data: &DataSpec, maker: &BatchLoader) -> Result<Self, KernelError> {
        let selection = part_indices(data, DataSubset::Validation, maker.images().count())?;
        let test = load(data, Split::Test)?.images;
        let names = image_names(data, Split::Test)?;
        Ok(Self {
            validation_indices: selection,
            test,
            names,
        })
    }
}

struct Training {
    call: Arc<TrainCall>,
    dataset_info: Option<DatasetInfo>,
    model: Model,
    optimizer: Optimizer,
    loader: BatchLoader,
    /// Batch prefetcher, started at this process's first step.
    batches: Option<Prefetch<Vec<MicroBatch>>>,
    steps: u64,
    /// Sum of the per-step mean losses in the current epoch, and the number of steps summed.
    epoch_loss: (f64, u64),
    /// Validation and test data, if the run is evaluated.
    eval_data: Option<EvalData>,
    /// Training loss and validation score of each completed epoch.
    history: Vec<Epoch>,
    /// Predictions on the test set, filled in by the job's last step.
    test_predictions: Vec<ImagePrediction>,
}

impl Training {
    fn begin(
        call: TrainCall,
        found: Option<DatasetInfo>,
        inputs: &[PathBuf],
    ) -> Result<Self, KernelError> {
        let model = network::model(&call, inputs)?;
        let call = Arc::new(call);
        let maker = BatchLoader::new(Arc::clone(&call))?;
        let scored_images = call.is_scored.then(|| EvalData::new(&call.data, &maker));
        let recipe = &call.recipe;
        let rule = OptimizerKind::Sgd {
            momentum: recipe.momentum,
        };
        Ok(Self {
            optimizer: Optimizer::new(rule, recipe.weight_decay, model.parameters().len()),
            model,
            steps: maker.steps_per_epoch() * u64::from(recipe.epochs),
            call,
            dataset_info: found,
            loader: maker,
            batches: None,
            epoch_loss: (0.0, 0),
            eval_data: scored_images.transpose()?,
            history: Vec::new(),
            test_predictions: Vec::new(),
        })
    }

    fn restore(&mut self, mut state: State) -> Result<(), KernelError> {
        let mut data = Digest([0; 32]);
        data.0.copy_from_slice(&state.take::<u8>("data", 32)?);
        if data != self.loader.data_digest() {
            return Err(KernelError::DatasetMismatch {
                path: state.path().to_owned(),
                expected: data,
                got: self.loader.data_digest(),
            });
        }
        self.model.restore("model", &mut state)?;
        self.optimizer.restore("optimizer", &mut state)?;
        let loss = state.take::<f64>("epoch_loss", 1)?[0];
        let count = state.take::<i64>("epoch_steps", 1)?[0];
        self.epoch_loss = (loss, count.cast_unsigned());
        if self.call.is_scored {
            self.history = decode(&state.take_bytes("history")?)?;
        }
        Ok(())
    }

    fn plan(&self, number: u64) -> Step {
        let steps = self.loader.steps_per_epoch();
        let each = steps + u64::from(self.call.is_scored);
        match (number / each, number % each) {
            (epoch, _) if epoch >= self.call.recipe.epochs.into() => Step::Test,
            (epoch, place) if place < steps => Step::Train(epoch * steps + place),
            _ => Step::Validate,
        }
    }

    /// Runs training step `number` (zero-based) and returns its progress metrics.
    fn train(
        &mut self,
        number: u64,
        gang: &mut dyn ProcessGroup,
    ) -> Result<Vec<(&'static str, f64)>, KernelError> {
        let begin = Instant::now();
        let (maker, shards) = (&self.loader, gang.shards());
        let batches = self.batches.get_or_insert_with(|| {
            let mut maker = maker.clone();
            Prefetch::new(number..self.steps, move |step| {
                let shards = shards.clone();
                Ok(shards.map(|shard| maker.micro_batch(step, shard)).collect())
            })
        });
        for (shard, micro_batch) in gang.shards().zip(batches.take()?) {
            self.compute_shard(&micro_batch, number, gang.shard_buffer(shard))?;
        }
        let sum = gang
            .all_reduce()
            .map_err(|lost| KernelError::lost(number, lost))?;
        let recipe = &self.call.recipe;
        let warmup = recipe.warmup_steps.into();
        let rate = learning_rate(recipe.learning_rate, warmup, number, self.steps);
        let (gradients, statistics) = sum.split_at(self.model.parameters().len());
        let each = 1.0 / recipe.batch_size as f32;
        self.model.update(|values, stretches| {
            self.optimizer
                .step(values, gradients, each, rate, stretches);
        });
        self.model
            .update_running_stats(statistics, self.call.shards);
        let loss =
            f64::from(sum.last().copied().unwrap_or_default()) / f64::from(recipe.batch_size);
        if number.is_multiple_of(self.loader.steps_per_epoch()) {
            self.epoch_loss = (0.0, 0);
        }
        self.epoch_loss = (self.epoch_loss.0 + loss, self.epoch_loss.1 + 1);
        let seconds = begin.elapsed().as_secs_f64();
        let speed = f64::from(recipe.batch_size) / seconds.max(1e-9);
        Ok(vec![("loss", loss), ("images/s", speed)])
    }

    /// Writes gradients of the summed loss, batch statistics and the summed loss into `buffer`.
    fn compute_shard(
        &self,
        batch: &MicroBatch,
        step: u64,
        buffer: &mut [f32],
    ) -> Result<(), KernelError> {
        let [channels, height, width] = self.call.data.shape.map(i64::from);
        let images = Tensor::from_slice(&batch.pixels).view([-1, channels, height, width]);
        let labels = Tensor::from_slice(&batch.labels);
        let streams = batch.streams(self.call.seed, step);
        let Forward { output, statistics } = self.model.forward(&images, streams)?;
        check_output(
            &output,
            batch.labels.len() as i64,
            self.call.data.num_classes,
        )?;
        let sum = tch::Reduction::Sum;
        let loss = output
            .f_cross_entropy_loss(&labels, None::<Tensor>, sum, -100, 0.0)
            .map_err(torch_error)?;
        let rest = self.model.write_gradients(&loss, &statistics, buffer)?;
        rest[0] = loss.double_value(&[]) as f32;
        Ok(())
    }
}

impl Task for Training {
    fn steps(&self) -> u64 {
        match self.call.is_scored {
            true => self.steps + u64::from(self.call.recipe.epochs) + 1,
            false => self.steps,
        }
    }

    fn checkpoint_steps(&self) -> u64 {
        self.call.checkpoint_steps.max(1).into()
    }

    fn state(&self) -> Result<State, KernelError> {
        let (loss, count) = self.epoch_loss;
        let mut state = State::default();
        self.model.save("model", &mut state);
        self.optimizer.save("optimizer", &mut state);
        state.insert("epoch_loss", &[loss]);
        state.insert("epoch_steps", &[count.cast_signed()]);
        state.insert("data", &self.loader.data_digest().0);
        if self.call.is_scored {
            state.insert("history", &encode(&self.history));
        }
        Ok(state)
    }

    fn step(
        &mut self,
        number: u64,
        gang: &mut dyn ProcessGroup,
    ) -> Result<Vec<(&'static str, f64)>, KernelError> {
        let (model, data) = (&self.model, &self.call.data);
        let (step, scored_images) = (self.plan(number), &self.eval_data);
        let answers = match (step, scored_images) {
            (Step::Train(step), _) => {
                let values = self.train(step, gang)?;
                let loss = values.first().map_or(0.0, |(_, loss)| *loss);
                if loss.is_finite() {
                    return Ok(values);
                }
                let message =
                    format!("step {step}: the loss is {loss}; a lower learning_rate may help");
                return Err(KernelError::InvalidArgument(message));
            }
            (
                Step::Validate,
                Some(EvalData {
                    validation_indices: selection,
                    ..
                }),
            ) => predict_sharded(model, data, self.loader.images(), selection, gang)?,
            (Step::Test, Some(EvalData { test, .. })) => {
                let all: Vec<u32> = (0..test.count() as u32).collect();
                predict_sharded(model, data, test, &all, gang)?
            }
            (Step::Validate | Step::Test, None) => return Ok(Vec::new()),
        };
        let score = score(&answers);
        if matches!(step, Step::Test) {
            self.test_predictions = answers;
        } else {
            let loss = self.epoch_loss.0 / self.epoch_loss.1.max(1) as f64;
            self.history.push(Epoch { loss, score });
        }
        Ok(vec![("accuracy", 100.0 * score.accuracy())])
    }

    fn finish(self: Box<Self>, work: &Work<'_>) -> Result<Output, KernelError> {
        // No later loss would reveal that the final update diverged.
        if let Some((tensor, value)) = self.model.find_non_finite() {
            let message = format!(
                "step {}: tensor {tensor} holds {value}, expected finite numbers; a lower learning_rate may help",
                self.steps
            );
            return Err(KernelError::InvalidArgument(message));
        }
        let path = work.file("model")?;
        self.model.write(&path)?;
        let mut files = work.output();
        let weights = files.add(path)?;
        if let Some((_, names)) = &self.dataset_info {
            files.write("classes.json", names)?;
        }
        let scored = match self.history.last().zip(self.eval_data.as_ref()) {
            Some((last, scored_images)) => Some(ClassifierEvaluation {
                validation: last.score,
                test: score(&self.test_predictions),
                history: files.write("history.json", &json(&self.history))?,
                predictions: files.write(
                    "test_predictions.json",
                    &json(&summary(&self.test_predictions, &scored_images.names)),
                )?,
            }),
            None => None,
        };
        let result = TrainResult {
            weights,
            steps: self.steps,
            final_loss: self.epoch_loss.0 / self.epoch_loss.1.max(1) as f64,
            data: self.loader.data_digest(),
            metadata: self.dataset_info.map(|(facts, _)| facts),
            evaluation: scored,
        };
        Ok(files.finish(&result))
    }
}
