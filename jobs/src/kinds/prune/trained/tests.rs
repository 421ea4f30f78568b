//! End-to-end tests of pruning with fine-tuned candidates, using fake kernels.

use super::super::calls::{TUNE, TuneResult, TunedScore};
use super::{Curve, PruningMethod};
use crate::calls::{decode, encode};
use crate::driver::{Demand, Driver, DriverAction, DriverEvent};
use crate::fake;
use crate::job_file::parse;
use crate::kind::JobDriver;
use std::collections::BTreeMap;

const JOB: &str = r#"
name = "simulated"
kind = "evolve.prune"
seed = 7
[data]
folder = "/images"
num_classes = 3
fitness_images = 500
validation_images = 900
[network]
input_size = [1, 8, 8]
layers = [
    { type = "conv", filters = 24, kernel_size = 3 },
    { type = "batch-norm" },
    { type = "relu" },
    { type = "flatten" },
    { type = "dense", units = 60 },
    { type = "relu" },
    { type = "dense", units = 3 },
]
[search]
fitness = "trained"
compression_ratios = [4, 8]
generations = 6
"#;

/// Recorded outputs of a job.
#[derive(Default)]
struct Record {
    /// Stored file contents and artifact digests, by name.
    files: BTreeMap<String, Vec<u8>>,
    metrics: Option<Vec<(String, f64)>>,
    failure: Option<String>,
}

/// Runs a pruning job on fake kernels, passing each fine-tuning result through `change`.
fn run(change: impl Fn(TuneResult) -> TuneResult) -> Record {
    let driver = parse("job.toml", JOB).unwrap().driver;
    let mut bytes = postcard::to_allocvec(&driver).unwrap();
    let (mut record, mut event) = (Record::default(), DriverEvent::Start);
    loop {
        let mut driver: JobDriver = postcard::from_bytes(&bytes).unwrap();
        let mut open = None;
        for action in driver.on(&event).unwrap() {
            match action {
                DriverAction::Run { demand, what, .. } => open = Some((demand, what)),
                DriverAction::Store { name, bytes } => {
                    assert!(record.files.insert(name, bytes).is_none());
                }
                DriverAction::Artifact { name, digest } => {
                    assert!(record.files.insert(name, digest.0.into()).is_none());
                }
                DriverAction::Finish { metrics } => record.metrics = Some(metrics),
                DriverAction::Fail { error } => record.failure = Some(error),
                _ => {}
            }
        }
        bytes = postcard::to_allocvec(&driver).unwrap();
        let Some((demand, what)) = open else {
            assert!(record.metrics.is_some() || record.failure.is_some());
            return record;
        };
        event = match what {
            Demand::Gang { call, .. } => DriverEvent::GangFinished {
                demand,
                result: fake::trained(&call.payload),
            },
            Demand::Map { items, call, .. } => {
                let result = |item: &Vec<u8>| {
                    let result = fake::compute(&call.kernel, &call.payload, item).unwrap();
                    match call.kernel == TUNE {
                        true => encode(&change(decode(&result).unwrap())),
                        false => result,
                    }
                };
                DriverEvent::MapFinished {
                    demand,
                    results: items.iter().map(result).collect(),
                    evaluated: items.len() as u32,
                    cache_hits: 0,
                }
            }
        };
    }
}

/// A pruning job deterministically selects one network per compression ratio, and its search is no
/// worse than random layer widths.
#[test]
fn selects_one_network_per_size() {
    let record = run(|result| result);
    assert_eq!(record.failure, None);
    let curve: Curve = serde_json::from_slice(&record.files["curve.json"]).unwrap();
    let full = &curve.rows[0];
    assert_eq!((full.net, full.steps), (PruningMethod::Full, 0));
    for (size, losses) in [4.0, 8.0].into_iter().zip(&curve.losses) {
        let rows = curve.rows.iter().filter(|row| row.compression == size);
        let rows: Vec<_> = rows.collect();
        assert!(
            rows.iter()
                .all(|row| row.parameters as f64 <= full.parameters as f64 / size)
        );
        assert_eq!(rows.iter().filter(|row| row.is_selected).count(), 1);
        // Four methods, each with no, short and long fine-tuning, plus the equal-budget baseline.
        assert_eq!(rows.len(), 4 * 3 + 1);
        assert!(
            record
                .files
                .contains_key(&format!("{size}x/model.safetensors"))
        );
        assert_eq!(losses.len(), 7);
        assert!(
            losses.is_sorted_by(|a, b| a[0] >= b[0] && a[1] >= b[1]),
            "{losses:?}"
        );
        assert!(losses[6][0] <= losses[6][1], "{losses:?}");
    }
    let metrics = record.metrics.unwrap();
    assert!(metrics.iter().any(|(name, _)| name == "8x.accuracy"));
    assert_eq!(run(|result| result).files, record.files);
}

/// A pruning job tolerates some diverged fine-tuning runs, but fails with a hint if all diverge.
#[test]
fn trainings_that_diverge() {
    let diverged = |mut result: TuneResult| {
        let infinite = |tuned: &mut TunedScore| tuned.loss = f64::INFINITY;
        result.scores.iter_mut().for_each(infinite);
        result
    };
    let record = run(|result| match result.scores[0].score.correct % 3 {
        0 => diverged(result),
        _ => result,
    });
    assert!(record.metrics.is_some());
    // Only the long fine-tuning runs are evaluated on two splits.
    let long_ones = |result: TuneResult| match result.scores.len() {
        2 => diverged(result),
        _ => result,
    };
    for record in [run(diverged), run(long_ones)] {
        assert_eq!(record.metrics, None);
        let failure = record.failure.unwrap();
        assert!(failure.contains("finetune.learning_rate"), "{failure}");
    }
}
