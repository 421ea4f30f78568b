//! SVG rendering of the plots in a job's report.

mod boxes;
mod cells;
mod chart;
mod graph;
mod style;

use crate::exit::Failure;
use evoring_jobs::report::{Drawing, Figure};

/// Renders a plot as SVG.
///
/// # Errors
/// Returns an error if the plot has too many elements.
pub fn draw(picture: &Figure) -> Result<String, Failure> {
    let svg = match &picture.drawing {
        Drawing::Chart(chart) => chart::draw(picture, chart),
        Drawing::Cells(groups, meanings) => cells::draw(picture, groups, *meanings),
        Drawing::Graph(graph) => graph::draw(picture, graph),
        Drawing::Boxes(panels, meanings) => boxes::draw(picture, panels, *meanings),
    };
    svg.map_err(|error| Failure::local(format_args!("plot {}", picture.name), error))
}

#[cfg(test)]
mod tests {
    use super::*;
    use evoring_jobs::report::{Axis, Cells, Chart, Graph, NamedBox, Panel, Scale, Series, Style};

    fn picture(drawing: Drawing) -> Figure {
        Figure {
            name: "test",
            title: "a < b".to_owned(),
            subtitle: "what is drawn".to_owned(),
            drawing,
        }
    }

    fn chart(points: &[(f64, f64)], scale: Scale) -> Drawing {
        let styles = [
            Style::Dots,
            Style::Steps,
            Style::Line,
            Style::Dashes,
            Style::Square,
            Style::Triangle,
        ];
        let series = styles.map(|style| Series {
            name: "series",
            style,
            points: points.to_vec(),
            label: (style == Style::Triangle).then(|| "the last point".to_owned()),
        });
        let axis = |title| Axis { title, scale };
        Drawing::Chart(Chart {
            x: axis("across"),
            y: axis("upwards"),
            series: series.to_vec(),
        })
    }

    // Every style and scale yields a complete SVG with titles, axes and labels, even with one
    // point, no points or NaN.
    #[test]
    fn every_chart_is_complete() {
        let many: Vec<(f64, f64)> = (0..500)
            .map(|k| (f64::from(k), f64::from(k * k % 97)))
            .collect();
        for scale in [Scale::Linear(2), Scale::Integer, Scale::Logarithmic] {
            for points in [&many[..], &[(3.0, 4.0)], &[], &[(f64::NAN, 1.0)]] {
                let svg = draw(&picture(chart(points, scale))).unwrap();
                assert!(svg.starts_with("<svg") && svg.trim_end().ends_with("</svg>"));
                assert!(svg.len() < 1 << 20, "{} bytes", svg.len());
                for text in ["a &lt; b", "what is drawn", "across", "upwards"] {
                    assert!(svg.contains(text), "{text} is missing");
                }
                assert_eq!(
                    svg.contains("the last point"),
                    points.len() > 1 || points == [(3.0, 4.0)]
                );
            }
        }
    }

    // Cells are drawn with headings and a legend; too many are rejected.
    #[test]
    fn cells_are_bounded() {
        let cells = |count| Cells {
            title: format!("group of {count}"),
            count,
            marked: vec![0, 7],
        };
        let drawing = Drawing::Cells(vec![cells(20), cells(1_500)], ["kept", "removed"]);
        let svg = draw(&picture(drawing)).unwrap();
        for text in ["group of 20", "group of 1500", "kept", "removed"] {
            assert!(svg.contains(text), "{text} is missing");
        }
        let drawing = Drawing::Cells(vec![cells(300_000)], ["kept", "removed"]);
        assert!(draw(&picture(drawing)).is_err());
    }

    // A graph is drawn once per set of values, tolerating invalid edges and positions; an oversized
    // one is rejected.
    #[test]
    fn graphs_are_bounded() {
        let graph = |nodes: usize| {
            Drawing::Graph(Graph {
                nodes: vec![[f64::NAN, 7.0]; nodes],
                edges: vec![[0, 1], [0, 9_999]],
                shares: ["one", "other"]
                    .map(|name| (name.to_owned(), vec![0.5, 2.0]))
                    .into(),
                meaning: "alike",
            })
        };
        let svg = draw(&picture(graph(2))).unwrap();
        for text in ["one", "other", "100 % alike", "50 % alike"] {
            assert!(svg.contains(text), "{text} is missing");
        }
        assert_eq!(svg.matches("<circle").count(), 2 * 2 * 2);
        assert!(draw(&picture(graph(20_000))).is_err());
    }

    // Boxes are drawn with their names, even at invalid positions; too many are rejected.
    #[test]
    fn boxes_are_bounded() {
        let panel = |boxes: usize| Panel {
            title: "scene".to_owned(),
            boxes: (0..boxes)
                .map(|number| NamedBox {
                    name: format!("n{number}"),
                    corner: [0.5 * number as f64, f64::NAN],
                    size: [0.3, 0.1],
                    is_marked: number == 1,
                })
                .collect(),
        };
        let drawing = |boxes| Drawing::Boxes(vec![panel(boxes); 5], ["new", "old"]);
        let svg = draw(&picture(drawing(4))).unwrap();
        for text in ["scene", "n0", "n1", "new", "old"] {
            assert!(svg.contains(text), "{text} is missing");
        }
        assert!(draw(&picture(drawing(2_001))).is_err());
    }
}
