//! Teacher and student networks: GAT for graphs with fixed edges, EdgeConv (DGCNN) for point
//! clouds.

use super::adjacency::Adjacency;
use super::attention::{Attention, Trace};
use super::batch::{Batch, Connectivity};
use crate::error::torch_error;
use crate::nn::weights::{Weights, float_values};
use crate::nn::{Module, Pass, tensors};
use crate::training::Model;
use evoring_jobs::kinds::graph::NetworkSize;
use evoring_runtime::KernelError;
use tch::{Device, Kind, Tensor};

/// Negative slope of EdgeConv's leaky ReLU.
const NEGATIVE_SLOPE: f32 = 0.2;
/// Number of nearest neighbors per point in EdgeConv.
const NUM_NEIGHBORS: i64 = 8;
/// Gain of the random weight initialization.
const INIT_GAIN: f64 = 2.0;

/// A teacher or student graph neural network with its parameters.
#[derive(Debug)]
pub struct Network {
    /// Holder of the parameters only: its modules must be run individually, not in sequence.
    pub model: Model,
    body: Body,
    /// Linear projection to the teacher's feature width for FitNet distillation; otherwise empty.
    adapter: Vec<Module>,
}

#[derive(Debug)]
enum Body {
    /// GAT layers. The logits are the mean over the last layer's heads.
    Attention(Vec<Attention>),
    /// EdgeConv layers with their output widths, followed by a linear classifier.
    EdgeConv(Vec<([Module; 2], i64)>, [Module; 1]),
}

/// Outputs of a forward pass.
#[derive(Debug)]
pub struct NetworkOutput {
    /// Logits: `[rows, labels]`, `f32`, with one row per node or point cloud.
    pub logits: Tensor,
    /// Features of the last hidden layer: `[nodes, features]`, `f32`. Pre-activation values for
    /// GAT.
    pub hidden: Tensor,
    /// Hidden features projected by the FitNet adapter: `[nodes, teacher_features]`, `f32`. Equal
    /// to `hidden` if there is no adapter.
    pub adapted: Tensor,
    /// The last layer's k-NN edges, for point clouds.
    pub knn_edges: Option<Adjacency>,
    statistics: Vec<Tensor>,
    /// Saved values and output of each graph attention layer.
    traces: Vec<(Trace, Tensor)>,
}

/// Name prefix of the FitNet feature projection's tensors, which are omitted from saved weights.
pub const ADAPTER: &str = "adapter";

fn dense(name: String, inputs: usize, units: usize) -> Module {
    Module::Dense {
        name,
        inputs: inputs as u32,
        units: units as u32,
    }
}

impl Network {
    /// Creates a randomly initialized network. `adapted` is the output width of an optional FitNet
    /// adapter.
    pub fn new(
        size: &NetworkSize,
        [features, labels]: [usize; 2],
        is_clouds: bool,
        adapted: Option<usize>,
        seed: u64,
    ) -> Self {
        let (mut modules, mut inputs) = (Vec::new(), features);
        let widths = size.hidden_channels.iter().map(|width| *width as usize);
        let (body, hidden) = if is_clouds {
            let mut layers = Vec::new();
            for (number, width) in widths.clone().enumerate() {
                let name = format!("layers.{number}");
                let norm = Module::BatchNorm {
                    name: format!("{name}.norm"),
                    channels: width as u32,
                };
                let layer = [dense(name, inputs, 2 * width), norm];
                modules.extend(layer.clone());
                layers.push((layer, width as i64));
                inputs = width;
            }
            let last = [dense("last".to_owned(), 2 * widths.sum::<usize>(), labels)];
            modules.extend(last.clone());
            (Body::EdgeConv(layers, last), inputs)
        } else {
            let heads = size.heads as usize;
            let mut layers: Vec<Attention> =
                widths.map(|width| Attention { heads, width }).collect();
            let hidden = layers.last().map_or(features, |layer| layer.outputs());
            layers.push(Attention {
                heads,
                width: labels,
            });
            for (number, layer) in layers.iter().enumerate() {
                modules.push(dense(format!("layers.{number}"), inputs, layer.units()));
                inputs = layer.outputs();
            }
            (Body::Attention(layers), hidden)
        };
        let adapter = adapted.map(|units| dense(ADAPTER.to_owned(), hidden, units));
        let adapter = Vec::from_iter(adapter);
        modules.extend(adapter.clone());
        let first = Weights::initial_with_gain(tensors(&modules), seed, INIT_GAIN);
        Self {
            model: Model::new(modules, &first),
            body,
            adapter,
        }
    }

