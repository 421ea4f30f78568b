//! Breeding of the next generation.

use super::{Breeding, Chromosome, Crossover, Mutation, RouletteWheel, Selection};
use super::{
    BudgetRepair, fit_to_budget, flip_bits, invert_segment, repair, swap_filters, swap_segment,
    swap_uniformly, tournament,
};
use crate::calls::Score;
use crate::random::{Purpose, Stream};
use serde::{Deserialize, Serialize};
use std::cmp::Ordering;
use std::ops::Range;

/// Genetic operator that produced an individual.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Operator {
    /// Member of the genetic algorithm's initial population, without parents.
    Initial,
    /// Elite carried over unchanged, with its score.
    Elite,
    /// Unchanged copy of a selected parent.
    Copy,
    /// Offspring of a crossover of two parents.
    Crossover,
    /// Mutated copy of one parent.
    Mutation,
}

/// A member of the genetic algorithm's population: one candidate pruning of a network.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Individual {
    /// Pruning mask of the individual, with one bit per filter.
    pub genome: Chromosome,
    /// Operator that produced the individual.
    pub operator: Operator,
    /// Indices of the parents in the previous generation.
    pub parents: Vec<u32>,
    /// Accuracy, once evaluated. Elites keep their score, so the best fitness never decreases.
    pub score: Option<Score>,
    /// Parameter count of the pruned network that the chromosome encodes.
    pub parameters: u64,
    /// Fitness that the genetic algorithm maximizes; valid once the individual is evaluated.
    pub fitness: f64,
}

impl Individual {
    /// Creates an unevaluated individual.
    pub fn new(genome: Chromosome, operator: Operator, parents: Vec<u32>) -> Self {
        Self {
            genome,
            operator,
            parents,
            score: None,
            parameters: 0,
            fitness: 0.0,
        }
    }
}

/// Orders individuals best first: by higher fitness, then fewer parameters, then chromosome.
pub fn compare_individuals(a: &Individual, b: &Individual) -> Ordering {
    let by_fitness = b.fitness.total_cmp(&a.fitness);
    by_fitness
        .then(a.parameters.cmp(&b.parameters))
        .then_with(|| a.genome.cmp(&b.genome))
}

/// Breeds generation number `generation` from the evaluated `parents`, which must not be empty.
///
/// After the elites, each position is filled by reproduction, crossover or mutation, sampled at the
/// configured rates. A crossover fills two positions, or one if only one is left. Empty layers are
/// repaired, and offspring of crossover and mutation are fitted to the parameter budget `size`, if
/// given.
pub fn breed(
    breeding: &Breeding,
    layers: &[Range<u32>],
    size: Option<BudgetRepair<'_>>,
    parents: &[Individual],
    (generation, seed): (u32, u64),
) -> Vec<Individual> {
    let mut ranking: Vec<u32> = (0..parents.len() as u32).collect();
    ranking.sort_by(|a, b| {
        compare_individuals(&parents[*a as usize], &parents[*b as usize]).then(a.cmp(b))
    });
    let fitness: Vec<f64> = parents.iter().map(|parent| parent.fitness).collect();
    let wheel = RouletteWheel::new(&fitness, breeding.fitness_scaling);
    let mut next = elites(breeding, parents, &ranking);
    let breeder = Breeder {
        breeding,
        layers,
        size,
        parents,
        ranking,
        wheel,
    };
    let size = breeding.population_size as usize;
    while next.len() < size {
        let slot = next.len() as u64;
        let mut stream = Stream::new(seed, Purpose::Breeding, u64::from(generation), slot);
        let children = breeder.children(&mut stream);
        next.extend(children.into_iter().take(size - next.len()));
    }
    next
}

/// Shared state for producing one generation's offspring.
struct Breeder<'a> {
    breeding: &'a Breeding,
    layers: &'a [Range<u32>],
    size: Option<BudgetRepair<'a>>,
    parents: &'a [Individual],
    /// Indices of the previous generation's individuals, fittest first.
    ranking: Vec<u32>,
    wheel: RouletteWheel,
}

