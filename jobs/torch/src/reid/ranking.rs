//! Retrieval metrics (mAP, CMC, mINP) under the Market-1501 protocol (Zheng et al. 2015, §4).
//! Gallery images with the query's identity and camera are ignored, ties go to the lower index, and
//! queries without a match are skipped.
//!
//! Nothing is sorted: the rank of a match is the number of closer images.

use super::clusters::ReciprocalEncoding;
use super::dataset::Person;
use evoring_jobs::kinds::reid::{HISTOGRAM_BIN_WIDTH, HISTOGRAM_BINS, RetrievalEvaluation, Scores};
use evoring_runtime::KernelError;
use evoring_runtime::process_group::{ProcessGroup, by_shard};
use std::collections::BTreeMap;
use std::ops::Range;
use tch::Tensor;

/// Maximum number of queries whose distances to the gallery are computed at once.
const MAX_CHUNK_QUERIES: usize = 1_024;
const MAX_CHUNK_DISTANCES: usize = 1 << 24;
/// Approximate number of queries sampled for the distance histograms.
const HISTOGRAM_QUERIES: usize = 500;
/// Ranks at which the cumulative matching characteristic (CMC) is reported.
const CMC_RANKS: [usize; 3] = [1, 5, 10];
/// Weight of the Jaccard distance in k-reciprocal re-ranking (Zhong et al. 2017, §4.2).
const RERANK_JACCARD_WEIGHT: f32 = 0.7;
const RERANK_NEIGHBORS: [u32; 2] = [20, 6];

/// Query and gallery embeddings with their identities.
#[derive(Clone, Copy)]
pub struct Ranking<'a> {
    /// Query embeddings: `[num_queries, embedding_dim]`, `f32`, L2-normalized.
    pub queries: &'a Tensor,
    /// Identity and camera of each query.
    pub query_ids: &'a [Person],
    /// Gallery embeddings: `[gallery_size, embedding_dim]`, `f32`, L2-normalized.
    pub gallery: &'a Tensor,
    /// Identity and camera of each gallery image.
    pub gallery_ids: &'a [Person],
}

/// Computes retrieval metrics and distance histograms, sharding queries across ranks.
///
/// # Errors
/// Returns an error if a rank is lost.
pub fn score(
    ranking: Ranking<'_>,
    rerank: bool,
    gang: &mut dyn ProcessGroup,
) -> Result<RetrievalEvaluation, KernelError> {
    let sets = rerank.then(|| {
        let all = Tensor::cat(&[ranking.queries, ranking.gallery], 0);
        ReciprocalEncoding::new(&all, RERANK_NEIGHBORS[0], RERANK_NEIGHBORS[1], gang)
    });
    let sets = sets.transpose()?;
    let mut by_person = ByPerson::new();
    for (picture, person) in ranking.gallery_ids.iter().enumerate() {
        by_person.entry(person.id).or_default().push(picture);
    }
    let every = ranking.query_ids.len().div_ceil(HISTOGRAM_QUERIES);
    // Each shard returns both histograms, then AP, first-match rank and INP for each valid query.
    let found = by_shard(ranking.query_ids.len(), gang, |own| {
        let (mut found, mut pairs) = (Vec::new(), [[0u32; HISTOGRAM_BINS]; 2]);
        distances(ranking, sets.as_ref(), own, |query, distances| {
            let wanted = ranking.query_ids[query];
            if query.is_multiple_of(every) {
                for (seen, distance) in ranking.gallery_ids.iter().zip(distances.iter()) {
                    let bin = (f64::from(*distance) / HISTOGRAM_BIN_WIDTH) as usize;
                    // Exclude same-camera pairs, which may be near duplicates.
                    if seen.camera != wanted.camera {
                        pairs[usize::from(seen.id != wanted.id)][bin.min(HISTOGRAM_BINS - 1)] += 1;
                    }
                }
            }
            let places = match_ranks(wanted, ranking.gallery_ids, &by_person, distances);
            if let (Some(first), Some(last)) = (places.first(), places.last()) {
                let precision =
                    |(hit, place): (usize, &usize)| (hit + 1) as f64 / (place + 1) as f64;
                let sum: f64 = places.iter().enumerate().map(precision).sum();
                let hits = places.len() as f64;
                let last = hits / (last + 1) as f64;
                found.extend([(sum / hits) as f32, *first as f32, last as f32]);
            }
        });
        let pairs = pairs
            .as_flattened()
            .iter()
            .map(|count| f32::from_bits(*count));
        let length = f32::from_bits(found.len() as u32);
        Ok(pairs.chain([length]).chain(found).collect())
    })?;
    let (mut pairs, mut places, mut rest) =
        ([[0u32; HISTOGRAM_BINS]; 2], Vec::new(), found.as_slice());
    while rest.len() > 2 * HISTOGRAM_BINS {
        let (counts, behind) = rest.split_at(2 * HISTOGRAM_BINS);
        for (sum, count) in pairs.as_flattened_mut().iter_mut().zip(counts) {
            *sum = sum.saturating_add(count.to_bits());
        }
        let (own, behind) = behind[1..].split_at(behind[0].to_bits() as usize);
        places.extend_from_slice(own);
        rest = behind;
    }
    let queries = places.len() / 3;
    let mean = |value: &dyn Fn(&[f32]) -> f64| {
        let sum: f64 = places.chunks_exact(3).map(value).sum();
        (sum / queries.max(1) as f64) as f32
    };
    let scores = Scores {
        mean_ap: mean(&|each| each[0].into()),
        cmc: CMC_RANKS.map(|rank| mean(&|each| f64::from(u8::from(each[1] < rank as f32)))),
        mean_inp: mean(&|each| each[2].into()),
        queries: queries as u32,
    };
    Ok(RetrievalEvaluation {
        scores: Some(scores),
        positive_histogram: pairs[0].to_vec(),
        negative_histogram: pairs[1].to_vec(),
    })
}

