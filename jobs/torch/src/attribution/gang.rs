//! Kernel `attribution.maps`: computes a saliency map per image and compares methods on a subset.

use super::maps::{AttributionBatch, values};
use super::render::{InputImage, png, render_grid};
use super::score::curves;
use crate::classify::{TrainedClassifier, check_output};
use crate::data::decoding::{append_pixels, decode as decode_picture};
use crate::data::folder::find_images;
use crate::data::shapes::{self, ShapeImage};
use crate::data::{
    Images, LoadedSplit, Split, image_names, load, normalize_pixel, synthetic_labeling,
    values_per_image,
};
use crate::data::{npy, zip};
use evoring_jobs::calls::{decode, encode};
use evoring_jobs::job_file::Trust;
use evoring_jobs::kinds::attribution::{
    ATTRIBUTION_SHARDS, AttributionCall, AttributionMethod, AttributionResult, Curves,
    ImagePrediction, MapScores, ModelSource, Scores,
};
use evoring_jobs::report::json;
use evoring_protocol::Digest;
use evoring_runtime::KernelError;
use evoring_runtime::checkpoint::State;
use evoring_runtime::kernel::{BufferLayout, GangKernel, Output, Task, Work};
use evoring_runtime::process_group::{ProcessGroup, check_equal, values_by_shard};
use serde::{Deserialize, Serialize};
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use tch::Tensor;

/// Maximum pixels and images per batch; each image is forwarded in four masked variants.
const MAX_BATCH_PIXELS: usize = 1 << 16;
const MAX_BATCH_SIZE: usize = 64;
/// Maximum total pixels of a job's attribution maps, which stay in memory until it completes.
const MAX_TOTAL_PIXELS: usize = 1 << 28;
/// Steps between checkpoints, each of which holds all attribution maps computed so far.
const CHECKPOINT_STEPS: u64 = if cfg!(test) { 1 } else { 25 };
/// Maximum number of images in the figure that compares attribution methods.
const OVERVIEW_IMAGES: usize = 8;

pub(super) struct Explain;

impl GangKernel for Explain {
    fn exchange(&self, _: &Work<'_>) -> Result<BufferLayout, KernelError> {
        // This kernel only gathers maps, in chunks of this size.
        let (shards, values) = (ATTRIBUTION_SHARDS, 1 << 16);
        Ok(BufferLayout { shards, values })
    }

    fn begin(&self, work: &Work<'_>, state: Option<State>) -> Result<Box<dyn Task>, KernelError> {
        let call: AttributionCall = work.call()?;
        let network = match &call.network {
            ModelSource::Folder(folder, trust) => {
                let network = TrainedClassifier::open(Path::new(folder), *trust)?;
                // The dataset's path comes from the uploaded report, which the coordinator never saw.
                // Even a path to uploaded files belongs to another job.
                let reads_worker_path =
                    call.image_folder.is_none() && !network.job.data.source.is_built_in();
                if reads_worker_path && *trust != Trust::Operator {
                    let message = "the model's dataset is not built in but a path outside this job's upload, which only operators may use; set `attribution.images` to a directory of images";
                    return Err(KernelError::InvalidArgument(message.to_owned()));
                }
                network
            }
            ModelSource::Trained(job) => TrainedClassifier::new((**job).clone(), work.input(0)?.0)?,
        };
        let pictures = match &call.image_folder {
            Some(folder) => {
                network.check_input_channels()?;
                let paths = find_images(Path::new(folder))?;
                ImageSource::Files(folder.into(), paths)
            }
            None => {
                let data = &network.job.data;
                let names = image_names(data, Split::Test)?;
                let LoadedSplit { images, digest } = load(data, Split::Test)?;
                ImageSource::Test {
                    images,
                    names,
                    digest,
                }
            }
        };
        let found = match state {
            Some(mut state) => decode(&state.take_bytes("found")?)?,
            None => Vec::new(),
        };
        let numbers = evenly_spaced(pictures.count(), call.max_images as usize);
        let [_, height, width] = network.job.data.shape.map(|side| side as usize);
        let most = MAX_TOTAL_PIXELS / (height * width).max(1);
        if numbers.len() > most {
            return Err(KernelError::InvalidArgument(format!(
                "attribution.max_images: {} images of {height} × {width} pixels, expected at most {most} of this size",
                numbers.len()
            )));
        }
        let compared = evenly_spaced(numbers.len(), call.num_compared as usize);
        let shown = evenly_spaced(compared.len(), OVERVIEW_IMAGES);
        Ok(Box::new(AttributionTask {
            overview: shown.into_iter().map(|place| compared[place]).collect(),
            compared,
            image_indices: numbers,
            network,
            images: pictures,
            call,
            results: found,
        }))
    }
}

