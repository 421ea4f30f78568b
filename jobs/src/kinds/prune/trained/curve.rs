//! `curve.json` and the report that plots pruned networks' accuracy against size.

use super::super::calls::TuneResult;
use super::super::report::{filters, series, size_and_accuracy};
use super::size_search::SizeSearch;
use crate::driver::DriverError;
use crate::evolution::Chromosome;
use crate::network::NetworkSpec;
use crate::report::{
    Axis, Chart, Drawing, Figure, Files, Report, ReportError, Scale, Series, Style, Table,
    read_json, thousands,
};
use crate::step::error;
use serde::{Deserialize, Serialize};

/// Pruning method that produced a network.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum PruningMethod {
    /// Unpruned network.
    Full,
    /// Network pruned by the evolutionary search.
    Evolved,
    /// Best L1-norm pruning over random layer widths, with as many trials as the evolutionary
    /// search.
    L1BestWidths,
    /// L1-norm pruning at the layer widths of the evolved network.
    L1EvolvedWidths,
    /// L1-norm pruning that keeps the same fraction of every layer.
    L1Uniform,
    /// Uniform L1-norm pruning, fine-tuned for as many extra steps as the evolutionary search used.
    L1EqualBudget,
}

impl PruningMethod {
    fn title(self) -> &'static str {
        match self {
            Self::Full => "unpruned network",
            Self::Evolved => "evolved",
            Self::L1BestWidths => "L1, best widths",
            Self::L1EvolvedWidths => "L1, evolved widths",
            Self::L1Uniform => "L1, uniform",
            Self::L1EqualBudget => "L1, equal budget",
        }
    }
}

/// Contents of `curve.json`: accuracy by size and pruning method.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Curve {
    /// Step counts of the short fine-tuning (during the search) and of the long, final one.
    pub steps: [u32; 2],
    /// Size and accuracy of each tested network, sorted by compression, method and steps.
    pub rows: Vec<Row>,
    /// Best loss per target size and generation, as `[evolved, random-width baseline]`.
    pub losses: Vec<Vec<[f64; 2]>>,
}

/// Size and accuracy of one network after a given number of fine-tuning steps.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Row {
    /// Pruning method.
    pub net: PruningMethod,
    /// Target compression ratio.
    pub compression: f64,
    /// Number of kept filters in each prunable layer.
    pub widths: Vec<u32>,
    /// Parameter count.
    pub parameters: u64,
    /// Multiply-accumulates per image.
    pub macs: u64,
    /// Number of fine-tuning steps.
    pub steps: u32,
    /// Number of runs with different data orders that are averaged.
    pub runs: u32,
    /// Test accuracy in `[0, 1]`.
    pub accuracy: f64,
    /// Whether this network has the best validation accuracy among those of its target size.
    pub is_selected: bool,
}

impl Row {
    pub(super) fn new(
        network: &NetworkSpec,
        net: PruningMethod,
        genome: &Chromosome,
        steps: u32,
        size: Option<&SizeSearch>,
        trainings: &[TuneResult],
    ) -> Result<Self, DriverError> {
        let scores = trainings
            .iter()
            .filter_map(|training| training.scores.first());
        let (correct, total) = scores.fold((0, 0), |(correct, total), tuned| {
            let score = tuned.score;
            (
                correct + u64::from(score.correct),
                total + u64::from(score.total),
            )
        });
        if total == 0 || correct > total {
            let message =
                format!("fine-tuning: invalid score, {correct} correct of {total} images");
            return Err(error(message));
        }
        let small = network.pruned(genome);
        Ok(Self {
            net,
            compression: size.map_or(1.0, SizeSearch::compression),
            widths: network.widths(genome),
            parameters: small.parameters(),
            macs: small.macs(),
            steps,
            runs: trainings.len() as u32,
            accuracy: correct as f64 / total as f64,
            is_selected: false,
        })
    }

    /// Returns the key that orders result rows: compression, pruning method, fine-tuning steps.
    pub(super) fn sort_key(&self) -> (f64, PruningMethod, u32) {
        (self.compression, self.net, self.steps)
    }
}

impl Curve {
    /// Returns as job metrics the accuracy of each size's best model, then of all fine-tuned ones.
    pub(super) fn metrics(&self) -> Vec<(String, f64)> {
        let trained = || self.rows.iter().filter(|row| row.steps > 0);
        let given = trained().filter(|row| row.is_selected);
        let given = given.map(|row| (format!("{}x.accuracy", row.compression), row.accuracy));
        let all = trained().map(|row| {
            let title = row.net.title();
            let name = format!("{}x.{title}, {} steps", row.compression, row.steps);
            (name, row.accuracy)
        });
        given.chain(all).collect()
    }
}

