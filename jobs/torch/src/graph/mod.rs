//! Kernel of `graph.lsp`: trains a teacher and its students for one seed.
//!
//! Paper: *Distilling Knowledge from Graph Convolutional Networks*,
//! <https://arxiv.org/abs/2003.10477>.
//!
//! [`batch`] defines network inputs, which are generated or loaded by [`tables`] and [`meshes`].
//! [`network`] defines the models and [`train`] the distillation losses.

pub mod adjacency;
pub mod attention;
pub mod batch;
pub mod clouds;
#[cfg(test)]
mod file_tests;
pub mod meshes;
pub mod network;
pub mod plot;
pub mod synthetic;
pub mod tables;
#[cfg(test)]
mod tests;
pub mod train;

use crate::nn::weights::{Weights, float_values};
use crate::no_grad::NoGrad;
use batch::{Connectivity, Splits};
use evoring_jobs::calls;
use evoring_jobs::kinds::graph::{
    self, DistillArtifacts, DistillCall, DistillItem, DistillResult, METHODS, Method, Source,
};
use evoring_protocol::Digest;
use evoring_runtime::KernelError;
use evoring_runtime::device::GpuUse;
use evoring_runtime::kernel::{Kernel, MapKernel, Output, OutputFiles, Run, Work};
use network::{ADAPTER, Network};
use std::collections::{BTreeMap, BTreeSet};
use train::Study;

/// Kernel that trains a teacher graph network and one student per distillation method.
pub const DISTILL: Kernel = Kernel {
    name: graph::DISTILL,
    run: Run::Map(|| Box::new(NoGrad(Distill))),
    gpu: GpuUse::Never,
};

struct Distill;

impl MapKernel for Distill {
    fn item(&mut self, work: &Work<'_>, item: &[u8]) -> Result<Output, KernelError> {
        let call: DistillCall = work.call()?;
        let item: DistillItem = calls::decode(item)?;
        let sides = load_splits(&call, item.seed)?;
        let (study, teacher) = Study::new(&call, &sides, item.seed)?;
        let mut networks = vec![teacher];
        for (method, _) in &METHODS[1..] {
            networks.push(study.train_network(*method)?);
        }
        let scores: Vec<[f64; 2]> = networks
            .iter()
            .map(|network| study.score(network))
            .collect();
        let mut files = work.output();
        let kept = match item.save_artifacts {
            true => Some(write_artifacts(
                &call, &sides, &study, &networks, &mut files,
            )?),
            false => None,
        };
        let of = |place: usize| scores.iter().map(|score| score[place] as f32).collect();
        let result = DistillResult {
            data: digest(&sides),
            scores: of(0),
            kl_divergences: of(1),
            artifacts: kept,
        };
        Ok(files.finish(&result))
    }
}

/// Loads or generates the job's graphs or point clouds and picks the labels that students see.
fn load_splits(call: &DistillCall, seed: u64) -> Result<Splits, KernelError> {
    let labelled = call.label_rate;
    match &call.source {
        Source::Sbm => Ok(synthetic::stochastic_block_model(seed, labelled)),
        Source::Solids => Ok(synthetic::solids(seed, labelled)),
        Source::Npz(path) => tables::load_archive(path.as_ref(), seed, labelled),
        Source::Tables {
            edges,
            labels,
            features,
        } => {
            let features = features.as_ref().map(AsRef::as_ref);
            tables::load_files([edges.as_ref(), labels.as_ref()], features, seed, labelled)
        }
        Source::Points { points, labels } => {
            meshes::load_arrays([points.as_ref(), labels.as_ref()], seed, labelled)
        }
        Source::Folder(path) => meshes::load_directory(path.as_ref(), seed, labelled),
    }
}

/// Returns a digest of all graphs and point clouds, independent of order and split.
fn digest(sides: &Splits) -> Digest {
    let bytes = |values: &[f32]| -> Vec<u8> {
        let values = values.iter();
        values.flat_map(|value| value.to_le_bytes()).collect()
    };
    let mut parts = BTreeSet::new();
    for batch in sides.train.iter().chain(&sides.test) {
        let [features, labels] = [&batch.features, &batch.labels].map(float_values);
        match &batch.connectivity {
            Connectivity::Edges(links) => {
                let mut whole = bytes(&[features, labels].concat());
                for node in 0..links.nodes() {
                    let sources = links.sources(links.incoming(node));
                    let numbers = [sources.len() as u32].into_iter();
                    let numbers = numbers.chain(sources.iter().copied());
                    whole.extend(numbers.flat_map(u32::to_le_bytes));
                }
                parts.insert(Digest::of(&whole));
            }
            Connectivity::Knn { points } => {
                let classes = batch.labels.size()[1] as usize;
                let clouds = features.chunks_exact(3 * *points as usize);
                let clouds = clouds.zip(labels.chunks_exact(classes));
                parts.extend(clouds.map(|(own, class)| Digest::of(&bytes(&[own, class].concat()))));
            }
        }
    }
    let parts: Vec<String> = parts.iter().map(ToString::to_string).collect();
    Digest::of(parts.concat().as_bytes())
}

/// Writes the teacher's and students' weights, `model.json` and the plot data `graph.json`.
fn write_artifacts(
    call: &DistillCall,
    sides: &Splits,
    study: &Study<'_>,
    networks: &[Network],
    files: &mut OutputFiles<'_>,
) -> Result<DistillArtifacts, KernelError> {
    let mut tensors = BTreeMap::new();
    for ((_, method), network) in METHODS.iter().zip(networks) {
        let all = network.model.weights().into_tensors().into_iter();
        let own = all.filter(|(name, _)| !name.starts_with(ADAPTER));
        tensors.extend(own.map(|(name, tensor)| (format!("{method}/{name}"), tensor)));
    }
    let first = &sides.train[0];
    let model = serde_json::json!({
        "format": "graph.lsp/1",
        "network": if call.source.is_point_clouds() { "edgeconv" } else { "gat" },
        "features": first.features.size()[1],
        "labels": first.labels.size()[1],
        "has_classes": sides.is_single_label,
        "feature_scaling": sides.scaling,
        "teacher": call.teacher,
        "student": call.student,
        "weights": "models.safetensors",
        "methods": METHODS.map(|(_, name)| name),
    });
    let text = |value: &serde_json::Value| format!("{value:#}\n").into_bytes();
    let shown = [Method::Labels, Method::Lsp].map(|method| {
        let index = method as usize;
        (METHODS[index].1, &networks[index])
    });
    let picture = plot::plot_data(study, &networks[0], &shown, &sides.test[0]);
    let picture =
        serde_json::to_value(picture).map_err(|e| KernelError::InvalidArgument(e.to_string()))?;
    Ok(DistillArtifacts {
        weights: files.write("models.safetensors", &Weights::new(tensors).to_bytes()?)?,
        model: files.write("model.json", &text(&model))?,
        agreement_graph: files.write("graph.json", &text(&picture))?,
    })
}
