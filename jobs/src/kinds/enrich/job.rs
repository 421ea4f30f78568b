//! Arguments, results and artifacts of the scene enrichment kernels.

use evoring_protocol::Digest;
use evoring_protocol::work::KernelName;
use serde::{Deserialize, Serialize};

/// Gang kernel that trains a graph network to propose missing objects: [`TrainCall`],
/// [`TrainResult`].
pub const TRAIN: KernelName = KernelName::new("enrich.gce/1");
/// Single-rank gang kernel that proposes objects for a scene: [`ProposeCall`], [`ProposeResult`].
pub const PROPOSE: KernelName = KernelName::new("enrich.propose/1");

/// Source of scene graphs.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Scenes {
    /// Synthetic rooms from a known probabilistic grammar: 3,000 training and 1,000 test scenes.
    Rooms {
        /// Seed of the scene generator.
        seed: u64,
    },
    /// A file in the format of Visual Genome's `relationships.json`. Every fifth scene goes to the
    /// test set.
    File(String),
}

/// Scene graph vocabulary. Predicates 2k and 2k + 1 are inverses.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Vocabulary {
    /// Object class names.
    pub classes: Vec<String>,
    /// Relation (predicate) names.
    pub predicates: Vec<String>,
}

/// Dataset and hyperparameters for training the scene enrichment network with [`TRAIN`].
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct TrainCall {
    /// Source of scene graphs.
    pub scenes: Scenes,
    /// Numbers of most frequent object classes and predicates to keep from a scene graph file.
    pub vocabulary_sizes: [u32; 2],
    /// Number of training epochs. Each epoch masks different objects of the scene graphs.
    pub epochs: u32,
    /// Number of scene graphs per training step.
    pub batch_size: u32,
    /// Peak learning rate of Adam.
    pub learning_rate: f64,
    /// Seed for weight initialization, data order and object masking.
    pub seed: u64,
    /// Micro-batches per step, a power of two. Fixes the reduction order.
    pub shards: u32,
    /// Number of steps between checkpoints.
    pub checkpoint_steps: u32,
}

/// Trained scene enrichment model and its test scores, returned by [`TRAIN`].
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct TrainResult {
    /// Blob of `model.safetensors`, the trained weights.
    pub weights: Digest,
    /// Blob of `model.json`, which holds a [`ModelFile`].
    pub model: Digest,
    /// Blob of `scores.json`, which holds [`Scores`].
    pub scores: Digest,
    /// Fraction of the objects removed from test scenes that are among the top 3 proposals.
    pub recall: f64,
    /// Recall@3 of a baseline that proposes missing objects by co-occurrence.
    pub cooccurrence_recall: f64,
    /// Upper bound on recall@3, from the synthetic scene generator's exact posterior.
    pub recall_upper_bound: Option<f64>,
    /// Fraction of the proposed relations that are valid under the scene grammar; synthetic data
    /// only.
    pub valid_relations: Option<f64>,
    /// Room classification accuracy on rendered test scenes; synthetic data only.
    pub rooms: Option<RoomAccuracy>,
}

/// Accuracy of classifying a scene's room type before and after adding proposed objects.
#[derive(Debug, Clone, Copy, PartialEq, Serialize, Deserialize)]
pub struct RoomAccuracy {
    /// Room type accuracy on scenes with objects removed and none proposed.
    pub input_only: f64,
    /// Room type accuracy after adding one proposed object per removed object.
    pub enriched: f64,
}

/// Contents of a scene enrichment model's `model.json`: its format and vocabulary.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ModelFile {
    /// File format identifier, `enrich.gce/1`.
    pub format: String,
    /// Object class and predicate names, in the order that the model's tensors index them.
    pub vocabulary: Vocabulary,
}

/// Test results of a scene enrichment model, stored in `scores.json`.
#[derive(Debug, Clone, PartialEq, Default, Serialize, Deserialize)]
pub struct Scores {
    /// Test scores of each method for proposing a scene's missing objects.
    pub methods: Vec<MethodScores>,
    /// Fraction of the proposed relations that are valid under the scene grammar; synthetic data
    /// only.
    pub valid_relations: Option<f64>,
    /// Sample scenes for qualitative inspection.
    pub examples: Vec<Example>,
}

/// Test scores of one method for proposing a scene's missing objects.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct MethodScores {
    /// Display name of the object proposal method.
    pub name: String,
    /// Mean recall@3 of the objects removed from a scene; `None` if the method proposes nothing.
    pub recall: Option<f64>,
    /// Room classification accuracy with the method's proposals; synthetic data only.
    pub room_accuracy: Option<f64>,
}

/// An example test scene shown in the report.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Example {
    /// Test scene with some objects removed and one object proposed for each.
    pub scene: EnrichedScene,
    /// Objects that were masked out of the scene.
    pub removed: Vec<String>,
}

/// A scene together with the objects proposed for it.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct EnrichedScene {
    /// Names of the objects in the scene before any are proposed.
    pub given: Vec<String>,
    /// Names of the objects that the model proposes adding to the scene, most likely first.
    pub proposed: Vec<String>,
    /// `(subject, predicate, object)` triples. Input objects are indexed before proposed ones.
    pub relations: Vec<(u32, String, u32)>,
}

/// Model and scene for which the [`PROPOSE`] kernel predicts missing objects.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ProposeCall {
    /// Results directory of the `enrich.gce` job whose model is used.
    pub model: String,
    /// Scene description listing objects and their relations, such as `bed, lamp on table`.
    pub scene: String,
    /// Number of missing objects to propose for the scene.
    pub top_k: u32,
}

/// Files with the missing objects that the [`PROPOSE`] kernel predicted for a scene.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ProposeResult {
    /// Blob of `proposals.json`, which holds a list of [`Proposal`].
    pub proposals: Digest,
    /// Blob of `scene.json`, which holds an [`EnrichedScene`].
    pub scene: Digest,
}

/// An object predicted to be missing from a scene.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Proposal {
    /// Object class name.
    pub object: String,
    /// Probability that the proposed object is missing from the scene.
    pub probability: f64,
    /// Most likely relations between the proposed object and those already in the scene.
    pub relations: Vec<String>,
    /// Existing scene object that most raises this proposal's probability, and the increase.
    pub evidence: Option<(String, f64)>,
}