impl Breeder<'_> {
    /// Samples a genetic operator and returns its offspring: two for a crossover, otherwise one.
    fn children(&self, stream: &mut Stream) -> Vec<Individual> {
        let breeding = self.breeding;
        let draw = stream.uniform();
        if draw < breeding.reproduction_rate {
            let parent = self.pick(stream);
            vec![Individual::new(
                self.genome(parent),
                Operator::Copy,
                vec![parent],
            )]
        } else if draw < breeding.reproduction_rate + breeding.crossover_rate {
            self.siblings(stream)
        } else {
            let parent = self.pick(stream);
            let mut child = self.genome(parent);
            self.mutate(&mut child, stream);
            self.repair_child(&mut child, stream);
            vec![Individual::new(child, Operator::Mutation, vec![parent])]
        }
    }

    fn siblings(&self, stream: &mut Stream) -> Vec<Individual> {
        let parents = [self.pick(stream), self.pick(stream)];
        let [mut a, mut b] = parents.map(|parent| self.genome(parent));
        match self.breeding.crossover {
            Crossover::TwoPoint => swap_segment(&mut a, &mut b, stream),
            Crossover::Uniform => swap_uniformly(&mut a, &mut b, stream),
        }
        let mut finish = |mut child: Chromosome| {
            if stream.uniform() < self.breeding.offspring_mutation_prob {
                self.mutate(&mut child, stream);
            }
            self.repair_child(&mut child, stream);
            Individual::new(child, Operator::Crossover, parents.to_vec())
        };
        vec![finish(a), finish(b)]
    }

    fn pick(&self, stream: &mut Stream) -> u32 {
        match self.breeding.selection {
            Selection::Roulette => self.wheel.spin(stream) as u32,
            Selection::Tournament => {
                let place = tournament(self.ranking.len(), self.breeding.tournament_size, stream);
                self.ranking[place]
            }
        }
    }

    fn genome(&self, parent: u32) -> Chromosome {
        self.parents[parent as usize].genome.clone()
    }

    /// Gives each empty layer of an offspring a filter, then fits it to the parameter budget.
    fn repair_child(&self, child: &mut Chromosome, stream: &mut Stream) {
        repair(child, self.layers, stream);
        if let Some(size) = self.size {
            fit_to_budget(child, self.layers, size, stream);
        }
    }

    fn mutate(&self, genome: &mut Chromosome, stream: &mut Stream) {
        let mean = self.breeding.genes_per_mutation;
        match self.breeding.mutation {
            Mutation::Segment => drop(invert_segment(genome, stream)),
            Mutation::BitFlip => flip_bits(genome, mean, stream),
            Mutation::Swap => swap_filters(genome, self.layers, mean, stream),
        }
    }
}

/// Returns unchanged copies of the best individuals with distinct chromosomes.
fn elites(breeding: &Breeding, parents: &[Individual], ranking: &[u32]) -> Vec<Individual> {
    let mut elites: Vec<Individual> = Vec::new();
    for index in ranking {
        let parent = &parents[*index as usize];
        if elites.len() >= breeding.num_elites.min(breeding.population_size) as usize {
            break;
        }
        if elites.iter().all(|elite| elite.genome != parent.genome) {
            elites.push(Individual {
                operator: Operator::Elite,
                parents: vec![*index],
                ..parent.clone()
            });
        }
    }
    elites
}

#[cfg(test)]
pub(super) mod tests {
    use super::super::{PopulationInit, Scaling, first_generation};
    use super::*;
    use crate::network::NetworkSpec;

