//! Datasets with one directory of PNG or JPEG images per class.
//!
//! Splits are in `train` and `test` (or `val`); otherwise every fifth image is held out. Classes
//! are numbered by directory name and must match across splits. Images are converted to grayscale
//! or RGB and resized to the network's input.

use super::decoding::{append_pixels, decode};
use super::{Images, Pixels, Split, check_size};
use evoring_jobs::data::{DataSource, DataSpec};
use evoring_runtime::KernelError;
use image::{ImageDecoder, ImageReader};
use std::collections::BTreeSet;
use std::ffi::OsString;
use std::path::{Path, PathBuf};

/// Holdout interval: without `train` and `test` directories, every fifth image of a class is a test
/// image.
const TEST_EVERY: usize = 5;
/// Accepted names of a dataset's test directory, in order of preference.
const TEST_DIRS: [&str; 4] = ["test", "val", "valid", "validation"];
/// Images per class sampled to decide whether a dataset is RGB or grayscale.
const COLOR_SAMPLES_PER_CLASS: usize = 20;
/// OS metadata files to ignore.
const IGNORED_FILES: [&str; 4] = ["thumbs.db", "ehthumbs.db", "desktop.ini", "__macosx"];
/// Maximum recursion depth when searching a directory for files.
const MAX_DEPTH: usize = 4;
/// Maximum class names listed in an error.
const MAX_LISTED_CLASSES: usize = 5;

/// Lists a split's image paths and labels without opening them.
pub fn list_images(
    folder: &Path,
    spec: &DataSpec,
    side: Split,
) -> Result<Vec<(PathBuf, u16)>, KernelError> {
    if ![1, 3].contains(&spec.shape[0]) {
        let message = format!(
            "images have 1 channel (gray) or 3 (RGB), but the network expects {}",
            spec.shape[0]
        );
        return Err(KernelError::InvalidArgument(message));
    }
    let roots = [Split::Train, Split::Test].map(|side| root(folder, side));
    let is_cut = roots[0] != roots[1];
    if is_cut {
        check_equal_classes(folder, &classes(&roots[0])?, &classes(&roots[1])?)?;
    }
    let root = root(folder, side);
    let classes = classes(&root)?;
    if classes.len() != spec.num_classes as usize {
        let message = format!(
            "{}: found {} class directories, expected {} (from data.num_classes or the size of the last layer)",
            root.display(),
            classes.len(),
            spec.num_classes
        );
        return Err(KernelError::InvalidArgument(message));
    }
    let mut pictures = Vec::new();
    for (label, class) in classes.iter().enumerate() {
        for (index, picture) in entries(class)?.into_iter().enumerate() {
            if picture.is_dir() {
                return Err(KernelError::InvalidArgument(format!(
                    "{}: unexpected subdirectory in a class directory: expected {}/CLASS/*.png or .jpg, optionally under train/ and test/",
                    picture.display(),
                    folder.display()
                )));
            }
            let is_for_test = index % TEST_EVERY == TEST_EVERY - 1;
            if is_cut || is_for_test == (side == Split::Test) {
                pictures.push((picture, label as u16));
            }
        }
    }
    if pictures.is_empty() {
        let message = match is_cut {
            true => "no images in the class directories".to_owned(),
            false => format!(
                "no test images: every {TEST_EVERY}th image of a class is held out, but no class has enough images"
            ),
        };
        return Err(KernelError::InvalidArgument(format!(
            "{}: {message}",
            root.display()
        )));
    }
    check_size(&root, 0, spec, pictures.len() as u64, 1)?;
    Ok(pictures)
}

/// Returns the parent of a split's class directories.
fn root(folder: &Path, side: Split) -> PathBuf {
    let train = folder.join("train");
    let mut tests = TEST_DIRS.iter().map(|name| folder.join(name));
    match (side, tests.find(|test| test.is_dir())) {
        (Split::Train, Some(_)) if train.is_dir() => train,
        (Split::Test, Some(test)) if train.is_dir() => test,
        _ => folder.to_owned(),
    }
}

/// Returns the class names indexed by label.
pub fn class_names(folder: &Path) -> Result<Vec<String>, KernelError> {
    let classes = classes(&root(folder, Split::Train))?;
    let name = |path: &PathBuf| {
        let name = path.file_name().unwrap_or_default();
        name.to_string_lossy().into_owned()
    };
    Ok(classes.iter().map(name).collect())
}

