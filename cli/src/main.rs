//! Entry point: runs a command and maps its result to an exit code.

#![deny(clippy::print_stdout, clippy::print_stderr)]

use evoring::commands;
use evoring::exit::{Exit, Failure};
use evoring::kind_commands;
use evoring::output::print_stderr;
use std::process::ExitCode;

fn main() -> ExitCode {
    let (json, result) = match kind_commands::parse() {
        Ok(cli) => (cli.global.json, commands::execute(cli)),
        // `--help` and `--version` are not errors.
        Err(error) if !error.use_stderr() => error.exit(),
        Err(error) => {
            // Parsing failed, so look for `--json` manually.
            let json = std::env::args_os()
                .skip(1)
                .any(|argument| argument == "--json");
            if !json {
                error.exit();
            }
            let message = error.render().to_string();
            let message = message.trim_end().trim_start_matches("error: ");
            (json, Err(Failure::usage(message)))
        }
    };
    match result {
        Ok(exit) => ExitCode::from(exit as u8),
        Err(failure) => {
            if failure.exit == Exit::Ok {
                // Standard output was closed by its reader; exit quietly.
            } else if json {
                let error =
                    serde_json::json!({ "code": failure.exit.name(), "message": failure.message });
                print_stderr(serde_json::json!({ "error": error }));
            } else {
                print_stderr(format_args!("evoring: {failure}"));
            }
            ExitCode::from(failure.exit as u8)
        }
    }
}
