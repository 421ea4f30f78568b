//! Parser for the `[data]` section.

use super::input::InputKind;
use super::network::InputRequirements;
use super::reader::{Field, Section};
use super::training::TrainingSetSize;
use crate::data::{
    BUILTIN_DATASETS, BuiltinDataset, DataSource, DataSpec, InferredSettings, default_split_sizes,
    downsampling_factor,
};
use evoring_protocol::limits::JOB_FILES_DIR;

/// Maximum number of images per split.
const MAX_IMAGES: u32 = 1 << 30;

/// Parsed `[data]` section and the settings left to infer.
pub(crate) struct Data {
    pub(crate) spec: DataSpec,
    pub(crate) inferred: InferredSettings,
}

/// Parses a job file's `[data]` section, or reports an error and returns `None`. [`fit`] fills in
/// the shape. Only searches have a fitness split.
pub(crate) fn read(section: &mut Section<'_>, seed: u64, has_search: bool) -> Option<Data> {
    let source = source(section);
    let known = source.as_ref().and_then(DataSource::builtin);
    // For a custom dataset, split sizes and the class count are inferred once the images are read.
    let [fitness, selection] =
        default_split_sizes(known.map_or(u32::MAX, |set| set.non_test_images));
    let classes = known.map_or(10, |set| set.class_names.len() as u32);
    let is_left_out = |name| known.is_none() && section.find(name).is_none();
    let inferred = InferredSettings {
        num_classes: is_left_out("num_classes"),
        channels: false,
        fitness_images: has_search && is_left_out("fitness_images"),
        validation_images: is_left_out("validation_images"),
        ..InferredSettings::default()
    };
    let spec = DataSpec {
        shape: [0; 3],
        num_classes: section.count("num_classes", classes, 2..=16_384),
        split_seed: section.integer("split_seed", seed, 0..=i64::MAX as u64),
        fitness_images: match has_search {
            true => section.count("fitness_images", fitness, 1..=MAX_IMAGES),
            false => 0,
        },
        validation_images: section.count("validation_images", selection, 1..=MAX_IMAGES),
        train_images: section.optional_count("train_images", 1..=MAX_IMAGES),
        digest: None,
        source: source?,
    };
    Some(Data { spec, inferred })
}

/// Sets a dataset's shape and class count from the network; checks them if it is built in.
pub(crate) fn fit(section: &Section<'_>, data: Data, expected: &InputRequirements) -> Option<Data> {
    let Data {
        mut spec,
        inferred: mut left_out,
    } = data;
    spec.shape = expected.shape;
    if let Some(classes) = expected.classes {
        spec.num_classes = classes;
        left_out.num_classes = false;
    }
    let has_pictures = matches!(spec.source, DataSource::Folder(_));
    left_out.channels = has_pictures && expected.has_default_shape && spec.shape[0] == 1;
    let Some(known) = spec.source.builtin() else {
        return Some(Data {
            spec,
            inferred: left_out,
        });
    };
    let name = known.name;
    let mut is_fitting = true;
    let mut expect = |fits: bool, message: String| {
        if !fits {
            section.reader.report(section.line, message);
            is_fitting = false;
        }
    };
    expect(
        downsampling_factor(known.shape, spec.shape).is_some(),
        format!(
            "data: {name} has images of shape {:?}, which can only be downsampled by an integer factor; the network expects {:?}",
            known.shape, spec.shape
        ),
    );
    let classes = known.class_names.len();
    expect(
        spec.num_classes as usize == classes,
        format!(
            "data: {name} has {classes} classes, got {}",
            spec.num_classes
        ),
    );
    let parts = spec.training_images(known.non_test_images);
    expect(parts.is_ok(), parts.err().unwrap_or_default());
    is_fitting.then_some(Data {
        spec,
        inferred: left_out,
    })
}

/// Returns the training set size, if it is known without reading the data.
pub(crate) fn training_images(section: &Section<'_>, data: &DataSpec) -> Option<TrainingSetSize> {
    let line = |name| section.find(name).map(|field| field.line);
    let line = line("train_images").or(line("set")).unwrap_or(section.line);
    let left = |known: &BuiltinDataset| data.training_images(known.non_test_images).ok();
    let images = data.train_images.or(data.source.builtin().and_then(left))?;
    Some((images, line))
}

fn source(section: &mut Section<'_>) -> Option<DataSource> {
    let sources = ["set", "idx", "folder", "npz"];
    let given: Vec<(&'static str, Field<'_>)> = sources
        .into_iter()
        .filter_map(|name| section.field(name).map(|field| (name, field)))
        .collect();
    let [(name, field)] = given[..] else {
        let names: Vec<&str> = given.iter().map(|(name, _)| *name).collect();
        let got = if names.is_empty() {
            "nothing".to_owned()
        } else {
            names.join(" and ")
        };
        section.missing(
            "set",
            &format!("exactly one of {}", sources.join(", ")),
            &got,
        );
        return None;
    };
    if name == "set" {
        // The dataset was uploaded with the job.
        let value = field.value.as_str().unwrap_or_default();
        if value.starts_with(JOB_FILES_DIR) {
            return section.as_path(name, field).map(DataSource::Named);
        }
        section.declare_input(name, field, InputKind::Dataset);
        let names = BUILTIN_DATASETS
            .each_ref()
            .map(|known| (known.name, known.name));
        return section
            .chosen("set", field, &names)
            .map(|name| DataSource::Named(name.to_owned()));
    }
    let path = section.as_path(name, field)?;
    Some(match name {
        "idx" => DataSource::Idx(path),
        "folder" => DataSource::Folder(path),
        _ => DataSource::Npz(path),
    })
}
