//! Driver of pruning with trained fitness: trains the network, ranks its filters, evolves
//! candidates, validates finalists and fine-tunes them.

use super::super::calls::{RANK, RankCall, TUNE, TuneItem, TuneResult, TunedScore};
use super::super::ranking::{l1_order, rank_items};
use super::candidate::SearchSpace;
use super::curve::{Curve, PruningMethod, Row};
use super::job::TrainedJob;
use super::size_search::SizeSearch;
use crate::calls::{TRAIN_CLASSIFY, TrainResult};
use crate::data::DataSubset;
use crate::driver::{Demand, Driver, DriverAction, DriverError, DriverEvent};
use crate::evolution::Chromosome;
use crate::network::{NetworkSpec, model_file};
use crate::random::{Purpose, Stream};
use crate::report::json;
use crate::step::{Demands, Step, call, error, map, result, results};
use evoring_protocol::Digest;
use evoring_protocol::work::Progress;
use serde::{Deserialize, Serialize};

const STAGES: [&str; 3] = ["train", "search", "finetune"];
/// Short fine-tuning runs to average; accuracy varies by 2 points between data orders.
const SHORT_RUNS: u32 = 4;

/// Driver of a pruning job that briefly fine-tunes each candidate before scoring it.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct TrainedDriver {
    job: TrainedJob,
    demands: Demands,
    phase: Phase,
}

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
enum Phase {
    New,
    Train,
    Rank(BaseModel),
    Search {
        full: BaseModel,
        sizes: Vec<SizeSearch>,
        generation: u32,
    },
    Choose {
        full: BaseModel,
        sizes: Vec<SizeSearch>,
    },
    Tune {
        full: BaseModel,
        sizes: Vec<SizeSearch>,
        trainings: Vec<FinalTraining>,
    },
    End,
}

/// The trained unpruned network and its filter ranking.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
struct BaseModel {
    weights: Digest,
    /// Blob with the class names.
    classes: Digest,
    /// Filters of each prunable layer, largest L1 norm first; empty until they are ranked.
    l1: Vec<Vec<u32>>,
}

/// A network to fine-tune and test in the final stage.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
struct FinalTraining {
    method: PruningMethod,
    /// Index into the job's compression ratios; `None` for the unpruned network.
    size: Option<u32>,
    genome: Chromosome,
    steps: u32,
    /// Number of fine-tuning repetitions, each with a different data order.
    runs: u32,
    /// Whether this is a long fine-tuning, which is validated and saved as a possible final model.
    is_long: bool,
}

impl TrainedDriver {
    /// Creates a driver in its initial state.
    pub fn new(job: TrainedJob) -> Self {
        Self {
            job,
            demands: Demands::default(),
            phase: Phase::New,
        }
    }

    /// Returns the job's parameters.
    pub fn job(&self) -> &TrainedJob {
        &self.job
    }
}

impl Driver for TrainedDriver {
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
        let job = &mut self.job;
        self.phase = match (event, phase) {
            (DriverEvent::Start, Phase::New) => {
                step.start_stage("train");
                let what = Demand::Gang {
                    ranks: job.ranks[0]..=job.ranks[1],
                    call: call(TRAIN_CLASSIFY, &job.train, Vec::new()),
                };
                step.run("train", "training the unpruned network".to_owned(), what);
                Phase::Train
            }
            (DriverEvent::DemandFailed { demand, error }, _) => {
                let title = step.demands.close(*demand)?;
                fail(format!("{title}: {error}"), &mut step)
            }
            (DriverEvent::GangFinished { demand, result }, Phase::Train) => {
                step.demands.close(*demand)?;
                on_trained(job, result, &mut step)?
            }
            (
                DriverEvent::MapFinished {
                    demand, results, ..
                },
                phase,
            ) => {
                step.demands.close(*demand)?;
                on_map(job, phase, results, &mut step)?
            }
            (event, _) => return Err(error(format!("unexpected {event:?} in the current stage"))),
        };
        Ok(step.actions)
    }
}

fn fail(error: String, step: &mut Step<'_>) -> Phase {
    step.actions.push(DriverAction::Fail { error });
    Phase::End
}

