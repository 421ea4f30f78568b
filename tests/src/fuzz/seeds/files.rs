//! Seeds for file formats and short strings.

use super::Seed;
use crate::fuzz::driver::JOB;
use crate::fuzz::kernels::{SHAPE, STEP, network};
use crate::fuzz::strings::CUT;
use crate::fuzz::zip::zip;
use evoring_protocol::Digest;
use evoring_runtime::checkpoint::State;
use evoring_torch::nn::weights::Weights;
use flate2::Compression;
use flate2::write::GzEncoder;
use image::{DynamicImage, ImageFormat, RgbImage};
use std::io::{Cursor, Write};

pub fn job_files() -> Vec<Seed> {
    let layers = r#"name = "layers"
kind = "evolve.prune"
[data]
npz = "data.npz"
num_classes = 3
[network]
input_size = [3, 8, 8]
[[network.layers]]
type = "conv"
filters = 4
kernel_size = 3
padding = 1
[[network.layers]]
type = "flatten"
[[network.layers]]
type = "dense"
units = 3
"#;
    let wrong = r#"name = 3
kind = "evolve"
[data]
set = "a"
idx = ["b"]
[search]
mutation = [0.5, nan]
[train]
ranks = "0..9"
"#;
    [
        ("custom", JOB.to_owned()),
        (
            "named",
            include_str!("../../../../examples/prune-fashion.toml").to_owned(),
        ),
        (
            "function",
            include_str!("../../../../examples/function.toml").to_owned(),
        ),
        (
            "reid",
            include_str!("../../../../examples/reid-market.toml").to_owned(),
        ),
        (
            "classify",
            include_str!("../../../../examples/classify.toml").to_owned(),
        ),
        (
            "enrich",
            include_str!("../../../../examples/enrich-rooms.toml").to_owned(),
        ),
        (
            "explain",
            include_str!("../../../../examples/attribution-shapes.toml").to_owned(),
        ),
        (
            "graph",
            include_str!("../../../../examples/graph-lsp.toml").to_owned(),
        ),
        (
            "trained",
            include_str!("../../../../examples/prune-trained.toml").to_owned(),
        ),
        ("layers", layers.to_owned()),
        ("wrong", wrong.to_owned()),
        (
            "nested",
            format!("a = {}1{}\n", "[".repeat(40), "]".repeat(40)),
        ),
        ("dotted", format!("a{} = 1\n", ".a".repeat(40))),
    ]
    .map(|(name, text)| (name, text.into_bytes()))
    .into()
}

/// Returns seeds for the `driver` target. The job succeeds for all but the last.
pub fn driver_responses() -> Vec<Seed> {
    let rising: Vec<u8> = (0..200).collect();
    let mut wrong = rising.clone();
    wrong[40] = 245;
    vec![("zeros", Vec::new()), ("rising", rising), ("wrong", wrong)]
}

pub fn texts() -> Vec<Seed> {
    [
        ("digest", &*Digest([0xab; 32]).to_string()),
        ("worker", "w-1"),
        (
            "chromosome",
            "1011001110001111000011111000001111110000001111111000000011111111",
        ),
        ("url", "file:///blobs/%C3%A9%20a"),
        ("job", "latest"),
        ("number", "18446744073709551615"),
        ("folder", "./evoring-out/small"),
    ]
    .map(|(name, text)| (name, text.as_bytes().to_vec()))
    .into()
}

