//! Tests for loading graphs and point clouds from user-supplied files.

use super::batch::Connectivity;
use super::{meshes, tables};
use crate::data::tests::{npy, zip};
use crate::nn::weights::float_values;
use evoring_runtime::KernelError;
use std::path::Path;

fn integers(numbers: &[i64], shape: &str) -> Vec<u8> {
    let data: Vec<u8> = numbers.iter().flat_map(|each| each.to_le_bytes()).collect();
    npy("<i8", shape, &data)
}

fn floats(numbers: &[f32], shape: &str) -> Vec<u8> {
    let data: Vec<u8> = numbers.iter().flat_map(|each| each.to_le_bytes()).collect();
    npy("<f4", shape, &data)
}

fn file(folder: &Path, name: &str, bytes: &[u8]) -> std::path::PathBuf {
    let path = folder.join(name);
    std::fs::create_dir_all(path.parent().unwrap()).unwrap();
    std::fs::write(&path, bytes).unwrap();
    path
}

/// Returns the error message of `result`; panics if it is `Ok`.
fn error_message<T>(result: Result<T, KernelError>) -> String {
    match result {
        Ok(_) => panic!("an invalid file was accepted"),
        Err(error) => error.to_string(),
    }
}

/// The same graph loads from an `.npz` archive, from `[2, edges]` and `[edges, 2]` arrays, and from
/// a text edge list with duplicates, self-loops, weights and comments. Spectral features stay
/// finite with an isolated node.
#[test]
fn graphs_are_read_from_files() {
    crate::initialize();
    let folder = tempfile::tempdir().unwrap();
    let write = |name: &str, bytes: &[u8]| file(folder.path(), name, bytes);
    // Node 5 is isolated.
    let (from, to) = ([0, 1, 2, 3, 0], [1, 2, 3, 4, 4]);
    let wide = integers(&[from, to].concat(), "2, 5");
    let pairs: Vec<i64> = from.iter().zip(to).flat_map(|(a, b)| [*a, b]).collect();
    let classes = integers(&[0, 1, 0, 1, 0, 1], "6");
    let features = floats(
        &[1.0, 7.0, 2.0, 7.0, 3.0, 7.0, 4.0, 7.0, 5.0, 7.0, 6.0, 7.0],
        "6, 2",
    );
    let text = b"# from to weight\n0 1 0.5\n1,0\n1\t2\n\n2 3\n3 4\n4 0 # loop next\n2 2\n";
    let labels = write("labels.npy", &classes);
    let of_nodes = write("features.npy", &features);
    let members = [
        ("edges.npy", wide.clone()),
        ("labels.npy", classes),
        ("features.npy", features),
    ];
    let archive = write("graph.npz", &zip(&members, true));
    let mut found = vec![tables::load_archive(&archive, 1, 1.0).unwrap()];
    for (name, bytes) in [
        ("wide.npy", wide),
        ("long.npy", integers(&pairs, "5, 2")),
        ("edges.txt", text.to_vec()),
    ] {
        let edges = write(name, &bytes);
        found.push(tables::load_files([&edges, &labels], Some(&of_nodes), 1, 1.0).unwrap());
        let made = tables::load_files([&edges, &labels], None, 1, 1.0).unwrap();
        let made = float_values(&made.train[0].features);
        assert!(
            made.iter().all(|value| value.is_finite()),
            "{name}: {made:?}"
        );
    }
    for sides in &found {
        let batch = &sides.train[0];
        let Connectivity::Edges(links) = &batch.connectivity else {
            panic!("expected a graph with fixed edges");
        };
        let own: Vec<_> = (0..6)
            .map(|node| links.sources(links.incoming(node)))
            .collect();
        assert_eq!(
            own,
            [&[1u32, 4][..], &[0, 2], &[1, 3], &[2, 4], &[0, 3], &[]]
        );
        assert!(sides.is_single_label);
        // A constant feature column is standardized to 0.
        let features = float_values(&batch.features);
        assert!(
            features
                .iter()
                .skip(1)
                .step_by(2)
                .all(|value| *value == 0.0)
        );
        assert!((features[0] + 1.4638).abs() < 1e-3, "{features:?}");
        let taught = [&sides.train[0], &sides.test[0]];
        let taught = taught.map(|batch| float_values(&batch.teacher_weights));
        assert!((0..6).all(|node| (taught[0][node] > 0.0) != (taught[1][node] > 0.0)));
    }
}

