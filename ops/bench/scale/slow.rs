//! Measures generation times of a search in which random evaluations take ten times as long, with
//! and without speculative execution.

use crate::cluster::{Cluster, Task, percentile};
use evoring_jobs::random::{Purpose, Stream};
use evoring_protocol::event::EventKind;
use serde_json::{Value, json};
use std::cell::Cell;
use std::rc::Rc;

const SLOTS: u32 = 100;
const GENERATIONS: u32 = 300;
const ITEM_MS: u64 = 1_000;
/// Fraction of evaluations that are stragglers, and their slowdown factor.
const SLOW: (f64, u64) = (0.02, 10);

struct Run {
    /// Duration of each generation in seconds.
    generations: Vec<f64>,
    /// Number of evaluations started, including speculative copies.
    begun: u64,
}

fn run(with_copies: bool) -> Run {
    let text = format!(
        "name = \"s\"\nkind = \"evolve.function\"\n[function]\nname = \"sphere\"\n[search]\npopulation_size = 100\ngenerations = {GENERATIONS}\n"
    );
    let spec = evoring_jobs::job_file::parse("job.toml", &text).unwrap();
    let (begun, number) = (Rc::new(Cell::new(0)), Cell::new(0));
    let counted = Rc::clone(&begun);
    let takes = move |task: Task<'_>| {
        let Task::Item(_, _, is_speculative) = task else {
            return None;
        };
        if is_speculative && !with_copies {
            return None;
        }
        counted.set(counted.get() + 1);
        number.set(number.get() + 1);
        let chance = Stream::new(3, Purpose::Graph, 0, number.get()).uniform();
        Some(ITEM_MS * if chance < SLOW.0 { SLOW.1 } else { 1 })
    };
    let mut cluster = Cluster::new((1, SLOTS), None, takes);
    cluster.keeps_events = true;
    cluster.submit(&spec, "somebody");
    let has_ended = |cluster: &Cluster| {
        matches!(
            cluster.events.last(),
            Some((_, EventKind::JobFinished { .. }))
        )
    };
    while !has_ended(&cluster) {
        cluster.advance();
        assert!(cluster.now_ms < 20_000_000);
    }
    let ends = cluster
        .events
        .iter()
        .filter_map(|(time_ms, kind)| match kind {
            EventKind::Progressed { .. } => Some(*time_ms),
            _ => None,
        });
    let ends: Vec<u64> = ends.collect();
    let generations = ends.windows(2).map(|pair| (pair[1] - pair[0]) as f64 / 1e3);
    Run {
        generations: generations.collect(),
        begun: begun.get(),
    }
}

pub fn measure() -> Value {
    let (mut with, mut without) = (run(true), run(false));
    let extra = with.begun as f64 / without.begun as f64 - 1.0;
    let [p99, p99_without] =
        [&mut with, &mut without].map(|run| percentile(&mut run.generations, 99));
    let [median, median_without] =
        [&mut with, &mut without].map(|run| percentile(&mut run.generations, 50));
    json!({
        "generations": GENERATIONS, "s of a generation, p99": p99, "without copies": p99_without,
        "median": median, "median without": median_without, "% more evaluations": 100.0 * extra,
    })
}
