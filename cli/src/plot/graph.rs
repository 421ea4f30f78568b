//! Node-link graph plots with nodes colored by a value in `[0, 1]`, one panel per set of values.

use super::style::{
    BLUE, DrawError, FAINT, GRID, HEAD, INK, LegendKey, ORANGE, WIDTH, head, text_style,
};
use evoring_jobs::report::{Figure, Graph};
use plotters::prelude::*;

/// Margin around the panels, in pixels.
const MARGIN: i32 = 24;
const HEADING: i32 = 30;
/// Maximum number of nodes and edges per plot.
const MAX_ELEMENTS: usize = 20_000;

/// Draws the graph as SVG.
pub(super) fn draw(picture: &Figure, graph: &Graph) -> Result<String, DrawError> {
    let copies = graph.shares.len().max(1);
    let count = copies * (graph.nodes.len() + graph.edges.len());
    if count > MAX_ELEMENTS {
        return Err(format!("{count} nodes and edges, expected at most {MAX_ELEMENTS}").into());
    }
    let side = (WIDTH.cast_signed() - MARGIN) / copies as i32 - MARGIN;
    let mut svg = String::new();
    {
        let height = HEAD.cast_signed() + HEADING + side + MARGIN;
        let size = (WIDTH, height.cast_unsigned());
        let root = SVGBackend::with_string(&mut svg, size).into_drawing_area();
        // The color scale runs from the smallest fraction to 1.
        let shares = graph.shares.iter().flat_map(|(_, shares)| shares);
        let least = shares.copied().fold(0.99, f64::min).max(0.0);
        let texts = [1.0, least].map(|share| format!("{:.0} % {}", 100.0 * share, graph.meaning));
        let keys = [
            (LegendKey::Square(BLUE), &*texts[0]),
            (LegendKey::Square(ORANGE), &*texts[1]),
        ];
        let area = head(&root, &picture.title, &picture.subtitle, &keys)?;
        for (number, (name, shares)) in (0..).zip(&graph.shares) {
            let left = MARGIN + number * (side + MARGIN);
            area.draw(&Text::new(name.clone(), (left, 12), text_style(16, &INK)))?;
            let place = |node: &[f64; 2]| {
                let [x, y] = node.map(|value| (value.clamp(0.0, 1.0) * f64::from(side)) as i32);
                (left + x, HEADING + y)
            };
            for edge in &graph.edges {
                let ends = edge.map(|node| graph.nodes.get(node as usize).map(place));
                if let [Some(one), Some(other)] = ends {
                    area.draw(&PathElement::new(vec![one, other], GRID.stroke_width(1)))?;
                }
            }
            for (node, share) in graph.nodes.iter().zip(shares) {
                let colour = diverging_color((share - least) / (1.0 - least));
                area.draw(&Circle::new(place(node), 5, colour.filled()))?;
                area.draw(&Circle::new(place(node), 5, FAINT.stroke_width(1)))?;
            }
        }
        root.present()?;
    }
    Ok(svg)
}

/// Maps `[0, 1]` to a diverging orange-white-blue scale.
fn diverging_color(share: f64) -> RGBColor {
    let (end, strength) = match share.clamp(0.0, 1.0) {
        share if share < 0.5 => (ORANGE, 1.0 - 2.0 * share),
        share => (BLUE, 2.0 * share - 1.0),
    };
    let part = |part: u8| (255.0 - strength * f64::from(255 - part)) as u8;
    RGBColor(part(end.0), part(end.1), part(end.2))
}
