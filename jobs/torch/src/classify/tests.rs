//! Tests of training on a small synthetic dataset, on a single rank and with threads as ranks.

mod networks;

use super::train::Train;
use crate::KERNELS;
use crate::data::tests::{Shapes, write_shapes};
use crate::nn::weights::Weights;
use evoring_jobs::calls::{
    Classifier, Recipe, Score, TRAIN_CLASSIFY, TrainCall, TrainResult, decode, encode,
};
use evoring_jobs::data::{DataSpec, DataSubset};
use evoring_jobs::evolution::Chromosome;
use evoring_jobs::kinds::prune::calls::{EVALUATE, PruneEvaluateCall};
use evoring_jobs::network::{Layer, NetworkSpec};
use evoring_protocol::Digest;
use evoring_protocol::work::{KernelName, Progress};
use evoring_runtime::KernelError;
use evoring_runtime::kernel::{BufferLayout, GangKernel, MapKernels, Output, Work};
use evoring_runtime::process_group::{SingleProcess, threads};
use evoring_runtime::step_loop::{self, Observer, RetainedState};
use std::path::{Path, PathBuf};
use std::sync::Mutex;
use tempfile::TempDir;

/// Returns a tiny network with convolution, batch norm, pooling, linear and dropout layers.
fn network() -> NetworkSpec {
    let conv = |filters, kernel, padding| Layer::Conv {
        filters,
        kernel_size: kernel,
        padding,
    };
    NetworkSpec {
        name: "small".to_owned(),
        input: [1, 10, 10],
        layers: vec![
            conv(6, 3, 1),
            Layer::BatchNorm,
            Layer::Relu,
            Layer::MaxPool { kernel_size: 2 },
            conv(7, 3, 0),
            Layer::Relu,
            Layer::Flatten,
            Layer::Dense { units: 12 },
            Layer::BatchNorm,
            Layer::Relu,
            Layer::Dropout { percent: 10 },
            Layer::Dense { units: 3 },
        ],
    }
}

struct Fixture {
    dir: TempDir,
    call: TrainCall,
}

/// Creates a temporary dataset and settings that train for 20 steps with batch size 32.
fn fixture() -> Fixture {
    crate::initialize();
    let folder = tempfile::tempdir().unwrap();
    let source = write_shapes(
        folder.path(),
        Shapes {
            train: 260,
            test: 60,
            side: 10,
        },
    );
    let data = DataSpec {
        source,
        shape: [1, 10, 10],
        num_classes: 3,
        split_seed: 1,
        fitness_images: 40,
        validation_images: 40,
        train_images: None,
        digest: None,
    };
    let recipe = Recipe {
        epochs: 4,
        batch_size: 32,
        learning_rate: 0.1,
        warmup_steps: 4,
        momentum: 0.9,
        weight_decay: 1e-3,
        horizontal_flip: true,
        crop_padding: 1,
    };
    let call = TrainCall {
        network: Classifier::Layers(network()),
        chromosome: None,
        data,
        left_out: None,
        recipe,
        seed: 7,
        shards: 4,
        checkpoint_steps: 6,
        is_scored: false,
    };
    Fixture { dir: folder, call }
}

/// Observer that records checkpoints and can stop after a given step.
#[derive(Default)]
struct Recorder {
    checkpoints: Vec<(u64, PathBuf)>,
    losses: Vec<f64>,
    stop_after: Option<usize>,
}

impl Observer for Recorder {
    fn progress(&mut self, progress: Progress) {
        self.losses.extend(progress.value("loss"));
    }
    fn checkpoint(&mut self, step: u64, path: &Path) -> Result<(), KernelError> {
        self.checkpoints.push((step, path.to_owned()));
        Ok(())
    }
    fn wait_for_space(&mut self, _: &Path, _: u64) -> bool {
        true
    }
    fn should_stop(&self) -> bool {
        self.stop_after
            .is_some_and(|steps| self.losses.len() >= steps)
    }
}

impl Fixture {
    fn scratch(&self, name: &str) -> PathBuf {
        let path = self.dir.path().join(name);
        std::fs::create_dir_all(&path).unwrap();
        path
    }

    fn run(
        &self,
        name: &str,
        resume: Option<(u64, &Path)>,
        observer: &mut Recorder,
    ) -> Result<(TrainResult, Vec<u8>), KernelError> {
        self.run_with(&self.call, &[], name, resume, observer)
    }