    pub(in super::super) fn settings() -> Breeding {
        Breeding {
            population_size: 32,
            init: PopulationInit::Bernoulli,
            keep_rates: [0.7, 0.95],
            selection: Selection::Roulette,
            tournament_size: 2,
            fitness_scaling: Scaling::Raw,
            reproduction_rate: 0.2,
            crossover_rate: 0.7,
            mutation_rate: 0.1,
            crossover: Crossover::TwoPoint,
            mutation: Mutation::Segment,
            genes_per_mutation: 4.0,
            offspring_mutation_prob: 0.0,
            num_elites: 1,
        }
    }

    const LAYERS: [Range<u32>; 2] = [0..8, 8..40];

    /// Assigns each individual a fake fitness: the fraction of its genes that are 1.
    fn evaluate(generation: &mut [Individual]) {
        for individual in generation {
            individual.fitness = f64::from(individual.genome.count(0..40)) / 40.0;
            individual.parameters = u64::from(individual.genome.count(0..40));
        }
    }

    /// Both children of a crossover enter the next generation, and each gene comes from a recorded
    /// parent.
    #[test]
    fn both_crossover_children_are_kept() {
        let mut parents = first_generation(&settings(), &LAYERS, &[], &[], 3);
        let mut new_genomes = 0;
        let mut pairs = 0;
        for generation in 1..=30 {
            evaluate(&mut parents);
            let next = breed(&settings(), &LAYERS, None, &parents, (generation, 3));
            assert_eq!(next.len(), 32);
            for child in next
                .iter()
                .filter(|each| each.operator == Operator::Crossover)
            {
                let [a, b] = [0, 1].map(|side| &parents[child.parents[side] as usize].genome);
                assert!((0..40).all(|gene| {
                    [a, b]
                        .iter()
                        .any(|parent| parent.gene(gene) == child.genome.gene(gene))
                }));
                new_genomes +=
                    u32::from(parents.iter().all(|parent| parent.genome != child.genome));
            }
            pairs += next
                .windows(2)
                .filter(|pair| {
                    let sums = |gene| pair.iter().filter(|child| child.genome.gene(gene)).count();
                    let parents_sums = |gene| {
                        pair[0]
                            .parents
                            .iter()
                            .filter(|index| parents[**index as usize].genome.gene(gene))
                            .count()
                    };
                    pair.iter()
                        .all(|child| child.operator == Operator::Crossover)
                        && pair[0].parents == pair[1].parents
                        && (0..40).all(|gene| sums(gene) == parents_sums(gene))
                })
                .count();
            parents = next;
        }
        assert!(pairs > 200, "{pairs} pairs of siblings");
        assert!(new_genomes > 100, "{new_genomes} new genomes");
    }

    /// Reproduction, crossover and mutation occur at their configured rates, and a crossover yields
    /// two individuals.
    #[test]
    fn operators_are_drawn_at_their_rates() {
        let mut parents = first_generation(&settings(), &LAYERS, &[], &[], 3);
        evaluate(&mut parents);
        let mut counts = [0u32; 3];
        for generation in 1..=200 {
            for individual in &breed(&settings(), &LAYERS, None, &parents, (generation, 8))[1..] {
                match individual.operator {
                    Operator::Copy => counts[0] += 1,
                    Operator::Crossover => counts[1] += 1,
                    Operator::Mutation => counts[2] += 1,
                    Operator::Initial | Operator::Elite => {
                        panic!("unexpected operator for an offspring")
                    }
                }
            }
        }
        let total = f64::from(counts.iter().sum::<u32>());
        for (count, expected) in counts.iter().zip([0.2 / 1.7, 1.4 / 1.7, 0.1 / 1.7]) {
            assert!(
                (f64::from(*count) / total - expected).abs() < 0.02,
                "{counts:?}"
            );
        }
    }

