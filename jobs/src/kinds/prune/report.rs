//! Report of a pruning job: results table, fitness curve, size-accuracy plots and kept filters.

use crate::report::{
    Axis, Cells, Chart, Drawing, Figure, Files, Report, ReportError, Scale, Series, Style, Table,
    read_json, thousands,
};
use serde::Deserialize;
use std::collections::BTreeSet;

/// Minimum ratio of 95th to 5th percentile candidate size for plotting a Pareto front.
const MIN_SIZE_SPREAD: f64 = 1.2;

/// Fields of `result.json` that the report uses.
#[derive(Deserialize)]
struct ResultFile {
    rows: Vec<Row>,
    winner: Winner,
}

#[derive(Deserialize)]
struct Row {
    name: String,
    parameters: u64,
    macs: u64,
    bytes: u64,
    correct: u64,
    total: u64,
    compression: f64,
}

/// Size and fitness score of the network selected by the search.
#[derive(Deserialize)]
struct Winner {
    parameters: u64,
    fitness_correct: u64,
    fitness_total: u64,
}

/// Fields of `measured.json` that the report uses.
#[derive(Deserialize)]
struct MeasuredFile {
    rows: Vec<Measured>,
}

#[derive(Deserialize)]
struct Measured {
    name: String,
    nanoseconds_per_image: u64,
}

/// Fields of `model.json` that the report uses.
#[derive(Deserialize)]
pub(super) struct ModelFile {
    name: String,
    parameters: u64,
    full_parameters: u64,
    layers: Vec<Layer>,
}

#[derive(Deserialize)]
struct Layer {
    kind: String,
    /// Filter count of this layer in the unpruned network; `None` if the layer is not prunable.
    full_filters: Option<u32>,
    kept: Option<Vec<u32>>,
}

/// Fields of `population.json` that the report uses.
#[derive(Deserialize)]
struct PopulationFile {
    generations: Vec<Vec<Individual>>,
}

#[derive(Deserialize)]
struct Individual {
    correct: u64,
    total: u64,
    parameters: u64,
    fitness: f64,
}

/// Builds a pruning job's tables and plots from whichever artifacts exist.
pub(super) fn report(title: &str, files: &dyn Files) -> Result<Report, ReportError> {
    let result: Option<ResultFile> = read_json(files, "result.json")?;
    let measured: Option<MeasuredFile> = read_json(files, "measured.json")?;
    let model: Option<ModelFile> = read_json(files, "model.json")?;
    let population: Option<PopulationFile> = read_json(files, "population.json")?;
    let generations = population.map(|file| file.generations).unwrap_or_default();
    let mut report = Report::default();
    if let Some(result) = &result {
        report.tables.push(table(result, measured.as_ref()));
    }
    if generations.iter().any(|members| !members.is_empty()) {
        report.figures.push(fitness(title, &generations));
    }
    if has_trade_off(&generations) {
        let front = front(title, &generations, result.as_ref(), model.as_ref());
        report.figures.push(front);
    }
    let compared = result.as_ref().map(|result| comparison(title, result));
    report.figures.extend(compared);
    report
        .figures
        .extend(model.map(|model| filters(title, model)));
    Ok(report)
}

/// Returns a network's label in the pruning results table; fine-tuned variants are indented.
fn row_title(name: &str) -> &str {
    match name {
        "full" => "unpruned network",
        "full_finetuned" => "  fine-tuned",
        "compressed_before" => "evolved",
        "l1_same_widths_before" => "L1, same widths",
        "l1_best_before" => "L1, best widths",
        "random_before" => "random search",
        "compressed_after" | "l1_same_widths_after" | "l1_best_after" | "random_after" => {
            "  fine-tuned"
        }
        other => other,
    }
}

fn table(result: &ResultFile, measured: Option<&MeasuredFile>) -> Table {
    let row = |row: &Row| {
        let rows = measured.map_or(&[][..], |file| &file.rows);
        let time = rows.iter().find(|measured| measured.name == row.name);
        let milliseconds =
            |time: &Measured| format!("{:.4}", time.nanoseconds_per_image as f64 / 1e6);
        vec![
            row_title(&row.name).to_owned(),
            thousands(row.parameters),
            format!("{:.1} x", row.compression),
            thousands(row.macs),
            thousands(row.bytes),
            time.map_or_else(|| "-".to_owned(), milliseconds),
            format!("{:.2} %", percent(row.correct, row.total)),
        ]
    };
    let images = thousands(result.rows.first().map_or(0, |row| row.total));
    let columns = [
        ("model", false),
        ("params", true),
        ("ratio", true),
        ("MACs", true),
        ("bytes", true),
        ("ms/image", true),
        ("accuracy", true),
    ];
    Table {
        columns: columns.to_vec(),
        rows: result.rows.iter().map(row).collect(),
        note: format!(
            "ratio: compression ratio; MACs: multiply-accumulates per image; ms/image: CPU\ntime on one thread, fastest of several batches; accuracy: on {images} test images\n"
        ),
    }
}