/// Handles the trained unpruned network and starts ranking its filters.
fn on_trained(
    job: &mut TrainedJob,
    bytes: &[u8],
    step: &mut Step<'_>,
) -> Result<Phase, DriverError> {
    let trained: TrainResult = result("training", bytes)?;
    let found = trained.metadata.as_ref();
    let found = found.ok_or_else(|| error("training: the result lacks dataset metadata"))?;
    step.artifact("full.safetensors", trained.weights);
    step.artifact("classes.json", found.class_names);
    // All later calls carry the dataset digest.
    if let Err(error) = job.train.apply_metadata(found) {
        return Ok(fail(error, step));
    }
    step.finish_stage("train");
    step.start_stage("search");
    let network = job.network()?.clone();
    let items = rank_items(&network);
    let what = map(RANK, &RankCall { network }, &items, vec![trained.weights]);
    step.run("search", "ranking filters by L1 norm".to_owned(), what);
    Ok(Phase::Rank(BaseModel {
        weights: trained.weights,
        classes: found.class_names,
        l1: Vec::new(),
    }))
}

fn on_map(
    job: &TrainedJob,
    phase: Phase,
    results: &[Vec<u8>],
    step: &mut Step<'_>,
) -> Result<Phase, DriverError> {
    match phase {
        Phase::Rank(full) => {
            let network = job.network()?;
            let l1 = l1_order(network, results)?;
            let size = |compression: &f64| SizeSearch::new(*compression, network.parameters());
            let sizes = job.search.compression_ratios.iter().map(size).collect();
            breed(job, BaseModel { l1, ..full }, sizes, 0, step)
        }
        Phase::Search {
            full,
            mut sizes,
            generation,
        } => {
            let count = sizes.iter().map(|size| size.tried().len()).sum();
            let tuned = tuned("search", results, count)?;
            let mut left = tuned.as_slice();
            for size in &mut sizes {
                let (own, others) = left.split_at(size.tried().len());
                size.record_losses(&job.search, own);
                left = others;
            }
            if sizes.iter().any(|size| size.losses()[0].is_infinite()) {
                let message = "search: every fine-tuning run diverged (non-finite loss); try a lower finetune.learning_rate";
                return Ok(fail(message.to_owned(), step));
            }
            step.actions.push(progress(job, &sizes, generation));
            match generation < job.search.generations {
                true => breed(job, full, sizes, generation + 1, step),
                false => validate_finalists(job, full, sizes, step),
            }
        }
        Phase::Choose { full, sizes } => on_finalists(job, full, sizes, results, step),
        Phase::Tune {
            full,
            sizes,
            trainings,
        } => {
            finish(job, &full, &sizes, &trainings, results, step)?;
            Ok(Phase::End)
        }
        _ => Err(error("unexpected map results: no map is running")),
    }
}

/// Decodes `count` fine-tuning results and returns the first score of each.
fn tuned(what: &str, bytes: &[Vec<u8>], count: usize) -> Result<Vec<TunedScore>, DriverError> {
    let results: Vec<TuneResult> = results(what, bytes, count)?;
    let first = |result: &TuneResult| result.scores.first().copied();
    let scores: Option<Vec<TunedScore>> = results.iter().map(first).collect();
    scores.ok_or_else(|| error(format!("{what}: a fine-tuning result has no score")))
}

/// Builds the item for one short fine-tuning run. Runs with the same `order` see the same batches,
/// so they are comparable.
fn item(job: &TrainedJob, chromosome: Chromosome, order: u64, part: DataSubset) -> TuneItem {
    TuneItem {
        chromosome,
        steps: job.search.steps,
        seed: seed(job, order),
        splits: vec![part],
        save_weights: false,
    }
}

fn seed(job: &TrainedJob, order: u64) -> u64 {
    Stream::new(job.train.seed, Purpose::FineTune, 0, order).bits()
}

/// Breeds the next generation for all compression ratios and submits it at once, to keep workers
/// busy.
fn breed(
    job: &TrainedJob,
    full: BaseModel,
    mut sizes: Vec<SizeSearch>,
    generation: u32,
    step: &mut Step<'_>,
) -> Result<Phase, DriverError> {
    let space = SearchSpace::new(job.network()?, &full.l1);
    let mut items = Vec::new();
    for (index, size) in (0..).zip(&mut sizes) {
        let stream = |purpose| Stream::new(job.train.seed, purpose, generation.into(), index);
        let streams = [Purpose::Breeding, Purpose::RandomSearch].map(stream);
        size.breed(&space, &job.search, streams);
        let genomes = size.tried().iter().map(|each| size.genome(&space, each));
        items.extend(genomes.map(|genome| item(job, genome, 0, DataSubset::Fitness)));
    }
    let what = map(TUNE, &job.tune_call(), &items, vec![full.weights]);
    let title = format!("generation {generation} of {}", job.search.generations);
    step.run("search", title, what);
    Ok(Phase::Search {
        full,
        sizes,
        generation,
    })
}

