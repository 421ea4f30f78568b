//! Kernel `reid.train`: trains a re-identification encoder.
//!
//! The first and last steps evaluate retrieval. Each epoch in between trains on pseudo-labels from
//! clustering, or on ground-truth labels.
//!
//! Embeddings are all-gathered and every rank computes the global loss, so hard mining spans all
//! shards. Each shard then backpropagates its own embeddings' gradient. Results are bitwise
//! independent of the number of ranks.

use super::classifier::{Classifier, centroids};
use super::clusters::cluster;
use super::dataset::{ReidDataset, read};
use super::encoder::{extract_embeddings, images, l2_normalize, modules, recalibrate};
use super::evaluate::evaluate_retrieval;
use super::figure::render_ranking;
use super::labels::{self, Members};
use super::objective::{View, loss};
use super::views::{Augmenter, Batch, batch};
use crate::error::torch_error;
use crate::nn::tensors;
use crate::nn::weights::{DEFAULT_INIT_GAIN, Weights, float_values, resolve_pretrained};
use crate::optim::{Optimizer, learning_rate};
use crate::training::{Model, Prefetch};
use evoring_jobs::calls::encode;
use evoring_jobs::kinds::reid::{
    Epoch, History, Labels, RetrievalEvaluation, TrainCall, TrainResult,
};
use evoring_protocol::Digest;
use evoring_runtime::KernelError;
use evoring_runtime::checkpoint::State;
use evoring_runtime::kernel::{BufferLayout, GangKernel, Output, Task, Work};
use evoring_runtime::process_group::{ProcessGroup, check_equal, rows_of};
use serde::{Deserialize, Serialize};
use std::time::Instant;
use tch::{Kind, Tensor};

pub(super) struct Train;

impl GangKernel for Train {
    fn exchange(&self, work: &Work<'_>) -> Result<BufferLayout, KernelError> {
        let call: TrainCall = work.call()?;
        let tensors = tensors(&modules(&call.encoder));
        let values: u64 = tensors.iter().map(|tensor| tensor.values()).sum();
        Ok(BufferLayout {
            shards: call.shards,
            values: values as usize,
        })
    }

    fn begin(&self, work: &Work<'_>, state: Option<State>) -> Result<Box<dyn Task>, KernelError> {
        let mut training = Training::begin(work)?;
        if let Some(state) = state {
            training.restore(state)?;
        }
        Ok(Box::new(training))
    }
}

/// A sampled batch and the augmented pixels of each of this rank's shards.
type PreparedBatch = (Batch, Vec<Vec<f32>>);

struct Training {
    call: TrainCall,
    set: ReidDataset,
    /// Whether the encoder was pretrained on another dataset in an earlier stage.
    is_pretrained: bool,
    model: Model,
    optimizer: Optimizer,
    /// EMA teacher, if the objective uses one.
    teacher: Option<Model>,
    /// Classifier heads: none, the student's, or the student's and the EMA teacher's.
    classifiers: Vec<Classifier>,
    /// Prefetcher of the current epoch's remaining batches.
    batches: Option<Prefetch<PreparedBatch>>,
    progress: TrainingState,
    /// PNG of example queries and their top matches, rendered by the final evaluation.
    gallery: Option<Vec<u8>>,
}

/// Checkpointed state other than models and optimizers.
#[derive(Default, Serialize, Deserialize)]
struct TrainingState {
    /// Digest of the dataset.
    dataset_digest: [u8; 32],
    /// Image indices grouped by their label in the current epoch.
    members: Members,
    history: History,
}

