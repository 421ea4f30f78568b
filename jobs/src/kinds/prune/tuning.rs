//! Fine-tuning and test evaluation of the evolved network and its baselines.

use super::comparison::BaseModel;
use super::job::PruneJob;
use crate::calls::{Classifier, EvaluateItem, TRAIN_CLASSIFY, TrainCall, TrainResult};
use crate::driver::{Demand, DriverError};
use crate::evolution::Chromosome;
use crate::random::{Purpose, Stream};
use crate::step::{Step, call, error, result};
use evoring_protocol::{DemandId, Digest};
use serde::{Deserialize, Serialize};

/// Method that produced a network compared in a pruning job's results.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum Role {
    /// Baseline: the unpruned network, fine-tuned for as many epochs as the pruned ones.
    FullFinetuned,
    /// Network pruned by the evolutionary search.
    Compressed,
    /// L1-norm pruning at the evolved network's layer widths.
    L1SameWidths,
    /// Best L1-norm pruning over many layer width allocations.
    L1Best,
    /// Best random chromosome with the evolved network's layer widths.
    Random,
}

impl Role {
    /// Returns the pruning method's identifier in result files, such as `l1_best`.
    pub(super) fn name(self) -> &'static str {
        match self {
            Self::FullFinetuned => "full_finetuned",
            Self::Compressed => "compressed",
            Self::L1SameWidths => "l1_same_widths",
            Self::L1Best => "l1_best",
            Self::Random => "random",
        }
    }

    /// Returns the display name.
    pub(super) fn title(self) -> &'static str {
        match self {
            Self::FullFinetuned => "unpruned network",
            Self::Compressed => "evolved network",
            Self::L1SameWidths => "L1-norm pruning at the same widths",
            Self::L1Best => "L1-norm pruning at the best widths",
            Self::Random => "random search",
        }
    }
}

/// A network being fine-tuned.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub(super) struct FineTuneRun {
    pub(super) role: Role,
    /// Mask of the filters to keep; `None` for the unpruned network.
    pub(super) genome: Option<Chromosome>,
    /// ID of the request that fine-tunes this network; identical pruning masks share one.
    pub(super) demand: DemandId,
    /// Fine-tuning result, once complete.
    pub(super) tuned: Option<TrainResult>,
}

impl FineTuneRun {
    /// Returns the fine-tuned weights.
    pub(super) fn weights(&self) -> Option<Digest> {
        self.tuned.as_ref().map(|tuned| tuned.weights)
    }
}

/// Starts one fine-tuning gang per distinct network. The unpruned network goes first because it
/// takes longest, and the pruned ones can run alongside it.
pub(super) fn start(
    job: &PruneJob,
    base: &BaseModel,
    nets: &[(Role, Option<Chromosome>)],
    step: &mut Step<'_>,
) -> Vec<FineTuneRun> {
    let mut contestants: Vec<FineTuneRun> = Vec::new();
    for (role, genome) in nets {
        let twin = contestants.iter().find(|other| other.genome == *genome);
        let demand = match twin {
            Some(twin) => twin.demand,
            None => step.run(
                "finetune",
                format!("fine-tuning: {}", role.title()),
                gang(job, base, genome.clone()),
            ),
        };
        contestants.push(FineTuneRun {
            role: *role,
            genome: genome.clone(),
            demand,
            tuned: None,
        });
    }
    contestants
}

fn gang(job: &PruneJob, base: &BaseModel, chromosome: Option<Chromosome>) -> Demand {
    let train = TrainCall {
        network: Classifier::Layers(job.network.clone()),
        chromosome,
        data: job.data.clone(),
        left_out: None,
        recipe: job.finetune.recipe.clone(),
        seed: Stream::new(job.seed, Purpose::FineTune, 0, 0).bits(),
        shards: job.shards,
        checkpoint_steps: job.finetune.checkpoint_steps,
        is_scored: false,
    };
    let [min, max] = job.finetune.ranks;
    Demand::Gang {
        ranks: min..=max,
        call: call(TRAIN_CLASSIFY, &train, vec![base.full]),
    }
}

/// Records a finished fine-tuning's result and returns whether all networks are fine-tuned.
pub(super) fn record_result(
    contestants: &mut [FineTuneRun],
    demand: DemandId,
    bytes: &[u8],
) -> Result<bool, DriverError> {
    let tuned: TrainResult = result("fine-tuning", bytes)?;
    let mut is_known = false;
    for contestant in contestants
        .iter_mut()
        .filter(|contestant| contestant.demand == demand)
    {
        contestant.tuned = Some(tuned.clone());
        is_known = true;
    }
    if !is_known {
        return Err(error(format!("demand {demand} is not a fine-tuning run")));
    }
    Ok(contestants
        .iter()
        .all(|contestant| contestant.tuned.is_some()))
}

/// A network to evaluate on the test set, with its name in the results table.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub(super) struct Row {
    pub(super) name: String,
    pub(super) item: EvaluateItem,
}

/// Lists the networks to test, before and after fine-tuning, and the weight blobs they need.
pub(super) fn rows(base: &BaseModel, contestants: &[FineTuneRun]) -> (Vec<Row>, Vec<Digest>) {
    let mut inputs = vec![base.full];
    let mut rows = Vec::new();
    let mut push =
        |name: String, weights: Digest, chromosome: &Option<Chromosome>, is_small: bool| {
            let known = inputs.iter().position(|input| *input == weights);
            let input = known.unwrap_or_else(|| {
                inputs.push(weights);
                inputs.len() - 1
            });
            let item = EvaluateItem {
                input: input as u32,
                chromosome: chromosome.clone(),
                is_pruned: is_small,
            };
            rows.push(Row { name, item });
        };
    push("full".to_owned(), base.full, &None, false);
    for FineTuneRun {
        role,
        genome,
        tuned,
        ..
    } in contestants
    {
        let tuned = tuned.as_ref().map_or(base.full, |tuned| tuned.weights);
        match genome {
            None => push(role.name().to_owned(), tuned, &None, false),
            Some(_) => {
                push(format!("{}_before", role.name()), base.full, genome, false);
                push(format!("{}_after", role.name()), tuned, genome, true);
            }
        }
    }
    (rows, inputs)
}
