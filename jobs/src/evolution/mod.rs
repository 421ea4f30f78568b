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

pub use breeding::{Individual, Operator, breed, order};
pub use chromosome::Chromosome;
pub use init::{first_generation, strongest};
pub use selection::{Wheel, tournament};
pub use settings::{Breeding, Crossover, Mutation, PopulationInit, Scaling, Selection};
pub use statistics::{Diversity, hypervolume};
pub use variation::{
    BudgetRepair, exchange, fit, flip, invert_segment, repair, swap_segment, swap_uniformly,
};