fn percent(correct: u64, total: u64) -> f64 {
    100.0 * correct as f64 / total.max(1) as f64
}

pub(super) fn series(name: &'static str, style: Style, points: Vec<(f64, f64)>) -> Series {
    Series {
        name,
        style,
        points,
        label: None,
    }
}

/// Plots the best and mean fitness of each generation.
fn fitness(title: &str, generations: &[Vec<Individual>]) -> Figure {
    let points = |value: fn(&[Individual]) -> f64| {
        let numbered = generations.iter().enumerate();
        let filled = numbered.filter(|(_, members)| !members.is_empty());
        filled
            .map(|(number, members)| (number as f64, value(members)))
            .collect::<Vec<_>>()
    };
    let best = |members: &[Individual]| {
        let all = members.iter().map(|member| member.fitness);
        all.fold(f64::NEG_INFINITY, f64::max)
    };
    let mean = |members: &[Individual]| {
        members.iter().map(|member| member.fitness).sum::<f64>() / members.len() as f64
    };
    Figure {
        name: "fitness",
        title: format!("{title}: fitness"),
        subtitle: format!(
            "fitness = accuracy on the fitness set + size term; {} generations, numbered from 0",
            generations.len()
        ),
        drawing: Drawing::Chart(Chart {
            x: Axis {
                title: "generation",
                scale: Scale::Integer,
            },
            y: Axis {
                title: "fitness",
                scale: Scale::Linear(3),
            },
            series: vec![
                series("best of the generation", Style::Line, points(best)),
                series("mean of the generation", Style::Dashes, points(mean)),
            ],
        }),
    }
}

/// An evaluated network as `(parameters, correct predictions, images)`.
type EvaluatedNetwork = (u64, u64, u64);

fn point((parameters, correct, total): EvaluatedNetwork) -> (f64, f64) {
    (parameters as f64, percent(correct, total))
}

/// Returns whether candidate sizes vary enough to plot a Pareto front. They do not if the search
/// fits every candidate to the target size.
fn has_trade_off(generations: &[Vec<Individual>]) -> bool {
    let nets = generations.iter().flatten();
    let mut sizes: Vec<u64> = nets.map(|net| net.parameters).collect();
    sizes.sort_unstable();
    // Trim outliers such as the unpruned network.
    let few = sizes.len() / 20;
    match (sizes.get(few), sizes.iter().rev().nth(few)) {
        (Some(&least), Some(&most)) => most as f64 > MIN_SIZE_SPREAD * least as f64,
        _ => false,
    }
}

/// Plots accuracy against size for the networks in the results table.
fn comparison(title: &str, result: &ResultFile) -> Figure {
    let points = |is_wanted: &dyn Fn(&str) -> bool| {
        let rows = result.rows.iter().filter(|row| is_wanted(&row.name));
        let mut points: Vec<(f64, f64)> = rows
            .map(|row| point((row.parameters, row.correct, row.total)))
            .collect();
        points.sort_by(|a, b| a.0.total_cmp(&b.0));
        points
    };
    let evolved = points(&|name| name == "compressed_after");
    let label = evolved
        .last()
        .map(|(size, accuracy)| format!("{} parameters, {accuracy:.2} %", thousands(*size as u64)));
    let is_other = |name: &str| name.ends_with("_after") && name != "compressed_after";
    let drawn = vec![
        series(
            "unpruned network",
            Style::Square,
            points(&|name| name.starts_with("full")),
        ),
        series("baselines", Style::Dots, points(&is_other)),
        Series {
            label,
            ..series("evolved", Style::Triangle, evolved)
        },
    ];
    let subtitle = "after fine-tuning, on the test set";
    size_and_accuracy("comparison", title, subtitle, drawn)
}

