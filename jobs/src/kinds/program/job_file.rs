//! The section `[program]` of a job file.

use super::call::{Program, RUN, RunCall, Start};
use crate::driver::{Call, Demand, ItemRule};
use crate::job_file::{InputKind, Section, bytes, parse_blob_ref};
use crate::step::call;
use evoring_protocol::Digest;
use serde::{Deserialize, Serialize};

/// Maximum number of program arguments.
const ARGUMENTS: usize = 1_024;
/// Maximum length of an argument or environment variable, in bytes.
const ARGUMENT: usize = 32 << 10;
/// Maximum number of environment variables.
const VARIABLES: usize = 256;

/// Environment variable and value that make workers run a program in a sandbox without network
/// access.
pub const NO_NETWORK: [&str; 2] = ["EVORING_NETWORK", "none"];

/// Parsed `[program]` section.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct ProgramSection {
    pub program: Program,
    /// Digest of the uploaded tar archive of the working directory.
    pub folder: Option<Digest>,
    /// Number of times a work item is retried after the program fails on it.
    pub retries: u32,
}

impl ProgramSection {
    /// Parses a job file's `[program]` section; `None` after an error. `starts` lists the allowed
    /// launch modes, and is empty for a program that runs once per training rank.
    pub(super) fn read(file: &mut Section<'_>, starts: &[(&str, Start)]) -> Option<Self> {
        let mut section = file.section("program");
        let command = command(&mut section);
        let has_items = !starts.is_empty();
        let start = match starts {
            [] => Start::Each,
            [(_, only)] => *only,
            several => section.choice("start", several[0].1, several),
        };
        let mut environment = environment(&mut section);
        let threads = section.count("cpus", 1, 1..=1_024);
        // `gpus` is a top-level key for all kinds.
        section.count("gpus", 0, 0..=0);
        let seconds = section.number("timeout", 0.0, 0.0..=1e8);
        let timeout_ms = (seconds > 0.0).then_some((seconds * 1e3).ceil() as u64);
        let memory_bytes = bytes(&mut section, "memory");
        let mut retries = 0;
        if has_items {
            retries = section.count("retries", 1, 0..=1_000);
            // Only map programs can disable the network; gang ranks need it to communicate.
            if !section.boolean("network", true)
                && let Some(environment) = &mut environment
            {
                let [name, value] = NO_NETWORK.map(str::to_owned);
                environment.push((name, value));
            }
        }
        let folder = folder(&mut section);
        section.finish();
        Some(Self {
            program: Program {
                command: command?,
                start,
                environment: environment?,
                timeout_ms,
                memory_bytes,
                threads,
            },
            folder: folder?,
            retries,
        })
    }

    /// Builds a request to run the program on `items`, to which more can be added later. `input` is
    /// the file that line items refer to.
    pub(super) fn open_map(&self, items: Vec<Vec<u8>>, input: Option<Digest>) -> Demand {
        let argument = RunCall {
            program: self.program.clone(),
            has_folder: self.folder.is_some(),
        };
        Demand::Map {
            items,
            call: Call {
                runs_user_code: true,
                ..call(
                    RUN,
                    &argument,
                    self.folder.into_iter().chain(input).collect(),
                )
            },
            rule: ItemRule::Program {
                retries: self.retries,
            },
            open: true,
        }
    }
}

fn command(section: &mut Section<'_>) -> Option<Vec<String>> {
    let expected = format!("[\"PROGRAM\", \"ARGUMENT\", …], at most {ARGUMENTS} strings");
    let Some(field) = section.field("command") else {
        section.missing("command", &expected, "nothing");
        return None;
    };
    let is_valid = |text: &str| text.len() <= ARGUMENT && !text.contains('\0');
    let texts = field.value.as_array().and_then(|array| {
        let texts = array.iter().map(|value| value.as_str().map(str::to_owned));
        texts.collect::<Option<Vec<String>>>()
    });
    let texts = texts.filter(|texts| {
        (1..=ARGUMENTS).contains(&texts.len())
            && !texts[0].is_empty()
            && texts.iter().all(|text| is_valid(text))
    });
    if texts.is_none() {
        section.invalid("command", field, &expected);
    }
    texts
}

fn environment(section: &mut Section<'_>) -> Option<Vec<(String, String)>> {
    let Some(field) = section.field("env") else {
        return Some(Vec::new());
    };
    let variables = field.value.as_table_like().and_then(|table| {
        let variables = table
            .iter()
            .map(|(name, value)| Some((name.to_owned(), value.as_str()?.to_owned())));
        variables.collect::<Option<Vec<_>>>()
    });
    let is_name = |name: &str| !name.is_empty() && !name.contains(['=', '\0']);
    let variables = variables.filter(|variables| {
        variables.len() <= VARIABLES
            && variables.iter().all(|(name, value)| {
                is_name(name) && name.len() + value.len() <= ARGUMENT && !value.contains('\0')
            })
    });
    if variables.is_none() {
        let expected = format!("{{ NAME = \"VALUE\" }}, at most {VARIABLES} variables");
        section.invalid("env", field, &expected);
    }
    variables
}

/// Parses `workdir`. Returns `Some(None)` if it is absent and `None` on error.
fn folder(section: &mut Section<'_>) -> Option<Option<Digest>> {
    let Some(field) = section.field("workdir") else {
        return Some(None);
    };
    let digest = field.value.as_str().and_then(parse_blob_ref);
    if digest.is_none() {
        section.declare_input("workdir", field, InputKind::Workdir);
        let expected = "a directory, which `evoring` uploads as blob:DIGEST";
        section.invalid("workdir", field, expected);
    }
    digest.map(Some)
}
