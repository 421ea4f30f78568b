//! The baseline: the full network with masks, at its fastest batch size.

use crate::clock::Clock;
use evoring_jobs::evolution::Chromosome;
use evoring_jobs::network::NetworkSpec;
use evoring_torch::data::NormalizedImages;
use evoring_torch::nn::weights::Weights;
use evoring_torch::prune::masked;
use tch::Tensor;

/// Candidate batch sizes.
const BATCHES: [u32; 4] = [50, 100, 250, 1000];

/// The full network, evaluated with filter masks in libtorch.
pub struct MaskedNet {
    spec: NetworkSpec,
    weights: Weights,
    images: Tensor,
    labels: Tensor,
    batch: u32,
}

impl MaskedNet {
    /// Creates the baseline and picks the fastest batch size, timing each twice.
    pub fn new(spec: &NetworkSpec, weights: Weights, prepared: &NormalizedImages) -> Self {
        let [channels, height, width] = spec.input.map(i64::from);
        let images = Tensor::from_slice(&prepared.images).view([-1, channels, height, width]);
        let labels: Vec<i64> = prepared
            .labels
            .iter()
            .map(|label| i64::from(*label))
            .collect();
        let labels = Tensor::from_slice(&labels);
        let mut net = Self {
            spec: spec.clone(),
            weights,
            images,
            labels,
            batch: BATCHES[0],
        };
        let full = Chromosome::ones(spec.genes());
        let mut best = f64::INFINITY;
        for batch in BATCHES {
            let tried = std::mem::replace(&mut net.batch, batch);
            let time = net.milliseconds(&full).min(net.milliseconds(&full));
            if time < best {
                best = time;
            } else {
                net.batch = tried;
            }
        }
        net
    }

    /// Returns the fastest batch size.
    pub fn batch(&self) -> u32 {
        self.batch
    }

    /// Returns the CPU time of one evaluation in milliseconds.
    pub fn milliseconds(&self, chromosome: &Chromosome) -> f64 {
        let clock = Clock::start();
        let score = tch::no_grad(|| {
            masked::score(
                &self.spec,
                &self.weights,
                chromosome,
                &self.images,
                &self.labels,
                self.batch,
            )
        });
        let milliseconds = clock.milliseconds();
        assert!(score.total > 0, "no images");
        milliseconds
    }
}
