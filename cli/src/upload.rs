//! Packing of user files for upload with a job. Files are size-checked and content-addressed before
//! submission, so later edits do not affect the job.

use crate::exit::{Exit, Failure};
use evoring_protocol::Digest;
use evoring_protocol::limits::{BLOB_BYTES, MAP_ITEMS};
use ignore::WalkBuilder;
use std::fs::{File, Metadata};
use std::io::{BufReader, Read, Write};
use std::path::{Path, PathBuf};
use tempfile::NamedTempFile;

/// Maximum size of an uploaded working directory, which every worker unpacks once per slot.
const MAX_WORKDIR_BYTES: u64 = 512_000_000;
/// Overhead per file in a tar archive, in bytes.
const TAR_HEADER_BYTES: u64 = 512;
/// Number of largest files named in the error for a directory that is too large to upload.
const LARGEST_FILES_LISTED: usize = 3;
/// Directories that are never uploaded, in addition to those in `.gitignore`.
const EXCLUDED_DIRS: [&str; 2] = ["__pycache__", "evoring-out"];

/// A file to upload to the blob store.
#[derive(Debug)]
pub struct Upload {
    /// Digest of the contents, which names the blob.
    pub digest: Digest,
    /// Size of the file to upload, in bytes.
    pub bytes: u64,
    file: Source,
}

#[derive(Debug)]
enum Source {
    Made(NamedTempFile),
    Own(PathBuf),
}

impl Source {
    fn open(&self) -> std::io::Result<File> {
        match self {
            Self::Made(file) => File::open(file.path()),
            Self::Own(path) => File::open(path),
        }
    }
}

impl Upload {
    fn of(file: Source) -> std::io::Result<Self> {
        let (digest, bytes) = Digest::of_reader(file.open()?)?;
        Ok(Self {
            digest,
            bytes,
            file,
        })
    }

    /// Opens the file to upload for reading.
    ///
    /// # Errors
    /// Returns an error if the file cannot be opened.
    pub fn open(&self) -> std::io::Result<File> {
        self.file.open()
    }

    /// Creates an upload from an existing file.
    ///
    /// # Errors
    /// Returns an error if the file cannot be read.
    pub fn from_file(path: &Path) -> Result<Self, Failure> {
        let upload = Self::of(Source::Own(path.to_owned()));
        upload.map_err(|error| Failure::local(path.display(), error))
    }

    /// Creates an upload from bytes in memory.
    ///
    /// # Errors
    /// Returns an error if the temporary file cannot be written.
    pub fn from_bytes(bytes: &[u8]) -> Result<Self, Failure> {
        let error = |error| Failure::local("temporary file", error);
        let mut file = NamedTempFile::new().map_err(error)?;
        file.write_all(bytes).map_err(error)?;
        Self::of(Source::Made(file)).map_err(error)
    }
}

/// Packs a directory and the extra files `more` into a deterministic tar archive, honoring
/// `.gitignore`.
///
/// # Errors
/// Returns an error if the directory cannot be read or is too large; the message then lists the
/// largest files.
pub fn pack_workdir(folder: &Path, more: &[(String, String)]) -> Result<Upload, Failure> {
    let files = files_of(folder)?;
    let total: u64 = files.iter().map(|(_, bytes)| bytes).sum();
    if total > MAX_WORKDIR_BYTES {
        return Err(too_large(folder, files, total));
    }
    let error = |error| Failure::local(folder.display(), error);
    let file = NamedTempFile::new().map_err(error)?;
    let mut archive = tar::Builder::new(std::io::BufWriter::new(&file));
    archive.mode(tar::HeaderMode::Deterministic);
    archive.follow_symlinks(false);
    for (name, _) in &files {
        let path = folder.join(name);
        let added = add(&mut archive, &path, name);
        added.map_err(|error| Failure::local(path.display(), error))?;
    }
    for (name, text) in more {
        let mut header = tar::Header::new_gnu();
        header.set_size(text.len() as u64);
        header.set_mode(0o644);
        archive
            .append_data(&mut header, name, text.as_bytes())
            .map_err(error)?;
    }
    let mut written = archive.into_inner().map_err(error)?;
    written.flush().map_err(error)?;
    drop(written);
    Upload::of(Source::Made(file)).map_err(error)
}

