//! `examples/prune-fashion.toml` behaves as the README describes: it finishes on two workers, the
//! full network learns, the pruned one has at most an eighth of the parameters, the results
//! table is complete, and every artifact parses.
//!
//! Artifacts are parsed independently of our own readers. The full job takes minutes on two cores,
//! so by default it runs with fewer images, epochs and generations. `make soak` runs it unchanged
//! (`EVORING_FULL_EXAMPLE`) and requires 90% test accuracy of the full network.

use evoring_tests::binaries;
use evoring_tests::cluster::exclusive;
use evoring_tests::job::ROWS;
use serde_json::Value;
use std::path::Path;
use std::process::Command;

/// Number of genes for LeNet 20-50-500.
const GENES: usize = 570;
/// Job file substitutions that shorten the default run.
const QUICK_OVERRIDES: [(&str, &str); 5] = [
    (
        "validation_images = 8_000",
        "validation_images = 8_000\ntrain_images = 16_000",
    ),
    ("epochs = 6", "epochs = 1"),
    ("generations = 50", "generations = 8"),
    ("l1_allocations = 48", "l1_allocations = 4"),
    ("epochs = 3", "epochs = 1"),
];
/// Sizes from the example's `[search]` and `[data]` sections.
const POPULATION: usize = 32;
const FITNESS_IMAGES: u64 = 4_000;

#[test]
fn the_example_job_keeps_its_promises() {
    let _alone = exclusive();
    let folder = tempfile::TempDir::new().expect("create a temporary directory");
    let out = folder.path().join("out");
    let is_whole = std::env::var_os("EVORING_FULL_EXAMPLE").is_some();
    let (generations, accuracy) = if is_whole { (51, 0.9) } else { (9, 0.8) };
    let job = folder.path().join("job.toml");
    let example = binaries::repository().join("examples/prune-fashion.toml");
    let mut text = std::fs::read_to_string(example).expect("the example");
    for (much, less) in QUICK_OVERRIDES {
        assert!(text.contains(much), "the example has no {much:?}");
        if !is_whole {
            text = text.replace(much, less);
        }
    }
    std::fs::write(&job, text).expect("a job file");
    let run = binaries::evoring(folder.path())
        .arg("run")
        .arg(&job)
        .args(["--workers", "2", "--out"])
        .arg(&out)
        .output()
        .expect("evoring starts");
    let said = String::from_utf8_lossy(&run.stderr);
    assert_eq!(run.status.code(), Some(0), "{said}");

    let report = json(&out.join("report.json"));
    check_rows(&report, accuracy);
    check_population(&json(&out.join("population.json")), generations);
    let model = json(&out.join("model.json"));
    check_tensors(&model, &out.join("model.safetensors"));
    let compressed = row(&report, "compressed_after");
    assert_eq!(model["parameters"], compressed["parameters"]);
    tensors(&out.join("full.safetensors"));
    let selection = json(&out.join("finalists.json"));
    assert!(!array(&selection["finalists"]).is_empty(), "{selection}");
    check_plots(&out);
}

#[test]
fn the_demo_job_file_is_valid() {
    let text = include_str!("../../examples/prune-demo.toml");
    let job = evoring_jobs::job_file::parse("prune-demo.toml", text);
    assert_eq!(job.expect("a valid job file").kind, "evolve.prune");
}

fn check_rows(report: &Value, accuracy: f64) {
    let names: Vec<&str> = array(&report["result"]["rows"])
        .iter()
        .filter_map(|row| row["name"].as_str())
        .collect();
    assert_eq!(names, ROWS);
    let measured = array(&report["run"]["measured"]["rows"]);
    assert_eq!(measured.len(), ROWS.len(), "{measured:?}");
    for name in ROWS {
        let row = row(report, name);
        assert_eq!(row["total"], 10_000, "all test images: {row}");
        let is_full = name.starts_with("full");
        let compression = row["compression"].as_f64().expect("a number");
        assert!(
            if is_full {
                compression == 1.0
            } else {
                compression >= 8.0
            },
            "{row}"
        );
    }
    let full = row(report, "full")["accuracy"].as_f64().expect("a number");
    assert!(
        full >= accuracy,
        "the full network's accuracy is only {full}"
    );
    assert_eq!(report["result"]["winner"]["compression_reached"], true);
}

