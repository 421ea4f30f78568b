//! Kernel errors.

use evoring_protocol::Digest;
use evoring_protocol::work::{FailureCause, WorkError};
use std::path::{Path, PathBuf};

/// A failed collective operation: a peer was lost, or the gang was asked to stop.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{message}")]
pub struct ProcessGroupError {
    /// Description of the failure, naming the lost peer if known.
    pub message: String,
    /// Retry class; [`FailureCause::Permanent`] if the ranks disagree, which a restart cannot fix.
    pub cause: FailureCause,
}

/// An error returned by a kernel.
#[derive(Debug, thiserror::Error)]
pub enum KernelError {
    /// An I/O operation on a file failed.
    #[error("{}: {source}", path.display())]
    Io {
        /// Path of the file.
        path: PathBuf,
        /// Underlying I/O error.
        source: std::io::Error,
    },
    /// A file is corrupt or malformed.
    #[error("{}: at byte {offset}: {message}", path.display())]
    Corrupt {
        /// Path of the file.
        path: PathBuf,
        /// Byte offset of the corruption in the file; 0 if it concerns the whole file.
        offset: u64,
        /// Description of the corrupt file's expected and actual contents.
        message: String,
    },
    /// A built-in dataset is not installed on this machine.
    #[error("dataset {name:?} not found in {}; run `make setup`, or set EVORING_DATA to the parent directory", folder.display())]
    DatasetNotFound {
        /// Dataset name from the job file.
        name: String,
        /// Directory where the dataset was expected.
        folder: PathBuf,
    },
    /// Pretrained weights are not installed on this machine.
    #[error("no weights in {}: `make weights` downloads the mobilenetv2 weights; see docs/job-file.md for custom weights or random initialization", path.display())]
    WeightsNotFound {
        /// Path where the weights were expected.
        path: PathBuf,
    },
    /// The images or labels differ from those the job started with.
    #[error("{}: images and labels have digest {got}, expected {expected} as when the job started; give every worker the same files, or resubmit the job to use these", path.display())]
    DatasetMismatch {
        /// Path of the dataset, or of the checkpoint that was trained on it.
        path: PathBuf,
        /// Digest of the dataset when the job started.
        expected: Digest,
        /// Digest of the dataset that this worker actually found.
        got: Digest,
    },
    /// The kernel's arguments are inconsistent with each other or with the data. Not retryable.
    #[error("{0}")]
    InvalidArgument(String),
    /// A user program failed; the message includes its error output.
    #[error("{0}")]
    Program(String),
    /// An operation failed in a numerical library.
    #[error("{name}: {source}")]
    Library {
        /// Name of the library, such as "libtorch".
        name: &'static str,
        /// Underlying error from the numerical library.
        source: Box<dyn std::error::Error + Send + Sync>,
    },
    /// Training was interrupted because another rank was lost or a stop was requested.
    #[error("the gang stopped at step {step}: {message}")]
    Stopped {
        /// Number of training steps completed before the interruption.
        step: u64,
        /// Human-readable reason why training was interrupted.
        message: String,
        /// Failure class, which determines the retry policy.
        cause: FailureCause,
    },
}

impl KernelError {
    /// Returns a `map_err` adapter that attaches `path` to an I/O error.
    pub fn io(path: &Path) -> impl FnOnce(std::io::Error) -> Self {
        let path = path.to_owned();
        move |source| Self::Io { path, source }
    }

    /// Creates the error for a collective operation that failed in step `step`.
    pub fn lost(step: u64, ProcessGroupError { message, cause }: ProcessGroupError) -> Self {
        Self::Stopped {
            step,
            message,
            cause,
        }
    }

    /// Sets the number of completed steps on a `Stopped` error; other errors are unchanged.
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

    /// Creates the error for a file that is corrupt at byte `offset`.
    pub fn corrupt(path: &Path, offset: u64, message: impl Into<String>) -> Self {
        Self::Corrupt {
            path: path.to_owned(),
            offset,
            message: message.into(),
        }
    }

    /// Returns whether a retry may succeed, on another worker or with another gang.
    ///
    /// Corrupt files and invalid arguments are permanent. A dataset mismatch is local to this
    /// worker, since some worker had the right data when the job started.
    pub fn can_retry(&self) -> bool {
        match self {
            Self::Stopped { .. }
            | Self::Io { .. }
            | Self::DatasetNotFound { .. }
            | Self::WeightsNotFound { .. }
            | Self::DatasetMismatch { .. }
            | Self::Program(_)
            | Self::Library { .. } => true,
            Self::Corrupt { .. } | Self::InvalidArgument(_) => false,
        }
    }
}

impl From<&KernelError> for WorkError {
    fn from(error: &KernelError) -> Self {
        let cause = match error {
            KernelError::Stopped { cause, .. } => *cause,
            error if error.can_retry() => FailureCause::Failed,
            _ => FailureCause::Permanent,
        };
        Self {
            message: error.to_string(),
            cause,
        }
    }
}

impl From<evoring_jobs_api::payload::CallError> for KernelError {
    fn from(error: evoring_jobs_api::payload::CallError) -> Self {
        Self::InvalidArgument(error.to_string())
    }
}