/// Packs a file or directory into a tar archive under its own name, following symlinks.
///
/// # Errors
/// Returns an error if it cannot be read or is too large.
pub fn tree(path: &Path) -> Result<(Upload, String), Failure> {
    let error = |error| Failure::local(path.display(), error);
    let name = path.file_name().and_then(|name| name.to_str());
    let name = name.ok_or_else(|| {
        let message = format!("{}: expected a path that ends with a name", path.display());
        Failure::usage(message)
    })?;
    // Check the whole tree before copying anything.
    let files = tree_files(path, Path::new(name))?;
    let file = NamedTempFile::new().map_err(error)?;
    let mut archive = tar::Builder::new(std::io::BufWriter::new(&file));
    for (path, name, metadata) in files {
        let added = add_file(&mut archive, &path, &name, &metadata);
        added.map_err(|error| Failure::local(path.display(), error))?;
    }
    let mut written = archive.into_inner().map_err(error)?;
    written.flush().map_err(error)?;
    drop(written);
    let upload = Upload::of(Source::Made(file)).map_err(error)?;
    Ok((upload, name.to_owned()))
}

/// Lists the files under `root` with their archive names, in order. Fails if they exceed the blob
/// size limit.
fn tree_files(root: &Path, name: &Path) -> Result<Vec<(PathBuf, PathBuf, Metadata)>, Failure> {
    let (mut files, mut total) = (Vec::new(), 0);
    let mut entries = vec![(root.to_owned(), name.to_owned())];
    while let Some((path, name)) = entries.pop() {
        let error = |error| Failure::local(path.display(), error);
        let metadata = std::fs::metadata(&path).map_err(error)?;
        if metadata.is_dir() {
            if path.is_symlink() {
                let (target, beside) = (path.canonicalize(), path.parent().map(Path::canonicalize));
                let target = target.map_err(error)?;
                if beside
                    .transpose()
                    .map_err(error)?
                    .is_some_and(|it| it.starts_with(&target))
                {
                    let message = format!(
                        "{}: symlink loop: the link points to a directory that contains it",
                        path.display()
                    );
                    return Err(Failure::usage(message));
                }
            }
            let found = std::fs::read_dir(&path).map_err(error)?;
            let found: Result<Vec<_>, _> =
                found.map(|entry| entry.map(|it| it.file_name())).collect();
            let mut found = found.map_err(error)?;
            found.sort_by(|a, b| b.cmp(a));
            let below = |entry: &std::ffi::OsString| (path.join(entry), name.join(entry));
            entries.extend(found.iter().map(below));
        } else if metadata.is_file() {
            total += metadata.len() + TAR_HEADER_BYTES;
            files.push((path, name, metadata));
        }
        if total > BLOB_BYTES {
            return Err(Failure::usage(format!(
                "{}: the upload would exceed {} MB; only operators can use larger data, from storage shared by all workers, under a path that does not exist on this machine",
                root.display(),
                BLOB_BYTES / 1_000_000
            )));
        }
    }
    Ok(files)
}

/// Adds a file or symlink to the archive.
fn add(archive: &mut tar::Builder<impl Write>, path: &Path, name: &Path) -> std::io::Result<()> {
    let metadata = std::fs::symlink_metadata(path)?;
    match metadata.is_symlink() {
        true => archive.append_path_with_name(path, name),
        false => add_file(archive, path, name, &metadata),
    }
}

