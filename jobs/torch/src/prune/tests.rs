//! Tests of the pruning kernels, invoked item by item as on a worker.

use super::masked;
use crate::KERNELS;
use crate::data;
use crate::data::tests::{Shapes, write_shapes};
use crate::nn::weights::{Weights, float_values};
use evoring_jobs::calls::{
    Classifier, EVALUATE_CLASSIFY, EvaluateCall, EvaluateItem, EvaluateResult, Recipe, Score,
    TRAIN_CLASSIFY, TrainCall, decode, encode,
};
use evoring_jobs::data::{DataSpec, DataSubset};
use evoring_jobs::evolution::Chromosome;
use evoring_jobs::kinds::prune::calls::{
    EVALUATE, PruneEvaluateCall, RANK, RankCall, RankItem, TUNE, TuneItem, TuneResult,
};
use evoring_jobs::network::{Layer, NetworkSpec};
use evoring_jobs::random::{Purpose, Stream};
use evoring_protocol::Digest;
use evoring_protocol::work::{KernelName, WorkError};
use evoring_runtime::kernel::{MapKernels, Work};
use std::path::PathBuf;
use tch::Tensor;
use tempfile::TempDir;

struct Fixture {
    dir: TempDir,
    network: NetworkSpec,
    data: DataSpec,
    weights: Weights,
    input: PathBuf,
}

fn fixture() -> Fixture {
    crate::initialize();
    let folder = tempfile::tempdir().unwrap();
    let layers = vec![
        Layer::Conv {
            filters: 9,
            kernel_size: 3,
            padding: 1,
        },
        Layer::BatchNorm,
        Layer::Relu,
        Layer::MaxPool { kernel_size: 2 },
        Layer::Conv {
            filters: 120,
            kernel_size: 3,
            padding: 0,
        },
        Layer::Relu,
        Layer::Flatten,
        Layer::Dense { units: 14 },
        Layer::Relu,
        Layer::Dense { units: 3 },
    ];
    let network = NetworkSpec {
        name: "small".to_owned(),
        input: [1, 10, 10],
        layers,
    };
    let data = DataSpec {
        source: write_shapes(
            folder.path(),
            Shapes {
                train: 120,
                test: 70,
                side: 10,
            },
        ),
        shape: [1, 10, 10],
        num_classes: 3,
        split_seed: 2,
        fitness_images: 50,
        validation_images: 30,
        train_images: None,
        digest: None,
    };
    let weights = Weights::initial(&network, 4);
    let input = folder.path().join("full.safetensors");
    std::fs::write(&input, weights.to_bytes().unwrap()).unwrap();
    Fixture {
        dir: folder,
        network,
        data,
        weights,
        input,
    }
}

impl Fixture {
    fn chromosome(&self, number: u64) -> Chromosome {
        let mut stream = Stream::new(number, Purpose::Breeding, 0, 0);
        let mut chromosome = Chromosome::zeros(self.network.genes());
        (0..self.network.genes()).for_each(|gene| chromosome.set(gene, stream.uniform() < 0.6));
        self.network
            .prunable()
            .iter()
            .for_each(|layer| chromosome.set(layer.first_gene, true));
        chromosome
    }

    fn evaluate_call(&self, part: DataSubset) -> Vec<u8> {
        encode(&PruneEvaluateCall {
            network: self.network.clone(),
            data: self.data.clone(),
            split: part,
        })
    }
}

/// Runs a kernel on each of `items` and returns each item's result or error.
fn run(
    kernels: &mut MapKernels,
    kernel: KernelName,
    payload: &[u8],
    inputs: &[PathBuf],
    items: &[Vec<u8>],
) -> Vec<Result<Vec<u8>, WorkError>> {
    let digests: Vec<Digest> = inputs
        .iter()
        .map(|input| Digest::of(input.as_os_str().as_encoded_bytes()))
        .collect();
    let work = Work {
        kernel: &kernel,
        payload,
        inputs,
        digests: &digests,
        scratch: "unused".as_ref(),
    };
    let outcome = |item: &Vec<u8>| match kernels.item(&work, item) {
        Ok(output) => Ok(output.value),
        Err(error) => Err(WorkError::from(&error)),
    };
    items.iter().map(outcome).collect()
}

fn map_kernels() -> MapKernels {
    MapKernels::new(&[KERNELS])
}

