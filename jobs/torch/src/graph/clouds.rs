//! Normalization and batching of labeled point clouds.

use super::batch::{
    Batch, Connectivity, RngStream, Splits, matrix, sample_fraction, uniform_weights,
};
use std::collections::BTreeSet;

/// The points of a point cloud and its class index.
pub type Cloud = (Vec<[f64; 3]>, usize);

/// Centers the points and scales them to unit mean squared norm.
pub fn normalize(points: &mut [[f64; 3]]) {
    let count = points.len().max(1) as f64;
    for axis in 0..3 {
        let mean = points.iter().map(|point| point[axis]).sum::<f64>() / count;
        points.iter_mut().for_each(|point| point[axis] -= mean);
    }
    let squares: f64 = points.iter().flatten().map(|value| value * value).sum();
    let scale = (squares / count).sqrt().max(1e-12);
    points
        .iter_mut()
        .flatten()
        .for_each(|value| *value /= scale);
}

/// Batches equally sized point clouds, shuffling the training split. Student networks see only a
/// fraction `labelled` of the training labels.
pub fn into_splits(
    [mut train, test]: [Vec<Cloud>; 2],
    classes: usize,
    seed: u64,
    labelled: f64,
    at_once: usize,
) -> Splits {
    RngStream::Test.stream(seed, 1).shuffle(&mut train);
    let all: Vec<usize> = (0..train.len()).collect();
    let seen = sample_fraction(&all, labelled, RngStream::Labeled.stream(seed, 0));
    let seen: BTreeSet<usize> = seen.into_iter().collect();
    let batch = |clouds: &[Cloud], seen: &[usize]| {
        let points = clouds
            .iter()
            .flat_map(|(points, _)| points.iter().flatten());
        let points: Vec<f32> = points.map(|value| *value as f32).collect();
        let mut labels = vec![0f32; clouds.len() * classes];
        for (row, (_, class)) in labels.chunks_exact_mut(classes).zip(clouds) {
            row[*class] = 1.0;
        }
        let all: Vec<usize> = (0..clouds.len()).collect();
        Batch {
            connectivity: Connectivity::Knn {
                points: (points.len() / 3 / clouds.len()) as i64,
            },
            features: matrix(&points, 3),
            labels: matrix(&labels, classes),
            teacher_weights: uniform_weights(&all, all.len()),
            student_weights: uniform_weights(seen, all.len()),
        }
    };
    let train = train.chunks(at_once).enumerate().map(|(number, part)| {
        let first = number * at_once;
        let seen = seen.range(first..first + part.len());
        batch(part, &seen.map(|place| place - first).collect::<Vec<_>>())
    });
    let test = test.chunks(at_once);
    Splits {
        train: train.collect(),
        test: test
            .map(|part| batch(part, &(0..part.len()).collect::<Vec<_>>()))
            .collect(),
        is_single_label: true,
        scaling: Vec::new(),
    }
}
