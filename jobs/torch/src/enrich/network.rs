//! Message-passing network over input objects and query nodes. Each query predicts a missing
//! object's class and, given that class, its relation to each input object.
//!
//! Messages are `relu(A·receiver + B·relation + C·sender)`, averaged over all other nodes ("no
//! relation" is a relation), so node projections are computed per node, not per pair.

use super::scenes::MaskedScene;
use crate::nn::weights::{DEFAULT_INIT_GAIN, Weights, float_values};
use crate::nn::{Module, Pass, tensors};
use crate::training::{Forward, Model};
use evoring_jobs::kinds::enrich::Vocabulary;
use evoring_jobs::network::Tensor as Described;
use evoring_runtime::KernelError;
use tch::{Kind, Tensor};

/// Width of the scene graph network's node embeddings.
const WIDTH: u32 = 32;
const HIDDEN: u32 = 64;
const LAYERS: usize = 3;
/// Number of placeholder (query) nodes, each of which predicts one missing object.
const QUERIES: u32 = super::scenes::MAX_REMOVED as u32;
/// Logit penalty that keeps the network from proposing an object already in the scene.
const PRESENT_CLASS_PENALTY: f32 = -20.0;

/// Submodules of the network, which the forward pass runs individually.
struct Submodules {
    token: Vec<Module>,
    /// Modules of each message-passing layer: receiver, relation and sender projections, and the
    /// node update MLP.
    layers: Vec<[Vec<Module>; 4]>,
    classify: Vec<Module>,
    relate: Vec<Module>,
}

fn dense(name: &str, sizes: &[u32]) -> Vec<Module> {
    let mut modules = Vec::new();
    for (index, pair) in sizes.windows(2).enumerate() {
        if index > 0 {
            modules.push(Module::Relu);
        }
        modules.push(Module::Dense {
            name: format!("{name}.{}", 2 * index),
            inputs: pair[0],
            units: pair[1],
        });
    }
    modules
}

impl Submodules {
    fn new(classes: u32, predicates: u32) -> Self {
        let layer = |number: usize| {
            let name = |part: &str| format!("layers.{number}.{part}");
            [
                dense(&name("receiver"), &[WIDTH, WIDTH]),
                dense(&name("relation"), &[predicates + 2, WIDTH]),
                dense(&name("sender"), &[WIDTH, WIDTH]),
                dense(&name("node"), &[2 * WIDTH, HIDDEN, WIDTH]),
            ]
        };
        Self {
            token: dense("token", &[classes + QUERIES, WIDTH]),
            layers: (0..LAYERS).map(layer).collect(),
            classify: dense("classify", &[WIDTH, HIDDEN, classes]),
            relate: dense("relate", &[2 * WIDTH + classes, HIDDEN, predicates + 1]),
        }
    }

    /// Returns all modules in forward-pass order.
    fn all(&self) -> Vec<Module> {
        let layers = self.layers.iter().flatten();
        let parts = [&self.token].into_iter().chain(layers);
        parts
            .chain([&self.classify, &self.relate])
            .flatten()
            .cloned()
            .collect()
    }
}

/// The scene graph network and its parameters.
pub struct Network {
    parts: Submodules,
    /// Holder of the parameters only: its modules must be run individually, not in sequence.
    pub model: Model,
    classes: usize,
    predicates: usize,
}

/// A padded batch of scene graphs as tensors, with one query node per missing object.
struct GraphBatch {
    /// One-hot node tokens: `[scenes, nodes, tokens]`, `f32`.
    tokens: Tensor,
    /// One-hot relation of each node pair: `[scenes, nodes, nodes, relations]`, `f32`.
    relations: Tensor,
    /// Weight of each node-to-node message in the receiver's mean: `[scenes, nodes, nodes, 1]`,
    /// `f32`.
    aggregation_weights: Tensor,
    /// Row of each missing-object (query) node in the flattened `[scenes * nodes]` node list.
    queries: Vec<i64>,
    /// Additive logit mask, [`PRESENT_CLASS_PENALTY`] for classes already in the scene: `[queries, classes]`,
    /// `f32`.
    class_mask: Tensor,
    /// For each pair of a missing and a given object: query index, query node row, object node row.
    pairs: Vec<[i64; 3]>,
}

/// Class predictions for a scene's missing objects, with the state needed to predict their
/// relations.
pub struct QueryOutput<'a> {
    pass: Pass<'a>,
    predict_relations: &'a [Module],
    classes: usize,
    /// Class logits: `[queries, classes]`, `f32`.
    pub scores: Tensor,
    states: Tensor,
    pairs: Vec<[i64; 3]>,
}

