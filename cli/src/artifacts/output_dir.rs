//! The output directory: validated before the job runs, filled in a staging directory, and
//! committed once complete.
//!
//! OUT-1: only files that an earlier run lists in its `report.json` are overwritten, renamed or
//! deleted. All other files belong to the user and are kept.
//! OUT-2: `report.json` is removed first and moved into place last, so a directory that has one is
//! complete.

use super::report;
use crate::exit::{Exit, Failure};
use crate::local::registry::now_ms;
use crate::output::print_stderr;
use std::fs::{self, File};
use std::io::{ErrorKind, Write};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};

/// File that marks a directory as holding results.
pub const REPORT: &str = "report.json";
/// Name prefix of staging directories; a killed process leaves one behind.
const PARTIAL: &str = ".evoring-partial-";
/// Subdirectory of the staging directory that holds the previous results until the new ones are in
/// place. Artifact names never start with a dot.
const EARLIER: &str = ".earlier";
/// Minimum free disk space required to start a job.
const MIN_FREE_BYTES: u64 = 16 << 20;
/// Contents of the temporary file that tests write access.
const PROBE: &[u8] = b"evoring checks that it can write here\n";

/// A staged output directory, removed if dropped before [`OutputDir::commit`].
#[derive(Debug)]
pub struct OutputDir {
    destination: PathBuf,
    staging: PathBuf,
    is_done: bool,
}

impl OutputDir {
    /// Checks that `place` is writable and creates a staging directory: inside `place` if it exists
    /// (its parent may be read-only), otherwise next to it.
    pub fn prepare(place: &Path) -> Result<Self, Failure> {
        let place =
            std::path::absolute(place).map_err(|error| Failure::local(place.display(), error))?;
        earlier_files(&place)?;
        let cannot = |error: std::io::Error| {
            Failure::new(
                Exit::Local,
                format!(
                    "results cannot be written to {}: {error}; choose another directory",
                    place.display()
                ),
            )
        };
        // A killed process with the same PID may have left a directory behind, and one process may
        // create several directories in a millisecond.
        static MADE: AtomicU64 = AtomicU64::new(0);
        let made = MADE.fetch_add(1, Ordering::Relaxed);
        let unique = format!("{PARTIAL}{}-{}-{made}", std::process::id(), now_ms());
        let staging = if place.is_dir() {
            place.join(unique)
        } else {
            let name = place.file_name().ok_or_else(|| {
                Failure::usage(format!(
                    "{}: expected a directory with a name",
                    place.display()
                ))
            })?;
            let parent = place.parent().unwrap_or(Path::new("/"));
            fs::create_dir_all(parent).map_err(cannot)?;
            parent.join(format!(".{}{unique}", name.to_string_lossy()))
        };
        fs::create_dir(&staging).map_err(cannot)?;
        let folder = Self {
            destination: place.clone(),
            staging,
            is_done: false,
        };
        folder.probe().map_err(cannot)?;
        Ok(folder)
    }

    /// Returns the staging directory, which holds result files until all are complete.
    pub fn staging(&self) -> &Path {
        &self.staging
    }

    /// Returns the output directory that staged results are moved to on commit.
    pub fn destination(&self) -> &Path {
        &self.destination
    }

    /// Moves `files`, the complete list of staged files, to the output directory, and returns
    /// whether earlier results were replaced. On failure the files stay staged and the output
    /// directory is unchanged.
    pub fn commit(mut self, files: &[String]) -> Result<bool, Failure> {
        self.is_done = true;
        let failed = |reason: String| {
            let staging = self.staging.display();
            Failure::new(
                Exit::Local,
                format!("{reason}; the new results are complete, in {staging}"),
            )
        };
        let earlier =
            earlier_files(&self.destination).map_err(|failure| failed(failure.message))?;
        let is_foreign = |name: &&String| match found(&self.destination, name) {
            PathKind::Missing => false,
            PathKind::File => !earlier.contains(name),
            PathKind::Other => true,
        };
        if let Some(name) = files.iter().find(is_foreign) {
            let path = self.destination.join(name);
            return Err(failed(format!(
                "{} is in the way and was not written by an earlier run; move it or choose another directory",
                path.display()
            )));
        }
        let is_new = fs::symlink_metadata(&self.destination).is_err();
        let moved = if is_new {
            fs::rename(&self.staging, &self.destination)
        } else {
            self.replace(&earlier, files)
        };
        moved.map_err(|error| {
            failed(format!(
                "results cannot be moved to {}: {error}",
                self.destination.display()
            ))
        })?;
        if !is_new {
            // Only the replaced results remain in the staging directory. Failing to remove them
            // does not affect the new ones.
            if let Err(error) = fs::remove_dir_all(&self.staging) {
                let staging = self.staging.display();
                print_stderr(format!(
                    "cannot remove the previous results in {staging}: {error}"
                ));
            }
        }
        Ok(!earlier.is_empty())
    }

