//! Synthetic 24 × 24 images with a shape, a higher-contrast striped patch and noise. Either the
//! shape or the stripes determine the class, which gives ground truth for attribution.

use super::idx::downsample;
use super::{Images, Pixels, Split};
use evoring_jobs::data::downsampling_factor;
use evoring_jobs::random::{Purpose, Stream};

/// Height and width of a synthetic image, in pixels.
pub const SIDE: usize = 24;
/// Number of images in the training and test splits.
const SPLIT_SIZES: [u64; 2] = [4_000, 1_000];
/// Side lengths of the shape's bounding box and of the striped patch, in pixels.
const BOX_SIZES: [usize; 2] = [9, 10];
/// Number of different shapes in the synthetic images.
const SHAPES: u64 = 6;
const DIRECTIONS: u64 = 4;
/// Standard deviation of the synthetic images' pixel noise, relative to a signal of 1.
const NOISE_STD: f64 = 0.15;
/// Contrast of the synthetic images' shapes and stripes, below 1 to leave headroom for noise.
const AMPLITUDE: f64 = 0.6;

/// A synthetic image with its ground truth.
pub struct ShapeImage {
    pixels: Vec<u8>,
    /// Shape class and stripe direction.
    labels: [u16; 2],
    /// Top-left corners (`[x, y]`) of the shape's bounding box and of the striped patch.
    corners: [[usize; 2]; 2],
}

impl ShapeImage {
    /// Generates an image, determined by its split and index.
    pub fn new(side: Split, number: u64) -> Self {
        let mut stream = Stream::new(0, Purpose::Shape, side as u64, number);
        let (shape, direction) = (stream.below(SHAPES), stream.below(DIRECTIONS));
        let corners = loop {
            let corners = BOX_SIZES.map(|size| [0; 2].map(|_| below(&mut stream, SIDE - size + 1)));
            let is_apart = |axis: usize| {
                let [one, other] = corners.map(|corner| corner[axis]);
                one >= other + BOX_SIZES[1] || other >= one + BOX_SIZES[0]
            };
            if is_apart(0) || is_apart(1) {
                break corners;
            }
        };
        let (period, offset) = (2 + below(&mut stream, 2), below(&mut stream, 8));
        let mut pixels = Vec::with_capacity(SIDE * SIDE);
        for place in 0..SIDE * SIDE {
            let [[x, y], patch] = corners.map(|corner| {
                let [x, y] = [place % SIDE, place / SIDE];
                [x.wrapping_sub(corner[0]), y.wrapping_sub(corner[1])]
            });
            let mut value = NOISE_STD * stream.normal();
            if x < BOX_SIZES[0] && y < BOX_SIZES[0] && is_in_shape(shape, [x, y]) {
                value += 1.0;
            }
            if patch.iter().all(|place| *place < BOX_SIZES[1]) {
                value += stripe(direction, patch, offset, period);
            }
            let seen = (AMPLITUDE * value).clamp(-1.0, 1.0);
            pixels.push((127.5 * (1.0 + seen)).round() as u8);
        }
        Self {
            pixels,
            labels: [shape as u16, direction as u16],
            corners,
        }
    }

    /// Returns whether a pixel index lies in the bounding boxes of the image's `[shape, stripes]`.
    pub fn box_membership(&self, pixel: usize) -> [bool; 2] {
        let place = [pixel % SIDE, pixel / SIDE];
        let is_in = |part: usize| {
            let mut axes = place.iter().zip(self.corners[part]);
            axes.all(|(place, corner)| (corner..corner + BOX_SIZES[part]).contains(place))
        };
        [is_in(0), is_in(1)]
    }
}

/// Generates a synthetic split labeled by shape or stripe direction, downsampled to `shape`.
pub fn load(side: Split, is_by_stripes: bool, shape: [u32; 3]) -> Images {
    let factor = downsampling_factor([1, SIDE as u32, SIDE as u32], shape).unwrap_or(1);
    let drawn = (0..SPLIT_SIZES[side as usize]).map(|number| ShapeImage::new(side, number));
    let (mut pixels, mut labels) = (Vec::new(), Vec::new());
    for image in drawn {
        pixels.extend(image.pixels);
        labels.push(image.labels[usize::from(is_by_stripes)]);
    }
    let pixels = Pixels::Bytes(downsample(pixels, SIDE, factor as usize));
    Images { pixels, labels }
}

fn below(stream: &mut Stream, bound: usize) -> usize {
    stream.below(bound as u64) as usize
}

/// Returns whether a pixel of the bounding box lies inside the shape. Shapes 0 to 5 are square,
/// disk, triangle, plus, cross and frame.
fn is_in_shape(shape: u64, pixel: [usize; 2]) -> bool {
    let [x, y] = pixel.map(|place| place as i64 - BOX_SIZES[0] as i64 / 2);
    let is_in_square = x.abs() <= 3 && y.abs() <= 3;
    match shape {
        0 => is_in_square,
        1 => x * x + y * y <= 17,
        2 => 2 * x.abs() <= y + 4,
        3 => x.abs() <= 1 || y.abs() <= 1,
        4 => (x - y).abs() <= 1 || (x + y).abs() <= 1,
        _ => is_in_square && (x.abs() >= 2 || y.abs() >= 2),
    }
}

/// Returns the stripe value at a pixel, −1 or 1.
fn stripe(direction: u64, [x, y]: [usize; 2], offset: usize, period: usize) -> f64 {
    let ramp = match direction {
        0 => x,
        1 => y,
        2 => x + y,
        _ => x + BOX_SIZES[1] - y,
    };
    if ((ramp + offset) / period).is_multiple_of(2) {
        1.0
    } else {
        -1.0
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Synthetic images have balanced classes, and stripes that are apart from the shape and
    /// stronger.
    #[test]
    fn synthetic_images_have_expected_properties() {
        for (is_by_stripes, classes) in [(false, 6), (true, 4)] {
            let images = load(Split::Test, is_by_stripes, [1, 24, 24]);
            for class in 0..classes {
                let count = images
                    .labels
                    .iter()
                    .filter(|label| **label == class)
                    .count();
                assert!(
                    count.abs_diff(1_000 / usize::from(classes)) < 60,
                    "{class}: {count}"
                );
            }
        }
        let mut loudness = [0.0; 2];
        for number in 0..100 {
            let drawn = ShapeImage::new(Split::Test, number);
            for (place, pixel) in drawn.pixels.iter().enumerate() {
                let places = drawn.box_membership(place);
                assert_ne!(places, [true; 2]);
                for (sum, is_in) in loudness.iter_mut().zip(places) {
                    let value = f64::from(*pixel) / 127.5 - 1.0;
                    *sum += if is_in { value * value } else { 0.0 };
                }
            }
        }
        assert!(loudness[1] > 1.5 * loudness[0], "{loudness:?}");
    }
}
