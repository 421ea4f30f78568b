//! A network that a `train.classify` job has trained, to be asked.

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

/// Bytes of a JSON file of a job.
const JSON_BYTES: u64 = 64 << 20;

/// A trained network.
pub struct Trained {
    /// Its training.
    pub job: TrainCall,
    /// Names of its classes.
    pub classes: Vec<String>,
    /// The network.
    pub model: Model,
}

impl Trained {
    /// From the folder with the results of its job.
    ///
    /// # Errors
    /// If a file is not what such a job writes, or the model is TorchScript and `trust` does not allow it.
    pub fn open(folder: &Path, trust: Trust) -> Result<Self, KernelError> {
        let report: ReportFile = read(&folder.join("report.json"))?;
        let job = report.job();
        if trust != Trust::Operator && matches!(job.network, Classifier::Script(_)) {
            return Err(KernelError::Unfit(TORCHSCRIPT_DENIED.to_owned()));
        }
        let path = folder.join("classes.json");
        let classes: Vec<String> = read(&path)?;
        if classes.len() != job.data.num_classes as usize {
            let message = format!(
                "{} names for {} classes",
                classes.len(),
                job.data.num_classes
            );
            return Err(KernelError::corrupt(&path, 0, message));
        }
        Ok(Self {
            model: network::trained(&job, &folder.join(job.network.file()))?,
            classes,
            job,
        })
    }

    /// From the weights that its training left.
    ///
    /// # Errors
    /// If they are not those of this network.
    pub fn new(job: TrainCall, weights: &Path) -> Result<Self, KernelError> {
        Ok(Self {
            model: network::trained(&job, weights)?,
            classes: class_names(&job.data)?,
            job,
        })
    }

    /// Refuses a network that takes no grey or coloured pictures.
    ///
    /// # Errors
    /// With the channels that it takes.
    pub fn check_takes_pictures(&self) -> Result<(), KernelError> {
        let channels = self.job.data.shape[0];
        if [1, 3].contains(&channels) {
            return Ok(());
        }
        Err(KernelError::Unfit(format!(
            "pictures have 1 channel (grey) or 3 (RGB), the network takes {channels}"
        )))
    }
}

fn read<T: DeserializeOwned>(path: &Path) -> Result<T, KernelError> {
    let text = read_bounded(path, JSON_BYTES)?;
    serde_json::from_slice(&text).map_err(|error| {
        let message = format!("expected the results of a `train.classify` job: {error}");
        KernelError::corrupt(path, 0, message)
    })
}
