//! Fuzzing harness: runs a target on its corpus and on mutated inputs, and reports the first
//! failure.

use super::Target;
use super::mutate::{Random, mutated};
use std::fs::{self, File};
use std::io;
use std::os::unix::fs::FileExt;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::Path;
use std::time::{Duration, Instant};

/// Wall-clock time limit per input. Slower inputs are retried, so that a busy machine is not
/// mistaken for a slow decoder.
const TIME_LIMIT: Duration = Duration::from_secs(1);
/// Maximum number of runs of an input that exceeds the time limit.
const TRIES: usize = 3;

/// Measures the memory usage of the process.
pub trait MemoryMeter {
    /// Resets the peak and returns the number of bytes currently allocated.
    fn begin(&self) -> usize;
    /// Returns the peak number of bytes allocated since the last reset.
    fn peak(&self) -> usize;
}

/// A fuzzing corpus: file names and their contents.
pub type Corpus = Vec<(String, Vec<u8>)>;

/// Parameters of a fuzzing run.
#[derive(Debug, Clone, Copy)]
pub struct Plan {
    /// PRNG seed that determines all mutations.
    pub seed: u64,
    /// Number of mutated inputs to run.
    pub executions: u64,
}

/// An input on which a target fails.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Finding {
    /// Bytes of the failing input.
    pub input: Vec<u8>,
    /// Source of the input: a corpus file name or a mutation number.
    pub origin: String,
    /// Kind of failure.
    pub what: Fault,
}

/// A failure of a fuzz target.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Fault {
    /// The target panicked with this message.
    Panic(String),
    /// The target exceeded its memory limit.
    Memory {
        /// Peak memory usage in bytes.
        peak: usize,
        /// Memory limit in bytes for an input of this size.
        most: usize,
    },
    /// Every run exceeded the time limit. Holds the duration of the fastest run.
    Slow(Duration),
}

/// Reads a target's corpus directory, sorted by file name.
pub fn corpus(folder: &Path) -> io::Result<Corpus> {
    let mut corpus = Corpus::new();
    for entry in fs::read_dir(folder)? {
        let entry = entry?;
        let name = entry.file_name().to_string_lossy().into_owned();
        corpus.push((name, fs::read(entry.path())?));
    }
    corpus.sort();
    Ok(corpus)
}

/// Runs the corpus and then mutated inputs, stopping at the first failure. Each input is first
/// written to `last`, so that it survives a process abort.
pub fn run(
    target: &Target,
    corpus: &Corpus,
    plan: Plan,
    last: &File,
    meter: &impl MemoryMeter,
) -> io::Result<Option<Finding>> {
    for (name, input) in corpus {
        if let Some(what) = attempt(target, input, last, meter)? {
            return Ok(Some(finding(input, format!("corpus file {name}"), what)));
        }
    }
    let inputs: Vec<Vec<u8>> = corpus.iter().map(|(_, input)| input.clone()).collect();
    for execution in 0..plan.executions {
        let mut random = Random::new(plan.seed, target.name, execution);
        let input = mutated(&inputs, &mut random);
        if let Some(what) = attempt(target, &input, last, meter)? {
            return Ok(Some(finding(&input, format!("mutation {execution}"), what)));
        }
    }
    Ok(None)
}

fn finding(input: &[u8], origin: String, what: Fault) -> Finding {
    Finding {
        input: input.to_vec(),
        origin,
        what,
    }
}

/// Runs a target on one input and checks for panics and for exceeded memory or time limits.
pub fn attempt(
    target: &Target,
    input: &[u8],
    last: &File,
    meter: &impl MemoryMeter,
) -> io::Result<Option<Fault>> {
    last.set_len(input.len() as u64)?;
    last.write_all_at(input, 0)?;
    let most = target.per_byte * input.len() + target.constant;
    let mut least_time = Duration::MAX;
    for _ in 0..TRIES {
        let before = meter.begin();
        let began = Instant::now();
        let outcome = catch_unwind(AssertUnwindSafe(|| (target.run)(input)));
        least_time = least_time.min(began.elapsed());
        let peak = meter.peak().saturating_sub(before);
        if let Err(panic) = outcome {
            return Ok(Some(Fault::Panic(message(&*panic))));
        }
        if peak > most {
            return Ok(Some(Fault::Memory { peak, most }));
        }
        if least_time <= TIME_LIMIT {
            return Ok(None);
        }
    }
    Ok(Some(Fault::Slow(least_time)))
}

fn message(panic: &(dyn std::any::Any + Send)) -> String {
    let text = panic.downcast_ref::<&str>().map(|text| (*text).to_owned());
    text.or_else(|| panic.downcast_ref::<String>().cloned())
        .unwrap_or_else(|| "panic without a message".to_owned())
}
