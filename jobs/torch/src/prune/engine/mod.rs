//! Fast accuracy evaluation of a pruning search's candidate networks, in pure Rust.
//!
//! A candidate is a chromosome: a mask with one bit (gene) per filter. The engine runs only the
//! kept filters and reuses activations computed for other candidates:
//! - The first layer is computed once with all filters for each pair of weights and data split.
//! - Later filter outputs are cached and shared by candidates that prune the earlier layers alike.
//!
//! Computation is vectorized across blocks of 16 images ([`lanes`]), so even very narrow layers run
//! efficiently. A candidate's result is bitwise independent of other candidates, the batch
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

/// Activation cache capacity of one [`Engine`], in bytes; the first layer uses at most half.
///
/// For LeNet on 2,000 images, the first layer takes 23 MB and each pruned candidate at most 6.4 MB
/// in the second and 4 MB in the third, so a population of 32 fits easily.
pub const CACHE_BYTES: usize = 384 << 20;

/// Evaluates pruned variants of one trained network on a fixed set of images.
#[derive(Debug)]
pub struct Engine {
    spec: NetworkSpec,
    plan: Plan,
    labels: Vec<u32>,
    /// Evaluation images, laid out as `[block of 16 images][channel][pixel]`.
    input: Vec<Lanes>,
    /// Precomputed first-layer outputs as `[block of 16 images][filter][position]`, for as many
    /// blocks as fit in half of the cache.
    first_outputs: Vec<Lanes>,
    cache: ActivationCache,
    /// Each layer's output buffer for one block of 16 images, used when its outputs are not cached.
    output_buffers: Vec<Vec<Lanes>>,
    scratch: Vec<Lanes>,
    multiplications: u64,
}

/// Filters that one layer must compute for a pruned network, and their packed weights.
struct Step {
    packed: PackedWeights,
    computed: Vec<u32>,
}

impl Engine {
    /// Creates an evaluator of pruned networks and precomputes the first layer. `spec` must be
    /// valid.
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

    /// Precomputes the first layer's outputs for as many images as fit in half of `limit_bytes`.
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

    /// Runs the first layer on one block of 16 images, into that layer's output buffer.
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

    /// Counts correct predictions under a pruning mask, which must satisfy [`NetworkSpec::fits`].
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

    /// Runs the pruned network and calls `take` with the logits and labels of each 16-image block.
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

    /// Picks the uncached filters to compute per layer, from the last back to a fully cached one.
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

    /// Returns the multiplications spent on pruned networks so far, excluding the shared first
    /// layer.
    pub fn multiplications(&self) -> u64 {
        self.multiplications
    }

    /// Returns the current size of the cached activations in bytes.
    pub fn cached_bytes(&self) -> usize {
        self.cache.bytes() + size_of_val(&self.first_outputs[..])
    }
}

/// Returns the predicted class of the image in SIMD lane `lane`. Ties go to the lowest index.
fn argmax(logits: &[Lanes], lane: usize) -> usize {
    let mut best = 0;
    for (class, values) in logits.iter().enumerate() {
        if values.0[lane] > logits[best].0[lane] {
            best = class;
        }
    }
    best
}

/// Returns a pruning mask with the bits of layer `stage` and later cleared, as a cache key.
fn prefix(spec: &NetworkSpec, chromosome: &Chromosome, stage: usize) -> Chromosome {
    let genes = spec
        .prunable()
        .get(stage)
        .map_or(0, |layer| layer.first_gene);
    let mut prefix = chromosome.clone();
    (genes..chromosome.len()).for_each(|gene| prefix.set(gene, false));
    prefix
}

/// Packs images into zero-padded blocks of 16, one per SIMD lane, and applies any layers that
/// precede the first convolution or linear layer.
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
