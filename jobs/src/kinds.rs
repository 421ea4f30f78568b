//! Registry of job kinds. Each kind has a directory here and one in the kernels crate; see
//! `CONTRIBUTING.md`.

pub mod attribution;
pub mod benchmark;
pub mod classify;
pub mod enrich;
pub mod function;
pub mod graph;
pub mod program;
pub mod prune;
pub mod reid;

use crate::kind::{JobDriver, KindEntry, SerializedDriver};
use crate::report::{Files, Report, ReportError};
use serde::{Deserialize, Deserializer};

/// All job kinds. Newer versions of a kind come after older ones; see [`newest`].
pub const KINDS: &[KindEntry] = &[
    KindEntry::of::<prune::PruneKind>(),
    KindEntry::of::<function::FunctionDriver>(),
    KindEntry::of::<reid::ReidDriver>(),
    KindEntry::of::<reid::SearchDriver>(),
    KindEntry::of::<classify::ClassifyDriver>(),
    KindEntry::of::<classify::PredictDriver>(),
    KindEntry::of::<enrich::EnrichDriver>(),
    KindEntry::of::<enrich::ProposeDriver>(),
    KindEntry::of::<attribution::AttributionDriver>(),
    KindEntry::of::<graph::GraphDriver>(),
    KindEntry::of::<benchmark::AllReduceDriver>(),
    KindEntry::of::<program::MapDriver>(),
    KindEntry::of::<program::CallsDriver>(),
    KindEntry::of::<program::TrainDriver>(),
    KindEntry::of::<program::SearchDriver>(),
];

/// Returns the latest version of each job kind, which new jobs use.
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

/// Returns the `name/version` IDs of all job kinds that this build supports.
pub fn known_kinds() -> std::collections::BTreeSet<String> {
    KINDS.iter().map(KindEntry::id).collect()
}

/// Builds a job's tables and plots. The report is empty for an unknown kind.
///
/// # Errors
/// Returns an error if an artifact is malformed.
pub fn report(kind: &str, title: &str, files: &dyn Files) -> Result<Report, ReportError> {
    match newest().find(|entry| entry.name == kind) {
        Some(entry) => (entry.report)(title, files),
        None => Ok(Report::default()),
    }
}

impl<'de> Deserialize<'de> for JobDriver {
    fn deserialize<D: Deserializer<'de>>(from: D) -> Result<Self, D::Error> {
        SerializedDriver::deserialize(from)?.driver(KINDS)
    }
}
