//! Tests of reading valid and corrupt datasets, and small synthetic datasets for other tests.

use super::*;
use evoring_jobs::data::InferredSettings;
use flate2::Compression;
use flate2::write::{DeflateEncoder, GzEncoder};
use std::collections::BTreeSet;
use std::io::Write;
use tempfile::TempDir;

mod content;

/// Split sizes and image side length of a synthetic three-class dataset.
pub(crate) struct Shapes {
    pub(crate) train: u32,
    pub(crate) test: u32,
    pub(crate) side: u32,
}

/// Writes a dataset of horizontal bars, vertical bars and squares on a noisy background as IDX
/// files.
pub(crate) fn write_shapes(folder: &Path, shapes: Shapes) -> DataSource {
    use evoring_jobs::random::{Purpose, Stream};
    let Shapes { train, test, side } = shapes;
    for (name, count) in [("train", train), ("t10k", test)] {
        let (mut pixels, mut labels) = (Vec::new(), Vec::new());
        for image in 0..count {
            let mut stream = Stream::new(count.into(), Purpose::Order, image.into(), 0);
            let label = image % 3;
            let at = 2 + stream.below(u64::from(side) - 4) as u32;
            for y in 0..side {
                for x in 0..side {
                    let is_inside = match label {
                        0 => y.abs_diff(at) < 2,
                        1 => x.abs_diff(at) < 2,
                        _ => y.abs_diff(at) < 2 && x.abs_diff(at) < 2,
                    };
                    pixels.push(if is_inside { 200 } else { 20 } + stream.below(50) as u8);
                }
            }
            labels.push(label as u8);
        }
        std::fs::write(
            folder.join(format!("{name}-images-idx3-ubyte")),
            idx(&[count, side, side], &pixels),
        )
        .unwrap();
        std::fs::write(
            folder.join(format!("{name}-labels-idx1-ubyte")),
            idx(&[count], &labels),
        )
        .unwrap();
    }
    DataSource::Idx(folder.to_string_lossy().into_owned())
}

fn idx(dimensions: &[u32], data: &[u8]) -> Vec<u8> {
    let mut bytes = (0x0800 + dimensions.len() as u32).to_be_bytes().to_vec();
    bytes.extend(dimensions.iter().flat_map(|size| size.to_be_bytes()));
    bytes.extend(data);
    bytes
}

fn gzip(bytes: &[u8]) -> Vec<u8> {
    let mut encoder = GzEncoder::new(Vec::new(), Compression::fast());
    encoder.write_all(bytes).unwrap();
    encoder.finish().unwrap()
}

fn spec(source: DataSource, shape: [u32; 3], num_classes: u32) -> DataSpec {
    DataSpec {
        source,
        shape,
        num_classes,
        split_seed: 1,
        fitness_images: 1,
        validation_images: 1,
        train_images: None,
        digest: None,
    }
}

fn text(path: &Path) -> String {
    path.to_string_lossy().into_owned()
}

/// Creates a temporary IDX dataset with four 2 × 3 training images whose pixel values count up from
/// 0.
fn idx_dataset(is_compressed: bool) -> (TempDir, DataSpec) {
    let folder = tempfile::tempdir().unwrap();
    for (name, dimensions, data) in [
        (
            "train-images-idx3-ubyte",
            &[4, 2, 3][..],
            (0..24).collect::<Vec<u8>>(),
        ),
        ("train-labels-idx1-ubyte", &[4], vec![0, 1, 2, 1]),
        ("t10k-images-idx3-ubyte", &[1, 2, 3], (100..106).collect()),
        ("t10k-labels-idx1-ubyte", &[1], vec![2]),
    ] {
        let bytes = idx(dimensions, &data);
        let (name, bytes) = if is_compressed {
            (format!("{name}.gz"), gzip(&bytes))
        } else {
            (name.to_owned(), bytes)
        };
        std::fs::write(folder.path().join(name), bytes).unwrap();
    }
    let spec = spec(DataSource::Idx(text(folder.path())), [1, 2, 3], 3);
    (folder, spec)
}

