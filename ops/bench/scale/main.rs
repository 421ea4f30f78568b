//! Coordinator scalability benchmarks: 10,000 workers with 1,000,000 queued evaluations; 10,000
//! trainings queued for 1,000 workers; a mixed workload on one queue versus two pools; stragglers;
//! and a flood of unauthenticated connections. Decision times cover only the coordinators, on one
//! core.
//!
//! `cargo bench -p evoring-coordinator --bench scale -- [placements|gangs|mixed|slow|strangers]`

#![expect(clippy::unwrap_used, reason = "a benchmark")]
#![expect(clippy::disallowed_methods, reason = "a benchmark needs a clock")]

mod cluster;
mod gangs;
mod group;
mod mixed;
mod placements;
mod plot;
mod slow;
mod strangers;

use serde_json::{Value, json};

/// Uses the same allocator as `evoring-coordinator`.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

/// Returns this process's peak resident memory in GB.
fn memory() -> f64 {
    let status = std::fs::read_to_string("/proc/self/status").unwrap();
    let line = status.lines().find(|line| line.starts_with("VmHWM"));
    let kilobytes = line.unwrap().split_whitespace().nth(1).unwrap();
    kilobytes.parse::<f64>().unwrap() / 1e6
}

fn main() {
    let wanted: Vec<String> = std::env::args()
        .skip(1)
        .filter(|word| !word.starts_with("--"))
        .collect();
    type Measure = fn() -> Value;
    let all: [(&str, Measure); 5] = [
        ("placements", placements::measure),
        ("gangs", gangs::measure),
        ("mixed", mixed::measure),
        ("slow", slow::measure),
        ("strangers", strangers::measure),
    ];
    let is_wanted = |name: &str| wanted.is_empty() || wanted.iter().any(|word| word == name);
    let measured = all.into_iter().filter(|(name, _)| is_wanted(name));
    let measured = measured.map(|(name, measure)| {
        let mut figures = measure();
        figures["GB, peak so far"] = json!(memory());
        (name.to_owned(), figures)
    });
    println!("{}", Value::Object(measured.collect()));
}
