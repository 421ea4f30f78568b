//! Loading of a single graph from user-supplied edges, labels and optional node features.

use super::adjacency::Adjacency;
use super::batch::{
    Batch, Connectivity, RngStream, Splits, matrix, sample_fraction, uniform_weights,
};
use crate::data::npy::{Array, Kind};
use crate::data::zip::Archive;
use crate::nn::weights::floats;
use evoring_runtime::KernelError;
use evoring_runtime::files::read_bounded;
use std::path::Path;
use tch::Tensor;

/// Maximum size of an array or edge list file, in bytes.
const MAX_FILE_BYTES: u64 = 4 << 30;
/// Maximum elements in an array, or in a graph's labels or features.
const MAX_ELEMENTS: usize = 1 << 29;
/// Maximum number of classes or labels.
const MAX_LABELS: usize = 10_000;
/// Number of eigenvectors used as node features when a graph has none.
const SPECTRAL_FEATURES: usize = 64;
const SUBSPACE_ITERATIONS: usize = 20;

/// Contents of an input file or of an archive member.
struct Source<'a> {
    path: &'a Path,
    /// Name of the input in error messages: `edges`, `labels` or `features`.
    name: &'static str,
    bytes: Vec<u8>,
    /// Byte offset of this input in its file; nonzero for a member of an `.npz` archive.
    start: u64,
}

impl<'a> Source<'a> {
    fn open(path: &'a Path, what: &'static str) -> Result<Self, KernelError> {
        Ok(Self {
            path,
            name: what,
            bytes: read_bounded(path, MAX_FILE_BYTES)?,
            start: 0,
        })
    }

    fn error_at(&self, offset: u64, message: impl std::fmt::Display) -> KernelError {
        let message = format!("{}: {message}", self.name);
        KernelError::corrupt(self.path, self.start + offset, message)
    }

    fn array(&self) -> Result<Array<'_>, KernelError> {
        let array = Array::parse(&self.bytes);
        let array = array.map_err(|(offset, message)| self.error_at(offset, message))?;
        let numbers = array.shape.iter().product::<u64>();
        if numbers > MAX_ELEMENTS as u64 {
            let message =
                format!("the array has {numbers} elements, expected at most {MAX_ELEMENTS}");
            return Err(self.error_at(array.start, message));
        }
        Ok(array)
    }
}

/// Loads a graph from an archive with `edges`, `labels` and optional `features`.
///
/// # Errors
/// Returns an error if a member is missing or malformed.
pub fn load_archive(path: &Path, seed: u64, labelled: f64) -> Result<Splits, KernelError> {
    let archive = Archive::open(path)?;
    let member = |what: &'static str| {
        let (bytes, start) = archive.read(&format!("{what}.npy"), MAX_FILE_BYTES)?;
        Ok::<_, KernelError>(Source {
            path,
            name: what,
            bytes,
            start,
        })
    };
    let (edges, labels) = (member("edges")?, member("labels")?);
    let features = match archive.contains("features.npy") {
        true => {
            let (bytes, start) = archive.read("features.npy", MAX_FILE_BYTES)?;
            Some(Source {
                path,
                name: "features",
                bytes,
                start,
            })
        }
        false => None,
    };
    build_splits(&edges, &labels, features.as_ref(), seed, labelled)
}

/// Loads a graph from separate files.
///
/// # Errors
/// Returns an error if a file is missing or malformed.
pub fn load_files(
    [edges, labels]: [&Path; 2],
    features: Option<&Path>,
    seed: u64,
    labelled: f64,
) -> Result<Splits, KernelError> {
    let features = features.map(|path| Source::open(path, "features"));
    build_splits(
        &Source::open(edges, "edges")?,
        &Source::open(labels, "labels")?,
        features.transpose()?.as_ref(),
        seed,
        labelled,
    )
}

