//! Synthetic graphs and point clouds.

use super::adjacency::Adjacency;
use super::batch::{
    Batch, Connectivity, RngStream, Splits, matrix, sample_fraction, uniform_weights,
};
use evoring_jobs::random::Stream;

/// Number of communities in a synthetic stochastic block model graph.
const COMMUNITIES: usize = 5;
const NODES: usize = 150;
const HIDDEN: usize = 8;
const LABELS: usize = 10;
/// Edge probability within a community and between communities.
const EDGE_PROBABILITIES: [f64; 2] = [0.25, 0.03];
/// Number of synthetic graphs in each of the training and test splits.
const GRAPHS: u64 = 8;
const GRAPHS_PER_BATCH: u64 = 2;

/// Stochastic block model parameters shared by all graphs generated from one seed.
struct SbmParameters {
    centers: Vec<[f64; HIDDEN]>,
    offsets: Vec<[f64; LABELS]>,
    weights: Vec<[f64; LABELS]>,
}

fn normals<const N: usize>(stream: &mut Stream) -> [f64; N] {
    [(); N].map(|()| stream.normal())
}

/// Generates stochastic block model graphs. Labels depend on a node's community and latent
/// features. Observed features are noisy, so inferring the community requires neighbors. Students
/// see a fraction `labelled` of the training labels.
pub fn stochastic_block_model(seed: u64, labelled: f64) -> Splits {
    let mut stream = RngStream::SharedParameters.stream(seed, 0);
    let world = SbmParameters {
        centers: (0..COMMUNITIES).map(|_| normals(&mut stream)).collect(),
        offsets: (0..COMMUNITIES).map(|_| normals(&mut stream)).collect(),
        weights: (0..HIDDEN).map(|_| normals(&mut stream)).collect(),
    };
    let batch = |first: u64, labelled: f64| {
        let (mut features, mut labels, mut neighbours) = (Vec::new(), Vec::new(), Vec::new());
        for graph in first..first + GRAPHS_PER_BATCH {
            let stream = RngStream::Graph.stream(seed, graph);
            add_graph(&world, stream, &mut features, &mut labels, &mut neighbours);
        }
        let all: Vec<usize> = (0..neighbours.len()).collect();
        let seen = sample_fraction(&all, labelled, RngStream::Labeled.stream(seed, first));
        Batch {
            features: matrix(&features, 2 * HIDDEN),
            labels: matrix(&labels, LABELS),
            teacher_weights: uniform_weights(&all, all.len()),
            student_weights: uniform_weights(&seen, all.len()),
            connectivity: Connectivity::Edges(Adjacency::from_neighbors(neighbours)),
        }
    };
    let side = |first: u64, labelled: f64| {
        let firsts = (first..first + GRAPHS).step_by(GRAPHS_PER_BATCH as usize);
        firsts.map(|first| batch(first, labelled)).collect()
    };
    Splits {
        train: side(0, labelled),
        test: side(GRAPHS, 1.0),
        is_single_label: false,
        scaling: Vec::new(),
    }
}

fn add_graph(
    world: &SbmParameters,
    mut stream: Stream,
    features: &mut Vec<f32>,
    labels: &mut Vec<f32>,
    neighbours: &mut Vec<Vec<u32>>,
) {
    let communities = [(); NODES].map(|()| stream.below(COMMUNITIES as u64) as usize);
    for community in communities {
        let hidden: [f64; HIDDEN] = normals(&mut stream);
        features.extend(hidden.map(|value| (value + 0.2 * stream.normal()) as f32));
        let centre = world.centers[community];
        features.extend(centre.map(|value| (value + stream.normal()) as f32));
        labels.extend((0..LABELS).map(|label| {
            let pairs = hidden.iter().zip(&world.weights);
            let sum: f64 = pairs.map(|(value, weights)| value * weights[label]).sum();
            let score = 1.5 * world.offsets[community][label] + sum / (HIDDEN as f64).sqrt();
            f32::from(score > 0.5)
        }));
    }
    let first = neighbours.len();
    neighbours.resize(first + NODES, Vec::new());
    for one in 0..NODES {
        for other in one + 1..NODES {
            let chance = EDGE_PROBABILITIES[usize::from(communities[one] != communities[other])];
            if stream.uniform() < chance {
                neighbours[first + one].push((first + other) as u32);
                neighbours[first + other].push((first + one) as u32);
            }
        }
    }
}

/// Number of points in a synthetic point cloud.
const POINTS: usize = 128;
const CLOUDS: [usize; 2] = [20, 50];
/// Number of point clouds per batch.
const CLOUDS_PER_BATCH: usize = 16;
/// Standard deviation of the Gaussian noise added to each coordinate.
const NOISE: f64 = 0.05;

/// Implicit surface function of each synthetic 3-D shape, 1 on the surface; `r` is the distance
/// from the z axis.
const SOLIDS: [fn([f64; 3], f64) -> f64; 8] = [
    |[_, _, z], r| (r * r + z * z).sqrt(),
    |[x, y, z], _| x.abs().max(y.abs()).max(z.abs()),
    |[x, y, z], _| x.abs() + y.abs() + z.abs(),
    |[_, _, z], r| r.max(z.abs()),
    |[_, _, z], r| r + z.abs(),
    |[_, _, z], r| (r + z).max(-2.0 * z),
    |[x, y, z], _| (x + y + z).max(x - y - z).max(y - x - z).max(z - x - y),
    |[x, y, z], _| z.abs().max(2.0 * x).max(1.73 * y - x).max(-1.73 * y - x),
];

/// Generates point clouds of eight solids: sphere, cube, octahedron, cylinder, double cone, cone,
/// tetrahedron and prism. Each is randomly scaled along its axes and rotated about the z axis.
pub fn solids(seed: u64, labelled: f64) -> Splits {
    let clouds = |side: usize| {
        let count = CLOUDS[side] * SOLIDS.len();
        let cloud = |number: usize| {
            let stream =
                RngStream::Graph.stream(seed, (side * CLOUDS[0] * SOLIDS.len() + number) as u64);
            (
                cloud(stream, SOLIDS[number % SOLIDS.len()]),
                number % SOLIDS.len(),
            )
        };
        (0..count).map(cloud).collect::<Vec<_>>()
    };
    super::clouds::into_splits(
        [clouds(0), clouds(1)],
        SOLIDS.len(),
        seed,
        labelled,
        CLOUDS_PER_BATCH,
    )
}

fn cloud(mut stream: Stream, gauge: fn([f64; 3], f64) -> f64) -> Vec<[f64; 3]> {
    let stretch = [(); 3].map(|()| 1.0 + 0.3 * stream.uniform());
    let angle = std::f64::consts::TAU * stream.uniform();
    let (sine, cosine) = (libm::sin(angle), libm::cos(angle));
    let point = |_| {
        let [x, y, z]: [f64; 3] = normals(&mut stream);
        let scale = 1.0 / gauge([x, y, z], (x * x + y * y).sqrt());
        let [x, y, z] = [
            x * scale * stretch[0],
            y * scale * stretch[1],
            z * scale * stretch[2],
        ];
        [x * cosine - y * sine, y * cosine + x * sine, z]
    };
    let mut points: Vec<[f64; 3]> = (0..POINTS).map(point).collect();
    super::clouds::normalize(&mut points);
    for value in points.iter_mut().flatten() {
        *value += NOISE * stream.normal();
    }
    points
}
