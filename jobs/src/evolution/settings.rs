//! Settings of the genetic algorithm.

use serde::{Deserialize, Serialize};

/// Parent selection method.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Selection {
    /// Fitness-proportionate selection.
    Roulette,
    /// The best of [`Breeding::tournament_size`] drawn with replacement.
    Tournament,
}

/// Fitness scaling for roulette selection.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Scaling {
    /// Unscaled fitness, as in the paper.
    Raw,
    /// Fitness minus the lowest of the generation, which restores pressure between close values.
    Windowed,
}

/// Crossover operator.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Crossover {
    /// Swap one random segment, as in the paper.
    TwoPoint,
    /// Swap each gene with probability ½.
    Uniform,
}

/// Mutation operator.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Mutation {
    /// Invert one random segment, as in the paper: a third of the genes on average.
    Segment,
    /// Flip each gene with the same small probability.
    BitFlip,
    /// Exchange kept filters for removed ones of the same layer: widths stay.
    Swap,
}

/// Population initialization method.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum PopulationInit {
    /// The full net; others keep each gene with a rate of their own, drawn from the keep rates.
    KeepRates,
    /// Each gene with probability ½.
    Bernoulli,
    /// The full net; others by L1 norm, with a rate for each layer drawn from the keep rates.
    L1,
    /// The full net; others by L1 norm, each with other widths that fill the wanted size.
    L1Target,
}

/// Parameters for breeding a generation.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Breeding {
    /// Number of individuals per generation.
    pub population_size: u32,
    /// Population initialization method.
    pub init: PopulationInit,
    /// Range of keep rates of the first generation, 0 to 1.
    pub keep_rates: [f64; 2],
    /// Parent selection method.
    pub selection: Selection,
    /// Individuals of one tournament.
    pub tournament_size: u32,
    /// Fitness scaling for roulette selection.
    pub fitness_scaling: Scaling,
    /// Share of slots filled by a copy (s1).
    pub reproduction_rate: f64,
    /// Share of slots filled by crossover (s2).
    pub crossover_rate: f64,
    /// Share of slots filled by mutation (s3); the three add up to 1.
    pub mutation_rate: f64,
    /// Crossover operator.
    pub crossover: Crossover,
    /// Mutation operator.
    pub mutation: Mutation,
    /// Mean number of genes that a bit flip changes, or of filters that an exchange replaces.
    pub genes_per_mutation: f64,
    /// Probability that a child of a crossover is mutated too; 0 in the paper.
    pub offspring_mutation_prob: f64,
    /// Best individuals copied unchanged as the first members.
    pub num_elites: u32,
}
