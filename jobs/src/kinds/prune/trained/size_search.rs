//! Evolutionary pruning search for one compression ratio, alongside a baseline of equally many
//! L1-norm prunings with random layer widths.

use super::super::calls::TunedScore;
use super::candidate::{Candidate, SearchSpace};
use super::job::TrainedSearch;
use crate::evolution::Chromosome;
use crate::random::Stream;
use serde::{Deserialize, Serialize};

/// State of the evolutionary pruning search and its baseline for one compression ratio.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub(super) struct SizeSearch {
    /// Target compression ratio.
    compression: f64,
    budget: u64,
    /// Lowest-loss pruning candidates so far, best first, as `[evolved, random-width baseline]`.
    best: [Vec<(f64, Candidate)>; 2],
    /// Pruning candidates being fine-tuned: offspring, then the random-width baseline's. The
    /// initial generation counts as both.
    tried: Vec<Candidate>,
    /// Lowest loss after each generation, as `[evolved, random-width baseline]`.
    history: Vec<[f64; 2]>,
}

impl SizeSearch {
    pub(super) fn new(compression: f64, parameters: u64) -> Self {
        Self {
            compression,
            budget: (parameters as f64 / compression) as u64,
            best: [Vec::new(), Vec::new()],
            tried: Vec::new(),
            history: Vec::new(),
        }
    }

    /// Returns the compression ratio as a label and directory name, such as `20x`.
    pub(super) fn name(&self) -> String {
        format!("{}x", self.compression)
    }

    pub(super) fn compression(&self) -> f64 {
        self.compression
    }

    /// Returns the maximum parameter count of a network pruned to this compression ratio.
    pub(super) fn budget(&self) -> u64 {
        self.budget
    }

    pub(super) fn tried(&self) -> &[Candidate] {
        &self.tried
    }

    /// Decodes a pruning candidate into a filter mask that meets this compression ratio.
    pub(super) fn genome(&self, space: &SearchSpace, candidate: &Candidate) -> Chromosome {
        space.genome(candidate, self.budget)
    }

    /// Returns the lowest loss after each generation, as `[evolved, random-width baseline]`.
    pub(super) fn history(&self) -> &[[f64; 2]] {
        &self.history
    }

    /// Returns the lowest loss so far, as `[evolved, random-width baseline]`.
    pub(super) fn losses(&self) -> [f64; 2] {
        self.history.last().copied().unwrap_or([f64::INFINITY; 2])
    }

    /// Breeds the next generation from the best candidates of all earlier generations.
    pub(super) fn breed(
        &mut self,
        space: &SearchSpace,
        search: &TrainedSearch,
        [mut bred, mut drawn]: [Stream; 2],
    ) {
        let [parents, _] = &self.best;
        let parents = &parents[..parents.len().min(search.num_parents as usize)];
        let (children, random) = match parents.len() as u64 {
            0 => (0, search.population_size),
            _ => (search.num_offspring, search.num_offspring),
        };
        let child = |_| {
            let count = parents.len() as u64;
            let first = bred.below(count);
            // Pick a second parent distinct from the first.
            let second = (first + 1 + bred.below(count - 1)) % count;
            let pair = [first, second].map(|parent| &parents[parent as usize].1);
            space.breed(pair, &mut bred)
        };
        let mut tried: Vec<Candidate> = (0..children).map(child).collect();
        tried.extend((0..random).map(|_| space.sample(&mut drawn)));
        self.tried = tried;
    }

    /// Records a generation's fine-tuning losses and updates the lists of best candidates.
    pub(super) fn record_losses(&mut self, search: &TrainedSearch, tuned: &[TunedScore]) {
        let is_first = self.history.is_empty();
        let size = search.num_parents.max(search.num_finalists) as usize;
        let tried = std::mem::take(&mut self.tried).into_iter().zip(tuned);
        for (at, (candidate, TunedScore { loss, .. })) in tried.enumerate() {
            let is_bred = at < search.num_offspring as usize;
            for (best, is_own) in self.best.iter_mut().zip([is_bred, !is_bred]) {
                if is_first || is_own {
                    let place = best.partition_point(|(other, _)| other <= loss);
                    best.insert(place, (*loss, candidate.clone()));
                    best.truncate(size);
                }
            }
        }
        let least =
            |best: &Vec<(f64, Candidate)>| best.first().map_or(f64::INFINITY, |each| each.0);
        self.history.push(self.best.each_ref().map(least));
    }

    /// Returns the lowest-loss pruning masks, as `[evolved, random-width baseline]`.
    pub(super) fn finalists(
        &self,
        space: &SearchSpace,
        search: &TrainedSearch,
    ) -> [Vec<Chromosome>; 2] {
        self.best.each_ref().map(|best| {
            let best = best.iter().take(search.num_finalists as usize);
            best.map(|(_, candidate)| self.genome(space, candidate))
                .collect()
        })
    }
}
