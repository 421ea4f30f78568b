//! Image decoding with memory limits.

use evoring_runtime::KernelError;
use image::imageops::FilterType;
use image::{DynamicImage, ImageReader, Limits};
use std::path::Path;

/// Maximum width and height of a decoded image, in pixels.
const MAX_IMAGE_SIDE: u32 = 1 << 14;
/// Maximum memory for decoding one image.
const MAX_IMAGE_BYTES: u64 = 1 << 30;
/// Maximum decoded bytes per file byte: PNG compresses up to 1,032:1, JPEG about 500:1. Both
/// decoders allocate from the header.
const MAX_EXPANSION: u64 = 1_100;
/// Bytes that decoding an image may allocate, however small its file is.
const MIN_ALLOC_LIMIT: u64 = 4 << 20;

/// Decodes a PNG or JPEG file. Rejects images that need implausibly much memory for their file
/// size.
pub fn decode(path: &Path) -> Result<DynamicImage, KernelError> {
    let corrupt = |message: String| KernelError::corrupt(path, 0, message);
    let reader = ImageReader::open(path).and_then(ImageReader::with_guessed_format);
    let mut reader = reader.map_err(KernelError::io(path))?;
    let file = std::fs::metadata(path).map_err(KernelError::io(path))?;
    let expanded = file.len().saturating_mul(MAX_EXPANSION);
    if reader.format().is_none() {
        return Err(corrupt("not a PNG or JPEG file".to_owned()));
    }
    let mut limits = Limits::default();
    limits.max_image_width = Some(MAX_IMAGE_SIDE);
    limits.max_image_height = Some(MAX_IMAGE_SIDE);
    limits.max_alloc = Some(expanded.clamp(MIN_ALLOC_LIMIT, MAX_IMAGE_BYTES));
    reader.limits(limits);
    reader.decode().map_err(|e| corrupt(e.to_string()))
}

/// Resizes an image to `shape` (`[channels, height, width]`) and appends its pixels in CHW order.
/// `channels` is 1 for grayscale or 3 for RGB.
pub fn append_pixels(picture: &DynamicImage, shape: [u32; 3], pixels: &mut Vec<u8>) {
    let [channels, height, width] = shape;
    let fits = (picture.width(), picture.height()) == (width, height);
    let resized = if fits {
        picture.clone()
    } else {
        picture.resize_exact(width, height, FilterType::Triangle)
    };
    if channels == 1 {
        pixels.extend_from_slice(resized.to_luma8().as_raw());
        return;
    }
    let rgb = resized.to_rgb8();
    (0..3).for_each(|channel| pixels.extend(rgb.as_raw().iter().skip(channel).step_by(3)));
}
