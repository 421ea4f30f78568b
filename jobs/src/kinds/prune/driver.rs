//! Driver of evolutionary pruning in which candidates are scored without fine-tuning.

use super::calls::{EVALUATE, RANK, RankCall};
use super::comparison::{BaseModel, Comparison, SelectedBaseline, Winner, evaluate};
use super::job::PruneJob;
use super::ranking::{l1_order, rank_items};
use super::results::{self, JobResults};
use super::scores::scores;
use super::search::{Counts, SearchState};
use super::shortlist::{Candidate, winner};
use super::tuning::{self, FineTuneRun, Role, Row};
use crate::calls::{
    EVALUATE_CLASSIFY, EvaluateCall, EvaluateResult, TRAIN_CLASSIFY, TrainResult, encode,
};
use crate::data::{DataSubset, InferredSettings};
use crate::driver::{Demand, Driver, DriverAction, DriverError, DriverEvent, ItemRule};
use crate::evolution::{Chromosome, keep_top_filters};
use crate::network::model_file;
use crate::step::{self, Demands, Step, call, error, map, result};
use evoring_protocol::DemandId;
use serde::{Deserialize, Serialize};

/// Stage names of a one-shot pruning job, in execution order.
const STAGES: [&str; 4] = ["train", "search", "finetune", "evaluate"];

/// Driver of a one-shot pruning job, which trains, searches, fine-tunes and evaluates.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct PruneDriver {
    job: PruneJob,
    inferred: InferredSettings,
    demands: Demands,
    phase: Phase,
}

/// Current phase of a pruning job, with the state that later phases need.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
enum Phase {
    New,
    Train,
    Rank {
        full: TrainResult,
    },
    Search {
        base: BaseModel,
        trained: TrainResult,
        search: SearchState,
    },
    Select {
        outcome: SearchOutcome,
        finalists: Vec<Candidate>,
        is_budget_met: bool,
    },
    Compare {
        outcome: SearchOutcome,
        winner: Winner,
        comparison: Comparison,
    },
    FineTune {
        outcome: SearchOutcome,
        winner: Winner,
        baselines: [Option<SelectedBaseline>; 2],
        runs: Vec<FineTuneRun>,
    },
    Evaluate {
        outcome: SearchOutcome,
        winner: Winner,
        baselines: [Option<SelectedBaseline>; 2],
        runs: Vec<FineTuneRun>,
        rows: Vec<Row>,
    },
    End,
}

/// Base network and evaluation counts that a pruning job keeps after its search phase.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub(super) struct SearchOutcome {
    pub(super) base: BaseModel,
    pub(super) trained: TrainResult,
    pub(super) counts: Counts,
}

/// Serialized results of a finished batch of work items, with its cache statistics.
struct MapResults<'a> {
    demand: DemandId,
    results: &'a [Vec<u8>],
    evaluated: u32,
    cache_hits: u32,
}

impl PruneDriver {
    /// Creates a driver for a job validated by [`crate::job_file::parse`].
    pub fn new(job: PruneJob, left_out: InferredSettings) -> Self {
        Self {
            job,
            inferred: left_out,
            demands: Demands::default(),
            phase: Phase::New,
        }
    }

    /// Returns the job's parameters.
    pub fn job(&self) -> &PruneJob {
        &self.job
    }

    /// Returns the settings to infer from the dataset.
    #[cfg(test)]
    pub(super) fn inferred(&self) -> InferredSettings {
        self.inferred
    }
}

impl Driver for PruneDriver {
    fn stages(&self) -> Vec<String> {
        STAGES.map(str::to_owned).to_vec()
    }

