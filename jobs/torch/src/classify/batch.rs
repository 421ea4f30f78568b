//! Training batch sampling and augmentation, determined by seed, step and sample, never by rank.

use crate::data::{
    Images, LoadedSplit, Split, load, normalize_pixel, part_indices, values_per_image,
};
use evoring_jobs::calls::TrainCall;
use evoring_jobs::data::DataSubset;
use evoring_jobs::random::{Purpose, Stream};
use evoring_protocol::Digest;
use evoring_runtime::KernelError;
use std::sync::Arc;

/// The images of a global training batch that one data-parallel shard processes.
#[derive(Debug)]
pub struct MicroBatch {
    /// Normalized and augmented pixels in NCHW order.
    pub pixels: Vec<f32>,
    /// Class of each image.
    pub labels: Vec<i64>,
    /// Position of the first image in the global batch.
    pub first_sample: u64,
}

impl MicroBatch {
    /// Returns one dropout RNG stream per image.
    pub fn streams(&self, seed: u64, step: u64) -> Vec<Stream> {
        let samples = self.first_sample..self.first_sample + self.labels.len() as u64;
        let stream = |sample| Stream::new(seed, Purpose::Dropout, step, sample);
        samples.map(stream).collect()
    }
}

/// Builds the micro-batches of a training run.
#[derive(Clone)]
pub struct BatchLoader {
    call: Arc<TrainCall>,
    loaded: LoadedSplit,
    indices: Vec<u32>,
    /// Index and sample order of the most recently requested epoch.
    order: (u64, Vec<u32>),
}

impl BatchLoader {
    /// Loads the training split and validates the batch size against it.
    pub fn new(call: Arc<TrainCall>) -> Result<Self, KernelError> {
        let loaded = load(&call.data, Split::Train)?;
        let indices = part_indices(&call.data, DataSubset::Train, loaded.images.count())?;
        let (batch, shards) = (call.recipe.batch_size, call.shards);
        if !shards.is_power_of_two()
            || batch == 0
            || batch % shards != 0
            || batch as usize > indices.len()
        {
            let message = format!(
                "invalid batch size {batch} for {shards} shards and {} training images",
                indices.len()
            );
            return Err(KernelError::InvalidArgument(format!(
                "{message}: it must be a positive multiple of the shard count (a power of two) and at most the number of images"
            )));
        }
        Ok(Self {
            call,
            loaded,
            order: (u64::MAX, Vec::new()),
            indices,
        })
    }

    /// Returns all images of the training split.
    pub fn images(&self) -> &Images {
        &self.loaded.images
    }

    /// Returns the digest of the training images.
    pub fn data_digest(&self) -> Digest {
        self.loaded.digest
    }

    /// Returns the steps per epoch, dropping the last incomplete batch.
    pub fn steps_per_epoch(&self) -> u64 {
        self.indices.len() as u64 / u64::from(self.call.recipe.batch_size)
    }

    /// Builds the micro-batch of `shard` at `step`.
    pub fn micro_batch(&mut self, step: u64, shard: u32) -> MicroBatch {
        let (epoch, step_in_epoch) = (step / self.steps_per_epoch(), step % self.steps_per_epoch());
        if self.order.0 != epoch {
            let mut order = self.indices.clone();
            Stream::new(self.call.seed, Purpose::Order, epoch, 0).shuffle(&mut order);
            self.order = (epoch, order);
        }
        let images = (self.call.recipe.batch_size / self.call.shards) as usize;
        let first_sample = shard as usize * images;
        let start = step_in_epoch as usize * self.call.recipe.batch_size as usize + first_sample;
        let chosen = &self.order.1[start..start + images];
        let values = values_per_image(&self.call.data);
        let (mut pixels, mut image) = (vec![0f32; images * values], vec![0f32; values]);
        for (sample, (index, out)) in chosen
            .iter()
            .zip(pixels.chunks_exact_mut(values))
            .enumerate()
        {
            self.loaded.images.write(*index as usize, &mut image);
            self.augment(&image, step, (first_sample + sample) as u64, out);
        }
        let labels: Vec<i64> = chosen
            .iter()
            .map(|index| i64::from(self.loaded.images.labels[*index as usize]))
            .collect();
        MicroBatch {
            pixels,
            labels,
            first_sample: first_sample as u64,
        }
    }

    /// Writes `image` to `out` with this sample's random flip and shift.
    fn augment(&self, image: &[f32], step: u64, sample: u64, out: &mut [f32]) {
        let recipe = &self.call.recipe;
        if !recipe.horizontal_flip && recipe.crop_padding == 0 {
            out.copy_from_slice(image);
            return;
        }
        let mut stream = Stream::new(self.call.seed, Purpose::Augmentation, step, sample);
        let is_mirrored = stream.bits() & 1 == 1 && recipe.horizontal_flip;
        let reach = i64::from(recipe.crop_padding);
        let mut shift = || stream.below(2 * reach as u64 + 1) as i64 - reach;
        let (down, right) = (shift(), shift());
        let [_, height, width] = self.call.data.shape.map(i64::from);
        out.fill(normalize_pixel(0.0));
        let plane = (height * width) as usize;
        for (from, to) in image.chunks_exact(plane).zip(out.chunks_exact_mut(plane)) {
            for row in 0.max(down)..height.min(height + down) {
                let (from, to) = (
                    &from[((row - down) * width) as usize..],
                    &mut to[(row * width) as usize..],
                );
                for column in 0.max(right)..width.min(width + right) {
                    let x = if is_mirrored {
                        width - 1 - (column - right)
                    } else {
                        column - right
                    };
                    to[column as usize] = from[x as usize];
                }
            }
        }
    }
}
