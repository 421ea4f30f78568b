//! Encoder evaluation: retrieval metrics and example rankings.

use super::encoder::{Features, features, unit};
use super::pictures::{PeopleSet, Person};
use super::ranking::{Ranking, score};
use super::sheet::{Judgement, Row, most_similar};
use crate::training::Model;
use evoring_jobs::kinds::reid::{Found, TrainCall};
use evoring_runtime::KernelError;
use evoring_runtime::process_group::ProcessGroup;

/// Number of example queries, evenly spaced, and matches shown for each.
const ROWS: usize = 8;
const RESULTS: usize = 8;

/// Evaluates retrieval on the query and gallery sets. Unlabeled datasets get no metrics, only
/// example rankings of training images.
///
/// # Errors
/// Returns an error if an image cannot be read or a rank is lost.
pub fn look<'a>(
    model: &Model,
    set: &'a PeopleSet,
    call: &TrainCall,
    gang: &mut dyn ProcessGroup,
) -> Result<(Found, Vec<Row<'a>>), KernelError> {
    let rows = |count: usize| {
        let shown = ROWS.min(count);
        // Offset each row by one, because query lists often cycle through the cameras.
        let turn = usize::from(count >= ROWS * ROWS);
        (0..shown).map(move |row| row * count / shown + turn * row)
    };
    let (Some(wanted), Some(seen)) = (set.query.people(), set.gallery.people()) else {
        let own = features(model, &set.train, call.skip_corrupt, gang)?;
        let features = unit(&own.rows);
        let row = |query: usize| {
            let judge = |other| match other == query {
                true => Judgement::PassedOver,
                false => Judgement::Shown(None),
            };
            let found = most_similar(&features.get(query as i64), &features, RESULTS, judge);
            let picture = |row: usize| (&*set.train, own.pictures[row]);
            Row {
                query: picture(query),
                found: found
                    .iter()
                    .map(|similar| (&*set.train, own.pictures[similar.row], None))
                    .collect(),
            }
        };
        return Ok((
            Found::default(),
            rows(own.pictures.len()).map(row).collect(),
        ));
    };
    let query = features(model, &set.query, call.skip_corrupt, gang)?;
    let gallery = features(model, &set.gallery, call.skip_corrupt, gang)?;
    let people = |people: &[Person], found: &Features| -> Vec<Person> {
        found.pictures.iter().map(|index| people[*index]).collect()
    };
    let (wanted, seen) = (people(wanted, &query), people(seen, &gallery));
    let (queries, pictures) = (unit(&query.rows), unit(&gallery.rows));
    let ranking = Ranking {
        queries: &queries,
        wanted: &wanted,
        gallery: &pictures,
        seen: &seen,
    };
    let found = score(ranking, call.rerank, gang)?;
    let row = |number: usize| {
        let wanted = wanted[number];
        let judge = |other: usize| match seen[other] {
            Person { id, camera } if (id, camera) == (wanted.id, wanted.camera) => {
                Judgement::PassedOver
            }
            Person { id, .. } => Judgement::Shown(Some(id == wanted.id)),
        };
        let similar = most_similar(&queries.get(number as i64), &pictures, RESULTS, judge);
        Row {
            query: (&set.query, query.pictures[number]),
            found: similar
                .iter()
                .map(|similar| {
                    (
                        &set.gallery,
                        gallery.pictures[similar.row],
                        similar.is_right,
                    )
                })
                .collect(),
        }
    };
    Ok((found, rows(wanted.len()).map(row).collect()))
}
