//! What can go wrong in a kernel.

use evoring_protocol::Digest;
use evoring_protocol::work::{FailureCause, WorkError};
use std::path::{Path, PathBuf};

/// An exchange that did not come about: a member is gone, or the gang was told to stop.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{message}")]
pub struct Lost {
    /// Who is gone, as far as it is known.
    pub message: String,
    /// [`FailureCause::Final`] if the members do not agree, which no other roster mends.
    pub cause: FailureCause,
}

/// A kernel that gave no result.
#[derive(Debug, thiserror::Error)]
pub enum KernelError {
    /// A file that cannot be read.
    #[error("{}: {source}", path.display())]
    Io {
        /// The file.
        path: PathBuf,
        /// What the system says.
        source: std::io::Error,
    },
    /// A file whose content is not what it should be.
    #[error("{}: at byte {offset}: {message}", path.display())]
    Corrupt {
        /// The file.
        path: PathBuf,
        /// Where in the file; 0 if the whole file is meant.
        offset: u64,
        /// Expected and got.
        message: String,
    },
    /// A named data set that this machine does not have.
    #[error("data set {name:?}: no folder {}; run `make setup`, or name the folder above it with EVORING_DATA", folder.display())]
    NoDataSet {
        /// As in the job file.
        name: String,
        /// Where it was looked for.
        folder: PathBuf,
    },
    /// Weights to begin with that this machine does not have.
    #[error("no weights in {}: `make weights` fetches those of mobilenetv2; docs/job-file.md says how to begin with others, or with none", path.display())]
    NoWeights {
        /// Where they were looked for.
        path: PathBuf,
    },
    /// Images or labels that are not those that the job began with.
    #[error("{}: images and labels have digest {got}, expected {expected}, that of the images that the job began with; give every worker the same files, or submit the job again to use these", path.display())]
    OtherData {
        /// File or folder of the data, or the checkpoint that was made with them.
        path: PathBuf,
        /// Content that the job began with.
        expected: Digest,
        /// Content found.
        got: Digest,
    },
    /// A call whose parts do not fit each other or the data.
    #[error("{0}")]
    Unfit(String),
    /// A user's program that gave no answer, with what it said.
    #[error("{0}")]
    Program(String),
    /// An operation failed in a numerical library.
    #[error("{name}: {source}")]
    Library {
        /// Name of the library, such as "libtorch".
        name: &'static str,
        /// The library's error.
        source: Box<dyn std::error::Error + Send + Sync>,
    },
    /// A member of the gang is gone, or the gang was told to stop.
    #[error("the gang stopped at step {step}: {message}")]
    Stopped {
        /// Steps completed.
        step: u64,
        /// The message, for people.
        message: String,
        /// What is to blame.
        cause: FailureCause,
    },
}

impl KernelError {
    /// For `map_err`: an IO error of `path`.
    pub fn io(path: &Path) -> impl FnOnce(std::io::Error) -> Self {
        let path = path.to_owned();
        move |source| Self::Io { path, source }
    }

    /// An exchange of step `step` that did not come about.
    pub fn lost(step: u64, Lost { message, cause }: Lost) -> Self {
        Self::Stopped {
            step,
            message,
            cause,
        }
    }

    /// The same error, known to have come after `step` completed steps.
    pub fn at(self, step: u64) -> Self {
        match self {
            Self::Stopped { message, cause, .. } => Self::Stopped {
                step,
                message,
                cause,
            },
            other => other,
        }
    }

    /// Content of `path` that is wrong at `offset`.
    pub fn corrupt(path: &Path, offset: u64, message: impl Into<String>) -> Self {
        Self::Corrupt {
            path: path.to_owned(),
            offset,
            message: message.into(),
        }
    }

    /// Whether another attempt may succeed: on another worker, which may have the file or the
    /// memory, or with another gang. What a file or a call says stays as it is; other data than the
    /// job's are on this worker alone, for some worker had the right ones when the job began.
    pub fn can_retry(&self) -> bool {
        match self {
            Self::Stopped { .. }
            | Self::Io { .. }
            | Self::NoDataSet { .. }
            | Self::NoWeights { .. }
            | Self::OtherData { .. }
            | Self::Program(_)
            | Self::Library { .. } => true,
            Self::Corrupt { .. } | Self::Unfit(_) => false,
        }
    }
}

impl From<&KernelError> for WorkError {
    fn from(error: &KernelError) -> Self {
        let cause = match error {
            KernelError::Stopped { cause, .. } => *cause,
            error if error.can_retry() => FailureCause::Failed,
            _ => FailureCause::Final,
        };
        Self {
            message: error.to_string(),
            cause,
        }
    }
}

impl From<evoring_jobs_api::payload::CallError> for KernelError {
    fn from(error: evoring_jobs_api::payload::CallError) -> Self {
        Self::Unfit(error.to_string())
    }
}