/// Holds out a random half of the nodes. Training is transductive: networks see all features and
/// edges (Kipf and Welling 2017, §3).
fn build_splits(
    edges: &Source<'_>,
    labels: &Source<'_>,
    features: Option<&Source<'_>>,
    seed: u64,
    labelled: f64,
) -> Result<Splits, KernelError> {
    let (labels, width, has_classes) = read_labels(labels)?;
    let nodes = labels.len() / width;
    let links = read_edges(edges, nodes)?;
    let (mut values, columns) = match features {
        Some(features) => read_features(features, nodes)?,
        None if nodes > MAX_ELEMENTS / (SPECTRAL_FEATURES + 1) => {
            let most = MAX_ELEMENTS / (SPECTRAL_FEATURES + 1);
            let message = format!(
                "{nodes} nodes, but spectral features are limited to {most}; provide node features"
            );
            return Err(edges.error_at(0, message));
        }
        None => spectral_features(&links),
    };
    let scaling = standardize(&mut values, columns);
    let mut order: Vec<usize> = (0..nodes).collect();
    RngStream::Test.stream(seed, 0).shuffle(&mut order);
    let (test, train) = order.split_at(nodes / 2);
    let seen = sample_fraction(train, labelled, RngStream::Labeled.stream(seed, 0));
    let batch = |taught: &[usize], labelled: &[usize]| Batch {
        features: matrix(&values, columns),
        connectivity: Connectivity::Edges(links.clone()),
        labels: matrix(&labels, width),
        teacher_weights: uniform_weights(taught, nodes),
        student_weights: uniform_weights(labelled, nodes),
    };
    Ok(Splits {
        train: vec![batch(train, &seen)],
        test: vec![batch(test, test)],
        is_single_label: has_classes,
        scaling,
    })
}

/// Reads node labels. Returns the row-major 0/1 target matrix, its width, and whether the task is
/// single-label.
fn read_labels(source: &Source<'_>) -> Result<(Vec<f32>, usize, bool), KernelError> {
    let array = source.array()?;
    let wrong = |message: String| source.error_at(array.start, message);
    let Some(numbers) = array.integers() else {
        return Err(wrong("expected integers, got floats".to_owned()));
    };
    let (nodes, width) = match array.shape[..] {
        [nodes] | [nodes, 1] => (nodes as usize, None),
        [nodes, width] => (nodes as usize, Some(width as usize)),
        _ => {
            let shape = &array.shape;
            return Err(wrong(format!(
                "shape {shape:?}, expected [nodes] of class indices or [nodes, labels] of 0 and 1"
            )));
        }
    };
    let most = if width.is_some() {
        1
    } else {
        MAX_LABELS as i64 - 1
    };
    if let Some(place) = numbers
        .iter()
        .position(|number| !(0..=most).contains(number))
    {
        let node = place / width.unwrap_or(1);
        let number = numbers[place];
        return Err(wrong(format!(
            "node {node} has label {number}, expected 0 to {most}"
        )));
    }
    let columns = match width {
        Some(width) => width,
        None => numbers.iter().max().map_or(0, |most| *most as usize + 1),
    };
    if nodes < 4 || !(1..=MAX_LABELS).contains(&columns) || nodes * columns > MAX_ELEMENTS {
        return Err(wrong(format!(
            "{nodes} nodes and {columns} labels, expected at least 4 nodes, 1 to {MAX_LABELS} labels, and at most {MAX_ELEMENTS} entries in total"
        )));
    }
    if numbers.iter().all(|number| *number == numbers[0]) {
        let only = numbers[0];
        return Err(wrong(format!(
            "every node has label {only}, expected at least two distinct values"
        )));
    }
    if width.is_some() {
        let values = numbers.into_iter().map(|number| number as f32).collect();
        return Ok((values, columns, false));
    }
    let mut values = vec![0f32; nodes * columns];
    for (row, class) in values.chunks_exact_mut(columns).zip(numbers) {
        row[class as usize] = 1.0;
    }
    Ok((values, columns, true))
}

/// Reads an edge list (`.npy` or text) as an undirected graph, removing duplicates and self-loops.
fn read_edges(source: &Source<'_>, nodes: usize) -> Result<Adjacency, KernelError> {
    let mut neighbours = vec![Vec::new(); nodes];
    let mut add = |[one, other]: [i64; 2], place: &dyn Fn() -> String| {
        for end in [one, other] {
            if !(0..nodes as i64).contains(&end) {
                let last = nodes - 1;
                let message = format!(
                    "{}: node {end}, expected 0 to {last}: there are labels for {nodes} nodes",
                    place()
                );
                return Err(source.error_at(0, message));
            }
        }
        if one != other {
            neighbours[one as usize].push(other as u32);
            neighbours[other as usize].push(one as u32);
        }
        Ok(())
    };
    if source.bytes.starts_with(b"\x93NUMPY") {
        let array = source.array()?;
        let pairs = match (array.integers(), &array.shape[..]) {
            (Some(ends), [2, count]) => {
                let (from, to) = ends.split_at(*count as usize);
                let pairs = from.iter().zip(to);
                pairs.map(|(one, other)| [*one, *other]).collect()
            }
            (Some(ends), [_, 2]) => ends.as_chunks().0.to_vec(),
            _ => {
                let shape = &array.shape;
                let message =
                    format!("shape {shape:?}, expected integers, [2, edges] or [edges, 2]");
                return Err(source.error_at(array.start, message));
            }
        };
        for (number, pair) in pairs.into_iter().enumerate() {
            add(pair, &|| format!("edge {number}"))?;
        }
    } else {
        for (number, line) in (1..).zip(source.bytes.split(|byte| *byte == b'\n')) {
            let line = String::from_utf8_lossy(line);
            let line = line.split('#').next().unwrap_or_default();
            let is_gap = |character: char| character.is_whitespace() || character == ',';
            let mut ends = line
                .split(is_gap)
                .filter(|text| !text.is_empty())
                .peekable();
            if ends.peek().is_none() {
                continue;
            }
            // Further columns, such as weights or timestamps, are ignored.
            let mut end = || ends.next()?.parse::<i64>().ok();
            let (Some(one), Some(other)) = (end(), end()) else {
                let message = format!("line {number}: expected two node indices, got {line:?}");
                return Err(source.error_at(0, message));
            };
            add([one, other], &|| format!("line {number}"))?;
        }
    }
    for own in &mut neighbours {
        own.sort_unstable();
        own.dedup();
    }
    Ok(Adjacency::from_neighbors(neighbours))
}

