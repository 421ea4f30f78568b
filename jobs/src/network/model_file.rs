//! `model.json`: the architecture needed to rebuild a trained network.

use super::{Layer, NetworkSpec, Shape, Tensor};
use crate::data::{PIXEL_MEAN, PIXEL_STD};
use crate::evolution::Chromosome;
use serde::Serialize;

#[derive(Serialize)]
struct Model<'a> {
    format: &'static str,
    name: &'a str,
    weights: &'static str,
    /// Input shape, `[channels, height, width]`.
    input: [u32; 3],
    classes: u32,
    /// File with the class names, indexed by label.
    class_names: &'static str,
    /// Input normalization: `(value / 255 − mean) / std` for pixel values in `0..=255`.
    pixels: Normalization,
    parameters: u64,
    full_parameters: u64,
    macs: u64,
    layers: Vec<LayerEntry>,
    tensors: Vec<Tensor>,
}

#[derive(Serialize)]
struct Normalization {
    mean: f32,
    std: f32,
}

/// Layer entry in `model.json`. Fields that do not apply to the layer type are omitted.
#[derive(Serialize)]
struct LayerEntry {
    index: usize,
    kind: &'static str,
    input: Vec<u32>,
    output: Vec<u32>,
    #[serde(skip_serializing_if = "Option::is_none")]
    kernel_size: Option<u32>,
    #[serde(skip_serializing_if = "Option::is_none")]
    padding: Option<u32>,
    #[serde(skip_serializing_if = "Option::is_none")]
    p: Option<f64>,
    /// Number of filters or units of this layer in the unpruned network.
    #[serde(skip_serializing_if = "Option::is_none")]
    full_filters: Option<u32>,
    /// Indices of the layer's filters that pruning kept.
    #[serde(skip_serializing_if = "Option::is_none")]
    kept: Option<Vec<u32>>,
}

/// Serializes the network obtained by pruning `full` with `genome`.
pub(crate) fn model_file(full: &NetworkSpec, genome: &Chromosome) -> Vec<u8> {
    let small = full.pruned(genome);
    let prunable = full.prunable();
    let kept = full.kept_filters(genome);
    let sizes = |shape: Shape| match shape {
        Shape::Image(sizes) => sizes.to_vec(),
        Shape::Features(features) => vec![features],
    };
    let shapes = small.input_shapes().into_iter().zip(small.shapes());
    let entry = |(index, (layer, (input, output))): (usize, (&Layer, (Shape, Shape)))| {
        let place = prunable
            .iter()
            .position(|candidate| candidate.layer == index);
        let mut entry = LayerEntry {
            index,
            kind: layer.kind(),
            input: sizes(input),
            output: sizes(output),
            kernel_size: None,
            padding: None,
            p: None,
            full_filters: place.map(|place| prunable[place].filters),
            kept: place.map(|place| kept[place].clone()),
        };
        match layer {
            Layer::Conv {
                kernel_size,
                padding,
                ..
            } => (entry.kernel_size, entry.padding) = (Some(*kernel_size), Some(*padding)),
            Layer::MaxPool { kernel_size } | Layer::AveragePool { kernel_size } => {
                entry.kernel_size = Some(*kernel_size)
            }
            Layer::Dropout { percent } => entry.p = Some(f64::from(*percent) / 100.0),
            Layer::BatchNorm | Layer::Relu | Layer::Flatten | Layer::Dense { .. } => {}
        }
        entry
    };
    let model = Model {
        format: "evoring-model/1",
        name: &small.name,
        weights: "model.safetensors",
        input: small.input,
        classes: small.classes(),
        class_names: "classes.json",
        pixels: Normalization {
            mean: PIXEL_MEAN,
            std: PIXEL_STD,
        },
        parameters: small.parameters(),
        full_parameters: full.parameters(),
        macs: small.macs(),
        layers: small
            .layers
            .iter()
            .zip(shapes)
            .enumerate()
            .map(entry)
            .collect(),
        tensors: small.tensors(),
    };
    crate::report::json(&model)
}