/// Adds a file to a tar archive at the size in `metadata`, truncating or zero-padding if it
/// changed.
fn add_file(
    archive: &mut tar::Builder<impl Write>,
    path: &Path,
    name: &Path,
    metadata: &Metadata,
) -> std::io::Result<()> {
    let mut header = tar::Header::new_gnu();
    header.set_metadata_in_mode(metadata, tar::HeaderMode::Deterministic);
    let contents = File::open(path)?.chain(std::io::repeat(0));
    archive.append_data(&mut header, name, contents.take(metadata.len()))
}

/// Lists the files under a directory with their sizes, sorted. Skips hidden files, which may hold
/// keys and passwords.
fn files_of(folder: &Path) -> Result<Vec<(PathBuf, u64)>, Failure> {
    if !folder.is_dir() {
        let message = format!("{}: expected a directory", folder.display());
        return Err(Failure::usage(message));
    }
    let walk = WalkBuilder::new(folder)
        .parents(false)
        .ignore(false)
        .git_global(false)
        .git_exclude(false)
        .require_git(false)
        .filter_entry(|entry| !EXCLUDED_DIRS.iter().any(|name| entry.file_name() == *name))
        .build();
    let mut files = Vec::new();
    for entry in walk {
        let error = |error: ignore::Error| Failure::new(Exit::Local, error.to_string());
        let entry = entry.map_err(error)?;
        let kind = entry.file_type();
        // Skip sockets and other special files.
        if !kind.is_some_and(|kind| kind.is_file() || kind.is_symlink()) {
            continue;
        }
        let bytes = entry.metadata().map_err(error)?.len();
        if let Ok(name) = entry.path().strip_prefix(folder) {
            files.push((name.to_owned(), bytes));
        }
    }
    files.sort();
    Ok(files)
}

fn too_large(folder: &Path, mut files: Vec<(PathBuf, u64)>, total: u64) -> Failure {
    files.sort_by_key(|(_, bytes)| std::cmp::Reverse(*bytes));
    let mb = |bytes: u64| bytes.div_ceil(1_000_000);
    let largest = files.iter().take(LARGEST_FILES_LISTED);
    let largest = largest.map(|(name, bytes)| format!("{} ({} MB)", name.display(), mb(*bytes)));
    Failure::usage(format!(
        "{}: {} MB to upload with the job, at most {} are allowed; the largest files: {}. Add them to .gitignore, and read large data from a path shared by all workers",
        folder.display(),
        mb(total),
        mb(MAX_WORKDIR_BYTES),
        largest.collect::<Vec<_>>().join(", ")
    ))
}

