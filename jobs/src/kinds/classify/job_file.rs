//! Job file parser for `train.classify`.

use crate::calls::{Classifier, Recipe, TrainCall, Training};
use crate::data::InferredSettings;
use crate::job_file::data::{self, Data};
use crate::job_file::network::{self, InputRequirements};
use crate::job_file::{Section, training};
use crate::network::{Backbone, PRESET_NAMES};

/// Default input height and width for backbones, in pixels.
const DEFAULT_IMAGE_SIZE: u32 = 128;

/// Parses a classifier job's training settings and world size range; `None` after an error.
pub(in crate::kinds) fn read(top: &mut Section<'_>) -> Option<(TrainCall, [u32; 2])> {
    let seed = top.integer("seed", 1, 0..=i64::MAX as u64);
    let mut section = top.section("data");
    let data = data::read(&mut section, seed, false);
    let mut network_section = top.section("network");
    let network = classifier(&mut network_section, data.as_ref());
    network_section.finish();
    let data = data
        .zip(network.as_ref())
        .and_then(|(data, (_, images))| data::fit(&section, data, images));
    let images = data
        .as_ref()
        .and_then(|data| data::training_images(&section, &data.spec));
    section.finish();
    let network = network.map(|(network, _)| network);

    let mut section = top.section("train");
    let shards = training::shards(&mut section);
    let train = training::training(&mut section, shards, &defaults(network.as_ref()));
    training::check_batch(&section, &train, images);
    match &network {
        Some(Classifier::Layers(network)) => {
            training::check_shards(&section, shards, training::all_reduce_values(network));
            training::check_batch_norm(&section, &train, shards, Some(network));
        }
        Some(Classifier::Backbone { name, .. }) => {
            training::check_shards(&section, shards, name.values());
            training::check_batch_norm(&section, &train, shards, None);
        }
        Some(Classifier::Script(_)) | None => {}
    }
    let has_usual_batch = images.is_none() && section.find("batch_size").is_none();
    section.finish();

    let Data {
        spec,
        inferred: left_out,
    } = data?;
    let call = TrainCall {
        network: network?,
        chromosome: None,
        data: spec,
        left_out: Some(InferredSettings {
            batch_size: has_usual_batch,
            ..left_out
        }),
        recipe: train.recipe,
        seed,
        shards,
        checkpoint_steps: train.checkpoint_steps,
        is_scored: true,
    };
    Some((call, train.ranks))
}

/// Parses a preset, layer list or TorchScript model, with its input requirements.
fn classifier(
    section: &mut Section<'_>,
    data: Option<&Data>,
) -> Option<(Classifier, InputRequirements)> {
    let name = section.find("name").and_then(|field| field.value.as_str());
    let is_preset = name.is_some_and(|name| PRESET_NAMES.contains(&name));
    if is_preset || section.find("layers").is_some() {
        let classes = data.filter(|data| !data.inferred.num_classes);
        let network = network::read(section, classes.map(|data| data.spec.num_classes))?;
        return Some((Classifier::Layers(network.spec), network.images));
    }
    let input = network::input(section);
    let script = section.field("script");
    // The small backbone is for re-ID only: it has no pretrained weights or torchvision equivalent.
    let known = Backbone::NAMES
        .into_iter()
        .filter(|(_, known)| *known != Backbone::Small);
    let mut names: Vec<(&str, Option<Backbone>)> = known
        .map(|(name, backbone)| (name, Some(backbone)))
        .collect();
    names.extend(PRESET_NAMES.map(|name| (name, None)));
    let name = section.choice("name", Some(Backbone::MobileNetV2), &names)?;
    let weights = network::weights(section, name, true);
    let known = data.and_then(|data| data.spec.source.builtin());
    let input = input?;
    let images = InputRequirements {
        shape: input.unwrap_or(
            known.map_or([3, DEFAULT_IMAGE_SIZE, DEFAULT_IMAGE_SIZE], |known| {
                known.shape
            }),
        ),
        has_default_shape: input.is_none(),
        classes: None,
    };
    let Some(field) = script else {
        return Some((Classifier::Backbone { name, weights }, images));
    };
    if ["name", "weights", "pretrained"]
        .iter()
        .any(|other| section.find(other).is_some())
    {
        section.invalid(
            "script",
            field,
            "either script or name, weights and pretrained",
        );
        return None;
    }
    let path = section.as_torchscript("script", field)?;
    Some((Classifier::Script(path), images))
}

