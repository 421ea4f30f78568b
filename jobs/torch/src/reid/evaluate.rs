//! Encoder evaluation: retrieval metrics and example rankings.

use super::dataset::{Person, ReidDataset};
use super::encoder::{Embeddings, extract_embeddings, l2_normalize};
use super::figure::{MatchStatus, RankingRow, most_similar};
use super::ranking::{Ranking, score};
use crate::training::Model;
use evoring_jobs::kinds::reid::{RetrievalEvaluation, TrainCall};
use evoring_runtime::KernelError;
use evoring_runtime::process_group::ProcessGroup;

/// Number of example queries shown with their top matches in `gallery.png`.
const NUM_EXAMPLE_QUERIES: usize = 8;
const MATCHES_PER_QUERY: usize = 8;

/// Evaluates retrieval on the query and gallery sets. Unlabeled datasets get no metrics, only
/// example rankings of training images.
///
/// # Errors
/// Returns an error if an image cannot be read or a rank is lost.
pub fn evaluate_retrieval<'a>(
    model: &Model,
    set: &'a ReidDataset,
    call: &TrainCall,
    gang: &mut dyn ProcessGroup,
) -> Result<(RetrievalEvaluation, Vec<RankingRow<'a>>), KernelError> {
    let rows = |count: usize| {
        let shown = NUM_EXAMPLE_QUERIES.min(count);
        // Offset each row by one, because query lists often cycle through the cameras.
        let turn = usize::from(count >= NUM_EXAMPLE_QUERIES * NUM_EXAMPLE_QUERIES);
        (0..shown).map(move |row| row * count / shown + turn * row)
    };
    let (Some(wanted), Some(seen)) = (set.query.identities(), set.gallery.identities()) else {
        let own = extract_embeddings(model, &set.train, call.skip_corrupt, gang)?;
        let features = l2_normalize(&own.rows);
        let row = |query: usize| {
            let judge = |other| match other == query {
                true => MatchStatus::Ignored,
                false => MatchStatus::Ranked(None),
            };
            let found = most_similar(
                &features.get(query as i64),
                &features,
                MATCHES_PER_QUERY,
                judge,
            );
            let picture = |row: usize| (&*set.train, own.image_indices[row]);
            RankingRow {
                query: picture(query),
                matches: found
                    .iter()
                    .map(|similar| (&*set.train, own.image_indices[similar.row], None))
                    .collect(),
            }
        };
        return Ok((
            RetrievalEvaluation::default(),
            rows(own.image_indices.len()).map(row).collect(),
        ));
    };
    let query = extract_embeddings(model, &set.query, call.skip_corrupt, gang)?;
    let gallery = extract_embeddings(model, &set.gallery, call.skip_corrupt, gang)?;
    let people = |people: &[Person], found: &Embeddings| -> Vec<Person> {
        found
            .image_indices
            .iter()
            .map(|index| people[*index])
            .collect()
    };
    let (wanted, seen) = (people(wanted, &query), people(seen, &gallery));
    let (queries, pictures) = (l2_normalize(&query.rows), l2_normalize(&gallery.rows));
    let ranking = Ranking {
        queries: &queries,
        query_ids: &wanted,
        gallery: &pictures,
        gallery_ids: &seen,
    };
    let found = score(ranking, call.rerank, gang)?;
    let row = |number: usize| {
        let wanted = wanted[number];
        let judge = |other: usize| match seen[other] {
            Person { id, camera } if (id, camera) == (wanted.id, wanted.camera) => {
                MatchStatus::Ignored
            }
            Person { id, .. } => MatchStatus::Ranked(Some(id == wanted.id)),
        };
        let similar = most_similar(
            &queries.get(number as i64),
            &pictures,
            MATCHES_PER_QUERY,
            judge,
        );
        RankingRow {
            query: (&set.query, query.image_indices[number]),
            matches: similar
                .iter()
                .map(|similar| {
                    (
                        &set.gallery,
                        gallery.image_indices[similar.row],
                        similar.is_correct,
                    )
                })
                .collect(),
        }
    };
    Ok((found, rows(wanted.len()).map(row).collect()))
}
