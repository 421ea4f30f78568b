//! Construction and initialization of classifiers.

use super::check_chromosome;
use super::inference::check_output;
use crate::nn::weights::{DEFAULT_INIT_GAIN, Weights, float_values, resolve_pretrained};
use crate::nn::{Module, backbone, layers, tensors};
use crate::training::Model;
use evoring_jobs::calls::{Classifier, TrainCall};
use evoring_jobs::data::DataSpec;
use evoring_jobs::network::{Backbone, NetworkSpec};
use evoring_runtime::KernelError;
use std::path::{Path, PathBuf};
use tch::{Device, Kind, Tensor};

/// Returns the number of gradient and batch-statistic values to all-reduce.
///
/// # Errors
/// Returns an error if the network does not match the data or its weights are missing.
pub fn all_reduce_len(call: &TrainCall) -> Result<usize, KernelError> {
    let modules = match &call.network {
        Classifier::Layers(network) => layers(&effective_spec(call, network)?),
        Classifier::Backbone { name, weights } => {
            if let Some(weights) = weights {
                resolve_pretrained(weights)?;
            }
            backbone_with_head(*name, &call.data)?
        }
        Classifier::Script(path) => return Ok(Model::script(Path::new(path))?.all_reduce_len()),
    };
    let values: u64 = tensors(&modules).iter().map(|t| t.values()).sum();
    Ok(values as usize)
}

/// Creates the model with its initial weights.
///
/// # Errors
/// Returns an error if the network does not match the data or its weights cannot be loaded.
pub fn model(call: &TrainCall, inputs: &[PathBuf]) -> Result<Model, KernelError> {
    match &call.network {
        Classifier::Layers(network) => {
            let small = effective_spec(call, network)?;
            let weights = match (inputs.first(), &call.chromosome) {
                (None, None) => Weights::initial(network, call.seed),
                (None, Some(_)) => {
                    let message = "train.classify: a chromosome requires input weights to prune";
                    return Err(KernelError::InvalidArgument(message.to_owned()));
                }
                (Some(path), None) => Weights::load(path, network)?,
                (Some(path), Some(chromosome)) => {
                    Weights::load(path, network)?.pruned(network, chromosome)
                }
            };
            Ok(Model::new(layers(&small), &weights))
        }
        Classifier::Backbone { name, weights } => {
            let modules = backbone_with_head(*name, &call.data)?;
            let start = weights.as_deref().map(resolve_pretrained).transpose()?;
            let weights = match start {
                None => Weights::initial_with_gain(tensors(&modules), call.seed, DEFAULT_INIT_GAIN),
                Some(path) => load_pretrained(&path, &modules, call.seed)?,
            };
            Ok(Model::new(modules, &weights))
        }
        Classifier::Script(path) => {
            let model = Model::script(Path::new(path))?;
            check_eval_mode(&model, &call.data, Path::new(path))?;
            Ok(model)
        }
    }
}

/// Rejects a TorchScript module traced in training mode, whose batch-norm state is not checkpointed
/// and whose dropout is unseeded.
fn check_eval_mode(model: &Model, data: &DataSpec, path: &Path) -> Result<(), KernelError> {
    let size = [1, data.shape[0], data.shape[1], data.shape[2]].map(i64::from);
    let image = |value: f64| Tensor::full(size, value, (Kind::Float, Device::Cpu));
    let output = |other: f64| {
        let batch = Tensor::cat(&[image(0.5), image(other)], 0);
        let output = model.evaluate(&batch)?;
        check_output(&output, 2, data.num_classes)?;
        Ok::<Vec<f32>, KernelError>(float_values(&output.get(0)))
    };
    let (one, other) = (output(-0.5)?, output(0.9)?);
    let largest = one.iter().fold(1f32, |most, value| most.max(value.abs()));
    let is_equal = |(a, b): (&f32, &f32)| (a - b).abs() <= 1e-3 * largest;
    if one.iter().zip(&other).all(is_equal) {
        return Ok(());
    }
    let message = "the module's output is random or depends on other images in the batch: call net.eval() before torch.jit.trace";
    Err(KernelError::corrupt(path, 0, message))
}

/// Builds the classifier that `call` specifies, with trained weights from `path`.
///
/// # Errors
/// Returns an error if the network does not match the data or the weights cannot be read.
pub fn load_trained(call: &TrainCall, path: &Path) -> Result<Model, KernelError> {
    let modules = match &call.network {
        Classifier::Layers(network) => layers(&effective_spec(call, network)?),
        Classifier::Backbone { name, .. } => backbone_with_head(*name, &call.data)?,
        Classifier::Script(_) => return Model::script(path),
    };
    let weights = Weights::load_subset(path, tensors(&modules))?;
    Ok(Model::new(modules, &weights))
}

/// Returns the network specification, pruned by the filter mask in `call` if there is one.
fn effective_spec(call: &TrainCall, network: &NetworkSpec) -> Result<NetworkSpec, KernelError> {
    super::check_call(network, &call.data)?;
    let Some(chromosome) = &call.chromosome else {
        return Ok(network.clone());
    };
    check_chromosome(network, chromosome)?;
    Ok(network.pruned(chromosome))
}

/// Returns a backbone with a classification head, named as in torchvision.
pub fn backbone_with_head(name: Backbone, data: &DataSpec) -> Result<Vec<Module>, KernelError> {
    if ![1, 3].contains(&data.shape[0]) {
        let message = format!(
            "network {name:?} requires images with 1 or 3 channels, but the dataset has {}",
            data.shape[0]
        );
        return Err(KernelError::InvalidArgument(message));
    }
    let mut modules = vec![Module::ImageNet];
    modules.extend(backbone(name, 2));
    let last = match name {
        Backbone::MobileNetV2 => "classifier.1",
        Backbone::Small | Backbone::ResNet18 | Backbone::ResNet50 => "fc",
    };
    modules.push(Module::Dense {
        name: last.to_owned(),
        inputs: name.embedding_dim(),
        units: data.num_classes,
    });
    Ok(modules)
}

/// Loads pretrained weights, reinitializing the head if its number of classes differs.
fn load_pretrained(path: &Path, modules: &[Module], seed: u64) -> Result<Weights, KernelError> {
    let all = tensors(modules);
    if let Ok(weights) = Weights::load_subset(path, all.clone()) {
        return Ok(weights);
    }
    let (others, last) = modules.split_at(modules.len().saturating_sub(1));
    let mut weights = Weights::load_subset(path, tensors(others))?.into_tensors();
    weights
        .extend(Weights::initial_with_gain(tensors(last), seed, DEFAULT_INIT_GAIN).into_tensors());
    Ok(Weights::new(weights))
}
