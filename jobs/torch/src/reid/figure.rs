//! Ranking visualization: one row per query, followed by its top matches.

use super::dataset::{ImageSet, to_rgb_image};
use crate::nn::weights::float_values;
use evoring_runtime::KernelError;
use image::{ImageFormat, Rgb, RgbImage, imageops};
use std::io::Cursor;
use tch::Tensor;

/// Height of each thumbnail in the figure of queries and their matches, in pixels.
const HEIGHT: u32 = 128;
const BORDER: u32 = 4;
/// Gap between thumbnails in the figure of queries and their matches, in pixels.
const GAP: u32 = 6;
const QUERY_GAP: u32 = 24;
/// The colorblind-safe Okabe-Ito palette.
const BLUE: Rgb<u8> = Rgb([0x00, 0x72, 0xB2]);
const GREEN: Rgb<u8> = Rgb([0x00, 0x9E, 0x73]);
const ORANGE: Rgb<u8> = Rgb([0xD5, 0x5E, 0x00]);
const GRAY: Rgb<u8> = Rgb([0xB0, 0xB0, 0xB0]);

/// A retrieved gallery image.
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct GalleryMatch {
    /// Row of the retrieved image in the matrix of gallery embeddings.
    pub row: usize,
    /// Cosine similarity to the query.
    pub similarity: f32,
    /// Whether the retrieved image shows the query's person; `None` if unlabeled.
    pub is_correct: Option<bool>,
}

/// Whether a gallery image takes part in the ranking for a query.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum MatchStatus {
    /// The gallery image is not ranked, for example because it is the query itself.
    Ignored,
    /// The gallery image is ranked; holds whether it shows the query's person, if known.
    Ranked(Option<bool>),
}

/// Returns the top `count` gallery rows by cosine similarity.
///
/// `query`: `[embedding_dim]`. `gallery`: `[gallery_size, embedding_dim]`. Both `f32`,
/// L2-normalized.
pub fn most_similar(
    query: &Tensor,
    gallery: &Tensor,
    count: usize,
    judge: impl Fn(usize) -> MatchStatus,
) -> Vec<GalleryMatch> {
    let similarities = float_values(&gallery.mv(query));
    let shown = |(row, similarity)| match judge(row) {
        MatchStatus::Ignored => None,
        MatchStatus::Ranked(is_right) => Some(GalleryMatch {
            row,
            similarity,
            is_correct: is_right,
        }),
    };
    let mut all: Vec<GalleryMatch> = similarities
        .into_iter()
        .enumerate()
        .filter_map(shown)
        .collect();
    all.sort_by(|a, b| b.similarity.total_cmp(&a.similarity));
    all.truncate(count);
    all
}

/// One row of the retrieval figure: a query image and its top gallery matches.
pub struct RankingRow<'a> {
    /// Image set and index of the query.
    pub query: (&'a ImageSet, usize),
    /// Image set, index and correctness of each match.
    pub matches: Vec<(&'a ImageSet, usize, Option<bool>)>,
}

/// Renders the ranking figure as PNG. Borders are blue for queries, green for correct matches,
/// orange for incorrect matches and gray for unlabeled images.
///
/// # Errors
/// Returns an error if `rows` is empty or an image cannot be read.
pub fn render_ranking(rows: &[RankingRow<'_>]) -> Result<Vec<u8>, KernelError> {
    let Some(first) = rows.first() else {
        return Err(KernelError::InvalidArgument(
            "cannot render the ranking figure: there are no queries".to_owned(),
        ));
    };
    let [_, height, width] = first.query.0.shape();
    let width = (HEIGHT * width).div_ceil(height.max(1));
    let [tile_width, tile_height] = [width, HEIGHT].map(|side| side + 2 * BORDER + GAP);
    let columns = rows
        .iter()
        .map(|row| row.matches.len())
        .max()
        .unwrap_or_default() as u32;
    let size = [
        GAP + tile_width * (1 + columns) + QUERY_GAP,
        GAP + tile_height * rows.len() as u32,
    ];
    let mut sheet = RgbImage::from_pixel(size[0], size[1], Rgb([255; 3]));
    for (row, line) in (0..).zip(rows) {
        let top = GAP + row * tile_height;
        let (pictures, index) = line.query;
        let mut place = |left: u32, picture: RgbImage, colour: Rgb<u8>| {
            let [width, height] = [picture.width(), picture.height()].map(|side| side + 2 * BORDER);
            let frame = RgbImage::from_pixel(width, height, colour);
            imageops::replace(&mut sheet, &frame, left.into(), top.into());
            let [left, top] = [left, top].map(|side| i64::from(side + BORDER));
            imageops::replace(&mut sheet, &picture, left, top);
        };
        place(GAP, thumbnail(pictures, index, width)?, BLUE);
        for (column, (pictures, index, is_right)) in (1..).zip(&line.matches) {
            let colour = match is_right {
                Some(true) => GREEN,
                Some(false) => ORANGE,
                None => GRAY,
            };
            let left = GAP + QUERY_GAP + column * tile_width;
            place(left, thumbnail(pictures, *index, width)?, colour);
        }
    }
    let mut png = Cursor::new(Vec::new());
    let written = sheet.write_to(&mut png, ImageFormat::Png);
    written.map_err(|error| {
        KernelError::InvalidArgument(format!("cannot encode gallery.png: {error}"))
    })?;
    Ok(png.into_inner())
}

/// Returns an image resized for display.
fn thumbnail(pictures: &ImageSet, index: usize, width: u32) -> Result<RgbImage, KernelError> {
    let pixels = pictures.pixels(index)?;
    let [_, height, own_width] = pictures.shape();
    let picture = to_rgb_image(&pixels, [height, own_width]);
    Ok(imageops::resize(
        &picture,
        width,
        HEIGHT,
        imageops::FilterType::Triangle,
    ))
}
