//! Downloading, verifying, assembling and plotting job artifacts.

pub mod download;
pub mod output_dir;
pub mod population;
pub mod report;
pub mod results;

use crate::client::Client;
use crate::exit::{Exit, Failure};
use crate::output::print_stderr;
use crate::plot;
use evoring_jobs::kinds;
use evoring_jobs::report::{Figure, Files, Report, Table};
use evoring_protocol::Digest;
use evoring_protocol::client::JobView;
use evoring_protocol::limits::{BLOB_BYTES, DRIVER_BLOB_BYTES};
use output_dir::REPORT;
use population::{PopulationWriter, generation_number};
use report::RunMetadata;
use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{BufWriter, Read};
use std::path::{Path, PathBuf};

/// Maximum length of an artifact name, in bytes.
const NAME_BYTES: usize = 128;
/// Artifacts that are embedded in `report.json`.
const IN_REPORT: [&str; 2] = ["result.json", "measured.json"];

/// Files written and tables produced by downloading a job's results with [`fetch`].
#[derive(Debug)]
pub struct FetchOutput {
    /// Names of the files written, in display order.
    pub files: Vec<String>,
    /// Tables that summarize the job's results, to print after the download.
    pub tables: Vec<Table>,
}

/// A job's files, looked up in memory first and then in a directory.
struct JobFiles {
    memory: BTreeMap<String, Vec<u8>>,
    folder: Option<PathBuf>,
}

impl Files for JobFiles {
    fn open(&self, name: &str) -> Option<Box<dyn Read + '_>> {
        if let Some(bytes) = self.memory.get(name) {
            return Some(Box::new(bytes.as_slice()));
        }
        let file = File::open(self.folder.as_ref()?.join(name)).ok()?;
        Some(Box::new(file))
    }
}

impl JobFiles {
    fn report(&self, kind: &str, title: &str) -> Result<Report, Failure> {
        kinds::report(kind, title, self)
            .map_err(|error| Failure::new(Exit::Local, error.to_string()))
    }
}

/// Downloads all artifacts of a finished job into the empty directory `to`.
pub async fn fetch(
    client: &mut Client,
    view: &JobView,
    facts: &RunMetadata,
    to: &Path,
) -> Result<FetchOutput, Failure> {
    check_names(view)?;
    let mut written = vec![REPORT.to_owned()];
    let mut files = JobFiles {
        memory: BTreeMap::new(),
        folder: Some(to.to_owned()),
    };
    for name in IN_REPORT {
        let bytes = fetch_small(client, view, name).await?;
        files
            .memory
            .extend(bytes.map(|bytes| (name.to_owned(), bytes)));
    }
    if !generations(view)?.is_empty() {
        let path = to.join("population.json");
        let file = File::create(&path).map_err(|error| Failure::local(path.display(), error))?;
        fetch_population(client, view, usize::MAX, BufWriter::new(file)).await?;
        written.push("population.json".to_owned());
    }
    written.extend(results::write(client, view, to).await?);
    for (name, digest) in others(view) {
        let path = to.join(name);
        let error = |error| Failure::local(path.display(), error);
        fs::create_dir_all(path.parent().unwrap_or(to)).map_err(error)?;
        let mut file = File::create(&path).map_err(error)?;
        download::blob(client, name, digest, BLOB_BYTES, &mut file).await?;
        file.sync_all().map_err(error)?;
        written.push(name.to_owned());
    }
    // This build may not understand a newer version of the job kind, but can still save its files.
    let shown = files
        .report(&view.kind, &view.name)
        .unwrap_or_else(|failure| {
            print_stderr(format_args!(
                "cannot render tables and plots: {}",
                failure.message
            ));
            Report::default()
        });
    for drawn in &shown.figures {
        let name = format!("{}.svg", drawn.name);
        match plot::draw(drawn) {
            Ok(svg) => {
                save(to, &name, svg.as_bytes())?;
                written.push(name);
            }
            Err(failure) => print_stderr(format_args!("cannot draw {name}: {}", failure.message)),
        }
    }
    let [result, measured] = IN_REPORT.map(|name| files.memory.get(name).map(Vec::as_slice));
    let report = report::report(view, result.unwrap_or(b"null"), measured, facts, &written)?;
    save(to, REPORT, &report)?;
    Ok(FetchOutput {
        files: written,
        tables: shown.tables,
    })
}

