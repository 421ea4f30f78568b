//! Reading and validating job files, and packing the files that they refer to.

use crate::exit::Failure;
use crate::output::print_stderr;
use crate::upload::{self, Upload};
use evoring_jobs::job_file::{self, Input, InputKind, JobFileError, JobSpec};
use evoring_protocol::limits::{JOB_FILE_BYTES, JOB_FILES_DIR};
use evoring_protocol::named_files;
use std::collections::BTreeSet;
use std::io::Read;
use std::path::Path;

/// Size above which a file upload prints a notice to the user.
const UPLOAD_NOTICE_BYTES: u64 = 50_000_000;

/// A validated job file.
#[derive(Debug)]
pub struct JobFile {
    /// File name for error messages.
    pub file: String,
    /// TOML text to submit, with local paths made absolute or replaced by blob references.
    pub text: String,
    /// Parsed job specification.
    pub spec: JobSpec,
    /// Files that the job file refers to, which must be uploaded before submission.
    pub uploads: Vec<Upload>,
}

impl JobFile {
    /// Reads and validates the job file at `path`, enforcing the size limit.
    pub fn read(path: &Path) -> Result<Self, Failure> {
        let file = path.display().to_string();
        let text =
            read_text(path).map_err(|error| Failure::usage(format!("job file {file}: {error}")))?;
        let wrong = |error: JobFileError| Failure::usage(error.to_string());
        // Paths are relative to the job file, but workers run in other directories.
        let folder = folder_of(path)?;
        let text = job_file::with_absolute_paths(&file, &text, &folder).map_err(wrong)?;
        Self::with_uploads(file, text, Path::new(&folder))
    }

    /// Packs the files that a job file refers to, rewrites it to name their blobs, and validates
    /// it.
    fn with_uploads(file: String, mut text: String, folder: &Path) -> Result<Self, Failure> {
        let mut uploads = Vec::new();
        let mut seen = BTreeSet::new();
        // A kind may stop reading at an input that is not uploaded yet, so parse again after each one.
        while let Some(place) = job_file::inputs(&text).into_iter().find(|input| {
            !matches!(input.kind, InputKind::Path | InputKind::Dataset)
                && seen.insert((input.section.clone(), input.field))
        }) {
            let path = folder.join(&place.path);
            if place.kind == InputKind::Inline {
                let start = read_text(&path).map_err(|error| {
                    Failure::usage(format!(
                        "{file}:{}: {}: {error}",
                        place.line,
                        path.display()
                    ))
                })?;
                text = job_file::replace_field(&text, &place, start.trim_end());
                continue;
            }
            let packed = match place.kind {
                InputKind::Lines => {
                    upload::lines(&path).map(|(lines, count)| (lines, format!(":{count}")))
                }
                _ => upload::pack_workdir(&path, &[]).map(|folder| (folder, String::new())),
            };
            let (packed, more) = packed.map_err(|failure| {
                let Input {
                    section,
                    field,
                    line,
                    ..
                } = &place;
                Failure::new(
                    failure.exit,
                    format!("{file}:{line}: {section}.{field}: {failure}"),
                )
            })?;
            text = job_file::replace_field(&text, &place, &format!("blob:{}{more}", packed.digest));
            uploads.push(packed);
        }
        let spec = job_file::parse(&file, &text);
        Ok(Self {
            spec: spec.map_err(|error| Failure::usage(error.to_string()))?,
            file,
            text,
            uploads,
        })
    }

    /// Packs the job's data files and directories for remote workers, and returns the rewritten job
    /// file and the uploads. Paths missing on this machine are assumed to exist on the workers.
    pub fn with_files(&self) -> Result<(String, Vec<Upload>), Failure> {
        let (mut text, mut uploads) = (self.text.clone(), Vec::new());
        for mut place in job_file::inputs(&self.text) {
            if place.kind == InputKind::Dataset {
                place.path = named_files::data_dir().join(place.path);
                // Synthetic data sets have no files, and others may exist only on the workers.
                if !place.path.is_dir() {
                    continue;
                }
            } else if place.kind != InputKind::Path {
                continue;
            }
            let (file, line, path) = (&self.file, place.line, place.path.display());
            if !place.path.exists() {
                print_stderr(format_args!(
                    "evoring: {file}:{line}: {path} is not on this machine, so all workers must have it; only operators may use paths on the workers"
                ));
                continue;
            }
            let (packed, name) = upload::tree(&place.path)?;
            if packed.bytes > UPLOAD_NOTICE_BYTES {
                let mb = packed.bytes / 1_000_000;
                print_stderr(format_args!(
                    "evoring: uploading {path} ({mb} MB), unless the cluster already has it"
                ));
            }
            let named = format!("{JOB_FILES_DIR}/{}/{name}", packed.digest);
            text = job_file::replace_field(&text, &place, &named);
            uploads.push(packed);
        }
        Ok((text, uploads))
    }