/// Builds the size-accuracy report, or returns `None` if the job wrote no `curve.json`.
pub(in super::super) fn report(
    title: &str,
    files: &dyn Files,
) -> Result<Option<Report>, ReportError> {
    let Some(curve) = read_json::<Curve>(files, "curve.json")? else {
        return Ok(None);
    };
    let [short, long] = curve.steps;
    let mut pictures = vec![
        accuracy_figure("curve-short", title, &curve, short),
        accuracy_figure("curve", title, &curve, long),
        losses(title, &curve),
    ];
    let given = curve.rows.iter().find(|row| row.is_selected);
    if let Some(row) = given
        && let Some(model) = read_json(files, &format!("{}x/model.json", row.compression))?
    {
        pictures.push(filters(title, model));
    }
    Ok(Some(Report {
        tables: vec![table(&curve)],
        figures: pictures,
    }))
}

fn table(curve: &Curve) -> Table {
    let [short, long] = curve.steps;
    // One line per network; its rows are adjacent.
    let nets = curve
        .rows
        .chunk_by(|a, b| (a.compression, a.net) == (b.compression, b.net));
    let line = |rows: &[Row]| {
        let accuracy = |is_wanted: &dyn Fn(&Row) -> bool| {
            let row = rows.iter().find(|row| is_wanted(row));
            row.map_or_else(String::new, |row| {
                let mark = if row.is_selected { " *" } else { "" };
                format!("{:.2} %{mark}", 100.0 * row.accuracy)
            })
        };
        let row = &rows[0];
        vec![
            row.net.title().to_owned(),
            thousands(row.parameters),
            format!("{} x", row.compression),
            accuracy(&|row| row.steps == 0),
            accuracy(&|row| row.steps == short && row.runs > 1),
            accuracy(&|row| row.steps >= long && row.runs == 1),
        ]
    };
    let longest = curve.rows.iter().map(|row| row.steps).max().unwrap_or(0);
    Table {
        columns: vec![
            ("model", false),
            ("params", true),
            ("ratio", true),
            ("one-shot", true),
            ("short", true),
            ("long", true),
        ],
        rows: nets.map(line).collect(),
        note: format!(
            "test accuracy without fine-tuning, after {short} steps (as during the search) and\nafter {long}; L1, equal budget: fine-tuned for {longest} steps, the cost of search and\nfine-tuning together; *: the selected model\n"
        ),
    }
}

/// Plots accuracy against size after `steps` steps of fine-tuning.
fn accuracy_figure(name: &'static str, title: &str, curve: &Curve, steps: u32) -> Figure {
    let points = |is_wanted: &dyn Fn(&Row) -> bool| {
        let rows = curve.rows.iter().rev().filter(|row| is_wanted(row));
        rows.map(|row| (row.parameters as f64, 100.0 * row.accuracy))
            .collect::<Vec<_>>()
    };
    let of = |net| points(&|row: &Row| row.net == net && row.steps == steps);
    let mut drawn = vec![
        series("L1, uniform", Style::Dots, of(PruningMethod::L1Uniform)),
        series(
            "L1, best widths",
            Style::Dashes,
            of(PruningMethod::L1BestWidths),
        ),
        series("evolved", Style::Line, of(PruningMethod::Evolved)),
        series(
            "unpruned network",
            Style::Square,
            points(&|row| row.net == PruningMethod::Full),
        ),
    ];
    if steps == curve.steps[1] {
        let long = points(&|row| row.net == PruningMethod::L1EqualBudget);
        drawn.push(series("L1, equal budget", Style::Triangle, long));
    }
    let subtitle = format!("after {steps} steps of fine-tuning, on the test set");
    size_and_accuracy(name, title, &subtitle, drawn)
}

/// Plots best loss per generation at the highest compression: evolved against random widths.
fn losses(title: &str, curve: &Curve) -> Figure {
    let losses = curve.losses.last().map_or(&[][..], Vec::as_slice);
    let points = |which: usize| {
        let numbered = (0..).zip(losses);
        numbered
            .map(|(generation, losses)| (f64::from(generation), losses[which]))
            .collect()
    };
    let drawn: Vec<Series> = vec![
        series("L1, random widths", Style::Dashes, points(1)),
        series("evolved", Style::Line, points(0)),
    ];
    Figure {
        name: "fitness",
        title: format!("{title}: fitness"),
        subtitle: format!(
            "best loss on the fitness set after {} training steps, for the smallest model",
            curve.steps[0]
        ),
        drawing: Drawing::Chart(Chart {
            x: Axis {
                title: "generation",
                scale: Scale::Integer,
            },
            y: Axis {
                title: "loss",
                scale: Scale::Linear(3),
            },
            series: drawn,
        }),
    }
}
