//! Measures how well the graph network and baselines predict objects removed from scene graphs.

use super::grammar::Grammar;
use super::network::Network;
use super::proposals::{class_probabilities, enrich, top_classes};
use super::rooms::RoomClassifier;
use super::scenes::{MaskedScene, Scene, SceneSet};
use crate::nn::weights::float_values;
use evoring_jobs::kinds::enrich::{Example, MethodScores, Scores};
use evoring_jobs::random::{Purpose, Stream};
use evoring_runtime::KernelError;
use evoring_runtime::process_group::{ProcessGroup, by_shard, values_by_shard};
use std::ops::Range;
use tch::Kind;

/// Label of the trained graph network in the evaluation report.
pub const NETWORK_METHOD: &str = "graph network";
/// Report label of the baseline that predicts missing objects from co-occurrence counts.
pub const COOCCURRENCE_METHOD: &str = "co-occurrence";
/// Report label of the Bayes-optimal predictor for synthetic scenes.
pub const POSTERIOR_METHOD: &str = "exact posterior (upper bound)";
/// Report label of the control that classifies rooms without any proposed objects added.
pub const MASKED_CONTROL: &str = "none (input objects only)";
const COMPLETE_CONTROL: &str = "none (complete scene)";
/// The `k` of recall@k.
const RECALL_K: usize = 3;
/// Number of scenes per forward pass.
const BATCH_SIZE: usize = 64;
/// Number of example scenes included in the report.
const NUM_EXAMPLES: usize = 6;

/// Returns recall@k: the fraction of removed objects among the top-scoring classes, averaged over
/// scenes.
fn recall(puzzles: &[MaskedScene], scores: &[Vec<f64>]) -> f64 {
    let share = |(puzzle, scores): (&MaskedScene, &Vec<f64>)| {
        let best = top_classes(scores, &puzzle.given, RECALL_K);
        let found = puzzle
            .removed
            .iter()
            .filter(|class| best.contains(&(**class as usize)));
        found.count() as f64 / puzzle.removed.len().max(1) as f64
    };
    let sum: f64 = puzzles.iter().zip(scores).map(share).sum();
    sum / puzzles.len().max(1) as f64
}

/// Counts of how often object classes occur in scenes, alone and in pairs, for the baselines.
struct CooccurrenceStats {
    /// Log frequency of each class among the training scenes.
    log_frequency: Vec<f64>,
    /// Pointwise mutual information of each pair of object classes.
    pmi: Vec<Vec<f64>>,
}

impl CooccurrenceStats {
    fn new(scenes: &[Scene], classes: usize) -> Self {
        let (mut alone, mut together) = (vec![1.0; classes], vec![vec![0.5; classes]; classes]);
        for scene in scenes {
            for one in &scene.objects {
                alone[*one as usize] += 1.0;
                scene
                    .objects
                    .iter()
                    .for_each(|other| together[*one as usize][*other as usize] += 1.0);
            }
        }
        let all = scenes.len() as f64 + 2.0;
        let alone: Vec<f64> = alone.iter().map(|count| libm::log(count / all)).collect();
        for (row, one) in together.iter_mut().zip(&alone) {
            for (count, other) in row.iter_mut().zip(&alone) {
                *count = libm::log(*count / all) - one - other;
            }
        }
        Self {
            log_frequency: alone,
            pmi: together,
        }
    }

    fn score(&self, given: &Scene) -> Vec<f64> {
        let speaks = |class: usize| -> f64 {
            let others = given
                .objects
                .iter()
                .map(|other| self.pmi[class][*other as usize]);
            self.log_frequency[class] + others.sum::<f64>()
        };
        (0..self.log_frequency.len()).map(speaks).collect()
    }
}

