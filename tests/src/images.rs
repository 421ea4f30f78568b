//! Small IDX datasets: a subset of Fashion-MNIST, and a synthetic dataset that tests may corrupt,
//! with a job that reads it.

use crate::binaries;
use flate2::read::GzDecoder;
use std::fs::File;
use std::io::Read;
use std::path::{Path, PathBuf};
use std::sync::OnceLock;

/// Number of training images in [`fashion()`].
const FASHION_TRAIN: u32 = 6_000;
/// Number of test images in [`fashion()`]. Evaluating all 10,000 would take a third of a small
/// job's time.
const FASHION_TEST: u32 = 1_000;

/// Returns a directory with the first images of each Fashion-MNIST split, written once per build.
///
/// # Panics
/// Panics if `make setup` has not fetched the dataset or the directory cannot be written.
pub fn fashion() -> &'static Path {
    static FOLDER: OnceLock<PathBuf> = OnceLock::new();
    FOLDER.get_or_init(|| {
        let place = binaries::dir().join("first-of-fashion-mnist");
        if !place.exists() {
            // Other test binaries may race with this one, so create the directory atomically by
            // renaming.
            let made =
                tempfile::TempDir::new_in(binaries::dir()).expect("create a temporary directory");
            for (name, count) in [("train", FASHION_TRAIN), ("t10k", FASHION_TEST)] {
                for (kind, header, size) in [
                    ("images-idx3", IMAGES_HEADER, SIDE * SIDE),
                    ("labels-idx1", 8, 1),
                ] {
                    let name = format!("{name}-{kind}-ubyte");
                    let mut bytes = first_bytes(&name, header + u64::from(count * size));
                    bytes[4..8].copy_from_slice(&count.to_be_bytes());
                    std::fs::write(made.path().join(name), bytes).expect("a file of the data set");
                }
            }
            if std::fs::rename(made.path(), &place).is_err() {
                assert!(place.exists(), "cannot create {}", place.display());
            }
        }
        place
    })
}

/// Returns the first `count` bytes of a decompressed Fashion-MNIST file.
fn first_bytes(name: &str, count: u64) -> Vec<u8> {
    let data = std::env::var_os("EVORING_DATA").expect("cargo sets EVORING_DATA");
    let path = Path::new(&data)
        .join("fashion-mnist")
        .join(format!("{name}.gz"));
    let file =
        File::open(&path).unwrap_or_else(|e| panic!("{}: {e}; run `make setup`", path.display()));
    let mut bytes = Vec::new();
    let read = GzDecoder::new(file).take(count).read_to_end(&mut bytes);
    assert_eq!(
        read.expect("a gzip file") as u64,
        count,
        "{} is truncated",
        path.display()
    );
    bytes
}

/// Number of training images in the synthetic dataset.
pub const TRAIN: u32 = 320;
/// Number of test images in the synthetic dataset.
pub const TEST: u32 = 40;
/// Width and height of an image, in pixels.
pub const SIDE: u32 = 28;
/// Bytes before the first pixel: magic number, count, height, width.
pub const IMAGES_HEADER: u64 = 16;

/// Writes the four IDX files of a synthetic dataset into the new directory `place`. The position of
/// a bright square identifies each of the ten classes.
///
/// # Panics
/// Panics if the files cannot be written.
pub fn write(place: &Path) {
    std::fs::create_dir(place).expect("create the dataset directory");
    for (name, count) in [("train", TRAIN), ("t10k", TEST)] {
        let mut images: Vec<u8> = [0x0803, count, SIDE, SIDE]
            .into_iter()
            .flat_map(u32::to_be_bytes)
            .collect();
        let mut labels: Vec<u8> = [0x0801, count]
            .into_iter()
            .flat_map(u32::to_be_bytes)
            .collect();
        for index in 0..count {
            let class = index % 10;
            let pixels = (0..SIDE * SIDE).map(|pixel| {
                let (row, column) = (pixel / SIDE, pixel % SIDE);
                let is_bright = row / 7 * 4 + column / 7 == class;
                // Vary the background so that images of a class differ.
                if is_bright {
                    255
                } else {
                    ((pixel * 31 + index * 17) % 64) as u8
                }
            });
            images.extend(pixels);
            labels.push(class as u8);
        }
        for (kind, bytes) in [("images-idx3", images), ("labels-idx1", labels)] {
            let file = place.join(format!("{name}-{kind}-ubyte"));
            std::fs::write(file, bytes).expect("a file of the data set");
        }
    }
}

/// Writes the dataset like [`write()`], applies `damage` to the file `name`, and returns that
/// file's path.
///
/// # Panics
/// Panics if the files cannot be written.
pub fn write_damaged(place: &Path, name: &str, damage: impl FnOnce(&mut Vec<u8>)) -> PathBuf {
    write(place);
    let file = place.join(name);
    let mut bytes = std::fs::read(&file).expect("a file of the data set");
    damage(&mut bytes);
    std::fs::write(&file, bytes).expect("a file of the data set");
    file
}

/// Returns a job file that runs for a second or two on the dataset in `place`.
pub fn job(place: &Path) -> String {
    format!(
        r#"name = "tiny"
kind = "evolve.prune"

[data]
idx = "{}"
fitness_images = 60
validation_images = 60

[network]
name = "lenet"

[train]
ranks = "1..4"
epochs = 1
batch_size = 20

[search]
population_size = 4
generations = 1
num_finalists = 2

[baselines]
l1_same_widths = false
l1_allocations = 0
random_search = false
full_finetuned = false
"#,
        place.display()
    )
}
