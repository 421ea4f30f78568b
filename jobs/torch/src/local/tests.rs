//! End-to-end tests that run whole jobs on tiny images in this process.

use super::*;
use crate::data::tests::{npy, write_solid_image, zip};
use crate::data::{Split, load, prepare};
use crate::nn::weights::Weights;
use crate::prune::masked;
use evoring_jobs::calls::{Classifier, Recipe, Score, TrainResult};
use evoring_jobs::data::{DataSource, DataSpec, DataSubset};
use evoring_jobs::evolution::Chromosome;
use evoring_jobs::kind::JobDriver;
use evoring_jobs::kinds::prune::PruneKind;
use evoring_jobs::kinds::prune::calls::{EVALUATE, PruneEvaluateCall};
use evoring_jobs::network::NetworkSpec;
use evoring_jobs::random::{Purpose, Stream};
use std::error::Error;
use tch::Tensor;

/// Number of classes in the tiny test dataset.
const CLASSES: u8 = 3;
const TRAIN: u8 = 20;
const TEST: u8 = 5;
const SIDE: u32 = 8;

/// Job file of a tiny pruning job that runs every stage quickly.
const JOB: &str = r#"
name = "tiny"
kind = "evolve.prune"
[data]
SOURCE
num_classes = 3
fitness_images = 12
validation_images = 12
[network]
input_size = [3, 8, 8]
layers = [
    { type = "conv", filters = 4, kernel_size = 3 },
    { type = "batch-norm" },
    { type = "max-pool", kernel_size = 2 },
    { type = "relu" },
    { type = "flatten" },
    { type = "dense", units = 6 },
    { type = "relu" },
    { type = "dense", units = 3 },
]
[train]
shards = 2
batch_size = 8
epochs = 4
warmup_steps = 2
[search]
population_size = 6
generations = 3
min_compression = 2
num_finalists = 3
[baselines]
l1_allocations = 4
"#;

fn job(source: &str, path: &Path) -> JobDriver {
    let source = format!("{source} = {:?}", path.to_str().unwrap());
    let text = JOB.replace("SOURCE", &source);
    evoring_jobs::job_file::parse("tiny.toml", &text)
        .unwrap()
        .driver
}

/// Runner that collects a job's stored files and artifacts.
struct Collector {
    local: Local,
    stores: BTreeMap<String, Vec<u8>>,
    artifacts: BTreeMap<String, Digest>,
}

impl Runner for Collector {
    type Error = Box<dyn Error>;

    fn gang(&mut self, _: &str, call: &Call) -> Result<Vec<u8>, Self::Error> {
        Ok(self.local.gang(call)?)
    }

    fn map(
        &mut self,
        _: &str,
        call: &Call,
        items: &[Vec<u8>],
        reuse: bool,
    ) -> Result<MapResults, Self::Error> {
        Ok(self.local.map(call, items, reuse)?)
    }

    fn handle_action(&mut self, action: DriverAction) -> Result<ControlFlow<()>, Self::Error> {
        match action {
            DriverAction::Store { name, bytes } => {
                self.stores.insert(name, bytes);
            }
            DriverAction::Artifact { name, digest } => {
                self.artifacts.insert(name, digest);
            }
            DriverAction::Fail { error } => return Err(error.into()),
            _ => {}
        }
        Ok(ControlFlow::Continue(()))
    }
}

impl Collector {
    fn new(folder: &Path) -> Self {
        Self {
            local: Local::new(folder, |_| {}).unwrap(),
            stores: BTreeMap::new(),
            artifacts: BTreeMap::new(),
        }
    }

    /// Runs a job to completion, discarding the outputs of the previous job.
    fn run(&mut self, mut driver: JobDriver) {
        self.stores.clear();
        self.artifacts.clear();
        assert!(drive(&mut driver, self).unwrap().is_continue());
    }

    fn result(&self) -> serde_json::Value {
        serde_json::from_slice(&self.stores["result.json"]).unwrap()
    }

    /// Returns the contents of the population files, one per generation.
    fn populations(&self) -> Vec<&Vec<u8>> {
        let files = self.stores.iter();
        files
            .filter(|(name, _)| name.starts_with("population/"))
            .map(|(_, bytes)| bytes)
            .collect()
    }
}

/// Returns an image's color: bright in its class's channel, and varying slightly with `index`.
fn color(class: u8, index: u8) -> [u8; 3] {
    let mut color = [30 + 3 * index, 60 + index, 90];
    color[usize::from(class)] = 220 - 5 * index;
    color
}

