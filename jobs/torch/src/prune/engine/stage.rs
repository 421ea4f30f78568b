//! Runs one convolution or linear layer and its fused operations on a block of 16 images.

use super::lanes::{LANES, Lanes, ROWS, accumulate};
use super::plan::{Op, Stage};

/// Weights of a subset of a layer's filters and input channels, packed for the SIMD micro-kernel.
#[derive(Debug, Clone, PartialEq)]
pub struct PackedWeights {
    /// Indices of the filters to compute, in ascending order.
    filters: Vec<u32>,
    /// Input offset for each pair of input channel and kernel tap.
    offsets: Vec<u32>,
    /// Packed weights, laid out as `[filter group][offset][filter in group]`.
    weights: Vec<[f32; ROWS]>,
    /// Packed biases, laid out as `[filter group][filter in group]`.
    biases: Vec<[f32; ROWS]>,
}

impl PackedWeights {
    /// Packs the weights of `filters` for the input channels `channels`. The input must use the
    /// channel layout of the unpruned network.
    pub fn new(stage: &Stage, filters: &[u32], channels: &[u32]) -> Self {
        let plane = stage.input.padded_len() as u32;
        let offsets: Vec<u32> = channels
            .iter()
            .flat_map(|channel| stage.taps.iter().map(move |tap| channel * plane + tap))
            .collect();
        let mut weights = vec![[0f32; ROWS]; filters.len().div_ceil(ROWS) * offsets.len()];
        let mut biases = vec![[0f32; ROWS]; filters.len().div_ceil(ROWS)];
        for (place, filter) in filters.iter().enumerate() {
            let (group, row) = (place / ROWS, place % ROWS);
            biases[group][row] = stage.bias(*filter as usize);
            let mut targets = weights[group * offsets.len()..].iter_mut();
            for channel in channels {
                let values = stage.weights(*filter as usize, *channel as usize);
                values
                    .iter()
                    .zip(&mut targets)
                    .for_each(|(value, target)| target[row] = *value);
            }
        }
        Self {
            filters: filters.to_vec(),
            offsets,
            weights,
            biases,
        }
    }

    /// Returns the number of multiplications per image.
    pub fn multiplications(&self, stage: &Stage) -> u64 {
        (self.filters.len() * self.offsets.len() * stage.outputs_per_filter()) as u64
    }

    /// Runs the layer on 16 images and writes each computed filter's feature map to `output`, at
    /// the filter's channel index in the unpruned network.
    pub fn run(
        &self,
        stage: &Stage,
        input: &[Lanes],
        output: &mut [Lanes],
        scratch: &mut Vec<Lanes>,
    ) {
        let (sums, plane) = (stage.outputs_per_filter(), stage.output.padded_len());
        scratch.resize(ROWS * sums, Lanes::ZERO);
        let factors = self.offsets.len();
        for (group, filters) in self.filters.chunks(ROWS).enumerate() {
            let weights = &self.weights[group * factors..][..factors];
            accumulate(
                input,
                stage.windows,
                &self.offsets,
                weights,
                &self.biases[group],
                scratch,
            );
            for (filter, values) in filters.iter().zip(scratch.chunks_exact_mut(sums)) {
                let filter = *filter as usize;
                apply(&stage.ops, filter, stage.windows.width, values);
                stage
                    .output
                    .store(values, &mut output[filter * plane..][..plane]);
            }
        }
    }
}

/// Applies `ops` in place to one filter's feature map. Pooled results are written to the start of
/// `values`.
pub fn apply(ops: &[Op], filter: usize, mut width: usize, values: &mut [Lanes]) {
    let mut count = values.len();
    for op in ops {
        match op {
            Op::Affine { per_filter, pairs } => {
                let pairs = &pairs[filter * per_filter..][..*per_filter];
                let each = count / per_filter;
                for ((scale, shift), values) in
                    pairs.iter().zip(values[..count].chunks_exact_mut(each))
                {
                    let values = values.iter_mut().flat_map(|lanes| &mut lanes.0);
                    values.for_each(|value| *value = *value * scale + shift);
                }
            }
            Op::Relu => {
                let values = values[..count].iter_mut().flat_map(|lanes| &mut lanes.0);
                values.for_each(|value| *value = if *value > 0.0 { *value } else { 0.0 });
            }
            Op::MaxPool(size) => {
                (count, width) = pool(values, [count, width], *size, window_maximum)
            }
            Op::AveragePool(size) => {
                (count, width) = pool(values, [count, width], *size, window_mean)
            }
        }
    }
}

/// Pooling function: takes the values, their width, and the window's row, column and size.
type Pooling = fn(&[Lanes], usize, usize, usize, usize) -> Lanes;

/// Pools in place, writing the results to the start of `values`. Returns the length and width of
/// the output.
fn pool(
    values: &mut [Lanes],
    [count, width]: [usize; 2],
    size: usize,
    pooling: Pooling,
) -> (usize, usize) {
    let (rows, columns) = (count / width / size, width / size);
    for y in 0..rows {
        for x in 0..columns {
            values[y * columns + x] = pooling(values, width, y * size, x * size, size);
        }
    }
    (rows * columns, columns)
}

fn window_mean(values: &[Lanes], width: usize, y: usize, x: usize, size: usize) -> Lanes {
    let mut sum = Lanes([0.0; LANES]);
    for row in y..y + size {
        for value in &values[row * width + x..][..size] {
            sum.0
                .iter_mut()
                .zip(value.0)
                .for_each(|(sum, value)| *sum += value);
        }
    }
    Lanes(sum.0.map(|sum| sum / (size * size) as f32))
}

fn window_maximum(values: &[Lanes], width: usize, y: usize, x: usize, size: usize) -> Lanes {
    let mut maximum = values[y * width + x];
    for row in y..y + size {
        for value in &values[row * width + x..][..size] {
            for lane in 0..LANES {
                if value.0[lane] > maximum.0[lane] {
                    maximum.0[lane] = value.0[lane];
                }
            }
        }
    }
    maximum
}
