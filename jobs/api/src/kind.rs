//! The trait that every job kind implements.

use crate::command::JobCommand;
use crate::driver::Driver;
use crate::job_file::Section;
use crate::report::{Files, Report, ReportError};
use serde::Serialize;
use serde::de::DeserializeOwned;
use std::fmt;

/// A kind of job: its driver, its part of the job file, and what people see of its results.
pub trait Kind:
    Driver + Clone + fmt::Debug + Serialize + DeserializeOwned + Send + Sync + 'static
{
    /// `kind` in the job file.
    const NAME: &'static str;
    /// Version of what the driver stores in the log. Raise it with any change of the driver's fields,
    /// and keep the old type in the list of kinds for as long as its jobs may run.
    const VERSION: u16;
    /// A command that fills in a job file of this kind and runs it.
    const COMMAND: Option<JobCommand> = None;

    /// Reads all sections of a job file; `None` where a defect was reported.
    fn read(file: &mut Section<'_>, name: &str) -> Option<Self>;

    /// Whether its work can use the GPU of a slot.
    const USES_GPUS: bool = false;

    /// Fewest slots that its gangs need at once.
    fn slots(&self) -> u32 {
        0
    }

    /// Tables and pictures of what the job has written so far. The last version of a kind reads the files
    /// of all earlier ones.
    ///
    /// # Errors
    /// If a file is not what this kind writes.
    fn report(title: &str, files: &dyn Files) -> Result<Report, ReportError>;
}
