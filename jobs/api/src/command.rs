//! CLI subcommands provided by job kinds. Each generates a job file and runs it.

/// A job kind's subcommand. The CLI adds the options of `evoring run`, such as `--workers` and
/// `--out`.
pub struct JobCommand {
    /// Subcommand name after `evoring`: one or two words.
    pub name: &'static str,
    /// One-line description for `--help`.
    pub about: &'static str,
    /// Positional arguments, in order.
    pub arguments: &'static [JobOption],
    /// Named command-line options of the subcommand; each takes a value.
    pub options: &'static [JobOption],
    /// Generates the job file from the values of the arguments followed by those of the options.
    /// Values are validated when the job file is parsed.
    pub job_file: fn(&[String]) -> String,
}

/// An argument or option of a [`JobCommand`].
pub struct JobOption {
    /// Argument name, or long option name without the leading `--`.
    pub name: &'static str,
    /// Help text, including the unit.
    pub help: &'static str,
    /// Default value; `None` makes the argument required.
    pub default: Option<&'static str>,
}
