//! Dataset inspection before training.

use super::{Split, folder, idx, load, npz, source_path};
use evoring_jobs::data::{DataSource, DataSpec, DatasetMetadata, InferredSettings};
use evoring_protocol::Digest;
use evoring_runtime::KernelError;
use std::collections::BTreeSet;

/// Infers omitted class and channel counts without decoding images, because ranks need the network
/// size before rendezvous.
pub fn infer_missing_settings(
    data: &DataSpec,
    left_out: &InferredSettings,
) -> Result<DataSpec, KernelError> {
    let mut data = data.clone();
    if left_out.channels && folder::has_color(&data)? {
        data.shape[0] = 3;
    }
    if left_out.num_classes {
        data.num_classes = count_classes(&data)?;
    }
    Ok(data)
}

/// Returns dataset metadata and the class names as JSON. Reads both splits so that a corrupt test
/// image fails the job before training.
pub fn inspect_dataset(
    data: &DataSpec,
    left_out: &InferredSettings,
) -> Result<(DatasetMetadata, Vec<u8>), KernelError> {
    let data = infer_missing_settings(data, left_out)?;
    let train = load(&data, Split::Train)?;
    load(&data, Split::Test)?;
    let names = class_names(&data)?;
    let names =
        serde_json::to_vec(&names).map_err(|e| KernelError::InvalidArgument(e.to_string()))?;
    let facts = DatasetMetadata {
        classes: data.num_classes,
        channels: data.shape[0],
        images: train.images.count() as u32,
        digest: train.digest,
        class_names: Digest::of(&names),
    };
    Ok((facts, names))
}

/// Counts the class directories or distinct training labels.
fn count_classes(data: &DataSpec) -> Result<u32, KernelError> {
    let place = source_path(&data.source)?;
    let labels = match &data.source {
        DataSource::Folder(_) => return Ok(folder::class_names(&place)?.len() as u32),
        DataSource::Npz(_) => npz::labels(&place, Split::Train)?,
        DataSource::Named(_) | DataSource::Idx(_) => idx::labels(&place, Split::Train)?,
    };
    let labels: BTreeSet<i64> = labels.into_iter().collect();
    // A gap in the labels more likely indicates a corrupt file than an empty class.
    let mut expected = (0i64..).zip(&labels);
    if let Some((missing, label)) = expected.find(|(expected, label)| expected != *label) {
        return Err(KernelError::InvalidArgument(format!(
            "{}: the training set contains label {label} but not label {missing}; if this is intended, set data.num_classes",
            place.display()
        )));
    }
    Ok(labels.len() as u32)
}

/// Returns the class names indexed by label, or the label numbers if the dataset has no names.
pub fn class_names(data: &DataSpec) -> Result<Vec<String>, KernelError> {
    if let DataSource::Folder(folder) = &data.source {
        return folder::class_names(folder.as_ref());
    }
    Ok(match data.source.builtin() {
        Some(set) => set
            .class_names
            .iter()
            .map(|name| (*name).to_owned())
            .collect(),
        None => (0..data.num_classes)
            .map(|label| label.to_string())
            .collect(),
    })
}