fn progress(job: &TrainedJob, sizes: &[SizeSearch], generation: u32) -> DriverAction {
    let loss = |size: &SizeSearch| (format!("loss {}", size.name()), size.losses()[0]);
    DriverAction::Progress {
        title: "generation".to_owned(),
        progress: Progress {
            done: u64::from(generation) + 1,
            total: u64::from(job.search.generations) + 1,
            values: sizes.iter().map(loss).collect(),
        },
    }
}

/// Retrains the finalists with another data order and evaluates them on the validation set.
fn validate_finalists(
    job: &TrainedJob,
    full: BaseModel,
    sizes: Vec<SizeSearch>,
    step: &mut Step<'_>,
) -> Result<Phase, DriverError> {
    let space = SearchSpace::new(job.network()?, &full.l1);
    let finalists = sizes
        .iter()
        .flat_map(|size| size.finalists(&space, &job.search));
    let items: Vec<TuneItem> = finalists
        .flatten()
        .map(|genome| item(job, genome, 1, DataSubset::Validation))
        .collect();
    let what = map(TUNE, &job.tune_call(), &items, vec![full.weights]);
    step.run("search", "validating finalists".to_owned(), what);
    Ok(Phase::Choose { full, sizes })
}

/// Picks the finalists with the lowest validation loss and starts their final fine-tuning.
fn on_finalists(
    job: &TrainedJob,
    full: BaseModel,
    sizes: Vec<SizeSearch>,
    bytes: &[Vec<u8>],
    step: &mut Step<'_>,
) -> Result<Phase, DriverError> {
    let network = job.network()?;
    let space = SearchSpace::new(network, &full.l1);
    let mut trainings = vec![FinalTraining {
        method: PruningMethod::Full,
        size: None,
        genome: Chromosome::ones(network.genes()),
        steps: 0,
        runs: 1,
        is_long: false,
    }];
    let finalists: Vec<[Vec<Chromosome>; 2]> = sizes
        .iter()
        .map(|size| size.finalists(&space, &job.search))
        .collect();
    let count = finalists.iter().flatten().map(Vec::len).sum();
    let mut tuned = tuned("selection", bytes, count)?.into_iter();
    for ((index, size), finalists) in (0..).zip(&sizes).zip(finalists) {
        let mut best = |genomes: Vec<Chromosome>| {
            let scored = genomes.into_iter().zip(tuned.by_ref());
            let best = scored.min_by(|(_, a), (_, b)| a.loss.total_cmp(&b.loss));
            best.map(|(genome, _)| genome)
                .ok_or_else(|| error("selection: no finalists"))
        };
        let [evolved, random] = finalists;
        let (evolved, random) = (best(evolved)?, best(random)?);
        trainings.extend(size_trainings(job, &space, index, size, [evolved, random]));
    }
    // Longest first, to minimize the makespan.
    trainings.sort_by_key(|training| std::cmp::Reverse(training.steps));
    let items = trainings
        .iter()
        .flat_map(|training| training_items(job, training));
    let items: Vec<TuneItem> = items.collect();
    step.finish_stage("search");
    step.start_stage("finetune");
    let what = map(TUNE, &job.tune_call(), &items, vec![full.weights]);
    let title = "fine-tuning the selected models and baselines";
    step.run("finetune", title.to_owned(), what);
    Ok(Phase::Tune {
        full,
        sizes,
        trainings,
    })
}

/// Returns the final fine-tuning runs for one target size. `best` holds the best evolved and the
/// best random-width chromosome.
fn size_trainings(
    job: &TrainedJob,
    space: &SearchSpace,
    index: u32,
    size: &SizeSearch,
    best: [Chromosome; 2],
) -> Vec<FinalTraining> {
    let [evolved, random] = best;
    let own_widths = space.l1(&space.widths(&evolved));
    let even_widths = space.l1(&space.uniform_widths(size.budget()));
    let training = |net, genome: &Chromosome, steps, orders, is_long| FinalTraining {
        method: net,
        size: Some(index),
        genome: genome.clone(),
        steps,
        runs: orders,
        is_long,
    };
    let steps = job.search_steps().saturating_add(job.long_steps);
    let mut trainings = vec![training(
        PruningMethod::L1EqualBudget,
        &even_widths,
        steps,
        1,
        true,
    )];
    for (net, genome) in [
        (PruningMethod::Evolved, evolved),
        (PruningMethod::L1BestWidths, random),
        (PruningMethod::L1EvolvedWidths, own_widths),
        (PruningMethod::L1Uniform, even_widths),
    ] {
        let short = job.search.steps;
        trainings.push(training(net, &genome, 0, 1, false));
        trainings.push(training(net, &genome, short, SHORT_RUNS, false));
        trainings.push(training(net, &genome, job.long_steps, 1, true));
    }
    trainings
}