/// Returns up to `most` evenly spaced indices below `count`, because images are often sorted by
/// class.
fn evenly_spaced(count: usize, most: usize) -> Vec<usize> {
    let chosen = count.min(most);
    (0..chosen).map(|place| place * count / chosen).collect()
}

/// Source of the images for which attribution maps are computed.
enum ImageSource {
    /// Root directory and the image files found under it.
    Files(PathBuf, Vec<PathBuf>),
    /// Test split of the model's dataset. `names` is empty if its images are unnamed.
    Test {
        images: Arc<Images>,
        names: Vec<String>,
        digest: Digest,
    },
}

impl ImageSource {
    fn count(&self) -> usize {
        match self {
            Self::Files(_, paths) => paths.len(),
            Self::Test { images, .. } => images.count(),
        }
    }

    fn name(&self, number: usize) -> String {
        match self {
            Self::Files(folder, paths) => {
                let path = paths[number].strip_prefix(folder);
                path.unwrap_or(&paths[number]).display().to_string()
            }
            Self::Test { names, .. } => match names.get(number) {
                Some(name) => name.clone(),
                None => format!("{number:05}"),
            },
        }
    }

    /// Returns a digest for checking that all ranks have the same images.
    fn digest(&self) -> Digest {
        match self {
            Self::Test { digest, .. } => *digest,
            Self::Files(_, paths) => {
                let names = (0..paths.len()).map(|number| self.name(number));
                Digest::of(names.collect::<Vec<_>>().join("\n").as_bytes())
            }
        }
    }

    /// Returns the normalized pixels of an image, or `None` if its file cannot be read.
    fn pixels(&self, number: usize, shape: [u32; 3], values: usize) -> Option<Vec<f32>> {
        match self {
            Self::Test { images, .. } => {
                let mut pixels = vec![0.0; values];
                images.write(number, &mut pixels);
                Some(pixels)
            }
            Self::Files(_, paths) => {
                let mut bytes = Vec::new();
                append_pixels(&decode_picture(&paths[number]).ok()?, shape, &mut bytes);
                let seen = bytes
                    .iter()
                    .map(|value| normalize_pixel(f32::from(*value) / 255.0));
                Some(seen.collect())
            }
        }
    }
}

/// Attribution result for one image.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
struct ImageAttribution {
    /// Predicted class and its probability; `None` if the image cannot be read.
    prediction: Option<(u32, f32)>,
    /// Attribution map of the job's main method, row-major `[height, width]`.
    map: Vec<f32>,
    /// Result of each attribution method; empty unless the image is used to compare methods.
    compared: Vec<MethodResult>,
}

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
struct MethodResult {
    method: AttributionMethod,
    curves: Curves,
    /// Fractions of a synthetic image's attribution that fall on its shape and on its stripes.
    relevance_mass: Option<[f64; 2]>,
    /// Attribution map, kept only for images shown in `overview.png`.
    map: Vec<f32>,
}

struct AttributionTask {
    call: AttributionCall,
    network: TrainedClassifier,
    images: ImageSource,
    /// Dataset indices of the images to attribute.
    image_indices: Vec<usize>,
    /// Positions in `image_indices` of the images on which attribution methods are compared.
    compared: Vec<usize>,
    overview: Vec<usize>,
    results: Vec<ImageAttribution>,
}

impl AttributionTask {
    fn batch_size(&self) -> usize {
        let [_, height, width] = self.network.job.data.shape.map(|side| side as usize);
        (MAX_BATCH_PIXELS / (height * width).max(1)).clamp(1, MAX_BATCH_SIZE)
    }

    /// Returns the number of images processed per step across all shards.
    fn images_per_step(&self) -> usize {
        self.batch_size() * ATTRIBUTION_SHARDS as usize
    }

    fn pixels(&self, place: usize) -> Option<Vec<f32>> {
        let data = &self.network.job.data;
        self.images.pixels(
            self.image_indices[place],
            data.shape,
            values_per_image(data),
        )
    }