/// Returns one split's images and labels as `.npy` arrays, ordered by class.
fn arrays(count: u8, relabel: impl Fn(usize, u8) -> u8) -> [Vec<u8>; 2] {
    let (mut pixels, mut labels) = (Vec::new(), Vec::new());
    for class in 0..CLASSES {
        for index in 0..count {
            for channel in color(class, index) {
                pixels.extend(vec![channel; (SIDE * SIDE) as usize]);
            }
            labels.push(relabel(labels.len(), class));
        }
    }
    let shape = format!("{}, 3, {SIDE}, {SIDE}", labels.len());
    let labels = npy("|u1", &format!("{},", labels.len()), &labels);
    [npy("|u1", &shape, &pixels), labels]
}

/// Writes the tiny test dataset as an `.npz` file, atomically replacing any existing one.
fn write_npz(path: &Path, relabel: impl Fn(usize, u8) -> u8) {
    let [x_train, y_train] = arrays(TRAIN, relabel);
    let [x_test, y_test] = arrays(TEST, |_, label| label);
    let members = [
        ("x_train.npy", x_train),
        ("y_train.npy", y_train),
        ("x_test.npy", x_test),
        ("y_test.npy", y_test),
    ];
    let temporary = path.with_extension("part");
    std::fs::write(&temporary, zip(&members, true)).unwrap();
    std::fs::rename(temporary, path).unwrap();
}

/// Writes the tiny test dataset as PNG files, one directory per class.
fn write_class_directories(folder: &Path) {
    for (side, count) in [("train", TRAIN), ("test", TEST)] {
        for class in 0..CLASSES {
            for index in 0..count {
                let name = format!("{side}/class-{class}/{index:02}.png");
                write_solid_image(&folder.join(name), SIDE, SIDE, color(class, index));
            }
        }
    }
}

/// Pruning jobs on an `.npz` file and on a directory with the same images produce identical
/// results, except for the data source and class names.
#[test]
fn equal_images_give_equal_results() {
    let room = tempfile::tempdir().unwrap();
    let (file, folder) = (room.path().join("set.npz"), room.path().join("pictures"));
    write_npz(&file, |_, label| label);
    write_class_directories(&folder);
    let mut first = Collector::new(&room.path().join("first"));
    first.run(job("npz", &file));
    let mut second = Collector::new(&room.path().join("second"));
    second.run(job("folder", &folder));

    let (mut one, mut other) = (first.result(), second.result());
    assert_eq!(one["rows"].as_array().unwrap().len(), 10);
    assert_eq!(one["rows"][0]["total"], u32::from(CLASSES * TEST));
    assert!(
        one["rows"][0]["accuracy"].as_f64().unwrap() > 0.9,
        "{one:#}"
    );
    assert_eq!(one["job"]["data"]["digest"].as_str().unwrap().len(), 64);
    assert_ne!(one["job"]["data"]["digest"], one["test_digest"]);
    for result in [&mut one, &mut other] {
        result["job"]["data"]["source"].take();
    }
    assert_eq!(one, other);
    // Only the directory dataset has class names; the `.npz` dataset uses label numbers.
    let names = [&mut first, &mut second].map(|job| job.artifacts.remove("classes.json"));
    assert!(names[0].is_some() && names[1].is_some() && names[0] != names[1]);
    assert_eq!(first.artifacts, second.artifacts);
    assert_eq!(first.populations().len(), 4);
    assert_eq!(first.populations(), second.populations());
    assert_eq!(
        first.stores["finalists.json"],
        second.stores["finalists.json"]
    );
}

/// Editing a dataset invalidates cached evaluations, even if its path, the job file and the trained
/// weights are unchanged.
#[test]
fn edited_dataset_invalidates_cached_results() {
    let room = tempfile::tempdir().unwrap();
    let file = room.path().join("set.npz");
    write_npz(&file, |_, label| label);
    let driver = job("npz", &file);
    let inner = driver.downcast::<PruneKind>().unwrap().one_shot().unwrap();
    let images = u32::from(CLASSES * TRAIN);
    let fitness = inner
        .job()
        .data
        .indices(DataSubset::Fitness, images)
        .unwrap();
    let mut collector = Collector::new(&room.path().join("blobs"));
    collector.run(driver.clone());
    let weights = collector.artifacts["full.safetensors"];
    let digest = collector.result()["job"]["data"]["digest"].clone();
    let first = collector.stores["population/000.json"].clone();

    // Rerunning on the unchanged file serves every evaluation from the cache.
    collector.run(driver.clone());
    let measured = |collector: &Collector| -> serde_json::Value {
        serde_json::from_slice(&collector.stores["measured.json"]).unwrap()
    };
    assert_eq!(measured(&collector)["evaluated"], 0);

    write_npz(&file, |index, label| {
        let is_fitness = fitness.contains(&(index as u32));
        if is_fitness {
            (label + 1) % CLASSES
        } else {
            label
        }
    });
    collector.run(driver);
    assert_eq!(collector.artifacts["full.safetensors"], weights);
    assert_ne!(collector.result()["job"]["data"]["digest"], digest);
    assert_ne!(collector.stores["population/000.json"], first);
    assert_ne!(measured(&collector)["evaluated"], 0);
}

