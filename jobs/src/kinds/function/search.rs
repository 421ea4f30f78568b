//! The population: each member is challenged by one candidate at a time, which takes its place if it is
//! not worse.

use super::job::{Function, FunctionJob, Point};
use crate::evolution::{Chromosome, Diversity};
use crate::random::{Purpose, Stream};
use serde::{Deserialize, Serialize};

/// Numbers lie between minus this and this.
const LIMIT: f64 = 5.12;
/// Weight of the difference of two members (F), and share of numbers that a candidate takes from the
/// mutant (CR): the first choices of Storn and Price (*Differential Evolution*, 1997, §5).
const WEIGHT: f64 = 0.5;
const CROSSOVER: f64 = 0.1;

/// The members, with their values once they are known, and how many candidates were made.
#[derive(Debug, Clone, PartialEq, Default, Serialize, Deserialize)]
pub(super) struct Population {
    members: Vec<(Point, f64)>,
    made: u64,
}

impl Population {
    /// The next candidate: a random point as long as the population is not full, whoever's place it was
    /// meant for, else one that is made from members to challenge member `place`.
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
                // At least one number is the mutant's.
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
            // A population has one sort of points.
            (old, ..) => old.clone(),
        }
    }

    /// Three different members, none of them `place`.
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

    /// Enters a candidate with its value.
    pub(super) fn enter(&mut self, job: &FunctionJob, place: usize, point: Point, value: f64) {
        if self.members.len() < job.population_size as usize {
            self.members.push((point, value));
        } else if value <= self.members[place].1 {
            self.members[place] = (point, value);
        }
    }

    /// The member with the least value.
    pub(super) fn best(&self) -> Option<&(Point, f64)> {
        self.members.iter().min_by(|a, b| a.1.total_cmp(&b.1))
    }

    /// Computes all values again, as some may be wrong: a test function costs less than asking a worker.
    pub(super) fn recompute(&mut self, function: Function) {
        for (point, value) in &mut self.members {
            *value = function.value(point).unwrap_or(*value);
        }
    }

    /// Mean value.
    pub(super) fn mean(&self) -> f64 {
        let sum: f64 = self.members.iter().map(|(_, value)| value).sum();
        sum / self.members.len().max(1) as f64
    }

    /// How different the members are, from 0 to 1.
    pub(super) fn diversity(&self, dimensions: u32) -> f64 {
        let mut diversity = Diversity::default();
        for at in 0..dimensions {
            let value = |(point, _): &(Point, f64)| match point {
                Point::Numbers(numbers) => numbers[at as usize],
                // At the ends of the range.
                Point::Bits(bits) if bits.gene(at) => LIMIT,
                Point::Bits(_) => -LIMIT,
            };
            diversity.add_numbers(self.members.iter().map(value), -LIMIT, LIMIT);
        }
        diversity.value()
    }
}

fn bits(count: u32, mut bit: impl FnMut(u32) -> bool) -> Chromosome {
    let mut chromosome = Chromosome::zeros(count);
    (0..count).for_each(|at| chromosome.set(at, bit(at)));
    chromosome
}
