//! Pruning baselines at the evolved network's size: L1-norm pruning and random search, each
//! selected on the validation set.

use super::allocation::{WidthRatios, allocations, random_with_widths};
use super::calls::EVALUATE;
use super::job::PruneJob;
use super::scores::scores;
use super::shortlist::{Candidate, Shortlist, winner};
use crate::calls::Score;
use crate::data::DataSubset;
use crate::driver::DriverError;
use crate::evolution::{Chromosome, PopulationInit, keep_top_filters};
use crate::random::Purpose;
use crate::step::{Step, error, map};
use evoring_protocol::{DemandId, Digest};
use serde::{Deserialize, Serialize};

/// Maximum total bits of the random pruning masks generated at once, which keeps the driver's time
/// per event to a few milliseconds.
const MAX_RANDOM_GENES_PER_MAP: u64 = 1 << 20;

/// The individual selected as the result of the evolutionary search.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub(super) struct Winner {
    pub(super) candidate: Candidate,
    pub(super) validation: Score,
    pub(super) is_budget_met: bool,
}

/// Best pruning mask found by a baseline method, L1-norm pruning or random search.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub(super) struct SelectedBaseline {
    pub(super) genome: Chromosome,
    /// Accuracy of the baseline's mask on the validation set, if it was selected there.
    pub(super) validation: Option<Score>,
    /// Number of pruning masks that the baseline method tried.
    pub(super) candidates: u64,
}

/// Progress of the L1-norm and random-search pruning baselines.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub(super) struct Comparison {
    l1: BaselineState,
    random: BaselineState,
    /// Total number of random chromosomes to evaluate.
    random_total: u64,
    random_generated: u64,
    shortlist: Shortlist,
}

/// Progress of one pruning baseline's search for its best mask.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
enum BaselineState {
    /// The job file disables this pruning baseline.
    Off,
    /// Workers are scoring the baseline's pruning masks on the fitness split.
    Fitness {
        demand: DemandId,
        genomes: Vec<Chromosome>,
    },
    /// Workers are scoring the baseline's pruning masks on the validation set.
    Selection {
        demand: DemandId,
        genomes: Vec<Chromosome>,
    },
    /// The baseline's best pruning mask has been selected.
    Chosen(SelectedBaseline),
}

/// Returns the layer widths that the L1-norm baseline tries: evenly sampled ones, plus as many from
/// the search's initial distribution if it uses `L1Target`.
fn baseline_allocations(job: &PruneJob, budget: u64) -> Vec<Vec<u32>> {
    let count = job.baselines.l1_allocations;
    let mut all = allocations(job, Purpose::Allocation, &WidthRatios::EVEN, budget, count);
    if job.search.breeding.init == PopulationInit::L1Target {
        let shares = &job.search.width_ratios;
        let of_start = allocations(job, Purpose::FirstGeneration, shares, budget, count);
        let new: Vec<Vec<u32>> = of_start
            .into_iter()
            .filter(|widths| !all.contains(widths))
            .collect();
        all.extend(new);
    }
    all
}

impl Comparison {
    /// Starts the L1-norm and random-search baselines, if enabled.
    pub(super) fn start(
        job: &PruneJob,
        base: &BaseModel,
        best: &Winner,
        different: u64,
        step: &mut Step<'_>,
    ) -> Self {
        let budget = best.candidate.parameters;
        let mut comparison = Self {
            l1: BaselineState::Off,
            random: BaselineState::Off,
            random_total: different,
            random_generated: 0,
            shortlist: Shortlist::new(job.search.num_finalists, u64::MAX),
        };
        if job.baselines.l1_allocations > 0 {
            let layers = job.layers();
            let genomes = baseline_allocations(job, budget)
                .iter()
                .map(|widths| keep_top_filters(&layers, &base.l1, widths))
                .collect();
            comparison.l1 = select(
                job,
                base,
                genomes,
                "L1-norm pruning: width allocations",
                step,
            );
        }
        if job.baselines.random_search {
            comparison.random = comparison.draw(job, base, best, step);
        }
        comparison
    }

    /// Generates and evaluates the next batch of random chromosomes.
    fn draw(
        &mut self,
        job: &PruneJob,
        base: &BaseModel,
        best: &Winner,
        step: &mut Step<'_>,
    ) -> BaselineState {
        let (layers, widths) = (job.layers(), job.network.widths(&best.candidate.genome));
        let at_once = (MAX_RANDOM_GENES_PER_MAP / u64::from(job.network.genes().max(1))).max(1);
        let end = self.random_total.min(self.random_generated + at_once);
        let genomes = (self.random_generated..end)
            .map(|index| random_with_widths(&layers, &widths, job.seed, index))
            .collect();
        self.random_generated = end;
        let title = format!("random search: {end} of {} chromosomes", self.random_total);
        let (demand, genomes) = evaluate(job, base, DataSubset::Fitness, genomes, title, step);
        BaselineState::Fitness { demand, genomes }
    }

