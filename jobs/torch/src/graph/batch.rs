//! Graphs as networks see them.

use super::links::Links;
use evoring_jobs::random::{Purpose, Stream};
use tch::Tensor;

/// What numbers of [`Purpose::Graph`] are for.
#[derive(Debug, Clone, Copy)]
#[repr(u64)]
pub enum Chance {
    /// What all drawn graphs share.
    World = 0,
    /// A drawn graph.
    Graph = 1,
    /// Nodes for testing.
    Test = 2,
    /// Nodes whose labels students see, by batch.
    Labelled = 3,
    /// The teacher's values in another order, by step.
    Shuffled = 4,
    /// Seeds of weights and order.
    Seeds = 5,
    /// Where features that are made from edges begin.
    Features = 6,
    /// Points of a surface, by mesh.
    Points = 7,
}

impl Chance {
    /// A stream of random numbers.
    pub fn stream(self, seed: u64, number: u64) -> Stream {
        Stream::new(seed, Purpose::Graph, self as u64, number)
    }
}

/// Between which nodes messages pass.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Neighbours {
    /// Edges without loops.
    Given(Links),
    /// Points of clouds, found by the network.
    Near {
        /// Points of each cloud.
        points: i64,
    },
}

/// One graph or several side by side, or several clouds.
#[derive(Debug)]
pub struct Batch {
    /// `[nodes, features]`.
    pub features: Tensor,
    /// Edges.
    pub neighbours: Neighbours,
    /// `[rows, labels]`, 0 or 1: a row for each node or each cloud.
    pub labels: Tensor,
    /// Weights of the rows whose labels the teacher sees, `[rows, 1]`; their sum is 1. On the test side of those
    /// that are scored.
    pub teacher_weights: Tensor,
    /// The same for students; all 0 where they see no label of the batch.
    pub student_weights: Tensor,
}

impl Batch {
    /// Given edges, and one from each node to itself; none of point clouds.
    pub fn with_loops(&self) -> Links {
        match &self.neighbours {
            Neighbours::Given(links) => links.with_loops(),
            Neighbours::Near { .. } => Links::of([[0; 0]; 0]),
        }
    }
}

/// Both sides.
#[derive(Debug)]
pub struct Sides {
    /// To train on.
    pub train: Vec<Batch>,
    /// To be scored.
    pub test: Vec<Batch>,
    /// Whether each row has exactly one label: a class.
    pub has_classes: bool,
    /// Mean and deviation of each feature before they were made 0 and 1; empty if they are as they came.
    pub scaling: Vec<[f64; 2]>,
}

/// Equal weights of these rows among `count`.
pub fn weights(rows: &[usize], count: usize) -> Tensor {
    let mut weights = vec![0f32; count];
    let each = 1.0 / rows.len().max(1) as f32;
    rows.iter().for_each(|row| weights[*row] = each);
    Tensor::from_slice(&weights).unsqueeze(1)
}

/// A share of `rows`, at least one, by chance.
pub fn share_of(rows: &[usize], share: f64, mut stream: Stream) -> Vec<usize> {
    let mut drawn = rows.to_vec();
    stream.shuffle(&mut drawn);
    let count = (share * rows.len() as f64).round() as usize;
    drawn.truncate(count.max(1));
    drawn
}

/// Values in rows of `width`.
pub fn table(values: &[f32], width: usize) -> Tensor {
    Tensor::from_slice(values).view([-1, width as i64])
}
