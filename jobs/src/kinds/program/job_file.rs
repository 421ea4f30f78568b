//! The section `[program]` of a job file.

use super::call::{Program, RUN, RunCall, Start};
use crate::driver::{Call, Demand, ItemRule};
use crate::job_file::{InputKind, Section, blob_of, bytes};
use crate::step::call;
use evoring_protocol::Digest;
use serde::{Deserialize, Serialize};

/// Arguments of a program.
const ARGUMENTS: usize = 1_024;
/// Characters of an argument or a variable.
const ARGUMENT: usize = 32 << 10;
/// Variables of its environment.
const VARIABLES: usize = 256;

/// Variable of a program that runs without a network, and its value; workers give that a sandbox without one.
pub const NO_NETWORK: [&str; 2] = ["EVORING_NETWORK", "none"];

/// A program with what the cluster needs to know beside it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct ProgramSection {
    pub program: Program,
    /// Its folder, as an uploaded tar file.
    pub folder: Option<Digest>,
    /// Further attempts after a failure.
    pub retries: u32,
}

impl ProgramSection {
    /// Reads it; `None` where a defect was reported.
    /// Without `starts` the program is a rank of a gang, and has no items.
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
        // For all kinds it stands at the top.
        section.count("gpus", 0, 0..=0);
        let seconds = section.number("timeout", 0.0, 0.0..=1e8);
        let timeout_ms = (seconds > 0.0).then_some((seconds * 1e3).ceil() as u64);
        let memory_bytes = bytes(&mut section, "memory");
        let mut retries = 0;
        if has_items {
            retries = section.count("retries", 1, 0..=1_000);
            // Ranks of a gang meet over it.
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

    /// A map of the program to which more items can come; `input` is a file that items name lines of.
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
    let expected = format!("[\"PROGRAM\", \"ARGUMENT\", …], at most {ARGUMENTS} texts");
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
        section.wrong("command", field, &expected);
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
        let expected = format!("{{ NAME = \"VALUE\" }}, at most {VARIABLES} texts");
        section.wrong("env", field, &expected);
    }
    variables
}

/// `Some(None)` where there is none.
fn folder(section: &mut Section<'_>) -> Option<Option<Digest>> {
    let Some(field) = section.field("workdir") else {
        return Some(None);
    };
    let digest = field.value.as_str().and_then(blob_of);
    if digest.is_none() {
        section.declare_input("workdir", field, InputKind::Workdir);
        let expected = "a folder, which `evoring` uploads as blob:DIGEST";
        section.wrong("workdir", field, expected);
    }
    digest.map(Some)
}