/// Pruned networks score the same as in libtorch with those filters zeroed, in any evaluation order
/// and when switching between data splits.
#[test]
fn scores_match_the_masked_network() {
    let fixture = fixture();
    let items: Vec<Vec<u8>> = (0..6)
        .map(|number| encode(&fixture.chromosome(number)))
        .collect();
    let backwards: Vec<Vec<u8>> = items.iter().rev().cloned().collect();
    let inputs = std::slice::from_ref(&fixture.input);
    let mut kernels = map_kernels();
    for part in [
        DataSubset::Fitness,
        DataSubset::Validation,
        DataSubset::Fitness,
    ] {
        let payload = fixture.evaluate_call(part);
        let results = run(&mut kernels, EVALUATE, &payload, inputs, &items);
        let mut other = run(&mut kernels, EVALUATE, &payload, inputs, &backwards);
        other.reverse();
        assert_eq!(results, other);
        let prepared = data::prepare(&fixture.data, part).unwrap();
        let images = Tensor::from_slice(&prepared.images).view([-1, 1, 10, 10]);
        let labels: Vec<i64> = prepared
            .labels
            .iter()
            .map(|label| i64::from(*label))
            .collect();
        for (number, result) in results.into_iter().enumerate() {
            let chromosome = fixture.chromosome(number as u64);
            let labels = Tensor::from_slice(&labels);
            let expected = tch::no_grad(|| {
                masked::score(
                    &fixture.network,
                    &fixture.weights,
                    &chromosome,
                    &images,
                    &labels,
                    7,
                )
            });
            assert_eq!(decode::<Score>(&result.unwrap()).unwrap(), expected);
        }
    }
}

/// If no dataset digest is given, a cached evaluator of pruned networks picks up changed labels.
#[test]
fn cached_evaluator_picks_up_changed_files() {
    let fixture = fixture();
    let inputs = std::slice::from_ref(&fixture.input);
    let items = [encode(&fixture.chromosome(1))];
    let payload = fixture.evaluate_call(DataSubset::Fitness);
    let mut kernels = map_kernels();
    let mut score = || {
        let results = run(&mut kernels, EVALUATE, &payload, inputs, &items);
        decode::<Score>(results[0].as_ref().unwrap()).unwrap()
    };
    let before = score();
    let file = fixture.dir.path().join("train-labels-idx1-ubyte");
    let mut bytes = std::fs::read(&file).unwrap();
    bytes[8..]
        .iter_mut()
        .for_each(|label| *label = (*label + 1) % 3);
    let new = fixture.dir.path().join("new");
    std::fs::write(&new, &bytes).unwrap();
    std::fs::rename(&new, &file).unwrap();
    let after = score();
    assert_ne!(before, after);
    assert!(before.correct + after.correct <= before.total);
}

/// A network pruned from the full weights has the same test score as one loaded from its own file,
/// and inference time is reported.
#[test]
fn pruned_and_reloaded_networks_have_equal_scores() {
    let fixture = fixture();
    let chromosome = fixture.chromosome(1);
    let small = fixture.dir.path().join("small.safetensors");
    std::fs::write(
        &small,
        fixture
            .weights
            .pruned(&fixture.network, &chromosome)
            .to_bytes()
            .unwrap(),
    )
    .unwrap();
    let payload = encode(&EvaluateCall {
        network: fixture.network.clone(),
        data: fixture.data.clone(),
        batch_size: 32,
    });
    let items = [
        (0, None, false),
        (0, Some(chromosome.clone()), false),
        (1, Some(chromosome), true),
    ];
    let items = items.map(|(input, chromosome, is_small)| {
        encode(&EvaluateItem {
            input,
            chromosome,
            is_pruned: is_small,
        })
    });
    let inputs = [fixture.input.clone(), small];
    let results = run(
        &mut map_kernels(),
        EVALUATE_CLASSIFY,
        &payload,
        &inputs,
        &items,
    );
    let results: Vec<EvaluateResult> = results
        .into_iter()
        .map(|result| decode(&result.unwrap()).unwrap())
        .collect();
    assert!(
        results
            .iter()
            .all(|result| result.score.total == 70 && result.nanoseconds_per_image > 0)
    );
    assert_eq!(results[1].score, results[2].score);
}

/// Fine-tuning improves a pruned network within a few steps and is deterministic. With zero steps
/// the network is scored as is. An excessive learning rate gives the candidate an infinite loss
/// without failing the job.
#[test]
fn pruned_nets_learn() {
    let fixture = fixture();
    let mut call = TrainCall {
        network: Classifier::Layers(fixture.network.clone()),
        chromosome: None,
        data: fixture.data.clone(),
        left_out: None,
        recipe: Recipe {
            epochs: 1,
            batch_size: 20,
            learning_rate: 0.05,
            warmup_steps: 100,
            momentum: 0.9,
            weight_decay: 0.0,
            horizontal_flip: false,
            crop_padding: 0,
        },
        seed: 1,
        shards: 1,
        checkpoint_steps: 100,
        is_scored: false,
    };
    let items = [0, 60, 60].map(|steps| {
        encode(&TuneItem {
            chromosome: fixture.chromosome(1),
            steps,
            seed: 5,
            splits: vec![DataSubset::Fitness, DataSubset::Test],
            save_weights: false,
        })
    });
    let inputs = std::slice::from_ref(&fixture.input);
    let tune = |call: &TrainCall| {
        let results = run(&mut map_kernels(), TUNE, &encode(call), inputs, &items);
        let results = results
            .into_iter()
            .map(|result| decode(&result.unwrap()).unwrap());
        results.collect::<Vec<TuneResult>>()
    };
    let found = tune(&call);
    let [cut, tuned] = [0, 1].map(|item: usize| found[item].scores[1]);
    assert_eq!(tuned.score.total, 70);
    assert!(
        tuned.score.correct > cut.score.correct + 10 && tuned.loss < cut.loss,
        "{found:?}"
    );
    assert_eq!(found[1], found[2]);
    call.recipe.learning_rate = 1e9;
    let diverged = tune(&call);
    assert_eq!(diverged[0], found[0]);
    assert!(diverged[1].scores[0].loss.is_infinite(), "{diverged:?}");
}

