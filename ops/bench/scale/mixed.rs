//! Simulates a lab's working day, with bursts of trainings and searches that always have
//! evaluations queued. Compares one shared queue with two pools of half the slots each.

use crate::cluster::{Cluster, Task, percentile};
use crate::plot::{self, Minutes};
use evoring_coordinator::leader::{Query, QueryResult};
use evoring_coordinator::scheduler::Now;
use evoring_jobs::job_file::JobSpec;
use evoring_jobs::random::{Purpose, Stream};
use evoring_protocol::client::JobStatus;
use evoring_protocol::event::{EventKind, RosterEnd};
use evoring_protocol::{ItemIndex, JobId};
use serde_json::{Value, json};
use std::collections::BTreeMap;

const WORKERS: u64 = 8;
const SLOTS: u32 = 8;
const DAY_MS: u64 = 8 * 3_600_000;
/// Bursts of trainings, as `(hour, count)`.
const BURSTS: [(u64, u64); 6] = [(0, 5), (1, 8), (2, 3), (4, 10), (5, 5), (6, 6)];
const RANKS: [u32; 4] = [2, 4, 8, 16];
/// Range of training durations in milliseconds.
const TRAINING_MS: (f64, f64) = (300_000.0, 2_400_000.0);
const ITEM_MS: (f64, f64) = (5_000.0, 30_000.0);
const SEARCHES: usize = 6;

fn between(range: (f64, f64), seed: u64, number: u64) -> u64 {
    let at = Stream::new(seed, Purpose::Graph, 0, number).uniform();
    (range.0 + at * (range.1 - range.0)) as u64
}

struct Pool {
    cluster: Cluster,
    /// Submission time of each training in milliseconds.
    submitted: BTreeMap<JobId, u64>,
    minutes: Minutes,
}

impl Pool {
    fn new(workers: u64) -> Self {
        let takes = |task: Task<'_>| {
            Some(match task {
                // All ranks of a training take the same time.
                Task::Rank(assignment) => between(TRAINING_MS, 1, assignment.job.0),
                Task::Item(assignment, ItemIndex(index), ..) => between(
                    ITEM_MS,
                    assignment.job.0 ^ u64::from(assignment.demand.0) << 32,
                    index.into(),
                ),
            })
        };
        let mut cluster = Cluster::new((workers, SLOTS), None, takes);
        cluster.keeps_events = true;
        Self {
            cluster,
            submitted: BTreeMap::new(),
            minutes: Vec::new(),
        }
    }

    /// Returns the number of finished trainings and the number of preemptions.
    fn trainings(&self) -> (usize, usize) {
        let leader = &self.cluster.leader;
        let is_finished = |job: &&JobId| {
            let now = Now {
                mono_ms: self.cluster.now_ms,
                wall_ms: 0,
            };
            let answer = leader.query(Query::Job(**job), now);
            matches!(answer, Ok(QueryResult::Job(view)) if view.status == JobStatus::Finished)
        };
        let left = |(_, kind): &&(u64, EventKind)| {
            let EventKind::RosterBroken { cause, .. } = kind else {
                return false;
            };
            matches!(cause, RosterEnd::Preempted { .. })
        };
        let finished = self.submitted.keys().filter(is_finished).count();
        (finished, self.cluster.events.iter().filter(left).count())
    }

    fn note_owners(&mut self) {
        let leader = &self.cluster.leader;
        let owners = leader.scheduler().unwrap().owners(leader.state());
        let owners = owners
            .into_iter()
            .map(|view| (view.owner.unwrap_or_default(), view.slots));
        self.minutes.push(owners.collect());
    }

    /// Returns the slot utilization (0 to 1) and the queue wait of each training in seconds.
    fn measured(&self, workers: u64) -> (f64, Vec<f64>) {
        let slots = (workers * u64::from(SLOTS)) as f64;
        let began = |(time_ms, kind): &(u64, EventKind)| match kind {
            EventKind::RosterCommitted { job, roster, .. } if roster.0 == 1 => {
                let since_ms = self.submitted.get(job)?;
                Some((time_ms - since_ms) as f64 / 1e3)
            }
            _ => None,
        };
        let waits: Vec<f64> = self.cluster.events.iter().filter_map(began).collect();
        assert!(
            waits.len() * 10 >= self.submitted.len() * 8,
            "most trainings should start within the day"
        );
        (self.cluster.slot_ms as f64 / DAY_MS as f64 / slots, waits)
    }
}

