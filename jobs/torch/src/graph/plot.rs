//! Plot data for a small test subgraph with a force-directed layout.

use super::adjacency::Adjacency;
use super::batch::{Batch, Connectivity, RngStream};
use super::network::Network;
use super::train::{Study, evaluate};
use crate::nn::weights::float_values;
use evoring_jobs::kinds::graph::AgreementGraph;
use std::collections::{BTreeMap, BTreeSet};

/// Maximum number of plotted nodes, small enough to draw all edges between them.
const MAX_NODES: usize = 140;
/// Number of iterations of the force-directed layout.
const LAYOUT_ITERATIONS: u32 = 300;

/// Returns the layout of a test subgraph and each student's per-node agreement with the teacher.
pub fn plot_data(
    study: &Study<'_>,
    teacher: &Network,
    students: &[(&str, &Network)],
    batch: &Batch,
) -> AgreementGraph {
    let teacher = evaluate(teacher, batch);
    let (nodes, edges, places) = match &batch.connectivity {
        Connectivity::Edges(links) => {
            let nodes = select_subgraph(links);
            let edges = edges_among(&nodes, links);
            let places = force_layout(nodes.len(), &edges);
            (nodes, edges, places)
        }
        Connectivity::Knn { points } => {
            let nodes: Vec<usize> = (0..*points as usize).collect();
            let edges = teacher
                .knn_edges
                .as_ref()
                .map(|links| edges_among(&nodes, links));
            let edges = edges.unwrap_or_default();
            let points = float_values(&batch.features);
            let place = |node: &usize| [0, 2].map(|axis| f64::from(points[3 * node + axis]));
            (
                nodes.clone(),
                edges,
                fit_to_unit_square(nodes.iter().map(place).collect()),
            )
        }
    };
    let agreement = |(name, student): &(&str, &Network)| {
        let student = evaluate(student, batch);
        let shares: Vec<f64> = match [&student, &teacher].map(|seen| seen.knn_edges.as_ref()) {
            [Some(own), Some(wanted)] => {
                let share = |node: &usize| {
                    let [own, wanted] =
                        [own, wanted].map(|links| links.sources(links.incoming(*node)));
                    let common = own.iter().filter(|source| wanted.contains(source));
                    common.count() as f64 / wanted.len().max(1) as f64
                };
                nodes.iter().map(share).collect()
            }
            _ => {
                let [said, wanted] = [&student, &teacher].map(|output| &output.logits);
                let shares = float_values(&study.agreement(said, wanted));
                nodes.iter().map(|node| f64::from(shares[*node])).collect()
            }
        };
        ((*name).to_owned(), shares)
    };
    AgreementGraph {
        agreement: students.iter().map(agreement).collect(),
        nodes: places,
        edges,
    }
}

/// Selects the nodes to plot by breadth-first search from the highest-degree node.
fn select_subgraph(links: &Adjacency) -> Vec<usize> {
    let most = (0..links.nodes())
        .rev()
        .max_by_key(|node| links.incoming(*node).len());
    let mut nodes = Vec::from_iter(most);
    let mut known: BTreeSet<usize> = nodes.iter().copied().collect();
    let mut next = 0;
    while let Some(node) = nodes.get(next).copied() {
        for other in links.sources(links.incoming(node)) {
            if nodes.len() < MAX_NODES && known.insert(*other as usize) {
                nodes.push(*other as usize);
            }
        }
        next += 1;
    }
    nodes
}

/// Returns the undirected edges of the subgraph induced by `nodes`, as pairs of positions in
/// `nodes`.
fn edges_among(nodes: &[usize], links: &Adjacency) -> Vec<[u32; 2]> {
    let places: BTreeMap<usize, u32> = nodes.iter().copied().zip(0..).collect();
    let mut edges = BTreeSet::new();
    for (node, place) in &places {
        for other in links.sources(links.incoming(*node)) {
            if let Some(other) = places.get(&(*other as usize)) {
                edges.insert([*place.min(other), *place.max(other)]);
            }
        }
    }
    edges.into_iter().collect()
}

/// Computes a force-directed layout (Fruchterman and Reingold 1991, §2).
fn force_layout(count: usize, edges: &[[u32; 2]]) -> Vec<[f64; 2]> {
    let mut stream = RngStream::SharedParameters.stream(0, 1);
    let mut places: Vec<[f64; 2]> = (0..count)
        .map(|_| [stream.uniform(), stream.uniform()])
        .collect();
    // Ideal distance between nodes if they were spread evenly over the unit square.
    let usual = (1.0 / count.max(1) as f64).sqrt();
    for round in 0..LAYOUT_ITERATIONS {
        let mut moves = vec![[0.0; 2]; count];
        let mut act = |one: usize, other: usize, force: fn(f64, f64) -> f64| {
            let [x, y] = [0, 1].map(|axis| places[one][axis] - places[other][axis]);
            let distance = (x * x + y * y).sqrt().max(1e-6);
            let size = force(distance, usual) / distance;
            for (axis, part) in [x, y].into_iter().enumerate() {
                moves[one][axis] += part * size;
                moves[other][axis] -= part * size;
            }
        };
        for one in 0..count {
            (one + 1..count).for_each(|other| act(one, other, |d, usual| usual * usual / d));
        }
        for [one, other] in edges {
            act(*one as usize, *other as usize, |d, usual| -d * d / usual);
        }
        let longest = 0.1 * (1.0 - f64::from(round) / f64::from(LAYOUT_ITERATIONS));
        for (place, [x, y]) in places.iter_mut().zip(moves) {
            let scale = longest / (x * x + y * y).sqrt().max(longest);
            *place = [place[0] + x * scale, place[1] + y * scale];
        }
    }
    fit_to_unit_square(places)
}

/// Rescales positions to the unit square.
fn fit_to_unit_square(mut places: Vec<[f64; 2]>) -> Vec<[f64; 2]> {
    let all = |axis: usize| places.iter().map(move |place| place[axis]);
    let lows = [0, 1].map(|axis| all(axis).fold(f64::INFINITY, f64::min));
    let highs = [0, 1].map(|axis| all(axis).fold(f64::NEG_INFINITY, f64::max));
    let side = (highs[0] - lows[0]).max(highs[1] - lows[1]).max(1e-9);
    for place in &mut places {
        *place = [0, 1].map(|axis| (place[axis] - lows[axis]) / side);
    }
    places
}