    fn run_with(
        &self,
        call: &TrainCall,
        inputs: &[PathBuf],
        name: &str,
        resume: Option<(u64, &Path)>,
        observer: &mut Recorder,
    ) -> Result<(TrainResult, Vec<u8>), KernelError> {
        let scratch = self.scratch(name);
        let payload = encode(call);
        let work = work(&payload, inputs, &scratch);
        let BufferLayout { shards, values } = Train.exchange(&work)?;
        let mut gang = SingleProcess::new(shards, values);
        finished(step_loop::run(
            &Train, &work, resume, &mut None, &mut gang, observer,
        )?)
    }
}

static TRAIN: KernelName = TRAIN_CLASSIFY;

fn work<'a>(payload: &'a [u8], inputs: &'a [PathBuf], scratch: &'a Path) -> Work<'a> {
    Work {
        kernel: &TRAIN,
        payload,
        inputs,
        digests: &[],
        scratch,
    }
}

/// Returns the decoded training result and the content of the weights file.
fn finished(output: Output) -> Result<(TrainResult, Vec<u8>), KernelError> {
    let bytes = std::fs::read(&output.files[0]).unwrap();
    Ok((decode(&output.value)?, bytes))
}

/// Training on 1 to 4 ranks gives the same weights and loss as a single process, bitwise, with
/// augmentation and dropout enabled.
#[test]
fn results_are_independent_of_world_size() {
    let fixture = fixture();
    let (result, bytes) = fixture
        .run("single", None, &mut Recorder::default())
        .unwrap();
    assert_eq!(result.steps, 20);
    assert_eq!(result.weights, Digest::of(&bytes));
    let payload = encode(&fixture.call);
    let exchange = Train.exchange(&work(&payload, &[], Path::new(""))).unwrap();
    for world_size in 1..=4 {
        let results = threads::run(world_size, exchange, |gang| {
            let scratch = fixture.scratch(&format!("{world_size}-{}", gang.rank()));
            let work = work(&payload, &[], &scratch);
            let mut recorder = Recorder::default();
            let output =
                step_loop::run(&Train, &work, None, &mut None, gang, &mut recorder).unwrap();
            let checkpoints = if gang.rank() == 0 { 3 } else { 0 };
            assert_eq!(recorder.checkpoints.len(), checkpoints);
            finished(output).unwrap()
        });
        for (other, other_bytes) in results {
            assert_eq!(other, result, "{world_size} ranks");
            assert!(other_bytes == bytes, "{world_size} ranks");
        }
    }
}

/// After its ranks change, training resumes from the most advanced in-memory state, or a later
/// checkpoint, and matches an uninterrupted run bitwise.
#[test]
fn new_roster_resumes_from_retained_state() {
    let fixture = fixture();
    let mut whole = Recorder::default();
    let (result, bytes) = fixture.run("whole", None, &mut whole).unwrap();
    let payload = encode(&fixture.call);
    let exchange = Train.exchange(&work(&payload, &[], Path::new(""))).unwrap();
    // Runs ranks from their retained states; returns each rank's step count, state and output.
    let run = |kept: Vec<Option<RetainedState>>,
               resume: Option<(u64, &Path)>,
               stop_after: Option<usize>| {
        let ranks = kept.len() as u32;
        let kept = Mutex::new(kept);
        threads::run(ranks, exchange, |gang| {
            let scratch = fixture.scratch(&format!("{ranks}-{}", gang.rank()));
            let work = work(&payload, &[], &scratch);
            let mut own = kept.lock().unwrap()[gang.rank() as usize].take();
            let mut recorder = Recorder {
                stop_after,
                ..Recorder::default()
            };
            let output = step_loop::run(&Train, &work, resume, &mut own, gang, &mut recorder);
            (
                recorder.losses.len(),
                own,
                output.ok().map(|output| finished(output).unwrap()),
            )
        })
    };
    let stopped = |ranks: usize, steps| -> Vec<Option<RetainedState>> {
        let none = (0..ranks).map(|_| None).collect();
        let ended = run(none, None, Some(steps));
        ended.into_iter().map(|(_, kept, _)| kept).collect()
    };
    let later = &whole.checkpoints[1];
    assert_eq!(later.0, 12);
    for (behind, newcomers, resume, steps) in [
        (0, 0, None, 12),
        (0, 2, None, 12),
        (1, 1, None, 12),
        (1, 1, Some((later.0, later.1.as_path())), 8),
    ] {
        let mut kept: Vec<Option<RetainedState>> = (0..newcomers).map(|_| None).collect();
        kept.extend((0..behind).flat_map(|_| stopped(1, 7)));
        kept.extend(stopped(2, 8));
        for (taken, _, finished) in run(kept, resume, None) {
            let (other, other_bytes) = finished.unwrap();
            assert_eq!((taken, &other), (steps, &result), "{behind} {newcomers}");
            assert!(other_bytes == bytes, "{behind} {newcomers}");
        }
    }
}

