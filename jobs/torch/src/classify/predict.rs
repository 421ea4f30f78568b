//! Kernel `predict.classify`: runs a trained classifier on a directory of images.

use super::inference::classify;
use super::trained::TrainedClassifier;
use crate::data::decoding::{append_pixels, decode as decode_picture};
use crate::data::folder::find_images;
use crate::data::{check_size, normalize_pixel};
use crate::training::eval_batch_size;
use evoring_jobs::calls::{decode, encode};
use evoring_jobs::kinds::classify::{PREDICT_SHARDS, PredictCall, PredictResult, Prediction};
use evoring_jobs::report::json;
use evoring_protocol::Digest;
use evoring_runtime::KernelError;
use evoring_runtime::checkpoint::State;
use evoring_runtime::kernel::{BufferLayout, GangKernel, Output, Task, Work};
use evoring_runtime::process_group::{ProcessGroup, by_shard, check_equal};
use std::ops::Range;
use std::path::{Path, PathBuf};

/// Steps between checkpoints.
const CHECKPOINT_STEPS: u64 = 20;
/// Number of images classified per step.
const IMAGES_PER_STEP: usize = if cfg!(test) { 32 } else { 1 << 10 };

pub(super) struct Predict;

impl GangKernel for Predict {
    fn exchange(&self, _: &Work<'_>) -> Result<BufferLayout, KernelError> {
        // This kernel only gathers; it needs no all-reduce buffer.
        let (shards, values) = (PREDICT_SHARDS, 1);
        Ok(BufferLayout { shards, values })
    }

    fn begin(&self, work: &Work<'_>, state: Option<State>) -> Result<Box<dyn Task>, KernelError> {
        let call: PredictCall = work.call()?;
        let folder = Path::new(&call.model);
        let network = TrainedClassifier::open(folder, call.trust)?;
        network.check_input_channels()?;
        check_size(&folder.join("report.json"), 0, &network.job.data, 1, 4)?;
        let found = match state {
            Some(mut state) => decode(&state.take_bytes("found")?)?,
            None => Vec::new(),
        };
        Ok(Box::new(PredictTask {
            network,
            image_paths: find_images(Path::new(&call.images))?,
            image_dir: call.images.into(),
            predictions: found,
        }))
    }
}

struct PredictTask {
    network: TrainedClassifier,
    image_dir: PathBuf,
    image_paths: Vec<PathBuf>,
    /// Predicted class and probability of each image so far; the probability is -1 if unreadable.
    predictions: Vec<(u32, f32)>,
}

impl PredictTask {
    /// Classifies a range of images; returns flat (class bits, probability) pairs for all-gather.
    fn classify_range(&self, own: Range<usize>) -> Result<Vec<f32>, KernelError> {
        let [_, height, width] = self.network.job.data.shape;
        let mut found = Vec::new();
        for paths in self.image_paths[own].chunks(eval_batch_size([height, width])) {
            let (mut pixels, mut is_read) = (Vec::new(), Vec::new());
            for path in paths {
                let picture = decode_picture(path);
                is_read.push(picture.is_ok());
                if let Ok(picture) = picture {
                    append_pixels(&picture, self.network.job.data.shape, &mut pixels);
                }
            }
            let pixels: Vec<f32> = pixels
                .iter()
                .map(|value| normalize_pixel(f32::from(*value) / 255.0))
                .collect();
            let answers = match pixels.is_empty() {
                true => Vec::new(),
                false => classify(&self.network.model, &pixels, &self.network.job.data)?,
            };
            let mut answers = answers.chunks_exact(2);
            for is_read in is_read {
                let answer = if is_read { answers.next() } else { None };
                found.extend(answer.unwrap_or(&[0.0, -1.0]));
            }
        }
        Ok(found)
    }
}

impl Task for PredictTask {
    fn steps(&self) -> u64 {
        self.image_paths.len().div_ceil(IMAGES_PER_STEP) as u64
    }

    fn checkpoint_steps(&self) -> u64 {
        CHECKPOINT_STEPS
    }

    fn state(&self) -> Result<State, KernelError> {
        let mut state = State::default();
        state.insert("found", &encode(&self.predictions));
        Ok(state)
    }

    fn step(
        &mut self,
        number: u64,
        gang: &mut dyn ProcessGroup,
    ) -> Result<Vec<(&'static str, f64)>, KernelError> {
        if number == 0 {
            let names = self.image_paths.iter().flat_map(|path| {
                let name = path.strip_prefix(&self.image_dir).unwrap_or(path);
                name.as_os_str().as_encoded_bytes().iter().chain(b"\n")
            });
            check_equal(Digest::of(&names.copied().collect::<Vec<u8>>()), gang)?;
        }
        let start = number as usize * IMAGES_PER_STEP;
        let length = IMAGES_PER_STEP.min(self.image_paths.len() - start);
        let found = by_shard(length, gang, |own| {
            self.classify_range(start + own.start..start + own.end)
        })?;
        let answers = found.chunks_exact(2);
        self.predictions.truncate(start);
        self.predictions
            .extend(answers.map(|each| (each[0].to_bits(), each[1])));
        Ok(vec![("images", self.predictions.len() as f64)])
    }

    fn finish(self: Box<Self>, work: &Work<'_>) -> Result<Output, KernelError> {
        let prediction = |(path, (class, probability)): (&PathBuf, &(u32, f32))| {
            let file = path.strip_prefix(&self.image_dir).unwrap_or(path);
            let class = self.network.classes.get(*class as usize);
            Prediction {
                file: file.display().to_string(),
                prediction: class.filter(|_| *probability >= 0.0).cloned(),
                probability: probability.max(0.0).into(),
            }
        };
        let all = self
            .image_paths
            .iter()
            .zip(&self.predictions)
            .map(prediction);
        let mut files = work.output();
        let bytes = json(&all.collect::<Vec<_>>());
        let result = PredictResult {
            predictions: files.write("predictions.json", &bytes)?,
            num_images: self.predictions.len() as u32,
        };
        Ok(files.finish(&result))
    }
}