    fn on(&mut self, event: &DriverEvent) -> Result<Vec<DriverAction>, DriverError> {
        // Ignore results that arrive after the job has finished.
        if self.phase == Phase::End {
            return Ok(Vec::new());
        }
        let phase = std::mem::replace(&mut self.phase, Phase::End);
        let mut step = Step {
            actions: Vec::new(),
            demands: &mut self.demands,
        };
        self.phase = match event {
            DriverEvent::Start if phase == Phase::New => start(&self.job, self.inferred, &mut step),
            DriverEvent::Start => return Err(error("the job has started already")),
            DriverEvent::DemandFailed { demand, error } => {
                let failure = step.demands.fail(*demand, error)?;
                step.actions.push(failure);
                Phase::End
            }
            DriverEvent::GangFinished { demand, result } => {
                step.demands.close(*demand)?;
                on_gang(
                    &mut self.job,
                    self.inferred,
                    phase,
                    (*demand, result),
                    &mut step,
                )?
            }
            DriverEvent::Results { .. }
            | DriverEvent::Retracted { .. }
            | DriverEvent::ClientMessage(_) => {
                return Err(error(format!("unexpected {event:?}")));
            }
            DriverEvent::MapFinished {
                demand,
                results,
                evaluated,
                cache_hits,
            } => {
                step.demands.close(*demand)?;
                let answers = MapResults {
                    demand: *demand,
                    results,
                    evaluated: *evaluated,
                    cache_hits: *cache_hits,
                };
                on_map(&self.job, phase, &answers, &mut step)?
            }
        };
        Ok(step.actions)
    }
}

fn start(job: &PruneJob, left_out: InferredSettings, step: &mut Step<'_>) -> Phase {
    step.start_stage("train");
    let train = job.train_call(left_out);
    let [min, max] = job.train.ranks;
    let what = Demand::Gang {
        ranks: min..=max,
        call: call(TRAIN_CLASSIFY, &train, Vec::new()),
    };
    step.run("train", "training the unpruned network".to_owned(), what);
    Phase::Train
}

fn on_gang(
    job: &mut PruneJob,
    left_out: InferredSettings,
    phase: Phase,
    (demand, bytes): (DemandId, &[u8]),
    step: &mut Step<'_>,
) -> Result<Phase, DriverError> {
    match phase {
        Phase::Train => {
            let full: TrainResult = result("training", bytes)?;
            let found = full.metadata.as_ref();
            let found =
                found.ok_or_else(|| error("training: the result lacks dataset metadata"))?;
            step.artifact("full.safetensors", full.weights);
            step.artifact("classes.json", found.class_names);
            // All later calls carry the dataset digest.
            if let Err(error) = job.apply_metadata(found, left_out) {
                step.actions.push(DriverAction::Fail { error });
                return Ok(Phase::End);
            }
            step.finish_stage("train");
            step.start_stage("search");
            let what = map(
                RANK,
                &RankCall {
                    network: job.network.clone(),
                },
                &rank_items(&job.network),
                vec![full.weights],
            );
            step.run("search", "ranking filters by L1 norm".to_owned(), what);
            Ok(Phase::Rank { full })
        }
        Phase::FineTune {
            outcome: found,
            winner,
            baselines: rivals,
            runs: mut contestants,
        } => {
            if !tuning::record_result(&mut contestants, demand, bytes)? {
                return Ok(Phase::FineTune {
                    outcome: found,
                    winner,
                    baselines: rivals,
                    runs: contestants,
                });
            }
            step.finish_stage("finetune");
            step.start_stage("evaluate");
            let (rows, inputs) = tuning::rows(&found.base, &contestants);
            let evaluate = EvaluateCall {
                network: job.network.clone(),
                data: job.data.clone(),
                batch_size: job.evaluate_batch_size,
            };
            let items = rows.iter().map(|row| encode(&row.item)).collect();
            let what = Demand::Map {
                items,
                call: call(EVALUATE_CLASSIFY, &evaluate, inputs),
                // Timings must not come from the cache.
                rule: ItemRule::Each,
                open: false,
            };
            step.run(
                "evaluate",
                "evaluating all networks on the test set".to_owned(),
                what,
            );
            Ok(Phase::Evaluate {
                outcome: found,
                winner,
                baselines: rivals,
                runs: contestants,
                rows,
            })
        }
        _ => Err(error(format!("demand {demand} is not a gang"))),
    }
}

