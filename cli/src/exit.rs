//! Exit codes, and the error type that carries one.

use evoring_protocol::{ErrorCode, RemoteError};
use std::fmt::Display;

/// Exit codes, as documented in `docs/cli.md`. The numbers are stable.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[repr(u8)]
pub enum Exit {
    /// The command succeeded.
    Ok = 0,
    /// The job failed or was cancelled by another client.
    JobFailed = 1,
    /// Invalid arguments or job file; nothing was started.
    Usage = 2,
    /// No coordinator responded, or the local cluster could not be kept running.
    Unreachable = 3,
    /// The cluster refused the request.
    Refused = 4,
    /// A local error, such as an unwritable directory or a corrupt download.
    Local = 5,
    /// Interrupted by Ctrl-C (SIGINT).
    Interrupted = 130,
    /// Stopped by SIGTERM or SIGHUP.
    Terminated = 143,
}

impl Exit {
    /// Returns the exit code's stable name, used in `--json` output.
    pub fn name(self) -> &'static str {
        match self {
            Self::Ok => "ok",
            Self::JobFailed => "job_failed",
            Self::Usage => "usage",
            Self::Unreachable => "unreachable",
            Self::Refused => "refused",
            Self::Local => "local",
            Self::Interrupted => "interrupted",
            Self::Terminated => "terminated",
        }
    }
}

/// Error of a CLI command: a message for the user and an exit code.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{message}")]
pub struct Failure {
    /// Exit code of the process.
    pub exit: Exit,
    /// Message stating what failed, where, and what to do.
    pub message: String,
}

impl Failure {
    /// Creates a failure with the given exit code.
    pub fn new(exit: Exit, message: impl Into<String>) -> Self {
        Self {
            exit,
            message: message.into(),
        }
    }

    /// Creates a failure for an error on this machine, with the message `{what}: {source}`.
    pub fn local(what: impl Display, source: impl Display) -> Self {
        Self::new(Exit::Local, format!("{what}: {source}"))
    }

    /// Creates a failure for invalid arguments or an invalid job file.
    pub fn usage(message: impl Into<String>) -> Self {
        Self::new(Exit::Usage, message)
    }

    /// Creates a failure from the cluster's error reply, including the error code's name.
    pub fn refused(error: &RemoteError) -> Self {
        let advice = match error.code {
            ErrorCode::Forbidden => "; the certificate in the cluster file does not permit this",
            ErrorCode::VersionMismatch => "; use the same build for the CLI and the cluster",
            ErrorCode::NotReady | ErrorCode::Busy => "; try again in a moment",
            ErrorCode::ReadOnly
            | ErrorCode::Invalid
            | ErrorCode::NotFound
            | ErrorCode::Internal => "",
        };
        Self::new(
            Exit::Refused,
            format!("refused ({}): {}{advice}", error.code.name(), error.message),
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    // Exit codes are stable, because scripts rely on them.
    #[test]
    fn codes_are_pinned() {
        let codes = [
            Exit::Ok,
            Exit::JobFailed,
            Exit::Usage,
            Exit::Unreachable,
            Exit::Refused,
            Exit::Local,
            Exit::Interrupted,
            Exit::Terminated,
        ]
        .map(|exit| exit as u8);
        assert_eq!(codes, [0, 1, 2, 3, 4, 5, 130, 143]);
    }
}
