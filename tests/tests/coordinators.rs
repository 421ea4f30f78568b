//! Under any coordinator fault, a job produces the same artifacts as a fault-free run with one
//! coordinator, no recorded result is recomputed, and running work continues during an outage.
//!
//! The tests run three or five coordinators and two workers as real processes, and inject faults
//! during given stages. The merged event files must show that a failover happened while work was
//! outstanding (see `evidence`).

use evoring_protocol::event::{Event, EventKind};
use evoring_simulator::linearizability::{JobModel, LabelModel, check};
use evoring_tests::client::Clients;
use evoring_tests::cluster::{Cluster, Kernels, exclusive, kill};
use evoring_tests::evidence::{Item, assert_nothing_recorded_is_repeated, is_end};
use evoring_tests::group::{LeaderFault, Outage, wait_or_panic};
use evoring_tests::job::PruneJob;
use evoring_tests::namespace::not_run;
use evoring_tests::network::Cut;
use evoring_tests::process::http_body;
use evoring_tests::scenario::reference_artifacts;
use serde_json::Value;
use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

/// Default duration of a total coordinator outage, longer than any timeout between coordinators,
/// workers and clients. `EVORING_OUTAGE_SECONDS` overrides it.
const OUTAGE_SECONDS: u64 = 12;
/// Faults injected into the leader while clients send requests. A resumed leader may act as if it
/// were still the leader, on requests that clients have since retried elsewhere.
const FAULTS: [LeaderFault; 8] = [
    LeaderFault::Kill,
    LeaderFault::Stop,
    LeaderFault::Stop,
    LeaderFault::KillAll,
    LeaderFault::Stop,
    LeaderFault::Kill,
    LeaderFault::Stop,
    LeaderFault::Kill,
];
/// Minimum number of client operations to record.
const OPERATIONS: usize = 2_000;
/// Number of concurrent clients.
const CLIENTS: u64 = 6;

fn outage() -> Duration {
    let wanted = std::env::var("EVORING_OUTAGE_SECONDS");
    let seconds = wanted.map_or(OUTAGE_SECONDS, |text| text.parse().expect("seconds"));
    Duration::from_secs(seconds)
}

fn job() -> PruneJob {
    PruneJob::for_fault_injection(8)
}

/// Waits for the job to finish successfully and returns its final view.
fn finish(cluster: &Cluster, job: u64) -> Value {
    let view = cluster.wait_for_end(job);
    assert_eq!(view["status"], "finished", "{view}\n{}", cluster.logs());
    view
}

/// Asserts that the job's artifacts match the reference, no result was recomputed, and the
/// coordinators converge.
fn assert_matches_reference(cluster: &Cluster, job: u64, what: &str) {
    finish(cluster, job);
    cluster
        .reproducible_artifacts(job)
        .assert_equals(&reference_artifacts(Kernels::Fake, &self::job()), what);
    assert_nothing_recorded_is_repeated(&cluster.merged_events());
    cluster.wait_for_group();
    cluster.wait_until_converged();
}

/// Runs the job on `size` coordinators and injects each fault in its stage.
fn check_faults(size: usize, strikes: &[(&str, LeaderFault)]) {
    let _alone = exclusive();
    let cluster = Cluster::start_group(size, 2);
    let job = cluster.submit(&self::job().text());
    for &(stage, strike) in strikes {
        cluster.inject_fault_in(stage, strike);
    }
    assert_matches_reference(&cluster, job, &format!("{strikes:?}"));
}

macro_rules! strike_tests {
    ($($name:ident of $size:literal: $($strike:ident in $stage:literal),*;)*) => {
        $(#[test]
        fn $name() {
            check_faults($size, &[$(($stage, LeaderFault::$strike)),*]);
        })*
    };
}

// Together with the outage tests below, these cover each fault in two or three stages. The
// simulator covers arbitrary timings.
strike_tests! {
    a_killed_leader_first of 3: Kill in "train", Stop in "search", KillAll in "finetune";
    a_stopped_leader_first of 3: Stop in "train", KillAll in "search", Kill in "finetune";
    two_of_five_killed_at_once of 5: KillMinority in "train", KillMinority in "search";
}

