//! End-to-end tests of one-shot pruning on a fake cluster. The driver is serialized between events,
//! and its work requests complete in varying order.

use super::PruneKind;
use super::calls::{EVALUATE, PruneEvaluateCall};
use super::job::PruneJob;
use crate::calls::*;
use crate::data::{DataSubset, DatasetMetadata};
use crate::driver::{Call, Demand, Driver, DriverAction, DriverEvent};
use crate::evolution::Chromosome;
use crate::fake::{self, TRAIN_DATA};
use crate::job_file::parse;
use crate::kind::JobDriver;
use evoring_protocol::work::{FailureCause, WorkError};
use evoring_protocol::{DemandId, Digest, limits};
use std::collections::{BTreeMap, BTreeSet};

mod content;
mod search;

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
    { type = "conv", filters = 12, kernel_size = 3 },
    { type = "batch-norm" },
    { type = "conv", filters = 16, kernel_size = 3 },
    { type = "max-pool", kernel_size = 2 },
    { type = "relu" },
    { type = "flatten" },
    { type = "dense", units = 110 },
    { type = "relu" },
    { type = "dense", units = 3 },
]
[search]
population_size = 16
generations = 12
min_compression = 4
num_finalists = 8
[baselines]
l1_allocations = 10
"#;

/// Order in which the fake cluster completes the driver's outstanding work requests.
#[derive(Clone, Copy, PartialEq)]
enum Order {
    First,
    Last,
}

/// Recorded outputs of a job.
#[derive(Default, PartialEq, Debug)]
struct Record {
    steps: Vec<String>,
    stores: BTreeMap<String, Vec<u8>>,
    artifacts: BTreeMap<String, Digest>,
    best: Vec<f64>,
    /// Split and chromosomes of each requested evaluation, in order.
    evaluations: Vec<(DataSubset, Vec<Chromosome>)>,
    gangs: Vec<TrainCall>,
    /// Dataset digest sent with each training or evaluation request, in order.
    data_digests: Vec<Option<Digest>>,
    metrics: Option<Vec<(String, f64)>>,
    failure: Option<String>,
}

/// Computes a fake work item result. If the job is named "torn", test data digests disagree.
fn map_result(job: &PruneJob, call: &Call, item: &[u8]) -> Vec<u8> {
    let result = fake::compute(&call.kernel, &call.payload, item).unwrap();
    if call.kernel != EVALUATE_CLASSIFY {
        return result;
    }
    let input = decode::<EvaluateItem>(item).unwrap().input;
    assert!((input as usize) < call.inputs.len());
    if job.name != "torn" {
        return result;
    }
    encode(&EvaluateResult {
        data: Digest([input as u8; 32]),
        ..decode(&result).unwrap()
    })
}

/// Runs a pruning job on a fake cluster, failing the work whose title starts with `fail`.
fn run(text: &str, order: Order, fail: Option<&str>) -> Record {
    let driver = parse("job.toml", text).unwrap().driver;
    let job = driver
        .downcast::<PruneKind>()
        .unwrap()
        .one_shot()
        .unwrap()
        .job()
        .clone();
    let mut bytes = postcard::to_allocvec(&driver).unwrap();
    let mut record = Record::default();
    let mut open: Vec<(DemandId, String, Demand)> = Vec::new();
    let mut cached: BTreeSet<Vec<u8>> = BTreeSet::new();
    let mut event = DriverEvent::Start;
    let mut next_demand = 1;
    loop {
        let mut driver: JobDriver = postcard::from_bytes(&bytes).unwrap();
        let actions = driver.on(&event).unwrap();
        bytes = postcard::to_allocvec(&driver).unwrap();
        for action in actions {
            record.note(&action);
            if let DriverAction::Run {
                demand,
                stage,
                title,
                what,
            } = action
            {
                assert_eq!(demand, DemandId(next_demand));
                assert!(driver.stages().contains(&stage));
                next_demand += 1;
                check_limits(&what);
                record.note_demand(&what);
                open.push((demand, title, what));
            }
        }
        if record.metrics.is_some() || record.failure.is_some() {
            // Late results are ignored.
            for (demand, ..) in open {
                let late = DriverEvent::GangFinished {
                    demand,
                    result: vec![1],
                };
                assert!(driver.on(&late).unwrap().is_empty());
            }
            return record;
        }
        let (demand, title, what) = if order == Order::First {
            open.remove(0)
        } else {
            open.pop().unwrap()
        };
        event = match what {
            _ if fail.is_some_and(|start| title.starts_with(start)) => {
                let error = WorkError {
                    message: "t10k-images: 3 bytes short".to_owned(),
                    cause: FailureCause::Permanent,
                };
                DriverEvent::DemandFailed { demand, error }
            }
            Demand::Gang { call, .. } => DriverEvent::GangFinished {
                demand,
                result: fake::trained(&call.payload),
            },
            Demand::Map { items, call, .. } => {
                let results: Vec<Vec<u8>> = items
                    .iter()
                    .map(|item| map_result(&job, &call, item))
                    .collect();
                assert!(
                    results
                        .iter()
                        .all(|result| result.len() <= limits::RESULT_BYTES)
                );
                let key = |item: &Vec<u8>| [call.payload.clone(), item.clone()].concat();
                let evaluated = items.iter().filter(|item| cached.insert(key(item))).count() as u32;
                DriverEvent::MapFinished {
                    demand,
                    results,
                    evaluated,
                    cache_hits: items.len() as u32 - evaluated,
                }
            }
        };
    }
}

