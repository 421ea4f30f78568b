//! Synthetic jobs that clients submit: small and large pruning searches, an asynchronous search and
//! a command map.

use evoring_coordinator::state::Submission;
use evoring_jobs::job_file::{JobSpec, parse};
use evoring_protocol::{RequestKey, SubmissionKey};
use std::sync::OnceLock;

/// Number of pruning jobs, which differ only in their random seed.
const VARIANTS: u64 = 3;
/// Number of generations of a small and of a large job.
const GENERATIONS: [u64; 2] = [2, 4];

/// Job file that runs a command for each of 40 items.
const PROGRAM: &str = "name = 'program'\nkind = 'map.command'\n[program]\ncommand = ['score']\n[items]\narray = '1-40'\n";

fn job_file(seed: u64, generations: u64) -> String {
    format!(
        r#"
name = "made-up-{seed}"
kind = "evolve.prune"
seed = {seed}
[data]
folder = "/images"
num_classes = 3
fitness_images = 500
validation_images = 900
[network]
input_size = [1, 8, 8]
layers = [
    {{ type = "conv", filters = 4, kernel_size = 3 }},
    {{ type = "max-pool", kernel_size = 2 }},
    {{ type = "relu" }},
    {{ type = "flatten" }},
    {{ type = "dense", units = 24 }},
    {{ type = "relu" }},
    {{ type = "dense", units = 3 }},
]
[search]
population_size = 8
generations = {generations}
min_compression = 2
num_finalists = 2
[baselines]
l1_allocations = 2
"#
    )
}

/// Returns the job file of an asynchronous search, which extends one open map after each result.
fn open_job_file(generations: u64) -> String {
    format!(
        "name = \"open\"\nkind = \"evolve.function\"\n[function]\nname = \"sphere\"\n[search]\npopulation_size = 8\ngenerations = {generations}\nasynchronous = true\n"
    )
}

fn specs(is_large: bool) -> &'static [JobSpec] {
    static SPECS: OnceLock<[Vec<JobSpec>; 2]> = OnceLock::new();
    let made = SPECS.get_or_init(|| {
        let parsed = |text: String| {
            parse("made-up.toml", &text)
                .unwrap_or_else(|error| panic!("invalid synthetic job file: {error}"))
        };
        GENERATIONS.map(|generations| {
            let texts = (1..=VARIANTS).map(|seed| job_file(seed, generations));
            let texts = texts.chain([open_job_file(generations), PROGRAM.to_owned()]);
            texts.map(parsed).collect()
        })
    });
    &made[usize::from(is_large)]
}

/// Builds the submission for a key. The key also selects the job.
pub(super) fn submission(key: u64, is_large: bool, owner: String) -> Option<Submission> {
    let specs = specs(is_large);
    let spec = specs.get((key % specs.len() as u64) as usize)?.clone();
    Some(Submission::new(submission_key(key), spec, Some(owner)))
}

/// Derives a request key from a number.
pub(super) fn request_key(number: u64) -> RequestKey {
    RequestKey(u128::from(number).to_le_bytes())
}

pub(super) fn submission_key(key: u64) -> SubmissionKey {
    let mut bytes = [0; 16];
    bytes[..8].copy_from_slice(&key.to_le_bytes());
    SubmissionKey(bytes)
}