impl Training {
    fn begin(work: &Work<'_>) -> Result<Self, KernelError> {
        let call: TrainCall = work.call()?;
        let set = read(&call.dataset, &call.encoder)?;
        if call.is_scored {
            set.check_evaluable()?;
        }
        let modules = modules(&call.encoder);
        let described = tensors(&modules);
        let given = call
            .weights
            .as_deref()
            .map(resolve_pretrained)
            .transpose()?;
        let weights = match work.inputs.first().or(given.as_ref()) {
            Some(path) => Weights::load_subset(path, described)?,
            None => Weights::initial_with_gain(described, call.seed, DEFAULT_INIT_GAIN),
        };
        let model = Model::new(modules.clone(), &weights);
        let has_slow_copy = call.objective.has_ema_teacher();
        let rest = TrainingState {
            dataset_digest: set.digest().0,
            ..TrainingState::default()
        };
        Ok(Self {
            is_pretrained: !work.inputs.is_empty(),
            optimizer: optimizer(&call, &model),
            teacher: has_slow_copy.then(|| Model::new(modules, &weights)),
            model,
            classifiers: Vec::new(),
            batches: None,
            progress: rest,
            gallery: None,
            set,
            call,
        })
    }

    fn restore(&mut self, mut state: State) -> Result<(), KernelError> {
        self.model.restore("model", &mut state)?;
        self.optimizer.restore("optimizer", &mut state)?;
        let rest: TrainingState = evoring_jobs::calls::decode(&state.take_bytes("rest")?)?;
        if rest.dataset_digest != self.progress.dataset_digest {
            return Err(KernelError::DatasetMismatch {
                path: state.path().to_owned(),
                expected: Digest(rest.dataset_digest),
                got: Digest(self.progress.dataset_digest),
            });
        }
        if let Some(slow) = &mut self.teacher {
            slow.restore("slow", &mut state)?;
        }
        self.progress = rest;
        if !self.progress.members.is_empty() {
            let size = [self.progress.members.len() as i64, self.embedding_dim()];
            self.make_classifiers(&Tensor::zeros(size, (Kind::Float, tch::Device::Cpu)));
            for (name, classifier) in ["classifier", "slow_classifier"]
                .iter()
                .zip(&mut self.classifiers)
            {
                classifier.restore(name, &mut state)?;
            }
        }
        Ok(())
    }

    fn embedding_dim(&self) -> i64 {
        self.call.encoder.backbone.embedding_dim().into()
    }

    fn make_classifiers(&mut self, rows: &Tensor) {
        let count = match &self.call.objective {
            objective if objective.has_ema_teacher() => 2,
            objective if objective.has_classifier() => 1,
            _ => 0,
        };
        let decay = self.call.recipe.weight_decay;
        let classifiers = (0..count).map(|_| Classifier::from_centroids(rows.copy(), decay));
        self.classifiers = classifiers.collect();
    }

    /// Returns the number of training steps, excluding the initial and final evaluation steps.
    fn training_steps(&self) -> u64 {
        u64::from(self.call.recipe.epochs) * u64::from(self.call.recipe.steps_per_epoch)
    }

    /// Evaluates retrieval; the last evaluation also renders the ranking figure.
    fn evaluate(
        &mut self,
        is_last: bool,
        gang: &mut dyn ProcessGroup,
    ) -> Result<RetrievalEvaluation, KernelError> {
        if !self.call.is_scored {
            return Ok(RetrievalEvaluation::default());
        }
        let (found, rows) = evaluate_retrieval(&self.model, &self.set, &self.call, gang)?;
        if is_last {
            self.gallery = Some(render_ranking(&rows)?);
        }
        Ok(found)
    }

