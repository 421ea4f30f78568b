//! A probabilistic grammar that generates room scenes; its exact posterior bounds any model's
//! recall.
//!
//! Every object class is typical of two rooms, so no single object determines the room. Each room
//! prefers one of an object pair's valid relations.

use super::scenes::Scene;
use evoring_jobs::kinds::enrich::Vocabulary;
use evoring_jobs::random::{Purpose, Stream};

const CLASSES: [&str; 24] = [
    "bed",
    "wardrobe",
    "sofa",
    "fireplace",
    "bookshelf",
    "chair",
    "table",
    "sink",
    "lamp",
    "radio",
    "television",
    "flower",
    "clock",
    "telephone",
    "plate",
    "vase",
    "candle",
    "basket",
    "mirror",
    "curtain",
    "picture",
    "pillow",
    "rug",
    "towel",
];
/// Index of the first class in each category: furniture, small items, wall decorations, textiles.
const CATEGORY_STARTS: [usize; 4] = [0, 8, 18, 21];
const ROOMS: [&str; 6] = [
    "bed pillow wardrobe lamp rug mirror curtain radio",
    "pillow rug sofa television flower picture fireplace bookshelf",
    "bed lamp sofa bookshelf clock telephone chair basket",
    "curtain picture fireplace chair table plate vase candle",
    "radio television clock telephone table plate sink towel",
    "wardrobe mirror flower basket vase candle sink towel",
];
/// Names of spatial relations between objects; entries `2k` and `2k + 1` are inverses.
const PREDICATES: [&str; 8] = [
    "on", "carries", "above", "below", "left of", "right of", "before", "behind",
];
/// Predicate index that means "no relation".
pub const NO_RELATION: u32 = PREDICATES.len() as u32;
/// Valid relation indices for each pair of object categories `(a, b)` with `a <= b`.
const VALID_PREDICATES: [(usize, usize, &[u32]); 10] = [
    (0, 0, &[4, 5, 6, 7]),
    (0, 1, &[1, 4, 5]),
    (0, 2, &[3, 6, 4]),
    (0, 3, &[1, 7, 2]),
    (1, 1, &[4, 5, 6, 7]),
    (1, 2, &[3, 6, 4]),
    (1, 3, &[0, 2, 7]),
    (2, 2, &[4, 5, 2, 3]),
    (2, 3, &[2, 7, 5]),
    (3, 3, &[4, 5, 6, 7]),
];
/// Odds that an object class typical of a room occurs in it, indexed by `class % 3`.
const TYPICAL_ODDS: [f64; 3] = [2.0, 1.0, 0.5];
const ATYPICAL_FACTOR: f64 = 0.08;
/// Probability that two objects of a synthetic scene have a relation.
const RELATION_PROBABILITY: f64 = 0.5;
const PREFERRED_PROBABILITY: f64 = 0.8;

/// Object and relation probabilities for each room type.
pub struct Grammar {
    /// Odds that a class occurs in a scene, indexed by `[room][class]`.
    odds: [[f64; 24]; 6],
    /// Predicate probabilities for related objects, indexed by
    /// `[room][subject class][object class][predicate]`.
    relations: Vec<[[[f64; 8]; 24]; 24]>,
}

/// Returns all index pairs `(i, j)` with `i < j < count`.
fn pairs(count: usize) -> impl Iterator<Item = (usize, usize)> {
    (0..count).flat_map(move |one| (one + 1..count).map(move |other| (one, other)))
}

fn category(class: usize) -> usize {
    CATEGORY_STARTS
        .iter()
        .rposition(|first| *first <= class)
        .unwrap_or(0)
}

impl Grammar {
    /// Number of room types.
    pub const ROOMS: usize = ROOMS.len();

    /// Creates the built-in generator of synthetic room scenes.
    pub fn new() -> Self {
        let mut odds = [[0.0; 24]; 6];
        let mut relations = vec![[[[0.0; 8]; 24]; 24]; 6];
        for (room, typical) in ROOMS.iter().enumerate() {
            for (class, name) in CLASSES.iter().enumerate() {
                let is_typical = typical.split(' ').any(|other| other == *name);
                let factor = if is_typical { 1.0 } else { ATYPICAL_FACTOR };
                odds[room][class] = TYPICAL_ODDS[class % 3] * factor;
            }
            for (one, other) in pairs(24) {
                let kinds = (category(one), category(other));
                let legal = VALID_PREDICATES.iter().find(|(a, b, _)| (*a, *b) == kinds);
                let legal = legal.map_or(&[][..], |(_, _, legal)| legal);
                let favourite = room / (1 + (kinds.0 + kinds.1) % 2) % legal.len();
                for (place, predicate) in legal.iter().enumerate() {
                    let probability = match place == favourite {
                        true => PREFERRED_PROBABILITY,
                        false => (1.0 - PREFERRED_PROBABILITY) / (legal.len() - 1) as f64,
                    };
                    relations[room][one][other][*predicate as usize] = probability;
                    relations[room][other][one][(*predicate ^ 1) as usize] = probability;
                }
            }
        }
        Self { odds, relations }
    }

    /// Returns the names of the object classes and relations in synthetic room scenes.
    pub fn vocabulary() -> Vocabulary {
        Vocabulary {
            classes: CLASSES.map(str::to_owned).into(),
            predicates: PREDICATES.map(str::to_owned).into(),
        }
    }

    /// Returns the room type, from 0 to 5, of the scene with index `number`.
    pub fn room(seed: u64, number: u64) -> u64 {
        Stream::new(seed, Purpose::Scene, 0, number).below(ROOMS.len() as u64)
    }