fn check_limits(what: &Demand) {
    let (Demand::Gang { call, .. } | Demand::Map { call, .. }) = what;
    assert!(call.payload.len() <= limits::PAYLOAD_BYTES && call.inputs.len() <= limits::INPUTS);
    match what {
        Demand::Gang { ranks, .. } => assert!(1 <= *ranks.start() && !ranks.is_empty()),
        Demand::Map { items, .. } => {
            assert!((1..=limits::MAP_ITEMS).contains(&items.len()));
            assert!(items.iter().all(|item| item.len() <= limits::ITEM_BYTES));
        }
    }
}

impl Record {
    fn note(&mut self, action: &DriverAction) {
        let text = match action {
            DriverAction::Run { stage, title, .. } => format!("run {stage}: {title}"),
            DriverAction::StageStarted(stage) => format!("start {stage}"),
            DriverAction::StageFinished(stage) => format!("finish {stage}"),
            DriverAction::Progress { title, progress } => {
                let value = |name| progress.value(name).unwrap();
                self.best.push(value("best fitness"));
                assert!(value("mean fitness") <= value("best fitness"));
                assert!(progress.done <= progress.total);
                format!("{title} {}", progress.done - 1)
            }
            DriverAction::Extend { .. }
            | DriverAction::Repeat { .. }
            | DriverAction::Cancel { .. }
            | DriverAction::Close { .. } => {
                panic!("unexpected action: pruning jobs have no open maps")
            }
            DriverAction::Store { name, bytes } => {
                assert!(bytes.len() <= limits::DRIVER_BLOB_BYTES);
                let _: serde_json::Value = serde_json::from_slice(bytes).unwrap();
                assert_eq!(
                    self.stores.insert(name.clone(), bytes.clone()),
                    None,
                    "{name} twice"
                );
                format!("store {name}")
            }
            DriverAction::Artifact { name, digest } => {
                assert_eq!(
                    self.artifacts.insert(name.clone(), *digest),
                    None,
                    "{name} twice"
                );
                format!("artifact {name}")
            }
            DriverAction::Finish { metrics } => {
                assert!(metrics.len() <= limits::METRICS);
                self.metrics = Some(metrics.clone());
                "end".to_owned()
            }
            DriverAction::Fail { error } => {
                self.failure = Some(error.clone());
                "fail".to_owned()
            }
        };
        self.steps.push(text);
    }

    fn note_demand(&mut self, what: &Demand) {
        match what {
            Demand::Map { items, call, .. } if call.kernel == EVALUATE => {
                let call: PruneEvaluateCall = decode(&call.payload).unwrap();
                self.data_digests.push(call.data.digest);
                self.evaluations.push((
                    call.split,
                    items.iter().map(|item| decode(item).unwrap()).collect(),
                ));
            }
            Demand::Map { call, .. } if call.kernel == EVALUATE_CLASSIFY => {
                let call: EvaluateCall = decode(&call.payload).unwrap();
                self.data_digests.push(call.data.digest);
            }
            Demand::Map { .. } => {}
            Demand::Gang { call, .. } => {
                let call: TrainCall = decode(&call.payload).unwrap();
                self.data_digests.push(call.data.digest);
                self.gangs.push(call);
            }
        }
    }

    fn json(&self, name: &str) -> serde_json::Value {
        serde_json::from_slice(&self.stores[name]).unwrap()
    }
}

