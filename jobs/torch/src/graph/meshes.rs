//! Loading of point clouds from NumPy arrays and from OFF and PLY meshes.

use super::batch::{RngStream, Splits};
use super::clouds::{self, Cloud, normalize};
use crate::data::folder::find_files;
use crate::data::npy::{Array, Kind};
use crate::nn::weights::floats;
use evoring_jobs::random::Stream;
use evoring_runtime::KernelError;
use evoring_runtime::files::read_bounded;
use ply_rs_bw::parser::Parser;
use ply_rs_bw::ply::{Property, PropertyAccess, PropertyAccessResult};
use std::collections::BTreeSet;
use std::path::Path;

/// Maximum points per cloud. The k-NN search is quadratic and runs in every layer.
const POINTS: usize = 256;
/// Number of point clouds per batch.
const BATCH_SIZE: usize = 16;
/// Maximum size of an array file and of a single mesh file, in bytes.
const MAX_ARRAY_BYTES: u64 = 4 << 30;
const MAX_MESH_BYTES: u64 = 256 << 20;
/// Maximum number of classes.
const MAX_CLASSES: i64 = 10_000;
/// Without a predefined split, one in this many clouds is held out for testing.
const TEST_EVERY: usize = 4;

/// Loads point clouds from a `[clouds, points, 3]` float32 `.npy` file and their classes from a
/// second `.npy` file.
///
/// # Errors
/// Returns an error if a file cannot be read, a shape or class is invalid, or a coordinate is not
/// finite.
pub fn load_arrays(
    [points, labels]: [&Path; 2],
    seed: u64,
    labelled: f64,
) -> Result<Splits, KernelError> {
    let bytes = read_bounded(points, MAX_ARRAY_BYTES)?;
    let array =
        Array::parse(&bytes).map_err(|(at, text)| KernelError::corrupt(points, at, text))?;
    let (count, each) = match (array.kind, &array.shape[..]) {
        (Kind::Float, [count, each, 3]) if *each > 1 => (*count as usize, *each as usize),
        (kind, shape) => {
            let message = format!(
                "got {kind:?} {shape:?}, expected float32 [clouds, points, 3] with at least 2 points per cloud"
            );
            return Err(KernelError::corrupt(points, array.start, message));
        }
    };
    let values = floats(array.data);
    if let Some(place) = values.iter().position(|value| !value.is_finite()) {
        let (cloud, point) = (place / 3 / each, place / 3 % each);
        let message = format!(
            "cloud {cloud}, point {point}: {}, expected a finite number",
            values[place]
        );
        return Err(KernelError::corrupt(
            points,
            array.start + 4 * place as u64,
            message,
        ));
    }
    let bytes = read_bounded(labels, MAX_ARRAY_BYTES)?;
    let array =
        Array::parse(&bytes).map_err(|(at, text)| KernelError::corrupt(labels, at, text))?;
    let classes = array.integers().filter(|classes| classes.len() == count);
    let classes = classes.filter(|all| all.iter().all(|each| (0..MAX_CLASSES).contains(each)));
    let Some(classes) = classes else {
        let message = format!(
            "expected {count} class labels, integers from 0 to {}",
            MAX_CLASSES - 1
        );
        return Err(KernelError::corrupt(labels, array.start, message));
    };
    let clouds = values.chunks_exact(3 * each).zip(classes).enumerate();
    let clouds = clouds.map(|(number, (points, class))| {
        let points = points.as_chunks::<3>().0.iter();
        let points: Vec<_> = points.map(|point| point.map(f64::from)).collect();
        let stream = RngStream::Points.stream(0, number as u64);
        (
            sample_points(
                &Mesh {
                    points,
                    triangles: Vec::new(),
                },
                stream,
            ),
            class as usize,
        )
    });
    let mut clouds: Vec<Cloud> = clouds.collect();
    RngStream::Test.stream(seed, 0).shuffle(&mut clouds);
    let train = clouds.split_off(clouds.len().div_ceil(TEST_EVERY));
    checked_splits([train, clouds], points, seed, labelled)
}