/// Scores the network and baselines on predicting the objects removed from test scenes.
///
/// # Errors
/// Returns an error if a rank is lost.
pub fn evaluate(
    network: &Network,
    set: &SceneSet,
    grammar: Option<&Grammar>,
    seed: u64,
    gang: &mut dyn ProcessGroup,
) -> Result<Scores, KernelError> {
    let scenes = set.test.iter().zip(0..);
    let puzzle = |(scene, number)| {
        MaskedScene::new(scene, &mut Stream::new(seed, Purpose::Removal, 0, number))
    };
    let puzzles: Vec<MaskedScene> = scenes.map(puzzle).collect();
    let classes = set.vocabulary.classes.len();
    let compute = |own: Range<usize>| {
        let (first, own) = (own.start, &puzzles[own]);
        Ok(predict_scenes(network, own, first, grammar, seed))
    };
    let methods = by_shard(puzzles.len(), gang, compute)?;
    let rows: Vec<&[f32]> = methods.chunks_exact(classes + 2).collect();

    let counts = CooccurrenceStats::new(&set.train, classes);
    let of_all = |score: &dyn Fn(&MaskedScene) -> Vec<f64>| puzzles.iter().map(score).collect();
    let own = rows.iter().map(|row| row[..classes].iter());
    let own = own.map(|row| row.map(|chance| f64::from(*chance)).collect());
    let mut ways: Vec<(&str, Vec<Vec<f64>>)> = vec![
        ("frequency", of_all(&|_| counts.log_frequency.clone())),
        (
            COOCCURRENCE_METHOD,
            of_all(&|puzzle| counts.score(&puzzle.given)),
        ),
        (NETWORK_METHOD, own.collect()),
    ];
    if let Some(grammar) = grammar {
        let exact = |puzzle: &MaskedScene| grammar.posterior(&puzzle.given, puzzle.removed.len());
        ways.push((POSTERIOR_METHOD, of_all(&exact)));
    }
    let mut methods: Vec<MethodScores> = ways
        .iter()
        .map(|(name, scores)| MethodScores {
            name: (*name).to_owned(),
            recall: Some(recall(&puzzles, scores)),
            room_accuracy: None,
        })
        .collect();
    if let Some(rooms) = &set.rooms {
        let recognised = room_accuracies(set, rooms, &puzzles, &ways, seed, gang)?;
        for (methods, share) in methods.iter_mut().zip(&recognised) {
            methods.room_accuracy = Some(*share);
        }
        let more = [MASKED_CONTROL, COMPLETE_CONTROL]
            .into_iter()
            .zip(&recognised[ways.len()..]);
        methods.extend(more.map(|(name, share)| MethodScores {
            name: name.to_owned(),
            recall: None,
            room_accuracy: Some(*share),
        }));
    }
    let sum = |place: usize| {
        rows.iter()
            .map(|row| f64::from(row[classes + place]))
            .sum::<f64>()
    };
    let example = |(puzzle, scores): (&MaskedScene, &Vec<f64>)| {
        let proposed = top_classes(scores, &puzzle.given, puzzle.removed.len());
        let name = |class: &u32| set.vocabulary.classes[*class as usize].clone();
        Example {
            scene: enrich(network, &set.vocabulary, &puzzle.given, &proposed),
            removed: puzzle.removed.iter().map(name).collect(),
        }
    };
    let own = puzzles.iter().zip(&ways[2].1);
    Ok(Scores {
        methods,
        valid_relations: grammar.map(|_| sum(0) / sum(1).max(1.0)),
        examples: own.take(NUM_EXAMPLES).map(example).collect(),
    })
}