/// Training resumed from any checkpoint, even mid-epoch, gives bitwise identical weights.
#[test]
fn resuming_is_bitwise_identical() {
    let fixture = fixture();
    let mut whole = Recorder::default();
    let (result, bytes) = fixture.run("whole", None, &mut whole).unwrap();
    let steps: Vec<u64> = whole.checkpoints.iter().map(|(step, _)| *step).collect();
    assert_eq!(steps, [6, 12, 18]);
    let mut stopped = Recorder {
        stop_after: Some(8),
        ..Recorder::default()
    };
    let error = fixture.run("stopped", None, &mut stopped).unwrap_err();
    assert!(matches!(error, KernelError::Stopped { step: 8, .. }) && error.can_retry());
    for (step, path) in stopped.checkpoints.iter().chain(&whole.checkpoints) {
        let (other, other_bytes) = fixture
            .run("resumed", Some((*step, path)), &mut Recorder::default())
            .unwrap();
        assert_eq!(other, result);
        assert!(other_bytes == bytes);
    }
    // The checkpoint's step differs from the coordinator's.
    let error = fixture
        .run(
            "wrong",
            Some((7, &whole.checkpoints[0].1)),
            &mut Recorder::default(),
        )
        .unwrap_err();
    assert!(
        error
            .to_string()
            .contains("checkpoint of step 6, expected step 7"),
        "{error}"
    );
    // A corrupt checkpoint is a non-retryable error.
    let mut broken = std::fs::read(&whole.checkpoints[0].1).unwrap();
    broken.truncate(broken.len() / 2);
    let path = fixture.dir.path().join("broken");
    std::fs::write(&path, broken).unwrap();
    let error = fixture
        .run("wrong", Some((6, &path)), &mut Recorder::default())
        .unwrap_err();
    assert!(
        error.to_string().contains("broken") && !error.can_retry(),
        "{error}"
    );
}

/// Training reduces the loss and reaches high validation accuracy on three classes of synthetic
/// shapes. A different seed gives different weights, and a pruned copy of the trained network can
/// be fine-tuned.
#[test]
fn networks_train_and_pruned_networks_fine_tune() {
    let mut fixture = fixture();
    fixture.call.recipe.epochs = 12;
    let mut observer = Recorder::default();
    let (result, bytes) = fixture.run("train", None, &mut observer).unwrap();
    assert!(
        observer.losses[0] > 0.9 && result.final_loss < 0.5 * observer.losses[0],
        "{:?}",
        observer.losses
    );
    let other = TrainCall {
        seed: 8,
        ..fixture.call.clone()
    };
    assert!(
        fixture
            .run_with(&other, &[], "other", None, &mut Recorder::default())
            .unwrap()
            .1
            != bytes
    );

    let weights = fixture.dir.path().join("full.safetensors");
    std::fs::write(&weights, &bytes).unwrap();
    let mut chromosome = Chromosome::ones(network().genes());
    [1, 3, 7, 14, 20]
        .into_iter()
        .for_each(|gene| chromosome.set(gene, false));
    let tune = TrainCall {
        chromosome: Some(chromosome.clone()),
        ..fixture.call.clone()
    };
    let inputs = [weights.clone()];
    let (small, small_bytes) = fixture
        .run_with(&tune, &inputs, "tune", None, &mut Recorder::default())
        .unwrap();
    let path = fixture.dir.path().join("small.safetensors");
    std::fs::write(&path, small_bytes).unwrap();
    Weights::load(&path, &network().pruned(&chromosome)).unwrap();
    assert!(small.final_loss < observer.losses[0]);

    let call = PruneEvaluateCall {
        network: network(),
        data: fixture.call.data.clone(),
        split: DataSubset::Validation,
    };
    let (payload, digests) = (encode(&call), [result.weights]);
    let work = Work {
        kernel: &EVALUATE,
        digests: &digests,
        ..work(&payload, &inputs, Path::new(""))
    };
    let all = encode(&Chromosome::ones(network().genes()));
    let output = MapKernels::new(&[KERNELS]).item(&work, &all).unwrap();
    let score: Score = decode(&output.value).unwrap();
    assert_eq!(score.total, 40);
    assert!(score.correct >= 34, "{score:?}");
}