/// Returns the plots of a possibly running job, reading at most `generations_read` generations.
pub async fn plots(
    client: &mut Client,
    view: &JobView,
    generations_read: usize,
) -> Result<Vec<Figure>, Failure> {
    check_names(view)?;
    let mut memory = BTreeMap::new();
    for (name, digest) in &view.artifacts {
        if name.ends_with(".json") && generation_number(name).is_none() {
            memory.insert(name.clone(), fetch_memory(client, name, *digest).await?);
        }
    }
    if !generations(view)?.is_empty() {
        let population = fetch_population(client, view, generations_read, Vec::new()).await?;
        memory.insert("population.json".to_owned(), population);
    }
    let folder = None;
    let report = JobFiles { memory, folder }.report(&view.kind, &view.name)?;
    Ok(report.figures)
}

/// Returns the plots of a results directory written by [`fetch`].
pub fn plots_from_dir(folder: &Path) -> Result<Vec<Figure>, Failure> {
    let path = folder.join(REPORT);
    let missing = || {
        Failure::usage(format!(
            "{}: expected a directory written by `run` or `fetch`, found no {REPORT}",
            folder.display()
        ))
    };
    let text = fs::read(&path).map_err(|error| match error.kind() {
        std::io::ErrorKind::NotFound => missing(),
        _ => Failure::local(path.display(), error),
    })?;
    let wrong = |error: serde_json::Error| Failure::usage(format!("{}: {error}", path.display()));
    let mut report: serde_json::Value = serde_json::from_slice(&text).map_err(wrong)?;
    let [result, measured] = [report["result"].take(), report["run"]["measured"].take()];
    let mut memory = BTreeMap::new();
    for (name, value) in IN_REPORT.into_iter().zip([result, measured]) {
        if !value.is_null() {
            memory.insert(name.to_owned(), value.to_string().into_bytes());
        }
    }
    let text = |name: &str| report["run"][name].as_str().unwrap_or_default();
    let files = JobFiles {
        memory,
        folder: Some(folder.to_owned()),
    };
    Ok(files.report(text("kind"), text("name"))?.figures)
}

/// Validates artifact names, which are used as file paths.
fn check_names(view: &JobView) -> Result<(), Failure> {
    match view.artifacts.iter().find(|(name, _)| !is_plain(name)) {
        None => Ok(()),
        Some((name, _)) => {
            let shown: String = name.chars().take(80).collect();
            Err(Failure::new(
                Exit::Local,
                format!("artifact {shown:?}: expected letters, digits, '.', '_', '-' and '/'"),
            ))
        }
    }
}

/// Returns whether `name` is a safe relative path that cannot escape its directory.
fn is_plain(name: &str) -> bool {
    let parts_are_plain = name.split('/').all(|part| {
        !part.is_empty()
            && !part.starts_with('.')
            && part
                .bytes()
                .all(|byte| byte.is_ascii_alphanumeric() || b"._-".contains(&byte))
    });
    name.len() <= NAME_BYTES && parts_are_plain
}

/// Returns the artifacts that are saved unchanged under their own names.
fn others(view: &JobView) -> impl Iterator<Item = (&str, Digest)> {
    let is_other = |name: &str| {
        // Search history is only used by `evoring replay`.
        let is_piece = results::is_piece(name) || evoring_jobs::history::is_chunk(name);
        generation_number(name).is_none() && !IN_REPORT.contains(&name) && !is_piece
    };
    view.artifacts
        .iter()
        .filter(move |(name, _)| is_other(name))
        .map(|(name, digest)| (name.as_str(), *digest))
}

/// Returns a search's per-generation artifacts in order, or an error if one is missing.
fn generations(view: &JobView) -> Result<Vec<(&str, Digest)>, Failure> {
    let numbered = view
        .artifacts
        .iter()
        .filter_map(|(name, digest)| Some((generation_number(name)?, (name.as_str(), *digest))));
    let mut numbered: Vec<_> = numbered.collect();
    numbered.sort_unstable_by_key(|(number, _)| *number);
    for (expected, (number, _)) in numbered.iter().enumerate() {
        if *number as usize != expected {
            return Err(Failure::new(
                Exit::Local,
                format!(
                    "job {}: generation {expected} is missing among its artifacts",
                    view.job
                ),
            ));
        }
    }
    Ok(numbered.into_iter().map(|(_, artifact)| artifact).collect())
}

