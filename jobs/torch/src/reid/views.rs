//! Training batch sampling and augmentation, determined by seed, step and sample, never by rank.

use super::dataset::ImageSet;
use evoring_jobs::kinds::reid::{AugmentationConfig, Recipe};
use evoring_jobs::network::{IMAGENET_MEAN, IMAGENET_STD};
use evoring_jobs::random::{Purpose, Stream};
use evoring_runtime::KernelError;
use std::ops::Range;
use std::sync::Arc;

/// Range of side lengths for random erasing, as fractions of the image.
const ERASE_SIDE_RANGE: [f64; 2] = [0.1, 0.5];

/// The global batch of one step, split evenly across shards.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Batch {
    /// Index of each image in the training set.
    pub image_indices: Vec<usize>,
    /// Label of each image.
    pub labels: Vec<i64>,
}

/// Samples a batch of P identities with K instances each, ignoring cameras. Identities are
/// interleaved so that every shard contains many of them.
pub fn batch(recipe: &Recipe, members: &[Vec<usize>], seed: u64, step: u64) -> Batch {
    let mut stream = Stream::new(seed, Purpose::Batch, step, 0);
    let [people, pictures] =
        [recipe.num_identities, recipe.num_instances].map(|count| count as usize);
    let chosen = sample_indices(&mut stream, members.len(), people);
    let drawn: Vec<Vec<usize>> = chosen
        .iter()
        .map(|&label| {
            let own = &members[label];
            let places = sample_indices(&mut stream, own.len(), pictures);
            places.into_iter().map(|place| own[place]).collect()
        })
        .collect();
    let order = (0..pictures).flat_map(|shot| (0..people).map(move |person| (person, shot)));
    let (pictures, labels) = order
        .map(|(person, shot)| (drawn[person][shot], chosen[person] as i64))
        .unzip();
    Batch {
        image_indices: pictures,
        labels,
    }
}

/// Samples `count` indices from `0..all`, with replacement only if `all < count`.
fn sample_indices(stream: &mut Stream, all: usize, count: usize) -> Vec<usize> {
    if all < count {
        return (0..count)
            .map(|_| stream.below(all as u64) as usize)
            .collect();
    }
    let mut numbers: Vec<usize> = (0..all).collect();
    for place in 0..count {
        let other = place + stream.below((all - place) as u64) as usize;
        numbers.swap(place, other);
    }
    numbers.truncate(count);
    numbers
}

/// Returns an image's normalized channels-first pixels without augmentation.
///
/// # Errors
/// Returns an error if the image cannot be read.
pub fn normalized_pixels(pictures: &ImageSet, index: usize) -> Result<Vec<f32>, KernelError> {
    let [_, height, width] = pictures.shape().map(|side| side as usize);
    let pixels = pictures.pixels(index)?;
    let planes = pixels.chunks_exact(height * width).enumerate();
    let plane = |(channel, plane): (usize, &[u8])| {
        let values = plane
            .iter()
            .map(|value| normalize_channel(f32::from(*value), channel));
        values.collect::<Vec<f32>>()
    };
    Ok(planes.flat_map(plane).collect())
}

fn normalize_channel(value: f32, channel: usize) -> f32 {
    (value / 255.0 - IMAGENET_MEAN[channel]) / IMAGENET_STD[channel]
}

/// Generates augmented views of a batch.
#[derive(Clone)]
pub struct Augmenter {
    /// Source images.
    pub images: Arc<ImageSet>,
    /// Augmentation settings.
    pub augmentation: AugmentationConfig,
    /// Number of augmented views per image.
    pub views: u32,
    /// Augmentation seed.
    pub seed: u64,
}

impl Augmenter {
    /// Returns augmented, normalized pixels for the batch positions `places`, as
    /// `[view][image][channel][row][column]`.
    ///
    /// # Errors
    /// Returns an error if an image cannot be read.
    pub fn make_views(
        &self,
        step: u64,
        batch: &Batch,
        places: Range<usize>,
    ) -> Result<Vec<f32>, KernelError> {
        let mut values = Vec::new();
        for view in 0..u64::from(self.views) {
            for place in places.clone() {
                let sample = view * batch.image_indices.len() as u64 + place as u64;
                let mut stream = Stream::new(self.seed, Purpose::Augmentation, step, sample);
                let pixels = self.images.pixels(batch.image_indices[place])?;
                self.augment(&pixels, &mut stream, &mut values);
            }
        }
        Ok(values)
    }

    fn augment(&self, pixels: &[u8], stream: &mut Stream, values: &mut Vec<f32>) {
        let AugmentationConfig {
            horizontal_flip,
            crop_padding,
            color_jitter,
            random_erasing_prob,
        } = self.augmentation;
        let [_, height, width] = self.images.shape().map(|side| side as usize);
        let is_mirrored = stream.bits() & 1 == 1 && horizontal_flip;
        let mut shift =
            || stream.below(2 * u64::from(crop_padding) + 1) as isize - crop_padding as isize;
        let [down, right] = [shift(), shift()];
        let gains = [(); 3].map(|()| libm::exp(color_jitter * stream.normal()) as f32);
        let is_erased = stream.uniform() < random_erasing_prob;
        let mut stretch = |side: usize| {
            let (middle, length) = (
                stream.uniform(),
                stream.between(ERASE_SIDE_RANGE[0], ERASE_SIDE_RANGE[1]),
            );
            let end = |place: f64| (place.clamp(0.0, 1.0) * side as f64).round() as usize;
            end(middle - length / 2.0)..end(middle + length / 2.0)
        };
        let [rows, columns] = [stretch(height), stretch(width)];
        let near = |place: usize, shift: isize, side: usize| {
            place.saturating_add_signed(shift).min(side - 1)
        };
        for (channel, plane) in pixels.chunks_exact(height * width).enumerate() {
            for row in 0..height {
                // Clamping the coordinates implements replicate padding.
                let line = &plane[near(row, down, height) * width..][..width];
                let is_erased = is_erased && rows.contains(&row);
                values.extend((0..width).map(|column| {
                    if is_erased && columns.contains(&column) {
                        // Erase with the mean color, which is 0 after normalization.
                        return 0.0;
                    }
                    let from = near(column, right, width);
                    let from = if is_mirrored { width - 1 - from } else { from };
                    normalize_channel(f32::from(line[from]) * gains[channel], channel)
                }));
            }
        }
    }
}
