//! Top-k list of the fittest distinct pruning masks that a search has seen.

use crate::calls::Score;
use crate::evolution::Chromosome;
use serde::{Deserialize, Serialize};
use std::cmp::Ordering;

/// A pruning mask with its accuracy, size and fitness.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Candidate {
    /// Pruning mask of the candidate, with one bit per filter.
    pub genome: Chromosome,
    /// Parameter count of the pruned network.
    pub parameters: u64,
    /// Accuracy on the fitness split.
    pub score: Score,
    /// Fitness of the pruned network: its accuracy plus a reward for small size.
    pub fitness: f64,
    /// Generation in which the candidate first appeared; 0 for baseline candidates.
    pub generation: u32,
}

impl Candidate {
    /// Orders candidates best first: by higher fitness, then fewer parameters, then chromosome.
    /// Only identical chromosomes compare equal.
    fn by_fitness(&self, other: &Self) -> Ordering {
        let by_fitness = other.fitness.total_cmp(&self.fitness);
        by_fitness.then_with(|| self.by_size(other))
    }

    fn by_size(&self, other: &Self) -> Ordering {
        self.parameters
            .cmp(&other.parameters)
            .then_with(|| self.genome.cmp(&other.genome))
    }
}

/// The best `size` distinct candidates with at most `budget` parameters, plus the smallest
/// candidate seen as a fallback.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Shortlist {
    size: u32,
    budget: u64,
    best: Vec<Candidate>,
    smallest: Option<Candidate>,
}

impl Shortlist {
    /// Creates an empty list of the best `size` candidates with at most `budget` parameters.
    pub fn new(size: u32, budget: u64) -> Self {
        Self {
            size,
            budget,
            best: Vec::new(),
            smallest: None,
        }
    }

    /// Adds a pruning candidate to the top-k list if it is new and fit enough.
    pub fn insert(&mut self, candidate: Candidate) {
        let is_smallest = |smallest: &Candidate| candidate.by_size(smallest).is_lt();
        if self.smallest.as_ref().is_none_or(is_smallest) {
            self.smallest = Some(candidate.clone());
        }
        if candidate.parameters > self.budget {
            return;
        }
        if let Err(place) = self
            .best
            .binary_search_by(|other| other.by_fitness(&candidate))
        {
            self.best.insert(place, candidate);
            self.best.truncate(self.size as usize);
        }
    }

    /// Returns the candidates within the parameter budget, best first, or the smallest candidate if
    /// none fits.
    pub fn finalists(&self) -> Vec<Candidate> {
        match &self.smallest {
            Some(smallest) if self.best.is_empty() => vec![smallest.clone()],
            _ => self.best.clone(),
        }
    }

    /// Returns whether any candidate was within the parameter budget.
    pub fn is_budget_met(&self) -> bool {
        !self.best.is_empty()
    }
}

/// Returns the index of the most accurate pruning candidate; ties go by size, then mask.
pub fn winner(candidates: &[(Chromosome, u64)], scores: &[Score]) -> Option<usize> {
    let better = |a: &usize, b: &usize| {
        let ((genome_a, size_a), (genome_b, size_b)) = (&candidates[*a], &candidates[*b]);
        let by_score = scores[*b].correct.cmp(&scores[*a].correct);
        by_score
            .then(size_a.cmp(size_b))
            .then_with(|| genome_a.cmp(genome_b))
    };
    (0..candidates.len().min(scores.len())).min_by(better)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn candidate(gene: u32, parameters: u64, fitness: f64) -> Candidate {
        let mut genome = Chromosome::zeros(64);
        genome.set(gene, true);
        Candidate {
            genome,
            parameters,
            score: Score {
                correct: 1,
                total: 2,
            },
            fitness,
            generation: 0,
        }
    }

    /// The top-k list keeps the fittest distinct candidates within budget, in any insertion order.
    #[test]
    fn holds_the_best_inside_the_budget() {
        let mut all: Vec<Candidate> = (0..20)
            .map(|k| candidate(k, 10 + u64::from(k % 5), f64::from(k / 2)))
            .collect();
        all.push(candidate(40, 99, 1e9));
        for turn in 0..all.len() {
            all.rotate_left(turn);
            let mut list = Shortlist::new(4, 20);
            all.iter()
                .chain(&all)
                .for_each(|each| list.insert(each.clone()));
            let fitness: Vec<f64> = list.finalists().iter().map(|each| each.fitness).collect();
            assert_eq!(fitness, [9.0, 9.0, 8.0, 8.0]);
            assert_eq!(list.finalists()[0].parameters, 13);
            assert!(list.is_budget_met());
        }
    }

    /// If no pruning candidate meets the parameter budget, the smallest is the only finalist.
    #[test]
    fn offers_the_smallest_when_the_budget_is_not_met() {
        let mut list = Shortlist::new(4, 5);
        [
            candidate(0, 10, 3.0),
            candidate(1, 7, 1.0),
            candidate(2, 8, 9.0),
        ]
        .into_iter()
        .for_each(|each| list.insert(each));
        assert!(!list.is_budget_met());
        assert_eq!(list.finalists(), [candidate(1, 7, 1.0)]);
        assert!(Shortlist::new(4, 5).finalists().is_empty());
    }

    /// Among pruning candidates with equal validation accuracy, the smaller one wins.
    #[test]
    fn winner_breaks_ties_by_size() {
        let genome = |gene| candidate(gene, 0, 0.0).genome;
        let score = |correct| Score { correct, total: 10 };
        let candidates = [(genome(1), 5), (genome(2), 4), (genome(3), 9)];
        assert_eq!(
            winner(&candidates, &[score(7), score(7), score(6)]),
            Some(1)
        );
        assert_eq!(
            winner(&candidates, &[score(7), score(7), score(8)]),
            Some(2)
        );
        assert_eq!(winner(&[], &[]), None);
    }
}
