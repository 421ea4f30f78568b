//! Arguments, results and artifacts of the graph distillation kernel.

use evoring_protocol::Digest;
use evoring_protocol::work::KernelName;
use serde::{Deserialize, Serialize};

/// Map kernel that trains a teacher and its students for one seed: [`DistillCall`],
/// [`DistillItem`], [`DistillResult`].
pub const DISTILL: KernelName = KernelName::new("graph.distill/1");

/// Training method of a model in the GNN distillation comparison.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Method {
    /// Teacher network, trained on all training labels.
    Teacher,
    /// Baseline student, trained on its share of the labels without distillation.
    Labels,
    /// Logit distillation (Hinton et al. 2015).
    Logits,
    /// FitNet: matches the teacher's last hidden features through a learned linear layer (Romero et
    /// al. 2015).
    FitNet,
    /// Attention transfer: matches per-node feature magnitudes (Zagoruyko and Komodakis 2017).
    Attention,
    /// Local structure preserving: matches each node's neighbor similarities (Yang et al. 2020).
    Lsp,
    /// Local structure preserving (LSP) distillation combined with logit distillation.
    LspAndLogits,
    /// Ablation of local structure distillation: the teacher's similarities are shuffled.
    Shuffled,
}

/// All GNN distillation methods and baselines with their display names, in report order.
pub const METHODS: [(Method, &str); 8] = [
    (Method::Teacher, "teacher"),
    (Method::Labels, "labels only"),
    (Method::Logits, "logit distillation"),
    (Method::FitNet, "FitNet"),
    (Method::Attention, "attention transfer"),
    (Method::Lsp, "LSP"),
    (Method::LspAndLogits, "LSP and logits"),
    (Method::Shuffled, "LSP, shuffled teacher"),
];

/// Source of graphs or point clouds.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Source {
    /// Stochastic block model graphs with five communities: 8 for training and 8 for testing,
    /// generated per seed.
    Sbm,
    /// Synthetic point clouds of eight solids: 160 for training and 400 for testing, generated per
    /// seed.
    Solids,
    /// NumPy archive with `edges`, `labels` and optional `features`.
    Npz(String),
    /// Edges, labels and features in separate files.
    Tables {
        /// Path of the edge list: a text file with two node indices per line, or an `.npy` file.
        edges: String,
        /// Path of an `.npy` file with node labels: `[nodes]` class indices, or `[nodes, labels]`
        /// multi-hot.
        labels: String,
        /// Path of an `.npy` file of shape `[nodes, features]`. If `None`, features are derived
        /// from the edges.
        features: Option<String>,
    },
    /// Point clouds and their labels in separate files.
    Points {
        /// Path of an `.npy` file of shape `[clouds, points, 3]`.
        points: String,
        /// Path of an `.npy` file of shape `[clouds]` with class indices.
        labels: String,
    },
    /// One directory of `.off` and `.ply` files per class.
    Folder(String),
}

impl Source {
    /// Returns whether the data is generated from the seed.
    pub fn is_synthetic(&self) -> bool {
        matches!(self, Self::Sbm | Self::Solids)
    }

    /// Returns whether the data is point clouds, for which the network builds its own neighbor
    /// graph.
    pub fn is_point_clouds(&self) -> bool {
        matches!(self, Self::Solids | Self::Points { .. } | Self::Folder(_))
    }
}

/// Dimensions of a network, which uses graph attention for graphs and EdgeConv for point clouds.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct NetworkSize {
    /// Channels per attention head in each hidden layer.
    pub hidden_channels: Vec<u32>,
    /// Attention heads; 1 for point clouds.
    pub heads: u32,
}

/// Distillation loss weights and local structure preserving (LSP) hyperparameters.
#[derive(Debug, Clone, Copy, PartialEq, Serialize, Deserialize)]
pub struct Distillation {
    /// Weight of the logit distillation loss.
    pub kd_weight: f64,
    /// Weight of the FitNet loss.
    pub fitnet_weight: f64,
    /// Weight of the attention transfer loss.
    pub attention_weight: f64,
    /// Weight of the local structure preserving (LSP) distillation loss.
    pub lsp_weight: f64,
    /// Scale applied to similarities before the softmax over a node's neighbors.
    pub inverse_temperature: f64,
    /// RBF kernel width, in units of the RMS distance over edges.
    pub sigma: f64,
}

/// Dataset, architectures and hyperparameters for the [`DISTILL`] kernel.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct DistillCall {
    /// Dataset to train on.
    pub source: Source,
    /// Teacher architecture.
    pub teacher: NetworkSize,
    /// Student architecture.
    pub student: NetworkSize,
    /// Fraction of the training nodes (or point clouds) whose labels are available to students.
    pub label_rate: f64,
    /// Minimum optimizer steps per model.
    pub steps: u32,
    /// Minimum epochs per model.
    pub epochs: u32,
    /// Peak Adam learning rate, with cosine decay.
    pub learning_rate: f64,
    /// Weight decay for the student models.
    pub weight_decay: f64,
    /// Distillation loss settings.
    pub distillation: Distillation,
}

/// One seeded teacher-and-students training run of the [`DISTILL`] kernel.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct DistillItem {
    /// Seed of the synthetic data, initialization, batch order and labeled subset.
    pub seed: u64,
    /// Whether to save the models and plot data.
    pub save_artifacts: bool,
}

/// Test scores of the teacher and students from one run of the [`DISTILL`] kernel.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct DistillResult {
    /// Digest of the dataset.
    pub data: Digest,
    /// Test score of each of [`METHODS`], in percent: micro-F1, or accuracy for single-label data.
    pub scores: Vec<f32>,
    /// Mean per-node KL divergence of each model's local structure from the teacher's, on the test
    /// set.
    pub kl_divergences: Vec<f32>,
    /// Model weights and plot data, if this distillation run was asked to save them.
    pub artifacts: Option<DistillArtifacts>,
}

/// Model weights, architectures and plot data saved by a distillation run.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct DistillArtifacts {
    /// Blob of `models.safetensors`: the weights of all models, with tensors named `METHOD/…`.
    pub weights: Digest,
    /// `model.json`: the model architectures.
    pub model: Digest,
    /// Blob of `graph.json`, which holds an [`AgreementGraph`].
    pub agreement_graph: Digest,
}

/// Contents of `graph.json`: a test subgraph with student-teacher agreement.
#[derive(Debug, Clone, PartialEq, Default, Serialize, Deserialize)]
pub struct AgreementGraph {
    /// Plot coordinates of the graph's nodes, in `[0, 1]`.
    pub nodes: Vec<[f64; 2]>,
    /// Edges as pairs of node indices.
    pub edges: Vec<[u32; 2]>,
    /// Student names with per-node agreement with the teacher: the fraction of matching labels, or
    /// of matching neighbors for point clouds.
    pub agreement: Vec<(String, Vec<f64>)>,
}
