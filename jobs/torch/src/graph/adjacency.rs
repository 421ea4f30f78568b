//! Sparse adjacency and the local structure preserving (LSP) loss over its edges.
//!
//! Edge operations are plain loops. The libtorch equivalents are several times slower, mostly
//! because of their `[edges, features]` gradients.

use evoring_jobs::kinds::graph::Distillation;
use evoring_jobs::random::Stream;
use std::ops::Range;

/// Incoming edges of each node in CSR format.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Adjacency {
    /// Offset of each node's first edge, followed by the edge count.
    starts: Vec<usize>,
    /// Source node of each edge.
    sources: Vec<u32>,
}

impl Adjacency {
    /// Creates an adjacency from one list per node of the sources of its incoming edges.
    pub fn from_neighbors<N: IntoIterator<Item = u32>>(
        neighbours: impl IntoIterator<Item = N>,
    ) -> Self {
        let (mut starts, mut sources) = (vec![0], Vec::new());
        for own in neighbours {
            sources.extend(own);
            starts.push(sources.len());
        }
        Self { starts, sources }
    }

    /// Returns the number of nodes.
    pub fn nodes(&self) -> usize {
        self.starts.len() - 1
    }

    /// Returns the number of directed edges.
    pub fn edges(&self) -> usize {
        self.sources.len()
    }

    /// Returns the index range of a node's incoming edges.
    pub fn incoming(&self, node: usize) -> Range<usize> {
        self.starts[node]..self.starts[node + 1]
    }

    /// Returns the source nodes of a range of edges.
    pub fn sources(&self, edges: Range<usize>) -> &[u32] {
        &self.sources[edges]
    }

    /// Returns a copy with self-loops added.
    pub fn with_loops(&self) -> Self {
        let own = |node: usize| self.sources(self.incoming(node)).iter().copied();
        Self::from_neighbors((0..self.nodes()).map(|node| own(node).chain([node as u32])))
    }

    /// Returns the deduplicated union of two edge sets.
    pub fn union(&self, other: &Self) -> Self {
        Self::from_neighbors((0..self.nodes()).map(|node| {
            let both = [self, other].map(|links| links.sources(links.incoming(node)));
            let mut all = both.concat();
            all.sort_unstable();
            all.dedup();
            all
        }))
    }

    /// Shuffles the per-edge `values` among the incoming edges of each node.
    pub fn shuffle(&self, values: &mut [f32], mut stream: Stream) {
        (0..self.nodes()).for_each(|node| stream.shuffle(&mut values[self.incoming(node)]));
    }

    /// Returns the local structure: the log-softmax of RBF similarities over each node's incoming
    /// edges (Yang et al. 2020, §3.2). `features` is row-major `[nodes, width]`.
    ///
    /// Distances are divided by their mean so that teachers and students of different widths are
    /// comparable.
    pub fn local_structure(
        &self,
        features: &[f32],
        width: usize,
        settings: &Distillation,
    ) -> Vec<f32> {
        self.edge_similarity(features, width, settings).log_probs
    }

    fn edge_similarity(
        &self,
        features: &[f32],
        width: usize,
        settings: &Distillation,
    ) -> EdgeSimilarity {
        let row = |node: usize| &features[node * width..][..width];
        let mut distances = Vec::with_capacity(self.sources.len());
        for node in 0..self.nodes() {
            let own = row(node);
            distances.extend(self.sources(self.incoming(node)).iter().map(|source| {
                let pairs = own.iter().zip(row(*source as usize));
                pairs.map(|(a, b)| (a - b) * (a - b)).sum::<f32>()
            }));
        }
        let mean = distances.iter().sum::<f32>() / distances.len().max(1) as f32;
        let scale = 1.0 / (2.0 * (settings.sigma * settings.sigma) as f32 * mean.max(1e-12));
        let sharpness = settings.inverse_temperature as f32;
        let value = |distance: &f32| sharpness * libm::expf(-distance * scale);
        let values: Vec<f32> = distances.iter().map(value).collect();
        let mut logs = values.clone();
        for node in 0..self.nodes() {
            let own = &mut logs[self.incoming(node)];
            let sum: f32 = own.iter().map(|value| libm::expf(value - sharpness)).sum();
            // Values are at most `sharpness`, so subtracting it prevents overflow.
            let log = sharpness + libm::logf(sum);
            own.iter_mut().for_each(|value| *value -= log);
        }
        EdgeSimilarity {
            distances,
            scale,
            values,
            log_probs: logs,
        }
    }