/// Both splits load correctly from uncompressed and gzipped IDX files.
#[test]
fn idx_files_are_read() {
    for is_compressed in [false, true] {
        let (_folder, spec) = idx_dataset(is_compressed);
        let train = read(&spec, Split::Train).unwrap();
        assert_eq!(
            train,
            Images {
                pixels: Pixels::Bytes((0..24).collect()),
                labels: vec![0, 1, 2, 1]
            }
        );
        let test = read(&spec, Split::Test).unwrap();
        assert_eq!(
            test,
            Images {
                pixels: Pixels::Bytes((100..106).collect()),
                labels: vec![2]
            }
        );
        let mut image = [0.0; 6];
        test.write(0, &mut image);
        assert_eq!(image[5], (105.0 / 255.0 - 0.5) / 0.5);
    }
}

/// A corrupt or mismatched IDX file gives a non-retryable error with the file name and offset.
#[test]
fn corrupt_idx_files_are_rejected() {
    let images = idx(&[4, 2, 3], &(0..24).collect::<Vec<u8>>());
    let labels = "train-labels-idx1-ubyte";
    let cases: Vec<(&str, Vec<u8>, &str)> = vec![
        (
            "train-images-idx3-ubyte",
            images[..30].to_vec(),
            "at byte 30: the file ends after 14 of 24 bytes",
        ),
        (
            "train-images-idx3-ubyte",
            images[..7].to_vec(),
            "at byte 4: in the header",
        ),
        (
            "train-images-idx3-ubyte",
            [&images[..], &[0]].concat(),
            "at byte 40: more data",
        ),
        (
            "train-images-idx3-ubyte",
            idx(&[4, 6], &[]),
            "at byte 0: magic number 0x00000802, expected 0x00000803",
        ),
        (
            "train-images-idx3-ubyte",
            idx(&[4, 3, 2], &[0; 24]),
            "at byte 8: images of 1 × 3 × 2, expected 1 × 2 × 3",
        ),
        (
            "train-images-idx3-ubyte",
            idx(&[u32::MAX, 2, 3], &[]),
            "at byte 4: 4294967295 images take",
        ),
        (
            "train-images-idx3-ubyte",
            idx(&[0, 2, 3], &[]),
            "at byte 4: 0 images take 0 bytes",
        ),
        (
            labels,
            idx(&[3], &[0; 3]),
            "at byte 4: 3 labels, expected 4",
        ),
        (
            labels,
            idx(&[4], &[0, 1, 3, 0]),
            "at byte 10: image 2 has label 3, expected 0 to 2",
        ),
    ];
    for (name, bytes, expected) in cases {
        let (folder, spec) = idx_dataset(false);
        std::fs::write(folder.path().join(name), bytes).unwrap();
        let error = read(&spec, Split::Train).unwrap_err();
        assert!(
            error.to_string().contains(expected) && !error.can_retry(),
            "{error} should contain {expected}"
        );
    }
    let (folder, spec) = idx_dataset(true);
    let path = folder.path().join("train-images-idx3-ubyte.gz");
    let whole = std::fs::read(&path).unwrap();
    // Test a truncated file, then a flipped bit in the checksum.
    std::fs::write(&path, &whole[..whole.len() - 9]).unwrap();
    let error = read(&spec, Split::Train).unwrap_err().to_string();
    assert!(
        error.contains("train-images-idx3-ubyte.gz: at byte "),
        "{error}"
    );
    let mut wrong = whole.clone();
    wrong[whole.len() - 8] ^= 1;
    std::fs::write(&path, wrong).unwrap();
    let error = read(&spec, Split::Train).unwrap_err().to_string();
    assert!(error.contains("at byte 40: cannot be read"), "{error}");
    // A missing file is retryable: another worker may have it.
    std::fs::remove_file(&path).unwrap();
    assert!(read(&spec, Split::Train).unwrap_err().can_retry());
}

