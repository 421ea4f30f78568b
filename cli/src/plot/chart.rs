//! Line and scatter charts.

use super::style::{
    BLUE, DrawError, GREEN, GRID, HEIGHT, INK, LegendKey, ORANGE, SKY, WIDTH, axis_style, head,
    padded, text_style, text_width,
};
use evoring_jobs::report::{Axis, Chart, Figure, Scale, Series, Style, thousands};
use plotters::coord::ranged1d::{KeyPointHint, NoDefaultFormatting, ValueFormatter};
use plotters::prelude::*;
use std::collections::BTreeSet;

/// Grid size in pixels for thinning scatter points to one per cell, which bounds the file size.
const CELL: i32 = 2;
/// Font size of point labels.
const LABEL_SIZE: u32 = 15;

type Context<'a, 'b> = ChartContext<'a, SVGBackend<'b>, Cartesian2d<ScaledAxis, ScaledAxis>>;

/// Draws the chart as SVG.
pub(super) fn draw(picture: &Figure, chart: &Chart) -> Result<String, DrawError> {
    let series: Vec<Series> = chart
        .series
        .iter()
        .map(|series| placed(series, chart))
        .collect();
    let points = || series.iter().flat_map(|series| &series.points).copied();
    let x = ScaledAxis::new(&chart.x, padded(points().map(|(x, _)| x)));
    let y = ScaledAxis::new(&chart.y, padded(points().map(|(_, y)| y)));
    let mut svg = String::new();
    {
        let root = SVGBackend::with_string(&mut svg, (WIDTH, HEIGHT)).into_drawing_area();
        let keys: Vec<(LegendKey, &str)> = series
            .iter()
            .map(|series| (key(series.style), series.name))
            .collect();
        let area = head(&root, &picture.title, &picture.subtitle, &keys)?;
        let (left, right) = (x.from, x.to);
        let mut context = ChartBuilder::on(&area)
            .margin_left(14)
            .margin_right(40)
            .margin_bottom(12)
            .margin_top(6)
            .x_label_area_size(52)
            .y_label_area_size(84)
            .build_cartesian_2d(x, y)?;
        context
            .configure_mesh()
            .light_line_style(TRANSPARENT)
            .bold_line_style(GRID)
            .axis_style(INK)
            .x_desc(chart.x.title)
            .y_desc(chart.y.title)
            .x_labels(11)
            .y_labels(9)
            .label_style(axis_style(15))
            .axis_desc_style(axis_style(17))
            .draw()?;
        for series in &series {
            draw_series(&mut context, series, right)?;
            if let (Some(label), Some(&point)) = (&series.label, series.points.last()) {
                draw_label(&mut context, label, point, point.0 < (left + right) / 2.0)?;
            }
        }
        root.present()?;
    }
    Ok(svg)
}

/// Transforms a series to axis coordinates, dropping non-finite points.
fn placed(series: &Series, chart: &Chart) -> Series {
    let place = |axis: &Axis, value: f64| match axis.scale {
        Scale::Logarithmic => value.max(1.0).log10(),
        Scale::Linear(_) | Scale::Integer => value,
    };
    let points = series.points.iter();
    let points = points.filter(|(x, y)| x.is_finite() && y.is_finite());
    Series {
        points: points
            .map(|&(x, y)| (place(&chart.x, x), place(&chart.y, y)))
            .collect(),
        ..series.clone()
    }
}

fn key(style: Style) -> LegendKey {
    match style {
        Style::Line => LegendKey::Line(BLUE),
        Style::Dashes => LegendKey::Dashes(ORANGE),
        Style::Steps => LegendKey::Line(ORANGE),
        Style::Dots => LegendKey::Dot(SKY),
        Style::Square => LegendKey::Square(INK),
        Style::Triangle => LegendKey::Triangle(GREEN),
    }
}

fn draw_series(
    context: &mut Context<'_, '_>,
    series: &Series,
    right: f64,
) -> Result<(), DrawError> {
    let points = series.points.iter().copied();
    match series.style {
        // A single point cannot form a line, so draw a dot.
        Style::Line if series.points.len() == 1 => {
            context.draw_series(points.map(|point| Circle::new(point, 5, BLUE.filled())))?;
        }
        Style::Dashes if series.points.len() == 1 => {
            context.draw_series(points.map(|point| Circle::new(point, 5, ORANGE.filled())))?;
        }
        Style::Line => {
            context.draw_series(LineSeries::new(points, BLUE.stroke_width(3)))?;
        }
        Style::Dashes => {
            context.draw_series(DashedLineSeries::new(points, 7, 5, ORANGE.stroke_width(3)))?;
        }
        Style::Steps => {
            let stairs = steps(&series.points, right);
            context.draw_series(LineSeries::new(stairs, ORANGE.stroke_width(2)))?;
        }
        Style::Dots => {
            let plot = context.plotting_area();
            let mut cells = BTreeSet::new();
            let mut is_visible = |point: &(f64, f64)| {
                let (x, y) = plot.map_coordinate(point);
                cells.insert((x / CELL, y / CELL))
            };
            let visible: Vec<_> = points.filter(|point| is_visible(point)).collect();
            let dot = |point| Circle::new(point, 4, SKY.mix(0.7).filled());
            context.draw_series(visible.into_iter().map(dot))?;
        }
        Style::Square => {
            let square = || Rectangle::new([(-7, -7), (7, 7)], INK.filled());
            context.draw_series(points.map(|point| EmptyElement::at(point) + square()))?;
        }
        Style::Triangle => {
            let marker = |point| TriangleMarker::new(point, 10, GREEN.filled());
            context.draw_series(points.map(marker))?;
        }
    }
    Ok(())
}