fn on_map(
    job: &PruneJob,
    phase: Phase,
    answers: &MapResults<'_>,
    step: &mut Step<'_>,
) -> Result<Phase, DriverError> {
    match phase {
        Phase::Rank { full } => {
            let l1 = l1_order(&job.network, answers.results)?;
            Ok(start_search(job, full, l1, step))
        }
        Phase::Search {
            base,
            trained,
            search,
        } => on_generation(job, (base, trained, search), answers, step),
        Phase::Select {
            outcome: mut found,
            finalists,
            is_budget_met,
        } => {
            found.count(answers);
            on_selection(job, found, (&finalists, is_budget_met), answers, step)
        }
        Phase::Compare {
            outcome: mut found,
            winner,
            mut comparison,
        } => {
            found.count(answers);
            comparison.on_results(
                job,
                &found.base,
                &winner,
                (answers.demand, answers.results),
                step,
            )?;
            Ok(advance_comparison(job, found, winner, comparison, step))
        }
        Phase::Evaluate {
            outcome: found,
            winner,
            baselines: rivals,
            runs: contestants,
            rows,
        } => {
            let results: Vec<EvaluateResult> =
                step::results("evaluation", answers.results, rows.len())?;
            if let Some(error) = test_data_mismatch(&results) {
                step.actions.push(DriverAction::Fail { error });
                return Ok(Phase::End);
            }
            let findings = JobResults {
                job,
                outcome: found,
                winner,
                baselines: rivals,
                runs: contestants,
                rows,
                results,
            };
            finish(&findings, step);
            Ok(Phase::End)
        }
        _ => Err(error(format!("demand {} is not a map", answers.demand))),
    }
}

/// Returns an error message if workers evaluated the networks on differing test data.
fn test_data_mismatch(results: &[EvaluateResult]) -> Option<String> {
    let first = results.first()?.data;
    let other = results.iter().find(|result| result.data != first)?.data;
    Some(format!(
        "evaluating all networks on the test set: expected the same images for all networks, got digests {first} and {other}; give every worker the same files"
    ))
}

/// Selects the best evolved network by validation accuracy and starts the baseline searches.
fn on_selection(
    job: &PruneJob,
    found: SearchOutcome,
    (finalists, is_budget_met): (&[Candidate], bool),
    answers: &MapResults<'_>,
    step: &mut Step<'_>,
) -> Result<Phase, DriverError> {
    let images = job.data.validation_images;
    let scores = scores("selection", answers.results, finalists.len(), images)?;
    let sized = |each: &Candidate| (each.genome.clone(), each.parameters);
    let sized: Vec<(Chromosome, u64)> = finalists.iter().map(sized).collect();
    let place = winner(&sized, &scores).ok_or_else(|| error("selection: no finalists"))?;
    step.store(
        "finalists.json",
        results::finalists_file(finalists, &scores, place),
    );
    let winner = Winner {
        candidate: finalists[place].clone(),
        validation: scores[place],
        is_budget_met,
    };
    let comparison = Comparison::start(job, &found.base, &winner, found.counts.unique, step);
    Ok(advance_comparison(job, found, winner, comparison, step))
}

impl SearchOutcome {
    fn count(&mut self, answers: &MapResults<'_>) {
        self.counts.evaluated += u64::from(answers.evaluated);
        self.counts.cache_hits += u64::from(answers.cache_hits);
    }
}

fn start_search(
    job: &PruneJob,
    full: TrainResult,
    l1: Vec<Vec<u32>>,
    step: &mut Step<'_>,
) -> Phase {
    let base = BaseModel {
        full: full.weights,
        l1,
    };
    let search = SearchState::new(job, &base.l1);
    run_generation(job, &base, &search, step);
    Phase::Search {
        base,
        trained: full,
        search,
    }
}