/// Returns the default hyperparameters. Pretrained models get a lower learning rate.
fn defaults(network: Option<&Classifier>) -> Training {
    let is_new = match network {
        Some(Classifier::Backbone { weights, .. }) => weights.is_none(),
        Some(Classifier::Script(_)) => false,
        Some(Classifier::Layers(_)) | None => true,
    };
    Training {
        ranks: [1, 4],
        recipe: Recipe {
            epochs: 10,
            batch_size: if is_new { 128 } else { 32 },
            learning_rate: if is_new { 0.05 } else { 0.01 },
            warmup_steps: 20,
            momentum: 0.9,
            weight_decay: 5e-4,
            horizontal_flip: false,
            crop_padding: 0,
        },
        checkpoint_steps: 100,
    }
}

#[cfg(test)]
mod tests {
    use super::super::ClassifyDriver;
    use super::*;
    use crate::job_file::parse;

    fn call(rest: &str) -> Result<TrainCall, String> {
        let text = format!("name = \"x\"\nkind = \"train.classify\"\n{rest}");
        let job = parse("x.toml", &text).map_err(|error| error.to_string())?;
        let driver: &ClassifyDriver = job.driver.downcast().unwrap();
        Ok(driver.call().clone())
    }

    /// Each way of specifying a network yields the right architecture and input shape.
    #[test]
    fn networks_by_name_layers_and_script() {
        let own = "[data]\nfolder = \"/x\"\n[network]\n";
        let known =
            "[data]\nset = \"fashion-mnist\"\n[network]\nname = \"resnet18\"\npretrained = false\n";
        let layers = "layers = [{ type = \"conv\", filters = 2, kernel_size = 3 }, { type = \"flatten\" }, { type = \"dense\", units = 3 }]\n";
        let backbone = |name, weights: Option<&str>| Classifier::Backbone {
            name,
            weights: weights.map(str::to_owned),
        };
        let imagenet = Some("weights/mobilenetv2.safetensors");
        for (rest, network, shape) in [
            (
                own.to_owned(),
                backbone(Backbone::MobileNetV2, imagenet),
                [3, 128, 128],
            ),
            (
                known.to_owned(),
                backbone(Backbone::ResNet18, None),
                [1, 28, 28],
            ),
            (
                format!("{own}script = \"/a.pt\"\ninput_size = [1, 8, 9]\n"),
                Classifier::Script("/a.pt".to_owned()),
                [1, 8, 9],
            ),
        ] {
            let call = call(&rest).unwrap();
            assert_eq!((&call.network, call.data.shape), (&network, shape));
            assert_eq!(call.data.fitness_images, 0);
        }
        let found = call(&format!("{own}input_size = [3, 4, 4]\n{layers}")).unwrap();
        assert_eq!(found.network.layers().unwrap().classes(), 3);
        assert_eq!(found.data.num_classes, 3);
    }

    /// Invalid `train.classify` job file settings are rejected with the field name.
    #[test]
    fn invalid_settings_are_rejected() {
        let own = "[data]\nfolder = \"/x\"\n";
        for (rest, expected) in [
            ("fitness_images = 3\n", "data.fitness_images: unknown field"),
            (
                "[network]\nname = \"resnet19\"\n",
                "did you mean \"resnet18\"",
            ),
            (
                "[network]\nscript = \"/a.pt\"\nname = \"resnet18\"\n",
                "network.script: expected either script or",
            ),
            (
                "[train]\nbatch_size = 4\n",
                "train.batch_size: expected at least 8 with 4 shards",
            ),
        ] {
            let error = call(&format!("{own}{rest}")).unwrap_err();
            assert!(error.contains(expected), "{error}");
        }
    }
}
