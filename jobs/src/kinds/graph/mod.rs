//! GNN distillation: `graph.lsp` trains a teacher and several students, and compares local
//! structure preserving (LSP) with baselines over seeds.
//!
//! Yang et al., *Distilling Knowledge from Graph Convolutional Networks* (CVPR 2020),
//! <https://arxiv.org/abs/2003.10477>.

mod comparison;
mod driver;
mod job;
mod job_file;
mod report;

pub use driver::GraphDriver;
pub use job::{
    AgreementGraph, DISTILL, DistillArtifacts, DistillCall, DistillItem, DistillResult,
    Distillation, METHODS, Method, NetworkSize, Source,
};
