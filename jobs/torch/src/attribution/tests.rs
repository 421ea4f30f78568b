//! End-to-end attribution tests on a small, briefly trained classifier.

use super::gang::Explain;
use crate::classify::train_single_rank;
use crate::data::npy::Array;
use crate::data::tests::write_solid_image;
use crate::data::zip::Archive;
use evoring_jobs::calls::{Classifier, TrainCall, decode, encode};
use evoring_jobs::job_file::Trust;
use evoring_jobs::kinds::attribution::{
    ATTRIBUTION, AttributionCall, AttributionDriver, AttributionMethod, AttributionResult,
    ModelSource, Scores,
};
use evoring_protocol::Digest;
use evoring_protocol::work::KernelName;
use evoring_runtime::kernel::{GangKernel, Work};
use evoring_runtime::process_group::threads;
use evoring_runtime::recorder::Recorder;
use evoring_runtime::step_loop;
use std::path::{Path, PathBuf};

/// Attribution job file whose network classifies synthetic images by stripe direction.
const JOB: &str = r#"
name = "stripes"
kind = "attribution.maps"
[data]
set = "stripes"
[network]
input_size = [1, 24, 24]
layers = [
  { type = "conv", filters = 8, kernel_size = 3, padding = 1 },
  { type = "relu" },
  { type = "max-pool", kernel_size = 2 },
  { type = "conv", filters = 16, kernel_size = 3, padding = 1 },
  { type = "relu" },
  { type = "average-pool", kernel_size = 12 },
  { type = "flatten" },
  { type = "dense", units = 4 },
]
[train]
batch_size = 64
warmup_steps = 10
"#;

static NAME: KernelName = ATTRIBUTION;

fn work<'a>(
    payload: &'a [u8],
    inputs: &'a [PathBuf],
    digests: &'a [Digest],
    scratch: &'a Path,
) -> Work<'a> {
    Work {
        kernel: &NAME,
        payload,
        inputs,
        digests,
        scratch,
    }
}

/// Trains the classifier of [`JOB`] and returns its training settings and weights path.
fn trained(folder: &Path) -> (TrainCall, PathBuf) {
    crate::initialize();
    let job = evoring_jobs::job_file::parse("stripes.toml", JOB).unwrap();
    let call = job.driver.downcast::<AttributionDriver>().unwrap().call();
    let ModelSource::Trained(call) = &call.network else {
        panic!("{call:?}");
    };
    assert!(matches!(call.network, Classifier::Layers(_)));
    let model = train_single_rank((**call).clone(), 250, &[]).unwrap();
    let path = folder.join("trained.safetensors");
    std::fs::write(&path, model.weights().to_bytes().unwrap()).unwrap();
    ((**call).clone(), path)
}

/// Runs the attribution kernel and returns rank 0's result, scratch directory and checkpoints.
fn run(
    folder: &Path,
    call: &AttributionCall,
    weights: &Path,
    ranks: u32,
    resume: Option<&(u64, PathBuf)>,
) -> (AttributionResult, PathBuf, Vec<(u64, PathBuf)>) {
    let payload = encode(call);
    let (inputs, digests) = ([weights.to_owned()], [Digest::of(b"")]);
    let exchange = Explain.exchange(&work(&payload, &inputs, &digests, folder));
    let results = threads::run(ranks, exchange.unwrap(), |gang| {
        let name = format!("{ranks}-{}-{}", gang.rank(), resume.is_some());
        let scratch = folder.join(name);
        let mut recorder = Recorder::default();
        let resume = resume.map(|(step, path)| (*step, path.as_path()));
        let work = work(&payload, &inputs, &digests, &scratch);
        let output =
            step_loop::run(&Explain, &work, resume, &mut None, gang, &mut recorder).unwrap();
        (decode(&output.value).unwrap(), scratch, recorder.0)
    });
    results.into_iter().next().unwrap()
}

/// Learned attribution maps focus on the stripes that determine the class and beat plain gradients.
/// Outputs are identical for any rank count and after resuming.
#[test]
fn learned_maps_focus_on_discriminative_pixels() {
    let folder = tempfile::tempdir().unwrap();
    let (training, weights) = trained(folder.path());
    let call = AttributionCall {
        network: ModelSource::Trained(Box::new(training)),
        image_folder: None,
        max_images: 300,
        num_compared: 40,
        steps: 20,
    };
    let (one, scratch, checkpoints) = run(folder.path(), &call, &weights, 1, None);
    let scores = std::fs::read(scratch.join("scores.json")).unwrap();
    let scores: Scores = serde_json::from_slice(&scores).unwrap();
    let of = |kind: AttributionMethod| scores.maps.iter().find(|map| map.kind == kind).unwrap();
    let learned = of(AttributionMethod::LearnedRules);
    let [shape, stripes] = learned.relevance_mass.unwrap();
    let [_, unlearned] = of(AttributionMethod::InputXGradient)
        .relevance_mass
        .unwrap();
    assert!(
        stripes > 0.7 && shape < 0.15,
        "relevance mass: shape {shape}, stripes {stripes}"
    );
    assert!(
        stripes > unlearned,
        "relevance mass on stripes: learned rules {stripes}, input × gradient {unlearned}"
    );
    let [learned, gradient] =
        [learned, of(AttributionMethod::Gradient)].map(|map| map.curves.faithfulness());
    assert!(
        learned > gradient,
        "faithfulness: learned rules {learned}, gradient {gradient}"
    );

    let archive = Archive::open(&scratch.join("maps.zip")).unwrap();
    let (bytes, _) = archive.read("00000.npy", 1 << 20).unwrap();
    assert_eq!(Array::parse(&bytes).unwrap().shape, [24, 24]);

    assert_eq!(run(folder.path(), &call, &weights, 3, None).0, one);
    let resumed = run(folder.path(), &call, &weights, 2, Some(&checkpoints[0]));
    assert_eq!(resumed.0, one);
}

