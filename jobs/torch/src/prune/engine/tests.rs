//! Compares the pure-Rust evaluator of pruned networks with libtorch.

use super::*;
use crate::nn::forward::evaluate_layers;
use crate::nn::weights::{Weights, float_values};
use crate::prune::masked;
use evoring_jobs::network::Layer;
use evoring_jobs::random::{Purpose, Stream};
use tch::Tensor;

/// A test network with random inputs and non-trivial batch-norm statistics and scales.
struct Case {
    spec: NetworkSpec,
    weights: Weights,
    images: Vec<f32>,
    labels: Vec<u32>,
}

impl Case {
    fn new(spec: NetworkSpec, images: usize) -> Self {
        crate::initialize();
        spec.validate().unwrap();
        let mut stream = Stream::new(5, Purpose::Order, 0, 0);
        let mut tensors = Weights::initial(&spec, 3).into_tensors();
        for (name, tensor) in &mut tensors {
            if tensor.dim() == 1 {
                let is_positive = name.ends_with("running_var") || name.ends_with("weight");
                let draw = |_| if is_positive { 0.5 + stream.uniform() } else { stream.uniform() - 0.5 } as f32;
                *tensor = Tensor::from_slice(&(0..tensor.numel()).map(draw).collect::<Vec<f32>>());
            }
        }
        let values: u32 = spec.input.iter().product();
        let images = (0..images * values as usize)
            .map(|_| (2.0 * stream.uniform() - 1.0) as f32)
            .collect::<Vec<f32>>();
        let labels = (0..images.len() / values as usize)
            .map(|_| stream.below(spec.classes().into()) as u32)
            .collect();
        Self {
            weights: Weights::new(tensors),
            spec,
            images,
            labels,
        }
    }

    fn engine(&self, limit_bytes: usize) -> Engine {
        let tensor = |layer: usize, name: &str| float_values(self.weights.tensor(layer, name));
        let (images, labels) = (&self.images, &self.labels);
        Engine::with_limit(&self.spec, tensor, images, labels, limit_bytes)
    }

    fn tensor(&self) -> Tensor {
        let [channels, height, width] = self.spec.input.map(i64::from);
        Tensor::from_slice(&self.images).view([-1, channels, height, width])
    }

    fn chromosome(&self, number: u64) -> Chromosome {
        let mut stream = Stream::new(number, Purpose::Breeding, 0, 0);
        let keep = 0.2 + 0.8 * stream.uniform();
        let mut chromosome = Chromosome::zeros(self.spec.genes());
        (0..self.spec.genes()).for_each(|gene| chromosome.set(gene, stream.uniform() < keep));
        // Keep at least one filter in every layer.
        self.spec
            .prunable()
            .iter()
            .for_each(|layer| chromosome.set(layer.first_gene, true));
        chromosome
    }

    /// Returns the logits of the pruned network, computed with libtorch.
    fn rebuilt(&self, chromosome: &Chromosome) -> Vec<f32> {
        let (small, cut) = (
            self.spec.pruned(chromosome),
            self.weights.pruned(&self.spec, chromosome),
        );
        tch::no_grad(|| {
            float_values(&evaluate_layers(
                &small,
                &cut,
                0..small.layers.len(),
                &self.tensor(),
            ))
        })
    }

    fn masked(&self, chromosome: &Chromosome) -> Vec<f32> {
        tch::no_grad(|| {
            float_values(&masked::logits(
                &self.spec,
                &self.weights,
                chromosome,
                &self.tensor(),
            ))
        })
    }
}

/// Returns a network that covers edge cases: batch norm on the input, after pooling and after
/// flattening; padding next to pooling; sizes that pooling does not divide; and filter counts that
/// are not a multiple of the group size.
fn edge_case_net() -> NetworkSpec {
    let conv = |filters, kernel, padding| Layer::Conv {
        filters,
        kernel_size: kernel,
        padding,
    };
    NetworkSpec {
        name: "odd".to_owned(),
        input: [2, 11, 9],
        layers: vec![
            Layer::BatchNorm,
            conv(7, 3, 1),
            Layer::MaxPool { kernel_size: 2 },
            Layer::BatchNorm,
            conv(13, 2, 0),
            Layer::Relu,
            Layer::BatchNorm,
            Layer::AveragePool { kernel_size: 2 },
            Layer::Flatten,
            Layer::BatchNorm,
            Layer::Dense { units: 9 },
            Layer::BatchNorm,
            Layer::Relu,
            Layer::Dropout { percent: 50 },
            Layer::Dense { units: 5 },
            Layer::Relu,
            Layer::Dense { units: 3 },
        ],
    }
}

