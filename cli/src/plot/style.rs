//! Shared plot style: size, fonts, title, legend and the colorblind-safe Okabe-Ito palette.

use plotters::coord::Shift;
use plotters::prelude::*;
use plotters::style::text_anchor::{HPos, Pos, VPos};

/// Width of every plot, in pixels.
pub const WIDTH: u32 = 960;
/// Height of the charts in pixels.
pub const HEIGHT: u32 = 600;
/// Height of the title and legend area, in pixels.
pub const HEAD: u32 = 92;

/// Color of text.
pub const INK: RGBColor = RGBColor(0x22, 0x22, 0x22);
/// Color of secondary text.
pub const FAINT: RGBColor = RGBColor(0x66, 0x66, 0x66);
/// Color of grid lines and unmarked cells.
pub const GRID: RGBColor = RGBColor(0xD0, 0xD0, 0xD0);
/// Color of the first series.
pub const BLUE: RGBColor = RGBColor(0x00, 0x72, 0xB2);
/// Color of the second series.
pub const ORANGE: RGBColor = RGBColor(0xD5, 0x5E, 0x00);
/// Color of scatter points.
pub const SKY: RGBColor = RGBColor(0x56, 0xB4, 0xE9);
/// Color of a highlighted point.
pub const GREEN: RGBColor = RGBColor(0x00, 0x9E, 0x73);

/// Font family of all text.
const FONT: &str = "sans-serif";

/// Error from the plotting library; drawing into memory fails only because of a bug.
pub type DrawError = Box<dyn std::error::Error>;

/// Factor by which the plotting library divides font sizes in the SVG.
const SIZE_DIVISOR: f64 = 1.24;

/// Returns a text style anchored at its left edge and vertical center.
pub fn text_style(size: u32, colour: &'static RGBColor) -> TextStyle<'static> {
    TextStyle::from((FONT, f64::from(size) * SIZE_DIVISOR).into_font())
        .color(colour)
        .pos(Pos::new(HPos::Left, VPos::Center))
}

/// Returns the text style for axis labels.
pub fn axis_style(size: u32) -> TextStyle<'static> {
    TextStyle::from((FONT, f64::from(size) * SIZE_DIVISOR).into_font()).color(&INK)
}

/// Marker of a series in the legend.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum LegendKey {
    /// A solid line as the legend marker.
    Line(RGBColor),
    /// A dashed line as the legend marker.
    Dashes(RGBColor),
    /// A small dot as the legend marker.
    Dot(RGBColor),
    /// A filled square as the legend marker.
    Square(RGBColor),
    /// A triangle as the legend marker.
    Triangle(RGBColor),
    /// An outlined square as the legend marker.
    Hollow(RGBColor),
}

/// Average character width relative to the font size; slightly generous so that legend entries do
/// not overlap.
const CHARACTER: f64 = 0.58;
/// Font size of the legend.
const LEGEND_SIZE: u32 = 15;

/// Draws the title, subtitle and one-row legend, and returns the remaining area.
pub fn head<'a>(
    area: &DrawingArea<SVGBackend<'a>, Shift>,
    title: &str,
    subtitle: &str,
    keys: &[(LegendKey, &str)],
) -> Result<DrawingArea<SVGBackend<'a>, Shift>, DrawError> {
    area.fill(&WHITE)?;
    let (top, rest) = area.split_vertically(HEAD);
    let title: String = shorten(title, 80);
    top.draw(&Text::new(title, (24, 24), text_style(22, &INK)))?;
    top.draw(&Text::new(
        subtitle.to_owned(),
        (24, 49),
        text_style(14, &FAINT),
    ))?;
    let mut left = 24;
    for (key, name) in keys {
        draw_key(&top, *key, (left, 75))?;
        top.draw(&Text::new(
            (*name).to_owned(),
            (left + 34, 75),
            text_style(LEGEND_SIZE, &INK),
        ))?;
        left += 34 + 24 + text_width(name, LEGEND_SIZE);
    }
    Ok(rest)
}

fn draw_key(
    area: &DrawingArea<SVGBackend<'_>, Shift>,
    key: LegendKey,
    (x, y): (i32, i32),
) -> Result<(), DrawError> {
    let centre = (x + 13, y);
    match key {
        LegendKey::Line(colour) => area.draw(&PathElement::new(
            vec![(x, y), (x + 26, y)],
            colour.stroke_width(3),
        ))?,
        LegendKey::Dashes(colour) => {
            for start in [x, x + 10, x + 20] {
                area.draw(&PathElement::new(
                    vec![(start, y), (start + 6, y)],
                    colour.stroke_width(3),
                ))?;
            }
        }
        LegendKey::Dot(colour) => area.draw(&Circle::new(centre, 4, colour.mix(0.6).filled()))?,
        LegendKey::Square(colour) => area.draw(&Rectangle::new(
            [(x + 7, y - 6), (x + 19, y + 6)],
            colour.filled(),
        ))?,
        LegendKey::Triangle(colour) => {
            area.draw(&TriangleMarker::new(centre, 9, colour.filled()))?
        }
        LegendKey::Hollow(colour) => area.draw(&Rectangle::new(
            [(x + 7, y - 6), (x + 19, y + 6)],
            colour.stroke_width(1),
        ))?,
    }
    Ok(())
}

/// Estimates the width of a text, in pixels.
pub fn text_width(text: &str, size: u32) -> i32 {
    (text.chars().count() as f64 * f64::from(size) * CHARACTER) as i32
}

/// Truncates a text to at most `most` characters, with an ellipsis.
pub fn shorten(text: &str, most: usize) -> String {
    if text.chars().count() <= most {
        return text.to_owned();
    }
    text.chars()
        .take(most.saturating_sub(1))
        .chain(['…'])
        .collect()
}

/// Returns a non-empty axis range that covers `values` with a small margin.
pub fn padded(values: impl Iterator<Item = f64>) -> (f64, f64) {
    let (low, high) = values
        .filter(|value| value.is_finite())
        .fold((f64::INFINITY, f64::NEG_INFINITY), |(low, high), value| {
            (low.min(value), high.max(value))
        });
    if low > high {
        return (0.0, 1.0);
    }
    let pad = ((high - low) * 0.05).max(high.abs() * 1e-3).max(1e-6);
    (low - pad, high + pad)
}
