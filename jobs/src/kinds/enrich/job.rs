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

/// Argument of [`TRAIN`].
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct TrainCall {
    /// Source of scene graphs.
    pub scenes: Scenes,
    /// Numbers of most frequent classes and predicates to keep from a file.
    pub vocabulary_sizes: [u32; 2],
    /// Number of training epochs. Each epoch masks different objects.
    pub epochs: u32,
    /// Number of scenes per step.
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

/// Result of [`TRAIN`].
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct TrainResult {
    /// Blob of `model.safetensors`, the trained weights.
    pub weights: Digest,
    /// Blob of `model.json`, which holds a [`ModelFile`].
    pub model: Digest,
    /// Blob of `scores.json`, which holds [`Scores`].
    pub scores: Digest,
    /// Recall@3 of the removed objects.
    pub recall: f64,
    /// Recall@3 of the co-occurrence baseline.
    pub cooccurrence_recall: f64,
    /// Recall@3 of the exact posterior; synthetic data only.
    pub recall_upper_bound: Option<f64>,
    /// Fraction of the proposed relations that are valid under the scene grammar; synthetic data
    /// only.
    pub valid_relations: Option<f64>,
    /// Room classification accuracy on rendered test scenes; synthetic data only.
    pub rooms: Option<RoomAccuracy>,
}

/// Room classification accuracy before and after enrichment.
#[derive(Debug, Clone, Copy, PartialEq, Serialize, Deserialize)]
pub struct RoomAccuracy {
    /// Accuracy with the input objects only.
    pub input_only: f64,
    /// Accuracy with one proposal added per removed object.
    pub enriched: f64,
}

/// Contents of `model.json`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ModelFile {
    /// File format identifier, `enrich.gce/1`.
    pub format: String,
    /// Vocabulary, in tensor index order.
    pub vocabulary: Vocabulary,
}

/// Test results in `scores.json`.
#[derive(Debug, Clone, PartialEq, Default, Serialize, Deserialize)]
pub struct Scores {
    /// Scores of each method.
    pub methods: Vec<MethodScores>,
    /// Fraction of the proposed relations that are valid under the scene grammar; synthetic data
    /// only.
    pub valid_relations: Option<f64>,
    /// Sample scenes for qualitative inspection.
    pub examples: Vec<Example>,
}

/// Test scores of one proposal method.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct MethodScores {
    /// Method name.
    pub name: String,
    /// Recall@3 averaged over scenes; `None` if the method proposes nothing.
    pub recall: Option<f64>,
    /// Room classification accuracy with the method's proposals; synthetic data only.
    pub room_accuracy: Option<f64>,
}

/// An example test scene shown in the report.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Example {
    /// The masked scene, with one proposal per removed object.
    pub scene: EnrichedScene,
    /// Objects that were masked out of the scene.
    pub removed: Vec<String>,
}

/// A scene together with the objects proposed for it.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct EnrichedScene {
    /// Input objects.
    pub given: Vec<String>,
    /// Proposed objects, most likely first.
    pub proposed: Vec<String>,
    /// `(subject, predicate, object)` triples. Input objects are indexed before proposed ones.
    pub relations: Vec<(u32, String, u32)>,
}

/// Argument of [`PROPOSE`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ProposeCall {
    /// Results directory of a training job.
    pub model: String,
    /// Scene description listing objects and their relations, such as `bed, lamp on table`.
    pub scene: String,
    /// Number of objects to propose.
    pub top_k: u32,
}

/// Result of [`PROPOSE`].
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
    /// Probability that the object is among the missing ones.
    pub probability: f64,
    /// Most likely relations to the input objects.
    pub relations: Vec<String>,
    /// Input object that raises the probability most, and the increase.
    pub evidence: Option<(String, f64)>,
}