    /// The elite keeps its score, so the best fitness never decreases even if re-evaluation would
    /// score lower.
    #[test]
    fn best_fitness_never_decreases() {
        for selection in [Selection::Roulette, Selection::Tournament] {
            for mutation in [Mutation::Segment, Mutation::BitFlip, Mutation::Swap] {
                let breeding = Breeding {
                    selection,
                    mutation,
                    fitness_scaling: Scaling::Windowed,
                    ..settings()
                };
                let mut generation = first_generation(&breeding, &LAYERS, &[], &[], 5);
                let mut best = 0.0;
                for number in 1..=60 {
                    for each in generation.iter_mut().filter(|each| each.score.is_none()) {
                        each.score = Some(Score {
                            correct: each.genome.count(0..40),
                            total: 40,
                        });
                        each.fitness =
                            f64::from(each.genome.count(0..40)) - f64::from(number) * 0.1;
                    }
                    let top = generation
                        .iter()
                        .map(|each| each.fitness)
                        .max_by(f64::total_cmp)
                        .unwrap();
                    assert!(
                        number == 1 || top >= best,
                        "generation {number}: {top} after {best}"
                    );
                    best = top;
                    generation = breed(&breeding, &LAYERS, None, &generation, (number, 5));
                    assert_eq!(generation[0].operator, Operator::Elite);
                    assert_eq!(generation[0].fitness, top);
                    assert!(generation[0].score.is_some());
                }
            }
        }
    }

    /// Breeding never prunes a layer's last filter, and a population of one keeps its elite.
    #[test]
    fn offspring_have_no_empty_layers() {
        let tiny: [Range<u32>; 3] = [0..1, 1..3, 3..5];
        let mut parents = first_generation(&settings(), &tiny, &[], &[], 3);
        for generation in 1..=50 {
            parents.iter_mut().for_each(|each| each.fitness = 1.0);
            parents = breed(&settings(), &tiny, None, &parents, (generation, 1));
            assert!(parents.iter().all(|each| {
                tiny.iter()
                    .all(|layer| each.genome.count(layer.clone()) > 0)
            }));
        }
        let alone = Breeding {
            population_size: 1,
            ..settings()
        };
        let next = breed(&alone, &tiny, None, &parents[..1], (1, 1));
        assert_eq!(next.len(), 1);
        assert_eq!(next[0].genome, parents[0].genome);
    }

    /// Offspring stay within the parameter budget, with no room for another filter.
    #[test]
    fn offspring_fill_the_parameter_budget() {
        let network = NetworkSpec::lenet(10);
        let layers: Vec<Range<u32>> = network.prunable().iter().map(|each| each.genes()).collect();
        let size = BudgetRepair {
            formula: &network.size_formula(),
            budget: network.parameters() / 8,
            weakness: &[0.5; 570],
        };
        let mut parents = first_generation(&settings(), &layers, &[], &[], 3);
        let mut children = 0;
        for generation in 1..=30 {
            parents.iter_mut().for_each(|each| each.fitness = 1.0);
            parents = breed(&settings(), &layers, Some(size), &parents, (generation, 3));
            for child in parents
                .iter()
                .filter(|each| matches!(each.operator, Operator::Crossover | Operator::Mutation))
            {
                children += 1;
                let widths = network.widths(&child.genome);
                assert!(
                    size.formula.parameters(&widths) <= size.budget,
                    "{widths:?}"
                );
                for (place, layer) in layers.iter().enumerate() {
                    let mut wider = widths.clone();
                    wider[place] += 1;
                    assert!(
                        widths[place] == layer.end - layer.start
                            || size.formula.parameters(&wider) > size.budget,
                        "{widths:?}"
                    );
                }
            }
        }
        assert!(children > 500, "{children}");
    }

    /// A generation depends only on the seed, generation number and parents.
    #[test]
    fn breeding_is_deterministic() {
        let mut parents = first_generation(&settings(), &LAYERS, &[], &[], 3);
        evaluate(&mut parents);
        let next = breed(&settings(), &LAYERS, None, &parents, (4, 7));
        assert_eq!(next, breed(&settings(), &LAYERS, None, &parents, (4, 7)));
        assert_ne!(next, breed(&settings(), &LAYERS, None, &parents, (5, 7)));
        assert_ne!(next, breed(&settings(), &LAYERS, None, &parents, (4, 8)));
    }
}
