//! Tests of training and evaluating backbones and TorchScript modules.

use super::*;
use evoring_jobs::kinds::classify::{Epoch, PREDICT, PredictCall, Prediction, TestPredictions};
use evoring_jobs::network::Backbone;
use evoring_runtime::kernel::gang_kernel;

/// TorchScript of `nn.Sequential(Conv2d(1, 4, 3, 2), BatchNorm2d(4), ReLU(), Flatten(), Linear(64,
/// 3))`, traced in eval mode. The convolution's bias is frozen.
const SCRIPT: &[u8] = include_bytes!("net.pt");

impl Fixture {
    /// Returns the fixture's training settings for `network`, with validation and testing enabled.
    fn scored(&self, network: Classifier) -> TrainCall {
        let mut call = TrainCall {
            network,
            is_scored: true,
            ..self.call.clone()
        };
        call.data.fitness_images = 0;
        call.recipe.learning_rate = 0.05;
        call.recipe.epochs = 6;
        call
    }

    fn script(&self) -> Classifier {
        let path = self.dir.path().join("net.pt");
        std::fs::write(&path, SCRIPT).unwrap();
        Classifier::Script(path.display().to_string())
    }
}

fn small() -> Classifier {
    Classifier::Backbone {
        name: Backbone::Small,
        weights: None,
    }
}

/// Backbones and TorchScript modules learn and report metrics, with identical bytes on one or four
/// ranks and after resuming.
#[test]
fn any_network_is_trained_and_scored() {
    let fixture = fixture();
    for (name, network) in [("small", small()), ("script", fixture.script())] {
        let call = fixture.scored(network);
        let mut whole = Recorder::default();
        let run = |folder: &str, resume: Option<(u64, &Path)>, observer: &mut Recorder| {
            let folder = format!("{name}-{folder}");
            let found = fixture.run_with(&call, &[], &folder, resume, observer);
            (found.unwrap(), fixture.scratch(&folder))
        };
        let ((result, bytes), folder) = run("whole", None, &mut whole);
        let scored = result.evaluation.clone().unwrap();
        assert!(scored.test.accuracy() > 0.8, "{name}: {scored:?}");
        assert_eq!((scored.test.total, scored.validation.total), (60, 40));
        let read = |file: &str| std::fs::read(folder.join(file)).unwrap();
        let history: Vec<Epoch> = serde_json::from_slice(&read("history.json")).unwrap();
        assert_eq!((history.len(), history[5].score), (6, scored.validation));
        assert!(history[5].loss < history[0].loss);
        let answers: TestPredictions =
            serde_json::from_slice(&read("test_predictions.json")).unwrap();
        let right = answers
            .confusion
            .iter()
            .filter(|[label, prediction, _]| label == prediction);
        let right: u32 = right.map(|[_, _, images]| images).sum();
        assert_eq!(right, scored.test.correct);
        assert_eq!(
            Digest::of(&read("test_predictions.json")),
            scored.predictions
        );

        for (step, path) in &whole.checkpoints {
            let (again, _) = run("resumed", Some((*step, path)), &mut Recorder::default());
            assert!(
                again == (result.clone(), bytes.clone()),
                "{name} resumed from step {step}"
            );
        }
        let payload = encode(&call);
        let exchange = Train.exchange(&work(&payload, &[], Path::new(""))).unwrap();
        for found in threads::run(4, exchange, |gang| {
            let scratch = fixture.scratch(&format!("{name}-{}", gang.rank()));
            let work = work(&payload, &[], &scratch);
            let output = step_loop::run(
                &Train,
                &work,
                None,
                &mut None,
                gang,
                &mut Recorder::default(),
            );
            finished(output.unwrap()).unwrap()
        }) {
            assert!(
                found == (result.clone(), bytes.clone()),
                "{name} on 4 ranks"
            );
        }
    }
}

/// Training leaves a TorchScript module's frozen parameters unchanged.
#[test]
fn frozen_script_parameters_are_unchanged() {
    let fixture = fixture();
    let network = fixture.script();
    let Classifier::Script(before) = &network else {
        panic!("expected a TorchScript network");
    };
    let call = fixture.scored(network.clone());
    fixture
        .run_with(&call, &[], "script", None, &mut Recorder::default())
        .unwrap();
    let after = fixture.scratch("script").join("model");
    let read = |path: &Path| {
        tch::CModule::load(path)
            .unwrap()
            .named_parameters()
            .unwrap()
    };
    let (before, after) = (read(Path::new(before)), read(&after));
    let changed = before.iter().zip(&after);
    let changed = changed.filter(|((_, a), (_, b))| a != b);
    let names: Vec<&str> = changed.map(|((name, _), _)| name.as_str()).collect();
    assert_eq!(
        names,
        ["0.weight", "1.weight", "1.bias", "4.weight", "4.bias"]
    );
}

