//! Kernel `enrich.gce`: trains a graph network to predict objects removed from scenes. The last
//! step evaluates it.

use super::evaluate::{
    COOCCURRENCE_METHOD, MASKED_CONTROL, NETWORK_METHOD, POSTERIOR_METHOD, evaluate,
};
use super::grammar::Grammar;
use super::network::{Network, loss};
use super::scenes::{MaskedScene, SceneSet, read};
use crate::optim::{Optimizer, learning_rate};
use evoring_jobs::calls::OptimizerKind;
use evoring_jobs::kinds::enrich::{
    ModelFile, RoomAccuracy, Scenes, Scores, TrainCall, TrainResult, Vocabulary,
};
use evoring_jobs::random::{Purpose, Stream};
use evoring_jobs::report::json;
use evoring_runtime::KernelError;
use evoring_runtime::checkpoint::State;
use evoring_runtime::kernel::{BufferLayout, GangKernel, Output, Task, Work};
use evoring_runtime::process_group::{ProcessGroup, check_equal, rows_of};

/// First RNG stream index for removing objects in training; evaluation uses the lower ones.
const FIRST_TRAINING_STREAM: u64 = 2;

pub(super) struct Train;

/// Returns an upper bound on the vocabulary without reading the dataset, which could exceed the
/// rendezvous timeout.
fn max_vocabulary(call: &TrainCall) -> Vocabulary {
    let names = |count: u32| (0..count).map(|name| name.to_string()).collect();
    let [classes, predicates] = call.vocabulary_sizes;
    match call.scenes {
        Scenes::Rooms { .. } => Grammar::vocabulary(),
        Scenes::File(_) => Vocabulary {
            classes: names(classes),
            // Each predicate has an inverse.
            predicates: names(2 * predicates),
        },
    }
}

impl GangKernel for Train {
    fn exchange(&self, work: &Work<'_>) -> Result<BufferLayout, KernelError> {
        let call: TrainCall = work.call()?;
        let tensors = Network::tensors(&max_vocabulary(&call));
        let values: u64 = tensors.iter().map(|tensor| tensor.values()).sum();
        Ok(BufferLayout {
            shards: call.shards,
            values: values as usize + 1,
        })
    }

    fn begin(&self, work: &Work<'_>, state: Option<State>) -> Result<Box<dyn Task>, KernelError> {
        let call: TrainCall = work.call()?;
        let set = read(&call.scenes, call.vocabulary_sizes)?;
        if call.batch_size as usize > set.train.len() || call.batch_size < call.shards {
            let message = format!(
                "train.batch_size: expected a value from {} (number of shards) to {} (number of training scenes), got {}",
                call.shards,
                set.train.len(),
                call.batch_size
            );
            return Err(KernelError::InvalidArgument(message));
        }
        let network = Network::new(&set.vocabulary, None, call.seed);
        let mut training = Training {
            optimizer: Optimizer::new(OptimizerKind::Adam, 0.0, network.model.parameters().len()),
            network,
            grammar: matches!(call.scenes, Scenes::Rooms { .. }).then(Grammar::new),
            scores: Scores::default(),
            set,
            call,
        };
        if let Some(mut state) = state {
            training.network.model.restore("model", &mut state)?;
            training.optimizer.restore("optimizer", &mut state)?;
            let (expected, got) = (state.take_bytes("scenes")?, training.set.digest());
            if expected != got.0 {
                let message = "the dataset has changed since the checkpoint was written; submit the job again";
                return Err(KernelError::InvalidArgument(message.to_owned()));
            }
        }
        Ok(Box::new(training))
    }
}

struct Training {
    call: TrainCall,
    set: SceneSet,
    grammar: Option<Grammar>,
    network: Network,
    optimizer: Optimizer,
    /// Evaluation results, set by the last step.
    scores: Scores,
}

impl Training {
    fn steps_per_epoch(&self) -> u64 {
        self.set.train.len() as u64 / u64::from(self.call.batch_size)
    }

    /// Returns the number of steps before evaluation.
    fn training_steps(&self) -> u64 {
        self.steps_per_epoch() * u64::from(self.call.epochs)
    }

