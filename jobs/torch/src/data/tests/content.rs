//! Tests of cache invalidation and digest checks when dataset files change.

use super::*;
use std::time::SystemTime;

/// A split is served from the cache until one of its files is overwritten or replaced, even if the
/// size is unchanged. The test sets the mtime explicitly so that clock resolution does not matter.
#[test]
fn changed_files_are_read_again() {
    let (folder, spec) = idx_dataset(false);
    let path = folder.path().join("train-labels-idx1-ubyte");
    let first = load(&spec, Split::Train).unwrap();
    let again = load(&spec, Split::Train).unwrap();
    assert!(std::sync::Arc::ptr_eq(&first.images, &again.images));

    std::fs::write(&path, idx(&[4], &[0, 1, 2, 2])).unwrap();
    let file = std::fs::File::options().write(true).open(&path).unwrap();
    file.set_modified(SystemTime::UNIX_EPOCH).unwrap();
    let second = load(&spec, Split::Train).unwrap();
    assert_eq!(second.images.labels, [0, 1, 2, 2]);
    assert_ne!(second.digest, first.digest);

    let new = folder.path().join("new");
    std::fs::write(&new, idx(&[4], &[0, 1, 2, 1])).unwrap();
    std::fs::rename(&new, &path).unwrap();
    let third = load(&spec, Split::Train).unwrap();
    assert_eq!((&third.images, third.digest), (&first.images, first.digest));

    std::fs::remove_file(&path).unwrap();
    assert!(load(&spec, Split::Train).unwrap_err().can_retry());
}

/// A training split whose digest is not the expected one gives a retryable error with the path and
/// both digests. The test split is not checked.
#[test]
fn digest_mismatch_is_rejected() {
    let (folder, spec) = idx_dataset(false);
    let digest = load(&spec, Split::Train).unwrap().digest;
    let named = |digest| DataSpec {
        digest: Some(digest),
        ..spec.clone()
    };
    load(&named(digest), Split::Train).unwrap();
    let other = Digest::of(b"other");
    let error = load(&named(other), Split::Train).unwrap_err();
    assert!(error.can_retry());
    let message = error.to_string();
    for part in [text(folder.path()), digest.to_string(), other.to_string()] {
        assert!(message.contains(&part), "{message} should contain {part}");
    }
    load(&named(other), Split::Test).unwrap();
}

/// A dataset's digest is independent of the file format (IDX, gzipped IDX, `.npz` with channels
/// first or last), but changes with the pixels, labels, shape or dtype.
#[test]
fn digest_is_independent_of_file_format() {
    let digest = |spec: &DataSpec| load(spec, Split::Train).unwrap().digest;
    let (_plain, plain) = idx_dataset(false);
    let (_packed, packed) = idx_dataset(true);
    let pixels: Vec<u8> = (0..24).collect();
    let labels = || {
        npy(
            "<i4",
            "4,",
            &[0, 1, 2, 1].map(|label: i32| label.to_le_bytes()).concat(),
        )
    };
    let mut digests = vec![digest(&plain), digest(&packed)];
    let (_first, file, _) = npz(npy("|u1", "4, 2, 3", &pixels), labels(), true);
    digests.push(digest(&spec(DataSource::Npz(file), [1, 2, 3], 3)));
    let (_last, file, _) = npz(npy("|u1", "4, 2, 3, 1", &pixels), labels(), false);
    digests.push(digest(&spec(DataSource::Npz(file), [1, 2, 3], 3)));
    assert!(digests.iter().all(|digest| *digest == digests[0]));

    let images = |pixels, labels| Images { pixels, labels };
    let bytes = |change: usize| {
        let mut pixels = pixels.clone();
        pixels[change % 24] ^= u8::from(change < 24);
        Pixels::Bytes(pixels)
    };
    let floats = Pixels::Floats(
        pixels
            .iter()
            .map(|value| f32::from(*value) / 255.0)
            .collect(),
    );
    let base = images(bytes(24), vec![0, 1, 2, 1]);
    assert_eq!(base.digest([1, 2, 3]), digests[0]);
    let all = BTreeSet::from([
        base.digest([1, 2, 3]),
        base.digest([1, 3, 2]),
        images(bytes(0), base.labels.clone()).digest([1, 2, 3]),
        images(bytes(23), base.labels.clone()).digest([1, 2, 3]),
        images(bytes(24), vec![0, 1, 1, 2]).digest([1, 2, 3]),
        images(floats, base.labels.clone()).digest([1, 2, 3]),
    ]);
    assert_eq!(all.len(), 6);
}

/// The training and test directories must contain the same class names, not just the same number of
/// classes. Otherwise their labels would disagree.
#[test]
fn splits_with_different_classes_are_rejected() {
    let folder = tempfile::tempdir().unwrap();
    for name in ["train/ant", "train/bee", "test/ant", "test/cat"] {
        write_solid_image(&folder.path().join(name).join("1.png"), 2, 2, [1, 1, 1]);
    }
    let spec = spec(DataSource::Folder(text(folder.path())), [1, 2, 2], 2);
    for side in [Split::Train, Split::Test] {
        let error = read(&spec, side).unwrap_err();
        let expected = "got [\"bee\"] only in train/ and [\"cat\"] only in test/";
        assert!(
            error.to_string().ends_with(expected) && !error.can_retry(),
            "{error}"
        );
    }
    std::fs::rename(
        folder.path().join("test/cat"),
        folder.path().join("test/bee"),
    )
    .unwrap();
    assert_eq!(read(&spec, Split::Test).unwrap().labels, [0, 1]);
    for number in 0..9 {
        std::fs::create_dir(folder.path().join(format!("test/x{number}"))).unwrap();
    }
    let message = read(&spec, Split::Train).unwrap_err().to_string();
    let expected = "got [] only in train/ and [\"x0\", \"x1\", \"x2\", \"x3\", \"x4\"] and 4 more only in test/";
    assert!(message.ends_with(expected), "{message}");
}