/// Reads node features. Returns the row-major values and the number of features per node.
fn read_features(source: &Source<'_>, nodes: usize) -> Result<(Vec<f32>, usize), KernelError> {
    let array = source.array()?;
    let columns = match array.shape[..] {
        [rows, columns] if rows == nodes as u64 && columns > 0 => columns as usize,
        _ => {
            let shape = &array.shape;
            let message = format!(
                "shape {shape:?}, expected [{nodes}, features]: there are labels for {nodes} nodes"
            );
            return Err(source.error_at(array.start, message));
        }
    };
    let values: Vec<f32> = match (array.kind, array.integers()) {
        (Kind::Float, _) => floats(array.data),
        (_, numbers) => {
            let numbers = numbers.unwrap_or_default().into_iter();
            numbers.map(|number| number as f32).collect()
        }
    };
    if let Some(place) = values.iter().position(|value| !value.is_finite()) {
        let (node, feature, value) = (place / columns, place % columns, values[place]);
        let message = format!("node {node}, feature {feature}: {value}, expected a finite number");
        return Err(source.error_at(array.start + 4 * place as u64, message));
    }
    Ok((values, columns))
}

/// Computes spectral features: the leading eigenvectors of the normalized adjacency, by subspace
/// iteration, and the log degree.
fn spectral_features(links: &Adjacency) -> (Vec<f32>, usize) {
    let nodes = links.nodes();
    let columns = SPECTRAL_FEATURES.min(nodes / 2);
    let links = links.with_loops();
    let scale: Vec<f32> = (0..nodes)
        .map(|node| 1.0 / (links.incoming(node).len() as f32).sqrt())
        .collect();
    // Use a fixed seed: the features belong to the dataset and must not vary between runs.
    let mut stream = RngStream::Features.stream(0, 0);
    let mut values: Vec<f32> = (0..nodes * columns)
        .map(|_| stream.normal() as f32)
        .collect();
    for _ in 0..SUBSPACE_ITERATIONS {
        let mut next = vec![0f32; values.len()];
        for (node, row) in next.chunks_exact_mut(columns).enumerate() {
            for source in links.sources(links.incoming(node)) {
                let source = *source as usize;
                let weight = scale[node] * scale[source];
                let other = &values[source * columns..][..columns];
                for (value, other) in row.iter_mut().zip(other) {
                    *value += weight * other;
                }
            }
        }
        let (basis, _) = Tensor::linalg_qr(&matrix(&next, columns), "reduced");
        values = crate::nn::weights::float_values(&basis);
    }
    let degree = |node: usize| (links.incoming(node).len() as f32).ln();
    let rows = values.chunks_exact(columns).enumerate();
    let rows = rows.flat_map(|(node, row)| row.iter().copied().chain([degree(node)]));
    (rows.collect(), columns + 1)
}

/// Standardizes each column (constant ones become 0) and returns the original means and standard
/// deviations.
fn standardize(values: &mut [f32], columns: usize) -> Vec<[f64; 2]> {
    let rows = values.len() / columns;
    let column = |column: usize| {
        let own = || values.iter().skip(column).step_by(columns);
        let mean = own().map(|value| f64::from(*value)).sum::<f64>() / rows as f64;
        let squares = own().map(|value| (f64::from(*value) - mean).powi(2));
        let deviation = (squares.sum::<f64>() / rows as f64).sqrt();
        for value in values.iter_mut().skip(column).step_by(columns) {
            let distance = f64::from(*value) - mean;
            *value = if deviation > 1e-12 {
                (distance / deviation) as f32
            } else {
                0.0
            };
        }
        [mean, deviation]
    };
    (0..columns).map(column).collect()
}