/// Filter ranks computed in chunks form a consistent ranking, with rank 0 for the largest L1 norm.
#[test]
fn ranks_are_consistent_across_chunks() {
    let fixture = fixture();
    let payload = encode(&RankCall {
        network: fixture.network.clone(),
    });
    let items = [(1, 0, 100), (1, 100, 20), (0, 0, 9)].map(|(layer, first, count)| {
        encode(&RankItem {
            layer,
            first,
            count,
        })
    });
    let inputs = std::slice::from_ref(&fixture.input);
    let results = run(&mut map_kernels(), RANK, &payload, inputs, &items);
    let ranks: Vec<Vec<u16>> = results
        .into_iter()
        .map(|result| decode(&result.unwrap()).unwrap())
        .collect();
    let second = [&ranks[0][..], &ranks[1][..]].concat();
    let norms: Vec<f64> = float_values(fixture.weights.tensor(4, "weight"))
        .chunks(81)
        .map(|filter| filter.iter().map(|value| f64::from(value.abs())).sum())
        .collect();
    for (filter, rank) in second.iter().enumerate() {
        assert_eq!(
            usize::from(*rank),
            norms.iter().filter(|norm| **norm > norms[filter]).count()
        );
    }
    assert_eq!(ranks[2].len(), 9);
}

/// An invalid pruning candidate fails with a descriptive error without affecting the others.
#[test]
fn invalid_items_fail_individually() {
    let fixture = fixture();
    let inputs = std::slice::from_ref(&fixture.input);
    let mut empty = fixture.chromosome(1);
    (0..9).for_each(|gene| empty.set(gene, false));
    let items = [
        encode(&Chromosome::ones(4)),
        encode(&empty),
        b"junk".to_vec(),
        encode(&fixture.chromosome(1)),
    ];
    let payload = fixture.evaluate_call(DataSubset::Fitness);
    let mut kernels = map_kernels();
    let results = run(&mut kernels, EVALUATE, &payload, inputs, &items);
    for result in &results[..3] {
        assert!(!result.as_ref().unwrap_err().cause.can_retry());
    }
    assert!(
        results[0]
            .as_ref()
            .unwrap_err()
            .message
            .contains("expected 143 genes"),
        "{results:?}"
    );
    assert!(results[3].is_ok());

    // A dataset digest mismatch is retryable, because another worker may have the right data.
    let mut elsewhere = fixture.data.clone();
    elsewhere.digest = Some(Digest::of(b"other images"));
    let elsewhere = encode(&PruneEvaluateCall {
        network: fixture.network.clone(),
        data: elsewhere,
        split: DataSubset::Fitness,
    });
    let result = run(&mut kernels, EVALUATE, &elsewhere, inputs, &items[3..]);
    let error = result[0].as_ref().unwrap_err();
    assert!(error.cause.can_retry() && error.message.contains("when the job started"));

    let mut other = PruneEvaluateCall {
        network: fixture.network.clone(),
        data: fixture.data.clone(),
        split: DataSubset::Fitness,
    };
    other.data.num_classes = 4;
    let message = |kernel, payload: &[u8], inputs: &[PathBuf]| {
        run(&mut map_kernels(), kernel, payload, inputs, &items[3..])[0]
            .clone()
            .unwrap_err()
            .message
    };
    assert!(
        message(EVALUATE, &encode(&other), inputs)
            .contains("the dataset has shape [1, 10, 10] and 4 classes")
    );
    assert!(message(EVALUATE, &payload, &[]).contains("no input 0, there are 0"));
    assert!(
        message(TRAIN_CLASSIFY, &payload, inputs)
            .contains("has no kernel train.classify/2 for a map")
    );
    // Weights of a different network are rejected.
    let wrong = fixture.dir.path().join("wrong.safetensors");
    std::fs::write(
        &wrong,
        Weights::initial(&NetworkSpec::lenet(10), 1)
            .to_bytes()
            .unwrap(),
    )
    .unwrap();
    assert!(message(EVALUATE, &payload, &[wrong]).contains("wrong.safetensors"));
}