/// Encodes an array in `.npy` format.
pub(crate) fn npy(kind: &str, shape: &str, data: &[u8]) -> Vec<u8> {
    // A Python tuple of one element needs a trailing comma.
    let comma = if shape.contains(',') { "" } else { "," };
    let shape = format!("({shape}{comma})");
    let header = format!("{{'descr': '{kind}', 'fortran_order': False, 'shape': {shape}, }}\n");
    let mut bytes = b"\x93NUMPY\x01\x00".to_vec();
    bytes.extend((header.len() as u16).to_le_bytes());
    bytes.extend(header.bytes());
    bytes.extend(data);
    bytes
}

/// Builds a zip archive like those that NumPy writes, with stored or deflated members.
pub(crate) fn zip(members: &[(&str, Vec<u8>)], is_deflated: bool) -> Vec<u8> {
    let (mut bytes, mut directory) = (Vec::new(), Vec::new());
    for (name, content) in members {
        let packed = if is_deflated {
            let mut encoder = DeflateEncoder::new(Vec::new(), Compression::fast());
            encoder.write_all(content).unwrap();
            encoder.finish().unwrap()
        } else {
            content.clone()
        };
        let method = if is_deflated { 8u16 } else { 0 };
        let (start, checksum) = (bytes.len() as u32, crc32fast::hash(content));
        let mut common = Vec::new();
        common.extend(
            [20u16, 0, method, 0, 0]
                .iter()
                .flat_map(|field| field.to_le_bytes()),
        );
        common.extend(
            [checksum, packed.len() as u32, content.len() as u32]
                .iter()
                .flat_map(|field| field.to_le_bytes()),
        );
        common.extend((name.len() as u16).to_le_bytes());
        bytes.extend(b"PK\x03\x04");
        bytes.extend(&common);
        bytes.extend(4u16.to_le_bytes());
        bytes.extend(name.bytes());
        bytes.extend([9, 9, 0, 0]);
        bytes.extend(packed);
        directory.extend(b"PK\x01\x02\x14\x00");
        directory.extend(&common);
        directory.extend([0u8; 12]);
        directory.extend(start.to_le_bytes());
        directory.extend(name.bytes());
    }
    let start = bytes.len() as u32;
    bytes.extend(&directory);
    bytes.extend(b"PK\x05\x06\0\0\0\0");
    bytes.extend(
        [members.len() as u16; 2]
            .iter()
            .flat_map(|count| count.to_le_bytes()),
    );
    bytes.extend((directory.len() as u32).to_le_bytes());
    bytes.extend(start.to_le_bytes());
    bytes.extend([0, 0]);
    bytes
}

fn npz(images: Vec<u8>, labels: Vec<u8>, is_deflated: bool) -> (TempDir, String, Vec<u8>) {
    let folder = tempfile::tempdir().unwrap();
    let members = [
        ("x_train.npy", images.clone()),
        ("y_train.npy", labels.clone()),
        ("x_test.npy", images),
        ("y_test.npy", labels),
    ];
    let bytes = zip(&members, is_deflated);
    let path = folder.path().join("set.npz");
    std::fs::write(&path, &bytes).unwrap();
    (folder, text(&path), bytes)
}