/// Returns how many generations a search has stored, and how many of them [`plots`] samples given
/// the limit `most`.
pub fn generations_read(view: &JobView, most: usize) -> (usize, usize) {
    let names = view.artifacts.iter().map(|(name, _)| name);
    let count = names.filter(|name| generation_number(name).is_some());
    let count = count.count();
    let read = (0..count).filter(|number| is_read(*number, count, most));
    (count, read.count())
}

/// Returns whether generation `number` is in an evenly spaced sample of at most `most` out of
/// `count`, which includes the last.
fn is_read(number: usize, count: usize, most: usize) -> bool {
    (count - 1 - number).is_multiple_of(count.div_ceil(most).max(1))
}

/// Writes `population.json` from a sample of at most `most` generations; the rest are empty lists.
async fn fetch_population<W: std::io::Write>(
    client: &mut Client,
    view: &JobView,
    most: usize,
    to: W,
) -> Result<W, Failure> {
    let error = |error| Failure::local("population.json", error);
    let mut writer = PopulationWriter::new(to).map_err(error)?;
    let generations = generations(view)?;
    let count = generations.len();
    for (number, (name, digest)) in generations.into_iter().enumerate() {
        match is_read(number, count, most) {
            true => writer.add(&fetch_memory(client, name, digest).await?)?,
            false => writer.add(b"[]")?,
        }
    }
    writer.finish().map_err(error)
}

/// Downloads a job's small artifact `name` into memory; `None` if the job has no such artifact.
async fn fetch_small(
    client: &mut Client,
    view: &JobView,
    name: &str,
) -> Result<Option<Vec<u8>>, Failure> {
    match view.artifacts.iter().find(|(other, _)| other == name) {
        Some((_, digest)) => fetch_memory(client, name, *digest).await.map(Some),
        None => Ok(None),
    }
}

async fn fetch_memory(client: &mut Client, name: &str, digest: Digest) -> Result<Vec<u8>, Failure> {
    let mut bytes = Vec::new();
    download::blob(client, name, digest, DRIVER_BLOB_BYTES as u64, &mut bytes).await?;
    Ok(bytes)
}

fn save(folder: &Path, name: &str, bytes: &[u8]) -> Result<(), Failure> {
    let path = folder.join(name);
    fs::write(&path, bytes).map_err(|error| Failure::local(path.display(), error))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::follow::tests::view;

    fn with(names: &[&str]) -> JobView {
        JobView {
            artifacts: names
                .iter()
                .map(|name| ((*name).to_owned(), Digest([0; 32])))
                .collect(),
            ..view()
        }
    }

    // Artifact names that could escape the output directory are rejected.
    #[test]
    fn names_stay_inside() {
        for name in [
            "../x",
            "/etc/x",
            "a/../b",
            "a//b",
            ".ssh",
            "a\0b",
            "a\\b",
            "",
            "ü",
            &"x".repeat(200),
        ] {
            assert!(check_names(&with(&[name])).is_err(), "{name:?}");
        }
        check_names(&with(&["model.safetensors", "population/000.json"])).unwrap();
    }

    // Sampling respects the limit, always includes the last generation, and reads all if they fit.
    #[test]
    fn some_generations_are_read() {
        for count in 1..200 {
            let read: Vec<usize> = (0..count).filter(|at| is_read(*at, count, 32)).collect();
            assert_eq!(read.last(), Some(&(count - 1)));
            assert!(
                read.len() <= 32 && (count > 32 || read.len() == count),
                "{count}"
            );
        }
        assert!((0..200).all(|number| is_read(number, 200, usize::MAX)));
    }

    // Generations are sorted numerically, and a gap is an error.
    #[test]
    fn generations_are_complete() {
        let view = with(&["population/010.json", "model.json"]);
        assert!(
            generations(&view)
                .unwrap_err()
                .message
                .contains("generation 0 is missing")
        );
        let names: Vec<String> = (0..1001)
            .rev()
            .map(|number| format!("population/{number:03}.json"))
            .collect();
        let view = with(&names.iter().map(String::as_str).collect::<Vec<_>>());
        let ordered: Vec<&str> = generations(&view)
            .unwrap()
            .into_iter()
            .map(|(name, _)| name)
            .collect();
        assert_eq!(
            (ordered[0], ordered[1000]),
            ("population/000.json", "population/1000.json")
        );
        assert_eq!(
            others(&with(&["population/000.json", "result.json", "model.json"])).count(),
            1
        );
    }
}
