//! Parser for the `[network]` section.

use super::reader::Section;
use super::words::{number, show};
use crate::network::{Backbone, Layer, NetworkSpec, PRESET_NAMES};
use toml_edit::{Item, TableLike, Value};

/// Maximum filters in a network, so that its pruning mask fits in one work item.
const MAX_GENES: u32 = 1 << 16;

/// Parsed `[network]` section.
pub(crate) struct Network {
    pub(crate) spec: NetworkSpec,
    pub(crate) images: InputRequirements,
}

/// A network's requirements on its input data.
pub(crate) struct InputRequirements {
    /// Input shape, `[channels, height, width]`.
    pub(crate) shape: [u32; 3],
    /// Whether the input shape is the network's default, as the job file sets no `input_size`.
    pub(crate) has_default_shape: bool,
    /// Number of classes, if the job file lists the layers explicitly.
    pub(crate) classes: Option<u32>,
}

/// Parses a job file's `[network]` section, or reports an error and returns `None`. Without
/// `classes`, the class count comes from the last layer, or is 10 for a preset.
pub(crate) fn read(section: &mut Section<'_>, classes: Option<u32>) -> Option<Network> {
    let presets = PRESET_NAMES.map(|name| (name, name));
    let name = section.field("name");
    let layers = section.field("layers");
    let input = input(section);
    let network = match (name, layers) {
        (Some(field), None) => {
            let mut network = NetworkSpec::preset(
                section.chosen("name", field, &presets)?,
                classes.unwrap_or(10),
            )?;
            network.input = input?.unwrap_or(network.input);
            network
        }
        (None, Some(field)) => {
            let layers = read_layers(section, field.value, field.line)?;
            let Some(input) = input? else {
                section.missing(
                    "input_size",
                    "[channels, height, width] when layers is set",
                    "nothing",
                );
                return None;
            };
            NetworkSpec {
                name: "custom".to_owned(),
                input,
                layers,
            }
        }
        (Some(field), Some(_)) => {
            section.invalid("name", field, "either a name or layers, not both");
            return None;
        }
        (None, None) => {
            section.missing(
                "name",
                &format!("a name ({}) or layers", PRESET_NAMES.join(", ")),
                "nothing",
            );
            return None;
        }
    };
    let line = layers.or(name).map_or(section.line, |field| field.line);
    check(section, &network, classes, line)?;
    let images = InputRequirements {
        shape: network.input,
        has_default_shape: layers.is_none() && section.find("input_size").is_none(),
        classes: layers.map(|_| network.classes()),
    };
    Some(Network {
        spec: network,
        images,
    })
}

/// Returns the path of the initial weights: the `weights` key if set, otherwise the ImageNet
/// checkpoint if `pretrained` is true, otherwise `None`. The last argument is the default of
/// `pretrained`.
pub(crate) fn weights(
    section: &mut Section<'_>,
    backbone: Backbone,
    is_usual: bool,
) -> Option<String> {
    let field = section.field("weights");
    let file = field.and_then(|field| section.as_path("weights", field));
    let is_trained = section.boolean("pretrained", is_usual);
    let name = Backbone::NAMES.iter().find(|(_, known)| *known == backbone);
    // Relative paths are resolved against the worker's dataset directory.
    let known = name.filter(|_| is_trained);
    let known = known.map(|(name, _)| format!("weights/{name}.safetensors"));
    file.or(known)
}

fn check(
    section: &Section<'_>,
    network: &NetworkSpec,
    classes: Option<u32>,
    line: usize,
) -> Option<()> {
    let report = |message: String| section.reader.report(line, format!("network: {message}"));
    if let Err(error) = network.validate() {
        report(error.to_string());
        return None;
    }
    if network.genes() > MAX_GENES {
        report(format!(
            "expected at most {MAX_GENES} filters in total, got {}",
            network.genes()
        ));
        return None;
    }
    if let Some(classes) = classes.filter(|classes| *classes != network.classes()) {
        report(format!(
            "expected {classes} units in the last layer to match data.num_classes, got {}",
            network.classes()
        ));
        return None;
    }
    Some(())
}