/// Invalid graph files are rejected with the location of the problem.
#[test]
fn invalid_graphs_are_rejected() {
    crate::initialize();
    let folder = tempfile::tempdir().unwrap();
    let write = |name: &str, bytes: &[u8]| file(folder.path(), name, bytes);
    let edges = write("edges.txt", b"0 1\n1 2\n2 3\n");
    let labels = write("labels.npy", &integers(&[0, 1, 0, 1], "4"));
    let with_edges = |bytes: &[u8]| {
        let edges = write("wrong.txt", bytes);
        error_message(tables::load_files([&edges, &labels], None, 1, 1.0))
    };
    for (bytes, expected) in [
        (&b"0 1\n1 4\n"[..], "line 2: node 4, expected 0 to 3"),
        (b"0 1\nx 2\n", "line 2: expected two node indices"),
        (b"0 -1\n", "line 1: node -1"),
        (&integers(&[0, 1, 9, 1], "2, 2"), "edge 0: node 9"),
        (&integers(&[0, 1, 2], "3"), "expected integers, [2, edges]"),
    ] {
        let found = with_edges(bytes);
        assert!(
            found.contains(expected) && found.contains("wrong.txt"),
            "{found}"
        );
    }
    for (bytes, expected) in [
        (integers(&[0, 1, -1, 1], "4"), "node 2 has label -1"),
        (
            integers(&[0, 1, 5, 1, 0, 0, 1, 1], "4, 2"),
            "node 1 has label 5, expected 0 to 1",
        ),
        (integers(&[0, 1], "2"), "2 nodes"),
        (integers(&[1; 4], "4"), "every node has label 1"),
        (floats(&[0.0; 4], "4"), "got floats"),
        (b"no array".to_vec(), "labels: "),
    ] {
        let labels = write("wrong.npy", &bytes);
        let found = error_message(tables::load_files([&edges, &labels], None, 1, 1.0));
        assert!(found.contains(expected), "{found}");
    }
    let features = write("features.npy", &floats(&[0.0, 1.0, f32::NAN, 2.0], "4, 1"));
    let found = error_message(tables::load_files(
        [&edges, &labels],
        Some(&features),
        1,
        1.0,
    ));
    assert!(found.contains("node 2, feature 0: NaN"), "{found}");
    let archive = write(
        "half.npz",
        &zip(&[("edges.npy", integers(&[0, 1], "2, 1"))], false),
    );
    let found = error_message(tables::load_archive(&archive, 1, 1.0));
    assert!(found.contains("labels.npy"), "{found}");
}

/// An OFF cube with side 2 and quad faces. The counts are on the header line, as in some ModelNet
/// files.
const CUBE: &str = "OFF8 6 12\n-1 -1 -1\n1 -1 -1\n1 1 -1\n-1 1 -1\n-1 -1 1\n1 -1 1\n1 1 1\n-1 1 1\n\
    4 0 1 2 3\n4 4 5 6 7\n4 0 1 5 4\n4 2 3 7 6\n4 1 2 6 5\n4 0 3 7 4\n";

/// Returns an ASCII PLY file with `count` collinear points.
fn line_of_points(count: usize) -> String {
    let points: String = (0..count).map(|each| format!("{each} 0 0\n")).collect();
    let axes = "property float x\nproperty float y\nproperty float z\n";
    format!("ply\nformat ascii 1.0\nelement vertex {count}\n{axes}end_header\n{points}")
}

/// Meshes (OFF) are sampled on their surface and point clouds (PLY) are subsampled, to 256 points
/// each. Directory names determine the class and split.
#[test]
fn point_clouds_are_read_from_directories() {
    crate::initialize();
    let folder = tempfile::tempdir().unwrap();
    let line = line_of_points(300);
    for name in ["train/cube/1.off", "train/cube/2.off", "test/cube/3.off"] {
        file(folder.path(), name, CUBE.as_bytes());
    }
    for name in ["line/train/1.ply", "line/test/2.PLY"] {
        file(folder.path(), name, line.as_bytes());
    }
    let sides = meshes::load_directory(folder.path(), 1, 1.0).unwrap();
    assert!(sides.is_single_label);
    let clouds = |batches: &[super::batch::Batch]| {
        let rows = batches.iter().map(|batch| batch.features.size()[0]);
        rows.sum::<i64>()
    };
    assert_eq!(
        [clouds(&sides.train), clouds(&sides.test)],
        [3 * 256, 2 * 256]
    );
    // Points on a cube's surface all have the same largest absolute coordinate, up to the centering
    // error.
    let cube = &sides.test[0];
    let places = float_values(&cube.features);
    let corner = |row: usize| {
        places[3 * row..][..3]
            .iter()
            .fold(0f32, |most, each| most.max(each.abs()))
    };
    let label = float_values(&cube.labels.argmax(-1, false).to_kind(tch::Kind::Float));
    let first = usize::from(label[0] != 0.0) * 256;
    let (least, most) = (first..first + 256)
        .map(corner)
        .fold((f32::MAX, 0f32), |(least, most), each| {
            (least.min(each), most.max(each))
        });
    assert!(
        least > 0.75 * most && least > 0.4,
        "min {least}, max {most}"
    );
}

