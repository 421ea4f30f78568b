//! Outputs of a pruning job: deterministic `result.json`, `measured.json` with timings and cache
//! statistics, and summary metrics.

use super::comparison::{SelectedBaseline, Winner};
use super::driver::SearchOutcome;
use super::job::PruneJob;
use super::shortlist::Candidate;
use super::tuning::{FineTuneRun, Role, Row};
use crate::calls::{EvaluateResult, Score, TrainResult};
use crate::report::json;
use evoring_protocol::Digest;
use serde::Serialize;
use std::collections::BTreeMap;

/// Format identifier and version of the result files.
const FORMAT: &str = "evolve.prune/1";

/// Everything a finished pruning job needs to write `result.json` and `measured.json`.
pub(super) struct JobResults<'a> {
    pub(super) job: &'a PruneJob,
    pub(super) outcome: SearchOutcome,
    pub(super) winner: Winner,
    pub(super) baselines: [Option<SelectedBaseline>; 2],
    pub(super) runs: Vec<FineTuneRun>,
    pub(super) rows: Vec<Row>,
    pub(super) results: Vec<EvaluateResult>,
}

#[derive(Serialize)]
struct ResultFile<'a> {
    format: &'static str,
    /// Summary metrics by name, in the format common to all job kinds.
    metrics: BTreeMap<String, f64>,
    job: &'a PruneJob,
    /// Digest of the test images and labels.
    test_digest: Option<Digest>,
    rows: Vec<ResultRow<'a>>,
    winner: WinnerEntry,
    baselines: Vec<BaselineEntry>,
    search: SearchEntry,
    weights: Vec<WeightsEntry>,
}

/// Size and test accuracy of one network in a pruning job's `result.json`.
#[derive(Serialize)]
struct ResultRow<'a> {
    name: &'a str,
    parameters: u64,
    macs: u64,
    bytes: u64,
    correct: u32,
    total: u32,
    accuracy: f64,
    compression: f64,
}

#[derive(Serialize)]
struct WinnerEntry {
    genome: String,
    widths: Vec<u32>,
    parameters: u64,
    compression: f64,
    compression_reached: bool,
    generation: u32,
    fitness: f64,
    fitness_correct: u32,
    fitness_total: u32,
    validation_correct: u32,
    validation_total: u32,
}

#[derive(Serialize)]
struct BaselineEntry {
    name: &'static str,
    genome: String,
    widths: Vec<u32>,
    parameters: u64,
    #[serde(skip_serializing_if = "Option::is_none")]
    validation_correct: Option<u32>,
    #[serde(skip_serializing_if = "Option::is_none")]
    candidates: Option<u64>,
}

#[derive(Serialize)]
struct SearchEntry {
    /// Total number of individuals over all generations.
    individuals: u64,
    /// Number of distinct chromosomes over all generations.
    unique: u64,
}

#[derive(Serialize)]
struct WeightsEntry {
    name: &'static str,
    digest: String,
}

#[derive(Serialize)]
struct MeasuredFile<'a> {
    format: &'static str,
    rows: Vec<MeasuredRow<'a>>,
    trainings: Vec<TrainingEntry>,
    /// Number of evaluations computed rather than served from the cache.
    evaluated: u64,
    cache_hits: u64,
}

#[derive(Serialize)]
struct MeasuredRow<'a> {
    name: &'a str,
    nanoseconds_per_image: u64,
}

impl<'a> MeasuredRow<'a> {
    fn new(row: &'a Row, result: &EvaluateResult) -> Self {
        Self {
            name: &row.name,
            nanoseconds_per_image: result.nanoseconds_per_image,
        }
    }
}

#[derive(Serialize)]
struct TrainingEntry {
    name: &'static str,
    steps: u64,
    final_loss: f64,
}

#[derive(Serialize)]
struct FinalistsFile {
    format: &'static str,
    /// Index in `finalists` of the pruned network with the best validation accuracy.
    winner: usize,
    finalists: Vec<FinalistEntry>,
}

#[derive(Serialize)]
struct FinalistEntry {
    genome: String,
    generation: u32,
    parameters: u64,
    fitness: f64,
    fitness_correct: u32,
    fitness_total: u32,
    validation_correct: u32,
    validation_total: u32,
}

