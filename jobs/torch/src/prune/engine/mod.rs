//! Fast fitness evaluation of pruned networks, in pure Rust.
//!
//! The engine runs the pruned network itself rather than the masked full network, and reuses
//! activations computed for other chromosomes:
//! - The first layer is computed once with all filters for each pair of weights and data split. A
//!   chromosome only selects among its outputs.
//! - In later layers, filter outputs are cached and shared by all chromosomes that have the same
//!   genes for the preceding layers.
//!
//! Computation is vectorized across blocks of 16 images ([`lanes`]), so even very narrow layers run
//! efficiently. A chromosome's result is bitwise independent of other chromosomes, the batch
//! composition and the cache contents.

mod cache;
pub mod lanes;
mod plan;
mod stage;
#[cfg(test)]
mod tests;

use cache::{ActivationCache, Entry};
use evoring_jobs::calls::Score;
use evoring_jobs::evolution::Chromosome;
use evoring_jobs::network::NetworkSpec;
use lanes::{LANES, Lanes};
use plan::Plan;
use stage::{PackedWeights, apply};

/// Activation cache capacity of one [`Engine`], in bytes. For LeNet on 2,000 images, the first
/// layer takes 23 MB, and each distinct gene prefix takes at most 6.4 MB in the second layer and 4
/// MB in the third, so a population of 32 fits easily.
///
/// The first layer's activations use at most half of the capacity.
pub const CACHE_BYTES: usize = 384 << 20;

/// Evaluates chromosomes for a fixed network, set of weights and data split.
#[derive(Debug)]
pub struct Engine {
    spec: NetworkSpec,
    plan: Plan,
    labels: Vec<u32>,
    /// Input images, laid out as `[block][channel][value]`.
    input: Vec<Lanes>,
    /// Precomputed outputs of all first-stage filters, laid out as `[block][filter][value]`. Covers
    /// as many blocks as fit in half of the cache capacity.
    first_outputs: Vec<Lanes>,
    cache: ActivationCache,
    /// Per-stage output buffers for one block, used when the outputs are not cached.
    output_buffers: Vec<Vec<Lanes>>,
    scratch: Vec<Lanes>,
    multiplications: u64,
}

/// Work that one stage must do for one chromosome: the filters to compute and their packed weights.
struct Step {
    packed: PackedWeights,
    computed: Vec<u32>,
}

impl Engine {
    /// Creates an engine and precomputes the first stage. `spec` must have passed `validate`.
    ///
    /// `images` is normalized and in NCHW order. `tensor` looks up weights by layer index and name.
    pub fn new(
        spec: &NetworkSpec,
        tensor: impl Fn(usize, &str) -> Vec<f32>,
        images: &[f32],
        labels: &[u32],
    ) -> Self {
        Self::with_limit(spec, tensor, images, labels, CACHE_BYTES)
    }

    /// Creates an engine like [`Engine::new`], with a cache capacity of `limit_bytes`.
    fn with_limit(
        spec: &NetworkSpec,
        tensor: impl Fn(usize, &str) -> Vec<f32>,
        images: &[f32],
        labels: &[u32],
        limit_bytes: usize,
    ) -> Self {
        let plan = Plan::new(spec, tensor);
        let unshared: Vec<Vec<Lanes>> = plan
            .stages
            .iter()
            .map(|stage| vec![Lanes::ZERO; stage.filters * stage.output.padded_len()])
            .collect();
        let mut engine = Self {
            spec: spec.clone(),
            input: interleave(spec, &plan, images),
            plan,
            labels: labels.to_vec(),
            first_outputs: Vec::new(),
            cache: ActivationCache::new(0),
            output_buffers: unshared,
            scratch: Vec::new(),
            multiplications: 0,
        };
        engine.compute_first(limit_bytes);
        engine
    }

    /// Returns the specification of the unpruned network.
    pub fn network(&self) -> &NetworkSpec {
        &self.spec
    }

    fn blocks(&self) -> usize {
        self.labels.len().div_ceil(LANES)
    }

