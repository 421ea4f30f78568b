//! Dataset loading, splitting and normalization.
//!
//! A job's first training run validates all images ([`inspect_dataset`]). The most recently used
//! splits are cached for the process ([`load`]).

mod cache;
mod check;
pub mod decoding;
pub(crate) mod folder;
mod idx;
pub(crate) mod npy;
mod npz;
pub(crate) mod shapes;
#[cfg(test)]
pub(crate) mod tests;
pub(crate) mod zip;

pub use cache::LoadedSplit;
pub(crate) use check::class_names;
pub use check::{infer_missing_settings, inspect_dataset};

use evoring_jobs::data::{
    DataSource, DataSpec, DataSubset, PIXEL_MEAN, PIXEL_STD, SHAPES, STRIPES,
};
use evoring_protocol::{Digest, named_files};
use evoring_runtime::KernelError;
use std::path::{Path, PathBuf};

/// Maximum in-memory size of one split's pixels, in bytes.
pub const MAX_PIXEL_BYTES: u64 = 8 << 30;
/// Number of pixel values hashed per chunk.
const DIGEST_CHUNK_LEN: usize = 1 << 20;

/// A dataset split.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Split {
    /// Training split, which also supplies the validation images and those that score search
    /// candidates.
    Train,
    /// The test split.
    Test,
}

/// Decoded images of one split.
#[derive(Debug, Clone, PartialEq)]
pub struct Images {
    /// Raw pixels in NCHW order.
    pub pixels: Pixels,
    /// Class of each image.
    pub labels: Vec<u16>,
}

/// Raw pixel storage.
#[derive(Debug, Clone, PartialEq)]
pub enum Pixels {
    /// Pixels from 0 to 255.
    Bytes(Vec<u8>),
    /// Pixels from 0 to 1.
    Floats(Vec<f32>),
}

/// A subset of a dataset, normalized for input to the network.
#[derive(Debug, Clone, PartialEq)]
pub struct NormalizedImages {
    /// Normalized pixels in NCHW order.
    pub images: Vec<f32>,
    /// Class of each image.
    pub labels: Vec<u32>,
    /// Content digest of the dataset split that the images come from.
    pub digest: Digest,
}

impl Images {
    /// Returns the number of images.
    pub fn count(&self) -> usize {
        self.labels.len()
    }

    /// Writes the normalized pixels of image `index` to `out`, which must be exactly one image
    /// long.
    pub fn write(&self, index: usize, out: &mut [f32]) {
        let range = index * out.len()..(index + 1) * out.len();
        match &self.pixels {
            Pixels::Bytes(bytes) => out
                .iter_mut()
                .zip(&bytes[range])
                .for_each(|(out, byte)| *out = normalize_pixel(f32::from(*byte) / 255.0)),
            Pixels::Floats(floats) => out
                .iter_mut()
                .zip(&floats[range])
                .for_each(|(out, float)| *out = normalize_pixel(*float)),
        }
    }
}

impl Images {
    /// Returns a SHA-256 digest of the decoded content (format, shape, count, pixels and labels),
    /// independent of the file format.
    pub fn digest(&self, shape: [u32; 3]) -> Digest {
        let (kind, pieces): (&[u8; 4], Vec<Digest>) = match &self.pixels {
            Pixels::Bytes(bytes) => (
                b"byte",
                bytes.chunks(DIGEST_CHUNK_LEN).map(Digest::of).collect(),
            ),
            Pixels::Floats(floats) => (
                b"real",
                floats
                    .chunks(DIGEST_CHUNK_LEN)
                    .map(digest_of_floats)
                    .collect(),
            ),
        };
        let labels: Vec<u8> = self.labels.iter().flat_map(|l| l.to_le_bytes()).collect();
        let mut text = b"evoring-images/1".to_vec();
        text.extend(kind);
        text.extend(shape.iter().flat_map(|side| side.to_le_bytes()));
        text.extend((self.count() as u64).to_le_bytes());
        text.extend(pieces.iter().flat_map(|piece| piece.0));
        text.extend(Digest::of(&labels).0);
        Digest::of(&text)
    }
}

fn digest_of_floats(floats: &[f32]) -> Digest {
    let bytes: Vec<u8> = floats
        .iter()
        .flat_map(|value| value.to_le_bytes())
        .collect();
    Digest::of(&bytes)
}

/// Standardizes a pixel value in `[0, 1]` with the fixed mean and standard deviation.
pub fn normalize_pixel(pixel: f32) -> f32 {
    (pixel - PIXEL_MEAN) / PIXEL_STD
}

/// Returns the number of values per image.
pub fn values_per_image(spec: &DataSpec) -> usize {
    let sides = spec.shape.iter().map(|side| *side as usize);
    sides.fold(1, usize::saturating_mul)
}

/// Loads and validates a split, from the cache if its files are unchanged. The training split must
/// match the digest in `spec`, if any.
pub fn load(spec: &DataSpec, side: Split) -> Result<LoadedSplit, KernelError> {
    let loaded = cache::load(spec, side)?;
    match spec.digest.filter(|_| side == Split::Train) {
        Some(expected) if expected != loaded.digest => Err(KernelError::DatasetMismatch {
            path: source_path(&spec.source)?,
            expected,
            got: loaded.digest,
        }),
        _ => Ok(loaded),
    }
}

/// Returns the local path of a data source's file or directory.
fn source_path(source: &DataSource) -> Result<PathBuf, KernelError> {
    match source {
        DataSource::Named(name) => {
            let folder = named_files::path(name);
            match folder.is_dir() {
                true => Ok(folder),
                false => Err(KernelError::DatasetNotFound {
                    name: name.clone(),
                    folder,
                }),
            }
        }
        DataSource::Idx(path) | DataSource::Folder(path) | DataSource::Npz(path) => {
            Ok(PathBuf::from(path))
        }
    }
}

