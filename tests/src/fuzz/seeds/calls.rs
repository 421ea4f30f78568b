//! Seeds for kernel calls, items and results.

use super::Seed;
use crate::fuzz::kernels::network;
use evoring_jobs::calls::{
    self, Classifier, EvaluateCall, EvaluateItem, EvaluateResult, Recipe, Score, TrainCall,
    TrainResult,
};
use evoring_jobs::data::{DataSource, DataSpec, DataSubset, DatasetMetadata, InferredSettings};
use evoring_jobs::evolution::Chromosome;
use evoring_jobs::kinds::prune::calls::{PruneEvaluateCall, RankCall, RankItem};
use evoring_jobs::network::NetworkSpec;
use evoring_protocol::Digest;

fn data(network: &NetworkSpec) -> DataSpec {
    DataSpec {
        source: DataSource::Npz("/data.npz".to_owned()),
        shape: network.input,
        num_classes: 2,
        split_seed: 1,
        fitness_images: 10,
        validation_images: 20,
        train_images: Some(30),
        digest: Some(Digest([2; 32])),
    }
}

fn train(network: &NetworkSpec, chromosome: &Chromosome) -> TrainCall {
    let recipe = Recipe {
        epochs: 2,
        batch_size: 8,
        learning_rate: 0.1,
        warmup_steps: 3,
        momentum: 0.9,
        weight_decay: 1e-4,
        horizontal_flip: true,
        crop_padding: 2,
    };
    TrainCall {
        network: Classifier::Layers(network.clone()),
        chromosome: Some(chromosome.clone()),
        data: data(network),
        left_out: Some(InferredSettings::default()),
        recipe,
        seed: 7,
        shards: 4,
        checkpoint_steps: 10,
        is_scored: false,
    }
}

pub fn calls() -> Vec<Seed> {
    let network = network();
    let mut chromosome = Chromosome::ones(network.genes());
    chromosome.set(0, false);
    let trained = TrainResult {
        weights: Digest([1; 32]),
        steps: 42,
        final_loss: 0.25,
        data: Digest([2; 32]),
        metadata: Some(DatasetMetadata {
            classes: 10,
            channels: 1,
            images: 60_000,
            digest: Digest([2; 32]),
            class_names: Digest([3; 32]),
        }),
        evaluation: None,
    };
    let evaluate = EvaluateItem {
        input: 1,
        chromosome: Some(chromosome.clone()),
        is_pruned: false,
    };
    let score = Score {
        correct: 9,
        total: 10,
    };
    let evaluated = EvaluateResult {
        score,
        data: Digest([2; 32]),
        nanoseconds_per_image: 1_234,
    };
    let fitness = PruneEvaluateCall {
        network: network.clone(),
        data: data(&network),
        split: DataSubset::Fitness,
    };
    let values = [
        ("train", calls::encode(&train(&network, &chromosome))),
        ("trained", calls::encode(&trained)),
        (
            "rank",
            calls::encode(&RankCall {
                network: network.clone(),
            }),
        ),
        (
            "rank-item",
            calls::encode(&RankItem {
                layer: 0,
                first: 1,
                count: 100,
            }),
        ),
        ("fitness", calls::encode(&fitness)),
        ("score", calls::encode(&score)),
        (
            "evaluate",
            calls::encode(&EvaluateCall {
                data: data(&network),
                network,
                batch_size: 100,
            }),
        ),
        ("evaluate-item", calls::encode(&evaluate)),
        ("evaluated", calls::encode(&evaluated)),
        ("ranks", calls::encode(&vec![0u16, 300, 65_535])),
        ("chromosome", calls::encode(&chromosome)),
    ];
    (0..)
        .zip(values)
        .map(|(kind, (name, bytes))| (name, [vec![kind], bytes].concat()))
        .collect()
}