    /// Labels the training images for an epoch, by clustering or ground truth; a retry gives the
    /// same labels.
    fn assign_labels(
        &mut self,
        epoch: u64,
        gang: &mut dyn ProcessGroup,
    ) -> Result<(), KernelError> {
        let call = &self.call;
        let own = extract_embeddings(&self.model, &self.set.train, call.skip_corrupt, gang)?;
        let rows = l2_normalize(&own.rows);
        let found = match &call.labels {
            Labels::GroundTruth => labels::ground_truth(&self.set.train, &own.image_indices)?,
            Labels::Clusters(settings) => {
                let found = cluster(&rows, settings, gang)?;
                labels::with_label_noise(found, settings.label_noise, call.seed, epoch)
            }
        };
        let members = labels::group_by_label(&found);
        let people = self.set.train.identities();
        let people = people.map(|all| {
            own.image_indices
                .iter()
                .map(|index| all[*index].id)
                .collect::<Vec<_>>()
        });
        self.progress.history.epochs.truncate(epoch as usize);
        self.progress.history.epochs.push(Epoch {
            clusters: members.len() as u32,
            outliers: found.iter().filter(|label| label.is_none()).count() as u32,
            ari: people.map(|people| labels::adjusted_rand_index(&found, &people)),
            loss: 0.0,
        });
        if members.len() < 2 {
            // Too few labels to train on: keep the previous epoch's labels, if there are any.
            return match self.progress.members.is_empty() {
                true => Err(labels::too_few_labels(&found, &call.labels)),
                false => Ok(()),
            };
        }
        if epoch == 0 || matches!(call.labels, Labels::Clusters(_)) {
            self.optimizer = optimizer(&self.call, &self.model);
            self.make_classifiers(&centroids(&rows, &members));
        }
        let picture = |row: usize| own.image_indices[row];
        let indices = |members: Vec<usize>| members.into_iter().map(picture).collect();
        self.progress.members = members.into_iter().map(indices).collect();
        Ok(())
    }

    /// Starts prefetching the batches from `step` to the end of its epoch.
    fn prefetch(&self, step: u64, gang: &dyn ProcessGroup) -> Prefetch<PreparedBatch> {
        let (recipe, seed) = (self.call.recipe.clone(), self.call.seed);
        let (members, shards, all) = (
            self.progress.members.clone(),
            gang.shards(),
            gang.shard_count(),
        );
        let maker = Augmenter {
            images: self.set.train.clone(),
            augmentation: recipe.augmentation.clone(),
            views: recipe.num_views,
            seed,
        };
        let each = u64::from(recipe.steps_per_epoch);
        Prefetch::new(step..(step / each + 1) * each, move |step| {
            let batch = batch(&recipe, &members, seed, step);
            let values = shards.clone().map(|shard| {
                let places = rows_of(shard, all, batch.image_indices.len());
                maker.make_views(step, &batch, places)
            });
            let values = values.collect::<Result<_, _>>()?;
            Ok((batch, values))
        })
    }

