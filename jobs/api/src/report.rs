//! What people see of a job's results: tables and pictures, in one form for all kinds. A kind fills
//! them in from the files that its jobs write; commands print, draw and store them.

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::io::Read;

/// Files of a job, by the names of its artifacts; generations (`population/NNN.json`) are one file,
/// `population.json`.
pub trait Files {
    /// Opens a file; `None` if the job has not written it.
    fn open(&self, name: &str) -> Option<Box<dyn Read + '_>>;
}

/// A file that is not what the kind writes.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{file}: {reason}")]
pub struct ReportError {
    /// The file.
    pub file: String,
    /// What does not fit.
    pub reason: String,
}

/// Reads a JSON file, of which unknown fields are ignored; `None` if the job has not written it.
///
/// # Errors
/// If it is not JSON, or lacks a field.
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

/// Everything to show.
#[derive(Debug, Clone, PartialEq, Default)]
pub struct Report {
    /// In the order of reading.
    pub tables: Vec<Table>,
    /// The most important first.
    pub pictures: Vec<Picture>,
}

/// A table, narrow enough for 80 characters.
#[derive(Debug, Clone, PartialEq)]
pub struct Table {
    /// Headings, and whether the column holds numbers.
    pub columns: Vec<(&'static str, bool)>,
    /// One text for each column.
    pub rows: Vec<Vec<String>>,
    /// What the columns mean, in lines of at most 80 characters.
    pub note: String,
}

/// A picture.
#[derive(Debug, Clone, PartialEq)]
pub struct Picture {
    /// Name of its file without the ending, and of the picture for `evoring plot --what`.
    pub name: &'static str,
    /// Title.
    pub title: String,
    /// One line below the title.
    pub subtitle: String,
    /// What is drawn.
    pub drawing: Drawing,
}

/// What a picture shows.
#[derive(Debug, Clone, PartialEq)]
pub enum Drawing {
    /// Series over two axes.
    Chart(Chart),
    /// Groups of cells of which some are marked, with the meaning of marked and unmarked.
    Cells(Vec<Cells>, [&'static str; 2]),
    /// Nodes and edges, once for each set of shares.
    Graph(Graph),
    /// Named boxes, with the meaning of marked and unmarked ones.
    Boxes(Vec<Panel>, [&'static str; 2]),
}

/// Named boxes under a heading.
#[derive(Debug, Clone, PartialEq)]
pub struct Panel {
    /// Heading.
    pub title: String,
    /// Later ones lie above earlier ones.
    pub boxes: Vec<NamedBox>,
}

/// A box with a name in it.
#[derive(Debug, Clone, PartialEq)]
pub struct NamedBox {
    /// Its name.
    pub name: String,
    /// Left and upper edge, from 0 to 1.
    pub corner: [f64; 2],
    /// Width and height, from 0 to 1.
    pub size: [f64; 2],
    /// Whether it is marked.
    pub is_marked: bool,
}

/// A graph whose nodes have a share of something, shown by their colour.
#[derive(Debug, Clone, PartialEq)]
pub struct Graph {
    /// Places, from 0 to 1.
    pub nodes: Vec<[f64; 2]>,
    /// Pairs of nodes.
    pub edges: Vec<[u32; 2]>,
    /// Heading, and the share of each node, from 0 to 1.
    pub shares: Vec<(String, Vec<f64>)>,
    /// What the shares are of.
    pub meaning: &'static str,
}

/// Series over two axes.
#[derive(Debug, Clone, PartialEq)]
pub struct Chart {
    /// From left to right.
    pub x: Axis,
    /// From below to above.
    pub y: Axis,
    /// Later ones lie above earlier ones.
    pub series: Vec<Series>,
}

/// An axis.
#[derive(Debug, Clone, PartialEq)]
pub struct Axis {
    /// What it measures, with the unit.
    pub title: &'static str,
    /// How its numbers lie.
    pub scale: Scale,
}

/// How the numbers of an axis lie.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Scale {
    /// Evenly, with labels of so many decimals.
    Linear(usize),
    /// Evenly, with labels at whole numbers alone.
    Whole,
    /// By their logarithm; numbers below 1 count as 1.
    Logarithmic,
}

/// Points of one meaning.
#[derive(Debug, Clone, PartialEq)]
pub struct Series {
    /// For the legend.
    pub name: &'static str,
    /// How they are drawn.
    pub style: Style,
    /// Points with finite numbers, from left to right.
    pub points: Vec<(f64, f64)>,
    /// Text beside the last point.
    pub label: Option<String>,
}

/// How a series is drawn; each style has a colour of its own.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Style {
    /// A line.
    Line,
    /// A dashed line.
    Dashes,
    /// A line of steps: each point's value holds until the next one, the last to the edge.
    Steps,
    /// A crowd of points; what lies on top of each other is drawn once.
    Dots,
    /// A square, for a point of reference.
    Square,
    /// A triangle, for the point that was chosen.
    Triangle,
}

/// A group of cells, numbered from left to right, row by row.
#[derive(Debug, Clone, PartialEq)]
pub struct Cells {
    /// Heading.
    pub title: String,
    /// Number of cells.
    pub count: u32,
    /// Those that are marked.
    pub marked: Vec<u32>,
}

/// `12,345`.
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

/// `result.json` of most kinds: what depends on the job alone.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct ResultFile<J> {
    format: String,
    metrics: BTreeMap<String, f64>,
    /// The job as it was understood.
    pub job: J,
}

impl<J: Clone> ResultFile<J> {
    /// Creates the file contents; `format` names the schema and its version.
    pub fn new(format: &str, job: &J, metrics: &[(String, f64)]) -> Self {
        Self {
            format: format.to_owned(),
            metrics: metrics.iter().cloned().collect(),
            job: job.clone(),
        }
    }
}

/// Indented JSON with a line end at the end, as jobs write their files.
pub fn json<T: Serialize>(value: &T) -> Vec<u8> {
    // Plain data with finite numbers and string keys always has a JSON form.
    let mut text = serde_json::to_vec_pretty(value).unwrap_or_default();
    text.push(b'\n');
    text
}