fn check_population(population: &Value, expected: usize) {
    let generations = array(&population["generations"]);
    assert_eq!(generations.len(), expected);
    for (number, generation) in generations.iter().enumerate() {
        let individuals = array(generation);
        assert_eq!(individuals.len(), POPULATION, "generation {number}");
        for each in individuals {
            let genome = each["genome"].as_str().expect("a genome");
            let is_valid =
                genome.len() == GENES && genome.bytes().all(|gene| b"01".contains(&gene));
            assert!(is_valid && each["total"] == FITNESS_IMAGES, "{each}");
        }
    }
}

/// Checks that the file contains exactly the tensors listed in `model.json`, with matching shapes.
fn check_tensors(model: &Value, file: &Path) {
    let found = tensors(file);
    let named = array(&model["tensors"]);
    assert_eq!(found.len(), named.len());
    for tensor in named {
        let name = tensor["name"].as_str().expect("a name");
        assert_eq!(found[name]["shape"], tensor["shape"], "{name}");
    }
}

/// Validates a safetensors file (8-byte header length, JSON header, contiguous data) and returns
/// its header.
fn tensors(file: &Path) -> serde_json::Map<String, Value> {
    let bytes = read(file);
    let (length, rest) = bytes.split_first_chunk::<8>().expect("a length");
    let (header, numbers) = rest.split_at(u64::from_le_bytes(*length) as usize);
    let mut header: serde_json::Map<String, Value> =
        serde_json::from_slice(header).expect("a header");
    header.remove("__metadata__");
    let mut pieces: Vec<[u64; 2]> = Vec::new();
    for (name, tensor) in &header {
        assert_eq!(tensor["dtype"], "F32", "{name}");
        let values: u64 = array(&tensor["shape"])
            .iter()
            .filter_map(Value::as_u64)
            .product();
        let offsets: Vec<u64> = array(&tensor["data_offsets"])
            .iter()
            .filter_map(Value::as_u64)
            .collect();
        assert_eq!(offsets[1] - offsets[0], 4 * values, "{name}");
        pieces.push([offsets[0], offsets[1]]);
    }
    pieces.sort_unstable();
    let end = pieces.iter().fold(0, |end, [from, to]| {
        assert_eq!(*from, end, "{}: gap between tensors", file.display());
        *to
    });
    assert_eq!(end, numbers.len() as u64, "{}", file.display());
    header
}

/// Parses the SVG plots with Python's XML parser, which is independent of our code and available on
/// every build machine.
fn check_plots(out: &Path) {
    let script = "import sys, xml.etree.ElementTree as e\n\
        for f in sys.argv[1:]: assert e.parse(f).getroot().tag == '{http://www.w3.org/2000/svg}svg', f";
    let pictures = ["fitness.svg", "comparison.svg", "filters.svg"].map(|name| out.join(name));
    let parsed = Command::new("python3")
        .args(["-c", script])
        .args(pictures)
        .output()
        .expect("python3 starts");
    assert!(
        parsed.status.success(),
        "{}",
        String::from_utf8_lossy(&parsed.stderr)
    );
}

fn row<'a>(report: &'a Value, name: &str) -> &'a Value {
    let rows = array(&report["result"]["rows"]);
    let row = rows.iter().find(|row| row["name"] == name);
    row.unwrap_or_else(|| panic!("no row {name}"))
}

fn array(value: &Value) -> &[Value] {
    value
        .as_array()
        .unwrap_or_else(|| panic!("expected an array: {value}"))
}

fn read(file: &Path) -> Vec<u8> {
    std::fs::read(file).unwrap_or_else(|e| panic!("{}: {e}", file.display()))
}

fn json(file: &Path) -> Value {
    serde_json::from_slice(&read(file)).unwrap_or_else(|e| panic!("{}: {e}", file.display()))
}