    /// Runs the zero-based training step `step` and returns the loss.
    fn train(&mut self, step: u64, gang: &mut dyn ProcessGroup) -> Result<f64, KernelError> {
        if self.batches.is_none() {
            self.batches = Some(self.prefetch(step, gang));
        }
        let Some((batch, values)) = self.batches.as_mut().map(Prefetch::take).transpose()? else {
            return Ok(0.0);
        };
        let lost = |lost| KernelError::lost(step, lost);

        // Forward pass per shard: the student's embeddings, followed by the EMA teacher's.
        let (mut passes, mut own) = (Vec::new(), Vec::new());
        for values in &values {
            let images = images(values, &self.set.train);
            let (mut outputs, mut statistics) = (Vec::new(), Vec::new());
            for group in images.split(self.call.recipe.ghost_batch_size.into(), 0) {
                let forward = self.model.forward(&group, Vec::new())?;
                outputs.push(forward.output);
                statistics.push(forward.statistics);
            }
            let output = Tensor::cat(&outputs, 0);
            let mut gathered = float_values(&output);
            if let Some(slow) = &self.teacher {
                gathered.extend(float_values(&slow.evaluate(&images)?));
            }
            passes.push((output, statistics));
            own.push(gathered);
        }
        let all = gang.gather(&own).map_err(lost)?;

        // Every rank computes the loss over the global batch.
        let copies = 1 + i64::from(self.teacher.is_some());
        let views = i64::from(self.call.recipe.num_views);
        let size = [
            gang.shard_count().into(),
            copies,
            views,
            -1,
            self.embedding_dim(),
        ];
        let all = Tensor::from_slice(&all.concat()).view(size);
        let features = all.select(1, 0).contiguous().set_requires_grad(true);
        let labels = Tensor::from_slice(&batch.labels);
        let see = |features: &Tensor, classifier: Option<&Classifier>| {
            let view = |view: i64| {
                let features = features.select(1, view).reshape([-1, self.embedding_dim()]);
                let logits = classifier.map(|classifier| classifier.logits(&features));
                View { features, logits }
            };
            (0..views).map(view).collect::<Vec<View>>()
        };
        let seen = see(&features, self.classifiers.first());
        let slow = match &self.teacher {
            Some(_) => tch::no_grad(|| see(&all.select(1, 1), self.classifiers.get(1))),
            None => Vec::new(),
        };
        let loss = loss(&self.call.objective, &seen, &slow, &labels);
        // A classifier used only by the agreement filter gets no gradient.
        let goal = &self.call.objective;
        let learns = goal.ce_weight > 0.0 || goal.distill_weight > 0.0;
        let classifier = self.classifiers.first().filter(|_| learns);
        let leaves: Vec<&Tensor> = std::iter::once(&features)
            .chain(classifier.map(Classifier::rows))
            .collect();
        let gradients =
            Tensor::f_run_backward(&[&loss], &leaves, false, false).map_err(torch_error)?;

        // Backward pass per shard.
        for (shard, (output, statistics)) in gang.shards().zip(&passes) {
            let gradient = gradients[0]
                .get(shard.into())
                .reshape(output.size().as_slice());
            let product = (output * gradient).sum(Kind::Float);
            let sums = sum_statistics(statistics);
            self.model
                .write_gradients(&product, &sums, gang.shard_buffer(shard))?;
        }
        let batches = gang.shard_count() * passes.first().map_or(1, |pass| pass.1.len()) as u32;
        let sum = gang.all_reduce().map_err(lost)?;
        let (parameters, statistics) = sum.split_at(self.model.parameters().len());
        let recipe = &self.call.recipe;
        let warmup = recipe.warmup_steps.into();
        let steps = self.training_steps();
        let rate = learning_rate(recipe.learning_rate, warmup, step, steps);
        self.model.update(|values, stretches| {
            self.optimizer
                .step(values, parameters, 1.0, rate, stretches);
        });
        self.model.update_running_stats(statistics, batches);
        if let (Some(classifier), Some(gradient)) = (self.classifiers.first_mut(), gradients.get(1))
        {
            classifier.step(gradient, rate);
        }
        self.ema_update(step);
        Ok(loss.double_value(&[]))
    }

    /// Updates the EMA teacher. The decay ramps up from 0.
    fn ema_update(&mut self, step: u64) {
        let Some(slow) = &mut self.teacher else {
            return;
        };
        let keep = (1.0 - 1.0 / (step + 1) as f64).min(self.call.objective.ema_decay);
        slow.ema_update(&self.model, keep as f32);
        if let [classifier, slow] = &mut self.classifiers[..] {
            slow.ema_update(classifier, keep);
        }
    }
}

/// Returns mAP and rank-1 accuracy in percent, for progress reports.
fn progress_metrics(found: &RetrievalEvaluation) -> Vec<(&'static str, f64)> {
    let Some(scores) = found.scores else {
        return Vec::new();
    };
    let shown = [("mAP", scores.mean_ap), ("rank-1", scores.cmc[0])];
    shown
        .map(|(name, value)| (name, 100.0 * f64::from(value)))
        .into()
}

/// Sums the batch-norm statistics of all ghost batches, tensor by tensor.
fn sum_statistics(groups: &[Vec<Tensor>]) -> Vec<Tensor> {
    let Some((first, others)) = groups.split_first() else {
        return Vec::new();
    };
    let sum = |(place, first): (usize, &Tensor)| {
        others
            .iter()
            .fold(first.copy(), |sum, group| sum + &group[place])
    };
    first.iter().enumerate().map(sum).collect()
}