/// Loads `.off` and `.ply` files from class directories. Files under `test` form the test split, as
/// in ModelNet; otherwise the split is random.
///
/// # Errors
/// Returns an error if a file cannot be read.
pub fn load_directory(folder: &Path, seed: u64, labelled: f64) -> Result<Splits, KernelError> {
    let paths = find_files(folder, &["off", "ply"])?;
    let (mut names, mut found) = (BTreeSet::new(), Vec::new());
    for path in &paths {
        let inner = path
            .parent()
            .and_then(|parent| parent.strip_prefix(folder).ok());
        let inner = inner
            .into_iter()
            .flatten()
            .map(|part| part.to_string_lossy());
        let (sides, classes): (Vec<_>, Vec<_>) =
            inner.partition(|part| ["train", "test"].contains(&part.as_ref()));
        let Some(class) = classes.into_iter().next() else {
            let message = format!(
                "{}: expected the file to be in a class directory, like {}/CLASS/",
                path.display(),
                folder.display()
            );
            return Err(KernelError::InvalidArgument(message));
        };
        names.insert(class.clone());
        found.push((path, class, sides.iter().any(|side| side == "test")));
    }
    let (mut train, mut test) = (Vec::new(), Vec::new());
    for (number, (path, class, is_test)) in found.into_iter().enumerate() {
        let label = names.range(..class).count();
        let cloud = sample_points(&read(path)?, RngStream::Points.stream(0, number as u64));
        if cloud.len() < POINTS {
            let count = cloud.len();
            let message = format!("{count} points and no faces, expected {POINTS} points or more");
            return Err(KernelError::corrupt(path, 0, message));
        }
        if is_test { &mut test } else { &mut train }.push((cloud, label));
    }
    if test.is_empty() {
        RngStream::Test.stream(seed, 0).shuffle(&mut train);
        test = train.split_off(train.len() - train.len().div_ceil(TEST_EVERY));
    }
    checked_splits([train, test], folder, seed, labelled)
}

fn checked_splits(
    both: [Vec<Cloud>; 2],
    path: &Path,
    seed: u64,
    labelled: f64,
) -> Result<Splits, KernelError> {
    let classes: BTreeSet<usize> = both.iter().flatten().map(|(_, class)| *class).collect();
    match classes.last() {
        Some(last) if classes.len() > 1 && both.iter().all(|side| !side.is_empty()) => Ok(
            clouds::into_splits(both, last + 1, seed, labelled, BATCH_SIZE),
        ),
        _ => {
            let [train, test] = both.map(|side| side.len());
            Err(KernelError::InvalidArgument(format!(
                "{}: found {train} training and {test} test point clouds; expected non-empty splits and at least two classes",
                path.display()
            )))
        }
    }
}

/// A triangle mesh, or a point cloud if there are no triangles.
struct Mesh {
    points: Vec<[f64; 3]>,
    triangles: Vec<[u32; 3]>,
}

/// Samples up to [`POINTS`] normalized points from a mesh surface or point cloud.
fn sample_points(mesh: &Mesh, mut stream: Stream) -> Vec<[f64; 3]> {
    let corner = |number: u32| mesh.points[number as usize];
    let mut sums = Vec::with_capacity(mesh.triangles.len());
    let mut area = 0.0;
    for [a, b, c] in &mesh.triangles {
        let [one, other] = [b, c].map(|end| subtract(corner(*end), corner(*a)));
        let cross = [0, 1, 2].map(|axis| {
            let [next, last] = [(axis + 1) % 3, (axis + 2) % 3];
            one[next] * other[last] - one[last] * other[next]
        });
        area += cross.iter().map(|side| side * side).sum::<f64>().sqrt();
        sums.push(area);
    }
    let count = match area > 0.0 {
        true => POINTS,
        false => POINTS.min(mesh.points.len()),
    };
    let mut points: Vec<[f64; 3]> = (0..count)
        .map(|number| {
            if area <= 0.0 {
                // Without faces, subsample the points at a fixed stride.
                return mesh.points[number * mesh.points.len() / count];
            }
            let wanted = area * stream.uniform();
            let triangle = sums
                .partition_point(|sum| *sum <= wanted)
                .min(sums.len() - 1);
            let [a, b, c] = mesh.triangles[triangle].map(corner);
            // Sample uniformly within the triangle (Osada et al. 2002, §4.2).
            let (root, part) = (stream.uniform().sqrt(), stream.uniform());
            let weights = [1.0 - root, root * (1.0 - part), root * part];
            [0, 1, 2].map(|axis| weights[0] * a[axis] + weights[1] * b[axis] + weights[2] * c[axis])
        })
        .collect();
    normalize(&mut points);
    points
}

fn subtract(one: [f64; 3], other: [f64; 3]) -> [f64; 3] {
    [0, 1, 2].map(|axis| one[axis] - other[axis])
}

/// Reads and validates a PLY or OFF file, depending on its extension.
fn read(path: &Path) -> Result<Mesh, KernelError> {
    let bytes = read_bounded(path, MAX_MESH_BYTES)?;
    let is_ply = path
        .extension()
        .is_some_and(|ending| ending.eq_ignore_ascii_case("ply"));
    let mesh = if is_ply {
        parse_ply(&bytes)
    } else {
        parse_off(&String::from_utf8_lossy(&bytes))
    };
    let mesh = mesh.map_err(|message| KernelError::corrupt(path, 0, message))?;
    if mesh.points.is_empty() || mesh.points.iter().flatten().any(|value| !value.is_finite()) {
        let message = "expected points with finite coordinates";
        return Err(KernelError::corrupt(path, 0, message));
    }
    let count = mesh.points.len() as u32;
    if let Some(corner) = mesh
        .triangles
        .iter()
        .flatten()
        .find(|corner| **corner >= count)
    {
        let message = format!("a face references vertex {corner}, but the vertex count is {count}");
        return Err(KernelError::corrupt(path, 0, message));
    }
    Ok(mesh)
}