pub fn cluster_files() -> Vec<Seed> {
    [
        ("announced", r#"{"cluster":"00ff00ff00ff00ff","announce":"coordinator.json","identity":"submitter"}"#),
        ("listed", r#"{"coordinators":["127.0.0.1:7000","[::1]:7000"],"identity":"viewer"}"#),
        ("announcement", r#"{"listen":"127.0.0.1:7000","http":"127.0.0.1:7001","process":4321}"#),
    ]
    .map(|(name, text)| (name, text.as_bytes().to_vec()))
    .into()
}

pub fn report_files() -> Vec<Seed> {
    let report = r#"{"format":"evoring-report/1","result":null,"run":{"files":["report.json","model.json","a/b.svg"]}}"#;
    vec![("report", report.into())]
}

fn individual(correct: u32, fitness: f64) -> String {
    format!(
        r#"{{"genome":"101","correct":{correct},"total":10,"parameters":7,"fitness":{fitness:?},"parents":[0,1],"operator":"crossover"}}"#
    )
}

pub fn populations() -> Vec<Seed> {
    let first = format!("[\n{},\n{}\n]\n", individual(9, 0.9), individual(8, 0.8));
    let second = format!("[{}]", individual(10, -0.5));
    vec![("two", [&first, CUT, &second].concat().into_bytes())]
}

pub fn results() -> Vec<Seed> {
    let population = format!(
        r#"{{"format":"evoring-population/1","generations":[[{}],[{}]]}}"#,
        individual(9, 0.9),
        individual(8, 0.8)
    );
    let row = r#"{"name":"full","parameters":431080,"macs":2293000,"bytes":1724320,"correct":9012,"total":10000,"compression":1.5}"#;
    let winner = r#"{"parameters":7,"fitness_correct":9,"fitness_total":10}"#;
    let result = format!(r#"{{"rows":[{row}],"winner":{winner}}}"#);
    let measured = r#"{"rows":[{"name":"full","nanoseconds_per_image":123456}]}"#;
    let layer = r#"{"index":0,"kind":"conv","full_filters":6,"kept":[0,2,5]}"#;
    let flat = r#"{"index":1,"kind":"flatten"}"#;
    let model = format!(
        r#"{{"name":"lenet","parameters":7,"full_parameters":431080,"layers":[{layer},{flat}]}}"#
    );
    let all = [&*population, CUT, &result, CUT, measured, CUT, &model].concat();
    // Result files of `train.classify`, followed by those of `reid.train` and `reid.search`.
    let history = r#"[{"loss":0.5,"score":{"correct":7,"total":10}}]"#;
    let answers = r#"{"confusion":[[0,0,7],[0,1,3]],"misclassified":[{"image":"a/b.png","label":0,"prediction":1,"probability":0.9}]}"#;
    let classify = [history, CUT, answers, CUT, r#"["cat","dog"]"#, CUT].concat();
    let scores = r#"{"mAP":0.5,"cmc":[0.6,0.7,0.8],"mINP":0.1,"queries":9}"#;
    let found =
        format!(r#"{{"scores":{scores},"positive_histogram":[1,2],"negative_histogram":[0,3]}}"#);
    let epoch = r#"{"clusters":4,"outliers":1,"ari":0.9,"loss":0.2}"#;
    let history = format!(r#"{{"before":{found},"epochs":[{epoch}],"after":{found}}}"#);
    let similar = r#"[{"file":"a.png","similarity":0.9}]"#;
    let reid = [&*history, CUT, CUT, CUT, similar].concat();
    let predictions = r#"[{"file":"a.png","prediction":"cat","probability":0.9}]"#;
    let predicted = [CUT, CUT, CUT, predictions].concat();
    vec![
        ("enriched", enriched().into_bytes()),
        ("all", all.into_bytes()),
        ("predicted", predicted.into_bytes()),
        ("classify", classify.into_bytes()),
        ("reid", reid.into_bytes()),
        ("explained", explained().into_bytes()),
        ("distilled", distilled().into_bytes()),
        (
            "trained",
            [&*curve(), CUT, CUT, CUT, &model].concat().into_bytes(),
        ),
    ]
}

/// Returns result files of `enrich.gce` and `enrich.propose`.
fn enriched() -> String {
    let scene =
        r#"{"given":["bed"],"proposed":["lamp","rug"],"relations":[[1,"on",0],[2,"below",0]]}"#;
    let example = format!(r#"{{"scene":{scene},"removed":["lamp"]}}"#);
    let found = r#"{"name":"exact","recall":0.5,"room_accuracy":0.7}"#;
    let scores = format!(r#"{{"methods":[{found}],"valid_relations":0.9,"examples":[{example}]}}"#);
    let proposals =
        r#"[{"object":"lamp","probability":0.4,"relations":["on table"],"evidence":["bed",0.1]}]"#;
    [&*scores, CUT, proposals, CUT, scene].concat()
}

/// File of `attribution.maps`.
fn explained() -> String {
    let map = |kind: &str| {
        let curves = r#"{"insertion":[0.1,0.9],"deletion":[0.9,0.1]}"#;
        format!(r#"{{"kind":"{kind}","curves":{curves},"relevance_mass":[0.8,0.1]}}"#)
    };
    let maps = ["learned-rules", "gradient"].map(map).join(",");
    let pictures = r#"[{"file":"a.png","prediction":"cat","probability":0.9}]"#;
    format!(r#"{{"maps":[{maps}],"predictions":{pictures}}}"#)
}

/// Returns result files of `graph.lsp`.
fn distilled() -> String {
    let row = |name: &str| {
        format!(r#"{{"name":"{name}","scores":[70.5,80.0],"kl_divergences":[0.1,0.2]}}"#)
    };
    let rows = ["teacher", "labels only", "LSP"].map(row).join(",");
    let scores = format!(r#"{{"metric":"F1","seeds":[1,2],"methods":[{rows}]}}"#);
    let graph =
        r#"{"nodes":[[0.1,0.2],[0.3,0.4]],"edges":[[0,1]],"agreement":[["LSP",[0.5,1.0]]]}"#;
    [&*scores, CUT, graph].concat()
}

/// Returns `curve.json` of `evolve.prune` with `fitness = "trained"`.
fn curve() -> String {
    let row = |net: &str, steps: u32| {
        let size = r#""compression":4.0,"widths":[3,5],"parameters":7,"macs":9"#;
        let given = net == "evolved";
        format!(
            r#"{{"net":"{net}",{size},"steps":{steps},"runs":3,"accuracy":0.7,"is_selected":{given}}}"#
        )
    };
    let rows = [
        row("evolved", 40),
        row("evolved", 600),
        row("l1_uniform", 600),
    ]
    .join(",");
    format!(r#"{{"steps":[40,600],"rows":[{rows}],"losses":[[[0.9,1.0],[0.8,0.9]]]}}"#)
}

/// Encodes an array in NPY format version 1.
fn npy(kind: &str, shape: &str, data: &[u8]) -> Vec<u8> {
    let header = format!("{{'descr': '{kind}', 'fortran_order': False, 'shape': {shape}, }}");
    let header = format!("{header:<117}\n");
    let mut bytes = b"\x93NUMPY\x01\0".to_vec();
    bytes.extend((header.len() as u16).to_le_bytes());
    bytes.extend(header.as_bytes());
    bytes.extend(data);
    bytes
}

/// Returns two pairs of image and label arrays: channels-first bytes and channels-last floats.
fn pairs() -> [(Vec<u8>, Vec<u8>); 2] {
    let bytes: Vec<u8> = (0..36).collect();
    let floats: Vec<u8> = (0..36u8)
        .flat_map(|value| (f32::from(value) / 36.0).to_le_bytes())
        .collect();
    let wide = [0i64, 1].map(i64::to_le_bytes).concat();
    [
        (
            npy("|u1", "(2, 3, 2, 3)", &bytes),
            npy("|u1", "(2,)", &[0, 1]),
        ),
        (
            npy("<f4", "(2, 2, 3, 3)", &floats),
            npy("<i8", "(2, 1)", &wide),
        ),
    ]
}

pub fn arrays() -> Vec<Seed> {
    let cut = |(images, labels): (Vec<u8>, Vec<u8>)| {
        [&(images.len() as u16).to_le_bytes()[..], &images, &labels].concat()
    };
    let [bytes, floats] = pairs().map(cut);
    vec![("bytes", bytes), ("floats", floats)]
}

pub fn archives() -> Vec<Seed> {
    let archive = |(images, labels): &(Vec<u8>, Vec<u8>), is_deflated| {
        zip(
            &[("x_train.npy", images), ("y_train.npy", labels)],
            is_deflated,
        )
    };
    let [bytes, floats] = pairs();
    vec![
        ("stored", archive(&bytes, false)),
        ("deflated", archive(&floats, true)),
    ]
}

pub fn idx() -> Vec<Seed> {
    let pixels: Vec<u8> = (0..12).collect();
    let images = [
        &[0, 0, 8, 3, 0, 0, 0, 2, 0, 0, 0, 2, 0, 0, 0, 3][..],
        &pixels,
    ]
    .concat();
    let labels = vec![0, 0, 8, 1, 0, 0, 0, 2, 0, 1];
    let packed = |bytes: &[u8]| {
        let mut encoder = GzEncoder::new(Vec::new(), Compression::default());
        encoder
            .write_all(bytes)
            .expect("writing to a Vec should not fail");
        encoder.finish().expect("writing to a Vec should not fail")
    };
    let files = |is_compressed: u8, images: &[u8], labels: &[u8]| {
        let length = (images.len() as u16).to_le_bytes();
        [&[is_compressed][..], &length, images, labels].concat()
    };
    vec![
        ("plain", files(0, &images, &labels)),
        ("gzip", files(1, &packed(&images), &packed(&labels))),
    ]
}

pub fn images() -> Vec<Seed> {
    let [_, height, width] = SHAPE;
    let encoded = |width: u32, format| {
        let pixel = |x, y| image::Rgb([x as u8 * 40, y as u8 * 90, 7]);
        let picture = DynamicImage::from(RgbImage::from_fn(width, height, pixel));
        let mut bytes = Cursor::new(Vec::new());
        picture
            .write_to(&mut bytes, format)
            .expect("image should encode");
        bytes.into_inner()
    };
    vec![
        ("png", encoded(width, ImageFormat::Png)),
        ("wide-png", encoded(2 * width, ImageFormat::Png)),
        ("jpeg", encoded(width, ImageFormat::Jpeg)),
    ]
}

pub fn weights() -> Vec<Seed> {
    let bytes = Weights::initial(&network(), 7).to_bytes();
    vec![("initial", bytes.expect("weights should serialize"))]
}

pub fn checkpoints() -> Vec<Seed> {
    let mut state = State::default();
    state.insert("parameters", &[0.5f32, -0.5, 1.0]);
    state.insert("epoch_loss", &[1.5f64]);
    state.insert("epoch_steps", &[4i64]);
    state.insert("data", &[3u8; 32]);
    let folder = tempfile::tempdir().expect("failed to create a temporary directory");
    let path = folder.path().join("checkpoint");
    state
        .save(STEP, &path)
        .expect("failed to save the checkpoint");
    vec![(
        "saved",
        std::fs::read(&path).expect("failed to read the checkpoint file"),
    )]
}
