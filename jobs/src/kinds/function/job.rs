//! Optimization test functions (sphere, Rastrigin, OneMax) and `evolve.function` settings.

use crate::evolution::Chromosome;
use crate::job_file::Section;
use evoring_protocol::limits::MAP_ITEMS;
use evoring_protocol::work::KernelName;
use serde::{Deserialize, Serialize};
use std::f64::consts::TAU;

/// Map kernel that evaluates a test function: takes a [`FunctionCall`] and [`Point`]s, returns
/// `f64` values.
pub const EVALUATE: KernelName = KernelName::new("function.evaluate/1");

/// A test function with a known minimum. Real coordinates range over `-5.12..=5.12`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Function {
    /// Σ x²: unimodal, with its minimum at the origin.
    Sphere,
    /// 10 n + Σ (x² − 10 cos 2πx): multimodal, with its global minimum at the origin (Rastrigin
    /// 1974).
    Rastrigin,
    /// Number of zero bits; minimal when all bits are 1.
    OneMax,
}

/// A point of the search space.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub enum Point {
    /// A real vector.
    Numbers(Vec<f64>),
    /// A bit string.
    Bits(Chromosome),
}

impl Function {
    /// Function names accepted in job files.
    pub const NAMES: [(&str, Self); 3] = [
        ("sphere", Self::Sphere),
        ("rastrigin", Self::Rastrigin),
        ("onemax", Self::OneMax),
    ];

    /// Returns the function's name in job files.
    pub fn name(self) -> &'static str {
        match self {
            Self::Sphere => "sphere",
            Self::Rastrigin => "rastrigin",
            Self::OneMax => "onemax",
        }
    }

    /// Evaluates the function, which is non-negative. Returns `None` if the point has the wrong
    /// type.
    pub fn value(self, point: &Point) -> Option<f64> {
        match (self, point) {
            (Self::Sphere, Point::Numbers(x)) => Some(x.iter().map(|x| x * x).sum()),
            (Self::Rastrigin, Point::Numbers(x)) => {
                // libm gives bit-identical results on every machine.
                let term = |x: &f64| 10.0 + x * x - 10.0 * libm::cos(TAU * x);
                Some(x.iter().map(term).sum())
            }
            (Self::OneMax, Point::Bits(bits)) => {
                Some(f64::from(bits.len() - bits.count(0..bits.len())))
            }
            _ => None,
        }
    }
}

/// Test function and artificial delay for the [`EVALUATE`] kernel.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct FunctionCall {
    /// Test function to evaluate.
    pub function: Function,
    /// Minimum duration of each evaluation in milliseconds, to simulate longer tasks.
    pub delay_ms: u32,
}

/// A job of kind `evolve.function`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct FunctionJob {
    /// Function to minimize and its evaluation delay.
    pub call: FunctionCall,
    /// Number of coordinates or bits per point.
    pub dimensions: u32,
    /// Number of individuals in the population.
    pub population_size: u32,
    /// Number of generations after the initial population; each evaluates `population_size` points.
    pub generations: u32,
    /// Whether a new point is submitted as soon as a result arrives, without waiting for the
    /// generation. Results then depend on cluster timing.
    pub asynchronous: bool,
    /// Random seed of the search.
    pub seed: u64,
}

impl FunctionJob {
    /// Parses the job file's sections. Returns `None` if an error was reported.
    pub(super) fn read(file: &mut Section<'_>) -> Option<Self> {
        let seed = file.integer("seed", 1, 0..=i64::MAX as u64);
        let mut section = file.section("function");
        let function = section.choice_without_default("name", &Function::NAMES);
        let dimensions = section.count("dimensions", 10, 1..=1_000);
        let delay_ms = section.count("delay_ms", 0, 0..=60_000);
        section.finish();
        let mut section = file.section("search");
        let population_size = section.count("population_size", 50, 4..=1_000);
        let generations = section.count("generations", 100, 0..=10_000);
        let asynchronous = section.boolean("asynchronous", false);
        // All evaluations of an asynchronous search must fit in one map.
        let most = MAP_ITEMS as u32 / population_size - 1;
        if asynchronous
            && generations > most
            && let Some(field) = section.find("generations")
        {
            let expected = format!("at most {most} with this population, asynchronous");
            section.invalid("generations", field, &expected);
        }
        section.finish();
        Some(Self {
            call: FunctionCall {
                function: function?,
                delay_ms,
            },
            dimensions,
            population_size,
            generations,
            asynchronous,
            seed,
        })
    }

    /// Returns the total number of evaluations.
    pub(super) fn evaluations(&self) -> u64 {
        u64::from(self.population_size) * (u64::from(self.generations) + 1)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Each optimization test function is 0 at its optimum and rejects points of the wrong type.
    #[test]
    fn best_points() {
        let zeros = Point::Numbers(vec![0.0; 3]);
        let ones = Point::Bits(Chromosome::ones(3));
        for (function, best, other) in [
            (Function::Sphere, &zeros, &ones),
            (Function::Rastrigin, &zeros, &ones),
            (Function::OneMax, &ones, &zeros),
        ] {
            assert_eq!(function.value(best), Some(0.0));
            assert_eq!(function.value(other), None);
        }
        assert_eq!(
            Function::Sphere.value(&Point::Numbers(vec![1.0, 2.0])),
            Some(5.0)
        );
        assert_eq!(
            Function::Rastrigin.value(&Point::Numbers(vec![1.0])),
            Some(1.0)
        );
        assert_eq!(
            Function::OneMax.value(&Point::Bits(Chromosome::zeros(3))),
            Some(3.0)
        );
    }
}