/// An asynchronous search neither loses nor double-counts an evaluation when a third of the workers
/// and the leader are killed together, and `replay --verify` reproduces its decisions.
#[test]
fn search_counts_each_evaluation_once_despite_kills() {
    const EVALUATIONS: u64 = 2_000;
    let _alone = exclusive();
    let cluster = Cluster::start_group(3, 3);
    let job = cluster.submit(
        "name = \"struck\"\nkind = \"evolve.function\"\n[function]\nname = \"rastrigin\"\ndelay_ms = 20\n\
         [search]\npopulation_size = 40\ngenerations = 49\nasynchronous = true\n",
    );
    for worker in 0..2 {
        let process = cluster.wait_for("all workers", || {
            let workers = cluster.workers().filter(|workers| workers.len() == 3)?;
            workers[worker]["process"].as_i64()
        });
        kill(process);
        cluster.inject_fault_in("search", LeaderFault::Kill);
    }
    finish(&cluster, job);
    assert_nothing_recorded_is_repeated(&cluster.merged_events());
    let replay = cluster.run(&["replay", &job.to_string(), "--verify", "--json"]);
    let said = String::from_utf8_lossy(&replay.stderr);
    assert!(replay.status.success(), "{said}");
    let replay: Value = serde_json::from_slice(&replay.stdout).expect("JSON");
    assert_eq!(replay["results"], EVALUATIONS, "{replay}");
}

/// A leader that is partitioned in either or both directions is replaced, and a partitioned
/// follower is tolerated. The job continues, and the group converges once the partition heals.
#[test]
fn coordinators_cut_off() {
    let _alone = exclusive();
    let cluster = match Cluster::start_in_namespaces(3, 2) {
        Ok(cluster) => cluster,
        Err(reason) => return not_run("coordinators_cut_off", &reason),
    };
    let job = cluster.submit(&self::job().text());
    cluster.inject_fault_in("train", LeaderFault::Cut(Cut::Both));
    for cut in [Cut::Sends, Cut::Receives] {
        cluster.wait_for_group();
        cluster.inject_fault_in("search", LeaderFault::Cut(cut));
    }
    cluster.wait_for_group();
    let leader = cluster.leader();
    let mut names = cluster.coordinators();
    names.retain(|name| *name != leader.name);
    cluster.network().cut(&names[0], Cut::Both);
    cluster.wait_for_progress();
    cluster.network().heal(&names[0], Cut::Both);
    assert_matches_reference(&cluster, job, "partitioned coordinators");
}

/// A coordinator with a corrupt log is reported, and the group continues without it. Once its
/// directory is deleted, it rejoins with a new member ID.
#[test]
fn group_tolerates_a_corrupt_coordinator() {
    let _alone = exclusive();
    let mut cluster = Cluster::start_group(3, 0);
    let job = cluster.submit(&PruneJob::default().text());
    let number_of = |cluster: &Cluster, name: &str| {
        let view = cluster.status()?;
        let mut members = view["members"].as_array()?.iter();
        members.find(|member| member["name"] == name)?["id"].as_u64()
    };
    let before = number_of(&cluster, "c3").expect("c3 is a member");
    cluster.restart(|folder| {
        let file = folder.join("c3").join("log.redb");
        let mut bytes = std::fs::read(&file).expect("a log");
        let third = bytes.len() / 3;
        for byte in &mut bytes[third..2 * third] {
            *byte ^= 0x10;
        }
        std::fs::write(&file, bytes).expect("the log is written");
    });
    cluster.wait_for(
        "the report that c3 is corrupt and the others are running",
        || {
            let said = cluster.supervisor_log();
            let traces =
                said.contains("the other coordinators keep running") && said.contains("corrupt");
            (traces && said.contains("cluster file:")).then_some(())
        },
    );
    let label = cluster.run(&["label", &job.to_string(), "after=damage"]);
    assert!(label.status.success(), "{label:?}");
    cluster.restart(|folder| {
        std::fs::remove_dir_all(folder.join("c3")).expect("remove c3's directory")
    });
    cluster.wait_for_group();
    let after = number_of(&cluster, "c3").expect("c3 is a member again");
    assert_ne!(after, before);
    let view = cluster.job(job).expect("the job");
    assert_eq!(view["labels"]["after"], "damage", "{view}");
}

