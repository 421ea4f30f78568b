//! Fuzz targets for files that kernels read: datasets in every format, weights and checkpoints.

use super::scratch_dir;
use super::zip::zip;
use evoring_jobs::data::{DataSource, DataSpec};
use evoring_jobs::network::{Layer, NetworkSpec};
use evoring_runtime::checkpoint::State;
use evoring_torch::data::{self, Images, Pixels, Split};
use evoring_torch::nn::weights::Weights;
use std::fs;
use std::path::Path;

/// Image shape that the targets request: 3 channels of 2 × 3 pixels.
pub const SHAPE: [u32; 3] = [3, 2, 3];
/// Training step that the checkpoint target requests.
pub const STEP: u64 = 12;

fn write(path: &Path, bytes: &[u8]) {
    fs::write(path, bytes).expect("failed to write the input file");
}

fn text(path: &Path) -> String {
    path.to_str().expect("path should be UTF-8").to_owned()
}

/// Reads the training split and checks that its sizes, labels and pixel values are valid network
/// input.
fn read(source: DataSource, shape: [u32; 3]) {
    let spec = DataSpec {
        source,
        shape,
        num_classes: 2,
        split_seed: 1,
        fitness_images: 1,
        validation_images: 1,
        train_images: None,
        digest: None,
    };
    let Ok(images) = data::read(&spec, Split::Train) else {
        return;
    };
    let values = data::values_per_image(&spec);
    let read = match &images.pixels {
        Pixels::Bytes(bytes) => bytes.len(),
        Pixels::Floats(floats) => floats.len(),
    };
    assert_eq!(read, values * images.count());
    assert!(images.labels.iter().all(|label| *label < 2));
    check_pixels(&images, values);
    assert_eq!(images.digest(shape), images.digest(shape));
}

fn check_pixels(images: &Images, values: usize) {
    let mut out = vec![0f32; values];
    for index in [0, images.count() - 1] {
        images.write(index, &mut out);
        assert!(out.iter().all(|value| (-1.0..=1.0).contains(value)));
    }
}

/// Reads the input as a NumPy `.npz` archive.
pub fn npz(data: &[u8]) {
    let folder = scratch_dir();
    let path = folder.path().join("data.npz");
    write(&path, data);
    read(DataSource::Npz(text(&path)), SHAPE);
}

/// Reads two NumPy arrays wrapped in a valid archive. Input layout: length of the first array (2
/// bytes, little-endian), images, labels.
pub fn npy(data: &[u8]) {
    let Some((length, arrays)) = data.split_first_chunk() else {
        return;
    };
    let length = usize::from(u16::from_le_bytes(*length)).min(arrays.len());
    let (images, labels) = arrays.split_at(length);
    npz(&zip(
        &[("x_train.npy", images), ("y_train.npy", labels)],
        false,
    ));
}

/// Reads two IDX files. Input layout: compression flag (1 byte), length of the first file (2
/// bytes), images, labels.
pub fn idx(data: &[u8]) {
    let Some(([is_compressed, low, high], files)) = data.split_first_chunk() else {
        return;
    };
    let length = usize::from(u16::from_le_bytes([*low, *high])).min(files.len());
    let end = if is_compressed % 2 == 1 { ".gz" } else { "" };
    let folder = scratch_dir();
    for (name, bytes) in [
        ("train-images-idx3-ubyte", &files[..length]),
        ("train-labels-idx1-ubyte", &files[length..]),
    ] {
        write(&folder.path().join(format!("{name}{end}")), bytes);
    }
    read(DataSource::Idx(text(folder.path())), [1, 2, 3]);
}

/// Reads the input as an image file in a dataset with one directory per class.
pub fn image_file(data: &[u8]) {
    let folder = scratch_dir();
    for class in ["a", "b"] {
        let class = folder.path().join(class);
        fs::create_dir(&class).expect("failed to create the class directory");
        if class.ends_with("a") {
            write(&class.join("picture"), data);
        }
    }
    read(DataSource::Folder(text(folder.path())), SHAPE);
}

/// Returns the network whose weights the `weights` target loads.
pub fn network() -> NetworkSpec {
    NetworkSpec {
        name: "fuzzed".to_owned(),
        input: [1, 3, 3],
        layers: vec![
            Layer::Conv {
                filters: 2,
                kernel_size: 2,
                padding: 0,
            },
            Layer::BatchNorm,
            Layer::Flatten,
            Layer::Dense { units: 2 },
        ],
    }
}

/// Loads the input as a weights file and checks that it round-trips.
pub fn weights(data: &[u8]) {
    let folder = scratch_dir();
    let path = folder.path().join("weights.safetensors");
    write(&path, data);
    let Ok(weights) = Weights::load(&path, &network()) else {
        return;
    };
    let bytes = weights.to_bytes().expect("weights should serialize");
    write(&path, &bytes);
    let again = Weights::load(&path, &network()).expect("serialized weights should load");
    assert_eq!(again.to_bytes().expect("weights should serialize"), bytes);
}

/// Loads the input as a training checkpoint and checks that it round-trips.
pub fn checkpoint(data: &[u8]) {
    let folder = scratch_dir();
    let path = folder.path().join("checkpoint");
    write(&path, data);
    let Ok(state) = State::load(&path, STEP) else {
        return;
    };
    // Use a new file name each time: some file systems flush a file that replaces another.
    let saved = |state: &State, name: &str| {
        let path = folder.path().join(name);
        state
            .save(STEP, &path)
            .expect("failed to save the checkpoint");
        let bytes = fs::read(&path).expect("failed to read the checkpoint file");
        (path, bytes)
    };
    let (path, bytes) = saved(&state, "first");
    let again = State::load(&path, STEP).expect("saved checkpoint should load");
    assert_eq!(saved(&again, "second").1, bytes);
}
