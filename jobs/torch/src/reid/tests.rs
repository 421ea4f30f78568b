//! End-to-end training tests on synthetic data, and clustering tests against a dense reference
//! implementation.

use super::clusters::{DISTANCE_TEMPERATURE, ReciprocalEncoding, cluster};
use super::train::Train;
use evoring_jobs::calls::{decode, encode};
use evoring_jobs::kinds::reid::{self, Clusters, Labels, ReidDataSource, TrainCall, TrainResult};
use evoring_jobs::random::{Purpose, Stream};
use evoring_protocol::Digest;
use evoring_protocol::work::{KernelName, Progress};
use evoring_runtime::KernelError;
use evoring_runtime::kernel::{BufferLayout, GangKernel, Output, Work};
use evoring_runtime::process_group::threads;
use evoring_runtime::step_loop::{self, Observer};
use std::path::{Path, PathBuf};
use tch::Tensor;

static TRAIN: KernelName = reid::TRAIN;

/// Generates unit-norm embeddings, `[rows, length]`, around nine centers. Dot products are exact in
/// `f32`, so many distances tie.
fn features(rows: usize, length: usize) -> Tensor {
    let mut values = vec![0f32; rows * length];
    for (row, values) in values.chunks_exact_mut(length).enumerate() {
        let mut middle = Stream::new(1, Purpose::Identity, row as u64 % 9, 0);
        let mut own = Stream::new(1, Purpose::ReidImage, row as u64, 0);
        let mut places: Vec<usize> = (0..length).collect();
        middle.shuffle(&mut places);
        if own.uniform() < 0.4 {
            let other = 4 + own.below(length as u64 - 4) as usize;
            places.swap(own.below(4) as usize, other);
        }
        places[..4].iter().for_each(|place| values[*place] = 0.5);
    }
    Tensor::from_slice(&values).view([rows as i64, length as i64])
}

/// Dense reference implementation of the k-reciprocal Jaccard distance (Zhong et al. 2017, §3) and
/// DBSCAN (Ester et al. 1996). Returns all pairwise distances and the cluster labels.
fn dense_reference(features: &Tensor, settings: &Clusters) -> (Vec<Vec<f32>>, Vec<Option<usize>>) {
    let rows = features.size()[0] as usize;
    let products = crate::nn::weights::float_values(&features.matmul(&features.tr()));
    let product = |a: usize, b: usize| products[a * rows + b].min(1.0);
    let order: Vec<Vec<usize>> = (0..rows)
        .map(|row| {
            let mut order: Vec<usize> = (0..rows).collect();
            order.sort_by(|a, b| product(row, *b).total_cmp(&product(row, *a)));
            order
        })
        .collect();
    let mutual = |row: usize, count: usize| -> Vec<usize> {
        let near = |a: usize, b: usize| order[a][..count].contains(&b);
        (0..rows)
            .filter(|other| near(row, *other) && near(*other, row))
            .collect()
    };
    let (wide, narrow) = (settings.k1 as usize + 1, settings.k1 as usize / 2 + 1);
    let weights: Vec<Vec<f32>> = (0..rows)
        .map(|row| {
            let own = mutual(row, wide);
            let mut members = own.clone();
            for other in &own {
                let theirs = mutual(*other, narrow);
                let common = theirs.iter().filter(|member| own.contains(member)).count();
                if common as f64 > 2.0 / 3.0 * theirs.len() as f64 {
                    members.extend(theirs);
                }
            }
            let mut weights = vec![0f32; rows];
            for member in members {
                weights[member] =
                    (-(2.0 - 2.0 * product(row, member)) / DISTANCE_TEMPERATURE).exp();
            }
            let sum: f32 = weights.iter().sum();
            weights.iter().map(|weight| weight / sum).collect()
        })
        .collect();
    let averaged: Vec<Vec<f32>> = order
        .iter()
        .map(|order| {
            let near = &order[..settings.k2 as usize];
            let mean = |column: usize| {
                near.iter().map(|row| weights[*row][column]).sum::<f32>() / near.len() as f32
            };
            (0..rows).map(mean).collect()
        })
        .collect();
    let distance = |a: &Vec<f32>, b: &Vec<f32>| {
        let common: f32 = a.iter().zip(b).map(|(a, b)| a.min(*b)).sum();
        1.0 - common / (2.0 - common)
    };
    let distances: Vec<Vec<f32>> = averaged
        .iter()
        .map(|a| averaged.iter().map(|b| distance(a, b)).collect())
        .collect();
    let near = |a: usize, b: usize| f64::from(distances[a][b]) <= settings.eps;
    let is_core = |row: usize| {
        (0..rows).filter(|other| near(row, *other)).count() >= settings.min_samples as usize
    };
    let (mut labels, mut clusters) = (vec![None; rows], 0);
    for first in 0..rows {
        if labels[first].is_some() || !is_core(first) {
            continue;
        }
        let mut open = vec![first];
        while let Some(row) = open.pop() {
            if labels[row].is_none() {
                labels[row] = Some(clusters);
                if is_core(row) {
                    open.extend((0..rows).filter(|other| near(row, *other)));
                }
            }
        }
        clusters += 1;
    }
    (distances, labels)
}