fn training_items(job: &TrainedJob, training: &FinalTraining) -> impl Iterator<Item = TuneItem> {
    let parts = match training.is_long {
        true => vec![DataSubset::Test, DataSubset::Validation],
        false => vec![DataSubset::Test],
    };
    let item = |order: u32| TuneItem {
        chromosome: training.genome.clone(),
        steps: training.steps,
        // Data orders 0 and 1 were already used by the search.
        seed: seed(job, 2 + u64::from(order)),
        splits: parts.clone(),
        save_weights: training.is_long,
    };
    (0..training.runs).map(item).collect::<Vec<_>>().into_iter()
}

/// Writes `curve.json` and, per compression ratio, the model with the best validation accuracy.
fn finish(
    job: &TrainedJob,
    full: &BaseModel,
    sizes: &[SizeSearch],
    trainings: &[FinalTraining],
    bytes: &[Vec<u8>],
    step: &mut Step<'_>,
) -> Result<(), DriverError> {
    let network = job.network()?;
    let count = trainings
        .iter()
        .map(|training| training.runs as usize)
        .sum();
    let trained: Vec<TuneResult> = results("fine-tuning", bytes, count)?;
    let mut left = trained.as_slice();
    let mut rows = Vec::new();
    // Validation score, row index and weights of the best model for each target size.
    let mut given: Vec<Option<(u32, usize, Digest)>> = vec![None; sizes.len()];
    for (at, training) in trainings.iter().enumerate() {
        let (own, others) = left.split_at(training.runs as usize);
        left = others;
        let size = training.size.and_then(|size| sizes.get(size as usize));
        rows.push(Row::new(
            network,
            training.method,
            &training.genome,
            training.steps,
            size,
            own,
        )?);
        // Skip diverged runs.
        let selection = own[0].scores.get(1).filter(|tuned| tuned.loss.is_finite());
        let selection = selection.map(|tuned| tuned.score.correct);
        if let (Some(size), Some(correct), Some(weights)) =
            (training.size, selection, own[0].weights)
        {
            let best = &mut given[size as usize];
            if best.is_none_or(|(other, ..)| correct > other) {
                *best = Some((correct, at, weights));
            }
        }
    }
    let given: Option<Vec<_>> = given.into_iter().collect();
    let Some(given) = given else {
        let message = "fine-tuning: every long run for one target size diverged; try a lower finetune.learning_rate";
        fail(message.to_owned(), step);
        return Ok(());
    };
    for (size, (_, at, weights)) in sizes.iter().zip(given) {
        rows[at].is_selected = true;
        emit_model(network, size, &trainings[at], [weights, full.classes], step);
    }
    rows.sort_by(|a, b| {
        a.sort_key()
            .partial_cmp(&b.sort_key())
            .unwrap_or(std::cmp::Ordering::Equal)
    });
    let curve = Curve {
        steps: [job.search.steps, job.long_steps],
        rows,
        losses: sizes.iter().map(|size| size.history().to_vec()).collect(),
    };
    step.store("curve.json", json(&curve));
    let metrics = curve.metrics();
    step.result_file("evolve.prune.trained/1", job, &metrics);
    step.finish_stage("finetune");
    step.actions.push(DriverAction::Finish { metrics });
    Ok(())
}

/// Stores the architecture, weights and class names of one compression ratio's best model.
fn emit_model(
    network: &NetworkSpec,
    size: &SizeSearch,
    training: &FinalTraining,
    [weights, classes]: [Digest; 2],
    step: &mut Step<'_>,
) {
    let folder = size.name();
    let model = model_file(network, &training.genome);
    step.store(format!("{folder}/model.json"), model);
    step.artifact(&format!("{folder}/model.safetensors"), weights);
    step.artifact(&format!("{folder}/classes.json"), classes);
}