    /// Advances the L1-norm or random-search baseline with the scores that workers returned.
    pub(super) fn on_results(
        &mut self,
        job: &PruneJob,
        base: &BaseModel,
        best: &Winner,
        (demand, results): (DemandId, &[Vec<u8>]),
        step: &mut Step<'_>,
    ) -> Result<(), DriverError> {
        match (&self.l1, &self.random) {
            (
                BaselineState::Selection {
                    demand: own,
                    genomes,
                },
                _,
            ) if *own == demand => {
                self.l1 = choose(job, "L1-norm pruning", genomes, results)?;
            }
            (
                _,
                BaselineState::Selection {
                    demand: own,
                    genomes,
                },
            ) if *own == demand => {
                let BaselineState::Chosen(rival) = choose(job, "random search", genomes, results)?
                else {
                    return Ok(());
                };
                self.random = BaselineState::Chosen(SelectedBaseline {
                    candidates: self.random_generated,
                    ..rival
                });
            }
            (
                _,
                BaselineState::Fitness {
                    demand: own,
                    genomes,
                },
            ) if *own == demand => {
                let images = job.data.fitness_images;
                let scores = scores("random search", results, genomes.len(), images)?;
                let genomes = genomes.clone();
                self.random = self.on_random(job, base, best, (&genomes, &scores), step);
            }
            _ => {
                return Err(error(format!(
                    "demand {demand} does not belong to a baseline search"
                )));
            }
        }
        Ok(())
    }

    /// Records random-search scores, then draws the next batch or validates the finalists.
    fn on_random(
        &mut self,
        job: &PruneJob,
        base: &BaseModel,
        best: &Winner,
        (genomes, scores): (&[Chromosome], &[Score]),
        step: &mut Step<'_>,
    ) -> BaselineState {
        let parameters = best.candidate.parameters;
        let rule = job.fitness_rule();
        for (genome, score) in genomes.iter().zip(scores) {
            self.shortlist.insert(Candidate {
                genome: genome.clone(),
                parameters,
                score: *score,
                fitness: rule.fitness(*score, parameters),
                generation: 0,
            });
        }
        if self.random_generated < self.random_total {
            return self.draw(job, base, best, step);
        }
        let finalists = self.shortlist.finalists().into_iter();
        let genomes = finalists.map(|each| each.genome).collect();
        select(
            job,
            base,
            genomes,
            "random search: validating finalists",
            step,
        )
    }

    /// Returns the selected L1-norm and random-search baselines, or `None` while either is still
    /// running. A disabled baseline is an inner `None`.
    pub(super) fn selected(&self) -> Option<[Option<SelectedBaseline>; 2]> {
        let chosen = |track: &BaselineState| match track {
            BaselineState::Off => Some(None),
            BaselineState::Chosen(rival) => Some(Some(rival.clone())),
            BaselineState::Fitness { .. } | BaselineState::Selection { .. } => None,
        };
        Some([chosen(&self.l1)?, chosen(&self.random)?])
    }
}

/// Trained unpruned network and its filter ranking.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub(super) struct BaseModel {
    /// Blob with the weights of the unpruned network.
    pub(super) full: Digest,
    /// Filters of each prunable layer, largest L1 norm first.
    pub(super) l1: Vec<Vec<u32>>,
}

/// Asks workers to score pruning masks on a dataset split; returns the request ID and masks.
pub(super) fn evaluate(
    job: &PruneJob,
    base: &BaseModel,
    part: DataSubset,
    genomes: Vec<Chromosome>,
    title: String,
    step: &mut Step<'_>,
) -> (DemandId, Vec<Chromosome>) {
    let what = map(
        EVALUATE,
        &job.evaluate_call(part),
        &genomes,
        vec![base.full],
    );
    (step.run("search", title, what), genomes)
}

fn select(
    job: &PruneJob,
    base: &BaseModel,
    genomes: Vec<Chromosome>,
    title: &str,
    step: &mut Step<'_>,
) -> BaselineState {
    let (demand, genomes) = evaluate(
        job,
        base,
        DataSubset::Validation,
        genomes,
        title.to_owned(),
        step,
    );
    BaselineState::Selection { demand, genomes }
}

/// Selects a baseline's best pruning mask by validation accuracy.
fn choose(
    job: &PruneJob,
    what: &str,
    genomes: &[Chromosome],
    results: &[Vec<u8>],
) -> Result<BaselineState, DriverError> {
    let scores = scores(what, results, genomes.len(), job.data.validation_images)?;
    let formula = job.network.size_formula();
    let sized = |genome: &Chromosome| {
        (
            genome.clone(),
            formula.parameters(&job.network.widths(genome)),
        )
    };
    let candidates: Vec<(Chromosome, u64)> = genomes.iter().map(sized).collect();
    let place =
        winner(&candidates, &scores).ok_or_else(|| error(format!("{what}: no candidates")))?;
    let genome = genomes[place].clone();
    Ok(BaselineState::Chosen(SelectedBaseline {
        genome,
        validation: Some(scores[place]),
        candidates: genomes.len() as u64,
    }))
}
