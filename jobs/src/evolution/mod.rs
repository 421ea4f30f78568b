//! Genetic algorithm: chromosomes, populations, selection and variation.
//!
//! Follows Wang et al., *Towards Evolutionary Compression* (KDD 2018),
//! <https://arxiv.org/abs/1707.08005>: roulette selection, elitism, and reproduction, two-point
//! crossover or segment inversion. The other options are extensions. Random streams are keyed by
//! (seed, purpose, generation, slot), so a generation depends only on the previous one.

mod breeding;
mod chromosome;
mod init;
mod selection;
mod settings;
mod statistics;
mod variation;

pub use breeding::{Individual, Operator, breed, compare_individuals};
pub use chromosome::Chromosome;
pub use init::{first_generation, keep_top_filters};
pub use selection::{RouletteWheel, tournament};
pub use settings::{Breeding, Crossover, Mutation, PopulationInit, Scaling, Selection};
pub use statistics::{Diversity, hypervolume};
pub use variation::{
    BudgetRepair, fit_to_budget, flip_bits, invert_segment, repair, swap_filters, swap_segment,
    swap_uniformly,
};
