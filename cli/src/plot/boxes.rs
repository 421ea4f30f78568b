//! Plots of labeled boxes in panels, such as the objects of a scene.

use super::style::{
    BLUE, DrawError, GRID, HEAD, INK, LegendKey, ORANGE, WIDTH, head, shorten, text_style,
    text_width,
};
use evoring_jobs::report::{Figure, NamedBox, Panel};
use plotters::prelude::*;
use plotters::style::text_anchor::{HPos, Pos, VPos};

/// Margin around panels, in pixels.
const MARGIN: i32 = 20;
const HEADING: i32 = 28;
/// Maximum number of panels per row.
const COLUMNS: usize = 4;
/// Minimum font size, in pixels.
const MIN_FONT_SIZE: i32 = 8;
/// Maximum number of boxes per plot.
const MAX_BOXES: usize = 10_000;

/// Draws panels of labeled boxes as SVG. `marked` and `unmarked` label the two colors in the
/// legend.
pub(super) fn draw(
    picture: &Figure,
    panels: &[Panel],
    [marked, unmarked]: [&str; 2],
) -> Result<String, DrawError> {
    let count: usize = panels.iter().map(|panel| panel.boxes.len()).sum();
    if count > MAX_BOXES {
        return Err(format!("{count} boxes, expected at most {MAX_BOXES}").into());
    }
    let columns = panels.len().clamp(1, COLUMNS);
    let width = (WIDTH.cast_signed() - MARGIN) / columns as i32 - MARGIN;
    let height = width * 3 / 4;
    let row = HEADING + height + MARGIN;
    let rows = panels.len().div_ceil(columns) as i32;
    let mut svg = String::new();
    {
        let size = (WIDTH, HEAD + (rows * row).cast_unsigned());
        let root = SVGBackend::with_string(&mut svg, size).into_drawing_area();
        let keys = [
            (LegendKey::Square(BLUE), unmarked),
            (LegendKey::Square(ORANGE), marked),
        ];
        let area = head(&root, &picture.title, &picture.subtitle, &keys)?;
        for (number, panel) in panels.iter().enumerate() {
            let left = MARGIN + (number % columns) as i32 * (width + MARGIN);
            let top = (number / columns) as i32 * row;
            let title = Text::new(panel.title.clone(), (left, top + 14), text_style(14, &INK));
            area.draw(&title)?;
            let top = top + HEADING;
            let frame = [(left, top), (left + width, top + height)];
            area.draw(&Rectangle::new(frame, GRID.stroke_width(1)))?;
            for each in &panel.boxes {
                let place = |share: [f64; 2]| {
                    let [x, y] = share.map(|share| share.clamp(0.0, 1.0));
                    let x = left + (x * f64::from(width)) as i32;
                    (x, top + (y * f64::from(height)) as i32)
                };
                let end = [0, 1].map(|axis| each.corner[axis] + each.size[axis]);
                draw_box(&area, each, [place(each.corner), place(end)])?;
            }
        }
        root.present()?;
    }
    Ok(svg)
}

fn draw_box(
    area: &DrawingArea<SVGBackend<'_>, plotters::coord::Shift>,
    each: &NamedBox,
    corners: [(i32, i32); 2],
) -> Result<(), DrawError> {
    let colour = if each.is_marked { ORANGE } else { BLUE };
    area.draw(&Rectangle::new(corners, colour.filled()))?;
    let [(left, top), (right, bottom)] = corners;
    // Use the largest font size at which the name fits; otherwise truncate the name.
    let fits = |size: &u32| text_width(&each.name, *size) <= right - left - 4;
    let largest = (bottom - top - 4).clamp(MIN_FONT_SIZE, 15).cast_unsigned();
    let size = (MIN_FONT_SIZE.cast_unsigned()..=largest).rev().find(fits);
    let size = size.unwrap_or(MIN_FONT_SIZE.cast_unsigned());
    let letters = (right - left) / text_width("m", size).max(1);
    let style = text_style(size, &WHITE).pos(Pos::new(HPos::Center, VPos::Center));
    let name = match fits(&size) {
        true => each.name.clone(),
        false => shorten(&each.name, letters.max(1) as usize),
    };
    area.draw(&Text::new(
        name,
        (left.midpoint(right), top.midpoint(bottom)),
        style,
    ))?;
    Ok(())
}
