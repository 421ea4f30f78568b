//! `result.json` and the report of `evolve.command`.

use super::SearchDriver;
use super::selection::Member;
use crate::report::{
    Axis, Chart, Drawing, Figure, Files, Report, ReportError, Scale, Series, Style, Table,
    read_json, thousands,
};
use serde::{Deserialize, Serialize};
use serde_json::Value;

/// Maximum number of Pareto-optimal solutions that a search writes to `result.json`.
const SOLUTIONS: usize = 200;
/// Maximum number of solutions in the report table.
const SHOWN: usize = 10;
/// Maximum number of characters of a genome in the report table.
const GENOME: usize = 48;

/// Contents of `result.json`.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct ResultFile {
    format: String,
    evaluations: u32,
    failed: u32,
    /// Number of evaluations stopped early.
    stopped_early: u32,
    /// `minimize` or `maximize` for each objective.
    directions: Vec<String>,
    /// The best solution, or the Pareto front if there are several objectives.
    best: Vec<Solution>,
    /// Search progress over time, as `(evaluations, best, mean)` of the first objective.
    history: Vec<(u32, f64, f64)>,
}

#[derive(Debug, Clone, Serialize, Deserialize)]
struct Solution {
    values: Vec<f64>,
    genome: Value,
}

impl ResultFile {
    pub(super) fn new(search: &SearchDriver) -> Self {
        let goals = &search.settings.maximize;
        let solution = |member: &Member| {
            let values = member.values.iter().zip(goals);
            Solution {
                values: values
                    .map(|(value, is_max)| if *is_max { -value } else { *value })
                    .collect(),
                genome: search.space.json(&member.genome),
            }
        };
        let front = search.population.iter().filter(|member| member.front == 0);
        let most = if goals.len() == 1 { 1 } else { SOLUTIONS };
        let mut best: Vec<Solution> = front.take(most).map(solution).collect();
        best.sort_by(|a, b| a.values[0].total_cmp(&b.values[0]));
        Self {
            format: "evolve.command/1".to_owned(),
            evaluations: search.evaluated(),
            failed: search.failed,
            stopped_early: search.stopped_early,
            directions: goals
                .iter()
                .map(|is_max| if *is_max { "maximize" } else { "minimize" }.to_owned())
                .collect(),
            best,
            history: search.history.clone(),
        }
    }

    /// Returns the job's summary metrics.
    pub(super) fn metrics(&self) -> Vec<(String, f64)> {
        let best = match (&self.best[..], self.directions.len()) {
            ([best, ..], 1) => ("best", best.values[0]),
            _ => ("solutions", self.best.len() as f64),
        };
        let numbers = [
            best,
            ("evaluations", self.evaluations.into()),
            ("failed", self.failed.into()),
        ];
        numbers
            .map(|(name, value)| (name.to_owned(), value))
            .to_vec()
    }
}

/// Builds the report: the best solutions and the convergence plot.
pub(super) fn report(title: &str, files: &dyn Files) -> Result<Report, ReportError> {
    let Some(result) = read_json::<ResultFile>(files, "result.json")? else {
        return Ok(Report::default());
    };
    let row = |solution: &Solution| {
        let values = solution.values.iter().map(|value| format!("{value:.4}"));
        let genome = solution.genome.to_string();
        let mut shown: String = genome.chars().take(GENOME).collect();
        if shown.len() < genome.len() {
            shown.push('…');
        }
        vec![values.collect::<Vec<_>>().join(", "), shown]
    };
    let step = result.best.len().div_ceil(SHOWN).max(1);
    let rows: Vec<Vec<String>> = result.best.iter().step_by(step).map(row).collect();
    let shown = match rows.len() == result.best.len() {
        true => String::new(),
        false => format!(
            "{} of {} Pareto-optimal solutions\n",
            rows.len(),
            result.best.len()
        ),
    };
    let early = match result.stopped_early {
        0 => String::new(),
        count => format!(", {} stopped early", thousands(count.into())),
    };
    let table = Table {
        columns: vec![("values", true), ("genome", false)],
        rows,
        note: format!(
            "{shown}{} evaluations, {} failed{early}; all are in results.jsonl\n",
            thousands(result.evaluations.into()),
            thousands(result.failed.into())
        ),
    };
    let mut pictures = vec![values(title, &result)];
    if result.directions.len() == 2 {
        pictures.insert(0, front(title, &result));
    }
    Ok(Report {
        tables: vec![table],
        figures: pictures,
    })
}

fn series(name: &'static str, style: Style, points: Vec<(f64, f64)>) -> Series {
    Series {
        name,
        style,
        points,
        label: None,
    }
}

fn chart(x: &'static str, scale: Scale, y: &'static str, series: Vec<Series>) -> Drawing {
    let axis = |title, scale| Axis { title, scale };
    Drawing::Chart(Chart {
        x: axis(x, scale),
        y: axis(y, Scale::Linear(3)),
        series,
    })
}

/// Plots the best and mean objective value against the number of evaluations.
fn values(title: &str, result: &ResultFile) -> Figure {
    let curve = |value: fn(&(u32, f64, f64)) -> f64| {
        let points = result.history.iter();
        points.map(|each| (each.0.into(), value(each))).collect()
    };
    let drawn = vec![
        series(
            "mean of the population",
            Style::Dashes,
            curve(|each| each.2),
        ),
        series("best of the population", Style::Line, curve(|each| each.1)),
    ];
    Figure {
        name: "convergence",
        title: format!("{title}: convergence"),
        subtitle: "first objective".to_owned(),
        drawing: chart("evaluations", Scale::Integer, "value", drawn),
    }
}

/// Plots the Pareto front of two objectives.
fn front(title: &str, result: &ResultFile) -> Figure {
    let points = result.best.iter();
    let points = points
        .map(|solution| (solution.values[0], solution.values[1]))
        .collect();
    Figure {
        name: "pareto",
        title: format!("{title}: Pareto front"),
        subtitle: "non-dominated solutions".to_owned(),
        drawing: chart(
            "objective 1",
            Scale::Linear(3),
            "objective 2",
            vec![series("solutions", Style::Dots, points)],
        ),
    }
}