    /// Replaces an earlier run's result files with the staged ones, rolling back on failure.
    fn replace(&self, earlier: &[String], files: &[String]) -> std::io::Result<()> {
        let is_there = |name: &&String| found(&self.destination, name) == PathKind::File;
        let mut outgoing: Vec<&String> = earlier.iter().filter(is_there).collect();
        outgoing.sort_by_key(|name| *name != REPORT);
        let mut incoming: Vec<&String> = files.iter().collect();
        incoming.sort_by_key(|name| *name == REPORT);
        let aside = self.staging.join(EARLIER);
        let mut moves = Moves::default();
        let moved = outgoing
            .iter()
            .try_for_each(|name| moves.add(self.destination.join(name), aside.join(name)))
            .and_then(|()| {
                incoming.iter().try_for_each(|name| {
                    moves.add(self.staging.join(name), self.destination.join(name))
                })
            });
        if moved.is_err() {
            moves.roll_back();
        }
        moved
    }

    fn probe(&self) -> std::io::Result<()> {
        let path = self.staging.join("probe");
        let mut file = File::create(&path)?;
        file.write_all(PROBE)?;
        file.sync_all()?;
        fs::remove_file(&path)?;
        let space = rustix::fs::statvfs(&self.staging)?;
        let free = space.f_bavail.saturating_mul(space.f_frsize);
        if free < MIN_FREE_BYTES {
            return Err(std::io::Error::other(format!(
                "{free} bytes are free, expected at least {MIN_FREE_BYTES}"
            )));
        }
        Ok(())
    }
}

impl Drop for OutputDir {
    fn drop(&mut self) {
        if !self.is_done {
            let _ = fs::remove_dir_all(&self.staging);
        }
    }
}

/// A log of renames that can be rolled back.
#[derive(Debug, Default)]
struct Moves(Vec<(PathBuf, PathBuf)>);

impl Moves {
    fn add(&mut self, from: PathBuf, to: PathBuf) -> std::io::Result<()> {
        if let Some(parent) = to.parent() {
            fs::create_dir_all(parent)?;
        }
        fs::rename(&from, &to)?;
        self.0.push((from, to));
        Ok(())
    }

    fn roll_back(self) {
        for (from, to) in self.0.into_iter().rev() {
            // Report the original error rather than a rollback error.
            let _ = fs::rename(to, from);
        }
    }
}

/// Kind of file system entry at a path.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum PathKind {
    Missing,
    File,
    /// A directory, a symlink, or a path with a parent that is not a directory.
    Other,
}

/// Classifies the relative path `name` under `place`, without following symlinks.
fn found(place: &Path, name: &str) -> PathKind {
    let mut path = place.to_owned();
    let mut parts = name.split('/').peekable();
    while let Some(part) = parts.next() {
        path.push(part);
        let fits = match fs::symlink_metadata(&path) {
            Ok(metadata) if parts.peek().is_some() => metadata.is_dir(),
            Ok(metadata) => metadata.is_file(),
            Err(error) if error.kind() == ErrorKind::NotFound => return PathKind::Missing,
            Err(_) => false,
        };
        if !fits {
            return PathKind::Other;
        }
    }
    PathKind::File
}

