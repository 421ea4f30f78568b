//! Arguments, results and artifacts of the scene enrichment kernels.

use evoring_protocol::Digest;
use evoring_protocol::work::KernelName;
use serde::{Deserialize, Serialize};

/// Trains a graph network that proposes missing objects (gang): [`TrainCall`], [`TrainResult`].
pub const TRAIN: KernelName = KernelName::new("enrich.gce/1");
/// Proposes objects for a scene (gang of one): [`ProposeCall`], [`ProposeResult`].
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
    /// A file in the format of Visual Genome's `relationships.json`; every fifth scene is for testing.
    File(String),
}

/// Scene graph vocabulary. Predicates 2k and 2k + 1 are inverses.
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
    /// Source of scene graphs.
    pub scenes: Scenes,
    /// Numbers of most frequent classes and predicates to keep from a file.
    pub vocabulary_sizes: [u32; 2],
    /// Training epochs. Each masks different objects.
    pub epochs: u32,
    /// Scenes per step.
    pub batch_size: u32,
    /// Peak learning rate of Adam.
    pub learning_rate: f64,
    /// Seed of weights, order and removed objects.
    pub seed: u64,
    /// Micro-batches per step, a power of two. Fixes the reduction order.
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
    /// Recall@3 of the removed objects.
    pub recall: f64,
    /// Recall@3 of the co-occurrence baseline.
    pub cooccurrence_recall: f64,
    /// Recall@3 of the exact posterior; synthetic data only.
    pub recall_upper_bound: Option<f64>,
    /// Share of the proposed relations that the grammar allows.
    pub valid_relations: Option<f64>,
    /// Room classification accuracy on rendered test scenes; synthetic data only.
    pub rooms: Option<RoomAccuracy>,
}

/// Room classification accuracy before and after enrichment.
#[derive(Debug, Clone, Copy, PartialEq, Serialize, Deserialize)]
pub struct RoomAccuracy {
    /// Accuracy with the input objects only.
    pub given: f64,
    /// Accuracy with one proposal added per removed object.
    pub enriched: f64,
}

/// Contents of `model.json`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ModelFile {
    /// `enrich.gce/1`.
    pub format: String,
    /// Vocabulary, in tensor index order.
    pub vocabulary: Vocabulary,
}

/// Test results in `scores.json`.
#[derive(Debug, Clone, PartialEq, Default, Serialize, Deserialize)]
pub struct Scores {
    /// Scores of each method.
    pub methods: Vec<MethodScores>,
    /// Share of the proposed relations that the grammar allows, where there is one.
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

/// A test scene.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Example {
    /// The masked scene, with one proposal per removed object.
    pub scene: EnrichedScene,
    /// Objects that were removed.
    pub removed: Vec<String>,
}

/// A scene with what was proposed for it.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct EnrichedScene {
    /// Input objects.
    pub given: Vec<String>,
    /// Objects that were proposed, the likeliest first.
    pub proposed: Vec<String>,
    /// `(subject, predicate, object)` triples. Input objects are indexed before proposed ones.
    pub relations: Vec<(u32, String, u32)>,
}

/// Argument of [`PROPOSE`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ProposeCall {
    /// Results directory of a training job.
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
    /// `scene.json`: an [`EnrichedScene`] scene.
    pub scene: Digest,
}

/// An object that a scene may lack.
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
