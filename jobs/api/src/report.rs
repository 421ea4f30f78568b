//! Kind-independent job reports: tables and figures. A kind builds them from its artifacts; the CLI
//! prints, renders and saves them.

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::io::Read;

/// Access to a job's artifacts by name. Per-generation files (`population/NNN.json`) appear as a
/// single `population.json`.
pub trait Files {
    /// Opens the job's output file `name`, or returns `None` if the job has not written it.
    fn open(&self, name: &str) -> Option<Box<dyn Read + '_>>;
}

/// Error for a job output file that cannot be parsed when building a report.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{file}: {reason}")]
pub struct ReportError {
    /// Name of the artifact.
    pub file: String,
    /// Parse error message.
    pub reason: String,
}

/// Reads a JSON artifact, ignoring unknown fields. Returns `None` if the job has not written it.
///
/// # Errors
/// Returns an error if the file is not valid JSON or lacks a field.
pub fn read_json<T: DeserializeOwned>(
    files: &dyn Files,
    name: &str,
) -> Result<Option<T>, ReportError> {
    let Some(file) = files.open(name) else {
        return Ok(None);
    };
    let parsed = serde_json::from_reader(std::io::BufReader::new(file));
    parsed.map(Some).map_err(|error| ReportError {
        file: name.to_owned(),
        reason: error.to_string(),
    })
}

/// Tables and figures that present a job's results.
#[derive(Debug, Clone, PartialEq, Default)]
pub struct Report {
    /// Tables in display order.
    pub tables: Vec<Table>,
    /// Figures, most important first.
    pub figures: Vec<Figure>,
}

/// A table that fits in 80 columns.
#[derive(Debug, Clone, PartialEq)]
pub struct Table {
    /// Column headings, each with a flag that marks numeric columns.
    pub columns: Vec<(&'static str, bool)>,
    /// Rows, with one string per column.
    pub rows: Vec<Vec<String>>,
    /// Footnote that explains the columns, in lines of at most 80 characters.
    pub note: String,
}

/// A figure of a report.
#[derive(Debug, Clone, PartialEq)]
pub struct Figure {
    /// File stem of the figure, also its name in `evoring plot --name`.
    pub name: &'static str,
    /// Title shown above the figure.
    pub title: String,
    /// One-line subtitle of the figure.
    pub subtitle: String,
    /// Contents of the figure.
    pub drawing: Drawing,
}

/// Contents of a figure.
#[derive(Debug, Clone, PartialEq)]
pub enum Drawing {
    /// A chart of data series on two axes.
    Chart(Chart),
    /// A figure of cell grids, with the legend labels for highlighted and plain cells.
    Cells(Vec<Cells>, [&'static str; 2]),
    /// A node-link diagram, drawn once per set of node colors.
    Graph(Graph),
    /// A figure of labeled rectangles in panels, with legend labels for highlighted and plain ones.
    Boxes(Vec<Panel>, [&'static str; 2]),
}

/// A titled figure panel that contains labeled rectangles.
#[derive(Debug, Clone, PartialEq)]
pub struct Panel {
    /// Heading of the panel.
    pub title: String,
    /// Boxes in drawing order, back to front.
    pub boxes: Vec<NamedBox>,
}

/// A labeled rectangle.
#[derive(Debug, Clone, PartialEq)]
pub struct NamedBox {
    /// Label drawn inside the box.
    pub name: String,
    /// Top-left corner, in normalized coordinates from 0 to 1.
    pub corner: [f64; 2],
    /// Width and height, normalized to the range 0 to 1.
    pub size: [f64; 2],
    /// Whether the box is highlighted.
    pub is_marked: bool,
}

/// A graph whose nodes are colored by a value.
#[derive(Debug, Clone, PartialEq)]
pub struct Graph {
    /// Node positions, in normalized coordinates from 0 to 1.
    pub nodes: Vec<[f64; 2]>,
    /// Edges as pairs of node indices.
    pub edges: Vec<[u32; 2]>,
    /// Heading and per-node color values (0 to 1) for each drawing of the graph.
    pub shares: Vec<(String, Vec<f64>)>,
    /// Legend label for the node values.
    pub meaning: &'static str,
}

/// A chart of data series on two axes.
#[derive(Debug, Clone, PartialEq)]
pub struct Chart {
    /// Horizontal axis.
    pub x: Axis,
    /// Vertical axis.
    pub y: Axis,
    /// Data series of the chart in drawing order, back to front.
    pub series: Vec<Series>,
}

/// A chart axis.
#[derive(Debug, Clone, PartialEq)]
pub struct Axis {
    /// Axis label, including the unit.
    pub title: &'static str,
    /// Scale and tick format.
    pub scale: Scale,
}

/// Scale and tick format of an axis.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Scale {
    /// Linear scale, with this many decimals in tick labels.
    Linear(usize),
    /// Linear scale with integer ticks.
    Integer,
    /// Logarithmic scale; values below 1 are clamped to 1.
    Logarithmic,
}

/// A data series of a chart.
#[derive(Debug, Clone, PartialEq)]
pub struct Series {
    /// Legend label.
    pub name: &'static str,
    /// Line or marker style.
    pub style: Style,
    /// Finite `(x, y)` points, ordered by `x`.
    pub points: Vec<(f64, f64)>,
    /// Text drawn next to the last point of the series.
    pub label: Option<String>,
}

/// Line or marker style of a series. Each style has its own color.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Style {
    /// A solid line.
    Line,
    /// A dashed line.
    Dashes,
    /// A step line: each value holds until the next point, and the last until the edge of the
    /// chart.
    Steps,
    /// A scatter plot; overlapping points are drawn once.
    Dots,
    /// A square marker, for a reference point.
    Square,
    /// A triangle marker, for the selected point.
    Triangle,
}

/// A grid of cells, indexed in row-major order.
#[derive(Debug, Clone, PartialEq)]
pub struct Cells {
    /// Heading of the grid.
    pub title: String,
    /// Number of cells.
    pub count: u32,
    /// Indices of the grid cells to highlight.
    pub marked: Vec<u32>,
}

/// Formats a number with thousands separators, as in `12,345`.
pub fn thousands(number: u64) -> String {
    let digits = number.to_string();
    let mut text = String::with_capacity(digits.len() + digits.len() / 3);
    for (index, digit) in digits.chars().enumerate() {
        if index > 0 && (digits.len() - index).is_multiple_of(3) {
            text.push(',');
        }
        text.push(digit);
    }
    text
}

/// Contents of `result.json` for most kinds. Depends only on the job, not on the cluster that ran
/// it.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct ResultFile<J> {
    format: String,
    metrics: BTreeMap<String, f64>,
    /// Parsed job configuration.
    pub job: J,
}

impl<J: Clone> ResultFile<J> {
    /// Creates the contents of `result.json`; `format` names the schema and its version.
    pub fn new(format: &str, job: &J, metrics: &[(String, f64)]) -> Self {
        Self {
            format: format.to_owned(),
            metrics: metrics.iter().cloned().collect(),
            job: job.clone(),
        }
    }
}

/// Serializes an artifact as pretty-printed JSON with a trailing newline.
pub fn json<T: Serialize>(value: &T) -> Vec<u8> {
    // Serializing plain data with string keys cannot fail.
    let mut text = serde_json::to_vec_pretty(value).unwrap_or_default();
    text.push(b'\n');
    text
}