/// Reads and validates a split, bypassing the cache.
pub fn read(spec: &DataSpec, side: Split) -> Result<Images, KernelError> {
    if let Some(is_by_stripes) = synthetic_labeling(&spec.source) {
        return Ok(shapes::load(side, is_by_stripes, spec.shape));
    }
    let place = source_path(&spec.source)?;
    let images = match &spec.source {
        DataSource::Named(_) | DataSource::Idx(_) => idx::load(&place, spec, side)?,
        DataSource::Npz(_) => npz::load(&place, spec, side)?,
        DataSource::Folder(_) => folder::load(&place, spec, side)?,
    };
    if images.labels.is_empty() {
        return Err(KernelError::InvalidArgument(format!(
            "{}: the {side:?} split contains no images",
            place.display()
        )));
    }
    Ok(images)
}

/// Returns whether a synthetic dataset's class is the stripe direction, not the shape; `None` if on
/// disk.
pub(crate) fn synthetic_labeling(source: &DataSource) -> Option<bool> {
    match source {
        DataSource::Named(name) if name == SHAPES => Some(false),
        DataSource::Named(name) if name == STRIPES => Some(true),
        _ => None,
    }
}

/// Returns the paths of the files that store a dataset's training or test split.
fn files(spec: &DataSpec, side: Split) -> Result<Vec<PathBuf>, KernelError> {
    if synthetic_labeling(&spec.source).is_some() {
        return Ok(Vec::new());
    }
    let place = source_path(&spec.source)?;
    match &spec.source {
        DataSource::Named(_) | DataSource::Idx(_) => Ok(idx::files(&place, side)?.to_vec()),
        DataSource::Npz(_) => Ok(vec![place]),
        DataSource::Folder(_) => {
            let pictures = folder::list_images(&place, spec, side)?.into_iter();
            Ok(pictures.map(|(path, _)| path).collect())
        }
    }
}

/// Returns a split's relative image paths; empty unless the dataset is a directory of images.
pub fn image_names(spec: &DataSpec, side: Split) -> Result<Vec<String>, KernelError> {
    let DataSource::Folder(folder) = &spec.source else {
        return Ok(Vec::new());
    };
    let pictures = folder::list_images(folder.as_ref(), spec, side)?;
    let name = |(path, _): &(PathBuf, u16)| {
        let own = path.strip_prefix(folder).unwrap_or(path);
        own.display().to_string()
    };
    Ok(pictures.iter().map(name).collect())
}

/// Returns the index of the first out-of-range label and an error message.
fn find_invalid_label(
    labels: impl IntoIterator<Item = i64>,
    classes: u32,
) -> Option<(u64, String)> {
    let classes = i64::from(classes).min(1 << 16);
    let is_wrong = |(_, label): &(u64, i64)| !(0..classes).contains(label);
    let (index, label) = (0..).zip(labels).find(is_wrong)?;
    let last = classes - 1;
    let message = format!(
        "image {index} has label {label}, expected 0 to {last} (data.num_classes = {classes}; without it, the training labels are counted)"
    );
    Some((index, message))
}

/// Returns the image indices of a subset, such as validation, within the training split.
pub fn part_indices(
    spec: &DataSpec,
    part: DataSubset,
    images: usize,
) -> Result<Vec<u32>, KernelError> {
    let indices = u32::try_from(images)
        .ok()
        .and_then(|images| spec.indices(part, images));
    indices
        .filter(|indices| !indices.is_empty())
        .ok_or_else(|| {
            let misfit = spec.training_images(u32::try_from(images).unwrap_or(u32::MAX));
            let message = misfit
                .err()
                .unwrap_or(format!("data: no images for {part:?}"));
            KernelError::InvalidArgument(message)
        })
}

/// Loads and normalizes one subset of a dataset, such as its validation images.
pub fn prepare(spec: &DataSpec, part: DataSubset) -> Result<NormalizedImages, KernelError> {
    let side = if part == DataSubset::Test {
        Split::Test
    } else {
        Split::Train
    };
    let LoadedSplit { images, digest } = load(spec, side)?;
    let indices = match side {
        Split::Test => (0..images.count() as u32).collect(),
        Split::Train => part_indices(spec, part, images.count())?,
    };
    let values = values_per_image(spec);
    let mut prepared = vec![0f32; indices.len() * values];
    for (index, out) in indices.iter().zip(prepared.chunks_exact_mut(values)) {
        images.write(*index as usize, out);
    }
    let labels = indices
        .iter()
        .map(|index| u32::from(images.labels[*index as usize]))
        .collect();
    Ok(NormalizedImages {
        images: prepared,
        labels,
        digest,
    })
}

/// Checks that `count` images of `spec`'s shape take at least one byte and at most
/// [`MAX_PIXEL_BYTES`].
pub(crate) fn check_size(
    path: &Path,
    offset: u64,
    spec: &DataSpec,
    count: u64,
    value_bytes: u64,
) -> Result<(), KernelError> {
    let bytes = count
        .saturating_mul(values_per_image(spec) as u64)
        .saturating_mul(value_bytes);
    if bytes == 0 || bytes > MAX_PIXEL_BYTES {
        let message = format!("{count} images take {bytes} bytes, expected 1 to {MAX_PIXEL_BYTES}");
        return Err(KernelError::corrupt(path, offset, message));
    }
    Ok(())
}
