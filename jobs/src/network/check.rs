//! Validation of network specs.

use super::measure::output;
use super::{Layer, NetworkSpec, Shape};

/// Maximum layers per network.
const MAX_LAYERS: usize = 256;
/// Maximum layer width and input dimension.
const MAX_WIDTH: u32 = 1 << 14;
/// Maximum activation size per image.
const MAX_VALUES: u64 = 1 << 26;
/// Maximum parameter count (4 GiB in f32).
const MAX_PARAMETERS: u64 = 1 << 30;

/// Error for an invalid network spec.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{}: {reason}", match .layer { Some(index) => format!("layer {index}"), None => "network".to_owned() })]
pub struct NetworkError {
    /// Index in [`NetworkSpec::layers`]; `None` if the error concerns the whole network.
    pub layer: Option<usize>,
    /// Explanation of why the network or layer is invalid.
    pub reason: String,
}

impl NetworkSpec {
    /// Checks that consecutive layer shapes are compatible and that the network is within the size
    /// limits.
    pub fn validate(&self) -> Result<(), NetworkError> {
        let whole = |reason: String| NetworkError {
            layer: None,
            reason,
        };
        if self.layers.len() > MAX_LAYERS {
            return Err(whole(format!(
                "expected at most {MAX_LAYERS} layers, got {}",
                self.layers.len()
            )));
        }
        if self
            .input
            .iter()
            .any(|side| !(1..=MAX_WIDTH).contains(side))
        {
            return Err(whole(format!(
                "expected each input dimension to be from 1 to {MAX_WIDTH}, got {:?}",
                self.input
            )));
        }
        let mut shape = Shape::Image(self.input);
        for (index, layer) in self.layers.iter().enumerate() {
            let next = check(layer, shape);
            shape = next.map_err(|reason| NetworkError {
                layer: Some(index),
                reason,
            })?;
            if shape.values() > MAX_VALUES {
                let reason =
                    format!("expected at most {MAX_VALUES} activations per image, got {shape}");
                return Err(NetworkError {
                    layer: Some(index),
                    reason,
                });
            }
        }
        match self.layers.last() {
            Some(Layer::Dense { units }) if *units >= 2 => {}
            Some(Layer::Dense { units }) => {
                return Err(whole(format!(
                    "the last layer outputs the logits: expected 2 units or more, got {units}"
                )));
            }
            _ => {
                return Err(whole(
                    "expected a dense layer at the end to output the logits".to_owned(),
                ));
            }
        }
        if self.prunable().is_empty() {
            return Err(whole(
                "expected a convolution or a second dense layer, or nothing can be pruned"
                    .to_owned(),
            ));
        }
        if self.parameters() > MAX_PARAMETERS {
            return Err(whole(format!(
                "expected at most {MAX_PARAMETERS} parameters, got {}",
                self.parameters()
            )));
        }
        Ok(())
    }
}

/// Validates a layer against its input shape and returns the output shape.
fn check(layer: &Layer, input: Shape) -> Result<Shape, String> {
    let kind = layer.kind();
    let range = |what: &str, value: u32, low: u32, high: u32| {
        let fits = (low..=high).contains(&value);
        if fits {
            Ok(())
        } else {
            Err(format!(
                "{kind}: expected {what} from {low} to {high}, got {value}"
            ))
        }
    };
    let is_image = matches!(input, Shape::Image(_));
    match *layer {
        Layer::Conv { .. } | Layer::MaxPool { .. } | Layer::AveragePool { .. } | Layer::Flatten
            if !is_image =>
        {
            return Err(format!(
                "{kind}: expected [channels, height, width] as input, got {input} (already flattened)"
            ));
        }
        Layer::Dense { .. } if is_image => {
            return Err(format!(
                "dense: expected [features] as input, got {input}; add a flatten layer before it"
            ));
        }
        Layer::Conv {
            filters,
            kernel_size,
            padding,
        } => {
            range("filters", filters, 1, MAX_WIDTH)?;
            range("kernel_size", kernel_size, 1, 31)?;
            range("padding", padding, 0, kernel_size - 1)?;
        }
        Layer::MaxPool { kernel_size } | Layer::AveragePool { kernel_size } => {
            range("kernel_size", kernel_size, 1, 31)?
        }
        Layer::Dense { units } => range("units", units, 1, MAX_WIDTH)?,
        Layer::Dropout { percent } => range("percent", percent, 0, 90)?,
        Layer::BatchNorm | Layer::Relu | Layer::Flatten => {}
    }
    let shape = output(layer, input);
    if shape.values() == 0 {
        return Err(format!("{kind}: output is empty for an input of {input}"));
    }
    Ok(shape)
}
