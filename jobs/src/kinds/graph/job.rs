//! What distillation is made of: arguments, results and files of its kernel.

use evoring_protocol::Digest;
use evoring_protocol::work::KernelName;
use serde::{Deserialize, Serialize};

/// Trains a teacher and its students for one seed (map): [`DistilCall`], [`DistilItem`], [`DistilResult`].
pub const DISTIL: KernelName = KernelName::new("graph.distill/1");

/// A network of the comparison.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Method {
    /// The large network, which sees all labels of the training side.
    Teacher,
    /// A student that sees its share of the labels, and nothing of the teacher.
    Labels,
    /// The teacher's probabilities of the labels as well (Hinton et al. 2015).
    Logits,
    /// The teacher's last hidden features, through a learned dense layer (Romero et al. 2015).
    FitNet,
    /// How strong the features of each node are (Zagoruyko and Komodakis 2017).
    Attention,
    /// How alike the teacher finds each node's neighbours (Yang et al. 2020).
    Lsp,
    /// LSP and logits together.
    Both,
    /// LSP with the teacher's values at the wrong neighbours: whether the structure matters.
    Shuffled,
}

/// All methods in the order of the table, with their names.
pub const METHODS: [(Method, &str); 8] = [
    (Method::Teacher, "teacher"),
    (Method::Labels, "labels only"),
    (Method::Logits, "logit distillation"),
    (Method::FitNet, "FitNet"),
    (Method::Attention, "attention transfer"),
    (Method::Lsp, "LSP"),
    (Method::Both, "LSP and logits"),
    (Method::Shuffled, "LSP, shuffled teacher"),
];

/// Where graphs come from.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Source {
    /// Drawn graphs of five communities: 8 to train on, 8 to test; each seed draws others.
    Sbm,
    /// Drawn point clouds of eight solids: 160 to train on, 400 to test; each seed draws others.
    Solids,
    /// An archive of numpy with `edges`, `labels`, and `features` if nodes have some.
    Npz(String),
    /// The same as files of their own.
    Tables {
        /// Pairs of nodes: text with two numbers a line, or `.npy`.
        edges: String,
        /// `.npy`, `[nodes]` (classes) or `[nodes, labels]` (0 or 1).
        labels: String,
        /// `.npy`, `[nodes, features]`; without them, features are made from the edges.
        features: Option<String>,
    },
    /// Point clouds.
    Points {
        /// `.npy`, `[clouds, points, 3]`.
        points: String,
        /// `.npy`, `[clouds]`: classes.
        labels: String,
    },
    /// Folders of `.off` and `.ply` files, one for each class.
    Folder(String),
}

impl Source {
    /// Whether each seed draws graphs of its own.
    pub fn is_drawn(&self) -> bool {
        matches!(self, Self::Sbm | Self::Solids)
    }

    /// Whether these are point clouds, whose neighbours the network finds by itself.
    pub fn is_clouds(&self) -> bool {
        matches!(self, Self::Solids | Self::Points { .. } | Self::Folder(_))
    }
}

/// Size of a network: graph attention on edges, EdgeConv on point clouds.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct NetworkSize {
    /// Features of each hidden layer, and of each head.
    pub hidden_channels: Vec<u32>,
    /// Attention heads; 1 for point clouds.
    pub heads: u32,
}

/// Weights of what students learn beside the labels.
#[derive(Debug, Clone, Copy, PartialEq, Serialize, Deserialize)]
pub struct Distillation {
    /// Of the teacher's answers.
    pub kd_weight: f64,
    /// Of its features.
    pub fitnet_weight: f64,
    /// Of their strength.
    pub attention_weight: f64,
    /// Of the local structure.
    pub lsp_weight: f64,
    /// Factor on similarities before the softmax over a node's neighbours.
    pub inverse_temperature: f64,
    /// Width of the radial basis function, in units of the root of the mean squared distance over edges.
    pub sigma: f64,
}

/// Argument of [`DISTIL`].
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct DistilCall {
    /// Graphs.
    pub source: Source,
    /// The large network.
    pub teacher: NetworkSize,
    /// The small one.
    pub student: NetworkSize,
    /// Share of the training nodes (or clouds) whose labels students see.
    pub label_rate: f64,
    /// Fewest steps of each training; batches come in turn.
    pub steps: u32,
    /// Fewest passes over the training side.
    pub epochs: u32,
    /// Peak learning rate of Adam; it falls as half a cosine.
    pub learning_rate: f64,
    /// Weight decay of students.
    pub weight_decay: f64,
    /// Weights of the methods.
    pub distillation: Distillation,
}

/// Item of [`DISTIL`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct DistilItem {
    /// Seed of drawn graphs, of weights, order and labelled nodes.
    pub seed: u64,
    /// Whether the networks and the picture are kept.
    pub is_kept: bool,
}

/// Result of [`DISTIL`].
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct DistilResult {
    /// Content of the graphs.
    pub data: Digest,
    /// Score of each of [`METHODS`] on the test side, in percent: micro-F1, or accuracy where each node or cloud
    /// has one class.
    pub scores: Vec<f32>,
    /// How far each network's local structure is from the teacher's there: Kullback–Leibler divergence, mean
    /// over nodes.
    pub kl_divergences: Vec<f32>,
    /// If the item wanted them.
    pub kept: Option<Kept>,
}

/// What a kept item leaves.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Kept {
    /// `models.safetensors`: all networks, tensors named `METHOD/…`.
    pub weights: Digest,
    /// `model.json`: what they belong to.
    pub model: Digest,
    /// `graph.json`: a [`Picture`].
    pub picture: Digest,
}

/// `graph.json`: a part of a test graph, and where students agree with the teacher.
#[derive(Debug, Clone, PartialEq, Default, Serialize, Deserialize)]
pub struct Picture {
    /// Places of the nodes, from 0 to 1.
    pub nodes: Vec<[f64; 2]>,
    /// Pairs of nodes.
    pub edges: Vec<[u32; 2]>,
    /// For some students: name, and for each node the share of its labels that the teacher gives too; of a point
    /// the share of its neighbours.
    pub agreement: Vec<(String, Vec<f64>)>,
}
