//! Job file parser. Errors name the file, line, field, expected value and closest valid name. See
//! `docs/job-file.md` for the fields.
//!
//! [`parse`] is pure, never panics, and reports all errors at once. The client resolves relative
//! paths with [`with_absolute_paths`] before submitting.

pub(crate) mod data;
pub(crate) mod network;
mod paths;
pub(crate) mod training;

#[cfg(test)]
mod suggestion_tests;
#[cfg(test)]
mod tests;
#[cfg(test)]
mod trust_tests;

pub use input::{Input, InputKind, TORCHSCRIPT_DENIED, Trust};
pub use paths::{parse_blob_ref, reject_tilde, replace_field};

use crate::kind::{JobDriver, KindEntry};
use crate::kinds::newest;
use evoring_jobs_api::job_file::{input, reader, words};
use evoring_protocol::byte_size::{EXPECTED_BYTES, parse_bytes};
use evoring_protocol::job::{PRIORITIES, Policy, Resources};
use evoring_protocol::limits::JOB_FILE_BYTES;
use evoring_protocol::numerics::GpuRequirement;
use reader::{Lines, Reader};
use toml_parser::lexer::{Token, TokenKind};

pub use evoring_jobs_api::job_file::did_you_mean;
pub use reader::Section;

/// Maximum TOML tokens per job file. The parser allocates up to 1,100 bytes per token, so this
/// bounds coordinator memory. A fully specified 256-layer network needs under 9,000.
const MAX_TOKENS: usize = 1 << 14;

/// Validation errors of a job file, one per line.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{}", .messages.join("\n"))]
pub struct JobFileError {
    /// Error messages, each of the form `FILE:LINE: field: expected …, got …; did you mean …?`.
    pub messages: Vec<String>,
}

/// A validated job.
#[derive(Debug, Clone, PartialEq)]
pub struct JobSpec {
    /// Display name of the job.
    pub name: String,
    /// Job kind, as named in the job file.
    pub kind: String,
    /// Minimum number of worker slots that the job needs at once, one per training rank.
    pub min_ranks: u32,
    /// Resources requested per task or rank.
    pub resources: Resources,
    /// Priority, result verification rate and speculative execution setting of the job.
    pub policy: Policy,
    /// The job's driver in its initial state.
    pub driver: JobDriver,
}

/// Parses and validates a job file of at most [`evoring_protocol::limits::JOB_FILE_BYTES`].
///
/// Accepts everything that an operator may submit; see [`parse_as`].
pub fn parse(file: &str, text: &str) -> Result<JobSpec, JobFileError> {
    parse_as(file, text, Trust::Operator)
}

/// Like [`parse`], but also rejects the inputs that `trust` does not allow.
pub fn parse_as(file: &str, text: &str, trust: Trust) -> Result<JobSpec, JobFileError> {
    read(file, text, trust)?.job
}

/// Returns a job file's keys that name input files. Keys after an error may be missing.
pub fn inputs(text: &str) -> Vec<Input> {
    read("", text, Trust::Operator).map_or(Vec::new(), |parsed| parsed.inputs)
}

/// Resolves a job file's relative paths against `folder`, its absolute directory, preserving line
/// numbers. Fails on invalid TOML or a path starting with `~`; other errors are left to [`parse`].
pub fn with_absolute_paths(file: &str, text: &str, folder: &str) -> Result<String, JobFileError> {
    // Drop the first parse before the second, so that only one document is in memory.
    let inputs = read(file, text, Trust::Operator)?.inputs;
    let resolved = paths::resolve(file, text, folder, inputs);
    resolved.map_err(|message| JobFileError {
        messages: vec![message],
    })
}

/// Result of reading a syntactically valid job file.
struct Parsed {
    job: Result<JobSpec, JobFileError>,
    inputs: Vec<Input>,
    /// Every job file key that the parser looked up, as `section.field`.
    #[cfg_attr(not(test), expect(dead_code))]
    fields: Vec<String>,
}