/// Triangulates a polygon as a fan around its first vertex.
fn triangulate(face: &[u32]) -> impl Iterator<Item = [u32; 3]> + '_ {
    face.windows(2)
        .skip(1)
        .map(|pair| [face[0], pair[0], pair[1]])
}

/// Parses an Object File Format (OFF) mesh. Accepts the counts on the header line, as in some
/// ModelNet files.
fn parse_off(text: &str) -> Result<Mesh, String> {
    let text = text.trim_start().strip_prefix("OFF");
    let text = text.ok_or("expected an OFF file, which begins with `OFF`")?;
    let lines = text
        .lines()
        .map(|line| line.split('#').next().unwrap_or_default());
    let mut numbers = lines
        .map(|line| line.split_whitespace())
        .filter(|line| line.clone().next().is_some());
    let mut line = |what: &str| {
        let line = numbers
            .next()
            .ok_or_else(|| format!("unexpected end of file while reading {what}"))?;
        let values: Result<Vec<f64>, _> = line.clone().map(str::parse).collect();
        values.map_err(|_| {
            format!(
                "{what}: expected numbers, got {:?}",
                line.collect::<Vec<_>>()
            )
        })
    };
    let counts = line("counts")?;
    let [points, faces, ..] = counts[..] else {
        return Err(format!(
            "expected the vertex and face counts, got {counts:?}"
        ));
    };
    let mut mesh = Mesh {
        points: Vec::new(),
        triangles: Vec::new(),
    };
    for _ in 0..points as usize {
        let values = line("points")?;
        let point = values.first_chunk::<3>();
        mesh.points
            .push(*point.ok_or_else(|| format!("expected a point, got {values:?}"))?);
    }
    for _ in 0..faces as usize {
        let values = line("faces")?;
        // Ignore any color values after the vertex indices.
        let corners = values
            .split_first()
            .and_then(|(count, rest)| rest.get(..*count as usize));
        let whole = |value: &f64| (*value == f64::from(*value as u32)).then_some(*value as u32);
        let corners: Option<Vec<u32>> =
            corners.and_then(|corners| corners.iter().map(whole).collect());
        let corners = corners.ok_or_else(|| format!("expected a face, got {values:?}"))?;
        mesh.triangles.extend(triangulate(&corners));
    }
    Ok(mesh)
}

/// A PLY vertex or face.
struct Element {
    point: [f64; 3],
    /// Vertex indices of a face; `None` if invalid.
    vertex_indices: Option<Vec<u32>>,
}

impl PropertyAccess for Element {
    fn new() -> Self {
        Self {
            point: [0.0; 3],
            vertex_indices: Some(Vec::new()),
        }
    }

    fn set_property(&mut self, name: &str, property: Property) -> PropertyAccessResult {
        if let Some(axis) = AXES.iter().position(|axis| *axis == name) {
            self.point[axis] = match &property {
                Property::Double(value) => *value,
                other => other.to_f32_lossy().map_or(f64::NAN, f64::from),
            };
        } else if ["vertex_indices", "vertex_index"].contains(&name) {
            self.vertex_indices = property.to_u32_list();
        } else {
            return PropertyAccessResult::Ignored;
        }
        PropertyAccessResult::Set
    }
}

const AXES: [&str; 3] = ["x", "y", "z"];

/// Parses an ASCII or binary Polygon File Format (PLY) mesh.
fn parse_ply(bytes: &[u8]) -> Result<Mesh, String> {
    let parser = Parser::<Element>::new();
    let header = parser.read_ply_header(&mut &bytes[..]);
    let header = header.map_err(|error| error.to_string())?;
    // Reject elements without properties: they occupy no bytes, so the file size does not bound
    // their count.
    let mut elements = header.elements.iter();
    if let Some((name, _)) = elements.find(|(_, element)| element.properties.is_empty()) {
        return Err(format!("{name}: expected properties, got none"));
    }
    let vertex = header.elements.get("vertex");
    let has = |axis: &&str| vertex.is_some_and(|vertex| vertex.properties.contains_key(*axis));
    if !AXES.iter().all(has) {
        return Err("expected vertices with x, y and z".to_owned());
    }
    let mut file = parser
        .read_ply(&mut &bytes[..])
        .map_err(|error| error.to_string())?;
    let mut take = |name: &str| file.payload.swap_remove(name).into_iter().flatten();
    let points = take("vertex").map(|vertex| vertex.point).collect();
    let mut corners = Vec::new();
    for (number, face) in take("face").enumerate() {
        let face = face.vertex_indices;
        let face = face.ok_or_else(|| {
            format!("face {number}: expected non-negative integer vertex indices")
        })?;
        corners.extend(triangulate(&face));
    }
    Ok(Mesh {
        points,
        triangles: corners,
    })
}
