//! Measures the gang admission rate of three coordinators with 10,000 trainings queued for 1,000
//! workers, and the idle time of slots between gangs. Uses the real clock.

use crate::cluster::{Cluster, Task, percentile};
use crate::group::Group;
use evoring_jobs::job_file::JobSpec;
use evoring_protocol::event::EventKind;
use serde_json::{Value, json};
use std::time::Instant;

const WORKERS: u64 = 1_000;
const SLOTS: u32 = 8;
const QUEUED: u64 = 10_000;
/// Training duration at which the coordinators are the bottleneck.
const SHORT_MS: u64 = 10;
/// Training duration at which the slots are the bottleneck.
const LONG_MS: u64 = 2_000;
/// World sizes that the trainings cycle through.
const RANKS: [u32; 8] = [1, 2, 4, 8, 1, 2, 16, 32];
const LARGEST: u32 = 1_024;
const OWNERS: u64 = 4;
/// Number of rounds whose median rate is reported.
const ROUNDS: usize = 3;

struct Run {
    /// Number of trainings admitted in `seconds`.
    admitted: u64,
    seconds: f64,
    /// Milliseconds that each slot was idle before its next rank started.
    waits: Vec<f64>,
}

fn spec(ranks: u32) -> JobSpec {
    let text = format!(
        "name = \"g\"\nkind = \"train.command\"\n[program]\ncommand = [\"x\"]\n[train]\nranks = {ranks}\n"
    );
    evoring_jobs::job_file::parse("job.toml", &text).unwrap()
}

/// Runs trainings of `training_ms` each until `until` of them have been admitted.
fn run(training_ms: u64, until: u64) -> Run {
    let specs = RANKS.map(spec);
    let takes = move |task: Task<'_>| matches!(task, Task::Rank(_)).then_some(training_ms);
    let mut cluster = Cluster::new((WORKERS, SLOTS), Some(Group::new()), takes);
    cluster.keeps_events = true;
    // No training finishes during submission, because the clock does not advance.
    for number in 0..QUEUED {
        let owner = format!("owner-{}", number % OWNERS);
        cluster.submit(&specs[(number % RANKS.len() as u64) as usize], &owner);
    }
    cluster.waits.clear();
    let (began, from_ms) = (Instant::now(), cluster.now_ms);
    let mut run = Run {
        admitted: 0,
        seconds: 0.0,
        waits: Vec::new(),
    };
    let mut seen = cluster.events.len();
    while run.admitted < until {
        while cluster.now_ms < from_ms + began.elapsed().as_millis() as u64 {
            cluster.advance();
        }
        run.seconds = began.elapsed().as_secs_f64();
        for (_, kind) in &cluster.events[seen..] {
            match kind {
                EventKind::RosterCommitted { .. } => run.admitted += 1,
                EventKind::JobFailed { error, .. } => panic!("{error}"),
                _ => {}
            }
        }
        seen = cluster.events.len();
        assert!(
            run.seconds < 120.0,
            "only {} of {until} trainings started",
            run.admitted
        );
    }
    run.waits = std::mem::take(&mut cluster.waits);
    run
}

/// Returns the simulated seconds until a gang that needs an eighth of all slots starts from the
/// middle of a queue of small ten-second gangs, and until the last gang starts.
fn largest() -> (f64, f64) {
    let specs = RANKS.map(spec);
    let takes = |task: Task<'_>| matches!(task, Task::Rank(_)).then_some(10_000);
    let mut cluster = Cluster::new((WORKERS, SLOTS), None, takes);
    cluster.keeps_events = true;
    let mut largest = None;
    for number in 0..QUEUED {
        let owner = format!("owner-{}", number % OWNERS);
        if number == QUEUED / 2 {
            largest = Some(cluster.submit(&spec(LARGEST), &owner));
        }
        cluster.submit(&specs[(number % RANKS.len() as u64) as usize], &owner);
    }
    let from_ms = cluster.now_ms;
    let began = |cluster: &Cluster| {
        let rosters = cluster
            .events
            .iter()
            .filter_map(|(time_ms, kind)| match kind {
                EventKind::RosterCommitted { job, .. } => Some((*time_ms, Some(*job) == largest)),
                _ => None,
            });
        rosters.collect::<Vec<_>>()
    };
    while began(&cluster).len() as u64 <= QUEUED {
        (0..5_000).for_each(|_| cluster.advance());
        assert!(cluster.now_ms < from_ms + 1_000_000);
    }
    let all = began(&cluster);
    let seconds = |time_ms: u64| (time_ms - from_ms) as f64 / 1e3;
    let its = all.iter().find(|(_, is_largest)| *is_largest).unwrap();
    (seconds(its.0), seconds(all.last().unwrap().0))
}

pub fn measure() -> Value {
    let (largest_s, last_s) = largest();
    let short = [(); ROUNDS].map(|()| run(SHORT_MS, QUEUED * 8 / 10));
    let mut rates = short.map(|run| (run.admitted as f64 / run.seconds).round());
    let mut long = run(LONG_MS, QUEUED * 8 / 10);
    json!({
        "workers": WORKERS, "slots": WORKERS * u64::from(SLOTS), "queued": QUEUED,
        "admitted per second": percentile(&mut rates, 50), "by round": rates,
        "ms from idle slots to ranks, median": percentile(&mut long.waits, 50),
        "p99": percentile(&mut long.waits, 99),
        "per second then": (long.admitted as f64 / long.seconds).round(),
        "ranks of the largest": LARGEST, "it begins after s": largest_s, "the last one": last_s,
    })
}