/// Parses `input_size`. Returns `Some(None)` if it is absent.
pub(crate) fn input(section: &mut Section<'_>) -> Option<Option<[u32; 3]>> {
    let Some(field) = section.field("input_size") else {
        return Some(None);
    };
    let size = |value: &Value| {
        u32::try_from(value.as_integer()?)
            .ok()
            .filter(|size| (1..=16_384).contains(size))
    };
    let sizes: Option<Vec<u32>> = field
        .value
        .as_array()
        .and_then(|array| array.iter().map(size).collect());
    match sizes.as_deref() {
        Some([channels, height, width]) => Some(Some([*channels, *height, *width])),
        _ => {
            section.invalid(
                "input_size",
                field,
                "[channels, height, width], each from 1 to 16384",
            );
            None
        }
    }
}

fn read_layers(section: &mut Section<'_>, item: &Item, line: usize) -> Option<Vec<Layer>> {
    let tables: Option<Vec<&dyn TableLike>> = match item {
        Item::ArrayOfTables(tables) => {
            Some(tables.iter().map(|table| table as &dyn TableLike).collect())
        }
        Item::Value(Value::Array(array)) => array
            .iter()
            .map(|value| value.as_inline_table().map(|table| table as &dyn TableLike))
            .collect(),
        _ => None,
    };
    let Some(tables) = tables.filter(|tables| tables.len() <= 256) else {
        let message = format!(
            "{}: expected at most 256 layers like {{ type = \"conv\", filters = 20, kernel_size = 5 }}, got {}",
            section.path_of("layers"),
            show(item)
        );
        section.reader.report(line, message);
        return None;
    };
    let layers: Vec<Option<Layer>> = (0..)
        .zip(tables)
        .map(|(index, table)| {
            let span = table.iter().find_map(|(name, _)| table.key(name)?.span());
            let line = span.map_or(line, |span| section.reader.line(span.start));
            read_layer(section.element(table, section.path_of(&format!("layers[{index}]")), line))
        })
        .collect();
    layers.into_iter().collect()
}

fn read_layer(mut section: Section<'_>) -> Option<Layer> {
    let kinds = [
        "conv",
        "batch-norm",
        "relu",
        "max-pool",
        "average-pool",
        "flatten",
        "dense",
        "dropout",
    ]
    .map(|kind| (kind, kind));
    let kind = section.choice_without_default("type", &kinds)?;
    let wide = 1..=16_384;
    let layer = match kind {
        "conv" => Layer::Conv {
            filters: section.required("filters", wide)?,
            kernel_size: section.required("kernel_size", 1..=31)?,
            padding: section.count("padding", 0, 0..=30),
        },
        "batch-norm" => Layer::BatchNorm,
        "relu" => Layer::Relu,
        "max-pool" => Layer::MaxPool {
            kernel_size: section.required("kernel_size", 1..=31)?,
        },
        "average-pool" => Layer::AveragePool {
            kernel_size: section.required("kernel_size", 1..=31)?,
        },
        "flatten" => Layer::Flatten,
        "dense" => Layer::Dense {
            units: section.required("units", wide)?,
        },
        _ => Layer::Dropout {
            percent: dropout_percent(&mut section)?,
        },
    };
    section.finish();
    Some(layer)
}

/// Reads the dropout probability `p`, which layers store in whole percent.
fn dropout_percent(section: &mut Section<'_>) -> Option<u32> {
    let expected = "a multiple of 0.01 from 0 to 0.9";
    let Some(field) = section.field("p") else {
        section.missing("p", expected, "nothing");
        return None;
    };
    let p = number(field.value);
    let percent = (0..=90).find(|percent| p == Some(f64::from(*percent) / 100.0));
    if percent.is_none() {
        section.invalid("p", field, expected);
    }
    percent
}
