//! Population and statistics of the pruning search that scores candidates without fine-tuning.

use super::allocation::allocations;
use super::job::PruneJob;
use super::shortlist::{Candidate, Shortlist};
use crate::calls::Score;
use crate::evolution::{
    BudgetRepair, Chromosome, Diversity, Individual, Operator, PopulationInit, breed,
    compare_individuals, first_generation, hypervolume,
};
use crate::random::Purpose;
use evoring_protocol::Digest;
use evoring_protocol::work::Progress;
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;

/// Population, best candidates and counters of a running evolutionary pruning search.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub(super) struct SearchState {
    generation: u32,
    population: Vec<Individual>,
    shortlist: Shortlist,
    /// Digests of the distinct chromosomes seen, truncated to 128 bits because they are only
    /// counted.
    seen: BTreeSet<[u8; 16]>,
    counts: Counts,
}

/// Counters of a pruning search. `evaluated` and `cache_hits` vary with the result cache.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
pub(super) struct Counts {
    /// Total number of individuals over all generations.
    pub(super) individuals: u64,
    /// Number of distinct chromosomes over all generations.
    pub(super) unique: u64,
    /// Number of candidate scores that workers computed, including validation and baselines.
    pub(super) evaluated: u64,
    /// Number of candidate scores served from the result cache.
    pub(super) cache_hits: u64,
}

/// Entry for one individual in `population/NNN.json`.
#[derive(Serialize)]
struct IndividualEntry<'a> {
    genome: String,
    correct: u32,
    total: u32,
    parameters: u64,
    fitness: f64,
    parents: &'a [u32],
    operator: Operator,
}

impl SearchState {
    /// Creates the search state with its initial population.
    pub(super) fn new(job: &PruneJob, l1: &[Vec<u32>]) -> Self {
        let breeding = &job.search.breeding;
        let allocations = match breeding.init {
            PopulationInit::L1Target => {
                let others = breeding.population_size.saturating_sub(1);
                allocations(
                    job,
                    Purpose::FirstGeneration,
                    &job.search.width_ratios,
                    job.parameter_budget(),
                    others,
                )
            }
            PopulationInit::KeepRates | PopulationInit::Bernoulli | PopulationInit::L1 => {
                Vec::new()
            }
        };
        Self {
            generation: 0,
            population: first_generation(breeding, &job.layers(), l1, &allocations, job.seed),
            shortlist: Shortlist::new(job.search.num_finalists, job.parameter_budget()),
            seen: BTreeSet::new(),
            counts: Counts::default(),
        }
    }

    /// Returns the index of the generation being evaluated.
    pub(super) fn generation(&self) -> u32 {
        self.generation
    }

    /// Returns the chromosomes of the current generation.
    pub(super) fn genomes(&self) -> impl ExactSizeIterator<Item = &Chromosome> {
        self.population.iter().map(|individual| &individual.genome)
    }

    /// Records the generation's scores. Elites keep their earlier scores.
    pub(super) fn record_scores(
        &mut self,
        job: &PruneJob,
        scores: &[Score],
        evaluated: u32,
        cache_hits: u32,
    ) {
        let formula = job.network.size_formula();
        let layers = job.layers();
        let rule = job.fitness_rule();
        for (individual, score) in self.population.iter_mut().zip(scores) {
            let score = *individual.score.get_or_insert(*score);
            let widths = layers
                .iter()
                .map(|layer| individual.genome.count(layer.clone()));
            individual.parameters = formula.parameters(&widths.collect::<Vec<u32>>());
            individual.fitness = rule.fitness(score, individual.parameters);
            let mut short = [0; 16];
            short.copy_from_slice(&Digest::of(&crate::calls::encode(&individual.genome)).0[..16]);
            self.seen.insert(short);
            self.shortlist.insert(Candidate {
                genome: individual.genome.clone(),
                parameters: individual.parameters,
                score,
                fitness: individual.fitness,
                generation: self.generation,
            });
        }
        self.counts.individuals += self.population.len() as u64;
        self.counts.unique = self.seen.len() as u64;
        self.counts.evaluated += u64::from(evaluated);
        self.counts.cache_hits += u64::from(cache_hits);
    }