/// Sparse distances and cluster labels match the dense reference for any number of ranks, even when
/// most distances tie.
#[test]
fn clustering_matches_dense_reference() {
    crate::initialize();
    let settings = Clusters {
        k1: 12,
        k2: 4,
        eps: 0.5,
        min_samples: 4,
        label_noise: 0.0,
    };
    let (expected, labels) = dense_reference(&features(300, 12), &settings);
    let found: std::collections::BTreeSet<_> = labels.iter().collect();
    assert!(found.len() > 4 && found.contains(&None), "{found:?}");
    let exchange = BufferLayout {
        shards: 4,
        values: 1,
    };
    for ranks in [1, 3] {
        let results = threads::run(ranks, exchange, |gang| {
            let features = features(300, 12);
            let sets = ReciprocalEncoding::new(&features, settings.k1, settings.k2, gang).unwrap();
            let mut distances = vec![vec![1f32; 300]; 300];
            sets.distances(0..300, |row, near| {
                near.for_each(|(other, distance)| distances[row][other as usize] = distance);
            });
            (distances, cluster(&features, &settings, gang).unwrap())
        });
        for (distances, found) in results {
            assert_eq!(found, labels, "{ranks} ranks");
            for (got, expected) in distances.iter().flatten().zip(expected.iter().flatten()) {
                assert!(
                    (got - expected).abs() < 1e-5,
                    "got {got}, expected {expected}"
                );
            }
        }
    }
}

/// Returns settings for two epochs of three steps on synthetic data, with an EMA teacher and
/// classifier.
fn call() -> TrainCall {
    let text = "name = \"x\"\nkind = \"reid.train\"\nmethod = \"scc\"\n[data]\nset = \"synthetic\"\n[train]\nepochs = 2\nsteps_per_epoch = 3\ncheckpoint_steps = 2\n[clusters]\neps = 0.6\n";
    let spec = evoring_jobs::job_file::parse("x.toml", text).unwrap();
    let driver: &reid::ReidDriver = spec.driver.downcast().unwrap();
    driver.calls().last().unwrap().clone()
}

/// Observer that records the step and path of each checkpoint.
#[derive(Default)]
struct Checkpoints(Vec<(u64, PathBuf)>);

impl Observer for Checkpoints {
    fn progress(&mut self, _: Progress) {}
    fn checkpoint(&mut self, step: u64, path: &Path) -> Result<(), KernelError> {
        self.0.push((step, path.to_owned()));
        Ok(())
    }
    fn wait_for_space(&mut self, _: &Path, _: u64) -> bool {
        true
    }
    fn should_stop(&self) -> bool {
        false
    }
}

fn work<'a>(payload: &'a [u8], scratch: &'a Path) -> Work<'a> {
    Work {
        kernel: &TRAIN,
        payload,
        inputs: &[],
        digests: &[],
        scratch,
    }
}

/// Trains on `ranks` ranks. Returns every rank's output and the checkpoints of rank 0.
fn run(
    call: &TrainCall,
    ranks: u32,
    folder: &Path,
    resume: Option<(u64, &Path)>,
) -> Result<(Vec<Output>, Checkpoints), KernelError> {
    crate::initialize();
    let payload = encode(call);
    let exchange = Train.exchange(&work(&payload, folder))?;
    let results = threads::run(ranks, exchange, |gang| {
        let scratch = folder.join(format!("{ranks}-{}", gang.rank()));
        let mut checkpoints = Checkpoints::default();
        let output = step_loop::run(
            &Train,
            &work(&payload, &scratch),
            resume,
            &mut None,
            gang,
            &mut checkpoints,
        );
        output.map(|output| (output, checkpoints))
    });
    let (mut outputs, mut first) = (Vec::new(), None);
    for result in results {
        let (output, checkpoints) = result?;
        outputs.push(output);
        first = first.or(Some(checkpoints));
    }
    Ok((outputs, first.unwrap_or_default()))
}

