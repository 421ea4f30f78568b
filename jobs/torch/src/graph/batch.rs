//! Batches of graphs and point clouds.

use super::adjacency::Adjacency;
use evoring_jobs::random::{Purpose, Stream};
use tch::Tensor;

/// IDs of the independent RNG streams that graph distillation draws from.
#[derive(Debug, Clone, Copy)]
#[repr(u64)]
pub enum RngStream {
    /// RNG stream for the parameters shared by all synthetic graphs.
    SharedParameters = 0,
    /// RNG stream that samples one synthetic graph or point cloud.
    Graph = 1,
    /// RNG stream for the train/test split.
    Test = 2,
    /// RNG stream that selects the labeled subset on which student networks train.
    Labeled = 3,
    /// RNG stream that shuffles the teacher's neighbor similarities at each step, as a control.
    Shuffled = 4,
    /// RNG stream for the weight initialization seeds of the teacher and student networks.
    Seeds = 5,
    /// RNG stream that initializes spectral node features.
    Features = 6,
    /// RNG stream that samples points from a mesh's surface.
    Points = 7,
}

impl RngStream {
    /// Returns the RNG stream with this ID for `seed` and the index `number`.
    pub fn stream(self, seed: u64, number: u64) -> Stream {
        Stream::new(seed, Purpose::Graph, self as u64, number)
    }
}

/// Edges of a batch: a fixed graph, or k-nearest neighbors in point clouds.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Connectivity {
    /// Fixed edges without self-loops.
    Edges(Adjacency),
    /// Dynamic k-NN edges, computed by the network.
    Knn {
        /// Number of points per cloud.
        points: i64,
    },
}

/// A disjoint union of graphs, or a batch of point clouds.
#[derive(Debug)]
pub struct Batch {
    /// Node features: `[nodes, features]`, `f32`.
    pub features: Tensor,
    /// Edges used for message passing.
    pub connectivity: Connectivity,
    /// One-hot or multi-hot targets: `[rows, labels]`, `f32`, with one row per node or point cloud.
    pub labels: Tensor,
    /// Loss weight of each node or cloud for the teacher: `[rows, 1]`, `f32`, summing to 1. In the
    /// test split, nonzero for evaluated rows.
    pub teacher_weights: Tensor,
    /// Loss weight of each node or cloud for students: `[rows, 1]`, `f32`; zero where unlabeled.
    pub student_weights: Tensor,
}

impl Batch {
    /// Returns the edges with self-loops added; empty for point clouds.
    pub fn with_loops(&self) -> Adjacency {
        match &self.connectivity {
            Connectivity::Edges(links) => links.with_loops(),
            Connectivity::Knn { .. } => Adjacency::from_neighbors([[0; 0]; 0]),
        }
    }
}

/// Training and test splits.
#[derive(Debug)]
pub struct Splits {
    /// Training batches.
    pub train: Vec<Batch>,
    /// Test batches.
    pub test: Vec<Batch>,
    /// Whether the task is single-label rather than multi-label.
    pub is_single_label: bool,
    /// Mean and standard deviation of each feature before standardization; empty if not
    /// standardized.
    pub scaling: Vec<[f64; 2]>,
}

/// Returns uniform weights over `rows` and zero elsewhere: `[count, 1]`, `f32`.
pub fn uniform_weights(rows: &[usize], count: usize) -> Tensor {
    let mut weights = vec![0f32; count];
    let each = 1.0 / rows.len().max(1) as f32;
    rows.iter().for_each(|row| weights[*row] = each);
    Tensor::from_slice(&weights).unsqueeze(1)
}

/// Samples a fraction `share` of `rows`, at least one.
pub fn sample_fraction(rows: &[usize], share: f64, mut stream: Stream) -> Vec<usize> {
    let mut drawn = rows.to_vec();
    stream.shuffle(&mut drawn);
    let count = (share * rows.len() as f64).round() as usize;
    drawn.truncate(count.max(1));
    drawn
}

/// Converts row-major values to a tensor: `[values.len() / width, width]`, `f32`.
pub fn matrix(values: &[f32], width: usize) -> Tensor {
    Tensor::from_slice(values).view([-1, width as i64])
}