/// `.npz` files load with stored or deflated members, channels first or last, `uint8` or `float32`
/// pixels, and various integer label types.
#[test]
fn npz_files_are_read() {
    let bytes: Vec<u8> = (0..12).collect();
    let floats: Vec<u8> = (0..12)
        .flat_map(|value| (value as f32 / 12.0).to_le_bytes())
        .collect();
    let wide: Vec<u8> = [2i64, 0]
        .iter()
        .flat_map(|label| label.to_le_bytes())
        .collect();
    let narrow = vec![2u8, 0];
    let middle: Vec<u8> = [2i16, 0]
        .iter()
        .flat_map(|label| label.to_le_bytes())
        .collect();
    for is_deflated in [false, true] {
        for labels in [
            npy("<i8", "2,", &wide),
            npy("|u1", "2, 1", &narrow),
            npy("<i2", "2,", &middle),
        ] {
            // Two images of 3 channels, 1 row, 2 columns.
            let (_folder, file, _) = npz(
                npy("|u1", "2, 3, 1, 2", &bytes),
                labels.clone(),
                is_deflated,
            );
            let images = read(&spec(DataSource::Npz(file), [3, 1, 2], 3), Split::Test).unwrap();
            assert_eq!(
                images,
                Images {
                    pixels: Pixels::Bytes(bytes.clone()),
                    labels: vec![2, 0]
                }
            );
            let (_folder, file, _) = npz(npy("|u1", "2, 1, 2, 3", &bytes), labels, is_deflated);
            let images = read(&spec(DataSource::Npz(file), [3, 1, 2], 3), Split::Train).unwrap();
            assert_eq!(
                images.pixels,
                Pixels::Bytes(vec![0, 3, 1, 4, 2, 5, 6, 9, 7, 10, 8, 11])
            );
        }
        let (_folder, file, _) = npz(
            npy("<f4", "2, 2, 3", &floats),
            npy("|u1", "2,", &narrow),
            is_deflated,
        );
        let images = read(&spec(DataSource::Npz(file), [1, 2, 3], 3), Split::Train).unwrap();
        assert_eq!(
            images.pixels,
            Pixels::Floats((0..12).map(|value| value as f32 / 12.0).collect())
        );
    }
}

/// A corrupt or mismatched `.npz` file gives a non-retryable error with the file name and offset.
#[test]
fn corrupt_npz_files_are_rejected() {
    let good = || (npy("|u1", "2, 2, 3", &[7; 12]), npy("|u1", "2,", &[1, 0]));
    let check = |images: Vec<u8>, labels: Vec<u8>, expected: &str| {
        let (_folder, file, _) = npz(images, labels, false);
        let error = read(&spec(DataSource::Npz(file), [1, 2, 3], 3), Split::Train).unwrap_err();
        let message = error.to_string();
        assert!(
            message.contains(expected)
                && message.contains("set.npz: at byte")
                && !error.can_retry(),
            "{message}"
        );
    };
    check(
        npy("|u1", "2, 3, 2", &[7; 12]),
        good().1,
        "shape [2, 3, 2], expected images of 1 × 2 × 3",
    );
    check(
        npy("|u1", "2, 2, 3", &[7; 11]),
        good().1,
        "11 bytes of data, expected 12",
    );
    check(
        npy("<f8", "2, 2, 3", &[0; 96]),
        good().1,
        "type <f8, expected integers or float32",
    );
    check(
        npy("<i2", "2, 2, 3", &[0; 24]),
        good().1,
        "expected uint8 or float32",
    );
    check(
        npy("<f4", "2, 2, 3", &[0x7f; 48]),
        good().1,
        "expected 0 to 1",
    );
    check(
        npy("|u1", "0, 2, 3", &[]),
        good().1,
        "0 images take 0 bytes",
    );
    check(
        good().0,
        npy("|u1", "3,", &[0; 3]),
        "shape [3], expected [2]",
    );
    check(
        good().0,
        npy("|i1", "2,", &[0, 0xff]),
        "y_train.npy: at byte 69 of the member: image 1 has label -1, expected 0 to 2",
    );
    check(
        good().0,
        npy("<i4", "2,", &[1, 0, 0, 0, 3, 0, 0, 0]),
        "y_train.npy: at byte 72 of the member: image 1 has label 3, expected 0 to 2",
    );
    check(
        good().0,
        npy("<u8", "2,", &[0xff; 16]),
        "image 0 has label 9223372036854775807, expected 0 to 2",
    );
    check(good().0, npy("<f4", "2,", &[0; 8]), "expected integers");
    check(b"junk".to_vec(), good().1, "not a NumPy array");

    let (folder, file, bytes) = npz(good().0, good().1, false);
    let spec = spec(DataSource::Npz(file.clone()), [1, 2, 3], 3);
    let message = |bytes: &[u8]| {
        std::fs::write(&file, bytes).unwrap();
        let error = read(&spec, Split::Train).unwrap_err();
        assert!(!error.can_retry());
        error.to_string()
    };
    assert!(message(&bytes[..bytes.len() - 5]).contains("may be truncated"));
    assert!(message(&[]).contains("may be truncated"));
    // The checksum detects a changed pixel.
    let mut wrong = bytes.clone();
    let at = bytes
        .windows(12)
        .position(|window| window == [7; 12])
        .unwrap();
    wrong[at] = 8;
    assert!(
        message(&wrong).contains("Invalid checksum"),
        "{}",
        message(&wrong)
    );
    // No truncation or corrupted byte causes a panic.
    for at in 0..bytes.len() {
        std::fs::write(&file, &bytes[..at]).unwrap();
        assert!(read(&spec, Split::Train).is_err());
        let mut wrong = bytes.clone();
        wrong[at] ^= 0xff;
        std::fs::write(&file, wrong).unwrap();
        let _ = read(&spec, Split::Train);
    }
    drop(folder);
}

