//! The functions, and a job's parameters.

use crate::evolution::Chromosome;
use crate::job_file::Section;
use evoring_protocol::limits::MAP_ITEMS;
use evoring_protocol::work::KernelName;
use serde::{Deserialize, Serialize};
use std::f64::consts::TAU;

/// Value of a function at a point (map): [`FunctionCall`], items are [`Point`]s, results `f64`.
pub const EVALUATE: KernelName = KernelName::new("function.evaluate/1");

/// A function with a known best point. Numbers are searched for in `-5.12..=5.12`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Function {
    /// Σ x², least at 0: one valley.
    Sphere,
    /// 10 n + Σ (x² − 10 cos 2πx), least at 0: a valley at every whole number (Rastrigin 1974).
    Rastrigin,
    /// Number of bits that are 0; least where all are 1.
    OneMax,
}

/// A point of the search space.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub enum Point {
    /// Numbers.
    Numbers(Vec<f64>),
    /// Bits.
    Bits(Chromosome),
}

impl Function {
    /// Names in job files.
    pub const NAMES: [(&str, Self); 3] = [
        ("sphere", Self::Sphere),
        ("rastrigin", Self::Rastrigin),
        ("onemax", Self::OneMax),
    ];

    /// Name in job files.
    pub fn name(self) -> &'static str {
        match self {
            Self::Sphere => "sphere",
            Self::Rastrigin => "rastrigin",
            Self::OneMax => "onemax",
        }
    }

    /// The value at a point, at least 0; `None` for a point of the other sort.
    pub fn value(self, point: &Point) -> Option<f64> {
        match (self, point) {
            (Self::Sphere, Point::Numbers(x)) => Some(x.iter().map(|x| x * x).sum()),
            (Self::Rastrigin, Point::Numbers(x)) => {
                // libm: the same bits on every machine.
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

/// Argument of [`EVALUATE`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct FunctionCall {
    /// Which function.
    pub function: Function,
    /// Time that each evaluation takes at least, in milliseconds: how a cluster does with work of this
    /// length.
    pub delay_ms: u32,
}

/// A job of kind `evolve.function`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct FunctionJob {
    /// What is evaluated.
    pub call: FunctionCall,
    /// Numbers or bits of a point.
    pub dimensions: u32,
    /// Points that are kept.
    pub population_size: u32,
    /// Rounds after the first; each tries as many points as the population has.
    pub generations: u32,
    /// Whether a new point is tried as soon as a result comes, without waiting for the slowest of a
    /// generation. Results then depend on the cluster.
    pub asynchronous: bool,
    /// Seed of everything.
    pub seed: u64,
}

impl FunctionJob {
    /// Reads the sections; `None` where a defect was reported.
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
        // An open map has all its items under one number each.
        let most = MAP_ITEMS as u32 / population_size - 1;
        if asynchronous
            && generations > most
            && let Some(field) = section.find("generations")
        {
            let expected = format!("at most {most} with this population, asynchronous");
            section.wrong("generations", field, &expected);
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

    /// Evaluations in all.
    pub(super) fn evaluations(&self) -> u64 {
        u64::from(self.population_size) * (u64::from(self.generations) + 1)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Claim: each function has its least value, 0, where it is said to be, and no value for points of
    /// the other sort.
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