/// Re-identification training output is bitwise identical for 1 to 4 ranks, and after resuming
/// mid-epoch with a different number of ranks.
#[test]
fn output_is_independent_of_rank_count_and_resume() {
    let folder = tempfile::tempdir().unwrap();
    let call = call();
    let (outputs, checkpoints) = run(&call, 1, folder.path(), None).unwrap();
    let expected = &outputs[0].value;
    let result: TrainResult = decode(expected).unwrap();
    assert!(result.gallery.is_some());
    assert_eq!(result.scores.unwrap()[1].queries, 160);
    for ranks in 2..=4 {
        let (outputs, _) = run(&call, ranks, folder.path(), None).unwrap();
        assert!(
            outputs.iter().all(|output| output.value == *expected),
            "{ranks} ranks"
        );
    }
    let steps: Vec<u64> = checkpoints.0.iter().map(|(step, _)| *step).collect();
    assert_eq!(steps, [2, 4, 6]);
    // The checkpoint at step 2 is in the middle of the first epoch; the one at step 4 is at the
    // start of the second.
    for (step, path) in &checkpoints.0[..2] {
        let (outputs, _) = run(&call, 2, folder.path(), Some((*step, path))).unwrap();
        assert!(
            outputs[0].value == *expected,
            "output differs after resuming from step {step}"
        );
    }
    // Resuming with a different dataset is rejected.
    let other = TrainCall {
        dataset: ReidDataSource::Patterns { seed: 1 },
        ..call
    };
    let (step, path) = &checkpoints.0[0];
    let error = run(&other, 1, folder.path(), Some((*step, path)))
        .map(|_| ())
        .unwrap_err();
    assert!(
        matches!(error, KernelError::DatasetMismatch { .. }),
        "{error}"
    );
}

/// Masking out images whose label the EMA teacher disagrees with works with and without
/// distillation.
#[test]
fn agreement_filter_works_with_and_without_distillation() {
    let folder = tempfile::tempdir().unwrap();
    let mut call = call();
    (
        call.objective.ce_weight,
        call.objective.agreement_filter,
        call.recipe.epochs,
    ) = (0.0, true, 1);
    let weights = [0.0, 0.15].map(|soft| {
        call.objective.distill_weight = soft;
        let (outputs, _) = run(&call, 1, folder.path(), None).unwrap();
        decode::<TrainResult>(&outputs[0].value).unwrap().weights
    });
    assert_ne!(weights[0], weights[1]);
}

/// A truncated image fails the job before training with an error that names the file, unless
/// `skip_corrupt` is set.
#[test]
fn corrupt_images_are_reported_or_skipped() {
    let folder = tempfile::tempdir().unwrap();
    let source = folder.path().join("people");
    std::fs::create_dir_all(&source).unwrap();
    for person in 1..=8u8 {
        for shot in 0..8u8 {
            let colour = |x: u32, y: u32| image::Rgb([person * 30, shot * 4 + x as u8, y as u8]);
            let picture = image::RgbImage::from_fn(16, 32, colour);
            let name = format!("{person:04}_c{}s1_{shot:06}_00.png", 1 + shot % 2);
            picture.save(source.join(name)).unwrap();
        }
    }
    let broken = source.join("0003_c1s1_000000_00.png");
    let bytes = std::fs::read(&broken).unwrap();
    std::fs::write(&broken, &bytes[..60]).unwrap();
    let mut call = call();
    call.dataset = ReidDataSource::Folder(source.display().to_string());
    (call.labels, call.recipe.num_identities, call.recipe.epochs) = (Labels::GroundTruth, 4, 1);
    let error = run(&call, 1, folder.path(), None).map(|_| ()).unwrap_err();
    assert!(
        error
            .to_string()
            .contains("0003_c1s1_000000_00.png: at byte 0"),
        "{error}"
    );
    assert!(!error.can_retry());
    call.skip_corrupt = true;
    let (outputs, _) = run(&call, 2, folder.path(), None).unwrap();
    let result: TrainResult = decode(&outputs[0].value).unwrap();
    assert!(result.scores.is_some() && result.weights != Digest([0; 32]));
}
