//! Measures the coordinator's CPU usage with 1,000 workers, both idle and computing one-second
//! items, and the `/metrics` latency after 1,000 jobs. The coordinator, connections and messages
//! are real; only the results are fake.

#![expect(clippy::unwrap_used, reason = "a benchmark")]
#![expect(clippy::disallowed_methods, reason = "real processes need clocks")]

#[path = "../../../coordinator/tests/support/mod.rs"]
mod support;

use evoring_protocol::SubmissionKey;
use evoring_protocol::client::{ClientReply, ClientRequest};
use std::time::{Duration, Instant};
use support::{Cluster, Plan, submission};

const AGENTS: usize = 1_000;
/// Number of jobs that finish before the metrics are scraped.
const JOBS: u64 = 1_000;
const SCRAPES: usize = 100;
const SHORT_JOB: &str = "name = \"short\"\nkind = \"evolve.function\"\n[function]\nname = \"sphere\"\n[search]\ngenerations = 1\npopulation_size = 4\n";
/// Duration of each CPU measurement.
const MEASURED: Duration = Duration::from_secs(20);
/// A job with 1,000 evaluations per generation; a few of them keep all workers busy.
const JOB: &str = "name = \"agents\"\nkind = \"evolve.function\"\n[function]\nname = \"sphere\"\n[search]\npopulation_size = 1000\n";
const LONG_JOBS: u8 = 5;

#[tokio::main]
async fn main() {
    let cluster = Cluster::start();
    let plan = Plan {
        item: Duration::from_secs(1),
        ..Plan::default()
    };
    let _workers: Vec<_> = (0..AGENTS)
        .map(|number| cluster.worker(&format!("w{number}"), 1, plan))
        .collect();
    let client = cluster.client().await;
    let connected = async || match client.ask(ClientRequest::Workers).await {
        ClientReply::Workers(workers) => workers.len(),
        other => panic!("{other:?}"),
    };
    while connected().await < AGENTS {
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
    let idle = cpu_percent(&cluster).await;
    for number in 0..JOBS {
        let mut key = [0; 16];
        key[..8].copy_from_slice(&number.to_le_bytes());
        let request = ClientRequest::Submit {
            key: SubmissionKey(key),
            file: "short.toml".to_owned(),
            text: SHORT_JOB.to_owned(),
            refuse_unless_fits: false,
        };
        submitted(client.ask(request).await);
    }
    let ended = || {
        let (_, page) = cluster.get("/metrics", "localhost");
        page.contains(&format!("jobs{{state=\"completed\"}} {JOBS}\n"))
    };
    while !ended() {
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
    let (scrape, series) = scrape(&cluster);
    for number in 1..=LONG_JOBS {
        submitted(client.ask(submission(number, JOB, false)).await);
    }
    // Wait until all workers are busy.
    tokio::time::sleep(Duration::from_secs(3)).await;
    let busy = cpu_percent(&cluster).await;
    println!(
        "{{\"agents\": {AGENTS}, \"% of a core, idle\": {idle:.1}, \"% of a core, items of 1 s\": {busy:.1}, \
         \"ms for the metrics, median\": {scrape:.1}, \"series\": {series}}}"
    );
}

fn submitted(reply: ClientReply) {
    assert!(matches!(reply, ClientReply::Submitted { .. }), "{reply:?}");
}

/// Returns the median `/metrics` latency in milliseconds and the number of series.
fn scrape(cluster: &Cluster) -> (f64, usize) {
    let mut series = 0;
    let mut times: Vec<f64> = (0..SCRAPES)
        .map(|_| {
            let began = Instant::now();
            let (_, page) = cluster.get("/metrics", "localhost");
            let took = began.elapsed().as_secs_f64() * 1e3;
            series = page
                .lines()
                .filter(|line| line.starts_with("evoring_"))
                .count();
            took
        })
        .collect();
    times.sort_by(f64::total_cmp);
    (times[SCRAPES / 2], series)
}

/// Measures the coordinator's CPU usage in percent of one core.
async fn cpu_percent(cluster: &Cluster) -> f64 {
    let (before, began) = (cpu_seconds(cluster.process()), Instant::now());
    tokio::time::sleep(MEASURED).await;
    let used = cpu_seconds(cluster.process()) - before;
    100.0 * used / began.elapsed().as_secs_f64()
}

/// Returns the CPU time of a process in seconds.
fn cpu_seconds(process: u32) -> f64 {
    let text = std::fs::read_to_string(format!("/proc/{process}/stat")).unwrap();
    // Skip the command name, which may contain spaces.
    let (_, fields) = text.rsplit_once(") ").unwrap();
    let fields = fields.split(' ').skip(11).take(2);
    fields
        .map(|ticks| ticks.parse::<f64>().unwrap())
        .sum::<f64>()
        / 100.0
}