fn dense_net() -> NetworkSpec {
    let layers = vec![
        Layer::Flatten,
        Layer::Dense { units: 20 },
        Layer::Relu,
        Layer::Dense { units: 4 },
    ];
    NetworkSpec {
        name: "dense".to_owned(),
        input: [1, 6, 6],
        layers,
    }
}

fn cases() -> Vec<Case> {
    vec![
        Case::new(NetworkSpec::lenet(10), 40),
        Case::new(NetworkSpec::vgg_small(10), 17),
        Case::new(edge_case_net(), 33),
        Case::new(dense_net(), 16),
    ]
}

/// Returns the maximum absolute difference between two sets of logits. If the largest logit exceeds
/// 1, the difference is relative to it, because `f32` has only 24 bits of precision.
fn max_difference(a: &[f32], b: &[f32]) -> f32 {
    assert_eq!(a.len(), b.len());
    let largest = |values: &mut dyn Iterator<Item = f32>| values.fold(0.0, f32::max);
    let unit = largest(&mut a.iter().map(|value| value.abs())).max(1.0);
    largest(&mut a.iter().zip(b).map(|(a, b)| (a - b).abs())) / unit
}

/// The pure-Rust evaluator's logits match libtorch's to 1e-5, with pruned filters removed or
/// zeroed, for all layer types with random weights and pruning masks.
#[test]
fn agrees_with_the_masked_and_the_rebuilt_net() {
    for case in cases() {
        let mut engine = case.engine(CACHE_BYTES);
        for number in 0..4 {
            let chromosome = case.chromosome(number);
            let (fast, rebuilt, masked) = (
                engine.logits(&chromosome),
                case.rebuilt(&chromosome),
                case.masked(&chromosome),
            );
            for (name, other) in [("rebuilt", &rebuilt), ("masked", &masked)] {
                let difference = max_difference(&fast, other);
                assert!(
                    difference <= 1e-5,
                    "{} {name} net: {difference}",
                    case.spec.name
                );
            }
            assert!(max_difference(&rebuilt, &masked) <= 1e-5);
            let classes = case.spec.classes() as usize;
            for (fast, masked) in fast.chunks_exact(classes).zip(masked.chunks_exact(classes)) {
                let mut order: Vec<usize> = (0..classes).collect();
                order.sort_by(|a, b| masked[*b].total_cmp(&masked[*a]));
                if masked[order[0]] - masked[order[1]] > 1e-4 {
                    assert!((0..classes).all(|class| fast[class] <= fast[order[0]]));
                }
            }
        }
    }
}

/// A pruned network's logits are bitwise independent of earlier evaluations, the activation cache's
/// capacity and the other images in the batch.
#[test]
fn caching_does_not_change_results() {
    for case in cases() {
        let mut plenty = case.engine(CACHE_BYTES);
        let each = small_cache_bytes(&case.spec);
        let mut little = case.engine(each);
        let numbers = [0, 1, 2, 0, 3, 1, 4, 5, 2];
        for number in numbers {
            let mut chromosome = case.chromosome(number);
            // Simulate crossover: take the second half of the genes from another chromosome.
            let other = case.chromosome(number + 1);
            (case.spec.genes() / 2..case.spec.genes())
                .for_each(|gene| chromosome.set(gene, other.gene(gene)));
            if !case.spec.fits(&chromosome) {
                continue;
            }
            let alone = case.engine(0).logits(&chromosome);
            assert_eq!(plenty.logits(&chromosome), alone, "{}", case.spec.name);
            assert_eq!(little.logits(&chromosome), alone, "{}", case.spec.name);
            assert!(plenty.cached_bytes() <= CACHE_BYTES && little.cached_bytes() <= each);
        }
        let values = case.spec.input.iter().product::<u32>() as usize;
        let last = Case {
            images: case.images[case.images.len() - values..].to_vec(),
            labels: vec![0],
            ..case.with_one_image()
        };
        let chromosome = case.chromosome(7);
        let all = plenty.logits(&chromosome);
        let classes = case.spec.classes() as usize;
        assert_eq!(
            last.engine(CACHE_BYTES).logits(&chromosome),
            all[all.len() - classes..]
        );
    }
}

impl Case {
    fn with_one_image(&self) -> Self {
        Self::new(self.spec.clone(), 1)
    }
}

/// Returns an activation cache capacity small enough to cause partial caching and evictions.
fn small_cache_bytes(spec: &NetworkSpec) -> usize {
    let outputs = spec
        .shapes()
        .iter()
        .map(|shape| shape.values())
        .max()
        .unwrap_or_default();
    8 * LANES * size_of::<f32>() * outputs as usize
}