/// An attribution job resizes an image of another size and skips a corrupt one without failing.
#[test]
fn corrupt_images_are_skipped() {
    let folder = tempfile::tempdir().unwrap();
    let (training, weights) = trained(folder.path());
    let pictures = folder.path().join("pictures");
    std::fs::create_dir(&pictures).unwrap();
    std::fs::write(pictures.join("broken.png"), b"not an image").unwrap();
    write_solid_image(&pictures.join("wide.png"), 60, 40, [200, 90, 10]);
    let call = AttributionCall {
        network: ModelSource::Trained(Box::new(training)),
        image_folder: Some(pictures.display().to_string()),
        max_images: 10,
        num_compared: 10,
        steps: 2,
    };
    let (result, scratch, _) = run(folder.path(), &call, &weights, 1, None);
    assert_eq!(result.num_images, 1);
    let scores = std::fs::read(scratch.join("scores.json")).unwrap();
    let scores: Scores = serde_json::from_slice(&scores).unwrap();
    let is_read = scores
        .predictions
        .iter()
        .map(|one| one.prediction.is_some());
    assert_eq!(is_read.collect::<Vec<_>>(), [false, true]);
    assert_eq!(scores.maps[0].relevance_mass, None);
}

/// TorchScript models support only the attribution methods based on input gradients.
#[test]
fn torchscript_models_use_input_gradient_methods() {
    let folder = tempfile::tempdir().unwrap();
    let (mut training, weights) = trained(folder.path());
    let [model, pictures] = ["model", "pictures"].map(|name| folder.path().join(name));
    std::fs::create_dir(&model).unwrap();
    std::fs::create_dir(&pictures).unwrap();
    let script = include_bytes!("../classify/tests/net.pt");
    std::fs::write(model.join("model.pt"), script).unwrap();
    std::fs::write(model.join("classes.json"), r#"["a","b","c"]"#).unwrap();
    training.network = Classifier::Script("net.pt".to_owned());
    (training.data.shape, training.data.num_classes) = ([1, 10, 10], 3);
    let report = serde_json::json!({"result": {"format": "", "metrics": {}, "job": training}});
    std::fs::write(model.join("report.json"), report.to_string()).unwrap();
    write_solid_image(&pictures.join("one.png"), 10, 10, [200, 90, 10]);
    let call = AttributionCall {
        network: ModelSource::Folder(model.display().to_string(), Trust::Operator),
        image_folder: Some(pictures.display().to_string()),
        max_images: 10,
        num_compared: 10,
        steps: 2,
    };
    let (_, scratch, _) = run(folder.path(), &call, &weights, 1, None);
    let scores = std::fs::read(scratch.join("scores.json")).unwrap();
    let scores: Scores = serde_json::from_slice(&scores).unwrap();
    let kinds: Vec<AttributionMethod> = scores.maps.iter().map(|map| map.kind).collect();
    assert_eq!(
        kinds,
        [
            AttributionMethod::IntegratedGradients,
            AttributionMethod::SmoothGrad,
            AttributionMethod::InputXGradient,
            AttributionMethod::Gradient
        ]
    );
}

/// The coordinator cannot inspect an uploaded model directory, so the kernel must reject
/// TorchScript modules and worker paths from non-operators.
#[test]
fn uploaded_models_grant_submitters_no_scripts_or_worker_paths() {
    use evoring_jobs::data::DataSource;
    let folder = tempfile::tempdir().unwrap();
    let (training, weights) = trained(folder.path());
    let model = folder.path();
    std::fs::copy(weights, model.join("model.safetensors")).unwrap();
    std::fs::write(model.join("classes.json"), r#"["a","b","c","d"]"#).unwrap();
    let error = |edit: &dyn Fn(&mut TrainCall)| {
        let mut job = training.clone();
        edit(&mut job);
        let report = serde_json::json!({"result": {"format": "", "metrics": {}, "job": job}});
        std::fs::write(model.join("report.json"), report.to_string()).unwrap();
        let payload = encode(&AttributionCall {
            network: ModelSource::Folder(model.display().to_string(), Trust::Submitter),
            image_folder: None,
            max_images: 1,
            num_compared: 1,
            steps: 1,
        });
        let task = Explain.begin(&work(&payload, &[], &[], model), None);
        task.err().map(|error| error.to_string())
    };
    assert_eq!(error(&|_| ()), None);
    let script = error(&|job| job.network = Classifier::Script("net.pt".to_owned())).unwrap();
    assert!(
        script.contains("only operators may submit TorchScript"),
        "{script}"
    );
    let digest = evoring_protocol::Digest::of(b"another job's upload");
    let other = format!("{}/{digest}", evoring_protocol::limits::JOB_FILES_DIR);
    for folder in ["/home".to_owned(), format!("{other}/images")] {
        let path = error(&|job| job.data.source = DataSource::Folder(folder.clone())).unwrap();
        assert!(path.contains("only operators may use"), "{path}");
        assert!(path.contains("`attribution.images`"), "{path}");
    }
}
