//! Image classification: `train.classify` trains a classifier and `predict.classify` runs
//! inference.

mod driver;
mod history;
mod job_file;
mod predict;
mod report;

pub use driver::ClassifyDriver;
pub(super) use driver::emit_model_artifacts;
pub use history::{Epoch, Misclassification, TestPredictions};
pub(super) use job_file::read as read_training;
pub use predict::{PREDICT, PREDICT_SHARDS, PredictCall, PredictDriver, PredictResult, Prediction};
pub use report::ReportFile;
