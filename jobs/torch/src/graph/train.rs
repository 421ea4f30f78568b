//! Training and evaluation of a teacher graph network and its distilled students for one seed.

use super::adjacency::Adjacency;
use super::batch::{Batch, Connectivity, RngStream, Splits};
use super::network::{Network, NetworkOutput};
use crate::nn::weights::float_values;
use crate::optim::{Optimizer, learning_rate};
use evoring_jobs::calls::OptimizerKind;
use evoring_jobs::kinds::graph::{DistillCall, Method};
use evoring_jobs::random::{Purpose, Stream};
use evoring_runtime::KernelError;
use tch::{Kind, Reduction, Tensor};

/// Softmax temperature for logit distillation (Hinton et al. 2015, §2).
const TEMPERATURE: f64 = 2.0;

/// One seed's distillation experiment: the data and teacher outputs that all students share.
pub struct Study<'a> {
    call: &'a DistillCall,
    splits: &'a Splits,
    seed: u64,
    /// Cached teacher output for each training batch; empty until the teacher is trained.
    train_outputs: Vec<TeacherOutput>,
    /// Cached teacher output for each test batch.
    test_outputs: Vec<TeacherOutput>,
}

/// Teacher output for one batch, computed once because batches are fixed.
struct TeacherOutput {
    output: NetworkOutput,
    /// Row-major hidden features and their width.
    hidden: (Vec<f32>, usize),
    /// Teacher's log-softmax similarity of each node to its neighbors; `None` for point clouds.
    structure: Option<Vec<f32>>,
}

/// Runs a network in eval mode without gradients.
pub fn evaluate(network: &Network, batch: &Batch) -> NetworkOutput {
    tch::no_grad(|| network.run(batch, &batch.with_loops(), false))
}

fn row_major_features(hidden: &Tensor) -> (Vec<f32>, usize) {
    (float_values(&hidden.detach()), hidden.size()[1] as usize)
}

/// Returns the supervised loss, weighted per row.
fn label_loss(sides: &Splits, logits: &Tensor, batch: &Batch, weights: &Tensor) -> Tensor {
    let labels = batch.labels.size()[1] as f64;
    match sides.is_single_label {
        true => -(logits.log_softmax(1, Kind::Float) * &batch.labels * weights).sum(Kind::Float),
        false => {
            let weights = weights / labels;
            let none = None::<&Tensor>;
            logits.binary_cross_entropy_with_logits(
                &batch.labels,
                Some(&weights),
                none,
                Reduction::Sum,
            )
        }
    }
}

impl<'a> Study<'a> {
    /// Trains the teacher and caches its output for every batch.
    ///
    /// # Errors
    /// Returns an error if training diverges or a libtorch operation fails.
    pub fn new(
        call: &'a DistillCall,
        sides: &'a Splits,
        seed: u64,
    ) -> Result<(Self, Network), KernelError> {
        let mut study = Self {
            call,
            splits: sides,
            seed,
            train_outputs: Vec::new(),
            test_outputs: Vec::new(),
        };
        let teacher = study.train_network(Method::Teacher)?;
        let output = |batch: &Batch| {
            let seen = evaluate(&teacher, batch);
            let hidden = row_major_features(&seen.hidden);
            let structure = match &batch.connectivity {
                Connectivity::Edges(links) => {
                    Some(links.local_structure(&hidden.0, hidden.1, &call.distillation))
                }
                Connectivity::Knn { .. } => None,
            };
            TeacherOutput {
                output: seen,
                hidden,
                structure,
            }
        };
        let [train, test] =
            [&sides.train, &sides.test].map(|side| side.iter().map(output).collect());
        (study.train_outputs, study.test_outputs) = (train, test);
        Ok((study, teacher))
    }