    /// Runs a forward pass. `links` holds the batch's edges with self-loops.
    pub fn run(&self, batch: &Batch, links: &Adjacency, is_training: bool) -> NetworkOutput {
        match &self.body {
            Body::Attention(layers) => {
                let output = self.forward_attention(layers, batch, links);
                match is_training {
                    true => output,
                    // Drop the traces, which are large and needed only for gradients.
                    false => NetworkOutput {
                        traces: Vec::new(),
                        ..output
                    },
                }
            }
            Body::EdgeConv(layers, last) => {
                let pass = match is_training {
                    true => self.model.pass(),
                    false => self.model.evaluation(),
                };
                self.forward_edge_conv(pass, layers, last, batch)
            }
        }
    }

    /// Runs graph attention. Logits and hidden features are autograd leaves;
    /// [`Network::write_gradients`] continues from them manually.
    fn forward_attention(
        &self,
        layers: &[Attention],
        batch: &Batch,
        links: &Adjacency,
    ) -> NetworkOutput {
        let parameters = self.model.parameter_tensors();
        let mut traces: Vec<(Trace, Tensor)> = Vec::new();
        let [logits, hidden] = tch::no_grad(|| {
            let mut x = batch.features.shallow_clone();
            for (layer, dense) in layers.iter().zip(parameters.chunks_exact(2)) {
                let (output, trace) = layer.forward(links, &x, dense);
                x = output.elu();
                traces.push((trace, output));
            }
            let [.., (_, hidden), (_, last)] = &traces[..] else {
                return [batch.features.shallow_clone(), x];
            };
            let heads = layers[0].heads as i64;
            let last = last.view([last.size()[0], heads, -1]);
            let logits = last.mean_dim(&[1i64][..], false, Kind::Float);
            [logits, hidden.shallow_clone()]
        })
        .map(|values| values.detach().set_requires_grad(true));
        let adapted = match parameters.get(2 * layers.len()..) {
            Some([weight, bias]) => hidden.linear(weight, Some(bias)),
            _ => hidden.shallow_clone(),
        };
        NetworkOutput {
            logits,
            hidden,
            adapted,
            knn_edges: None,
            statistics: Vec::new(),
            traces,
        }
    }

    /// Runs EdgeConv (Wang et al., *Dynamic Graph CNN*, 2019, §3) with one linear layer, using
    /// `max(Ax + By) = Ax + max(By)` over neighbors `y`. Neighbors are recomputed in each layer.
    fn forward_edge_conv(
        &self,
        mut pass: Pass<'_>,
        layers: &[([Module; 2], i64)],
        last: &[Module],
        batch: &Batch,
    ) -> NetworkOutput {
        let Connectivity::Knn { points } = batch.connectivity else {
            panic!("EdgeConv requires point clouds, got a graph with fixed edges");
        };
        let slope = Tensor::from_slice(&[NEGATIVE_SLOPE]);
        let (mut x, mut near, mut kept) = (batch.features.shallow_clone(), None, Vec::new());
        for ([dense, norm], width) in layers {
            let rows = tch::no_grad(|| knn_indices(&x, points));
            let parts = pass.run(std::slice::from_ref(dense), &x).split(*width, 1);
            let sum = &parts[0] + max_aggregate(&parts[1], &rows);
            x = pass.run(std::slice::from_ref(norm), &sum).prelu(&slope);
            kept.push(x.shallow_clone());
            near = Some(rows);
        }
        let kept = Tensor::cat(&kept, 1);
        let kept = kept.view([-1, points, kept.size()[1]]);
        let mean = kept.mean_dim(&[1i64][..], false, Kind::Float);
        let logits = pass.run(last, &Tensor::cat(&[kept.amax(1, false), mean], 1));
        let links = near.map(|rows| {
            let count = rows.size()[1] as usize;
            let rows = Vec::<i64>::try_from(rows.flatten(0, -1)).unwrap_or_default();
            let own = rows.chunks_exact(count);
            Adjacency::from_neighbors(own.map(|own| own.iter().map(|row| *row as u32)))
        });
        NetworkOutput {
            adapted: pass.run(&self.adapter, &x),
            logits,
            hidden: x,
            knn_edges: links,
            statistics: pass.into_statistics(),
            traces: Vec::new(),
        }
    }

