//! Fake kernels with deterministic results, and a small job, for tests that need no models or data.

use crate::calls::{
    ClassifierEvaluation, EVALUATE_CLASSIFY, EvaluateCall, EvaluateItem, EvaluateResult, Score,
    TRAIN_CLASSIFY, TrainCall, TrainResult, decode, encode,
};
use crate::data::{DataSubset, DatasetMetadata};
use crate::evolution::Chromosome;
use crate::kinds::function::{self, FunctionCall, Point};
use crate::kinds::program::{self, Item, ProgramResult, ProgramResultKind, Text};
use crate::kinds::prune::calls::{
    EVALUATE, PruneEvaluateCall, RANK, RankCall, RankItem, TUNE, TuneItem, TuneResult, TunedScore,
};
use crate::network::NetworkSpec;
use crate::random::{Purpose, Stream};
use evoring_protocol::Digest;
use evoring_protocol::work::{FailureCause, KernelName, WorkError};

/// Job file that exercises every stage of `evolve.prune`.
pub const JOB: &str = r#"
name = "made-up"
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
    { type = "max-pool", kernel_size = 2 },
    { type = "relu" },
    { type = "flatten" },
    { type = "dense", units = 110 },
    { type = "relu" },
    { type = "dense", units = 3 },
]
[search]
population_size = 16
generations = 6
min_compression = 4
num_finalists = 8
[baselines]
l1_allocations = 10
"#;

/// Names of the kernels that [`compute`] and [`trained`] fake for tests.
pub const KERNELS: [KernelName; 7] = [
    RANK,
    EVALUATE,
    TUNE,
    EVALUATE_CLASSIFY,
    TRAIN_CLASSIFY,
    function::EVALUATE,
    program::RUN,
];

/// Digest of the fake training data.
pub const TRAIN_DATA: Digest = Digest([1; 32]);
/// Digest of the fake test data.
const TEST_DATA: Digest = Digest([2; 32]);
/// Number of test images.
const TEST_IMAGES: u32 = 1_000;
/// Number of non-test images.
const NON_TEST_IMAGES: u32 = 10_000;

/// Corrupts a map item's serialized result, as a faulty worker would.
pub fn corrupt_result(kernel: &KernelName, mut result: Vec<u8>) -> Vec<u8> {
    if *kernel == program::RUN
        && let Ok(mut answer) = decode::<ProgramResult>(&result)
    {
        answer.kind = ProgramResultKind::Error;
        return encode(&answer);
    }
    if let Some(last) = result.last_mut() {
        *last ^= 1;
    }
    result
}

/// Computes the fake result of a map item.
///
/// # Errors
/// Returns an error if the input is malformed or the kernel is not a map kernel.
pub fn compute(kernel: &KernelName, payload: &[u8], item: &[u8]) -> Result<Vec<u8>, WorkError> {
    let result = match kernel {
        kernel if *kernel == RANK => {
            let call: RankCall = decode(payload).map_err(malformed)?;
            encode(&ranks(&call.network, decode(item).map_err(malformed)?))
        }
        kernel if *kernel == EVALUATE => {
            let call: PruneEvaluateCall = decode(payload).map_err(malformed)?;
            let images = match call.split {
                DataSubset::Validation => call.data.validation_images,
                _ => call.data.fitness_images,
            };
            let genome = decode(item).map_err(malformed)?;
            encode(&score(&call.network, &genome, images, call.split))
        }
        kernel if *kernel == TUNE => {
            let call: TrainCall = decode(payload).map_err(malformed)?;
            let item: TuneItem = decode(item).map_err(malformed)?;
            let network = call.network.layers();
            let network = network.ok_or_else(|| malformed("expected a sequential network"))?;
            encode(&tuned(network, &item))
        }
        kernel if *kernel == EVALUATE_CLASSIFY => {
            let call: EvaluateCall = decode(payload).map_err(malformed)?;
            let item: EvaluateItem = decode(item).map_err(malformed)?;
            let genome = item.chromosome;
            let genome = genome.unwrap_or(Chromosome::ones(call.network.genes()));
            let mut score = score(&call.network, &genome, TEST_IMAGES, DataSubset::Test);
            score.correct += 10 * u32::from(item.is_pruned);
            encode(&EvaluateResult {
                score,
                data: TEST_DATA,
                nanoseconds_per_image: 1234,
            })
        }
        // Emulate a program that echoes its input item.
        kernel if *kernel == program::RUN => match decode(item).map_err(malformed)? {
            Item::Text(text) | Item::Watched { text, .. } => encode(&ProgramResult {
                kind: ProgramResultKind::Value,
                text: Text::Inline(text),
                files: None,
                intermediate: Vec::new(),
            }),
            Item::Line(_) => {
                return Err(malformed("the fake kernel cannot read items from a file"));
            }
        },
        kernel if *kernel == function::EVALUATE => {
            let call: FunctionCall = decode(payload).map_err(malformed)?;
            let point: Point = decode(item).map_err(malformed)?;
            let value = call.function.value(&point);
            encode(&value.ok_or_else(|| malformed("the point's type does not match the function"))?)
        }
        other => return Err(malformed(format_args!("{other} is not a map kernel"))),
    };
    Ok(result)
}