/// Returns room-type classification accuracy on scenes completed by each method, then on scenes
/// with objects missing and on the originals. One rank trains the room classifier.
fn room_accuracies(
    set: &SceneSet,
    rooms: &[Vec<u64>; 2],
    puzzles: &[MaskedScene],
    ways: &[(&str, Vec<Vec<f64>>)],
    seed: u64,
    gang: &mut dyn ProcessGroup,
) -> Result<Vec<f64>, KernelError> {
    let enriched = |(puzzle, scores): (&MaskedScene, &Vec<f64>)| {
        let proposed = top_classes(scores, &puzzle.given, puzzle.removed.len());
        let proposed = proposed.iter().map(|class| *class as u32);
        puzzle
            .given
            .objects
            .iter()
            .copied()
            .chain(proposed)
            .collect::<Vec<u32>>()
    };
    let shown = |scores: &Vec<Vec<f64>>| puzzles.iter().zip(scores).map(enriched).collect();
    let mut pictures: Vec<Vec<Vec<u32>>> = ways.iter().map(|(_, scores)| shown(scores)).collect();
    pictures.push(
        puzzles
            .iter()
            .map(|puzzle| puzzle.given.objects.clone())
            .collect(),
    );
    pictures.push(set.test.iter().map(|scene| scene.objects.clone()).collect());
    values_by_shard(1, gang, |own| {
        if own.is_empty() {
            return Ok(Vec::new());
        }
        let sizes = [set.vocabulary.classes.len(), Grammar::ROOMS];
        let recogniser = RoomClassifier::new(&set.train, &rooms[0], sizes, seed)?;
        let share = |scenes: &Vec<Vec<u32>>| recogniser.accuracy(scenes, &rooms[1], seed);
        pictures.iter().map(share).collect()
    })
}

/// Returns, per scene, the class probabilities and the counts of valid and total sampled relations.
/// `first` is the first scene's index.
fn predict_scenes(
    network: &Network,
    puzzles: &[MaskedScene],
    first: usize,
    grammar: Option<&Grammar>,
    seed: u64,
) -> Vec<f32> {
    let mut all = Vec::new();
    for (part, puzzles) in puzzles.chunks(BATCH_SIZE).enumerate() {
        let asked = tch::no_grad(|| network.predict_classes(puzzles));
        let probabilities = float_values(&asked.scores.softmax(-1, Kind::Float));
        let classes = asked.scores.size()[1] as usize;
        let chances = class_probabilities(&probabilities, classes, puzzles);
        let stream = |number: usize| {
            let scene = first + part * BATCH_SIZE + number;
            Stream::new(seed, Purpose::Removal, 1, scene as u64)
        };
        let mut streams: Vec<Stream> = (0..puzzles.len()).map(stream).collect();
        let mut rows = probabilities.chunks_exact(classes);
        let mut sampled = Vec::new();
        for (puzzle, stream) in puzzles.iter().zip(&mut streams) {
            let rows = rows.by_ref().take(puzzle.removed.len());
            sampled.extend(rows.map(|row| sample(row, stream)));
        }
        let relations = tch::no_grad(|| asked.predict_relations(&sampled).softmax(-1, Kind::Float));
        let width = relations.size()[1] as usize;
        let relations = float_values(&relations);
        let (mut relations, mut sampled) = (relations.chunks_exact(width), sampled.into_iter());
        for ((puzzle, chances), stream) in puzzles.iter().zip(chances).zip(&mut streams) {
            let (mut legal, mut told) = (0f32, 0f32);
            for class in sampled.by_ref().take(puzzle.removed.len()) {
                for (other, row) in puzzle.given.objects.iter().zip(relations.by_ref()) {
                    let predicate = sample(row, stream);
                    if predicate as usize + 1 < width {
                        told += 1.0;
                        let is_legal = grammar
                            .is_some_and(|grammar| grammar.is_legal(class, *other, predicate));
                        legal += f32::from(u8::from(is_legal));
                    }
                }
            }
            all.extend(chances.iter().map(|chance| *chance as f32));
            all.extend([legal, told]);
        }
    }
    all
}

/// Samples an index from a categorical distribution.
fn sample(row: &[f32], stream: &mut Stream) -> u32 {
    let mut rest = stream.uniform();
    let place = row.iter().position(|chance| {
        rest -= f64::from(*chance);
        rest < 0.0
    });
    place.unwrap_or(row.len() - 1) as u32
}
