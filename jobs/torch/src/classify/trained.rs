//! Loading of `train.classify` results for inference.

use super::network;
use crate::data::class_names;
use crate::training::Model;
use evoring_jobs::calls::{Classifier, TrainCall};
use evoring_jobs::job_file::{TORCHSCRIPT_DENIED, Trust};
use evoring_jobs::kinds::classify::ReportFile;
use evoring_runtime::KernelError;
use evoring_runtime::files::read_bounded;
use serde::de::DeserializeOwned;
use std::path::Path;

/// Maximum size of a job's JSON result file.
const MAX_JSON_BYTES: u64 = 64 << 20;

/// A trained classifier with its class names and training configuration.
pub struct TrainedClassifier {
    /// Configuration of the training job.
    pub job: TrainCall,
    /// Class names by label.
    pub classes: Vec<String>,
    /// Model with the trained weights.
    pub model: Model,
}

impl TrainedClassifier {
    /// Loads a classifier from a job's results directory.
    ///
    /// # Errors
    /// Returns an error if a file is invalid, or the model is TorchScript and `trust` forbids it.
    pub fn open(folder: &Path, trust: Trust) -> Result<Self, KernelError> {
        let report: ReportFile = read(&folder.join("report.json"))?;
        let job = report.job();
        if trust != Trust::Operator && matches!(job.network, Classifier::Script(_)) {
            return Err(KernelError::InvalidArgument(TORCHSCRIPT_DENIED.to_owned()));
        }
        let path = folder.join("classes.json");
        let classes: Vec<String> = read(&path)?;
        if classes.len() != job.data.num_classes as usize {
            let message = format!(
                "found {} class names, expected {}",
                classes.len(),
                job.data.num_classes
            );
            return Err(KernelError::corrupt(&path, 0, message));
        }
        Ok(Self {
            model: network::load_trained(&job, &folder.join(job.network.file()))?,
            classes,
            job,
        })
    }

    /// Loads a classifier from a weights file.
    ///
    /// # Errors
    /// Returns an error if the weights do not match the network.
    pub fn new(job: TrainCall, weights: &Path) -> Result<Self, KernelError> {
        Ok(Self {
            model: network::load_trained(&job, weights)?,
            classes: class_names(&job.data)?,
            job,
        })
    }

    /// Checks that the network accepts grayscale or RGB images.
    ///
    /// # Errors
    /// Returns an error if it expects another number of channels.
    pub fn check_input_channels(&self) -> Result<(), KernelError> {
        let channels = self.job.data.shape[0];
        if [1, 3].contains(&channels) {
            return Ok(());
        }
        Err(KernelError::InvalidArgument(format!(
            "images have 1 channel (gray) or 3 (RGB), but the network expects {channels}"
        )))
    }
}

fn read<T: DeserializeOwned>(path: &Path) -> Result<T, KernelError> {
    let text = read_bounded(path, MAX_JSON_BYTES)?;
    serde_json::from_slice(&text).map_err(|error| {
        let message = format!("expected the results of a `train.classify` job: {error}");
        KernelError::corrupt(path, 0, message)
    })
}
