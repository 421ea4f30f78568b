//! Kernel `prune.tune`: briefly fine-tunes and evaluates a pruned network.

use crate::classify::train_single_rank;
use crate::data::{self, NormalizedImages};
use crate::nn::forward::{batches, count_correct};
use crate::training::{Model, eval_batch_size};
use evoring_jobs::calls::{self, Score, TrainCall};
use evoring_jobs::data::{DataSpec, DataSubset};
use evoring_jobs::kinds::prune::calls::{TuneItem, TuneResult, TunedScore};
use evoring_runtime::KernelError;
use evoring_runtime::kernel::{MapKernel, Output, Work};
use tch::{Reduction, Tensor};

pub(super) struct Tune;

impl MapKernel for Tune {
    fn item(&mut self, work: &Work<'_>, item: &[u8]) -> Result<Output, KernelError> {
        let item: TuneItem = calls::decode(item)?;
        let mut call: TrainCall = work.call()?;
        // Cap the warmup: the `[train]` setting may exceed a candidate's whole fine-tuning run.
        let recipe = &mut call.recipe;
        recipe.warmup_steps = recipe.warmup_steps.min(item.steps / 5);
        call.chromosome = Some(item.chromosome);
        call.seed = item.seed;
        let data = call.data.clone();
        // Map kernels run under `no_grad` by default.
        let model = tch::with_grad(|| train_single_rank(call, item.steps.into(), work.inputs))?;
        let scores = item.splits.iter().map(|part| score(&model, &data, *part));
        let scores = scores.collect::<Result<_, _>>()?;
        let mut files = work.output();
        let weights = match item.save_weights {
            true => Some(files.write("model.safetensors", &model.weights().to_bytes()?)?),
            false => None,
        };
        Ok(files.finish(&TuneResult { scores, weights }))
    }
}

/// Returns the number of correct predictions and the mean cross-entropy loss on one data split.
fn score(model: &Model, data: &DataSpec, part: DataSubset) -> Result<TunedScore, KernelError> {
    let NormalizedImages { images, labels, .. } = data::prepare(data, part)?;
    let [channels, height, width] = data.shape.map(i64::from);
    let images = Tensor::from_slice(&images).view([-1, channels, height, width]);
    let labels: Vec<i64> = labels.into_iter().map(i64::from).collect();
    let (total, labels) = (labels.len() as u32, Tensor::from_slice(&labels));
    let at_once = eval_batch_size([data.shape[1], data.shape[2]]);
    let (mut correct, mut loss) = (0, 0.0);
    for (start, count) in batches(total.into(), at_once as u32) {
        let labels = labels.narrow(0, start, count);
        let output = model.evaluate(&images.narrow(0, start, count))?;
        correct += count_correct(&output, &labels);
        let sum = output.cross_entropy_loss::<Tensor>(&labels, None, Reduction::Sum, -100, 0.0);
        loss += sum.double_value(&[]);
    }
    let loss = loss / f64::from(total.max(1));
    Ok(TunedScore {
        score: Score { correct, total },
        loss: if loss.is_finite() {
            loss
        } else {
            f64::INFINITY
        },
    })
}