/// Reads a job file. Fails only if the text is too large or not TOML.
fn read(file: &str, text: &str, trust: Trust) -> Result<Parsed, JobFileError> {
    let file: String = file.chars().filter(|c| !c.is_control()).take(200).collect();
    if let Some(excess) = exceeded_limit(text) {
        let messages = vec![format!("{file}:1: expected a job file of at most {excess}")];
        return Err(JobFileError { messages });
    }
    let lines = Lines::new(text);
    let document = match toml_edit::Document::parse(text) {
        Ok(document) => document,
        Err(error) => {
            let line = lines.line(error.span().map_or(0, |span| span.start));
            let message = format!(
                "{file}:{line}: not TOML: {}",
                error.message().replace('\n', " ")
            );
            let messages = vec![message];
            return Err(JobFileError { messages });
        }
    };
    let reader = Reader::new(&file, lines, trust);
    let job = match reader.check_depth(document.as_item()) {
        true => job(&reader, document.as_table()),
        false => None,
    };
    let inputs = reader.inputs.take();
    let (messages, fields) = reader.finish();
    let job = job.filter(|_| messages.is_empty());
    Ok(Parsed {
        job: job.ok_or(JobFileError { messages }),
        inputs,
        fields,
    })
}

/// Describes the byte or token limit that a job file's `text` exceeds, if any.
fn exceeded_limit(text: &str) -> Option<String> {
    if text.len() > JOB_FILE_BYTES {
        return Some(format!("{JOB_FILE_BYTES} bytes, got {}", text.len()));
    }
    let pieces = count_tokens(text);
    let is_excessive = pieces > MAX_TOKENS;
    is_excessive.then(|| format!("{MAX_TOKENS} TOML tokens, got {pieces}; shorten its lists"))
}

/// Counts TOML tokens. A string is one token regardless of length.
fn count_tokens(text: &str) -> usize {
    let tokens = toml_parser::Source::new(text).lex();
    let has_meaning =
        |token: &Token| !matches!(token.kind(), TokenKind::Whitespace | TokenKind::Eof);
    tokens.filter(has_meaning).count()
}

/// Builds a job from a job file's top-level table. Returns `None` only after reporting an error.
fn job(reader: &Reader<'_>, table: &toml_edit::Table) -> Option<JobSpec> {
    let mut top = reader.top(table);
    let name = top.name("name");
    let kinds: Vec<(&str, &KindEntry)> = newest().map(|kind| (kind.name, kind)).collect();
    let kind = top.choice_without_default("kind", &kinds)?;
    let job = (kind.read)(&mut top, name.as_deref().unwrap_or_default());
    let gpu = gpu_requirement(&mut top, kind);
    let policy = policy(&mut top);
    top.finish();
    let (driver, min_ranks) = job?;
    Some(JobSpec {
        name: name?,
        kind: kind.name.to_owned(),
        min_ranks,
        resources: Resources { gpu },
        policy,
        driver,
    })
}

/// Reads a job file's `priority`, `verify` and `speculate` keys.
fn policy(top: &mut Section<'_>) -> Policy {
    Policy {
        priority: priority(top),
        verify: top.number("verify", 0.0, 0.0..=1.0),
        speculate: top.boolean("speculate", false),
    }
}

fn priority(top: &mut Section<'_>) -> i32 {
    let Some(field) = top.field("priority") else {
        return 0;
    };
    let number = field.value.as_integer();
    let number = number.and_then(|number| i32::try_from(number).ok());
    let number = number.filter(|number| PRIORITIES.contains(number));
    if number.is_none() {
        let (first, last) = (PRIORITIES.start(), PRIORITIES.end());
        top.invalid(
            "priority",
            field,
            &format!("an integer from {first} to {last}"),
        );
    }
    number.unwrap_or(0)
}

/// Parses the `gpus` and `gpu_memory` keys.
fn gpu_requirement(top: &mut Section<'_>, kind: &KindEntry) -> Option<GpuRequirement> {
    let gpus = top.count("gpus", 0, 0..=1);
    if gpus > 0 && !kind.uses_gpus {
        let expected = format!("0, as jobs of kind {} run on CPUs only", kind.name);
        if let Some(field) = top.find("gpus") {
            top.invalid("gpus", field, &expected);
        }
    }
    let memory = bytes(top, "gpu_memory");
    if let Some(field) = top.find("gpu_memory").filter(|_| gpus == 0) {
        top.invalid("gpu_memory", field, "`gpus = 1` to be set as well");
    }
    (gpus > 0).then(|| GpuRequirement {
        memory_mib: memory.unwrap_or(0).div_ceil(1 << 20) as u32,
    })
}

/// Parses a memory size in bytes.
pub(crate) fn bytes(section: &mut Section<'_>, name: &'static str) -> Option<u64> {
    let field = section.field(name)?;
    let bytes = field.value.as_str().and_then(parse_bytes);
    if bytes.is_none() {
        section.invalid(name, field, EXPECTED_BYTES);
    }
    bytes
}