/// Writes a solid-color image.
pub(crate) fn write_solid_image(path: &Path, width: u32, height: u32, color: [u8; 3]) {
    std::fs::create_dir_all(path.parent().unwrap()).unwrap();
    image::RgbImage::from_pixel(width, height, image::Rgb(color))
        .save(path)
        .unwrap();
}

/// Classes are labeled in name order, and PNG and JPEG images are resized and converted to the
/// network's channel count. Without `train` and `test` directories, every fifth image is held out.
#[test]
fn class_directories_are_read() {
    let folder = tempfile::tempdir().unwrap();
    for index in 0..6 {
        write_solid_image(
            &folder.path().join(format!("bees/{index}.png")),
            4,
            4,
            [0, 0, index],
        );
        write_solid_image(
            &folder.path().join(format!("ants/{index}.jpg")),
            9,
            5,
            [200, 200, 200],
        );
    }
    std::fs::write(folder.path().join("bees/.hidden"), "not an image").unwrap();
    let rgb = spec(DataSource::Folder(text(folder.path())), [3, 4, 4], 2);
    let train = read(&rgb, Split::Train).unwrap();
    assert_eq!(train.labels, [[0; 5], [1; 5]].concat());
    let Pixels::Bytes(bytes) = &train.pixels else {
        panic!("expected u8 pixels")
    };
    assert!(bytes[..5 * 48].iter().all(|value| value.abs_diff(200) < 4));
    // The last training image of `bees` is index 5, because index 4 is held out.
    assert_eq!(bytes[9 * 48..], [[0; 16], [0; 16], [5; 16]].concat());
    let test = read(&rgb, Split::Test).unwrap();
    assert_eq!(test.labels, [0, 1]);
    assert_eq!(
        read(
            &DataSpec {
                shape: [1, 2, 3],
                ..rgb.clone()
            },
            Split::Test
        )
        .unwrap()
        .count(),
        2
    );

    for class in ["a", "b"] {
        let place = |side: &str| folder.path().join(format!("sides/{side}/{class}/1.png"));
        write_solid_image(&place("train"), 2, 2, [1, 1, 1]);
        write_solid_image(&place("val"), 2, 2, [9, 9, 9]);
    }
    let sides = spec(
        DataSource::Folder(text(&folder.path().join("sides"))),
        [1, 2, 2],
        2,
    );
    assert_eq!(
        read(&sides, Split::Train).unwrap().pixels,
        Pixels::Bytes(vec![1; 8])
    );
    assert_eq!(
        read(&sides, Split::Test).unwrap().pixels,
        Pixels::Bytes(vec![9; 8])
    );
}

