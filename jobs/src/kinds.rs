//! Every kind of job that this build runs: the only file that names them all. A kind is a folder here
//! and one in the kernels' package (`CONTRIBUTING.md` has the steps).

pub mod classify;
pub mod enrich;
pub mod explain;
pub mod function;
pub mod graph;
pub mod measure;
pub mod program;
pub mod prune;
pub mod reid;

use crate::kind::{JobDriver, KindEntry, Written};
use crate::report::{Files, Report, ReportError};
use serde::{Deserialize, Deserializer};

/// Later versions of one kind stand behind earlier ones ([`newest`]).
pub const KINDS: &[KindEntry] = &[
    KindEntry::of::<prune::PruneKind>(),
    KindEntry::of::<function::FunctionDriver>(),
    KindEntry::of::<reid::ReidDriver>(),
    KindEntry::of::<reid::SearchDriver>(),
    KindEntry::of::<classify::ClassifyDriver>(),
    KindEntry::of::<classify::PredictDriver>(),
    KindEntry::of::<enrich::EnrichDriver>(),
    KindEntry::of::<enrich::ProposeDriver>(),
    KindEntry::of::<explain::ExplainDriver>(),
    KindEntry::of::<graph::GraphDriver>(),
    KindEntry::of::<measure::SumsDriver>(),
    KindEntry::of::<program::MapDriver>(),
    KindEntry::of::<program::CallsDriver>(),
    KindEntry::of::<program::TrainDriver>(),
    KindEntry::of::<program::SearchDriver>(),
];

/// The last version of each kind, which new jobs get.
pub fn newest() -> impl Iterator<Item = &'static KindEntry> {
    let is_last = |(at, kind): &(usize, &KindEntry)| {
        KINDS.iter().rposition(|other| other.name == kind.name) == Some(*at)
    };
    KINDS
        .iter()
        .enumerate()
        .filter(is_last)
        .map(|(_, kind)| kind)
}

/// Names and versions of all kinds, as coordinators tell them to each other.
pub fn known_kinds() -> std::collections::BTreeSet<String> {
    KINDS.iter().map(KindEntry::id).collect()
}

/// Tables and pictures of a job of any kind. A kind that this build does not know has none.
///
/// # Errors
/// If a file is not what the kind writes.
pub fn report(kind: &str, title: &str, files: &dyn Files) -> Result<Report, ReportError> {
    match newest().find(|entry| entry.name == kind) {
        Some(entry) => (entry.report)(title, files),
        None => Ok(Report::default()),
    }
}

impl<'de> Deserialize<'de> for JobDriver {
    fn deserialize<D: Deserializer<'de>>(from: D) -> Result<Self, D::Error> {
        Written::deserialize(from)?.driver(KINDS)
    }
}
