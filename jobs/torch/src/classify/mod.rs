//! Image classification kernels, shared by several job kinds.

mod batch;
mod evaluate;
mod inference;
mod network;
mod predict;
#[cfg(test)]
mod tests;
mod train;
mod trained;

pub(crate) use inference::check_output;
pub(crate) use trained::TrainedClassifier;

pub(crate) use train::train_single_rank;

use crate::no_grad::NoGrad;
use evoring_jobs::calls;
use evoring_jobs::data::DataSpec;
use evoring_jobs::evolution::Chromosome;
use evoring_jobs::network::NetworkSpec;
use evoring_runtime::KernelError;
use evoring_runtime::device::GpuUse;
use evoring_runtime::kernel::{Kernel, Run};

/// Kernel that trains an image classifier with data parallelism.
pub const TRAIN: Kernel = Kernel {
    name: calls::TRAIN_CLASSIFY,
    run: Run::Gang(&train::Train),
    gpu: GpuUse::ByLibtorch,
};

/// Kernel that measures a classifier's test accuracy and inference time per image.
pub const EVALUATE: Kernel = Kernel {
    name: calls::EVALUATE_CLASSIFY,
    run: Run::Map(|| Box::new(NoGrad(evaluate::Evaluate))),
    gpu: GpuUse::Never,
};

/// Runs a trained classifier on a directory of images.
pub const PREDICT: Kernel = Kernel {
    name: evoring_jobs::kinds::classify::PREDICT,
    run: Run::Gang(&predict::Predict),
    gpu: GpuUse::ByLibtorch,
};

/// Checks that a network is valid and matches the dataset's image shape and number of classes.
pub(crate) fn check_call(network: &NetworkSpec, data: &DataSpec) -> Result<(), KernelError> {
    network
        .validate()
        .map_err(|error| KernelError::InvalidArgument(error.to_string()))?;
    if network.input != data.shape || network.classes() != data.num_classes {
        return Err(KernelError::InvalidArgument(format!(
            "network {:?} expects input shape {:?} and has {} classes, but the dataset has shape {:?} and {} classes",
            network.name,
            network.input,
            network.classes(),
            data.shape,
            data.num_classes
        )));
    }
    Ok(())
}

/// Checks that a pruning mask (one bit per filter) fits the network and empties no layer.
pub(crate) fn check_chromosome(
    network: &NetworkSpec,
    chromosome: &Chromosome,
) -> Result<(), KernelError> {
    if network.fits(chromosome) {
        return Ok(());
    }
    Err(KernelError::InvalidArgument(format!(
        "a chromosome of {} genes does not fit network {:?}: expected {} genes and at least one filter kept in each layer",
        chromosome.len(),
        network.name,
        network.genes()
    )))
}