    /// Checks that all paths in the job file exist, for clusters whose workers run on this machine.
    pub fn check_paths(&self) -> Result<(), Failure> {
        let inputs = job_file::inputs(&self.text).into_iter();
        for named in inputs.filter(|input| input.kind == InputKind::Path) {
            std::fs::metadata(&named.path).map_err(|error| {
                let (file, path) = (&self.file, named.path.display());
                let Input {
                    section,
                    field,
                    line,
                    ..
                } = &named;
                Failure::usage(format!("{file}:{line}: {section}.{field}: {path}: {error}"))
            })?;
        }
        Ok(())
    }

    /// Validates a job file generated by the command `name`.
    pub fn from_command(name: &str, text: String) -> Result<Self, Failure> {
        let file = format!("evoring {name}");
        let wrong = |error: JobFileError| Failure::usage(error.to_string());
        let folder = folder_of(Path::new(name))?;
        let text = job_file::with_absolute_paths(&file, &text, &folder).map_err(wrong)?;
        Self::with_uploads(file, text, Path::new(&folder))
    }
}

fn read_text(path: &Path) -> std::io::Result<String> {
    let mut bytes = Vec::new();
    std::fs::File::open(path)?
        .take(JOB_FILE_BYTES as u64 + 1)
        .read_to_end(&mut bytes)?;
    if bytes.len() > JOB_FILE_BYTES {
        return Err(std::io::Error::other(format!(
            "expected at most {JOB_FILE_BYTES} bytes"
        )));
    }
    String::from_utf8(bytes).map_err(|error| {
        let line = 1 + error.as_bytes()[..error.utf8_error().valid_up_to()]
            .iter()
            .filter(|&&byte| byte == b'\n')
            .count();
        std::io::Error::other(format!("line {line}: expected UTF-8 text"))
    })
}

/// Returns the absolute path of the job file's directory.
fn folder_of(path: &Path) -> Result<String, Failure> {
    let absolute =
        std::path::absolute(path).map_err(|error| Failure::local(path.display(), error))?;
    let folder = absolute.parent().unwrap_or(Path::new("/"));
    let text = folder.to_str().ok_or_else(|| {
        Failure::usage(format!(
            "job file {}: expected a path in UTF-8",
            path.display()
        ))
    })?;
    Ok(text.to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(source: &str) -> Result<JobFile, Failure> {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("job.toml");
        let text = format!(
            "name = \"x\"\nkind = \"evolve.prune\"\n[data]\n{source}\n[network]\nname = \"lenet\"\n"
        );
        std::fs::write(&path, text).unwrap();
        JobFile::read(&path)
    }

    // A missing data path is reported with its line, key and path.
    #[test]
    fn missing_data_are_named() {
        let failure = read("folder = \"nowhere\"")
            .unwrap()
            .check_paths()
            .unwrap_err();
        for part in ["job.toml:4: data.folder: ", "/nowhere: No such file"] {
            assert!(failure.message.contains(part), "{failure}");
        }
        read("folder = \"/\"").unwrap().check_paths().unwrap();
        read("set = \"fashion-mnist\"")
            .unwrap()
            .check_paths()
            .unwrap();
    }

    // A path starting with `~` is rejected with its file, line and key; a `~` elsewhere is
    // accepted.
    #[test]
    fn tilde_is_refused() {
        for (field, quote) in [("idx", '"'), ("folder", '"'), ("npz", '\'')] {
            let failure = read(&format!("{field} = {quote}~/images{quote}")).unwrap_err();
            assert!(
                failure.message.contains(&format!(
                    "job.toml:4: data.{field}: expected a path without `~`, got \"~/images\""
                )),
                "{failure}"
            );
        }
        for path in ["images", "images~", "./~/images", "/data/~/images"] {
            read(&format!("folder = \"{path}\"")).unwrap();
        }
    }
}