/// Returns a fake serialized result for a classifier training request, without training.
pub fn trained(payload: &[u8]) -> Vec<u8> {
    let call: Option<TrainCall> = decode(payload).ok();
    let is_scored = call.as_ref().is_some_and(|call| call.is_scored);
    let found = call.filter(|call| call.left_out.is_some());
    let test = Score {
        correct: 900,
        total: TEST_IMAGES,
    };
    encode(&TrainResult {
        weights: Digest::of(payload),
        steps: 42,
        final_loss: 0.25,
        data: TRAIN_DATA,
        metadata: found.map(|call| DatasetMetadata {
            classes: call.data.num_classes,
            channels: call.data.shape[0],
            images: NON_TEST_IMAGES,
            digest: TRAIN_DATA,
            class_names: Digest::of(b"[]"),
        }),
        evaluation: is_scored.then(|| ClassifierEvaluation {
            validation: test,
            test,
            history: Digest::of(b"history"),
            predictions: Digest::of(b"answers"),
        }),
    })
}

fn malformed(what: impl std::fmt::Display) -> WorkError {
    WorkError {
        message: what.to_string(),
        cause: FailureCause::Permanent,
    }
}

/// Returns a filter's simulated effect on accuracy, which its L1 rank only weakly predicts.
fn importance(gene: u32) -> f64 {
    0.2 + Stream::new(99, Purpose::Weights, gene.into(), 0).uniform()
}

fn ranks(network: &NetworkSpec, item: RankItem) -> Vec<u16> {
    let prunable = network.prunable();
    let Some(layer) = prunable.get(item.layer as usize) else {
        return Vec::new();
    };
    let norm =
        |filter: &u32| importance(layer.first_gene + filter) * 0.3 + f64::from(filter % 5) * 0.2;
    let mut order: Vec<u32> = (0..layer.filters).collect();
    order.sort_by(|a, b| norm(b).total_cmp(&norm(a)));
    let rank = |filter: u32| order.iter().position(|other| *other == filter);
    let filters = item.first..item.first.saturating_add(item.count).min(layer.filters);
    filters.filter_map(rank).map(|rank| rank as u16).collect()
}

/// Computes a fake fine-tuning result, whose accuracy approaches the chromosome's limit as the step
/// count grows.
fn tuned(network: &NetworkSpec, item: &TuneItem) -> TuneResult {
    let trained = f64::from(item.steps) / (f64::from(item.steps) + 20.0);
    let score = |part: &DataSubset| {
        let able = score(network, &item.chromosome, TEST_IMAGES, *part);
        let correct = (0.1 + 0.9 * trained) * f64::from(able.correct);
        TunedScore {
            score: Score {
                correct: correct as u32,
                total: able.total,
            },
            loss: 2.0 - 2.0 * correct / f64::from(able.total),
        }
    };
    let name = encode(item);
    TuneResult {
        scores: item.splits.iter().map(score).collect(),
        weights: item.save_weights.then(|| Digest::of(&name)),
    }
}

/// Computes a fake accuracy that decreases with the importance of the filters removed from each
/// layer.
fn score(network: &NetworkSpec, genome: &Chromosome, images: u32, part: DataSubset) -> Score {
    let mut share = 0.9;
    for layer in network.prunable() {
        let genes = layer.genes();
        let all: f64 = genes.clone().map(importance).sum();
        let kept = genes.filter(|gene| *gene < genome.len() && genome.gene(*gene));
        share *= 0.4 + 0.6 * kept.map(importance).sum::<f64>() / all;
    }
    let noise = match part {
        DataSubset::Validation => 0,
        _ => genome.count(0..genome.len()) % 3,
    };
    Score {
        correct: ((share * f64::from(images)) as u32 + noise).min(images),
        total: images,
    }
}
