//! Kernel `prune.evaluate`: counts the correct predictions of pruned networks.

use super::engine::Engine;
use crate::classify::{check_call, check_chromosome};
use crate::data::{self, Split};
use crate::nn::weights::{Weights, float_values};
use evoring_jobs::calls::{self, Score};
use evoring_jobs::data::{DataSpec, DataSubset};
use evoring_jobs::evolution::Chromosome;
use evoring_jobs::kinds::prune::calls::PruneEvaluateCall;
use evoring_jobs::network::NetworkSpec;
use evoring_protocol::Digest;
use evoring_runtime::KernelError;
use evoring_runtime::kernel::{MapKernel, Output, Work};
use std::path::Path;

/// Number of cached network evaluators: one for a job's search images, one for its validation set.
const MAX_CACHED_ENGINES: usize = 2;

/// Kernel that scores pruned networks, with an LRU cache of one [`Engine`] per network and data
/// subset.
#[derive(Debug, Default)]
pub(super) struct Evaluate {
    engines: Vec<(EngineKey, Engine)>,
}

/// Network, dataset (with digest), subset and weights that identify a cached evaluator.
#[derive(Debug, Clone, PartialEq)]
struct EngineKey {
    network: NetworkSpec,
    data: DataSpec,
    part: DataSubset,
    weights: Digest,
}

impl MapKernel for Evaluate {
    fn item(&mut self, work: &Work<'_>, item: &[u8]) -> Result<Output, KernelError> {
        Ok(Output::of(&self.score(work, &calls::decode(item)?)?))
    }
}

impl Evaluate {
    fn score(&mut self, work: &Work<'_>, chromosome: &Chromosome) -> Result<Score, KernelError> {
        let call: PruneEvaluateCall = work.call()?;
        let (path, weights) = work.input(0)?;
        let mut data = call.data;
        if data.digest.is_none() {
            // Without a digest, use the files' current content.
            check_call(&call.network, &data)?;
            data.digest = Some(data::load(&data, Split::Train)?.digest);
        }
        let key = EngineKey {
            network: call.network,
            data,
            part: call.split,
            weights,
        };
        let engine = self.engine(key, path)?;
        check_chromosome(engine.network(), chromosome)?;
        Ok(engine.score(chromosome))
    }

    fn engine(&mut self, key: EngineKey, weights: &Path) -> Result<&mut Engine, KernelError> {
        match self.engines.iter().position(|(known, _)| *known == key) {
            Some(index) => self.engines[..=index].rotate_right(1),
            None => {
                check_call(&key.network, &key.data)?;
                self.engines.truncate(MAX_CACHED_ENGINES - 1);
                let weights = Weights::load(weights, &key.network)?;
                let prepared = data::prepare(&key.data, key.part)?;
                let tensor = |layer: usize, name: &str| float_values(weights.tensor(layer, name));
                let (images, labels) = (&prepared.images, &prepared.labels);
                let engine = Engine::new(&key.network, tensor, images, labels);
                self.engines.insert(0, (key, engine));
            }
        }
        Ok(&mut self.engines[0].1)
    }
}