/// Pretrained weights load except for a mismatched head; missing files and wrong output shapes are
/// reported.
#[test]
fn pretrained_weights_are_loaded() {
    let fixture = fixture();
    let mut call = fixture.scored(small());
    let (_, bytes) = fixture
        .run_with(&call, &[], "first", None, &mut Recorder::default())
        .unwrap();
    let path = fixture.dir.path().join("given.safetensors");
    std::fs::write(&path, &bytes).unwrap();
    let given = |weights: &Path| Classifier::Backbone {
        name: Backbone::Small,
        weights: Some(weights.display().to_string()),
    };
    call.network = given(&path);
    let own = super::super::network::model(&call, &[]).unwrap().weights();
    assert!(own.to_bytes().unwrap() == bytes);
    call.data.num_classes = 4;
    let other = super::super::network::model(&call, &[]).unwrap().weights();
    let shape = |name: &str| other.tensors()[name].size();
    assert_eq!(
        (shape("fc.weight"), shape("fc.bias")),
        (vec![4, 128], vec![4])
    );
    assert!(other.tensors()["stages.0.weight"] == own.tensors()["stages.0.weight"]);

    call.network = given(Path::new("/nowhere"));
    let payload = encode(&call);
    let error = Train
        .exchange(&work(&payload, &[], Path::new("")))
        .unwrap_err();
    assert!(error.to_string().contains("make weights"), "{error}");
    let mut call = fixture.scored(fixture.script());
    call.data.num_classes = 4;
    let error = fixture
        .run_with(&call, &[], "wrong", None, &mut Recorder::default())
        .unwrap_err();
    assert!(
        error.to_string().contains("expected [images, classes]"),
        "{error}"
    );
}

/// Modules traced in training mode and invalid files are rejected with their path.
#[test]
fn invalid_scripts_are_rejected() {
    let fixture = fixture();
    let traced_in_training = include_bytes!("training.pt");
    for (bytes, expected) in [
        (&traced_in_training[..], "call net.eval()"),
        (b"PK", "invalid TorchScript"),
    ] {
        let path = fixture.dir.path().join("unfit.pt");
        std::fs::write(&path, bytes).unwrap();
        let call = fixture.scored(Classifier::Script(path.display().to_string()));
        let error = super::super::network::model(&call, &[]).unwrap_err();
        let text = error.to_string();
        assert!(
            text.contains("unfit.pt") && text.contains(expected) && !error.can_retry(),
            "{text}"
        );
    }
}

/// The backbone sizes used to validate job files are upper bounds within 10% of the actual sizes.
#[test]
fn backbones_match_their_declared_size() {
    for (name, backbone) in Backbone::NAMES {
        let modules = crate::nn::backbone(backbone, 2);
        let tensors = crate::nn::tensors(&modules);
        let values: u64 = tensors.iter().map(|tensor| tensor.values()).sum();
        let said = backbone.values();
        assert!(
            values <= said && said <= values + values / 10,
            "{name}: {values}"
        );
    }
}

/// A trained model classifies the images in any directory and skips corrupt ones.
#[test]
fn trained_model_classifies_new_images() {
    let fixture = fixture();
    let call = fixture.scored(small());
    let (result, bytes) = fixture
        .run_with(&call, &[], "model", None, &mut Recorder::default())
        .unwrap();
    let model = fixture.scratch("model");
    std::fs::write(model.join("model.safetensors"), bytes).unwrap();
    std::fs::write(model.join("classes.json"), r#"["a","b","c"]"#).unwrap();
    let report = serde_json::json!({"result": {"format": "", "metrics": {}, "job": call}});
    std::fs::write(model.join("report.json"), report.to_string()).unwrap();

    let pictures = fixture.scratch("pictures");
    let test = crate::data::prepare(&call.data, DataSubset::Test).unwrap();
    for (index, (pixels, label)) in test.images.chunks(100).zip(&test.labels).enumerate() {
        let values = pixels
            .iter()
            .map(|value| ((value + 1.0) * 127.5).round() as u8);
        let picture = image::GrayImage::from_raw(10, 10, values.collect()).unwrap();
        let folder = pictures.join(["a", "b", "c"][*label as usize]);
        std::fs::create_dir_all(&folder).unwrap();
        picture.save(folder.join(format!("{index}.png"))).unwrap();
    }
    std::fs::write(pictures.join("broken.png"), "not an image").unwrap();

    let place = |path: &Path| path.display().to_string();
    let payload = encode(&PredictCall {
        trust: evoring_jobs::job_file::Trust::Operator,
        model: place(&model),
        images: place(&pictures),
    });
    let kernel = gang_kernel(&[KERNELS], &PREDICT).unwrap();
    let exchange = kernel
        .exchange(&work(&payload, &[], Path::new("")))
        .unwrap();
    for found in threads::run(2, exchange, |gang| {
        let scratch = fixture.scratch(&format!("predict-{}", gang.rank()));
        let work = work(&payload, &[], &scratch);
        let output = step_loop::run(
            kernel,
            &work,
            None,
            &mut None,
            gang,
            &mut Recorder::default(),
        )
        .unwrap();
        std::fs::read(&output.files[0]).unwrap()
    }) {
        let found: Vec<Prediction> = serde_json::from_slice(&found).unwrap();
        let is_right = |found: &&Prediction| Some(&found.file[..1]) == found.prediction.as_deref();
        let right = found.iter().filter(is_right).count() as u32;
        assert_eq!(right, result.evaluation.as_ref().unwrap().test.correct);
        let unread: Vec<&str> = found
            .iter()
            .filter(|found| found.prediction.is_none())
            .map(|found| found.file.as_str())
            .collect();
        assert_eq!((found.len(), unread), (61, vec!["broken.png"]));
    }
}
