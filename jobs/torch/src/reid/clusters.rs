//! Embedding clustering with the k-reciprocal Jaccard distance (Zhong et al., *Re-ranking Person
//! Re-identification with k-reciprocal Encoding*, 2017, §3) and DBSCAN (Ester et al. 1996). Exact
//! but sparse: pairs with disjoint neighbor sets have distance 1 and are never visited.

use super::neighbors::NearestNeighbors;
use evoring_jobs::kinds::reid::Clusters;
use evoring_runtime::KernelError;
use evoring_runtime::process_group::{ProcessGroup, by_shard};
use std::ops::Range;
use tch::Tensor;

/// Temperature that divides squared distances in the neighbor weights. Zhong et al. divide by the
/// column maximum, which is similar in size. Without it, clusters split an identity by camera more
/// often.
pub const DISTANCE_TEMPERATURE: f32 = 3.0;

/// A sparse matrix in CSR format.
#[derive(Debug, Clone, PartialEq, Default)]
pub struct CsrMatrix {
    /// End offset of each row in `entries`.
    ends: Vec<usize>,
    /// `(column, value)` pairs, sorted by column within each row.
    entries: Vec<(u32, f32)>,
}

impl CsrMatrix {
    fn push(&mut self, row: impl IntoIterator<Item = (u32, f32)>) {
        self.entries.extend(row);
        self.ends.push(self.entries.len());
    }

    fn row(&self, row: usize) -> &[(u32, f32)] {
        let start = if row == 0 { 0 } else { self.ends[row - 1] };
        &self.entries[start..self.ends[row]]
    }

    /// Builds a sparse matrix in parallel: each rank makes its share of the rows, then all-gathers.
    fn by_shard(
        rows: usize,
        gang: &mut dyn ProcessGroup,
        mut make: impl FnMut(Range<usize>, &mut Self),
    ) -> Result<Self, KernelError> {
        // Wire format of a row: length, columns, values.
        let flat = by_shard(rows, gang, |own| {
            let (mut part, length) = (Self::default(), own.len());
            make(own, &mut part);
            let mut flat = Vec::with_capacity(length + 2 * part.entries.len());
            for row in 0..length {
                let row = part.row(row);
                flat.push(f32::from_bits(row.len() as u32));
                flat.extend(row.iter().map(|(column, _)| f32::from_bits(*column)));
                flat.extend(row.iter().map(|(_, value)| *value));
            }
            Ok(flat)
        })?;
        let (mut all, mut rest) = (Self::default(), flat.as_slice());
        while let Some((length, behind)) = rest.split_first() {
            let (columns, behind) = behind.split_at(length.to_bits() as usize);
            let (values, behind) = behind.split_at(columns.len());
            let columns = columns.iter().map(|column| column.to_bits());
            all.push(columns.zip(values.iter().copied()));
            rest = behind;
        }
        Ok(all)
    }

    /// Returns the transpose.
    fn transposed(&self) -> Self {
        let rows = self.ends.len();
        let mut ends = vec![0; rows];
        for (column, _) in &self.entries {
            ends[*column as usize] += 1;
        }
        let mut start = 0;
        for end in &mut ends {
            start += std::mem::replace(end, start);
        }
        let mut entries = vec![(0, 0.0); self.entries.len()];
        for row in 0..rows {
            for (column, value) in self.row(row) {
                let place = &mut ends[*column as usize];
                entries[*place] = (row as u32, *value);
                *place += 1;
            }
        }
        Self { ends, entries }
    }
}

/// Accumulator that sums values by column for one row of a sparse matrix.
struct SparseAccumulator {
    values: Vec<f32>,
    touched: Vec<u32>,
}

impl SparseAccumulator {
    fn new(columns: usize) -> Self {
        Self {
            values: vec![0.0; columns],
            touched: Vec::new(),
        }
    }

    /// Adds `value`, which must be positive, to the sum of `column`.
    fn add(&mut self, column: u32, value: f32) {
        let sum = &mut self.values[column as usize];
        if *sum == 0.0 {
            self.touched.push(column);
        }
        *sum += value;
    }

    /// Drains the nonzero sums in ascending column order, resetting the accumulator.
    fn take(&mut self) -> impl Iterator<Item = (u32, f32)> {
        self.touched.sort_unstable();
        let values = &mut self.values;
        self.touched
            .drain(..)
            .map(|column| (column, std::mem::take(&mut values[column as usize])))
    }
}

/// The k-reciprocal encoding of embeddings: each one's mutual nearest neighbors, weighted to sum to
/// 1.
pub struct ReciprocalEncoding {
    rows: CsrMatrix,
    /// Inverted index: for each embedding, those that have it as a neighbor, with weights.
    transposed: CsrMatrix,
}

