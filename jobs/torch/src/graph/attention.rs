//! Graph attention (Veličković et al. 2018) with a linear skip connection and a manual backward
//! pass.
//!
//! Attention scores are computed from the layer input rather than from the messages, which is
//! equivalent and needs one matrix product per layer. libtorch computes the products; edge
//! operations are plain loops.

use super::adjacency::Adjacency;
use crate::nn::weights::float_values;
use tch::{Kind, Tensor};

/// Negative slope of the leaky ReLU on attention scores (Veličković et al. 2018, §2.1).
const NEGATIVE_SLOPE: f32 = 0.2;

/// Dimensions of a graph attention (GAT) layer.
#[derive(Debug, Clone, Copy)]
pub struct Attention {
    /// Number of attention heads.
    pub heads: usize,
    /// Output features per head.
    pub width: usize,
}

/// Forward values saved for the backward pass.
#[derive(Debug)]
pub struct Trace {
    /// Layer input: `[nodes, inputs]`, `f32`.
    input: Tensor,
    /// Output of the layer's single linear map, row-major `[nodes, units]`; see
    /// [`Attention::units`].
    projections: Vec<f32>,
    /// Attention coefficient of each edge and head.
    coefficients: Vec<f32>,
}

impl Attention {
    /// Returns the number of output features.
    pub fn outputs(self) -> usize {
        self.heads * self.width
    }

    /// Returns the output width of the one linear map that computes a graph attention layer's
    /// messages, skip connection, and source and target scores.
    pub fn units(self) -> usize {
        2 * self.outputs() + 2 * self.heads
    }

    /// Runs the graph attention layer and saves the values that its backward pass needs.
    ///
    /// `input`: `[nodes, inputs]`. `dense`: weight `[units, inputs]` and bias `[units]`. Returns
    /// `[nodes, outputs]`. All `f32`.
    pub fn forward(self, links: &Adjacency, input: &Tensor, dense: &[Tensor]) -> (Tensor, Trace) {
        let parts = float_values(&input.linear(&dense[0], Some(&dense[1])));
        let (units, all, width) = (self.units(), self.outputs(), self.width);
        let mut shares = Vec::with_capacity(self.heads * links.edges());
        let mut output = Vec::with_capacity(links.nodes() * all);
        for node in 0..links.nodes() {
            let own = &parts[node * units..][..units];
            output.extend_from_slice(&own[all..2 * all]);
            let sources = links.sources(links.incoming(node));
            for head in 0..self.heads {
                let start = shares.len();
                let score = |source: &u32| {
                    let other = parts[*source as usize * units + 2 * all + head];
                    leaky_relu(other + own[2 * all + self.heads + head])
                };
                shares.extend(sources.iter().map(score));
                softmax(&mut shares[start..]);
                let heard = &mut output[node * all + head * width..][..width];
                for (source, share) in sources.iter().zip(&shares[start..]) {
                    let sent = &parts[*source as usize * units + head * width..][..width];
                    for (heard, sent) in heard.iter_mut().zip(sent) {
                        *heard += share * sent;
                    }
                }
            }
        }
        let trace = Trace {
            input: input.shallow_clone(),
            projections: parts,
            coefficients: shares,
        };
        (Tensor::from_slice(&output).view([-1, all as i64]), trace)
    }

    /// Writes the weight and bias gradients to the front of `buffer` and returns the input
    /// gradient.
    ///
    /// `slopes`: output gradient, row-major `[nodes, outputs]`. `weight`: `[units, inputs]`, `f32`.
    /// Returns `[nodes, inputs]`, `f32`.
    pub fn backward(
        self,
        links: &Adjacency,
        trace: &Trace,
        slopes: &[f32],
        weight: &Tensor,
        buffer: &mut [f32],
    ) -> Tensor {
        let (units, all, width) = (self.units(), self.outputs(), self.width);
        let mut changes = vec![0f32; trace.projections.len()];
        let mut first = 0;
        let mut products = Vec::new();
        for node in 0..links.nodes() {
            let above = &slopes[node * all..][..all];
            changes[node * units + all..][..all].copy_from_slice(above);
            let sources = links.sources(links.incoming(node));
            for head in 0..self.heads {
                let above = &above[head * width..][..width];
                let shares = &trace.coefficients[first..][..sources.len()];
                first += sources.len();
                products.clear();
                for (source, share) in sources.iter().zip(shares) {
                    let place = *source as usize * units + head * width;
                    let (sent, change) =
                        (&trace.projections[place..], &mut changes[place..][..width]);
                    let mut product = 0.0;
                    for ((above, sent), change) in above.iter().zip(sent).zip(change) {
                        product += above * sent;
                        *change += share * above;
                    }
                    products.push(product);
                }
                let mean: f32 = products.iter().zip(shares).map(|(a, b)| a * b).sum();
                let own = node * units + 2 * all + self.heads + head;
                for ((source, share), product) in sources.iter().zip(shares).zip(&products) {
                    let other = *source as usize * units + 2 * all + head;
                    let is_low = trace.projections[other] + trace.projections[own] < 0.0;
                    let slope =
                        share * (product - mean) * if is_low { NEGATIVE_SLOPE } else { 1.0 };
                    changes[other] += slope;
                    changes[own] += slope;
                }
            }
        }
        let changes = Tensor::from_slice(&changes).view([-1, units as i64]);
        let weights = changes.tr().matmul(&trace.input);
        let biases = changes.sum_dim_intlist(&[0i64][..], false, Kind::Float);
        let (front, rest) = buffer.split_at_mut(weights.numel());
        weights.copy_data(front, weights.numel());
        biases.copy_data(&mut rest[..units], units);
        changes.matmul(weight)
    }
}

fn leaky_relu(value: f32) -> f32 {
    if value < 0.0 {
        NEGATIVE_SLOPE * value
    } else {
        value
    }
}

fn softmax(values: &mut [f32]) {
    let most = values.iter().copied().fold(f32::NEG_INFINITY, f32::max);
    values
        .iter_mut()
        .for_each(|value| *value = libm::expf(*value - most));
    let sum: f32 = values.iter().sum();
    values.iter_mut().for_each(|value| *value /= sum);
}