impl JobResults<'_> {
    /// Serializes a pruning job's reproducible results as `result.json`.
    pub(super) fn result_file(&self) -> Vec<u8> {
        let full = ("full", Some(self.outcome.base.full));
        let tuned = self
            .runs
            .iter()
            .map(|contestant| (contestant.role.name(), contestant.weights()));
        let entry = |(name, digest): (&'static str, Option<_>)| {
            digest.map(|digest: Digest| WeightsEntry {
                name,
                digest: digest.to_string(),
            })
        };
        json(&ResultFile {
            format: FORMAT,
            metrics: self.metrics().into_iter().collect(),
            job: self.job,
            test_digest: self.results.first().map(|result| result.data),
            rows: self.rows(),
            winner: self.winner(),
            baselines: self.baselines(),
            search: SearchEntry {
                individuals: self.outcome.counts.individuals,
                unique: self.outcome.counts.unique,
            },
            weights: [full].into_iter().chain(tuned).filter_map(entry).collect(),
        })
    }

    /// Serializes a pruning job's timings, losses and cache statistics as `measured.json`.
    pub(super) fn measured_file(&self) -> Vec<u8> {
        let tuned = self
            .runs
            .iter()
            .filter_map(|each| Some((each.role.name(), each.tuned.as_ref()?)));
        let training = |(name, result): (&'static str, &TrainResult)| TrainingEntry {
            name,
            steps: result.steps,
            final_loss: result.final_loss,
        };
        json(&MeasuredFile {
            format: FORMAT,
            rows: self
                .rows
                .iter()
                .zip(&self.results)
                .map(|(row, result)| MeasuredRow::new(row, result))
                .collect(),
            trainings: [("full", &self.outcome.trained)]
                .into_iter()
                .chain(tuned)
                .map(training)
                .collect(),
            evaluated: self.outcome.counts.evaluated,
            cache_hits: self.outcome.counts.cache_hits,
        })
    }

    /// Returns the evolved network's summary metrics, then every compared network's accuracy.
    pub(super) fn metrics(&self) -> Vec<(String, f64)> {
        let rows = self.rows();
        let compressed = rows.iter().rfind(|row| row.name == "compressed_after");
        let mut metrics = Vec::new();
        if let Some(row) = compressed {
            metrics.push(("accuracy".to_owned(), row.accuracy));
            metrics.push(("compression".to_owned(), row.compression));
            metrics.push(("parameters".to_owned(), row.parameters as f64));
        }
        let accuracy = |row: &ResultRow<'_>| (format!("{}.accuracy", row.name), row.accuracy);
        metrics.extend(rows.iter().map(accuracy));
        metrics
    }

    fn rows(&self) -> Vec<ResultRow<'_>> {
        self.rows
            .iter()
            .zip(&self.results)
            .map(|(row, result)| self.row(row, result.score))
            .collect()
    }

    fn row<'a>(&self, Row { name, item }: &'a Row, score: Score) -> ResultRow<'a> {
        let full = &self.job.network;
        let network = item
            .chromosome
            .as_ref()
            .map_or_else(|| full.clone(), |genome| full.pruned(genome));
        ResultRow {
            name,
            parameters: network.parameters(),
            macs: network.macs(),
            bytes: network.bytes(),
            correct: score.correct,
            total: score.total,
            accuracy: score.accuracy(),
            compression: full.parameters() as f64 / network.parameters().max(1) as f64,
        }
    }

    fn winner(&self) -> WinnerEntry {
        let Winner {
            candidate,
            validation: selection,
            is_budget_met,
        } = &self.winner;
        WinnerEntry {
            genome: candidate.genome.to_string(),
            widths: self.job.network.widths(&candidate.genome),
            parameters: candidate.parameters,
            compression: self.job.network.parameters() as f64 / candidate.parameters.max(1) as f64,
            compression_reached: *is_budget_met,
            generation: candidate.generation,
            fitness: candidate.fitness,
            fitness_correct: candidate.score.correct,
            fitness_total: candidate.score.total,
            validation_correct: selection.correct,
            validation_total: selection.total,
        }
    }

    fn baselines(&self) -> Vec<BaselineEntry> {
        let chosen = |role: Role| match role {
            Role::L1Best => self.baselines[0].as_ref(),
            Role::Random => self.baselines[1].as_ref(),
            Role::FullFinetuned | Role::Compressed | Role::L1SameWidths => None,
        };
        let entry = |contestant: &FineTuneRun| {
            let genome = contestant.genome.as_ref()?;
            let rival = chosen(contestant.role);
            let widths = self.job.network.widths(genome);
            Some(BaselineEntry {
                name: contestant.role.name(),
                genome: genome.to_string(),
                parameters: self.job.network.with_widths(&widths).parameters(),
                widths,
                validation_correct: rival
                    .and_then(|rival| rival.validation)
                    .map(|score| score.correct),
                candidates: rival.map(|rival| rival.candidates),
            })
        };
        self.runs
            .iter()
            .filter(|each| each.role != Role::Compressed)
            .filter_map(entry)
            .collect()
    }
}

/// Upper bound on the bytes per finalist in `finalists.json`, excluding its genome.
pub(crate) const FINALIST_BYTES: u64 = 448;

/// Serializes `finalists.json`, with each finalist's fitness and validation scores.
pub(super) fn finalists_file(finalists: &[Candidate], scores: &[Score], winner: usize) -> Vec<u8> {
    let entry = |(candidate, score): (&Candidate, &Score)| FinalistEntry {
        genome: candidate.genome.to_string(),
        generation: candidate.generation,
        parameters: candidate.parameters,
        fitness: candidate.fitness,
        fitness_correct: candidate.score.correct,
        fitness_total: candidate.score.total,
        validation_correct: score.correct,
        validation_total: score.total,
    };
    let finalists = finalists.iter().zip(scores).map(entry).collect();
    json(&FinalistsFile {
        format: FORMAT,
        winner,
        finalists,
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::evolution::Chromosome;

    /// An entry of `finalists.json` takes at most one byte per gene plus [`FINALIST_BYTES`].
    #[test]
    fn finalists_take_no_more_than_estimated() {
        let score = Score {
            correct: u32::MAX,
            total: u32::MAX,
        };
        let candidate = Candidate {
            genome: Chromosome::ones(100),
            parameters: u64::MAX,
            score,
            fitness: -1.234_567_890_123_456_7e-300,
            generation: u32::MAX,
        };
        let bytes = |count: usize| {
            finalists_file(&vec![candidate.clone(); count], &vec![score; count], 0).len() as u64
        };
        assert!(bytes(2) - bytes(1) <= 100 + FINALIST_BYTES);
        assert!(bytes(2) - bytes(1) > FINALIST_BYTES / 2);
    }
}