/// A pruning job runs its stages and requests work in the expected order.
#[test]
fn a_whole_job() {
    let record = run(JOB, Order::First, None);
    let mut expected = vec!["start train", "run train: training the unpruned network"];
    expected.extend(["artifact full.safetensors", "artifact classes.json"]);
    expected.extend(["finish train", "start search"]);
    expected.extend([
        "run search: ranking filters by L1 norm",
        "run search: generation 0 of 12",
    ]);
    let generations: Vec<[String; 3]> = (0..=12)
        .map(|k| {
            [
                format!("generation {k}"),
                format!("store population/{k:03}.json"),
                format!("run search: generation {} of 12", k + 1),
            ]
        })
        .collect();
    generations
        .iter()
        .for_each(|steps| expected.extend(steps.iter().map(String::as_str)));
    *expected.last_mut().unwrap() = "run search: validating 8 finalists";
    expected.extend([
        "store finalists.json",
        "run search: L1-norm pruning: width allocations",
    ]);
    let different = record.json("result.json")["search"]["unique"]
        .as_u64()
        .unwrap();
    let random = format!("run search: random search: {different} of {different} chromosomes");
    expected.extend([
        random.as_str(),
        "run search: random search: validating finalists",
    ]);
    expected.extend(["finish search", "start finetune"]);
    let tuned = [
        "unpruned network",
        "evolved network",
        "L1-norm pruning at the same widths",
    ];
    let tuned = [
        &tuned[..],
        &["L1-norm pruning at the best widths", "random search"],
    ]
    .concat();
    let tuned: Vec<String> = tuned
        .iter()
        .map(|title| format!("run finetune: fine-tuning: {title}"))
        .collect();
    expected.extend(tuned.iter().map(String::as_str));
    expected.extend([
        "finish finetune",
        "start evaluate",
        "run evaluate: evaluating all networks on the test set",
    ]);
    expected.extend([
        "store model.json",
        "artifact model.safetensors",
        "store result.json",
        "store measured.json",
    ]);
    expected.extend(["finish evaluate", "end"]);
    assert_eq!(record.steps, expected);
}

/// A pruning job's outputs are deterministic and independent of the order in which work ends.
#[test]
fn outputs_are_deterministic() {
    let first = run(JOB, Order::First, None);
    assert_eq!(first, run(JOB, Order::First, None));
    let last = run(JOB, Order::Last, None);
    assert_eq!(first.stores, last.stores);
    assert_eq!(first.artifacts, last.artifacts);
    assert_eq!(first.metrics, last.metrics);
    let other_seed = run(&JOB.replace("seed = 7", "seed = 8"), Order::First, None);
    assert_ne!(
        first.stores["population/000.json"],
        other_seed.stores["population/000.json"]
    );
}

/// A pruning job selects networks without the test set, which it evaluates once at the end.
#[test]
fn selection_never_reads_the_test_set() {
    let record = run(JOB, Order::First, None);
    assert!(
        record
            .evaluations
            .iter()
            .all(|(part, _)| matches!(part, DataSubset::Fitness | DataSubset::Validation))
    );
    let reads = record
        .steps
        .iter()
        .filter(|step| step.starts_with("run evaluate"))
        .count();
    assert_eq!(reads, 1);
    assert!(
        record
            .steps
            .iter()
            .position(|step| step.starts_with("run evaluate"))
            .unwrap()
            > record.steps.len() - 8
    );
}

/// Pruning baselines get the evolved network's size, search budget and fine-tuning recipe.
#[test]
fn baselines_are_fair() {
    let record = run(JOB, Order::First, None);
    let network = record.gangs[0].network.layers().unwrap().clone();
    let result = record.json("result.json");
    let winner = Chromosome::parse(result["winner"]["genome"].as_str().unwrap()).unwrap();
    let budget = network.pruned(&winner).parameters();
    assert!(budget <= network.parameters() / 4);
    assert_eq!(result["winner"]["compression_reached"], true);

    let [
        ..,
        (DataSubset::Validation, finalists),
        (DataSubset::Validation, l1),
        (DataSubset::Fitness, random),
        (DataSubset::Validation, best),
    ] = &record.evaluations[..]
    else {
        panic!("unexpected order of evaluations");
    };
    assert_eq!(finalists.len(), 8);
    assert!(finalists.contains(&winner));
    assert!(
        finalists
            .iter()
            .all(|genome| network.pruned(genome).parameters() <= network.parameters() / 4)
    );
    assert_eq!(l1.len(), 10 + 10);
    assert!((1..l1.len()).all(|k| !l1[..k].contains(&l1[k])));
    for genome in l1 {
        let widths = network.widths(genome);
        assert!(network.with_widths(&widths).parameters() <= budget);
        for (layer, filters) in [12, 16, 110].into_iter().enumerate() {
            let mut wider = widths.clone();
            wider[layer] += 1;
            let is_larger = network.with_widths(&wider).parameters() > budget;
            assert!(widths[layer] == filters || is_larger, "{widths:?}");
        }
    }
    assert_eq!(
        random.len() as u64,
        result["search"]["unique"].as_u64().unwrap()
    );
    assert!(
        random
            .iter()
            .all(|genome| network.widths(genome) == network.widths(&winner))
    );
    assert_eq!(best.len(), 8);
    assert!(best.iter().all(|genome| random.contains(genome)));

    let (full, tuned) = record.gangs.split_first().unwrap();
    assert_eq!(tuned.len(), 5);
    assert!(
        tuned
            .iter()
            .all(|call| call.recipe == tuned[0].recipe && call.seed == tuned[0].seed)
    );
    assert_eq!(
        tuned[0].recipe.learning_rate,
        full.recipe.learning_rate / 10.0
    );
    assert_ne!(tuned[0].seed, full.seed);
}