    /// Precomputes the first stage's outputs for as many blocks as fit in half of `limit_bytes`.
    fn compute_first(&mut self, limit_bytes: usize) {
        let output_values = self.output_buffers[0].len();
        // A single-stage network outputs the logits directly, so there is nothing to cache.
        let room = if self.plan.stages.len() < 2 {
            0
        } else {
            limit_bytes / 2 / size_of::<Lanes>() / output_values.max(1)
        };
        let blocks = self.blocks().min(room);
        if blocks > 0 {
            let packed = self.pack_first();
            let stage = &self.plan.stages[0];
            let input_values = stage.channels * stage.input.padded_len();
            self.first_outputs = vec![Lanes::ZERO; blocks * output_values];
            let outputs = self.first_outputs.chunks_exact_mut(output_values);
            for (input, output) in self.input.chunks_exact(input_values).zip(outputs) {
                packed.run(stage, input, output, &mut self.scratch);
            }
        }
        let rest = limit_bytes.saturating_sub(size_of_val(&self.first_outputs[..]));
        self.cache = ActivationCache::new(rest);
    }

    fn pack_first(&self) -> PackedWeights {
        let stage = &self.plan.stages[0];
        let all = |count: usize| (0..count as u32).collect::<Vec<u32>>();
        PackedWeights::new(stage, &all(stage.filters), &all(stage.channels))
    }

    /// Runs the first stage on one block and writes the result to that stage's output buffer.
    fn run_first(&mut self, packed: &PackedWeights, block: usize) {
        let stage = &self.plan.stages[0];
        let each = stage.channels * stage.input.padded_len();
        packed.run(
            stage,
            &self.input[block * each..][..each],
            &mut self.output_buffers[0],
            &mut self.scratch,
        );
    }

    /// Counts the correct predictions of a chromosome that satisfies [`NetworkSpec::fits`].
    pub fn score(&mut self, chromosome: &Chromosome) -> Score {
        let mut correct = 0;
        self.run(chromosome, |logits, labels| {
            correct += labels
                .iter()
                .enumerate()
                .filter(|(lane, label)| argmax(logits, *lane) == **label as usize)
                .count();
        });
        Score {
            correct: correct as u32,
            total: self.labels.len() as u32,
        }
    }

    /// Returns the logits of the pruned network, laid out as `[image][class]`.
    pub fn logits(&mut self, chromosome: &Chromosome) -> Vec<f32> {
        let mut all = Vec::new();
        self.run(chromosome, |logits, labels| {
            (0..labels.len()).for_each(|lane| all.extend(logits.iter().map(|class| class.0[lane])));
        });
        all
    }

    /// Runs the pruned network and calls `take` with each block's logits (one element per class)
    /// and labels.
    fn run(&mut self, chromosome: &Chromosome, mut take: impl FnMut(&[Lanes], &[u32])) {
        let kept = self.spec.kept_filters(chromosome);
        let last = self.plan.stages.len() - 1;
        let mut entries: Vec<Option<Entry>> = (0..=last).map(|_| None).collect();
        let steps = self.plan_steps(chromosome, &kept, &mut entries);
        let blocks = self.blocks();
        let is_partial = self.first_outputs.len() < blocks * self.output_buffers[0].len();
        let first = is_partial.then(|| self.pack_first());
        let begin = steps.iter().position(Option::is_some).unwrap_or(last);
        for block in 0..blocks {
            let each = self.output_buffers[0].len();
            let is_shared = self.first_outputs.len() >= (block + 1) * each;
            if begin <= 1
                && !is_shared
                && let Some(packed) = &first
            {
                self.run_first(packed, block);
            }
            for (stage, step) in steps.iter().enumerate().skip(begin) {
                let Some(step) = step else { continue };
                self.run_step(step, stage, block, &mut entries);
            }
            let labels = &self.labels[block * LANES..self.labels.len().min((block + 1) * LANES)];
            take(&self.output_buffers[last], labels);
        }
        for (stage, step) in self.plan.stages.iter().zip(&steps) {
            let each = step
                .as_ref()
                .map_or(0, |step| step.packed.multiplications(stage));
            self.multiplications += each * self.labels.len() as u64;
        }
        for (entry, step) in entries.into_iter().zip(steps) {
            let Some(mut entry) = entry else { continue };
            if let Some(step) = step {
                entry.mark_computed(&step.computed);
            }
            self.cache.put(entry);
        }
    }

