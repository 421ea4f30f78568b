//! Commands that a kind of job brings to the command line: they fill in a job file and run it.

/// A command. The command line gives it `--workers`, `--out` and what else `evoring run` has.
pub struct JobCommand {
    /// The word behind `evoring`, or two of them.
    pub name: &'static str,
    /// What it is for, in one line.
    pub about: &'static str,
    /// What is given without a name, in this order.
    pub arguments: &'static [JobOption],
    /// Its own options, all with a value.
    pub options: &'static [JobOption],
    /// Text of the job file, from a value for each argument and then each option, in their order. Wrong values are found when
    /// that is read, as in any job file.
    pub job_file: fn(&[String]) -> String,
}

/// An option of a [`JobCommand`].
pub struct JobOption {
    /// Name, behind `--` where it is an option.
    pub name: &'static str,
    /// What it is, with its unit.
    pub help: &'static str,
    /// Value where none is given; without one it must be.
    pub default: Option<&'static str>,
}