/// Draws a label next to a point, toward the center, on a background that keeps it readable.
fn draw_label(
    context: &mut Context<'_, '_>,
    label: &str,
    point: (f64, f64),
    is_left: bool,
) -> Result<(), DrawError> {
    let width = text_width(label, LABEL_SIZE);
    let start = if is_left { 16 } else { -16 - width };
    let corners = [(start - 4, 10), (start + width + 4, 32)];
    let ground = Rectangle::new(corners, WHITE.mix(0.85).filled());
    context.draw_series([EmptyElement::at(point) + ground])?;
    let text = Text::new(label.to_owned(), (start, 21), text_style(LABEL_SIZE, &INK));
    context.draw_series([EmptyElement::at(point) + text])?;
    Ok(())
}

/// Converts points to a step function that extends to the right edge.
fn steps(points: &[(f64, f64)], right: f64) -> Vec<(f64, f64)> {
    let mut stairs = Vec::with_capacity(2 * points.len() + 1);
    for &(x, y) in points {
        if let Some(&(_, before)) = stairs.last() {
            stairs.push((x, before));
        }
        stairs.push((x, y));
    }
    if let Some(&(_, last)) = stairs.last() {
        stairs.push((right, last));
    }
    stairs
}

/// An axis range with ticks suited to its scale. Values on a logarithmic axis are base-10
/// logarithms.
struct ScaledAxis {
    scale: Scale,
    from: f64,
    to: f64,
}

impl ScaledAxis {
    fn new(axis: &Axis, (from, to): (f64, f64)) -> Self {
        let scale = axis.scale;
        Self { scale, from, to }
    }
}

impl Ranged for ScaledAxis {
    type FormatOption = NoDefaultFormatting;
    type ValueType = f64;

    fn map(&self, value: &f64, (from, to): (i32, i32)) -> i32 {
        from + ((value - self.from) / (self.to - self.from) * f64::from(to - from)).round() as i32
    }

    fn key_points<Hint: KeyPointHint>(&self, hint: Hint) -> Vec<f64> {
        match self.scale {
            Scale::Logarithmic => logarithmic_labels(self.from, self.to),
            Scale::Linear(_) => labels(self.from, self.to, hint.max_num_points(), 0.0),
            Scale::Integer => labels(self.from, self.to, hint.max_num_points(), 1.0),
        }
    }

    fn range(&self) -> std::ops::Range<f64> {
        self.from..self.to
    }
}

impl ValueFormatter<f64> for ScaledAxis {
    fn format_ext(&self, value: &f64) -> String {
        match self.scale {
            Scale::Logarithmic => thousands(10f64.powf(*value).round() as u64),
            Scale::Linear(decimals) => format!("{value:.decimals$}"),
            Scale::Integer => format!("{value:.0}"),
        }
    }
}

/// Returns about `most` axis ticks, spaced by 1, 2 or 5 times a power of ten, at least `least`
/// apart.
fn labels(from: f64, to: f64, most: usize, least: f64) -> Vec<f64> {
    let rough = ((to - from) / most.max(2) as f64).max(least).max(1e-12);
    let decade = 10f64.powf(rough.log10().floor());
    let step = [1.0, 2.0, 5.0, 10.0].map(|factor| factor * decade);
    let step = step.into_iter().find(|step| *step >= rough * 0.999_999);
    let step = step.unwrap_or(10.0 * decade);
    let (first, last) = ((from / step).ceil() as i64, (to / step).floor() as i64);
    (first..=last).map(|number| number as f64 * step).collect()
}

/// Returns ticks at round numbers for a log axis; bounds and ticks are base-10 logarithms.
fn logarithmic_labels(from: f64, to: f64) -> Vec<f64> {
    let decades = (from.floor() as i32)..=(to.ceil() as i32);
    let factors: &[f64] = match to - from {
        range if range > 4.0 => &[1.0],
        range if range > 1.5 => &[1.0, 2.0, 5.0],
        _ => &[1.0, 1.5, 2.0, 3.0, 5.0, 7.0],
    };
    let ticks = decades.flat_map(|decade| {
        factors
            .iter()
            .map(move |factor| factor.log10() + f64::from(decade))
    });
    ticks.filter(|tick| (from..=to).contains(tick)).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    // An axis of any range has between 2 and 12 ticks, all within the range.
    #[test]
    fn axes_have_labels() {
        for (from, to) in [(4.0, 4.34), (3.2, 5.7), (0.0, 9.0)] {
            let count = logarithmic_labels(from, to).len();
            assert!((2..=12).contains(&count), "{from}..{to}: {count}");
        }
        for (from, to) in [(0.0, 1.0), (-3.7, 812.0), (0.8712, 0.8719), (1e6, 1e9)] {
            let labels = labels(from, to, 9, 0.0);
            assert!((2..=12).contains(&labels.len()), "{from}..{to}: {labels:?}");
            assert!(labels.iter().all(|label| (from..=to).contains(label)));
        }
        assert_eq!(labels(-0.1, 3.1, 11, 1.0), [0.0, 1.0, 2.0, 3.0]);
    }
}
