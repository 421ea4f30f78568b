//! Plots of grids of filled and empty cells, such as the kept and pruned filters of a layer.

use super::style::{BLUE, DrawError, FAINT, GRID, HEAD, INK, LegendKey, WIDTH, head, text_style};
use evoring_jobs::report::{Cells, Figure};
use plotters::coord::Shift;
use plotters::prelude::*;
use std::collections::BTreeSet;

/// Left margin of a cell grid plot, in pixels.
const LEFT: i32 = 24;
/// Height of the heading above each grid of cells, in pixels.
const HEADING: i32 = 40;
/// Gap below each grid of cells, in pixels.
const GAP: i32 = 18;
/// Cell count above which a grid is drawn with smaller cells.
const MANY: u32 = 1_000;
/// Maximum number of cells per plot.
const MAX_CELLS: u64 = 200_000;

struct Grid<'a> {
    title: &'a str,
    count: u32,
    marked: BTreeSet<u32>,
    columns: u32,
    cell: i32,
}

impl<'a> Grid<'a> {
    fn new(cells: &'a Cells) -> Self {
        let (columns, cell) = if cells.count > MANY {
            (100, 9)
        } else {
            (50, 18)
        };
        Self {
            title: &cells.title,
            count: cells.count,
            marked: cells.marked.iter().copied().collect(),
            columns,
            cell,
        }
    }

    fn height(&self) -> i32 {
        HEADING + self.count.div_ceil(self.columns).cast_signed() * self.cell + GAP
    }

    fn draw(&self, area: &DrawingArea<SVGBackend<'_>, Shift>, top: i32) -> Result<(), DrawError> {
        area.draw(&Text::new(
            self.title.to_owned(),
            (LEFT, top + 18),
            text_style(16, &INK),
        ))?;
        for number in 0..self.count {
            let x = LEFT + (number % self.columns).cast_signed() * self.cell;
            let y = top + HEADING + (number / self.columns).cast_signed() * self.cell;
            let corners = [(x, y), (x + self.cell - 2, y + self.cell - 2)];
            if self.marked.contains(&number) {
                area.draw(&Rectangle::new(corners, BLUE.filled()))?;
            } else {
                area.draw(&Rectangle::new(corners, GRID.stroke_width(1)))?;
            }
        }
        Ok(())
    }
}

/// Draws grids of cells as SVG. `marked` and `unmarked` are the legend for filled and empty cells.
pub(super) fn draw(
    picture: &Figure,
    groups: &[Cells],
    [marked, unmarked]: [&str; 2],
) -> Result<String, DrawError> {
    let count: u64 = groups.iter().map(|group| u64::from(group.count)).sum();
    if count > MAX_CELLS {
        return Err(format!("{count} cells, expected at most {MAX_CELLS}").into());
    }
    let grids: Vec<Grid<'_>> = groups.iter().map(Grid::new).collect();
    let body: i32 = grids.iter().map(Grid::height).sum();
    let mut svg = String::new();
    {
        let size = (WIDTH, HEAD + body.cast_unsigned() + 34);
        let root = SVGBackend::with_string(&mut svg, size).into_drawing_area();
        let keys = [
            (LegendKey::Square(BLUE), marked),
            (LegendKey::Hollow(FAINT), unmarked),
        ];
        let area = head(&root, &picture.title, &picture.subtitle, &keys)?;
        let mut top = 4;
        for grid in &grids {
            grid.draw(&area, top)?;
            top += grid.height();
        }
        let note = "numbered from left to right, row by row, 50 in a row (100 where a group has more than 1,000)";
        area.draw(&Text::new(note, (LEFT, top + 8), text_style(13, &FAINT)))?;
        root.present()?;
    }
    Ok(svg)
}
