//! Tables and plots of an attribution job.

use super::job::{Curves, MapScores, Scores};
use crate::report::{
    Axis, Chart, Drawing, Figure, Files, Report, ReportError, Scale, Series, Style, Table,
    read_json,
};

pub(super) fn report(title: &str, files: &dyn Files) -> Result<Report, ReportError> {
    let Some(scores) = read_json::<Scores>(files, "scores.json")? else {
        return Ok(Report::default());
    };
    let [insertion, deletion] = [
        (
            "insertion",
            "pixels are inserted in order of attribution (higher is better)",
        ),
        (
            "deletion",
            "pixels are deleted in order of attribution (lower is better)",
        ),
    ]
    .map(|(name, subtitle)| curves(title, name, subtitle, &scores.maps));
    Ok(Report {
        tables: vec![table(&scores)],
        figures: vec![insertion, deletion],
    })
}

fn table(scores: &Scores) -> Table {
    let has_places = scores.maps.iter().any(|map| map.relevance_mass.is_some());
    let mut columns = vec![
        ("method", false),
        ("insertion", true),
        ("deletion", true),
        ("difference", true),
    ];
    if has_places {
        columns.extend([("on shape", true), ("on stripes", true)]);
    }
    let row = |map: &MapScores| {
        let Curves {
            insertion,
            deletion,
        } = &map.curves;
        let areas = [
            Curves::area(insertion),
            Curves::area(deletion),
            map.curves.faithfulness(),
        ];
        let mut row = vec![map.kind.name().to_owned()];
        row.extend(areas.map(|area| format!("{area:.3}")));
        let places = map.relevance_mass.iter().flatten();
        row.extend(places.map(|share| format!("{:.1} %", 100.0 * share)));
        // A corrupt file may have relevance mass for only some methods.
        row.resize(columns.len(), String::new());
        row
    };
    let rows = scores.maps.iter().map(row).collect();
    Table {
        columns,
        rows,
        note: "insertion, deletion: area under the curve of the predicted class probability as\npixels are inserted or deleted in order of attribution; a larger difference is\nmore faithful. overview.png shows the methods in this order; maps.zip has the\nmaps of the first method for every image\n"
            .to_owned(),
    }
}

/// Plots insertion or deletion curves of the learned-rules method and the best baseline.
fn curves(title: &str, name: &'static str, subtitle: &str, maps: &[MapScores]) -> Figure {
    let others = maps.iter().skip(1);
    let best = others.max_by(|a, b| a.curves.faithfulness().total_cmp(&b.curves.faithfulness()));
    let shown = maps.first().into_iter().chain(best);
    let series = |(map, style): (&MapScores, Style)| {
        let curve = match name {
            "insertion" => &map.curves.insertion,
            _ => &map.curves.deletion,
        };
        let last = (curve.len().max(2) - 1) as f64;
        let points = curve.iter().enumerate();
        Series {
            name: map.kind.name(),
            style,
            points: points
                .map(|(step, share)| (100.0 * step as f64 / last, 100.0 * share))
                .collect(),
            label: None,
        }
    };
    Figure {
        name,
        title: format!("{title}: {name}"),
        subtitle: subtitle.to_owned(),
        drawing: Drawing::Chart(Chart {
            x: Axis {
                title: "pixels changed (%)",
                scale: Scale::Linear(0),
            },
            y: Axis {
                title: "probability of the predicted class (%)",
                scale: Scale::Linear(0),
            },
            series: shown
                .zip([Style::Line, Style::Dashes])
                .map(series)
                .collect(),
        }),
    }
}