fn run_generation(job: &PruneJob, base: &BaseModel, search: &SearchState, step: &mut Step<'_>) {
    let what = map(
        EVALUATE,
        &job.evaluate_call(DataSubset::Fitness),
        search.genomes(),
        vec![base.full],
    );
    step.run(
        "search",
        format!(
            "generation {} of {}",
            search.generation(),
            job.search.generations
        ),
        what,
    );
}

fn on_generation(
    job: &PruneJob,
    (base, trained, mut search): (BaseModel, TrainResult, SearchState),
    answers: &MapResults<'_>,
    step: &mut Step<'_>,
) -> Result<Phase, DriverError> {
    let scores = scores(
        "generation",
        answers.results,
        search.genomes().len(),
        job.data.fitness_images,
    )?;
    search.record_scores(job, &scores, answers.evaluated, answers.cache_hits);
    let progress = search.progress(job);
    step.actions
        .extend(progress.map(|progress| DriverAction::Progress {
            title: "generation".to_owned(),
            progress,
        }));
    let (name, text) = search.file();
    step.store(name, text);
    if search.advance(job, &base.l1) {
        run_generation(job, &base, &search, step);
        return Ok(Phase::Search {
            base,
            trained,
            search,
        });
    }
    let (shortlist, counts) = search.finish();
    let finalists = shortlist.finalists();
    let genomes = finalists.iter().map(|each| each.genome.clone()).collect();
    let title = format!("validating {} finalists", finalists.len());
    evaluate(job, &base, DataSubset::Validation, genomes, title, step);
    let found = SearchOutcome {
        base,
        trained,
        counts,
    };
    Ok(Phase::Select {
        outcome: found,
        finalists,
        is_budget_met: shortlist.is_budget_met(),
    })
}

/// Starts fine-tuning the evolved network and baselines once all baselines are selected.
fn advance_comparison(
    job: &PruneJob,
    found: SearchOutcome,
    winner: Winner,
    comparison: Comparison,
    step: &mut Step<'_>,
) -> Phase {
    let Some(rivals) = comparison.selected() else {
        return Phase::Compare {
            outcome: found,
            winner,
            comparison,
        };
    };
    step.finish_stage("search");
    step.start_stage("finetune");
    let genome = &winner.candidate.genome;
    let mut nets = vec![(Role::Compressed, Some(genome.clone()))];
    if job.baselines.full_finetuned {
        nets.insert(0, (Role::FullFinetuned, None));
    }
    if job.baselines.l1_same_widths {
        let same_widths =
            keep_top_filters(&job.layers(), &found.base.l1, &job.network.widths(genome));
        nets.push((Role::L1SameWidths, Some(same_widths)));
    }
    for (role, rival) in [Role::L1Best, Role::Random].into_iter().zip(&rivals) {
        nets.extend(rival.iter().map(|rival| (role, Some(rival.genome.clone()))));
    }
    let contestants = tuning::start(job, &found.base, &nets, step);
    Phase::FineTune {
        outcome: found,
        winner,
        baselines: rivals,
        runs: contestants,
    }
}

fn finish(findings: &JobResults<'_>, step: &mut Step<'_>) {
    step.store(
        "model.json",
        model_file(&findings.job.network, &findings.winner.candidate.genome),
    );
    let compressed = findings
        .runs
        .iter()
        .find(|contestant| contestant.role == Role::Compressed);
    if let Some(tuned) = compressed.and_then(|contestant| contestant.tuned.as_ref()) {
        step.artifact("model.safetensors", tuned.weights);
    }
    step.store("result.json", findings.result_file());
    step.store("measured.json", findings.measured_file());
    step.finish_stage("evaluate");
    step.actions.push(DriverAction::Finish {
        metrics: findings.metrics(),
    });
}