/// Returns the number of recorded results per item, and the number of speculative copies granted.
fn counts(events: &[Event]) -> (BTreeMap<Item, usize>, usize) {
    let (mut recorded, mut copied) = (BTreeMap::new(), 0);
    for event in events {
        match &event.kind {
            EventKind::LeaseGranted {
                items,
                is_speculative: true,
                ..
            } => copied += items.len(),
            EventKind::ItemsRecorded {
                job, demand, items, ..
            } => {
                for index in items {
                    *recorded.entry((*job, *demand, *index)).or_default() += 1;
                }
            }
            _ => {}
        }
    }
    (recorded, copied)
}

/// Returns the events about leader changes, worker joins and losses, and retries.
fn membership_events(events: &[Event]) -> Vec<&Event> {
    let is_such = |event: &&Event| {
        matches!(
            event.kind,
            EventKind::CoordinatorStarted { .. }
                | EventKind::WorkerJoined { .. }
                | EventKind::WorkerLost { .. }
                | EventKind::ExecutorExited { .. }
                | EventKind::ItemsRetried { .. }
                | EventKind::RosterBroken { .. }
        )
    };
    events.iter().filter(is_such).collect()
}

/// Metrics addresses of the workers, which stay reachable during a coordinator outage.
struct WorkerMetrics(Vec<String>);

impl WorkerMetrics {
    fn of(cluster: &Cluster) -> Self {
        let workers = cluster.wait_for("the workers", || cluster.workers());
        let address = |worker: &Value| {
            let url = worker["metrics"].as_str().expect("an address");
            let address = url.trim_start_matches("http://");
            address.trim_end_matches("/metrics").to_owned()
        };
        Self(workers.iter().map(address).collect())
    }

    /// Returns the sum of a metric over all workers.
    fn sum(&self, name: &str) -> u64 {
        let value = |address: &String| {
            let page = http_body(address, "/metrics");
            let line = page.lines().find_map(|line| line.strip_prefix(name));
            let number = line.expect("the metric").trim().parse::<f64>();
            number.expect("a number") as u64
        };
        self.0.iter().map(value).sum()
    }

    fn items(&self) -> u64 {
        self.sum("evoring_worker_items_succeeded_total")
    }
}

/// No work is lost during a total coordinator outage. A running gang keeps training with the same
/// roster, and items evaluated during the outage are recorded once and not recomputed.
///
/// The coordinators are killed during training and suspended during the search. Progress is
/// observed through checkpoints in the blob store and worker metrics, because a grant made just
/// before the outage may never reach a worker.
#[test]
fn work_outlives_its_coordinators() {
    let _alone = exclusive();
    let cluster = Cluster::start_group(3, 2);
    let workers = WorkerMetrics::of(&cluster);
    let job = cluster.submit(&self::job().text());
    let before = outage_of_gang(&cluster, Outage::Killed);
    outage_of_search(&cluster, &workers, Outage::Stopped);
    let view = finish(&cluster, job);
    let events = cluster.merged_events();
    let told = || format!("{:#?}\n{}", membership_events(&events), cluster.logs());
    assert_eq!(view["retries"], 0, "{}", told());

    let rosters = |events: &[Event]| {
        let of_train = events.iter().filter_map(|event| match &event.kind {
            EventKind::RosterCommitted { stage, roster, .. } if stage == "train" => Some(*roster),
            _ => None,
        });
        of_train.collect::<Vec<_>>()
    };
    assert_eq!(rosters(&events), rosters(&before), "the gang was re-formed");
    assert_eq!(workers.sum("evoring_worker_ranks_failed_total"), 0);

    let (recorded, copied) = counts(&events);
    assert!(recorded.values().all(|&count| count == 1), "{recorded:?}");
    assert_eq!(view["evaluated"], recorded.len(), "{view}");
    let again = workers.items().checked_sub(recorded.len() as u64);
    assert!(
        again.is_some_and(|again| again <= copied as u64),
        "{again:?} items were recomputed, but only {copied} were speculative copies: {}",
        told()
    );
    assert_matches_reference(&cluster, job, "total coordinator outage");
}

