//! Rendering of attribution heatmaps.

use evoring_jobs::data::{PIXEL_MEAN, PIXEL_STD};
use evoring_runtime::KernelError;
use font8x8::UnicodeFonts;
use image::{ImageFormat, Rgb, RgbImage, imageops};
use std::io::Cursor;

/// Heatmap color for the highest attribution (Okabe-Ito vermilion).
const HEAT_COLOR: [f32; 3] = [255.0, 120.0, 20.0];
const BACKGROUND_BRIGHTNESS: f32 = 0.6;
/// Fraction of top attributions clipped so that outliers do not dominate a heatmap's colors.
const CLIP_FRACTION: f64 = 0.01;
/// Minimum side of a rendered image, in pixels.
const MIN_SIDE: u32 = 192;
/// Side of one image in the overview figure's grid, in pixels.
const TILE: u32 = 128;
const GAP: u32 = 8;
const LINE_HEIGHT: u32 = 12;

/// A normalized input image with channels-first pixels and shape `[channels, height, width]`.
pub struct InputImage<'a> {
    pub pixels: &'a [f32],
    pub shape: [u32; 3],
}

impl InputImage<'_> {
    fn render(&self, colour: impl Fn(usize, [f32; 3]) -> [f32; 3]) -> RgbImage {
        let [channels, height, width] = self.shape;
        let plane = (height * width) as usize;
        RgbImage::from_fn(width, height, |x, y| {
            let place = (y * width + x) as usize;
            let value = |channel: usize| {
                let channel = channel.min(channels as usize - 1);
                255.0 * (self.pixels[channel * plane + place] * PIXEL_STD + PIXEL_MEAN)
            };
            Rgb(colour(place, [0, 1, 2].map(value)).map(|value| value as u8))
        })
    }

    /// Renders the upscaled image, with the attribution `map` overlaid as a heatmap if given.
    pub fn overlay(&self, map: Option<&[f32]>) -> RgbImage {
        let picture = match map {
            None => self.render(|_, colour| colour),
            Some(map) => {
                let highest = color_scale_max(map);
                self.render(|place, colour| {
                    let grey = BACKGROUND_BRIGHTNESS * colour.iter().sum::<f32>() / 3.0;
                    let heat = (map[place] / highest).clamp(0.0, 1.0);
                    HEAT_COLOR.map(|hot| grey + heat * (hot - grey))
                })
            }
        };
        let [_, height, width] = self.shape;
        let times = MIN_SIDE.div_ceil(height.min(width).max(1)).max(1);
        imageops::resize(
            &picture,
            times * width,
            times * height,
            imageops::FilterType::Nearest,
        )
    }
}

/// Returns the attribution value at which a heatmap's color saturates.
fn color_scale_max(map: &[f32]) -> f32 {
    let mut sorted = map.to_vec();
    sorted.sort_by(f32::total_cmp);
    let last = sorted.len().saturating_sub(1);
    let place = last - (CLIP_FRACTION * last as f64) as usize;
    sorted
        .get(place)
        .copied()
        .unwrap_or_default()
        .max(f32::MIN_POSITIVE)
}

/// Renders a grid of images as PNG, with column headings and a caption below each row.
pub fn render_grid(
    headings: &[&str],
    rows: &[(String, Vec<RgbImage>)],
) -> Result<Vec<u8>, KernelError> {
    let [column, row] = [TILE + GAP, TILE + LINE_HEIGHT + GAP];
    let size = [
        GAP + column * headings.len() as u32,
        GAP + LINE_HEIGHT + row * rows.len() as u32,
    ];
    let mut sheet = RgbImage::from_pixel(size[0], size[1], Rgb([255; 3]));
    for (left, heading) in (GAP..).step_by(column as usize).zip(headings) {
        draw_text(&mut sheet, [left, GAP / 2], heading);
    }
    for (top, (text, pictures)) in (GAP + LINE_HEIGHT..).step_by(row as usize).zip(rows) {
        for (left, picture) in (GAP..).step_by(column as usize).zip(pictures) {
            let tile = imageops::resize(picture, TILE, TILE, imageops::FilterType::Triangle);
            imageops::replace(&mut sheet, &tile, left.into(), top.into());
        }
        draw_text(&mut sheet, [GAP, top + TILE + 2], text);
    }
    png(&sheet)
}

/// Draws black text in an 8 × 8 pixel font.
fn draw_text(sheet: &mut RgbImage, [left, top]: [u32; 2], text: &str) {
    for (left, character) in (left..).step_by(8).zip(text.chars()) {
        let rows = font8x8::BASIC_FONTS.get(character).unwrap_or_default();
        for (y, row) in (top..).zip(rows) {
            let marked = (0..8).filter(|bit| row >> bit & 1 == 1);
            for x in marked.map(|bit| left + bit) {
                if let Some(pixel) = sheet.get_pixel_mut_checked(x, y) {
                    *pixel = Rgb([0; 3]);
                }
            }
        }
    }
}

/// Encodes an image as PNG.
pub fn png(picture: &RgbImage) -> Result<Vec<u8>, KernelError> {
    let mut png = Cursor::new(Vec::new());
    let written = picture.write_to(&mut png, ImageFormat::Png);
    written.map_err(|error| KernelError::InvalidArgument(format!("cannot encode PNG: {error}")))?;
    Ok(png.into_inner())
}