/// Validates a JSON Lines file of items, and returns its upload and the item count.
///
/// # Errors
/// Returns an error if the file cannot be read, has an invalid line, or has no items or too many.
pub fn lines(path: &Path) -> Result<(Upload, usize), Failure> {
    let unreadable = |error| Failure::usage(format!("{}: {error}", path.display()));
    let file = File::open(path).map_err(unreadable)?;
    let length = file.metadata().map_err(unreadable)?.len();
    if length > BLOB_BYTES {
        return Err(Failure::usage(format!(
            "{}: {length} bytes, at most {BLOB_BYTES} are allowed",
            path.display()
        )));
    }
    let mut text = Vec::new();
    BufReader::new(file)
        .read_to_end(&mut text)
        .map_err(unreadable)?;
    let lines: Vec<&[u8]> = text
        .strip_suffix(b"\n")
        .unwrap_or(&text)
        .split(|byte| *byte == b'\n')
        .collect();
    for (number, line) in (1..).zip(&lines) {
        if let Err(error) = serde_json::from_slice::<serde::de::IgnoredAny>(line) {
            let shown: String = String::from_utf8_lossy(line).chars().take(60).collect();
            return Err(Failure::usage(format!(
                "{}:{number}: expected JSON on each line, got {shown:?} ({error}); strings need quotes",
                path.display()
            )));
        }
    }
    let count = lines.len();
    if count > MAP_ITEMS {
        let message = format!(
            "{}: {count} lines, at most {MAP_ITEMS} are allowed",
            path.display()
        );
        return Err(Failure::usage(message));
    }
    Ok((Upload::from_file(path)?, count))
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::fs;

    /// Packing a working directory skips ignored files and caches, gives equal digests for equal
    /// contents, and rejects an oversized one by naming its largest files.
    #[test]
    fn workdirs_are_packed_deterministically() {
        let make = |more: &[&str]| {
            let made = tempfile::tempdir().unwrap();
            fs::create_dir(made.path().join("deep")).unwrap();
            for name in ["score.py", "deep/data.json", ".gitignore"]
                .iter()
                .chain(more)
            {
                let path = made.path().join(name);
                fs::create_dir_all(path.parent().unwrap()).unwrap();
                fs::write(path, "large.bin\n*.log\n").unwrap();
            }
            made
        };
        let plain = make(&[]);
        let more = make(&[
            "a.log",
            "deep/b.log",
            ".git/config",
            ".env",
            "deep/__pycache__/x",
        ]);
        let first = pack_workdir(plain.path(), &[]).unwrap();
        assert_eq!(first.digest, pack_workdir(more.path(), &[]).unwrap().digest);
        let added = [("x/y.py".to_owned(), "1".to_owned())];
        assert_ne!(
            first.digest,
            pack_workdir(plain.path(), &added).unwrap().digest
        );
        let hole = File::create(more.path().join("weights.pt")).unwrap();
        hole.set_len(5_000_000_000).unwrap();
        let failure = pack_workdir(more.path(), &[]).unwrap_err();
        assert!(
            failure.message.contains("weights.pt (5000 MB)"),
            "{failure}"
        );
        File::create(more.path().join("large.bin"))
            .unwrap()
            .set_len(5_000_000_000)
            .unwrap();
        fs::remove_file(more.path().join("weights.pt")).unwrap();
        pack_workdir(more.path(), &[]).unwrap();
    }

    /// Packing a tree follows symlinks, and rejects loops and oversized trees before copying
    /// anything.
    #[test]
    fn trees_are_bounded() {
        let made = tempfile::tempdir().unwrap();
        let root = made.path().join("images");
        fs::create_dir(&root).unwrap();
        fs::write(made.path().join("a.png"), "a").unwrap();
        std::os::unix::fs::symlink("../a.png", root.join("b.png")).unwrap();
        let (upload, name) = tree(&root).unwrap();
        assert_eq!(name, "images");
        let mut archive = tar::Archive::new(upload.open().unwrap());
        let mut entries = archive.entries().unwrap();
        let mut entry = entries.next().unwrap().unwrap();
        let mut text = String::new();
        entry.read_to_string(&mut text).unwrap();
        assert_eq!(
            (&*entry.path().unwrap(), &*text),
            (Path::new("images/b.png"), "a")
        );
        std::os::unix::fs::symlink(".", root.join("loop")).unwrap();
        let failure = tree(&root).unwrap_err();
        assert!(failure.message.contains("loop: symlink loop"), "{failure}");
        fs::remove_file(root.join("loop")).unwrap();
        let hole = File::create(root.join("hole")).unwrap();
        hole.set_len(BLOB_BYTES).unwrap();
        let failure = tree(&root).unwrap_err();
        assert!(failure.message.contains("upload would exceed"), "{failure}");
    }

    /// Items in a JSON Lines file are counted with or without a final newline; bad lines are
    /// reported.
    #[test]
    fn items_are_lines_of_json() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("items.jsonl");
        for (text, count) in [
            ("1\n2\n", Some(2)),
            ("1\n\"b\"", Some(2)),
            ("1\nb\n", None),
            ("", None),
        ] {
            fs::write(&path, text).unwrap();
            match (lines(&path), count) {
                (Ok((_, found)), Some(count)) => assert_eq!(found, count),
                (Err(failure), None) => {
                    assert!(failure.message.contains("items.jsonl:"), "{failure}")
                }
                (found, _) => panic!("{text:?}: {found:?}"),
            }
        }
    }
}
