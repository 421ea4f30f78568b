//! Commands provided by job kinds. Each generates a job file and runs it like `evoring run`.

use crate::args::{Cli, Command, Global, KindArgs, RunOptions};
use crate::help::with_grouped_commands;
use clap::error::ErrorKind;
use clap::parser::ValueSource;
use clap::{Arg, ArgMatches, Args as _, CommandFactory as _, FromArgMatches as _};
use evoring_jobs::command::{JobCommand, JobOption};
use evoring_jobs::kinds::newest;

fn all() -> impl Iterator<Item = &'static JobCommand> {
    newest().filter_map(|kind| kind.command.as_ref())
}

/// Builds the full command-line definition, including the commands of all job kinds.
pub fn command() -> clap::Command {
    let argument = |option: &'static JobOption| {
        let argument = Arg::new(option.name).help(option.help);
        match option.default {
            Some(default) => argument.default_value(default),
            None => argument.required(true),
        }
    };
    let subcommand = |name: &'static str, command: &'static JobCommand| {
        let arguments = command.arguments.iter().map(argument);
        let options = command
            .options
            .iter()
            .map(|option| argument(option).long(option.name));
        let subcommand = clap::Command::new(name).args(arguments.chain(options));
        RunOptions::augment_args(subcommand)
            .about(command.about)
            .long_about(None)
    };
    let cli = all().fold(Cli::command(), |cli, command| {
        match command.name.split_once(' ') {
            None => cli.subcommand(subcommand(command.name, command)),
            Some((group, name)) => {
                let subcommand = subcommand(name, command);
                if cli.find_subcommand(group).is_some() {
                    return cli.mut_subcommand(group, |group| group.subcommand(subcommand));
                }
                let about = format!("Use a model trained by a `{group}` job");
                let group = clap::Command::new(group)
                    .about(about)
                    .subcommand_required(true);
                cli.subcommand(group.subcommand(subcommand))
            }
        }
    });
    with_grouped_commands(cli)
}

/// Returns the job-kind command that was invoked and its arguments, if any.
fn of_kind(matches: &ArgMatches) -> Option<(&'static JobCommand, &ArgMatches)> {
    let (first, own) = matches.subcommand()?;
    all().find_map(|command| match command.name.split_once(' ') {
        None => (command.name == first).then_some((command, own)),
        Some((group, name)) => {
            let (second, own) = own.subcommand()?;
            ((group, name) == (first, second)).then_some((command, own))
        }
    })
}

/// Parses the arguments of this process.
///
/// # Errors
/// Returns clap's error for invalid arguments, and also for `--help` and `--version`.
pub fn parse() -> Result<Cli, clap::Error> {
    let matches = command().try_get_matches()?;
    refuse_cluster(&matches)?;
    read(&matches)
}

/// Rejects `--cluster` for commands that start their own cluster. `EVORING_CLUSTER` is allowed,
/// since it may be set for other commands.
fn refuse_cluster(matches: &ArgMatches) -> Result<(), clap::Error> {
    let Some((name, own)) = matches.subcommand() else {
        return Ok(());
    };
    let is_given = own.value_source("cluster") == Some(ValueSource::CommandLine);
    let starts_one = ["run", "local"].contains(&name) || of_kind(matches).is_some();
    if !is_given || !starts_one {
        return Ok(());
    }
    let message = format!(
        "`evoring {name}` starts a cluster of its own: omit --cluster, or use `evoring submit JOB.toml --follow`"
    );
    Err(command().error(ErrorKind::ArgumentConflict, message))
}

fn read(matches: &ArgMatches) -> Result<Cli, clap::Error> {
    let Some((command, own)) = of_kind(matches) else {
        return Cli::from_arg_matches(matches);
    };
    let value = |option: &JobOption| {
        own.get_one::<String>(option.name)
            .cloned()
            .unwrap_or_default()
    };
    let values: Vec<String> = command
        .arguments
        .iter()
        .chain(command.options)
        .map(value)
        .collect();
    Ok(Cli {
        global: Global::from_arg_matches(own)?,
        command: Command::OfKind(KindArgs {
            name: command.name,
            job_file: (command.job_file)(&values),
            options: RunOptions::from_arg_matches(own)?,
        }),
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::job_file::JobFile;

    // `--cluster` is rejected by exactly the commands that start a cluster.
    #[test]
    fn commands_with_a_cluster_of_their_own() {
        let check = |line: &str| {
            let words = std::iter::once("evoring").chain(line.split(' '));
            refuse_cluster(&command().get_matches_from(words)).map_err(|error| error.to_string())
        };
        for line in [
            "run job.toml --cluster a",
            "local --cluster a",
            "function --cluster a",
        ] {
            let error = check(line).unwrap_err();
            assert!(
                error.contains("starts a cluster of its own"),
                "{line}: {error}"
            );
        }
        for line in [
            "run job.toml",
            "jobs --cluster a",
            "submit job.toml --cluster a",
        ] {
            check(line).unwrap();
        }
    }

    // The full definition is consistent, each kind's command generates a valid job file by default,
    // and options reach that file.
    #[test]
    fn kinds_bring_whole_commands() {
        command().debug_assert();
        let parsed = |words: &[&str]| {
            let words = std::iter::once(&"evoring").chain(words);
            match read(&command().get_matches_from(words)).unwrap().command {
                Command::OfKind(arguments) => arguments,
                other => panic!("{other:?}"),
            }
        };
        for command in all() {
            let required = command
                .arguments
                .iter()
                .filter(|argument| argument.default.is_none());
            let words = command
                .name
                .split(' ')
                .chain(required.map(|argument| argument.name));
            let arguments = parsed(&words.collect::<Vec<_>>());
            JobFile::from_command(arguments.name, arguments.job_file).unwrap();
        }
        let arguments = parsed(&["function", "onemax", "--dimensions", "77", "--workers", "3"]);
        assert!(arguments.job_file.contains("dimensions = 77"));
        assert_eq!(arguments.options.cluster.workers, 3);
        let wrong = parsed(&["function", "sphere", "--population-size", "x"]);
        let error = JobFile::from_command(wrong.name, wrong.job_file).unwrap_err();
        assert!(error.message.contains("evoring function:"), "{error}");
    }
}