impl ReciprocalEncoding {
    /// Computes the k-reciprocal neighbor encoding. `neighbours` and `averaged` are Zhong et al.'s
    /// `k1` and `k2`.
    ///
    /// `features`: `[num_images, embedding_dim]`, `f32`, L2-normalized.
    ///
    /// # Errors
    /// Returns an error if a rank is lost.
    pub fn new(
        features: &Tensor,
        neighbours: u32,
        averaged: u32,
        gang: &mut dyn ProcessGroup,
    ) -> Result<Self, KernelError> {
        let (wide, averaged) = (neighbours as usize + 1, averaged.max(1) as usize);
        let found = NearestNeighbors::find(features, wide.max(averaged), gang)?;
        let half = (f64::from(neighbours) / 2.0).round_ties_even() as usize + 1;
        let narrow: Vec<Vec<u32>> = (0..found.rows())
            .map(|row| found.reciprocal_neighbors(row, half).collect())
            .collect();
        let weighted = CsrMatrix::by_shard(found.rows(), gang, |own, rows| {
            for row in own {
                rows.push(weights(
                    features,
                    row,
                    &expanded_neighbors(&found, &narrow, row, wide),
                ));
            }
        })?;
        let rows = CsrMatrix::by_shard(found.rows(), gang, |own, rows| {
            let mut sums = SparseAccumulator::new(found.rows());
            for row in own {
                let near = found.neighbors(row, averaged);
                let each = 1.0 / near.len() as f32;
                for other in near {
                    let weights = weighted.row(*other as usize);
                    weights
                        .iter()
                        .for_each(|(column, weight)| sums.add(*column, each * weight));
                }
                rows.push(sums.take());
            }
        })?;
        Ok(Self {
            transposed: rows.transposed(),
            rows,
        })
    }

    /// Calls `see` with the Jaccard distances from each embedding in `own`; omitted pairs have
    /// distance 1.
    pub fn distances(
        &self,
        own: Range<usize>,
        mut see: impl FnMut(usize, &mut dyn Iterator<Item = (u32, f32)>),
    ) {
        let mut sums = SparseAccumulator::new(self.rows.ends.len());
        for row in own {
            for (column, weight) in self.rows.row(row) {
                for (other, its) in self.transposed.row(*column as usize) {
                    sums.add(*other, weight.min(*its));
                }
            }
            // Each row's weights sum to 1, so the union equals 2 minus the intersection.
            let distance = |common: f32| (1.0 - common / (2.0 - common)).max(0.0);
            see(
                row,
                &mut sums.take().map(|(other, common)| (other, distance(common))),
            );
        }
    }
}

/// Returns the expanded k-reciprocal neighbor set of a row.
fn expanded_neighbors(
    found: &NearestNeighbors,
    narrow: &[Vec<u32>],
    row: usize,
    wide: usize,
) -> Vec<u32> {
    let own: Vec<u32> = found.reciprocal_neighbors(row, wide).collect();
    let mut members = own.clone();
    for other in &own {
        let theirs = &narrow[*other as usize];
        let common = theirs.iter().filter(|member| own.contains(member)).count();
        if 3 * common > 2 * theirs.len() {
            members.extend(theirs);
        }
    }
    members.sort_unstable();
    members.dedup();
    members
}

/// Returns the normalized weights of a row's neighbors `members`, proportional to `exp(−d² / T)`
/// for the Euclidean distance `d` and the temperature `T` = [`DISTANCE_TEMPERATURE`].
fn weights(features: &Tensor, row: usize, members: &[u32]) -> Vec<(u32, f32)> {
    let indices: Vec<i64> = members.iter().map(|member| i64::from(*member)).collect();
    let others = features.index_select(0, &Tensor::from_slice(&indices));
    let products = others.mv(&features.get(row as i64));
    let weight = |product: f32| libm::expf(-(2.0 - 2.0 * product).max(0.0) / DISTANCE_TEMPERATURE);
    let weights: Vec<f32> = crate::nn::weights::float_values(&products)
        .into_iter()
        .map(weight)
        .collect();
    let sum: f32 = weights.iter().sum();
    let weights = weights.into_iter().map(|weight| weight / sum);
    members.iter().copied().zip(weights).collect()
}

/// Clusters embeddings with DBSCAN and returns each one's cluster index, or `None` for outliers.
///
/// `features`: `[num_images, embedding_dim]`, `f32`, L2-normalized.
///
/// # Errors
/// Returns an error if a rank is lost.
pub fn cluster(
    features: &Tensor,
    settings: &Clusters,
    gang: &mut dyn ProcessGroup,
) -> Result<Vec<Option<usize>>, KernelError> {
    let sets = ReciprocalEncoding::new(features, settings.k1, settings.k2, gang)?;
    let near = CsrMatrix::by_shard(features.size()[0] as usize, gang, |own, rows| {
        sets.distances(own, |_, all| {
            let is_near = |(_, distance): &(u32, f32)| f64::from(*distance) <= settings.eps;
            rows.push(all.filter(is_near));
        });
    })?;
    Ok(dbscan(&near, settings.min_samples as usize))
}

/// Runs DBSCAN on precomputed eps-neighborhoods, each of which includes its own row. A border point
/// reachable from several clusters is assigned to the first one.
fn dbscan(near: &CsrMatrix, min_rows: usize) -> Vec<Option<usize>> {
    let rows = near.ends.len();
    let is_core: Vec<bool> = (0..rows)
        .map(|row| near.row(row).len() >= min_rows)
        .collect();
    let mut labels = vec![None; rows];
    let (mut clusters, mut open) = (0, Vec::new());
    for first in 0..rows {
        if !is_core[first] || labels[first].is_some() {
            continue;
        }
        labels[first] = Some(clusters);
        open.push(first);
        while let Some(core) = open.pop() {
            for (other, _) in near.row(core) {
                let other = *other as usize;
                if labels[other].is_none() {
                    labels[other] = Some(clusters);
                    if is_core[other] {
                        open.push(other);
                    }
                }
            }
        }
        clusters += 1;
    }
    labels
}