    /// Generates the scene with index `number` for `seed`. It has four to seven objects.
    pub fn scene(&self, seed: u64, number: u64) -> Scene {
        let mut stream = Stream::new(seed, Purpose::Scene, 0, number);
        // This must be the same random draw as in `room`.
        let room = stream.below(ROOMS.len() as u64) as usize;
        let count = 4 + stream.below(4) as usize;
        let mut objects = loop {
            let is_there = |class: &usize| {
                let odds = self.odds[room][*class] * count as f64 / 8.0;
                stream.uniform() < odds / (1.0 + odds)
            };
            let picked: Vec<usize> = (0..24).filter(is_there).collect();
            if picked.len() == count {
                break picked;
            }
        };
        stream.shuffle(&mut objects);
        let mut scene = Scene::new(
            objects.iter().map(|class| *class as u32).collect(),
            NO_RELATION,
        );
        for one in 0..count {
            for other in one + 1..count {
                if stream.uniform() >= RELATION_PROBABILITY {
                    continue;
                }
                let mut rest = stream.uniform();
                let chances = &self.relations[room][objects[one]][objects[other]];
                let predicate = chances.iter().position(|chance| {
                    rest -= chance;
                    rest < 0.0
                });
                if let Some(predicate) = predicate {
                    scene.relate(one, other, predicate as u32);
                }
            }
        }
        scene
    }

    /// Returns whether `predicate` can relate class `one` to class `other` in any room.
    pub fn is_legal(&self, one: u32, other: u32, predicate: u32) -> bool {
        let chance =
            |room: &[[[f64; 8]; 24]; 24]| room[one as usize][other as usize][predicate as usize];
        self.relations.iter().any(|room| chance(room) > 0.0)
    }

    /// Returns the exact posterior probability that each class was removed, given the remaining
    /// scene and the number of removed objects.
    ///
    /// `P(objects | room, count)` is proportional to the product of the objects' odds, so the sums
    /// over all sets of missing objects are elementary symmetric polynomials.
    pub fn posterior(&self, given: &Scene, removed: usize) -> Vec<f64> {
        let is_given = |class: usize| given.objects.contains(&(class as u32));
        let left: Vec<usize> = (0..24).filter(|class| !is_given(*class)).collect();
        let (mut sum, mut missing) = (0.0, vec![0.0; 24]);
        for (room, odds) in self.odds.iter().enumerate() {
            let left_odds: Vec<f64> = left.iter().map(|class| odds[*class]).collect();
            let sets = elementary_symmetric(&left_odds, removed);
            let all = elementary_symmetric(odds, given.objects.len() + removed);
            let own: f64 = given
                .objects
                .iter()
                .map(|class| odds[*class as usize])
                .product();
            let mut weight = own * sets[removed] / all[given.objects.len() + removed];
            for one in 0..given.objects.len() {
                for other in one + 1..given.objects.len() {
                    let predicate = given.relation(one, other);
                    if predicate != NO_RELATION {
                        let [one, other] = [one, other].map(|index| given.objects[index] as usize);
                        weight *= self.relations[room][one][other][predicate as usize];
                    }
                }
            }
            sum += weight;
            for (class, odds) in left.iter().zip(&left_odds) {
                // Elementary symmetric polynomial of degree `removed - 1` over the other classes.
                let without =
                    (1..removed).fold(1.0, |without, degree| sets[degree] - odds * without);
                missing[*class] += weight * odds * without / sets[removed];
            }
        }
        missing.iter().map(|chance| chance / sum).collect()
    }
}

/// Returns the elementary symmetric polynomials of `odds` for degrees 0 to `degree`: the total
/// weight of all subsets of each size.
fn elementary_symmetric(odds: &[f64], degree: usize) -> Vec<f64> {
    let mut sums = vec![0.0; degree + 1];
    sums[0] = 1.0;
    for odds in odds {
        for size in (1..=degree).rev() {
            sums[size] += odds * sums[size - 1];
        }
    }
    sums
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The closed-form posterior over missing objects matches brute-force enumeration.
    #[test]
    fn posterior_matches_enumeration() {
        let grammar = Grammar::new();
        let mut given = Scene::new(vec![0, 8, 21], NO_RELATION);
        given.relate(0, 1, 1);
        let found = grammar.posterior(&given, 2);
        let (mut expected, mut sum) = (vec![0.0; 24], 0.0);
        for (room, odds) in grammar.odds.iter().enumerate() {
            let all = elementary_symmetric(odds, 5)[5];
            for one in 0..24 {
                for other in one + 1..24 {
                    if [one, other]
                        .iter()
                        .any(|class| given.objects.contains(&(*class as u32)))
                    {
                        continue;
                    }
                    let product = odds[0] * odds[8] * odds[21] * odds[one] * odds[other];
                    let weight = product / all * grammar.relations[room][0][8][1];
                    sum += weight;
                    expected[one] += weight;
                    expected[other] += weight;
                }
            }
        }
        for (found, expected) in found.iter().zip(&expected) {
            assert!(
                (found - expected / sum).abs() < 1e-12,
                "got {found}, expected {expected}"
            );
        }
        assert!((found.iter().sum::<f64>() - 2.0).abs() < 1e-9);
    }

    /// Generated scenes have four to seven objects, and all their relations are valid in both
    /// directions.
    #[test]
    fn scenes_follow_the_grammar() {
        let grammar = Grammar::new();
        for number in 0..200 {
            let scene = grammar.scene(1, number);
            assert!((4..=7).contains(&scene.objects.len()));
            for one in 0..scene.objects.len() {
                for other in 0..scene.objects.len() {
                    let predicate = scene.relation(one, other);
                    let [a, b] = [one, other].map(|index| scene.objects[index]);
                    assert!(predicate == NO_RELATION || grammar.is_legal(a, b, predicate));
                }
            }
        }
    }
}
