//! Measures the placement rate of one-second evaluations on 10,000 workers, with 1,000 and with
//! 1,000,000 queued.

use crate::cluster::{Cluster, percentile};
use serde_json::{Value, json};

const WORKERS: u64 = 10_000;
const ITEM_MS: u64 = 1_000;
/// Number of placements measured after the warm-up.
const PLACED: u64 = 200_000;
/// A job of 50 evaluations: each owner has one such job with 1,000 evaluations queued, and a
/// thousand with 1,000,000.
const JOB: &str = "name = \"many\"\nkind = \"evolve.function\"\n[function]\nname = \"sphere\"\ndimensions = 2\n[search]\npopulation_size = 50\ngenerations = 0\n";
const JOB_ITEMS: u64 = 50;
const OWNERS: u64 = 20;
/// Number of rounds whose medians are reported; each round measures both queue lengths.
const ROUNDS: usize = 5;

/// Returns placements per second, and the median and p99 decision time in microseconds.
fn with_queue(queued: u64) -> [f64; 3] {
    let spec = evoring_jobs::job_file::parse("job.toml", JOB).unwrap();
    let mut cluster = Cluster::new((WORKERS, 1), None, |_| Some(ITEM_MS));
    let until = |cluster: &mut Cluster, placed: u64| {
        while cluster.placed < placed {
            while cluster.submitted * JOB_ITEMS < cluster.placed + queued {
                let owner = format!("owner-{}", cluster.submitted % OWNERS);
                cluster.submit(&spec, &owner);
            }
            cluster.advance();
        }
    };
    until(&mut cluster, 2 * WORKERS);
    let from = cluster.placed;
    cluster.busy = 0.0;
    cluster.decisions.clear();
    until(&mut cluster, from + PLACED);
    let placed = (cluster.placed - from) as f64;
    let [median, p99] = [50, 99].map(|part| percentile(&mut cluster.decisions, part));
    [placed / cluster.busy, median, p99]
}

pub fn measure() -> Value {
    let rounds = [(); ROUNDS].map(|()| [1_000, 1_000_000].map(with_queue));
    let medians = |queue: usize| {
        [0, 1, 2].map(|figure| percentile(&mut rounds.map(|round| round[queue][figure]), 50))
    };
    let [few, few_median, few_p99] = medians(0);
    let [many, many_median, many_p99] = medians(1);
    json!({
        "per second, 1,000,000 queued, by round": rounds.map(|round| round[1][0].round()),
        "workers": WORKERS, "owners": OWNERS, "per second, 1,000 queued": few.round(),
        "per second, 1,000,000 queued": many.round(), "us, p99, 1,000 queued": few_p99,
        "us, p99, 1,000,000 queued": many_p99, "times": many_p99 / few_p99,
        "us, median": [few_median, many_median],
    })
}