/// Dataset inspection infers classes, channels and class names, ignores OS metadata files, and
/// detects corrupt training and test images.
#[test]
fn inspection_infers_dataset_metadata() {
    let folder = tempfile::tempdir().unwrap();
    for (class, count) in [("duck", 10), ("goose", 5), ("hen", 5)] {
        for index in 0..count {
            let path = folder.path().join(format!("{class}/{index}.png"));
            write_solid_image(&path, 6, 6, [index * 9, 80, 20]);
        }
        std::fs::write(folder.path().join(class).join("Thumbs.db"), "junk").unwrap();
    }
    std::fs::write(folder.path().join("desktop.ini"), "junk").unwrap();
    let data = spec(DataSource::Folder(text(folder.path())), [1, 4, 4], 10);
    let left_out = InferredSettings {
        num_classes: true,
        channels: true,
        ..InferredSettings::default()
    };
    let check = || inspect_dataset(&data, &left_out);
    let (found, names) = check().unwrap();
    assert_eq!((found.classes, found.channels, found.images), (3, 3, 16));
    assert_eq!(names, br#"["duck","goose","hen"]"#);
    assert_eq!(found.class_names, Digest::of(&names));

    // Index 4 is held out, so this corrupts a test image.
    let broken = folder.path().join("hen/4.png");
    std::fs::write(&broken, "not an image").unwrap();
    let error = check().unwrap_err();
    assert!(
        error.to_string().contains("hen/4.png") && !error.can_retry(),
        "{error}"
    );
    image::GrayImage::new(6, 6).save(&broken).unwrap();
    assert_eq!(check().unwrap().0.channels, 3);
    for class in ["duck", "goose", "hen"] {
        for index in 0..10 {
            let path = folder.path().join(format!("{class}/{index}.png"));
            if path.exists() {
                image::GrayImage::new(6, 6).save(&path).unwrap();
            }
        }
    }
    assert_eq!(check().unwrap().0.channels, 1);
}

/// Class or channel count mismatches are rejected, and errors for corrupt images name the file.
#[test]
fn invalid_class_directories_are_rejected() {
    let folder = tempfile::tempdir().unwrap();
    write_solid_image(&folder.path().join("a/1.png"), 20, 20, [1, 2, 3]);
    write_solid_image(&folder.path().join("b/1.png"), 20, 20, [1, 2, 3]);
    let two = spec(DataSource::Folder(text(folder.path())), [3, 4, 4], 2);
    let message = |spec: &DataSpec| read(spec, Split::Train).unwrap_err().to_string();
    assert!(
        message(&DataSpec {
            num_classes: 3,
            ..two.clone()
        })
        .contains("2 class directories, expected 3")
    );
    assert!(
        message(&DataSpec {
            shape: [2, 4, 4],
            ..two.clone()
        })
        .contains("1 channel (gray) or 3 (RGB)")
    );
    let path = folder.path().join("b/1.png");
    let whole = std::fs::read(&path).unwrap();
    std::fs::write(&path, &whole[..whole.len() / 2]).unwrap();
    assert!(message(&two).contains("b/1.png"), "{}", message(&two));
    std::fs::write(&path, "text").unwrap();
    assert!(message(&two).contains("b/1.png"));
    // An image whose header declares a huge size is rejected before allocation.
    let mut huge = whole.clone();
    huge[16..24].copy_from_slice(&[0x7f, 0xff, 0xff, 0xff, 0x7f, 0xff, 0xff, 0xff]);
    std::fs::write(&path, huge).unwrap();
    assert!(message(&two).contains("b/1.png"));
}

/// Unsupported directory layouts are rejected with an explanation: no class directories, only a
/// training split, too few images, and an extra level of nesting.
#[test]
fn other_layouts_are_explained() {
    for (pictures, expected) in [
        (
            ["1.png", "2.png"],
            "expected a directory of PNG or JPEG images for each class",
        ),
        (
            ["train/a/1.png", "train/b/1.png"],
            "at least 2 classes, got 1",
        ),
        (["a/1.png", "b/1.png"], "no class has enough images"),
        (
            ["set/a/1.png", "other/a/1.png"],
            "unexpected subdirectory in a class directory",
        ),
    ] {
        let folder = tempfile::tempdir().unwrap();
        for name in pictures {
            write_solid_image(&folder.path().join(name), 4, 4, [1, 2, 3]);
        }
        let data = spec(DataSource::Folder(text(folder.path())), [1, 4, 4], 10);
        let left_out = InferredSettings {
            num_classes: true,
            ..InferredSettings::default()
        };
        let error = inspect_dataset(&data, &left_out).unwrap_err();
        assert!(
            error.to_string().contains(expected) && !error.can_retry(),
            "{pictures:?}: {error}"
        );
    }
}

/// An image whose header claims an implausible size is rejected before allocation; a highly
/// compressible valid one is read.
#[test]
fn implausible_image_sizes_are_rejected() {
    let folder = tempfile::tempdir().unwrap();
    let path = folder.path().join("a/1.jpg");
    write_solid_image(&path, 3_000, 3_000, [200, 200, 200]);
    write_solid_image(&folder.path().join("b/1.png"), 4, 4, [200, 200, 200]);
    let one = spec(DataSource::Folder(text(folder.path())), [1, 4, 4], 2);
    let images = read(&one, Split::Train).unwrap();
    assert_eq!(images.pixels, Pixels::Bytes(vec![200; 32]));
    write_solid_image(&path, 8, 8, [200, 200, 200]);
    let mut huge = std::fs::read(&path).unwrap();
    let frame = huge.windows(2).position(|two| two == [0xff, 0xc0]).unwrap();
    let side = 16_000u16.to_be_bytes();
    huge[frame + 5..frame + 9].copy_from_slice(&[side, side].concat());
    std::fs::write(&path, huge).unwrap();
    let message = read(&one, Split::Train).unwrap_err().to_string();
    assert!(
        message.contains("1.jpg") && message.contains("limit"),
        "{message}"
    );
}

/// The training, fitness and validation subsets are disjoint and have the configured sizes.
/// Oversized subsets and missing datasets are rejected.
#[test]
fn parts_are_disjoint() {
    let folder = tempfile::tempdir().unwrap();
    let source = write_shapes(
        folder.path(),
        Shapes {
            train: 50,
            test: 9,
            side: 6,
        },
    );
    let spec = DataSpec {
        fitness_images: 10,
        validation_images: 15,
        train_images: Some(20),
        ..spec(source, [1, 6, 6], 3)
    };
    let parts = [
        DataSubset::Train,
        DataSubset::Fitness,
        DataSubset::Validation,
    ]
    .map(|part| part_indices(&spec, part, 50).unwrap());
    assert_eq!(parts.each_ref().map(Vec::len), [20, 10, 15]);
    assert_eq!(parts.iter().flatten().collect::<BTreeSet<_>>().len(), 45);
    assert_eq!(prepare(&spec, DataSubset::Test).unwrap().labels.len(), 9);
    let fitness = prepare(&spec, DataSubset::Fitness).unwrap();
    assert_eq!((fitness.images.len(), fitness.labels.len()), (360, 10));
    let error = prepare(
        &DataSpec {
            train_images: Some(26),
            ..spec.clone()
        },
        DataSubset::Train,
    )
    .unwrap_err();
    assert!(
        error
            .to_string()
            .contains("train_images (26): expected at most 50"),
        "{error}"
    );
    let missing = DataSpec {
        source: DataSource::Named("no-such-set".to_owned()),
        ..spec
    };
    let error = prepare(&missing, DataSubset::Train).unwrap_err();
    assert!(
        error.to_string().contains("run `make setup`") && error.can_retry(),
        "{error}"
    );
}
