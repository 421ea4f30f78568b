//! Survivor selection by non-dominated sorting and crowding distance (Deb, Pratap, Agarwal and
//! Meyarivan, *A fast and elitist multiobjective genetic algorithm: NSGA-II*, 2002, §III). With one
//! objective it reduces to sorting.

use super::genome::Genome;
use crate::random::Stream;
use serde::{Deserialize, Serialize};

/// A genome with its objective values, all minimized.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub(super) struct Member {
    pub genome: Genome,
    pub values: Vec<f64>,
    /// Index of the member's non-dominated front, from 0.
    pub front: u32,
    /// Crowding distance within the front; higher is better.
    pub crowding: f64,
}

fn dominates(a: &Member, b: &Member) -> bool {
    let mut pairs = a.values.iter().zip(&b.values);
    pairs.clone().all(|(a, b)| a <= b) && pairs.any(|(a, b)| a < b)
}

/// Returns the best `size` population members by Pareto front and crowding, best first.
pub(super) fn survive(mut members: Vec<Member>, size: usize) -> Vec<Member> {
    if members.iter().all(|member| member.values.len() == 1) {
        // Fast path for a single objective: each member is its own front.
        members.sort_by(|a, b| a.values[0].total_cmp(&b.values[0]));
        members.truncate(size);
        for (member, place) in members.iter_mut().zip(0..) {
            (member.front, member.crowding) = (place, 0.0);
        }
        return members;
    }
    let count = members.len();
    let mut beaten_by = vec![0u32; count];
    let mut beats = vec![Vec::new(); count];
    for a in 0..count {
        for b in 0..count {
            if dominates(&members[a], &members[b]) {
                beats[a].push(b);
                beaten_by[b] += 1;
            }
        }
    }
    let mut front: Vec<usize> = (0..count).filter(|at| beaten_by[*at] == 0).collect();
    let (mut order, mut number) = (Vec::with_capacity(size), 0);
    while !front.is_empty() && order.len() < size {
        for (at, crowding) in crowding(&members, &front) {
            (members[at].front, members[at].crowding) = (number, crowding);
        }
        let mut next = Vec::new();
        for &at in &front {
            for &other in &beats[at] {
                beaten_by[other] -= 1;
                if beaten_by[other] == 0 {
                    next.push(other);
                }
            }
        }
        front.sort_by(|a, b| {
            members[*b]
                .crowding
                .total_cmp(&members[*a].crowding)
                .then(a.cmp(b))
        });
        front.truncate(size - order.len());
        order.append(&mut front);
        (front, number) = (next, number + 1);
    }
    let mut members: Vec<Option<Member>> = members.into_iter().map(Some).collect();
    order
        .into_iter()
        .filter_map(|at| members[at].take())
        .collect()
}

/// Computes the crowding distance of each member of `front`; boundary members get infinity.
fn crowding(members: &[Member], front: &[usize]) -> Vec<(usize, f64)> {
    let goals = members.first().map_or(0, |member| member.values.len());
    let mut distances = vec![0.0; members.len()];
    for goal in 0..goals {
        let mut order = front.to_vec();
        let value = |at: usize| members[at].values[goal];
        order.sort_by(|a, b| value(*a).total_cmp(&value(*b)).then(a.cmp(b)));
        let (Some(&first), Some(&last)) = (order.first(), order.last()) else {
            continue;
        };
        let range = value(last) - value(first);
        distances[first] = f64::INFINITY;
        distances[last] = f64::INFINITY;
        for neighbours in order.windows(3) {
            if range > 0.0 {
                distances[neighbours[1]] += (value(neighbours[2]) - value(neighbours[0])) / range;
            }
        }
    }
    front.iter().map(|&at| (at, distances[at])).collect()
}

/// Binary tournament selection without replacement. Every member competes equally often, which
/// avoids the random loss of diversity of sampling with replacement.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub(super) struct Tournaments {
    waiting: Vec<u32>,
}

impl Tournaments {
    /// Returns the better of two randomly drawn members, by Pareto front, then crowding distance.
    /// `members` must not shrink between calls.
    pub(super) fn winner<'a>(&mut self, members: &'a [Member], stream: &mut Stream) -> &'a Member {
        let [a, b] = [(); 2].map(|()| {
            if self.waiting.is_empty() {
                self.waiting = (0..members.len() as u32).collect();
                stream.shuffle(&mut self.waiting);
            }
            let drawn = self.waiting.pop().unwrap_or_default();
            &members[drawn as usize]
        });
        let is_better = a.front < b.front || (a.front == b.front && a.crowding >= b.crowding);
        if is_better { a } else { b }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// NSGA-II selection keeps whole Pareto fronts, then the next front's least crowded members.
    #[test]
    fn fronts_in_order() {
        let member = |x: f64, y: f64| Member {
            genome: vec![vec![x]],
            values: vec![x, y],
            front: 9,
            crowding: 0.0,
        };
        let places = [0.0, 0.1, 0.5, 0.6, 1.0];
        let first = places.map(|x| member(x, 1.0 - x));
        let second = places.map(|x| member(x + 2.0, 3.0 - x));
        let all = [second.to_vec(), first.to_vec()].concat();
        let left = survive(all, 7);
        assert_eq!(left.len(), 7);
        assert!(left[..5].iter().all(|member| member.front == 0));
        let mut ends: Vec<f64> = left[5..].iter().map(|member| member.values[0]).collect();
        ends.sort_by(f64::total_cmp);
        assert_eq!(ends, [2.0, 3.0]);
    }
}