/// Returns whether any sampled training image is in color. Unreadable images are ignored here.
pub fn has_color(spec: &DataSpec) -> Result<bool, KernelError> {
    let DataSource::Folder(folder) = &spec.source else {
        return Ok(false);
    };
    let is_coloured = |path: &PathBuf| {
        let reader = ImageReader::open(path).ok()?.with_guessed_format().ok()?;
        Some(reader.into_decoder().ok()?.color_type().has_color())
    };
    let root = root(folder.as_ref(), Split::Train);
    for class in classes(&root)? {
        let pictures = entries(&class)?.into_iter().take(COLOR_SAMPLES_PER_CLASS);
        if pictures
            .into_iter()
            .any(|path| is_coloured(&path) == Some(true))
        {
            return Ok(true);
        }
    }
    Ok(false)
}

/// Decodes the training or test images of a dataset with one directory per class.
pub fn load(folder: &Path, spec: &DataSpec, side: Split) -> Result<Images, KernelError> {
    let mut images = Images {
        pixels: Pixels::Bytes(Vec::new()),
        labels: Vec::new(),
    };
    let mut pixels = Vec::new();
    for (path, label) in list_images(folder, spec, side)? {
        append_pixels(&decode(&path)?, spec.shape, &mut pixels);
        images.labels.push(label);
    }
    images.pixels = Pixels::Bytes(pixels);
    Ok(images)
}

/// Returns the class directories sorted by name.
fn classes(root: &Path) -> Result<Vec<PathBuf>, KernelError> {
    let mut classes = entries(root)?;
    classes.retain(|path| path.is_dir());
    if classes.len() < 2 {
        return Err(KernelError::InvalidArgument(format!(
            "{}: expected a directory of PNG or JPEG images for each class and at least 2 classes, got {}",
            root.display(),
            classes.len()
        )));
    }
    Ok(classes)
}

/// Checks that the training and test splits have the same class names, which determine labels.
fn check_equal_classes(
    folder: &Path,
    train: &[PathBuf],
    test: &[PathBuf],
) -> Result<(), KernelError> {
    let names = |classes: &[PathBuf]| -> BTreeSet<OsString> {
        let names = classes.iter().filter_map(|path| path.file_name());
        names.map(OsString::from).collect()
    };
    let (train, test) = (names(train), names(test));
    let only = |one: &BTreeSet<OsString>, other: &BTreeSet<OsString>| {
        let missing: Vec<&OsString> = one.difference(other).collect();
        let more = missing.len().saturating_sub(MAX_LISTED_CLASSES);
        let named = &missing[..missing.len() - more];
        match more {
            0 => format!("{named:?}"),
            _ => format!("{named:?} and {more} more"),
        }
    };
    if train == test {
        return Ok(());
    }
    Err(KernelError::InvalidArgument(format!(
        "{}: expected the same class directories in train/ and test/, got {} only in train/ and {} only in test/",
        folder.display(),
        only(&train, &test),
        only(&test, &train)
    )))
}

/// Recursively lists the PNG and JPEG files in a directory, sorted by path.
///
/// # Errors
/// Returns an error if a directory cannot be read or no images are found.
pub fn find_images(folder: &Path) -> Result<Vec<PathBuf>, KernelError> {
    find_files(folder, &["png", "jpg", "jpeg"])
}

/// Recursively lists the files that have one of the lowercase extensions `endings`, sorted by path.
///
/// # Errors
/// Returns an error if a directory cannot be read or no files match.
pub fn find_files(folder: &Path, endings: &[&str]) -> Result<Vec<PathBuf>, KernelError> {
    let mut found = Vec::new();
    collect(folder, endings, MAX_DEPTH, &mut found)?;
    if found.is_empty() {
        let message = format!("{}: no .{} files", folder.display(), endings.join(" or ."));
        return Err(KernelError::InvalidArgument(message));
    }
    Ok(found)
}

fn collect(
    folder: &Path,
    endings: &[&str],
    depth: usize,
    found: &mut Vec<PathBuf>,
) -> Result<(), KernelError> {
    for path in entries(folder)? {
        let ending = path.extension().unwrap_or_default().to_ascii_lowercase();
        if path.is_dir() {
            if depth > 0 {
                collect(&path, endings, depth - 1, found)?;
            }
        } else if endings.iter().any(|known| ending == *known) {
            found.push(path);
        }
    }
    Ok(())
}

/// Returns a directory's sorted entries, without hidden and OS metadata files.
pub fn entries(folder: &Path) -> Result<Vec<PathBuf>, KernelError> {
    let read = || -> std::io::Result<Vec<PathBuf>> {
        std::fs::read_dir(folder)?
            .map(|entry| entry.map(|entry| entry.path()))
            .collect()
    };
    let mut entries = read().map_err(KernelError::io(folder))?;
    entries.retain(|path| {
        let name = path.file_name().unwrap_or_default();
        let is_left = |left: &&str| name.eq_ignore_ascii_case(left);
        !name.as_encoded_bytes().starts_with(b".") && !IGNORED_FILES.iter().any(is_left)
    });
    entries.sort();
    Ok(entries)
}