    /// Computes attributions for a range of positions in the list of attributed images.
    fn attribute(&self, places: Range<usize>) -> Result<Vec<ImageAttribution>, KernelError> {
        let (mut read, mut pixels) = (Vec::new(), Vec::new());
        for place in places.clone() {
            if let Some(own) = self.pixels(place) {
                read.push(place);
                pixels.extend(own);
            }
        }
        let unread = ImageAttribution {
            prediction: None,
            map: Vec::new(),
            compared: Vec::new(),
        };
        let mut all = vec![unread; places.len()];
        if read.is_empty() {
            return Ok(all);
        }
        let data = &self.network.job.data;
        let [channels, height, width] = data.shape.map(i64::from);
        let images = Tensor::from_slice(&pixels).view([-1, channels, height, width]);
        let batch = self.batch(&read, images)?;
        check_output(&batch.log_probs, read.len() as i64, data.num_classes)?;
        let maps = batch.map(batch.methods()[0], self.call.steps)?;
        for ((place, map), row) in read.iter().zip(values(&maps)).zip(0..) {
            let (probability, class) = batch.log_probs.get(row).exp().max_dim(0, false);
            let class = class.int64_value(&[]) as u32;
            let found = &mut all[place - places.start];
            found.prediction = Some((class, probability.double_value(&[]) as f32));
            found.map = map;
        }
        let is_compared = |row: &i64| self.compared.binary_search(&read[*row as usize]).is_ok();
        let rows: Vec<i64> = (0..read.len() as i64).filter(is_compared).collect();
        let compared: Vec<usize> = rows.iter().map(|row| read[*row as usize]).collect();
        if !rows.is_empty() {
            let rows = Tensor::from_slice(&rows);
            let batch = self.batch(&compared, batch.images.index_select(0, &rows))?;
            let found = self.compare(&compared, &batch, &maps.index_select(0, &rows))?;
            for (place, found) in compared.iter().zip(found) {
                all[place - places.start].compared = found;
            }
        }
        Ok(all)
    }

    fn batch(&self, places: &[usize], images: Tensor) -> Result<AttributionBatch<'_>, KernelError> {
        let numbers = places.iter().map(|place| self.image_indices[*place] as u64);
        AttributionBatch::new(&self.network.model, images, numbers.collect())
    }

    /// Scores every attribution method on a batch. `first` holds the main method's maps.
    fn compare(
        &self,
        places: &[usize],
        batch: &AttributionBatch<'_>,
        first: &Tensor,
    ) -> Result<Vec<Vec<MethodResult>>, KernelError> {
        let mut all = vec![Vec::new(); places.len()];
        for (number, kind) in batch.methods().into_iter().enumerate() {
            let map = match number {
                0 => first.shallow_clone(),
                _ => batch.map(kind, self.call.steps)?,
            };
            let scored = curves(batch, &map)?.into_iter().zip(values(&map));
            for ((found, (curves, map)), place) in all.iter_mut().zip(scored).zip(places) {
                found.push(MethodResult {
                    method: kind,
                    curves,
                    relevance_mass: self.relevance_mass(*place, &map),
                    map: match self.overview.contains(place) {
                        true => map,
                        false => Vec::new(),
                    },
                });
            }
        }
        Ok(all)
    }

    /// Returns the fractions of a synthetic image's attribution on its shape and on its stripes.
    fn relevance_mass(&self, place: usize, map: &[f32]) -> Option<[f64; 2]> {
        let data = &self.network.job.data;
        let is_drawn = self.call.image_folder.is_none()
            && synthetic_labeling(&data.source).is_some()
            && data.shape[1] as usize == shapes::SIDE;
        let drawn =
            is_drawn.then(|| ShapeImage::new(Split::Test, self.image_indices[place] as u64))?;
        let (mut sum, mut shares) = (f64::MIN_POSITIVE, [0.0; 2]);
        for (pixel, value) in map.iter().enumerate() {
            sum += f64::from(*value);
            for (share, is_on) in shares.iter_mut().zip(drawn.box_membership(pixel)) {
                *share += if is_on { f64::from(*value) } else { 0.0 };
            }
        }
        Some(shares.map(|share| share / sum))
    }

    fn scores(&self) -> Scores {
        let compared: Vec<&Vec<MethodResult>> = self
            .results
            .iter()
            .map(|found| &found.compared)
            .filter(|all| !all.is_empty())
            .collect();
        let kinds = compared.first().map_or(0, |all| all.len());
        let map = |kind: usize| {
            let all: Vec<&MethodResult> = compared.iter().map(|all| &all[kind]).collect();
            let curve =
                |of: fn(&Curves) -> &Vec<f64>| mean(all.iter().map(|each| &of(&each.curves)[..]));
            let places = all.iter().filter_map(|each| each.relevance_mass.as_ref());
            let places = mean(places.map(|places| &places[..]));
            MapScores {
                kind: all[0].method,
                curves: Curves {
                    insertion: curve(|curves| &curves.insertion),
                    deletion: curve(|curves| &curves.deletion),
                },
                relevance_mass: places.try_into().ok(),
            }
        };
        let pictures = self
            .results
            .iter()
            .zip(&self.image_indices)
            .map(|(found, number)| {
                let class = found
                    .prediction
                    .and_then(|(class, _)| self.network.classes.get(class as usize));
                ImagePrediction {
                    file: self.images.name(*number),
                    prediction: class.cloned(),
                    probability: found
                        .prediction
                        .map_or(0.0, |(_, probability)| probability.into()),
                }
            });
        Scores {
            maps: (0..kinds).map(map).collect(),
            predictions: pictures.collect(),
        }
    }

    /// Returns `maps.zip` (heatmaps and raw attribution arrays) and `overview.png`.
    fn render(&self, scores: &Scores) -> Result<(Vec<u8>, Vec<u8>), KernelError> {
        let shape = self.network.job.data.shape;
        let (mut members, mut rows) = (Vec::new(), Vec::new());
        for (place, (found, answer)) in self.results.iter().zip(&scores.predictions).enumerate() {
            let Some(pixels) = found.prediction.and_then(|_| self.pixels(place)) else {
                continue;
            };
            let seen = InputImage {
                pixels: &pixels,
                shape,
            };
            let picture = png(&seen.overlay(Some(&found.map)))?;
            members.push((format!("{}.map.png", answer.file), picture));
            let numbers = npy::write_floats(&shape[1..], &found.map)?;
            members.push((format!("{}.npy", answer.file), numbers));
            if self.overview.contains(&place) {
                let maps = found
                    .compared
                    .iter()
                    .map(|compared| seen.overlay(Some(&compared.map)));
                let pictures = std::iter::once(seen.overlay(None)).chain(maps).collect();
                let class = answer.prediction.as_deref().unwrap_or_default();
                let text = format!(
                    "{}: {class}, {:.0}%",
                    answer.file,
                    100.0 * answer.probability
                );
                rows.push((text, pictures));
            }
        }
        let kinds = scores.maps.iter().map(|map| map.kind.name());
        let headings: Vec<&str> = std::iter::once("image").chain(kinds).collect();
        Ok((zip::write(&members)?, render_grid(&headings, &rows)?))
    }
}