/// Takes all coordinators down during training and returns the events up to the outage.
fn outage_of_gang(cluster: &Cluster, how: Outage) -> Vec<Event> {
    cluster.wait_for("a training checkpoint", || {
        let is_checkpoint = |e: &Event| matches!(e.kind, EventKind::Checkpointed { .. });
        cluster
            .merged_events()
            .iter()
            .any(is_checkpoint)
            .then_some(())
    });
    let (mut seen, mut before) = (BTreeSet::new(), Vec::new());
    cluster.without_coordinators(how, outage(), || {
        seen.insert(files_below(&cluster.dir().join("blobs")));
        before = cluster.merged_events();
    });
    assert!(
        !before.iter().any(|e| is_end(e, "train")),
        "training completed before the outage"
    );
    // One checkpoint may already have been in flight; a second one proves that training advanced.
    assert!(
        seen.len() > 2,
        "the gang made no progress during the outage: {seen:?}"
    );
    before
}

fn outage_of_search(cluster: &Cluster, workers: &WorkerMetrics, how: Outage) {
    cluster.wait_for("work on a second generation", || {
        let is_progress = |e: &Event| matches!(e.kind, EventKind::Progressed { .. });
        let is_begun = cluster.merged_events().iter().any(is_progress);
        let are_busy =
            || workers.sum("evoring_worker_slots_busy") == workers.sum("evoring_worker_slots ");
        (is_begun && are_busy()).then_some(())
    });
    let (mut computed, mut before) = (Vec::new(), Vec::new());
    cluster.without_coordinators(how, outage(), || {
        computed.push(workers.items());
        before = cluster.merged_events();
    });
    assert!(
        !before.iter().any(|e| is_end(e, "search")),
        "the search completed before the outage"
    );
    assert!(
        computed.first() < computed.last(),
        "the workers made no progress during the outage: {computed:?}"
    );
}

fn files_below(folder: &std::path::Path) -> usize {
    let entries = std::fs::read_dir(folder).into_iter().flatten().flatten();
    entries
        .map(|entry| match entry.file_type() {
            Ok(kind) if kind.is_dir() => files_below(&entry.path()),
            _ => 1,
        })
        .sum()
}

/// Concurrent submit, cancel, show and label operations are linearizable while leaders are
/// repeatedly killed and suspended.
#[test]
fn responses_are_linearizable() {
    let _alone = exclusive();
    let cluster = Cluster::start_group(3, 0);
    let text = PruneJob::default().text();
    let clients = Clients::new(&cluster.cluster_file(), &text);
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .worker_threads(2)
        .enable_all()
        .build()
        .expect("a runtime");
    std::thread::scope(|scope| {
        scope.spawn(|| {
            runtime.block_on(async {
                let asking = (0..CLIENTS).map(|number| clients.run_client(number));
                futures::future::join_all(asking).await;
            });
        });
        let _stop = StopOnDrop(&clients);
        for (number, strike) in (1..).zip(FAULTS) {
            let goal = number * OPERATIONS / (FAULTS.len() + 1);
            wait_or_panic("answers", || (clients.answered() >= goal).then_some(()));
            cluster.inject_fault(strike);
        }
        wait_or_panic("answers", || {
            (clients.answered() >= OPERATIONS).then_some(())
        });
    });
    let record = clients.into_record();
    let begin = Instant::now();
    let jobs = check(
        &record.jobs,
        &JobModel {
            clients_resend: true,
        },
        1_000_000,
    );
    assert!(jobs.is_linearizable(), "{jobs}");
    let labels = check(&record.labels, &LabelModel, 1_000_000);
    assert!(labels.is_linearizable(), "{labels}");
    println!(
        "{} completed, {} unknown, checked in {:?}",
        record.answered,
        record.unknown,
        begin.elapsed()
    );
}

/// Guard that stops the clients even if the test panics.
struct StopOnDrop<'a>(&'a Clients);

impl Drop for StopOnDrop<'_> {
    fn drop(&mut self) {
        self.0.stop();
    }
}