/// A pruning job's result files contain the scores and weight digests that workers returned.
#[test]
fn result_files_match_demand_results() {
    let record = run(JOB, Order::First, None);
    let result = record.json("result.json");
    let names: Vec<&str> = result["rows"]
        .as_array()
        .unwrap()
        .iter()
        .map(|row| row["name"].as_str().unwrap())
        .collect();
    let expected = [
        "full",
        "full_finetuned",
        "compressed_before",
        "compressed_after",
        "l1_same_widths_before",
        "l1_same_widths_after",
    ];
    assert_eq!(
        names,
        [
            &expected[..],
            &[
                "l1_best_before",
                "l1_best_after",
                "random_before",
                "random_after"
            ]
        ]
        .concat()
    );
    let row =
        |name: &str| result["rows"][names.iter().position(|other| *other == name).unwrap()].clone();
    let network = record.gangs[0].network.layers().unwrap();
    assert_eq!(row("full")["parameters"], network.parameters());
    let small =
        network.pruned(&Chromosome::parse(result["winner"]["genome"].as_str().unwrap()).unwrap());
    for name in ["compressed_before", "compressed_after"] {
        assert_eq!(row(name)["parameters"], small.parameters());
        assert_eq!(row(name)["macs"], small.macs());
        assert_eq!(row(name)["bytes"], small.bytes());
    }
    assert_eq!(
        row("compressed_after")["correct"].as_u64(),
        row("compressed_before")["correct"].as_u64().map(|n| n + 10)
    );

    let digest = |k: usize| Digest::of(&encode(&record.gangs[k]));
    assert_eq!(record.artifacts["full.safetensors"], digest(0));
    assert_eq!(record.artifacts["model.safetensors"], digest(2));
    assert_eq!(result["weights"][2]["digest"], digest(2).to_string());

    let model = record.json("model.json");
    assert_eq!(
        model["tensors"].as_array().unwrap().len(),
        small.tensors().len()
    );
    assert_eq!(
        model["layers"][0]["kept"].as_array().unwrap().len() as u64,
        model["layers"][0]["output"][0].as_u64().unwrap()
    );
    let measured = record.json("measured.json");
    assert_eq!(measured["rows"].as_array().unwrap().len(), 10);
    assert!(measured["cache_hits"].as_u64().unwrap() > 0);
    let measured = record.json("measured.json");
    assert_eq!(measured["rows"][3]["nanoseconds_per_image"], 1234);
    let metrics = record.metrics.as_ref().unwrap();
    assert_eq!(result["metrics"]["accuracy"], metrics[0].1);
    assert_eq!(metrics[0].0, "accuracy");
    assert!(!String::from_utf8_lossy(&record.stores["result.json"]).contains("nanoseconds"));

    let population = record.json("population/003.json");
    assert_eq!(population.as_array().unwrap().len(), 16);
    assert_eq!(population[0]["operator"], "elite");
    for individual in population.as_array().unwrap() {
        let genome = Chromosome::parse(individual["genome"].as_str().unwrap()).unwrap();
        assert_eq!(
            individual["parameters"],
            network.pruned(&genome).parameters()
        );
    }
}

/// If no candidate reaches `min_compression`, the job reports that and selects the smallest.
#[test]
fn unreached_size_is_reported() {
    let text = JOB.replace(
        "min_compression = 4",
        "min_compression = 60\npreset = \"paper\"",
    );
    let record = run(&text, Order::First, None);
    let result = record.json("result.json");
    assert_eq!(result["winner"]["compression_reached"], false);
    let mut smallest = u64::MAX;
    for k in 0..=12 {
        let file = record.json(&format!("population/{k:03}.json"));
        smallest = file
            .as_array()
            .unwrap()
            .iter()
            .map(|each| each["parameters"].as_u64().unwrap())
            .fold(smallest, u64::min);
    }
    assert_eq!(result["winner"]["parameters"], smallest);
}

