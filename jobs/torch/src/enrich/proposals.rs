//! Decodes the scene graph network's outputs into objects and relations to add to a scene.

use super::network::Network;
use super::scenes::{MAX_REMOVED, MaskedScene, Scene};
use crate::nn::weights::float_values;
use evoring_jobs::kinds::enrich::{EnrichedScene, Vocabulary};
use tch::Kind;

/// Maximum number of relations reported per proposed object.
const MAX_RELATIONS: usize = 2;

/// Returns, per scene and class, the probability that at least one missing object has that class.
pub fn class_probabilities(
    probabilities: &[f32],
    classes: usize,
    puzzles: &[MaskedScene],
) -> Vec<Vec<f64>> {
    let mut rows = probabilities.chunks_exact(classes);
    let chance = |puzzle: &MaskedScene| {
        let mut none = vec![1.0; classes];
        for row in rows.by_ref().take(puzzle.removed.len()) {
            none.iter_mut()
                .zip(row)
                .for_each(|(none, chance)| *none *= 1.0 - f64::from(*chance));
        }
        none.iter().map(|none| 1.0 - none).collect()
    };
    puzzles.iter().map(chance).collect()
}

/// Returns the `count` highest-scoring classes that are not in the scene, best first.
pub fn top_classes(scores: &[f64], given: &Scene, count: usize) -> Vec<usize> {
    let is_new = |class: &usize| !given.objects.contains(&(*class as u32));
    let mut classes: Vec<usize> = (0..scores.len()).filter(is_new).collect();
    classes.sort_by(|a, b| scores[*b].total_cmp(&scores[*a]));
    classes.truncate(count);
    classes
}

/// Wraps a scene for inference, as if the maximum number of objects were missing from it.
pub fn with_queries(given: Scene) -> MaskedScene {
    MaskedScene {
        given,
        removed: vec![0; MAX_REMOVED],
        relations: Vec::new(),
    }
}

/// Returns the most likely relations between a new object of `class` and the input objects, as
/// `(predicate, object index)` pairs.
pub fn relations(network: &Network, given: &Scene, class: usize) -> Vec<(usize, usize)> {
    let question = [with_queries(given.clone())];
    let asked = network.predict_classes(&question);
    let classes = asked.scores.size()[1] as usize;
    // Use the query most likely to have this class.
    let chances = float_values(&asked.scores.softmax(-1, Kind::Float));
    let chances = chances.iter().skip(class).step_by(classes);
    let query = chances.enumerate().max_by(|a, b| a.1.total_cmp(b.1));
    let first = query.map_or(0, |(query, _)| query * given.objects.len());
    let scores = asked
        .predict_relations(&[class as u32; MAX_REMOVED])
        .softmax(-1, Kind::Float);
    let width = scores.size()[1] as usize;
    let rows = float_values(&scores);
    let likeliest = |(object, row): (usize, &[f32])| {
        let chances = row[..width - 1].iter().enumerate();
        let (predicate, chance) = chances.max_by(|a, b| a.1.total_cmp(b.1))?;
        Some((*chance, (predicate, object)))
    };
    let rows = rows.chunks_exact(width).skip(first);
    let rows = rows.take(given.objects.len()).enumerate();
    let mut all: Vec<(f32, (usize, usize))> = rows.filter_map(likeliest).collect();
    all.sort_by(|a, b| b.0.total_cmp(&a.0));
    all.truncate(MAX_RELATIONS);
    all.into_iter().map(|(_, relation)| relation).collect()
}

/// Returns the scene extended by the proposed `classes` and their relations, with indices resolved
/// to names.
pub fn enrich(
    network: &Network,
    words: &Vocabulary,
    given: &Scene,
    classes: &[usize],
) -> EnrichedScene {
    let count = given.objects.len();
    let mut relations_told = Vec::new();
    for one in 0..count {
        for other in one + 1..count {
            relations_told.push((one, given.relation(one, other) as usize, other));
        }
    }
    for (number, class) in classes.iter().enumerate() {
        // Keep only the most likely relation; the runner-up often implies a different position for
        // the same object.
        let own = relations(network, given, *class).into_iter().take(1);
        relations_told.extend(own.map(|(predicate, object)| (count + number, predicate, object)));
    }
    let told = |(one, predicate, other): (usize, usize, usize)| {
        // Express each relation with the forward predicate of its inverse pair: "on" rather than
        // "carries".
        let name = words.predicates.get(predicate & !1)?.clone();
        let [one, other] = [one, other].map(|place| place as u32);
        Some(match predicate % 2 {
            0 => (one, name, other),
            _ => (other, name, one),
        })
    };
    let name = |class: usize| words.classes[class].clone();
    EnrichedScene {
        given: given
            .objects
            .iter()
            .map(|class| name(*class as usize))
            .collect(),
        proposed: classes.iter().map(|class| name(*class)).collect(),
        relations: relations_told.into_iter().filter_map(told).collect(),
    }
}