    /// Trains a network with `method`. All students share the same initialization and batch order.
    ///
    /// # Errors
    /// Returns an error if training diverges or a libtorch operation fails.
    pub fn train_network(&self, method: Method) -> Result<Network, KernelError> {
        let mut seeds = RngStream::Seeds.stream(self.seed, 0);
        let [teacher, student] = [(); 2].map(|()| seeds.bits());
        let (size, seed) = match method {
            Method::Teacher => (&self.call.teacher, teacher),
            _ => (&self.call.student, student),
        };
        let first = &self.splits.train[0];
        let shape = [&first.features, &first.labels].map(|values| values.size()[1] as usize);
        let adapted = (method == Method::FitNet).then(|| self.train_outputs[0].hidden.1);
        let is_clouds = self.call.source.is_point_clouds();
        let mut network = Network::new(size, shape, is_clouds, adapted, seed);
        self.train(&mut network, method)?;
        Ok(network)
    }

    fn train(&self, network: &mut Network, method: Method) -> Result<(), KernelError> {
        let batches = &self.splits.train;
        let links: Vec<Adjacency> = batches.iter().map(Batch::with_loops).collect();
        let is_teacher = method == Method::Teacher;
        let decay = if is_teacher {
            0.0
        } else {
            self.call.weight_decay
        };
        let mut optimizer =
            Optimizer::new(OptimizerKind::Adam, decay, network.model.parameters().len());
        let mut sums = vec![0f32; network.model.all_reduce_len()];
        let mut order: Vec<usize> = (0..batches.len()).collect();
        let epochs = u64::from(self.call.epochs) * batches.len() as u64;
        let steps = epochs.max(self.call.steps.into());
        for step in 0..steps {
            let place = (step % batches.len() as u64) as usize;
            if place == 0 {
                Stream::new(self.seed, Purpose::Order, step, 0).shuffle(&mut order);
            }
            let number = order[place];
            let batch = &batches[number];
            let weights = if is_teacher {
                &batch.teacher_weights
            } else {
                &batch.student_weights
            };
            tch::with_grad(|| {
                let seen = network.run(batch, &links[number], true);
                let mut loss = label_loss(self.splits, &seen.logits, batch, weights);
                if let Some(teacher) = self.train_outputs.get(number) {
                    loss += self.distillation_loss(method, batch, teacher, &seen, step);
                }
                network.write_gradients(&loss, &seen, &links[number], &mut sums)
            })?;
            let rate = learning_rate(self.call.learning_rate, 0, step, steps);
            let parameters = network.model.parameters().len();
            network.model.update(|values, stretches| {
                optimizer.step(values, &sums[..parameters], 1.0, rate, stretches);
            });
            network.model.update_running_stats(&sums[parameters..], 1);
        }
        if let Some((name, value)) = network.model.find_non_finite() {
            return Err(KernelError::InvalidArgument(format!(
                "training diverged (seed {}, method {method:?}): {name} contains {value} after {steps} steps; lower train.learning_rate or the loss weights in [distillation]",
                self.seed
            )));
        }
        Ok(())
    }

    /// Returns the weighted distillation loss that `method` adds to a student's label loss.
    fn distillation_loss(
        &self,
        method: Method,
        batch: &Batch,
        output: &TeacherOutput,
        seen: &NetworkOutput,
        step: u64,
    ) -> Tensor {
        let weights = &self.call.distillation;
        let teacher = &output.output;
        let logits = || weights.kd_weight * self.kd_loss(&seen.logits, &teacher.logits);
        let lsp = |is_shuffled: bool| {
            let (_, gradient) = self.divergence(batch, output, seen, is_shuffled.then_some(step));
            // Surrogate loss with the manually computed gradient.
            let gradient = Tensor::from_slice(&gradient).view_as(&seen.hidden);
            weights.lsp_weight * (&seen.hidden * gradient).sum(Kind::Float)
        };
        match method {
            Method::Teacher | Method::Labels => Tensor::from(0f32),
            Method::Logits => logits(),
            Method::FitNet => {
                weights.fitnet_weight * seen.adapted.mse_loss(&teacher.hidden, Reduction::Mean)
            }
            Method::Attention => {
                let difference = attention_map(&seen.hidden) - attention_map(&teacher.hidden);
                weights.attention_weight * difference.square().sum(Kind::Float)
            }
            Method::Lsp => lsp(false),
            Method::Shuffled => lsp(true),
            Method::LspAndLogits => logits() + lsp(false),
        }
    }

