//! Artifacts and report of a re-identification job.

use super::history::{Epoch, HISTOGRAM_BIN_WIDTH, History, RetrievalEvaluation};
use super::job::{Encoder, Scores, TrainResult};
use crate::report::{
    Axis, Chart, Drawing, Figure, Files, Report, ReportError, Scale, Series, Style, Table,
    read_json,
};
use serde::{Deserialize, Serialize};

/// Contents of `model.json`: the architecture of `model.safetensors`.
#[derive(Debug, Serialize, Deserialize)]
pub struct ModelFile {
    format: String,
    encoder: Encoder,
}

impl ModelFile {
    const FORMAT: &str = "reid.encoder/1";

    pub(super) fn new(encoder: &Encoder) -> Self {
        Self {
            format: Self::FORMAT.to_owned(),
            encoder: encoder.clone(),
        }
    }

    /// Returns the encoder architecture.
    ///
    /// # Errors
    /// Returns an error if the format is unknown or the input size is out of range.
    pub fn encoder(self) -> Result<Encoder, String> {
        let [height, width] = [self.encoder.height, self.encoder.width];
        if self.format != Self::FORMAT {
            let format: String = self.format.chars().take(40).collect();
            return Err(format!(
                "expected format {:?}, got {format:?}",
                Self::FORMAT
            ));
        }
        if ![height, width]
            .iter()
            .all(|side| Encoder::INPUT_SIZE_RANGE.contains(side))
        {
            let (low, high) = (
                Encoder::INPUT_SIZE_RANGE.start(),
                Encoder::INPUT_SIZE_RANGE.end(),
            );
            return Err(format!(
                "expected height and width from {low} to {high}, got {height} and {width}"
            ));
        }
        Ok(self.encoder)
    }
}

/// Returns the retrieval metrics as `(name, percent)` pairs.
fn named_scores(scores: &Scores) -> [(&'static str, f64); 5] {
    let [first, fifth, tenth] = scores.cmc;
    [
        ("mAP", scores.mean_ap),
        ("rank-1", first),
        ("rank-5", fifth),
        ("rank-10", tenth),
        ("mINP", scores.mean_inp),
    ]
    .map(|(name, value)| (name, 100.0 * f64::from(value)))
}

/// Returns the job's summary metrics; empty without identity labels.
pub(super) fn metrics(trained: &TrainResult) -> Vec<(String, f64)> {
    let Some([before, after]) = &trained.scores else {
        return Vec::new();
    };
    let owned = |(name, value): (&str, f64)| (name.to_owned(), value);
    let mut metrics: Vec<_> = named_scores(after).map(owned).into();
    let before = named_scores(before)[0].1;
    metrics.push(owned(("mAP before training", before)));
    metrics
}

/// Builds the report: scores before and after training, clusters per epoch, and distance
/// histograms.
pub(super) fn report(title: &str, files: &dyn Files) -> Result<Report, ReportError> {
    let Some(history) = read_json::<History>(files, "history.json")? else {
        return Ok(Report::default());
    };
    let mut report = Report {
        tables: vec![table(&history)],
        figures: Vec::new(),
    };
    if !history.epochs.is_empty() {
        report.figures.push(clusters(title, &history));
    }
    if let (Some(before), Some(after)) = (&history.before, &history.after)
        && after.scores.is_some()
    {
        report.figures.push(distances(title, before, after));
    }
    Ok(report)
}

fn table(history: &History) -> Table {
    let looks = [
        ("before training", &history.before),
        ("after training", &history.after),
    ];
    let known = looks
        .into_iter()
        .filter_map(|(name, found)| Some((name, found.as_ref()?.scores?)));
    let rows: Vec<Vec<String>> = known
        .map(|(name, scores)| {
            let values = named_scores(&scores).map(|(_, value)| format!("{value:.1} %"));
            std::iter::once(name.to_owned()).chain(values).collect()
        })
        .collect();
    let sheet = "gallery.png: each query (blue), followed by its top-ranked gallery images";
    if let (Some(_), Some(after)) = (rows.first(), &history.after) {
        let queries = after.scores.map_or(0, |scores| scores.queries);
        let note = format!(
            "{queries} queries, cross-camera evaluation (Market-1501 protocol)\n{sheet}\n(green: same identity; orange: different identity)\n"
        );
        let columns = [
            ("encoder", false),
            ("mAP", true),
            ("rank-1", true),
            ("rank-5", true),
            ("rank-10", true),
            ("mINP", true),
        ];
        return Table {
            columns: columns.to_vec(),
            rows,
            note,
        };
    }
    let last = history.epochs.last().cloned().unwrap_or_default();
    Table {
        columns: vec![("clusters", true), ("outliers", true)],
        rows: vec![vec![last.clusters.to_string(), last.outliers.to_string()]],
        note: format!(
            "file names have no identity labels, so mAP and CMC cannot be computed\n{sheet}\n"
        ),
    }
}

fn clusters(title: &str, history: &History) -> Figure {
    let points = |value: fn(&Epoch) -> u32| {
        let epochs = (1u32..).zip(&history.epochs);
        epochs
            .map(|(epoch, each)| (f64::from(epoch), f64::from(value(each))))
            .collect()
    };
    let series = |name, style, points| Series {
        name,
        style,
        points,
        label: None,
    };
    Figure {
        name: "clusters",
        title: format!("{title}: clusters"),
        subtitle: "pseudo-label clusters and unclustered images per epoch".to_owned(),
        drawing: Drawing::Chart(Chart {
            x: Axis {
                title: "epoch",
                scale: Scale::Integer,
            },
            y: Axis {
                title: "count",
                scale: Scale::Linear(0),
            },
            series: vec![
                series("clusters", Style::Line, points(|epoch| epoch.clusters)),
                series("outliers", Style::Dashes, points(|epoch| epoch.outliers)),
            ],
        }),
    }
}

fn distances(title: &str, before: &RetrievalEvaluation, after: &RetrievalEvaluation) -> Figure {
    // Trim trailing empty bins.
    let all = [
        &before.positive_histogram,
        &after.positive_histogram,
        &after.negative_histogram,
    ];
    let last = |counts: &&Vec<u32>| counts.iter().rposition(|count| *count > 0);
    let shown = all.iter().filter_map(last).max().map_or(0, |last| last + 1);
    let shares = |counts: &[u32]| {
        let all: u64 = counts.iter().map(|count| u64::from(*count)).sum();
        let share = |(bin, count): (u32, &u32)| {
            let middle = (f64::from(bin) + 0.5) * HISTOGRAM_BIN_WIDTH;
            (middle, 100.0 * f64::from(*count) / all.max(1) as f64)
        };
        (0..).zip(counts).take(shown).map(share).collect::<Vec<_>>()
    };
    let series = |name, style, counts| Series {
        name,
        style,
        points: shares(counts),
        label: None,
    };
    Figure {
        name: "distances",
        title: format!("{title}: distances"),
        subtitle: "cross-camera image pairs (less overlap is better)".to_owned(),
        drawing: Drawing::Chart(Chart {
            x: Axis {
                title: "squared embedding distance",
                scale: Scale::Linear(1),
            },
            y: Axis {
                title: "pairs (%)",
                scale: Scale::Linear(0),
            },
            series: vec![
                series(
                    "positive pairs, before training",
                    Style::Dots,
                    &before.positive_histogram,
                ),
                series(
                    "positive pairs, after",
                    Style::Line,
                    &after.positive_histogram,
                ),
                series(
                    "negative pairs, after",
                    Style::Dashes,
                    &after.negative_histogram,
                ),
            ],
        }),
    }
}
