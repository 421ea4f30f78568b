//! The trait that every job kind implements.

use crate::command::JobCommand;
use crate::driver::Driver;
use crate::job_file::Section;
use crate::report::{Files, Report, ReportError};
use serde::Serialize;
use serde::de::DeserializeOwned;
use std::fmt;

/// A type of job, defined by its state machine, its job-file schema and its report.
pub trait Kind:
    Driver + Clone + fmt::Debug + Serialize + DeserializeOwned + Send + Sync + 'static
{
    /// Value of `kind` in the job file.
    const NAME: &'static str;
    /// Version of the driver's serialized state. Increment it whenever the driver's fields change,
    /// and keep the old type registered for as long as its jobs may run.
    const VERSION: u16;
    /// Optional subcommand that generates and runs a job file of this kind.
    const COMMAND: Option<JobCommand> = None;

    /// Parses all sections of a job file. Returns `None` if an error was reported.
    fn read(file: &mut Section<'_>, name: &str) -> Option<Self>;

    /// Whether jobs of this kind can use a slot's GPU.
    const USES_GPUS: bool = false;

    /// Returns the minimum number of slots that the job's gangs need at once.
    fn slots(&self) -> u32 {
        0
    }

    /// Builds tables and figures from the artifacts written so far. The latest version of a kind
    /// must read the files of all earlier versions.
    ///
    /// # Errors
    /// Returns an error if an artifact is malformed.
    fn report(title: &str, files: &dyn Files) -> Result<Report, ReportError>;
}