fn training(number: u64) -> JobSpec {
    let ranks = RANKS[(number % RANKS.len() as u64) as usize];
    let text = format!(
        "name = \"t\"\nkind = \"train.command\"\n[program]\ncommand = [\"x\"]\n[train]\nranks = {ranks}\n"
    );
    evoring_jobs::job_file::parse("job.toml", &text).unwrap()
}

/// Simulates the day, with the trainings on the first pool and the searches on the last.
fn day(pools: &mut [Pool]) {
    let search = "name = \"s\"\nkind = \"evolve.function\"\n[function]\nname = \"sphere\"\n[search]\npopulation_size = 60\ngenerations = 900\n";
    let search = evoring_jobs::job_file::parse("job.toml", search).unwrap();
    let last = pools.len() - 1;
    for number in 0..SEARCHES {
        pools[last]
            .cluster
            .submit(&search, &format!("searcher-{number}"));
    }
    let mut trainings = 0;
    for ms in 0..DAY_MS {
        for (hour, count) in BURSTS {
            if ms == hour * 3_600_000 + 60_000 {
                for number in trainings..trainings + count {
                    let now_ms = pools[0].cluster.now_ms;
                    let owner = format!("trainer-{}", number % 5);
                    let job = pools[0].cluster.submit(&training(number), &owner);
                    pools[0].submitted.insert(job, now_ms);
                }
                trainings += count;
            }
        }
        pools.iter_mut().for_each(|pool| pool.cluster.advance());
        if ms % 60_000 == 0 {
            pools.iter_mut().for_each(Pool::note_owners);
        }
    }
}

pub fn measure() -> Value {
    let mut shared = [Pool::new(WORKERS)];
    day(&mut shared);
    let groups = [
        ("trainer", "trainings (five users)", "#D55E00"),
        ("searcher", "searches (six users)", "#0072B2"),
    ];
    let drawn = plot::draw(&shared[0].minutes, WORKERS as u32 * SLOTS, &groups);
    let to = concat!(env!("CARGO_TARGET_TMPDIR"), "/busy-day.svg");
    std::fs::write(to, drawn).unwrap();
    let mut apart = [Pool::new(WORKERS / 2), Pool::new(WORKERS / 2)];
    day(&mut apart);
    let (busy, mut waits) = shared[0].measured(WORKERS);
    let (for_trainings, mut waits_apart) = apart[0].measured(WORKERS / 2);
    let (for_searches, _) = apart[1].measured(WORKERS / 2);
    let busy_apart = (for_trainings + for_searches) / 2.0;
    let mean = |waits: &[f64]| waits.iter().sum::<f64>() / waits.len() as f64;
    json!({
        "trainings": shared[0].submitted.len(),
        "finished, and sent away, one queue": shared[0].trainings(), "two pools": apart[0].trainings(),
        "picture": to, "slots": WORKERS * u64::from(SLOTS), "hours": DAY_MS / 3_600_000,
        "% busy, pool of trainings": 100.0 * for_trainings, "pool of searches": 100.0 * for_searches,
        "% busy, one queue": 100.0 * busy, "% busy, two pools": 100.0 * busy_apart,
        "s that trainings wait, mean, one queue": mean(&waits), "s, two pools": mean(&waits_apart),
        "p95, one queue": percentile(&mut waits, 95), "p95, two pools": percentile(&mut waits_apart, 95),
    })
}