/// Lists the result files in `place`; none if it is empty or missing. Any other directory is
/// rejected, because results would be mixed with unrelated files.
fn earlier_files(place: &Path) -> Result<Vec<String>, Failure> {
    let refuse = |what: &str| {
        Err(Failure::usage(format!(
            "{} {what}; choose another directory",
            place.display()
        )))
    };
    // If the path is inaccessible, creating it fails later with a more useful error.
    if fs::symlink_metadata(place).is_err() {
        return Ok(Vec::new());
    }
    if !place.is_dir() {
        return refuse("exists and is not a directory");
    }
    let unreadable = |error| Failure::local(place.display(), error);
    let (mut is_empty, mut has_partial) = (true, false);
    for entry in fs::read_dir(place).map_err(unreadable)? {
        let name = entry.map_err(unreadable)?.file_name();
        let is_partial = name.to_string_lossy().starts_with(PARTIAL);
        is_empty &= is_partial;
        has_partial |= is_partial;
    }
    match found(place, REPORT) {
        _ if is_empty => Ok(Vec::new()),
        PathKind::Missing if has_partial => refuse(&format!(
            "contains other files than results (no report.json), and a directory {PARTIAL}… left by a killed run; if that run was replacing results, the previous ones are in its {EARLIER} subdirectory"
        )),
        PathKind::Missing => refuse("contains other files than results (no report.json)"),
        PathKind::File | PathKind::Other => match report::files_of(&place.join(REPORT)) {
            Some(files) => Ok(files),
            None => refuse(
                "contains a report.json that this version of evoring did not write, so it is left untouched",
            ),
        },
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the text of a `report.json` that lists `files` as a run's output.
    fn report(files: &[&str]) -> String {
        serde_json::json!({ "format": report::FORMAT, "result": null, "run": { "files": files } })
            .to_string()
    }

    /// Stages the results of a run; each file contains the run's name.
    fn write(out: &OutputDir, run: &str, files: &[&str]) -> Vec<String> {
        for name in files {
            let path = out.staging().join(name);
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(path, run).unwrap();
        }
        let all: Vec<&str> = [&[REPORT], files].concat();
        fs::write(out.staging().join(REPORT), report(&all)).unwrap();
        all.into_iter().map(str::to_owned).collect()
    }

    fn run(place: &Path, run: &str, files: &[&str]) -> Result<bool, Failure> {
        let out = OutputDir::prepare(place).unwrap();
        let written = write(&out, run, files);
        out.commit(&written)
    }

    /// Returns the path and contents of every file under `folder`.
    fn contents(folder: &Path) -> Vec<(String, String)> {
        let mut found = Vec::new();
        let mut folders = vec![folder.to_owned()];
        while let Some(next) = folders.pop() {
            for entry in fs::read_dir(next).unwrap() {
                let path = entry.unwrap().path();
                if path.is_dir() {
                    folders.push(path);
                } else {
                    let name = path.strip_prefix(folder).unwrap().display().to_string();
                    found.push((name, fs::read_to_string(&path).unwrap()));
                }
            }
        }
        found.sort();
        found
    }

    fn text(folder: &Path, name: &str) -> String {
        fs::read_to_string(folder.join(name)).unwrap()
    }

    // A second run replaces all results of the first and keeps the user's own files.
    #[test]
    fn second_run_replaces_the_first_alone() {
        let base = tempfile::tempdir().unwrap();
        let place = base.path().join("deep/result");
        assert!(!run(&place, "1", &["model.json", "only-first", "deep/a"]).unwrap());
        fs::write(place.join("notes.txt"), "mine").unwrap();
        fs::create_dir(place.join("thesis")).unwrap();
        fs::write(place.join("thesis/report.json"), "mine too").unwrap();
        assert!(run(&place, "2", &["model.json", "deep/b"]).unwrap());
        let expected = [
            ("deep/b", "2"),
            ("model.json", "2"),
            ("notes.txt", "mine"),
            (REPORT, &report(&[REPORT, "model.json", "deep/b"])),
            ("thesis/report.json", "mine too"),
        ];
        let expected = expected.map(|(name, text)| (name.to_owned(), text.to_owned()));
        assert_eq!(contents(&place), expected);
        assert_eq!(fs::read_dir(base.path().join("deep")).unwrap().count(), 1);
    }

    // A path that holds anything but valid Evoring results is rejected and left untouched.
    #[test]
    fn foreign_folders_are_refused() {
        let outside = serde_json::json!({ "format": report::FORMAT, "run": { "files": ["../x"] } });
        let reports = [
            r#"{"result": {"passed": 3}, "run": {}}"#.to_owned(),
            r#"{"format": "other/1", "run": {"files": ["thesis.tex"]}}"#.to_owned(),
            serde_json::json!({ "format": report::FORMAT, "run": {} }).to_string(),
            outside.to_string(),
            "no JSON".to_owned(),
        ];
        for report in reports {
            let base = tempfile::tempdir().unwrap();
            fs::write(base.path().join(REPORT), &report).unwrap();
            fs::write(base.path().join("thesis.tex"), "").unwrap();
            let before = contents(base.path());
            let failure = OutputDir::prepare(base.path()).unwrap_err();
            assert_eq!(failure.exit, Exit::Usage);
            assert!(failure.message.contains("did not write"), "{failure}");
            assert_eq!(contents(base.path()), before, "{report}");
        }
        let base = tempfile::tempdir().unwrap();
        fs::write(base.path().join("thesis.tex"), "").unwrap();
        for (place, reason) in [
            (base.path().to_owned(), "other files"),
            (base.path().join("thesis.tex"), "not a directory"),
        ] {
            let failure = OutputDir::prepare(&place).unwrap_err();
            assert!(failure.message.contains(reason), "{failure}");
        }
        assert_eq!(contents(base.path()).len(), 1);
    }

    // A user's file or symlink that conflicts with a new result is never overwritten, and both the
    // old and the new results survive.
    #[test]
    fn files_in_the_way_stay() {
        let base = tempfile::tempdir().unwrap();
        let elsewhere = base.path().join("elsewhere");
        fs::write(&elsewhere, "mine").unwrap();
        let place = base.path().join("result");
        run(&place, "1", &["model.json", "front.svg"]).unwrap();
        fs::write(place.join("fitness.svg"), "mine").unwrap();
        fs::write(place.join("notes"), "mine").unwrap();
        fs::remove_file(place.join("front.svg")).unwrap();
        std::os::unix::fs::symlink(&elsewhere, place.join("front.svg")).unwrap();
        let before = contents(&place);
        for name in ["fitness.svg", "front.svg", "notes/a"] {
            let out = OutputDir::prepare(&place).unwrap();
            let staging = out.staging().to_owned();
            let files = write(&out, "2", &["model.json", name]);
            let failure = out.commit(&files).unwrap_err();
            assert_eq!(failure.exit, Exit::Local);
            assert!(
                failure.message.contains("in the way")
                    && failure.message.contains(&staging.display().to_string()),
                "{failure}"
            );
            assert_eq!(text(&staging, name), "2");
            fs::remove_dir_all(staging).unwrap();
            assert_eq!(contents(&place), before, "{name}");
        }
        assert!(run(&place, "2", &["model.json"]).unwrap());
        assert_eq!(text(&place, "front.svg"), "mine");
        assert_eq!(text(base.path(), "elsewhere"), "mine");
    }

    // A failure partway through the move rolls back, preserving the old and the new results.
    #[test]
    fn half_a_move_is_taken_back() {
        let base = tempfile::tempdir().unwrap();
        let place = base.path().join("result");
        run(&place, "1", &["model.json", "deep/a"]).unwrap();
        let before = contents(&place);
        let out = OutputDir::prepare(&place).unwrap();
        let staging = out.staging().to_owned();
        let mut files = write(&out, "2", &["model.json"]);
        files.push("absent".to_owned());
        let failure = out.commit(&files).unwrap_err();
        assert!(failure.message.contains("cannot be moved"), "{failure}");
        assert_eq!(text(&staging, "model.json"), "2");
        fs::remove_dir_all(staging).unwrap();
        assert_eq!(contents(&place), before);
    }

    // After a kill during replacement, the error points to the previous results.
    #[test]
    fn half_replaced_results_are_reported() {
        let base = tempfile::tempdir().unwrap();
        let place = base.path().join("result");
        let aside = place.join(format!("{PARTIAL}1-1-0")).join(EARLIER);
        fs::create_dir_all(&aside).unwrap();
        fs::write(aside.join(REPORT), report(&[REPORT])).unwrap();
        fs::write(place.join("model.json"), "1").unwrap();
        let failure = OutputDir::prepare(&place).unwrap_err();
        assert!(
            failure.message.contains(PARTIAL) && failure.message.contains(EARLIER),
            "{failure}"
        );
        assert_eq!(text(&place, "model.json"), "1");
    }

    // An abandoned run leaves no trace, and a killed run's staging directory does not block later
    // runs.
    #[test]
    fn abandoned_run_leaves_no_trace() {
        let base = tempfile::tempdir().unwrap();
        let place = base.path().join("result");
        drop(OutputDir::prepare(&place).unwrap());
        assert_eq!(fs::read_dir(base.path()).unwrap().count(), 0);
        fs::create_dir(&place).unwrap();
        drop(OutputDir::prepare(&place).unwrap());
        assert_eq!(fs::read_dir(&place).unwrap().count(), 0);
        std::mem::forget(OutputDir::prepare(&place).unwrap());
        assert!(!run(&place, "1", &["model.json"]).unwrap());
        drop(OutputDir::prepare(&place).unwrap());
        assert_eq!(text(&place, "model.json"), "1");
        assert_eq!(fs::read_dir(&place).unwrap().count(), 3);
    }
}
