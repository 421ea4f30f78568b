//! Population with one-to-one selection: a candidate replaces its target member unless it is worse.

use super::job::{Function, FunctionJob, Point};
use crate::evolution::{Chromosome, Diversity};
use crate::random::{Purpose, Stream};
use serde::{Deserialize, Serialize};

/// Bound on the absolute value of each coordinate of the search space.
const LIMIT: f64 = 5.12;
/// Differential weight (F) and crossover rate (CR), as recommended by Storn and Price
/// (*Differential Evolution*, 1997, §5).
const WEIGHT: f64 = 0.5;
const CROSSOVER: f64 = 0.1;

/// Differential evolution population: points with their objective values, and a trial counter.
#[derive(Debug, Clone, PartialEq, Default, Serialize, Deserialize)]
pub(super) struct Population {
    members: Vec<(Point, f64)>,
    made: u64,
}

impl Population {
    /// Generates a candidate: a random point until the population is full, then a trial vector for
    /// member `place`.
    pub(super) fn candidate(&mut self, job: &FunctionJob, place: usize) -> Point {
        let mut stream = Stream::new(job.seed, Purpose::Breeding, self.made, 0);
        self.made += 1;
        let is_bits = job.call.function == Function::OneMax;
        if self.members.len() < job.population_size as usize {
            let uniform = |stream: &mut Stream| LIMIT * (2.0 * stream.uniform() - 1.0);
            return match is_bits {
                true => Point::Bits(bits(job.dimensions, |_| stream.uniform() < 0.5)),
                false => {
                    Point::Numbers((0..job.dimensions).map(|_| uniform(&mut stream)).collect())
                }
            };
        }
        let [a, b, c] = self.others(place, &mut stream);
        match (&self.members[place].0, a, b, c) {
            (Point::Numbers(old), Point::Numbers(a), Point::Numbers(b), Point::Numbers(c)) => {
                // At least one coordinate comes from the mutant.
                let forced = stream.below(old.len() as u64) as usize;
                let number = |at: usize| {
                    let mutant = a[at] + WEIGHT * (b[at] - c[at]);
                    match stream.uniform() < CROSSOVER || at == forced {
                        true => mutant.clamp(-LIMIT, LIMIT),
                        false => old[at],
                    }
                };
                Point::Numbers((0..old.len()).map(number).collect())
            }
            (Point::Bits(old), Point::Bits(other), ..) => {
                // Uniform crossover, and on average one bit flips.
                let rate = 1.0 / f64::from(old.len());
                Point::Bits(bits(old.len(), |bit| {
                    let parent = if stream.uniform() < 0.5 { old } else { other };
                    parent.gene(bit) != (stream.uniform() < rate)
                }))
            }
            // Unreachable: all points of a population have the same type.
            (old, ..) => old.clone(),
        }
    }

    /// Samples three distinct population members other than the one at index `place`.
    fn others(&self, place: usize, stream: &mut Stream) -> [&Point; 3] {
        let mut taken = vec![place];
        [(); 3].map(|()| {
            let mut drawn = stream.below((self.members.len() - taken.len()) as u64) as usize;
            taken.sort_unstable();
            for &other in &taken {
                drawn += usize::from(drawn >= other);
            }
            taken.push(drawn);
            &self.members[drawn].0
        })
    }

    /// Adds an evaluated candidate, or replaces member `place` if the population is full and the
    /// candidate is not worse.
    pub(super) fn enter(&mut self, job: &FunctionJob, place: usize, point: Point, value: f64) {
        if self.members.len() < job.population_size as usize {
            self.members.push((point, value));
        } else if value <= self.members[place].1 {
            self.members[place] = (point, value);
        }
    }

    /// Returns the population member with the lowest objective value.
    pub(super) fn best(&self) -> Option<&(Point, f64)> {
        self.members.iter().min_by(|a, b| a.1.total_cmp(&b.1))
    }

    /// Recomputes all objective values locally after a worker's results were invalidated; a test
    /// function is cheaper than a round trip to a worker.
    pub(super) fn recompute(&mut self, function: Function) {
        for (point, value) in &mut self.members {
            *value = function.value(point).unwrap_or(*value);
        }
    }

    /// Returns the population's mean objective value.
    pub(super) fn mean(&self) -> f64 {
        let sum: f64 = self.members.iter().map(|(_, value)| value).sum();
        sum / self.members.len().max(1) as f64
    }

    /// Returns the population diversity, from 0 to 1.
    pub(super) fn diversity(&self, dimensions: u32) -> f64 {
        let mut diversity = Diversity::default();
        for at in 0..dimensions {
            let value = |(point, _): &(Point, f64)| match point {
                Point::Numbers(numbers) => numbers[at as usize],
                // Map bits to the bounds of the range.
                Point::Bits(bits) if bits.gene(at) => LIMIT,
                Point::Bits(_) => -LIMIT,
            };
            diversity.add_numeric(self.members.iter().map(value), -LIMIT, LIMIT);
        }
        diversity.value()
    }
}

fn bits(count: u32, mut bit: impl FnMut(u32) -> bool) -> Chromosome {
    let mut chromosome = Chromosome::zeros(count);
    (0..count).for_each(|at| chromosome.set(at, bit(at)));
    chromosome
}