    /// Writes the gradients of `loss`, then the batch statistics, to `buffer`.
    ///
    /// `loss`: scalar, `f32`, computed from `seen`.
    ///
    /// # Errors
    /// Returns an error if the backward pass fails.
    pub fn write_gradients(
        &self,
        loss: &Tensor,
        seen: &NetworkOutput,
        links: &Adjacency,
        buffer: &mut [f32],
    ) -> Result<(), KernelError> {
        let Body::Attention(layers) = &self.body else {
            self.model.write_gradients(loss, &seen.statistics, buffer)?;
            return Ok(());
        };
        let (own, adapter) = self.model.parameter_tensors().split_at(2 * layers.len());
        let leaves: Vec<&Tensor> = [&seen.logits, &seen.hidden]
            .into_iter()
            .chain(adapter)
            .collect();
        let found = Tensor::f_run_backward(&[loss], &leaves, false, false).map_err(torch_error)?;
        let slopes = |index: usize| match found[index].defined() {
            true => float_values(&found[index]),
            false => vec![0.0; leaves[index].numel()],
        };
        // The logits are the mean over heads, so each head receives `1 / heads` of their gradient.
        let (labels, heads) = (seen.logits.size()[1] as usize, layers[0].heads);
        let rows = slopes(0);
        let rows = rows.chunks_exact(labels).flat_map(|row| row.repeat(heads));
        let mut above: Vec<f32> = rows.map(|slope| slope / heads as f32).collect();
        let mut end: usize = own.iter().map(Tensor::numel).sum();
        let mut place = end;
        for index in 2..leaves.len() {
            let values = slopes(index);
            buffer[place..][..values.len()].copy_from_slice(&values);
            place += values.len();
        }
        for (number, layer) in layers.iter().enumerate().rev() {
            let dense = &own[2 * number..][..2];
            let start = end - dense[0].numel() - dense[1].numel();
            let trace = &seen.traces[number].0;
            let input = layer.backward(links, trace, &above, &dense[0], &mut buffer[start..end]);
            end = start;
            if number == 0 {
                break;
            }
            above = float_values(&input);
            for (slope, value) in above
                .iter_mut()
                .zip(float_values(&seen.traces[number - 1].1))
            {
                // Multiply by the derivative of the ELU.
                *slope *= if value < 0.0 { libm::expf(value) } else { 1.0 };
            }
            if number + 1 == layers.len() {
                let hidden = slopes(1);
                above
                    .iter_mut()
                    .zip(hidden)
                    .for_each(|(slope, more)| *slope += more);
            }
        }
        Ok(())
    }
}

/// Returns the row indices of each point's nearest neighbors within its cloud: `[nodes, k]`, `i64`.
fn knn_indices(x: &Tensor, points: i64) -> Tensor {
    let clouds = x.view([-1, points, x.size()[1]]);
    let count = NUM_NEIGHBORS.min(points - 1);
    let (_, near) = Tensor::cdist(&clouds, &clouds, 2.0, None).topk(count + 1, 2, false, true);
    // Drop the nearest neighbor, which is the point itself.
    let near = near.narrow(2, 1, count);
    let first = Tensor::arange(clouds.size()[0], (Kind::Int64, Device::Cpu)) * points;
    (near + first.view([-1, 1, 1])).view([-1, count])
}

/// Max-aggregates `x` (`[nodes, features]`) over the neighbor indices `rows` (`[nodes, k]`).
/// Gathers only the argmax entries, which avoids a `[nodes, k, features]` gradient.
fn max_aggregate(x: &Tensor, rows: &Tensor) -> Tensor {
    let best = tch::no_grad(|| {
        let all = x.index_select(0, &rows.flatten(0, -1));
        let (_, places) = all
            .view([rows.size()[0], rows.size()[1], -1])
            .max_dim(1, false);
        rows.gather(1, &places, false)
    });
    x.gather(0, &best, false)
}