/// Calls `see` with the gallery distances (`2 − 2·cos`) of each query in `own`. Re-ranks with
/// `sets`, the k-reciprocal encoding of the queries followed by the gallery, if given.
pub fn distances(
    ranking: Ranking<'_>,
    sets: Option<&ReciprocalEncoding>,
    own: Range<usize>,
    mut see: impl FnMut(usize, &mut [f32]),
) {
    let (queries, pictures) = (ranking.query_ids.len(), ranking.gallery.size()[0] as usize);
    let gallery = ranking.gallery.tr();
    let at_once = (MAX_CHUNK_DISTANCES / pictures.max(1))
        .clamp(1, MAX_CHUNK_QUERIES)
        .min(own.len().max(1));
    let mut all = vec![0f32; at_once * pictures];
    for start in own.clone().step_by(at_once) {
        let count = at_once.min(own.end - start);
        let part = ranking.queries.narrow(0, start as i64, count as i64);
        part.matmul(&gallery).copy_data(&mut all, count * pictures);
        let rows = &mut all[..count * pictures];
        rows.iter_mut()
            .for_each(|value| *value = (2.0 - 2.0 * *value).max(0.0));
        if let Some(sets) = sets {
            // Start from a Jaccard distance of 1, the value for pairs without shared neighbors.
            rows.iter_mut().for_each(|value| {
                *value = (1.0 - RERANK_JACCARD_WEIGHT) * *value + RERANK_JACCARD_WEIGHT
            });
            sets.distances(start..start + count, |query, near| {
                let row = &mut rows[(query - start) * pictures..][..pictures];
                for (other, distance) in near {
                    if let Some(picture) = (other as usize).checked_sub(queries) {
                        row[picture] -= RERANK_JACCARD_WEIGHT * (1.0 - distance);
                    }
                }
            });
        }
        for (query, row) in rows.chunks_exact_mut(pictures).enumerate() {
            see(start + query, row);
        }
    }
}

/// Gallery indices grouped by person ID.
type ByPerson = BTreeMap<i32, Vec<usize>>;

/// Returns the sorted zero-based ranks of gallery images of the query's person from other cameras.
fn match_ranks(
    wanted: Person,
    seen: &[Person],
    by_person: &ByPerson,
    distances: &[f32],
) -> Vec<usize> {
    let own = by_person.get(&wanted.id).map_or(&[][..], Vec::as_slice);
    let (passed_over, answers): (Vec<usize>, Vec<usize>) = own
        .iter()
        .partition(|picture| seen[**picture].camera == wanted.camera);
    let place = |answer: &usize| {
        let (before, behind) = distances.split_at(*answer);
        let distance = distances[*answer];
        // Ties go to the lower index. Counting in `u32` doubles the SIMD width.
        let count = |all: &[f32], is_ahead: fn(f32, f32) -> bool| {
            let ahead = all
                .iter()
                .map(|other| u32::from(is_ahead(*other, distance)));
            ahead.sum::<u32>() as usize
        };
        let ahead =
            count(before, |other, own| other <= own) + count(behind, |other, own| other < own);
        let is_ahead = |other: &&usize| {
            distances[**other] < distance || (distances[**other] == distance && *other < answer)
        };
        ahead - passed_over.iter().filter(is_ahead).count()
    };
    let mut places: Vec<usize> = answers.iter().map(place).collect();
    places.sort_unstable();
    places
}

#[cfg(test)]
mod tests {
    use super::*;
    use evoring_runtime::process_group::SingleProcess;

    /// Retrieval metrics match hand-computed values with same-camera images, ties and an unmatched
    /// query.
    #[test]
    fn metrics_match_hand_computed_values() {
        crate::initialize();
        let person = |id, camera| Person { id, camera };
        // Each value is the cosine similarity to the query `[1, 0]`.
        let gallery = [
            (1.0, person(1, 1)), // same identity and camera: ignored
            (0.8, person(2, 1)), // incorrect match
            (0.8, person(1, 2)), // correct match, loses the tie
            (0.6, person(0, 2)), // distractor
            (0.0, person(1, 3)), // correct match, ranked last
        ];
        let values = |x: f32| [x, (1.0 - x * x).sqrt()];
        let rows: Vec<f32> = gallery.iter().flat_map(|(x, _)| values(*x)).collect();
        let seen: Vec<Person> = gallery.iter().map(|(_, person)| *person).collect();
        let ranking = Ranking {
            queries: &Tensor::from_slice(&[1f32, 0.0, 1.0, 0.0]).view([2, 2]),
            query_ids: &[person(1, 1), person(7, 1)],
            gallery: &Tensor::from_slice(&rows).view([-1, 2]),
            gallery_ids: &seen,
        };
        let found = score(ranking, false, &mut SingleProcess::new(2, 1)).unwrap();
        let expected = Scores {
            mean_ap: (0.5 + 0.5) / 2.0,
            cmc: [0.0, 1.0, 1.0],
            mean_inp: 0.5,
            queries: 1,
        };
        assert_eq!(found.scores, Some(expected));
        assert_eq!(
            (
                found.positive_histogram.iter().sum::<u32>(),
                found.negative_histogram.iter().sum::<u32>()
            ),
            (2, 4)
        );
    }
}