/// Disabled pruning baselines request no work and add no rows to the results table.
#[test]
fn baselines_can_be_switched_off() {
    let off =
        "l1_same_widths = false\nrandom_search = false\nfull_finetuned = false\nl1_allocations = 0";
    let record = run(&JOB.replace("l1_allocations = 10", off), Order::First, None);
    let rows = record.json("result.json")["rows"]
        .as_array()
        .unwrap()
        .clone();
    let names: Vec<&str> = rows
        .iter()
        .map(|row| row["name"].as_str().unwrap())
        .collect();
    assert_eq!(names, ["full", "compressed_before", "compressed_after"]);
    assert_eq!(record.gangs.len(), 2);
    assert_eq!(record.evaluations.len(), 14);
}

/// Baselines with identical pruning masks share one fine-tuning run.
#[test]
fn identical_networks_are_fine_tuned_once() {
    let record = run(
        &JOB.replace("generations = 12", "generations = 0")
            .replace("[search]", "[search]\ninit = \"l1\""),
        Order::First,
        None,
    );
    let weights = record.json("result.json")["weights"].clone();
    assert_eq!(weights[2]["digest"], weights[3]["digest"]);
    let different: BTreeSet<Vec<u8>> = record.gangs.iter().map(encode).collect();
    assert_eq!(different.len(), record.gangs.len());
}

/// A permanent failure in any stage fails the job with its cause.
#[test]
fn failures_end_the_job() {
    for title in [
        "training",
        "ranking",
        "generation 3",
        "validating",
        "L1-norm",
        "random search",
        "fine-tuning: L1",
        "evaluating",
    ] {
        let record = run(JOB, Order::First, Some(title));
        let failure = record.failure.unwrap();
        assert!(
            failure.starts_with(title) && failure.contains("t10k-images: 3 bytes short"),
            "{failure}"
        );
        assert_eq!(record.steps.last().unwrap(), "fail");
    }
}

/// The pruning driver returns an error, not a panic, on unexpected or malformed results.
#[test]
fn malformed_results_are_errors() {
    let driver = parse("job.toml", JOB).unwrap().driver;
    let mut started = driver.clone();
    started.on(&DriverEvent::Start).unwrap();
    let gang = |demand, result: Vec<u8>| DriverEvent::GangFinished {
        demand: DemandId(demand),
        result,
    };
    let map = |demand, results| DriverEvent::MapFinished {
        demand: DemandId(demand),
        results,
        evaluated: 0,
        cache_hits: 0,
    };
    for event in [
        DriverEvent::Start,
        gang(2, vec![]),
        gang(1, vec![1, 2, 3]),
        map(1, vec![]),
    ] {
        assert!(started.clone().on(&event).is_err());
    }
    let call = TrainResult {
        weights: Digest([0; 32]),
        steps: 1,
        final_loss: 0.1,
        data: TRAIN_DATA,
        metadata: Some(DatasetMetadata {
            classes: 3,
            channels: 1,
            images: 10_000,
            digest: TRAIN_DATA,
            class_names: TRAIN_DATA,
        }),
        evaluation: None,
    };
    assert!(driver.clone().on(&gang(1, encode(&call))).is_err());
    started.on(&gang(1, encode(&call))).unwrap();
    let ranks = |first: Vec<u16>| {
        let rest: Vec<u16> = (0..100).collect();
        map(
            2,
            vec![
                encode(&first),
                encode(&(0..16).collect::<Vec<u16>>()),
                encode(&rest),
                encode(&(100..110).collect::<Vec<u16>>()),
            ],
        )
    };
    let wrong = [
        (0..11).collect(),
        (0..13).collect(),
        vec![0; 12],
        (1..13).collect::<Vec<u16>>(),
    ];
    for ranks in wrong.map(&ranks) {
        assert!(started.clone().on(&ranks).is_err());
    }
    started.on(&ranks((0..12).rev().collect())).unwrap();
    let scores = |correct, total, count| map(3, vec![encode(&Score { correct, total }); count]);
    for event in [
        scores(1, 500, 15),
        scores(501, 500, 16),
        scores(1, 499, 16),
        scores(0, 0, 16),
    ] {
        assert!(started.clone().on(&event).is_err());
    }
    started.on(&scores(0, 500, 16)).unwrap();
}