/// Plots accuracy against size for all evaluated candidates, with their Pareto front.
fn front(
    title: &str,
    generations: &[Vec<Individual>],
    result: Option<&ResultFile>,
    model: Option<&ModelFile>,
) -> Figure {
    let all = generations.iter().flatten();
    let nets: BTreeSet<EvaluatedNetwork> = all
        .map(|net| (net.parameters.max(1), net.correct, net.total))
        .collect();
    let points: Vec<(f64, f64)> = nets.iter().copied().map(point).collect();
    let front = pareto(&points);
    let mut drawn = vec![
        series("candidate", Style::Dots, points),
        series("Pareto front", Style::Steps, front),
    ];
    let full_size = model.map(|model| model.full_parameters);
    let full = nets.iter().find(|(size, _, _)| Some(*size) == full_size);
    drawn.extend(full.map(|full| series("unpruned network", Style::Square, vec![point(*full)])));
    drawn.extend(result.map(|result| {
        let winner = &result.winner;
        let (correct, total) = (winner.fitness_correct, winner.fitness_total);
        let (size, accuracy) = point((winner.parameters, correct, total));
        let size_text = thousands(winner.parameters);
        Series {
            label: Some(format!("{size_text} parameters, {accuracy:.2} %")),
            ..series("selected", Style::Triangle, vec![(size, accuracy)])
        }
    }));
    let subtitle = "all candidates before fine-tuning, on the fitness set";
    size_and_accuracy("pareto", title, subtitle, drawn)
}

pub(super) fn size_and_accuracy(
    name: &'static str,
    title: &str,
    subtitle: &str,
    series: Vec<Series>,
) -> Figure {
    Figure {
        name,
        title: format!("{title}: size and accuracy"),
        subtitle: subtitle.to_owned(),
        drawing: Drawing::Chart(Chart {
            x: Axis {
                title: "parameters (log scale)",
                scale: Scale::Logarithmic,
            },
            y: Axis {
                title: "accuracy (%)",
                scale: Scale::Linear(1),
            },
            series,
        }),
    }
}

/// Returns the Pareto front of `(size, accuracy)` points sorted by size.
fn pareto(nets: &[(f64, f64)]) -> Vec<(f64, f64)> {
    let mut front: Vec<(f64, f64)> = Vec::new();
    for &(size, accuracy) in nets {
        match front.last_mut() {
            Some(last) if accuracy <= last.1 => {}
            Some(last) if size == last.0 => last.1 = accuracy,
            _ => front.push((size, accuracy)),
        }
    }
    front
}

/// Plots the kept filters of each layer.
pub(super) fn filters(title: &str, model: ModelFile) -> Figure {
    let subtitle = format!(
        "{}: {} of {} parameters kept ({:.1}x compression)",
        model.name,
        thousands(model.parameters),
        thousands(model.full_parameters),
        model.full_parameters as f64 / model.parameters.max(1) as f64
    );
    let layers = model
        .layers
        .into_iter()
        .filter_map(|layer| Some((layer.kind, layer.full_filters?, layer.kept?)));
    let cells = |(place, (kind, count, marked)): (usize, (String, u32, Vec<u32>))| {
        let (name, unit) = match kind.as_str() {
            "conv" => ("convolution", "filters"),
            "dense" => ("dense", "units"),
            other => (other, "filters"),
        };
        let share = 100.0 * marked.len() as f64 / f64::from(count.max(1));
        let title = format!(
            "layer {}, {name}: {} of {} {unit} kept ({share:.0} %)",
            place + 1,
            thousands(marked.len() as u64),
            thousands(count.into())
        );
        Cells {
            title,
            count,
            marked,
        }
    };
    Figure {
        name: "filters",
        title: format!("{title}: filters"),
        subtitle,
        drawing: Drawing::Cells(layers.enumerate().map(cells).collect(), ["kept", "removed"]),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The size-accuracy Pareto front contains exactly the non-dominated points.
    #[test]
    fn pareto_front_is_the_non_dominated_set() {
        let mut nets: Vec<(f64, f64)> = (0..60u32)
            .map(|k| (f64::from(1 + k * 7 % 13), f64::from(k * 11 % 17)))
            .collect();
        nets.sort_by(|a, b| a.0.total_cmp(&b.0).then(a.1.total_cmp(&b.1)));
        nets.dedup();
        let beaten = |net: &(f64, f64)| {
            nets.iter()
                .any(|other| other.0 <= net.0 && other.1 >= net.1 && other != net)
        };
        let expected: Vec<_> = nets.iter().filter(|net| !beaten(net)).copied().collect();
        assert_eq!(pareto(&nets), expected);
    }
}
