//! Tests that `examples/load_model.py` loads every layer type into PyTorch, if installed.

use serde_json::{Value, json};
use std::fs;
use std::io::Write;
use std::path::Path;
use std::process::{Child, Command, Stdio};

/// Image channels, height and width; all distinct, to catch swapped dimensions.
const IMAGE: [usize; 3] = [2, 4, 6];
/// Number of convolution filters.
const FILTERS: usize = 3;
/// Convolution kernel size; padding preserves the image size.
const KERNEL: usize = 3;
/// Pooling window size.
const POOL: usize = 2;
/// Number of output classes.
const CLASSES: usize = 5;
/// PyTorch's batch-norm epsilon.
const EPSILON: f64 = 1e-5;

/// Height and width after pooling.
const POOLED: [usize; 2] = [IMAGE[1] / POOL, IMAGE[2] / POOL];
/// Number of input features of the dense layer.
const FLAT: usize = FILTERS * POOLED[0] * POOLED[1];

/// Returns the name and shape of each tensor of the test model.
fn tensors() -> Vec<(&'static str, Vec<usize>)> {
    vec![
        ("0.weight", vec![FILTERS, IMAGE[0], KERNEL, KERNEL]),
        ("0.bias", vec![FILTERS]),
        ("1.weight", vec![FILTERS]),
        ("1.bias", vec![FILTERS]),
        ("1.running_mean", vec![FILTERS]),
        ("1.running_var", vec![FILTERS]),
        ("6.weight", vec![CLASSES, FLAT]),
        ("6.bias", vec![CLASSES]),
    ]
}

/// Returns element `index` of a tensor: a positive multiple of 1/16 (variances must be positive),
/// in a pattern that is not permutation-invariant.
fn number(tensor: usize, index: usize) -> f64 {
    let mixed = (tensor * 97 + index * 53 + index * index * 29) % 31;
    (mixed + 1) as f64 / 16.0
}

/// Returns the test model's values for tensor `tensor`; only variances are all positive.
fn numbers(tensor: usize) -> Vec<f64> {
    let (name, shape) = &tensors()[tensor];
    let shift = if name.ends_with("var") { 0.0 } else { 1.0 };
    let count = shape.iter().product();
    (0..count)
        .map(|index| number(tensor, index) - shift)
        .collect()
}

/// Returns the test input image.
fn image() -> Vec<f64> {
    (0..IMAGE.iter().product())
        .map(|index| number(8, index) - 1.0)
        .collect()
}

/// Returns the `model.json` of a test network with every layer type.
fn model() -> Value {
    let [channels, height, width] = IMAGE;
    let wide = [FILTERS, height, width];
    let small = [FILTERS, POOLED[0], POOLED[1]];
    let layers = json!([
        {"index": 0, "kind": "conv", "input": IMAGE, "output": wide, "kernel_size": KERNEL, "padding": KERNEL / 2, "full_filters": 4, "kept": [0, 1, 3]},
        {"index": 1, "kind": "batch-norm", "input": wide, "output": wide},
        {"index": 2, "kind": "relu", "input": wide, "output": wide},
        {"index": 3, "kind": "max-pool", "input": wide, "output": small, "kernel_size": POOL},
        {"index": 4, "kind": "flatten", "input": small, "output": [FLAT]},
        {"index": 5, "kind": "dropout", "input": [FLAT], "output": [FLAT], "p": 0.5},
        {"index": 6, "kind": "dense", "input": [FLAT], "output": [CLASSES]},
    ]);
    let named = tensors()
        .into_iter()
        .map(|(name, shape)| json!({"name": name, "shape": shape}));
    json!({
        "format": "evoring-model/1", "name": "tiny", "weights": "model.safetensors",
        "input": [channels, height, width], "classes": CLASSES,
        "pixels": {"mean": 0.5, "std": 0.5}, "layers": layers,
        "tensors": named.collect::<Vec<_>>(),
    })
}

/// Returns the weights file. Tensors are ordered differently from `model.json`, so a reader must
/// look them up by name.
fn safetensors() -> Vec<u8> {
    let mut header = serde_json::Map::new();
    let mut bytes: Vec<u8> = Vec::new();
    for (index, (name, shape)) in tensors().into_iter().enumerate().rev() {
        let begin = bytes.len();
        for number in numbers(index) {
            bytes.extend((number as f32).to_le_bytes());
        }
        let entry = json!({"dtype": "F32", "shape": shape, "data_offsets": [begin, bytes.len()]});
        header.insert(name.to_owned(), entry);
    }
    let header = Value::Object(header).to_string();
    [
        &(header.len() as u64).to_le_bytes(),
        header.as_bytes(),
        &bytes,
    ]
    .concat()
}