    fn kd_loss(&self, student: &Tensor, teacher: &Tensor) -> Tensor {
        if self.splits.is_single_label {
            let wanted = (teacher / TEMPERATURE).softmax(1, Kind::Float);
            let logs = (student / TEMPERATURE).log_softmax(1, Kind::Float);
            let rows = student.size()[0] as f64;
            return (wanted * logs).sum(Kind::Float) * (-TEMPERATURE * TEMPERATURE / rows);
        }
        let none = None::<&Tensor>;
        student.binary_cross_entropy_with_logits(&teacher.sigmoid(), none, none, Reduction::Mean)
    }

    /// Returns the local structure distillation loss and its gradient for the student's features.
    /// If `shuffled` holds a step, permutes the teacher's similarities as a control.
    fn divergence(
        &self,
        batch: &Batch,
        output: &TeacherOutput,
        seen: &NetworkOutput,
        shuffled: Option<u64>,
    ) -> (f32, Vec<f32>) {
        let settings = &self.call.distillation;
        let union;
        let (links, mut teacher) = match (&batch.connectivity, &output.structure) {
            (Connectivity::Edges(links), Some(structure)) => (links, structure.clone()),
            _ => {
                // Teacher and student have different k-NN graphs, so compare them on the union of
                // their edges.
                let found = [&output.output, seen].map(|seen| seen.knn_edges.as_ref());
                let [Some(one), Some(other)] = found else {
                    panic!("a forward pass over point clouds must return k-NN edges");
                };
                union = one.union(other);
                let (hidden, width) = &output.hidden;
                (&union, union.local_structure(hidden, *width, settings))
            }
        };
        if let Some(step) = shuffled {
            // With fixed edges, use the same permutation in every step.
            let step = if output.structure.is_some() { 0 } else { step };
            links.shuffle(&mut teacher, RngStream::Shuffled.stream(self.seed, step));
        }
        let (hidden, width) = row_major_features(&seen.hidden);
        links.divergence(&hidden, width, settings, &teacher)
    }

    /// Returns the test micro-F1 (accuracy if single-label) in percent and the KL divergence from
    /// the teacher's local structure.
    pub fn score(&self, network: &Network) -> [f64; 2] {
        let (mut hits, mut answers, mut divergence) = (0.0, 0.0, 0.0);
        for (batch, teacher) in self.splits.test.iter().zip(&self.test_outputs) {
            let seen = evaluate(network, batch);
            let said = self.predictions(&seen.logits);
            let is_scored = batch.teacher_weights.gt(0.0);
            let count = |tensor: &Tensor| (tensor * &is_scored).sum(Kind::Double).double_value(&[]);
            hits += 2.0 * count(&(&said * &batch.labels));
            answers += count(&said) + count(&batch.labels);
            divergence += f64::from(self.divergence(batch, teacher, &seen, None).0);
        }
        let batches = self.splits.test.len().max(1) as f64;
        [100.0 * hits / f64::max(answers, 1.0), divergence / batches]
    }

    /// Returns the fraction of labels on which two predictions agree, per row.
    ///
    /// `one`, `other`: logits, `[rows, labels]`, `f32`. Returns `[rows]`, `f32`; 0 or 1 if
    /// single-label.
    pub fn agreement(&self, one: &Tensor, other: &Tensor) -> Tensor {
        let [one, other] = [one, other].map(|logits| self.predictions(logits));
        let is_same = one.eq_tensor(&other);
        match self.splits.is_single_label {
            true => is_same.all_dim(1, false).to_kind(Kind::Float),
            false => is_same.mean_dim(&[1i64][..], false, Kind::Float),
        }
    }

    /// Converts logits to 0/1 predictions, `[rows, labels]`.
    fn predictions(&self, logits: &Tensor) -> Tensor {
        match self.splits.is_single_label {
            true => logits.ge_tensor(&logits.amax(1, true)).to_kind(Kind::Float),
            false => logits.gt(0.0).to_kind(Kind::Float),
        }
    }
}

/// Returns the L2-normalized attention map (Zagoruyko and Komodakis 2017, §3.1).
fn attention_map(hidden: &Tensor) -> Tensor {
    let energy = hidden.square().mean_dim(&[1i64][..], false, Kind::Float);
    &energy / energy.norm().clamp_min(1e-12)
}
