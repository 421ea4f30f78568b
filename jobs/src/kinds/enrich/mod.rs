//! Scene enrichment: `enrich.gce` trains a GNN to predict missing objects in a scene graph, and
//! `enrich.propose` runs inference.
//!
//! Naseri et al., *Generated Contents Enrichment*, <https://arxiv.org/abs/2405.03650>.

mod driver;
mod job;
mod layout;
mod propose;

pub use driver::EnrichDriver;
pub use job::{
    EnrichedScene, Example, MethodScores, ModelFile, PROPOSE, Proposal, ProposeCall, ProposeResult,
    RoomAccuracy, Scenes, Scores, TRAIN, TrainCall, TrainResult, Vocabulary,
};
pub use propose::ProposeDriver;
