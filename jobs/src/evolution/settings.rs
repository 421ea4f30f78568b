//! Settings of the genetic algorithm.

use serde::{Deserialize, Serialize};

/// Parent selection method.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Selection {
    /// Fitness-proportionate selection.
    Roulette,
    /// Tournament selection: the best of [`Breeding::tournament_size`] individuals sampled with
    /// replacement.
    Tournament,
}

/// Fitness scaling for roulette selection.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Scaling {
    /// Roulette selection weighted by unscaled fitness, as in Wang et al. 2018.
    Raw,
    /// Fitness minus the generation's minimum, which restores selection pressure when values are
    /// close.
    Windowed,
}

/// Crossover operator.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Crossover {
    /// Two-point crossover: the parents swap one random segment of genes.
    TwoPoint,
    /// Uniform crossover: the parents swap each gene with probability ½.
    Uniform,
}

/// Mutation operator.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Mutation {
    /// Mutation that inverts one random segment, a third of the genes on average.
    Segment,
    /// Flip each gene with the same small probability.
    BitFlip,
    /// Swap kept filters with removed filters of the same layer, preserving layer widths.
    Swap,
}

/// Population initialization method.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum PopulationInit {
    /// The unpruned network, plus random masks that each sample their keep rate from `keep_rates`.
    KeepRates,
    /// Random masks that keep each filter with probability 0.5.
    Bernoulli,
    /// The unpruned network, plus L1-norm prunings with per-layer keep rates sampled from
    /// `keep_rates`.
    L1,
    /// The unpruned network, plus L1-norm prunings with distinct layer widths that fill the
    /// parameter budget.
    L1Target,
}

/// Genetic algorithm settings: population, selection, crossover, mutation and elitism.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Breeding {
    /// Number of individuals per generation.
    pub population_size: u32,
    /// Population initialization method.
    pub init: PopulationInit,
    /// Range of the fraction of filters kept in the initial population, within `[0, 1]`.
    pub keep_rates: [f64; 2],
    /// Parent selection method.
    pub selection: Selection,
    /// Number of individuals per tournament.
    pub tournament_size: u32,
    /// Fitness scaling for roulette selection.
    pub fitness_scaling: Scaling,
    /// Probability of copying a parent unchanged (s1 in Wang et al. 2018).
    pub reproduction_rate: f64,
    /// Probability of breeding by crossover (s2 in Wang et al. 2018).
    pub crossover_rate: f64,
    /// Probability of breeding by mutation (s3). The three breeding rates sum to 1.
    pub mutation_rate: f64,
    /// Crossover operator.
    pub crossover: Crossover,
    /// Mutation operator.
    pub mutation: Mutation,
    /// Mean number of genes changed by a bit-flip mutation, or of filters replaced by a swap
    /// mutation.
    pub genes_per_mutation: f64,
    /// Probability that a crossover's offspring is also mutated; 0 in the paper.
    pub offspring_mutation_prob: f64,
    /// Number of best individuals carried over unchanged to the next generation.
    pub num_elites: u32,
}