/// Malformed meshes and files outside a class directory are rejected with a descriptive error.
#[test]
fn invalid_meshes_are_rejected() {
    crate::initialize();
    for (name, bytes, expected) in [
        (
            "a/1.off",
            "OFF\n3 1 0\n0 0 0\n1 0 0\n",
            "end of file while reading points",
        ),
        (
            "a/1.off",
            "OFF\n1 1 0\n0 0 0\n3 0 1 2\n",
            "a face references vertex 1, but the vertex count is 1",
        ),
        ("a/1.off", "OFF\n1 0 0\n0 nan 0\n", "finite"),
        ("a/1.off", "OFF\n1 0 0\n0 0\n", "expected a point"),
        (
            "a/1.off",
            "OFF\n99999999999 0 0\n",
            "end of file while reading points",
        ),
        ("a/1.off", "solid", "begins with `OFF`"),
        (
            "a/1.ply",
            "ply\nformat ascii 1.0\nelement vertex 2\nproperty float x\nend_header\n1\n2\n",
            "x, y and z",
        ),
        (
            "a/1.off",
            "OFF\n3 1 0\n0 0 0\n1 0 0\n0 1 0\n3 0 1 -1\n",
            "expected a face",
        ),
        (
            "a/1.off",
            "OFF\n3 1 0\n0 0 0\n1 0 0\n0 1 0\n3 0 1 1.7\n",
            "expected a face",
        ),
        (
            "a/1.ply",
            &line_of_points(255),
            "255 points and no faces, expected 256 points or more",
        ),
        (
            "a/1.ply",
            "ply\nformat binary_little_endian 1.0\nelement vertex 99999999999\nend_header\n",
            "expected properties",
        ),
        (
            "a/1.ply",
            "ply\nformat ascii 1.0\nelement vertex 1\nproperty float x\nproperty float y\nproperty float z\nelement face 1\nproperty list uchar int vertex_indices\nend_header\n0 0 0\n3 0 -1 0\n",
            "face 0",
        ),
        ("1.off", CUBE, "in a class directory"),
        ("a/1.off", CUBE, "two classes"),
    ] {
        let folder = tempfile::tempdir().unwrap();
        file(folder.path(), name, bytes.as_bytes());
        let found = error_message(meshes::load_directory(folder.path(), 1, 1.0));
        assert!(found.contains(expected), "{found}");
    }
}

/// Point clouds from an array keep their point count in both splits, and the label rate applies to
/// the whole training split rather than per batch. Non-finite coordinates and too few labels are
/// rejected.
#[test]
fn point_clouds_are_read_from_arrays() {
    crate::initialize();
    let folder = tempfile::tempdir().unwrap();
    let mut values: Vec<f32> = (0..8 * 5 * 3)
        .map(|each| (each * each % 17) as f32)
        .collect();
    let points = file(folder.path(), "points.npy", &floats(&values, "8, 5, 3"));
    let labels = file(
        folder.path(),
        "labels.npy",
        &integers(&[0, 1, 0, 1, 0, 1, 0, 1], "8"),
    );
    let sides = meshes::load_arrays([&points, &labels], 1, 1.0).unwrap();
    let rows = [&sides.train, &sides.test].map(|side| {
        side.iter()
            .map(|batch| batch.features.size()[0])
            .sum::<i64>()
    });
    assert_eq!(rows, [6 * 5, 2 * 5]);
    let many = 400;
    let of_many = floats(&vec![0.5; many * 2 * 3], "400, 2, 3");
    let clouds = file(folder.path(), "many.npy", &of_many);
    let classes: Vec<i64> = (0..many as i64).map(|each| each % 2).collect();
    let classes = file(folder.path(), "classes.npy", &integers(&classes, "400"));
    let sides = meshes::load_arrays([&clouds, &classes], 1, 0.01).unwrap();
    let seen = sides.train.iter().map(|batch| &batch.student_weights);
    let seen: f64 = seen
        .map(|weights| weights.gt(0.0).sum(tch::Kind::Double).double_value(&[]))
        .sum();
    assert_eq!(seen, 3.0);
    let few = file(folder.path(), "few.npy", &integers(&[0, 1], "2"));
    assert!(
        error_message(meshes::load_arrays([&points, &few], 1, 1.0))
            .contains("expected 8 class labels")
    );
    values[5 * 3 + 4] = f32::INFINITY;
    let points = file(folder.path(), "points.npy", &floats(&values, "8, 5, 3"));
    assert!(
        error_message(meshes::load_arrays([&points, &labels], 1, 1.0))
            .contains("cloud 1, point 1: inf")
    );
}
