//! Datasets stored as one `.npz` file with the arrays `x_train`, `y_train`, `x_test` and `y_test`.
//!
//! Images have shape `[N, H, W]` (one channel), `[N, C, H, W]` or `[N, H, W, C]`, and are `uint8`
//! (0 to 255) or `float32` (0 to 1). Labels are integers of shape `[N]` or `[N, 1]`.

use super::npy::{Array, Kind};
use super::zip::Archive;
use super::{Images, MAX_PIXEL_BYTES, Pixels, Split, check_size, find_invalid_label};
use crate::nn::weights::floats;
use evoring_jobs::data::DataSpec;
use evoring_runtime::KernelError;
use std::path::Path;

/// Upper bound on the size of an `.npy` header, in bytes.
const MAX_HEADER_BYTES: u64 = 64 << 10;

/// Maximum size of a split's labels.
const MAX_LABEL_BYTES: u64 = 1 << 30;

/// Dimension order of the stored images.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Order {
    ChannelsFirst,
    ChannelsLast,
}

/// Reads the training or test images and labels from an `.npz` file.
pub fn load(path: &Path, spec: &DataSpec, side: Split) -> Result<Images, KernelError> {
    let (x, y) = match side {
        Split::Train => ("x_train.npy", "y_train.npy"),
        Split::Test => ("x_test.npy", "y_test.npy"),
    };
    let archive = Archive::open(path)?;
    let (bytes, place) = archive.read(x, MAX_PIXEL_BYTES + MAX_HEADER_BYTES)?;
    let array = parse(path, x, &bytes, place)?;
    let fail = |message: String| KernelError::corrupt(path, place, format!("{x}: {message}"));
    let order = order(&array, spec).map_err(fail)?;
    let count = array.shape.first().copied().unwrap_or_default();
    check_size(path, place, spec, count, array.kind.bytes() as u64)?;
    let pixels = match array.kind {
        Kind::Unsigned(1) => Pixels::Bytes(to_channels_first(array.data.to_vec(), spec, order)),
        Kind::Float => {
            let values = floats(array.data);
            if let Some(index) = values.iter().position(|value| !(0.0..=1.0).contains(value)) {
                return Err(fail(format!(
                    "value {index} is {}, expected 0 to 1",
                    values[index]
                )));
            }
            Pixels::Floats(to_channels_first(values, spec, order))
        }
        other => {
            return Err(fail(format!(
                "unsupported dtype {other:?}, expected uint8 or float32"
            )));
        }
    };
    let (bytes, place) = archive.read(y, 8 * count + MAX_HEADER_BYTES)?;
    let array = parse(path, y, &bytes, place)?;
    let fail = |message: String| KernelError::corrupt(path, place, format!("{y}: {message}"));
    if array.shape != [count] && array.shape != [count, 1] {
        return Err(fail(format!(
            "shape {:?}, expected [{count}] (one label per image)",
            array.shape
        )));
    }
    let labels = array
        .integers()
        .ok_or_else(|| fail("expected integers".to_owned()))?;
    if let Some((index, message)) = find_invalid_label(labels.iter().copied(), spec.num_classes) {
        let offset = array.start + index * array.kind.bytes() as u64;
        return Err(fail(format!("at byte {offset} of the member: {message}")));
    }
    Ok(Images {
        pixels,
        labels: labels.into_iter().map(|label| label as u16).collect(),
    })
}

/// Reads the labels of the training or test split from an `.npz` file.
pub fn labels(path: &Path, side: Split) -> Result<Vec<i64>, KernelError> {
    let name = match side {
        Split::Train => "y_train.npy",
        Split::Test => "y_test.npy",
    };
    let (bytes, place) = Archive::open(path)?.read(name, MAX_LABEL_BYTES)?;
    let labels = parse(path, name, &bytes, place)?.integers();
    labels.ok_or_else(|| KernelError::corrupt(path, place, format!("{name}: expected integers")))
}

fn parse<'a>(
    path: &Path,
    name: &str,
    bytes: &'a [u8],
    place: u64,
) -> Result<Array<'a>, KernelError> {
    Array::parse(bytes).map_err(|(offset, message)| {
        KernelError::corrupt(
            path,
            place,
            format!("{name}: at byte {offset} of the member: {message}"),
        )
    })
}

fn order(array: &Array<'_>, spec: &DataSpec) -> Result<Order, String> {
    let [channels, height, width] = spec.shape.map(u64::from);
    match array.shape.get(1..) {
        Some(shape) if shape == [channels, height, width] => Ok(Order::ChannelsFirst),
        Some(shape) if shape == [height, width] && channels == 1 => Ok(Order::ChannelsFirst),
        Some(shape) if shape == [height, width, channels] => Ok(Order::ChannelsLast),
        _ => Err(format!(
            "shape {:?}, expected images of {channels} × {height} × {width} (network.input_size), channels first or last",
            array.shape
        )),
    }
}

/// Converts images stored in `order` to channels-first order.
fn to_channels_first<T: Copy>(values: Vec<T>, spec: &DataSpec, order: Order) -> Vec<T> {
    let [channels, height, width] = spec.shape.map(|side| side as usize);
    match order {
        Order::ChannelsFirst => values,
        Order::ChannelsLast => {
            let images = values.chunks_exact(channels * height * width);
            let channel = |image: &[T], channel: usize| -> Vec<T> {
                image
                    .iter()
                    .copied()
                    .skip(channel)
                    .step_by(channels)
                    .collect()
            };
            images
                .flat_map(|image| (0..channels).flat_map(move |index| channel(image, index)))
                .collect()
        }
    }
}