    /// Returns the global training batch for `step`: scenes with random objects removed.
    fn batch(&self, step: u64) -> Vec<MaskedScene> {
        let (epoch, place) = (step / self.steps_per_epoch(), step % self.steps_per_epoch());
        let mut order: Vec<usize> = (0..self.set.train.len()).collect();
        Stream::new(self.call.seed, Purpose::Order, epoch, 0).shuffle(&mut order);
        let batch = self.call.batch_size as usize;
        let chosen = order[place as usize * batch..].iter().take(batch).zip(0..);
        let puzzle = |(scene, sample): (&usize, u64)| {
            let mut stream = Stream::new(
                self.call.seed,
                Purpose::Removal,
                FIRST_TRAINING_STREAM + step,
                sample,
            );
            MaskedScene::new(&self.set.train[*scene], &mut stream)
        };
        chosen.map(puzzle).collect()
    }
}

impl Task for Training {
    fn steps(&self) -> u64 {
        self.training_steps() + 1
    }

    fn checkpoint_steps(&self) -> u64 {
        self.call.checkpoint_steps.max(1).into()
    }

    fn state(&self) -> Result<State, KernelError> {
        let mut state = State::default();
        self.network.model.save("model", &mut state);
        self.optimizer.save("optimizer", &mut state);
        state.insert("scenes", &self.set.digest().0);
        Ok(state)
    }

    fn step(
        &mut self,
        number: u64,
        gang: &mut dyn ProcessGroup,
    ) -> Result<Vec<(&'static str, f64)>, KernelError> {
        if number == 0 {
            check_equal(self.set.digest(), gang)?;
        }
        if number == self.training_steps() {
            let (set, grammar) = (&self.set, self.grammar.as_ref());
            self.scores = evaluate(&self.network, set, grammar, self.call.seed, gang)?;
            return Ok(Vec::new());
        }
        let batch = self.batch(number);
        let queries = batch.iter().map(|puzzle| puzzle.removed.len()).sum();
        let pairs = batch.iter().map(|puzzle| puzzle.relations.len()).sum();
        for shard in gang.shards() {
            let own = rows_of(shard, gang.shard_count(), batch.len());
            let forward = loss(&self.network, &batch[own], queries, pairs)?;
            let buffer = gang.shard_buffer(shard);
            let model = &self.network.model;
            let rest = model.write_gradients(&forward.output, &forward.statistics, buffer)?;
            rest[0] = forward.output.double_value(&[]) as f32;
        }
        let sum = gang
            .all_reduce()
            .map_err(|lost| KernelError::lost(number, lost))?;
        let (gradients, rest) = sum.split_at(self.network.model.parameters().len());
        let loss = f64::from(rest[0]);
        if !loss.is_finite() {
            let message =
                format!("step {number}: the loss is {loss}; a lower train.learning_rate may help");
            return Err(KernelError::InvalidArgument(message));
        }
        let rate = learning_rate(self.call.learning_rate, 0, number, self.training_steps());
        let optimizer = &mut self.optimizer;
        self.network.model.update(|values, stretches| {
            optimizer.step(values, gradients, 1.0, rate, stretches);
        });
        Ok(vec![("loss", loss)])
    }

    fn finish(self: Box<Self>, work: &Work<'_>) -> Result<Output, KernelError> {
        let model = ModelFile {
            format: "enrich.gce/1".to_owned(),
            vocabulary: self.set.vocabulary.clone(),
        };
        let mut files = work.output();
        let find = |name: &str| self.scores.methods.iter().find(|found| found.name == name);
        let recall = |name: &str| find(name).and_then(|found| found.recall);
        let room = |name: &str| find(name).and_then(|found| found.room_accuracy);
        let result = TrainResult {
            weights: files.write(
                "model.safetensors",
                &self.network.model.weights().to_bytes()?,
            )?,
            model: files.write("model.json", &json(&model))?,
            scores: files.write("scores.json", &json(&self.scores))?,
            recall: recall(NETWORK_METHOD).unwrap_or_default(),
            cooccurrence_recall: recall(COOCCURRENCE_METHOD).unwrap_or_default(),
            recall_upper_bound: recall(POSTERIOR_METHOD),
            valid_relations: self.scores.valid_relations,
            rooms: room(MASKED_CONTROL)
                .zip(room(NETWORK_METHOD))
                .map(|(given, enriched)| RoomAccuracy {
                    input_only: given,
                    enriched,
                }),
        };
        Ok(files.finish(&result))
    }
}
