//! Grouped command list for `evoring --help`. clap has headings for options, but not for subcommands.

use clap::Command;
use clap::builder::StyledStr;
use std::fmt::Write as _;

/// `--help` heading for the subcommands that job kinds register.
const METHODS: &str = "Built-in methods";

/// `--help` headings and their subcommands, in order. Unlisted subcommands go under [`METHODS`].
const GROUPS: [(&str, &[&str]); 7] = [
    ("Run jobs", &["run", "map", "submit", "cancel", "label"]),
    (METHODS, &[]),
    (
        "Inspect jobs",
        &["jobs", "show", "logs", "explain", "fetch", "plot", "replay"],
    ),
    (
        "Monitor a cluster",
        &["top", "ui", "workers", "events", "tensorboard", "health"],
    ),
    (
        "Manage a cluster",
        &["local", "init", "join", "leave", "drain", "cluster"],
    ),
    ("Manage access", &["login", "token", "revoke", "quota"]),
    ("Shell", &["completions"]),
];

/// Returns `command` with a help template that lists its subcommands under headings.
pub fn with_grouped_commands(command: Command) -> Command {
    let header = command.get_styles().get_header();
    let literal = command.get_styles().get_literal();
    let visible = || command.get_subcommands().filter(|sub| !sub.is_hide_set());
    let width = visible().map(|sub| sub.get_name().len()).max().unwrap_or(0);
    let is_listed = |name: &str| GROUPS.iter().any(|(_, names)| names.contains(&name));

    let mut template = StyledStr::from("{about-with-newline}\n{usage-heading} {usage}\n");
    for (heading, names) in GROUPS {
        let listed = names
            .iter()
            .filter_map(|name| command.find_subcommand(name));
        let unlisted = visible().filter(|sub| heading == METHODS && !is_listed(sub.get_name()));
        // Writing to a string cannot fail.
        let _ = writeln!(template, "\n{header}{heading}:{header:#}");
        for sub in listed.chain(unlisted) {
            let name = sub.get_name();
            let about = sub.get_about().cloned().unwrap_or_default();
            let _ = writeln!(template, "  {literal}{name:width$}{literal:#}  {about}");
        }
    }
    let _ = write!(
        template,
        "\n{header}Options:{header:#}\n{{options}}{{after-help}}"
    );
    command.help_template(template)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::args::Cli;
    use clap::CommandFactory as _;

    #[test]
    fn groups_list_exactly_the_commands_of_the_platform() {
        let cli = Cli::command();
        let visible = cli.get_subcommands().filter(|sub| !sub.is_hide_set());
        let mut defined: Vec<&str> = visible.map(Command::get_name).collect();
        let mut listed = GROUPS.map(|(_, names)| names).concat();
        defined.sort_unstable();
        listed.sort_unstable();
        assert_eq!(listed, defined);
    }

    #[test]
    fn unlisted_commands_are_built_in_methods() {
        let cli = Cli::command().subcommand(Command::new("distill").about("Distill a model"));
        let help = with_grouped_commands(cli).render_help().to_string();
        let methods = "Built-in methods:\n  distill      Distill a model\n\n";
        assert!(help.contains(methods), "{help}");
        assert!(help.contains("Options:\n      --json"), "{help}");
    }
}