    /// Plans each stage's work, from the last stage back to the first fully cached one.
    fn plan_steps(
        &mut self,
        chromosome: &Chromosome,
        kept: &[Vec<u32>],
        entries: &mut [Option<Entry>],
    ) -> Vec<Option<Step>> {
        let last = self.plan.stages.len() - 1;
        let mut steps: Vec<Option<Step>> = (0..=last).map(|_| None).collect();
        let classes: Vec<u32> = (0..self.spec.classes()).collect();
        for index in (0..=last).rev() {
            let stage = &self.plan.stages[index];
            let filters = kept.get(index).unwrap_or(&classes);
            // The first stage's outputs are precomputed.
            if index == 0 && last > 0 {
                break;
            }
            let mut computed = filters.clone();
            if index < last {
                let prefix = prefix(&self.spec, chromosome, index);
                let values = self.blocks() * stage.filters * stage.output.padded_len();
                entries[index] = self.cache.take(index, &prefix, stage.filters, values);
                if let Some(entry) = &entries[index] {
                    computed = entry.missing(filters);
                }
                if computed.is_empty() {
                    break;
                }
            }
            let stage = &self.plan.stages[index];
            let channels = match index.checked_sub(1) {
                Some(before) => kept[before].clone(),
                None => (0..stage.channels as u32).collect(),
            };
            steps[index] = Some(Step {
                packed: PackedWeights::new(stage, &computed, &channels),
                computed,
            });
        }
        steps
    }

    fn run_step(&mut self, step: &Step, index: usize, block: usize, entries: &mut [Option<Entry>]) {
        let blocks = self.blocks();
        let stage = &self.plan.stages[index];
        let (before, from) = entries.split_at_mut(index);
        let (unshared_before, unshared_from) = self.output_buffers.split_at_mut(index);
        let each = unshared_before.first().map_or(0, Vec::len);
        let input: &[Lanes] = match index {
            0 => {
                let each = stage.channels * stage.input.padded_len();
                &self.input[block * each..][..each]
            }
            1 => self
                .first_outputs
                .get(block * each..(block + 1) * each)
                .unwrap_or(&unshared_before[0]),
            _ => match &before[index - 1] {
                Some(entry) => entry.block(block, blocks),
                None => &unshared_before[index - 1],
            },
        };
        let output = match &mut from[0] {
            Some(entry) => entry.block_mut(block, blocks),
            None => &mut unshared_from[0],
        };
        step.packed.run(stage, input, output, &mut self.scratch);
    }

    /// Returns the number of evaluation images.
    pub fn images(&self) -> usize {
        self.labels.len()
    }

    /// Returns the multiplications performed so far, excluding the precomputed first stage.
    pub fn multiplications(&self) -> u64 {
        self.multiplications
    }

    /// Returns the current size of the cached activations in bytes.
    pub fn cached_bytes(&self) -> usize {
        self.cache.bytes() + size_of_val(&self.first_outputs[..])
    }
}

/// Returns the class with the largest logit in `lane`. Ties go to the lowest index.
fn argmax(logits: &[Lanes], lane: usize) -> usize {
    let mut best = 0;
    for (class, values) in logits.iter().enumerate() {
        if values.0[lane] > logits[best].0[lane] {
            best = class;
        }
    }
    best
}

/// Returns `chromosome` with the genes of `stage` and all later stages cleared.
fn prefix(spec: &NetworkSpec, chromosome: &Chromosome, stage: usize) -> Chromosome {
    let genes = spec
        .prunable()
        .get(stage)
        .map_or(0, |layer| layer.first_gene);
    let mut prefix = chromosome.clone();
    (genes..chromosome.len()).for_each(|gene| prefix.set(gene, false));
    prefix
}

/// Packs images into blocks of 16, one image per lane, and applies the plan's prelude. The last
/// block is padded with zero images.
fn interleave(spec: &NetworkSpec, plan: &Plan, images: &[f32]) -> Vec<Lanes> {
    let [channels, height, width] = spec.input.map(|side| side as usize);
    let plane = height * width;
    let each = plan.input.padded_len();
    let blocks: Vec<&[f32]> = images.chunks(LANES * channels * plane).collect();
    let mut input = vec![Lanes::ZERO; blocks.len() * channels * each];
    let mut values = vec![Lanes::ZERO; plane];
    for (target, (block, channel)) in input.chunks_exact_mut(each).zip(
        blocks
            .iter()
            .flat_map(|block| (0..channels).map(move |channel| (block, channel))),
    ) {
        values.fill(Lanes::ZERO);
        for (lane, image) in block.chunks_exact(channels * plane).enumerate() {
            let pixels = &image[channel * plane..][..plane];
            pixels
                .iter()
                .zip(&mut values)
                .for_each(|(pixel, value)| value.0[lane] = *pixel);
        }
        apply(&plan.prelude, channel, width, &mut values);
        plan.input.store(&values, target);
    }
    input
}