    /// Returns the progress and statistics of the evaluated generation.
    pub(super) fn progress(&self, job: &PruneJob) -> Option<Progress> {
        let best = self
            .population
            .iter()
            .min_by(|a, b| compare_individuals(a, b))?;
        let sum: f64 = self
            .population
            .iter()
            .map(|individual| individual.fitness)
            .sum();
        let values = [
            ("best fitness", best.fitness),
            ("mean fitness", sum / self.population.len() as f64),
            ("best accuracy", best.score.map_or(0.0, Score::accuracy)),
            ("best parameters", best.parameters as f64),
            ("diversity", self.diversity()),
            ("hypervolume", self.hypervolume(job.network.parameters())),
        ];
        Some(Progress {
            done: u64::from(self.generation) + 1,
            total: u64::from(job.search.generations) + 1,
            values: values
                .map(|(name, value)| (name.to_owned(), value))
                .to_vec(),
        })
    }

    fn diversity(&self) -> f64 {
        let genes = self.genomes().next().map_or(0, Chromosome::len);
        let mut diversity = Diversity::default();
        for gene in 0..genes {
            let members = self.population.iter();
            let values = members.map(|member| f64::from(member.genome.gene(gene)));
            diversity.add_numeric(values, 0.0, 1.0);
        }
        diversity.value()
    }

    /// Returns the hypervolume of relative size and error rate, with reference point (1, 1).
    fn hypervolume(&self, full: u64) -> f64 {
        let goals = |net: &Individual| {
            let size = net.parameters as f64 / full.max(1) as f64;
            Some((size, 1.0 - net.score?.accuracy()))
        };
        hypervolume(
            self.population.iter().filter_map(goals).collect(),
            (1.0, 1.0),
        )
    }

    /// Returns the artifact name and contents for the evaluated generation: a JSON array with one
    /// individual per line.
    pub(super) fn file(&self) -> (String, Vec<u8>) {
        let line = |individual: &Individual| {
            let score = individual.score.unwrap_or(Score {
                correct: 0,
                total: 0,
            });
            let line = IndividualEntry {
                genome: individual.genome.to_string(),
                correct: score.correct,
                total: score.total,
                parameters: individual.parameters,
                fitness: individual.fitness,
                parents: &individual.parents,
                operator: individual.operator,
            };
            // Serializing plain data with finite numbers cannot fail.
            serde_json::to_string(&line).unwrap_or_default()
        };
        let lines: Vec<String> = self.population.iter().map(line).collect();
        let name = format!("population/{:03}.json", self.generation);
        (name, format!("[\n{}\n]\n", lines.join(",\n")).into_bytes())
    }

    /// Breeds the next generation, or returns `false` if the current one is the last. `l1` lists
    /// each layer's filters by descending L1 norm.
    pub(super) fn advance(&mut self, job: &PruneJob, l1: &[Vec<u32>]) -> bool {
        if self.generation >= job.search.generations {
            return false;
        }
        self.generation += 1;
        self.population = breed(
            &job.search.breeding,
            &job.layers(),
            job.search.repair.then_some(BudgetRepair {
                formula: &job.network.size_formula(),
                budget: job.parameter_budget(),
                weakness: &weakness(l1),
            }),
            &self.population,
            (self.generation, job.seed),
        );
        true
    }

    /// Ends the pruning search and returns its best candidates and evaluation counts.
    pub(super) fn finish(self) -> (Shortlist, Counts) {
        (self.shortlist, self.counts)
    }
}

/// Returns each gene's L1-norm rank within its layer, normalized to `[0, 1)` with 0 for the largest
/// norm. Each entry of `l1` must be a permutation of the layer's filters.
fn weakness(l1: &[Vec<u32>]) -> Vec<f64> {
    let mut all = Vec::new();
    for order in l1 {
        let start = all.len();
        all.resize(start + order.len(), 0.0);
        for (place, filter) in order.iter().enumerate() {
            all[start + *filter as usize] = place as f64 / order.len() as f64;
        }
    }
    all
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A filter's weakness is its L1-norm rank within its layer, scaled to `[0, 1)`.
    #[test]
    fn weakness_is_the_normalized_rank() {
        let l1 = [vec![1, 0], vec![2, 0, 3, 1]];
        assert_eq!(weakness(&l1), [0.5, 0.0, 0.25, 0.75, 0.0, 0.5]);
    }
}