/// Returns the element-wise mean of equally long rows, or an empty vector if there are none.
fn mean<'a>(rows: impl Iterator<Item = &'a [f64]>) -> Vec<f64> {
    let (mut sums, mut count) = (Vec::new(), 0.0);
    for row in rows {
        sums.resize(row.len(), 0.0);
        sums.iter_mut()
            .zip(row)
            .for_each(|(sum, value)| *sum += value);
        count += 1.0;
    }
    sums.into_iter().map(|sum| sum / count).collect()
}

impl Task for AttributionTask {
    fn steps(&self) -> u64 {
        self.image_indices.len().div_ceil(self.images_per_step()) as u64
    }

    fn checkpoint_steps(&self) -> u64 {
        CHECKPOINT_STEPS
    }

    fn state(&self) -> Result<State, KernelError> {
        let mut state = State::default();
        state.insert("found", &encode(&self.results));
        Ok(state)
    }

    fn step(
        &mut self,
        number: u64,
        gang: &mut dyn ProcessGroup,
    ) -> Result<Vec<(&'static str, f64)>, KernelError> {
        if number == 0 {
            check_equal(self.images.digest(), gang)?;
        }
        let start = number as usize * self.images_per_step();
        let length = self.images_per_step().min(self.image_indices.len() - start);
        let found = values_by_shard(length, gang, |own| {
            self.attribute(start + own.start..start + own.end)
        })?;
        self.results.truncate(start);
        self.results.extend(found);
        Ok(vec![("images", self.results.len() as f64)])
    }

    fn finish(self: Box<Self>, work: &Work<'_>) -> Result<Output, KernelError> {
        let scores = self.scores();
        let Some(first) = scores.maps.first() else {
            let message = "cannot read any image of the comparison subset";
            return Err(KernelError::InvalidArgument(message.to_owned()));
        };
        let others = scores
            .maps
            .iter()
            .skip(1)
            .map(|map| map.curves.faithfulness());
        let (maps, sheet) = self.render(&scores)?;
        let mut files = work.output();
        let result = AttributionResult {
            maps: files.write("maps.zip", &maps)?,
            overview: files.write("overview.png", &sheet)?,
            scores: files.write("scores.json", &json(&scores))?,
            faithfulness: [first.curves.faithfulness(), others.fold(-1.0, f64::max)],
            num_images: self
                .results
                .iter()
                .filter(|found| found.prediction.is_some())
                .count() as u32,
        };
        Ok(files.finish(&result))
    }
}