impl Network {
    /// Returns the names and shapes of the network's parameters for a vocabulary of objects and
    /// relations.
    pub fn tensors(vocabulary: &Vocabulary) -> Vec<Described> {
        let [classes, predicates] = [&vocabulary.classes, &vocabulary.predicates].map(Vec::len);
        tensors(&Submodules::new(classes as u32, predicates as u32).all())
    }

    /// Creates a network from `weights`, or with random initialization.
    pub fn new(vocabulary: &Vocabulary, weights: Option<&Weights>, seed: u64) -> Self {
        let [classes, predicates] = [&vocabulary.classes, &vocabulary.predicates].map(Vec::len);
        let parts = Submodules::new(classes as u32, predicates as u32);
        let modules = parts.all();
        let first = Weights::initial_with_gain(tensors(&modules), seed, DEFAULT_INIT_GAIN);
        Self {
            model: Model::new(modules, weights.unwrap_or(&first)),
            parts,
            classes,
            predicates,
        }
    }

    /// Computes class logits for each object missing from the scenes; at least one must be missing.
    pub fn predict_classes(&self, puzzles: &[MaskedScene]) -> QueryOutput<'_> {
        let graphs = self.graphs(puzzles);
        let mut pass = self.model.pass();
        let mut nodes = pass.run(&self.parts.token, &graphs.tokens);
        for [receiver, relation, sender, node] in &self.parts.layers {
            let heard = pass.run(receiver, &nodes).unsqueeze(2)
                + pass.run(relation, &graphs.relations)
                + pass.run(sender, &nodes).unsqueeze(1);
            let message = (heard.relu() * &graphs.aggregation_weights).sum_dim_intlist(
                &[2i64][..],
                false,
                Kind::Float,
            );
            nodes = &nodes + pass.run(node, &Tensor::cat(&[&nodes, &message], -1));
        }
        let states = nodes.reshape([-1, i64::from(WIDTH)]);
        let queries = states.index_select(0, &Tensor::from_slice(&graphs.queries));
        let scores = pass.run(&self.parts.classify, &queries) + graphs.class_mask;
        QueryOutput {
            pass,
            predict_relations: &self.parts.relate,
            classes: self.classes,
            scores,
            states,
            pairs: graphs.pairs,
        }
    }

    fn graphs(&self, puzzles: &[MaskedScene]) -> GraphBatch {
        let nodes_of = |puzzle: &MaskedScene| puzzle.given.objects.len() + puzzle.removed.len();
        let nodes = puzzles.iter().map(nodes_of).max().unwrap_or_default();
        let (tokens_each, relations_each) = (self.classes + QUERIES as usize, self.predicates + 2);
        let mut tokens = vec![0f32; puzzles.len() * nodes * tokens_each];
        let mut relations = vec![0f32; puzzles.len() * nodes * nodes * relations_each];
        let mut shares = vec![0f32; puzzles.len() * nodes * nodes];
        let (mut queries, mut taken, mut pairs) = (Vec::new(), Vec::new(), Vec::new());
        for (number, puzzle) in puzzles.iter().enumerate() {
            let (given, first) = (&puzzle.given, number * nodes);
            let (count, own) = (given.objects.len(), nodes_of(puzzle));
            for node in 0..own {
                let token = match given.objects.get(node) {
                    Some(class) => *class as usize,
                    None => self.classes + node - count,
                };
                tokens[(first + node) * tokens_each + token] = 1.0;
                for other in (0..own).filter(|other| *other != node) {
                    let pair = (first + node) * nodes + other;
                    let relation = match node.max(other) < count {
                        true => given.relation(node, other) as usize,
                        false => self.predicates + 1,
                    };
                    relations[pair * relations_each + relation] = 1.0;
                    shares[pair] = 1.0 / (own - 1) as f32;
                }
            }
            for node in count..own {
                let (query, row) = (queries.len() as i64, (first + node) as i64);
                queries.push(row);
                let mut masked = vec![0f32; self.classes];
                given
                    .objects
                    .iter()
                    .for_each(|class| masked[*class as usize] = PRESENT_CLASS_PENALTY);
                taken.extend(masked);
                pairs.extend((0..count).map(|other| [query, row, (first + other) as i64]));
            }
        }
        let size = |sizes: &[usize]| sizes.iter().map(|size| *size as i64).collect::<Vec<i64>>();
        let shaped = |values: &[f32], sizes: &[usize]| {
            Tensor::from_slice(values).view(size(sizes).as_slice())
        };
        GraphBatch {
            tokens: shaped(&tokens, &[puzzles.len(), nodes, tokens_each]),
            relations: shaped(&relations, &[puzzles.len(), nodes, nodes, relations_each]),
            aggregation_weights: shaped(&shares, &[puzzles.len(), nodes, nodes, 1]),
            class_mask: shaped(&taken, &[queries.len(), self.classes]),
            queries,
            pairs,
        }
    }
}