/// Computes the reference logits from the definition of each layer.
fn logits() -> Vec<f64> {
    let [channels, height, width] = IMAGE;
    let image = image();
    let tensors: Vec<Vec<f64>> = (0..tensors().len()).map(numbers).collect();
    let pixel = |channel: usize, row: usize, column: usize| {
        // `row` and `column` are in padded coordinates.
        let inside = (1..=height).contains(&row) && (1..=width).contains(&column);
        inside.then(|| image[(channel * height + row - 1) * width + column - 1])
    };
    let activation = |filter: usize, row: usize, column: usize| {
        let mut sum = tensors[1][filter];
        for channel in 0..channels {
            for down in 0..KERNEL {
                for right in 0..KERNEL {
                    let at = ((filter * channels + channel) * KERNEL + down) * KERNEL + right;
                    let pixel = pixel(channel, row + down, column + right).unwrap_or(0.0);
                    sum += tensors[0][at] * pixel;
                }
            }
        }
        let normal = (sum - tensors[4][filter]) / (tensors[5][filter] + EPSILON).sqrt();
        (tensors[2][filter] * normal + tensors[3][filter]).max(0.0)
    };
    let mut flat = Vec::new();
    for filter in 0..FILTERS {
        for row in 0..POOLED[0] {
            for column in 0..POOLED[1] {
                let window = (0..POOL * POOL).map(|at| {
                    activation(filter, row * POOL + at / POOL, column * POOL + at % POOL)
                });
                flat.push(window.fold(0.0, f64::max));
            }
        }
    }
    (0..CLASSES)
        .map(|class| {
            let weights = &tensors[6][class * FLAT..][..FLAT];
            let products = weights.iter().zip(&flat).map(|(weight, x)| weight * x);
            tensors[7][class] + products.sum::<f64>()
        })
        .collect()
}

/// Python interpreters that may have PyTorch: the one on `PATH` and the system's.
const PYTHONS: [&str; 2] = ["python3", "/usr/bin/python3"];

fn python(python: &str, arguments: &[&str]) -> Result<String, String> {
    let output = {
        let _guard = crate::stage::no_fork();
        let mut command = Command::new(python);
        command.args(arguments);
        command
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            .spawn()
    };
    let output = output.and_then(Child::wait_with_output);
    let output = output.map_err(|error| error.to_string())?;
    if output.status.success() {
        Ok(String::from_utf8_lossy(&output.stdout).into_owned())
    } else {
        Err(String::from_utf8_lossy(&output.stderr).into_owned())
    }
}

// The reference logits are nonzero and distinct. Runs without PyTorch.
#[test]
fn reference_is_not_degenerate() {
    let logits = logits();
    for (index, logit) in logits.iter().enumerate() {
        assert!(logit.abs() > 0.01, "{logits:?}");
        assert!(
            logits[..index]
                .iter()
                .all(|other| (other - logit).abs() > 0.01),
            "{logits:?}"
        );
    }
}

// The example rebuilds a network with every layer type from the two files, and its logits match the
// reference. Without PyTorch, the skip notice bypasses output capture so that `ops/test.py` can
// report it.
#[test]
fn example_loads_every_kind_of_layer() {
    let imports_torch = |name: &&str| python(name, &["-c", "import torch"]).is_ok();
    let Some(interpreter) = PYTHONS.into_iter().find(imports_torch) else {
        let notice = b"\nnot run: examples/load_model.py (no python3 imports PyTorch)\n";
        std::io::stderr().write_all(notice).unwrap();
        return;
    };
    let folder = tempfile::tempdir().unwrap();
    fs::write(folder.path().join("model.json"), model().to_string()).unwrap();
    fs::write(folder.path().join("model.safetensors"), safetensors()).unwrap();
    let script = Path::new(env!("CARGO_MANIFEST_DIR")).join("../examples/load_model.py");
    // Print the image's logits, then the script's own output.
    let program = "import json, runpy, sys, torch\n\
        script, folder, image = sys.argv[1:]\n\
        net, description = runpy.run_path(script)['load'](folder)\n\
        image = torch.tensor(json.loads(image)).reshape(1, *description['input'])\n\
        print(json.dumps(net(image)[0].tolist()))\n\
        sys.argv = [script, folder]\n\
        runpy.run_path(script, run_name='__main__')";
    let (script, results) = (script.to_str().unwrap(), folder.path().to_str().unwrap());
    let image = json!(image()).to_string();
    let printed = python(interpreter, &["-c", program, script, results, &image]).unwrap();
    let lines: Vec<&str> = printed.lines().collect();
    let parameters: usize = tensors()
        .iter()
        .filter(|(name, _)| !name.contains("running"))
        .map(|(_, shape)| shape.iter().product::<usize>())
        .sum();
    let summary = format!("tiny: {parameters} parameters, logits [1, {CLASSES}]");
    assert_eq!(lines[1..], [summary.as_str()]);
    let got: Vec<f64> = serde_json::from_str(lines[0]).unwrap();
    let expected = logits();
    assert_eq!(got.len(), expected.len());
    for (got, wanted) in got.iter().zip(&expected) {
        assert!(
            (got - wanted).abs() < 1e-4,
            "expected {expected:?}, got {got:?}"
        );
    }
}