fn optimizer(call: &TrainCall, model: &Model) -> Optimizer {
    Optimizer::new(
        call.recipe.optimizer,
        call.recipe.weight_decay,
        model.parameters().len(),
    )
}

impl Task for Training {
    fn steps(&self) -> u64 {
        self.training_steps() + 2
    }

    fn checkpoint_steps(&self) -> u64 {
        self.call.checkpoint_steps.max(1).into()
    }

    fn state(&self) -> Result<State, KernelError> {
        let mut state = State::default();
        self.model.save("model", &mut state);
        self.optimizer.save("optimizer", &mut state);
        if let Some(slow) = &self.teacher {
            slow.save("slow", &mut state);
        }
        for (name, classifier) in ["classifier", "slow_classifier"]
            .iter()
            .zip(&self.classifiers)
        {
            classifier.save(name, &mut state);
        }
        state.insert("rest", &encode(&self.progress));
        Ok(state)
    }

    fn step(
        &mut self,
        number: u64,
        gang: &mut dyn ProcessGroup,
    ) -> Result<Vec<(&'static str, f64)>, KernelError> {
        let begin = Instant::now();
        if number == 0 {
            check_equal(self.set.digest(), gang)?;
            if self.is_pretrained {
                recalibrate(
                    &mut self.model,
                    &self.set.train,
                    self.call.skip_corrupt,
                    gang,
                )?;
                if let Some(slow) = &mut self.teacher {
                    slow.ema_update(&self.model, 0.0);
                }
            }
            let found = self.evaluate(false, gang)?;
            let values = progress_metrics(&found);
            self.progress.history.before = Some(found);
            return Ok(values);
        }
        if number > self.training_steps() {
            let found = self.evaluate(true, gang)?;
            let values = progress_metrics(&found);
            self.progress.history.after = Some(found);
            return Ok(values);
        }
        let (step, steps) = (number - 1, u64::from(self.call.recipe.steps_per_epoch));
        if step.is_multiple_of(steps) {
            self.batches = None;
            self.assign_labels(step / steps, gang)?;
        }
        let loss = self.train(step, gang)?;
        if !loss.is_finite() {
            let message =
                format!("step {number}: the loss is {loss}; a lower train.learning_rate may help");
            return Err(KernelError::InvalidArgument(message));
        }
        let recipe = &self.call.recipe;
        let pictures = f64::from(recipe.num_identities * recipe.num_instances * recipe.num_views);
        let speed = pictures / begin.elapsed().as_secs_f64().max(1e-9);
        let mut values = vec![("loss", loss), ("images/s", speed)];
        if let Some(epoch) = self.progress.history.epochs.last_mut() {
            epoch.loss += loss / steps as f64;
            values.push(("clusters", epoch.clusters.into()));
            values.push(("outliers", epoch.outliers.into()));
        }
        Ok(values)
    }

    fn finish(self: Box<Self>, work: &Work<'_>) -> Result<Output, KernelError> {
        let mut files = work.output();
        let weights = files.write("encoder.safetensors", &self.model.weights().to_bytes()?)?;
        let TrainingState { history, .. } = &self.progress;
        let text = serde_json::to_vec(history)
            .map_err(|error| KernelError::InvalidArgument(error.to_string()))?;
        let scores = [&history.before, &history.after].map(|found| found.as_ref()?.scores);
        let history = files.write("history.json", &text)?;
        let gallery = self
            .gallery
            .as_ref()
            .map(|gallery| files.write("gallery.png", gallery));
        let result = TrainResult {
            weights,
            history,
            gallery: gallery.transpose()?,
            scores: scores[0]
                .zip(scores[1])
                .map(|(before, after)| [before, after]),
        };
        Ok(files.finish(&result))
    }
}