impl QueryOutput<'_> {
    /// Returns relation logits, given each missing object's class: `[pairs, predicates + 1]`,
    /// `f32`. Rows are ordered by missing, then given object; the last column is "no relation".
    pub fn predict_relations(mut self, classes: &[u32]) -> Tensor {
        let rows = |place: usize| {
            let rows: Vec<i64> = self.pairs.iter().map(|pair| pair[place]).collect();
            self.states.index_select(0, &Tensor::from_slice(&rows))
        };
        let mut told = vec![0f32; self.pairs.len() * self.classes];
        for (pair, row) in self.pairs.iter().zip(told.chunks_exact_mut(self.classes)) {
            row[classes[pair[0] as usize] as usize] = 1.0;
        }
        let told = Tensor::from_slice(&told).view([-1, self.classes as i64]);
        let pairs = Tensor::cat(&[rows(1), rows(2), told], -1);
        self.pass.run(self.predict_relations, &pairs)
    }
}

/// Returns a shard's loss, whose `output` is an `f32` scalar. The class and relation terms are
/// divided by `queries` and `pairs`, their counts in the global batch.
///
/// # Errors
/// Returns an error if a libtorch operation fails.
pub fn loss(
    network: &Network,
    puzzles: &[MaskedScene],
    queries: usize,
    pairs: usize,
) -> Result<Forward, KernelError> {
    let asked = network.predict_classes(puzzles);
    let logs = asked.scores.log_softmax(-1, Kind::Float);
    let known = float_values(&logs.detach());
    let (mut classes, mut relations, mut first) = (Vec::new(), Vec::new(), 0);
    for puzzle in puzzles {
        let rows = known[first * network.classes..].chunks_exact(network.classes);
        let rows: Vec<&[f32]> = rows.take(puzzle.removed.len()).collect();
        let given = puzzle.given.objects.len();
        for object in best_assignment(&rows, &puzzle.removed) {
            classes.push(puzzle.removed[object]);
            let own = &puzzle.relations[object * given..][..given];
            relations.extend(own.iter().map(|predicate| i64::from(*predicate)));
        }
        first += puzzle.removed.len();
    }
    let wanted: Vec<i64> = classes.iter().map(|class| i64::from(*class)).collect();
    let sum = |logs: &Tensor, wanted: &[i64]| {
        let wanted = Tensor::from_slice(wanted).unsqueeze(1);
        -logs.gather(1, &wanted, false).sum(Kind::Float)
    };
    let objects = sum(&logs, &wanted) / queries.max(1) as f64;
    let said = asked
        .predict_relations(&classes)
        .log_softmax(-1, Kind::Float);
    Ok(Forward {
        output: objects + sum(&said, &relations) / pairs.max(1) as f64,
        statistics: Vec::new(),
    })
}

/// Matches removed objects to the network's predictions (rows of `logs`) by maximum likelihood.
fn best_assignment(logs: &[&[f32]], removed: &[u32]) -> Vec<usize> {
    let orders: &[&[usize]] = match removed.len() {
        0 | 1 => &[&[0]],
        2 => &[&[0, 1], &[1, 0]],
        _ => &[
            &[0, 1, 2],
            &[0, 2, 1],
            &[1, 0, 2],
            &[1, 2, 0],
            &[2, 0, 1],
            &[2, 1, 0],
        ],
    };
    let value = |order: &&&[usize]| {
        let pairs = logs.iter().zip(order.iter());
        pairs
            .map(|(logs, object)| logs[removed[*object] as usize])
            .sum::<f32>()
    };
    let best = orders.iter().max_by(|a, b| value(a).total_cmp(&value(b)));
    best.map_or_else(Vec::new, |order| order[..removed.len()].to_vec())
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Predictions are matched to removed objects jointly, not greedily.
    #[test]
    fn queries_are_matched_together() {
        let logs: [&[f32]; 2] = [&[-1.0, -1.1], &[-0.1, -9.0]];
        assert_eq!(best_assignment(&logs, &[0, 1]), [1, 0]);
        assert_eq!(best_assignment(&logs[..1], &[1]), [0]);
    }
}
