//! What jobs of scene enrichment are made of: arguments, results and files of their kernels.

use evoring_protocol::Digest;
use evoring_protocol::work::KernelName;
use serde::{Deserialize, Serialize};

/// Trains a graph network that proposes missing objects (gang): [`TrainCall`], [`TrainResult`].
pub const TRAIN: KernelName = KernelName::new("enrich.gce/1");
/// Proposes objects for a scene (gang of one): [`ProposeCall`], [`ProposeResult`].
pub const PROPOSE: KernelName = KernelName::new("enrich.propose/1");

/// Where scenes come from.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Scenes {
    /// Rooms by a grammar with known probabilities: 3,000 scenes to train on, 1,000 to test.
    Rooms {
        /// Another seed draws other scenes.
        seed: u64,
    },
    /// A file in the format of Visual Genome's `relationships.json`; every fifth scene is for testing.
    File(String),
}

/// Words of scenes. Predicates come in pairs: 2k and 2k + 1 say the same from either side.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Vocabulary {
    /// Names of objects.
    pub classes: Vec<String>,
    /// Names of relations.
    pub predicates: Vec<String>,
}

/// Argument of [`TRAIN`].
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct TrainCall {
    /// Scenes.
    pub scenes: Scenes,
    /// Classes and predicates that a file's scenes keep, the most frequent ones.
    pub vocabulary_sizes: [u32; 2],
    /// Passes over the scenes; each removes other objects.
    pub epochs: u32,
    /// Scenes of a step.
    pub batch_size: u32,
    /// Peak learning rate of Adam.
    pub learning_rate: f64,
    /// Seed of weights, order and removed objects.
    pub seed: u64,
    /// Parts of one step, a power of two; fixes the arithmetic.
    pub shards: u32,
    /// Steps between checkpoints.
    pub checkpoint_steps: u32,
}

/// Result of [`TRAIN`].
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct TrainResult {
    /// `model.safetensors`.
    pub weights: Digest,
    /// `model.json`: a [`ModelFile`].
    pub model: Digest,
    /// `scores.json`: [`Scores`].
    pub scores: Digest,
    /// Share of removed objects that the network finds with three proposals.
    pub recall: f64,
    /// The same by counting which classes come together.
    pub cooccurrence_recall: f64,
    /// The same by the exact posterior, where there is a grammar.
    pub recall_upper_bound: Option<f64>,
    /// Share of the proposed relations that the grammar allows.
    pub valid_relations: Option<f64>,
    /// Share of test scenes whose room is recognised from a picture, where there is a grammar.
    pub rooms: Option<Rooms>,
}

/// How often the room is recognised.
#[derive(Debug, Clone, Copy, PartialEq, Serialize, Deserialize)]
pub struct Rooms {
    /// From the given objects.
    pub given: f64,
    /// From these and as many proposed ones as were removed.
    pub enriched: f64,
}

/// `model.json`: what the weights belong to.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ModelFile {
    /// `enrich.gce/1`.
    pub format: String,
    /// Words, whose numbers are those of the tensors' rows and columns.
    pub vocabulary: Vocabulary,
}

/// `scores.json`: how well missing objects are found in test scenes.
#[derive(Debug, Clone, PartialEq, Default, Serialize, Deserialize)]
pub struct Scores {
    /// Each way to find them.
    pub methods: Vec<Found>,
    /// Share of the proposed relations that the grammar allows, where there is one.
    pub valid_relations: Option<f64>,
    /// Some scenes, to judge by eye.
    pub examples: Vec<Example>,
}

/// How well one way finds what was removed.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Found {
    /// The way.
    pub name: String,
    /// Share of the removed objects among its first three proposals, mean over scenes; `None` where nothing is
    /// proposed.
    pub recall: Option<f64>,
    /// Share of scenes whose room is recognised from a picture with its proposals, where there is a grammar.
    pub room_accuracy: Option<f64>,
}

/// A test scene.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Example {
    /// What was left, and as many proposals as objects were removed.
    pub scene: Enriched,
    /// Objects that were removed.
    pub removed: Vec<String>,
}

/// A scene with what was proposed for it.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Enriched {
    /// Objects that were given.
    pub given: Vec<String>,
    /// Objects that were proposed, the likeliest first.
    pub proposed: Vec<String>,
    /// An object, what it is to another, and that one; given objects are numbered before proposed ones.
    pub relations: Vec<(u32, String, u32)>,
}

/// Argument of [`PROPOSE`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ProposeCall {
    /// Folder with the results of a training.
    pub model: String,
    /// `bed, lamp on table`: objects, and relations between them.
    pub scene: String,
    /// Objects to propose.
    pub top_k: u32,
}

/// Result of [`PROPOSE`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ProposeResult {
    /// `proposals.json`: a list of [`Proposal`].
    pub proposals: Digest,
    /// `scene.json`: an [`Enriched`] scene.
    pub scene: Digest,
}

/// An object that a scene may lack.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Proposal {
    /// Its class.
    pub object: String,
    /// Probability that it is one of the missing ones.
    pub probability: f64,
    /// Its likeliest relations to given objects.
    pub relations: Vec<String>,
    /// The given object without which it would be least likely, and by how much.
    pub evidence: Option<(String, f64)>,
}
