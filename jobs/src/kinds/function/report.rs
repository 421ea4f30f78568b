//! `result.json` and the report of `evolve.function`.

use super::job::{FunctionJob, Point};
use crate::report::{
    Axis, Chart, Drawing, Figure, Files, Report, ReportError, Scale, Series, Style, Table,
    read_json, thousands,
};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// Contents of `result.json`.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct ResultFile {
    format: String,
    metrics: BTreeMap<String, f64>,
    job: FunctionJob,
    /// Point with the lowest objective value that the search found.
    point: Option<Point>,
    /// Best and mean objective value after each generation.
    history: Vec<(f64, f64)>,
}

impl ResultFile {
    pub(super) fn new(
        job: &FunctionJob,
        metrics: &[(String, f64)],
        point: Option<&Point>,
        history: &[(f64, f64)],
    ) -> Self {
        Self {
            format: "evolve.function/1".to_owned(),
            metrics: metrics.iter().cloned().collect(),
            job: job.clone(),
            point: point.cloned(),
            history: history.to_vec(),
        }
    }
}

/// Builds the report: the best value and the convergence plot.
pub(super) fn report(title: &str, files: &dyn Files) -> Result<Report, ReportError> {
    let Some(result) = read_json::<ResultFile>(files, "result.json")? else {
        return Ok(Report::default());
    };
    let name = result.job.call.function.name();
    let best = result.metrics.get("best").copied().unwrap_or(f64::NAN);
    let columns = [
        ("function", false),
        ("dimensions", true),
        ("evaluations", true),
        ("best value", true),
    ];
    let table = Table {
        columns: columns.to_vec(),
        rows: vec![vec![
            name.to_owned(),
            result.job.dimensions.to_string(),
            thousands(result.job.evaluations()),
            format!("{best:.3e}"),
        ]],
        note: "global minimum: 0\n".to_owned(),
    };
    let curve = |value: fn(&(f64, f64)) -> f64| {
        let points = result.history.iter().enumerate();
        points
            .map(|(number, each)| (number as f64, value(each)))
            .collect()
    };
    let series = |name, style, points| Series {
        name,
        style,
        points,
        label: None,
    };
    let picture = Figure {
        name: "convergence",
        title: format!("{title}: convergence"),
        subtitle: format!(
            "{name} in {} dimensions; lower is better",
            result.job.dimensions
        ),
        drawing: Drawing::Chart(Chart {
            x: Axis {
                title: "generation",
                scale: Scale::Integer,
            },
            y: Axis {
                title: "value",
                scale: Scale::Linear(2),
            },
            series: vec![
                series(
                    "mean of the population",
                    Style::Dashes,
                    curve(|each| each.1),
                ),
                series("best of the population", Style::Line, curve(|each| each.0)),
            ],
        }),
    };
    Ok(Report {
        tables: vec![table],
        figures: vec![picture],
    })
}