/// Invalid training settings fail with a specific, non-retryable error.
#[test]
fn invalid_calls_are_rejected() {
    let fixture = fixture();
    let recipe = |change: fn(&mut Recipe)| {
        let mut call = fixture.call.clone();
        change(&mut call.recipe);
        call
    };
    let mut empty = Chromosome::ones(network().genes());
    (0..6).for_each(|gene| empty.set(gene, false));
    let cases = [
        (
            recipe(|recipe| recipe.batch_size = 30),
            "batch size 30 for 4 shards",
        ),
        (
            recipe(|recipe| recipe.batch_size = 400),
            "180 training images",
        ),
        (
            recipe(|recipe| recipe.learning_rate = 1e30),
            "a lower learning_rate may help",
        ),
        (
            TrainCall {
                shards: 0,
                ..fixture.call.clone()
            },
            "batch size 32 for 0 shards",
        ),
        (
            TrainCall {
                shards: 3,
                ..fixture.call.clone()
            },
            "batch size 32 for 3 shards",
        ),
        (
            TrainCall {
                chromosome: Some(empty),
                ..fixture.call.clone()
            },
            "at least one filter kept in each layer",
        ),
        (
            TrainCall {
                chromosome: Some(Chromosome::ones(25)),
                ..fixture.call.clone()
            },
            "requires input weights to prune",
        ),
    ];
    for (call, expected) in cases {
        let error = fixture
            .run_with(&call, &[], "wrong", None, &mut Recorder::default())
            .unwrap_err();
        assert!(
            error.to_string().contains(expected) && !error.can_retry(),
            "{error}"
        );
    }
}

/// Non-finite weights after the final update are rejected with the tensor name and step, even if
/// every loss was finite. The test triggers this with an infinite learning rate and with the
/// variance of a single sample.
#[test]
fn non_finite_weights_are_rejected() {
    let fixture = fixture();
    let mut call = fixture.call.clone();
    (call.recipe.epochs, call.recipe.batch_size) = (1, 180);
    call.recipe.learning_rate = 1e39;
    let mut recorder = Recorder::default();
    let error = fixture
        .run_with(&call, &[], "broken", None, &mut recorder)
        .unwrap_err();
    assert_eq!(recorder.losses.len(), 1);
    let message = error.to_string();
    assert!(
        message.starts_with("step 1: tensor 0.") && message.contains("expected finite numbers"),
        "{message}"
    );
    assert!(!error.can_retry());

    // With one image per shard, the batch norm after the linear layer has an undefined variance.
    call.recipe = Recipe {
        epochs: 1,
        batch_size: 4,
        ..fixture.call.recipe.clone()
    };
    call.data.train_images = Some(4);
    let error = fixture
        .run_with(&call, &[], "broken", None, &mut Recorder::default())
        .unwrap_err();
    assert!(
        error.to_string().contains("tensor 8.running_var holds"),
        "{error}"
    );
}

/// Training refuses to resume from a checkpoint created with a different dataset.
#[test]
fn checkpoint_of_different_dataset_is_rejected() {
    let fixture = fixture();
    let mut recorder = Recorder::default();
    let (result, _) = fixture.run("before", None, &mut recorder).unwrap();
    write_shapes(
        fixture.dir.path(),
        Shapes {
            train: 270,
            test: 60,
            side: 10,
        },
    );
    let (step, path) = &recorder.checkpoints[0];
    let error = fixture
        .run("after", Some((*step, path)), &mut Recorder::default())
        .unwrap_err();
    assert!(
        matches!(&error, KernelError::DatasetMismatch { path: named, expected, .. }
            if named == path && *expected == result.data),
        "{error}"
    );
    assert!(error.can_retry());
    let (other, _) = fixture.run("anew", None, &mut Recorder::default()).unwrap();
    assert_ne!(other.data, result.data);
}