    /// Returns the LSP loss and its gradient with respect to `features`. The loss is the KL
    /// divergence between the local structure of `features` and the teacher's, averaged over nodes
    /// (Yang et al. 2020, §3.3).
    ///
    /// `features` and the gradient are row-major `[nodes, width]`; `teacher` has one
    /// log-probability per edge. The gradient flows through the mean distance, because detaching it
    /// makes the features shrink.
    pub fn divergence(
        &self,
        features: &[f32],
        width: usize,
        settings: &Distillation,
        teacher: &[f32],
    ) -> (f32, Vec<f32>) {
        let found = self.edge_similarity(features, width, settings);
        let each = 1.0 / self.nodes().max(1) as f32;
        // Gradient with respect to each pre-softmax similarity, times that similarity.
        let mut slopes = vec![0f32; found.log_probs.len()];
        let mut divergence = 0.0;
        for node in 0..self.nodes() {
            let edges = self.incoming(node);
            let term = |edge: usize| {
                let share = libm::expf(found.log_probs[edge]);
                (share, found.log_probs[edge] - teacher[edge])
            };
            let own: f32 = edges
                .clone()
                .map(term)
                .map(|(share, gap)| share * gap)
                .sum();
            divergence += own * each;
            for edge in edges {
                let (share, gap) = term(edge);
                slopes[edge] = each * share * (gap - own) * found.values[edge];
            }
        }
        let pairs = slopes.iter().zip(&found.distances);
        let through_mean = pairs.map(|(slope, distance)| slope * distance).sum::<f32>();
        let count = found.distances.len().max(1) as f32;
        let mean = (found.distances.iter().sum::<f32>() / count).max(1e-12);
        let mut gradient = vec![0f32; features.len()];
        for node in 0..self.nodes() {
            for edge in self.incoming(node) {
                let slope = found.scale * (through_mean / (count * mean) - slopes[edge]);
                let source = self.sources[edge] as usize;
                for part in 0..width {
                    let [one, other] = [source * width + part, node * width + part];
                    let change = 2.0 * slope * (features[one] - features[other]);
                    gradient[one] += change;
                    gradient[other] -= change;
                }
            }
        }
        (divergence, gradient)
    }
}

/// Per-edge similarities and their intermediate values.
struct EdgeSimilarity {
    /// Squared Euclidean distance between the endpoints of each edge.
    distances: Vec<f32>,
    /// Factor applied to squared feature distances in the RBF similarity of neighboring nodes.
    scale: f32,
    /// RBF similarity of each edge, multiplied by the inverse temperature.
    values: Vec<f32>,
    /// Log-softmax of the similarities over each node's incoming edges.
    log_probs: Vec<f32>,
}

#[cfg(test)]
mod tests {
    use super::*;

    const SETTINGS: Distillation = Distillation {
        kd_weight: 1.0,
        fitnet_weight: 1.0,
        attention_weight: 1.0,
        lsp_weight: 1.0,
        inverse_temperature: 3.0,
        sigma: 0.8,
    };

    /// The local structure loss is zero for identical features, its gradient matches finite
    /// differences, and equidistant neighbors get equal probabilities.
    #[test]
    fn lsp_gradient_matches_finite_differences() {
        let links = Adjacency::from_neighbors([vec![1], vec![0, 2], vec![1], vec![]]);
        let even = [1f32, 2.0, 3.0, 9.0];
        let logs = links.local_structure(&even, 1, &SETTINGS);
        let expected = [0.0, 0.5f32.ln(), 0.5f32.ln(), 0.0];
        let is_near = |(a, b): (&f32, &f32)| (a - b).abs() < 1e-5;
        assert!(logs.iter().zip(&expected).all(is_near), "{logs:?}");
        assert!(links.divergence(&even, 1, &SETTINGS, &logs).0.abs() < 1e-6);
        // Two features per node.
        let features = [0.3f32, 1.0, -0.5, 0.2, 0.9, -1.1, 4.0, 4.0];
        let (_, gradient) = links.divergence(&features, 2, &SETTINGS, &logs);
        for (place, slope) in gradient.iter().enumerate() {
            let at = |change: f32| {
                let mut moved = features;
                moved[place] += change;
                links.divergence(&moved, 2, &SETTINGS, &logs).0
            };
            let expected = (at(0.01) - at(-0.01)) / 0.02;
            assert!(
                (slope - expected).abs() < 2e-3,
                "feature {place}: analytic gradient {slope}, numerical gradient {expected}"
            );
        }
        assert!(gradient[0].abs() > 0.01, "{gradient:?}");
    }

    /// `union` deduplicates edges, `with_loops` adds self-loops, and `shuffle` permutes values only
    /// within a node's incoming edges.
    #[test]
    fn union_self_loops_and_shuffle() {
        let links = Adjacency::from_neighbors([vec![2, 1], vec![0]]);
        let other = Adjacency::from_neighbors([vec![2, 0], vec![]]);
        assert_eq!(
            links.union(&other),
            Adjacency::from_neighbors([vec![0, 1, 2], vec![0]])
        );
        assert_eq!(
            links.with_loops(),
            Adjacency::from_neighbors([vec![2, 1, 0], vec![0, 1]])
        );
        let mut values = [1.0, 2.0, 3.0];
        let stream = |number| super::super::batch::RngStream::Shuffled.stream(number, 0);
        (0..9).for_each(|number| links.shuffle(&mut values, stream(number)));
        assert_eq!((values[0] + values[1], values[2]), (3.0, 3.0));
    }
}