/// A briefly trained VGG-small scores the same whether pruned filters are removed or zeroed.
#[test]
fn vgg_small_trains_and_is_evaluated() {
    let room = tempfile::tempdir().unwrap();
    let network = NetworkSpec::vgg_small(10);
    let mut stream = Stream::new(5, Purpose::Order, 0, 0);
    let mut random =
        |count: usize| -> Vec<u8> { (0..count).map(|_| stream.bits() as u8).collect() };
    let members = [
        (
            "x_train.npy",
            npy("|u1", "32, 3, 32, 32", &random(32 * 3 * 32 * 32)),
        ),
        (
            "y_train.npy",
            npy(
                "|u1",
                "32,",
                &(0..32).map(|label| label % 10).collect::<Vec<u8>>(),
            ),
        ),
    ];
    let file = room.path().join("set.npz");
    std::fs::write(&file, zip(&members, false)).unwrap();
    let data = DataSpec {
        source: DataSource::Npz(file.to_str().unwrap().to_owned()),
        shape: network.input,
        num_classes: 10,
        split_seed: 1,
        fitness_images: 8,
        validation_images: 8,
        train_images: None,
        digest: None,
    };
    let call = TrainCall {
        network: Classifier::Layers(network.clone()),
        chromosome: None,
        data: data.clone(),
        left_out: None,
        recipe: Recipe {
            epochs: 1,
            batch_size: 8,
            learning_rate: 0.01,
            warmup_steps: 0,
            momentum: 0.9,
            weight_decay: 5e-4,
            horizontal_flip: true,
            crop_padding: 2,
        },
        seed: 3,
        shards: 2,
        checkpoint_steps: 1,
        is_scored: false,
    };
    let mut local = Local::new(&room.path().join("blobs"), |_| {}).unwrap();
    let train = Call {
        kernel: TRAIN_CLASSIFY,
        payload: encode(&call),
        inputs: Vec::new(),
        runs_user_code: false,
    };
    let result = local.gang(&train).unwrap();
    let result: TrainResult = decode(&result).unwrap();
    assert_eq!(result.steps, 2);
    assert_eq!(result.data, load(&data, Split::Train).unwrap().digest);
    let weights = Weights::load(&local.blob_path(&result.weights), &network).unwrap();

    let mut half = Chromosome::zeros(network.genes());
    let mut stream = Stream::new(6, Purpose::Breeding, 0, 0);
    (0..network.genes()).for_each(|gene| half.set(gene, stream.uniform() < 0.5));
    let chromosomes = [Chromosome::ones(network.genes()), half];
    assert!(
        chromosomes
            .iter()
            .all(|chromosome| network.fits(chromosome))
    );
    let evaluate = Call {
        kernel: EVALUATE,
        payload: encode(&PruneEvaluateCall {
            network: network.clone(),
            data: DataSpec {
                digest: Some(result.data),
                ..data.clone()
            },
            split: DataSubset::Fitness,
        }),
        runs_user_code: false,
        inputs: vec![result.weights],
    };
    let items = chromosomes.each_ref().map(encode);
    let answers = local.map(&evaluate, &items, true).unwrap();
    let prepared = prepare(&data, DataSubset::Fitness).unwrap();
    let images = Tensor::from_slice(&prepared.images).view([-1, 3, 32, 32]);
    let labels: Vec<i64> = prepared
        .labels
        .iter()
        .map(|label| i64::from(*label))
        .collect();
    let labels = Tensor::from_slice(&labels);
    for (chromosome, answer) in chromosomes.iter().zip(&answers.results) {
        let score: Score = decode(answer).unwrap();
        let expected =
            tch::no_grad(|| masked::score(&network, &weights, chromosome, &images, &labels, 8));
        assert_eq!((score, score.total), (expected, 8));
    }
}
