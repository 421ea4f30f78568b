//! Job-file keys that name files, and who may use them.
//!
//! A kind declares such a key by reading it with one of the methods here. The reader records the key,
//! so that the client can resolve and upload the file, and enforces the submitter's [`Trust`].

use super::reader::{Field, Section};
use evoring_protocol::named_files::is_uploaded;
use serde::{Deserialize, Serialize};
use std::path::PathBuf;

/// Maximum length of a path, in characters.
const MAX_PATH: usize = 1024;

/// Privileges of the user who submits a job. Built-in kinds run outside the sandbox, with the worker's
/// access to files.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Trust {
    /// A regular user, whose jobs may use only uploaded files and built-in datasets, no
    /// TorchScript.
    Submitter,
    /// An administrator, whose jobs may also use TorchScript models and any path on the workers.
    Operator,
}

/// Type of a job's input file, which determines how the client passes it to the cluster.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum InputKind {
    /// A file or directory that kernels open. Uploaded unless the workers share the client's file system.
    Path,
    /// The name of a built-in dataset. Uploaded if the client has its files.
    Dataset,
    /// A program's working directory. Always uploaded, and replaced by `blob:DIGEST`.
    Workdir,
    /// A JSON Lines file. Always uploaded, and replaced by `blob:DIGEST:LINES`.
    Lines,
    /// A JSON Lines file whose contents replace its path in the job file.
    Inline,
}

/// A job-file key that names a file or directory.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Input {
    /// Top-level TOML table of the job file that contains the key.
    pub section: String,
    /// Name of the job-file key that names the input file.
    pub field: &'static str,
    /// Line of the key in the job file, from 1.
    pub line: usize,
    /// Path of the input file, as written in the job file.
    pub path: PathBuf,
    /// How the client passes the file to the cluster.
    pub kind: InputKind,
}

impl<'r> Section<'r> {
    /// Returns the privileges of the job's submitter. A kind whose inputs can refer to code or to
    /// further files passes them to its kernel.
    pub fn trust(&self) -> Trust {
        self.reader.trust
    }

    /// Records that `field` names an input file for the client to resolve, without validating it.
    pub fn declare_input(&self, name: &'static str, field: Field<'r>, kind: InputKind) {
        if let Some(path) = field.value.as_str().filter(|path| !path.is_empty()) {
            self.reader.inputs.borrow_mut().push(Input {
                section: self.path.clone(),
                field: name,
                line: field.line,
                path: path.into(),
                kind,
            });
        }
    }

    /// Reads a required job-file key that holds a path, checked by [`Section::as_path`].
    pub fn path(&mut self, name: &'static str) -> Option<String> {
        let Some(field) = self.field(name) else {
            self.missing(name, "a path", "nothing");
            return None;
        };
        self.as_path(name, field)
    }

    /// Reads a path that a kernel will open. Only operators may name anything but an uploaded file.
    pub fn as_path(&self, name: &'static str, field: Field<'r>) -> Option<String> {
        self.declare_input(name, field, InputKind::Path);
        let path = self.as_text(name, field, MAX_PATH)?;
        if self.trust() == Trust::Operator || is_uploaded(path) {
            return Some(path.to_owned());
        }
        let message = format!(
            "{}: only operators may use paths on the workers, got {path:?}; use a path that exists on your machine, which `evoring submit` uploads, or ask an operator to submit the job",
            self.path_of(name)
        );
        self.reader.report(field.line, message);
        None
    }

    /// Reads the path of a TorchScript model, which only operators may submit.
    pub fn as_torchscript(&self, name: &'static str, field: Field<'r>) -> Option<String> {
        if self.trust() == Trust::Operator {
            return self.as_path(name, field);
        }
        let message = format!("{}: {TORCHSCRIPT_DENIED}", self.path_of(name));
        self.reader.report(field.line, message);
        None
    }
}

/// Error message for a TorchScript model in a job with [`Trust::Submitter`].
pub const TORCHSCRIPT_DENIED: &str = "only operators may submit TorchScript models, because they run outside the sandbox; use a built-in network, run your own script as a program, or ask an operator to submit the job";
