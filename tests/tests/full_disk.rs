//! While the coordinator's disk is full, new work is rejected with that reason. No acknowledged
//! data is lost if the coordinator dies then or after space is freed, and the job resumes
//! automatically.
//!
//! The coordinator's directory is on a small tmpfs, with one running and one queued job. The test
//! fills the disk during the search, kills and restarts the coordinator, frees the space, and kills
//! it again. No item with a recorded result may be granted again. The coordinator's responses in
//! this state are tested in `coordinator/tests/full_disk.rs`. The tests are skipped where mounting
//! is not permitted.

use evoring_protocol::event::{Event, EventKind};
use evoring_protocol::{DemandId, ItemIndex, JobId};
use evoring_tests::cluster::{Cluster, exclusive, kill};
use evoring_tests::evidence::{assert_nothing_recorded_is_repeated, is_work};
use evoring_tests::job::PruneJob;
use evoring_tests::namespace::{fill, not_run};
use serde_json::Value;
use std::collections::BTreeSet;

/// Disk size in bytes: slightly more than the log of the test job needs.
const DISK_BYTES: u64 = 32 << 20;

/// Returns a job file that stays queued because it needs more slots than the cluster has.
fn unschedulable_job() -> String {
    let job = PruneJob {
        ranks: "4",
        ..PruneJob::default()
    };
    job.text()
}

/// Submits jobs until the coordinator is read-only, and returns the error message. Jobs accepted
/// before then are added to `accepted`.
fn refusal(cluster: &Cluster, accepted: &mut Vec<u64>) -> String {
    cluster.wait_for("a rejected submission", || {
        let output = cluster.try_submit(&unschedulable_job());
        match output.status.code() {
            Some(4) => Some(String::from_utf8_lossy(&output.stderr).into_owned()),
            Some(0) => {
                let reply: Value = serde_json::from_slice(&output.stdout).expect("JSON");
                accepted.extend(reply["job"].as_u64());
                None
            }
            _ => None,
        }
    })
}

/// Kills the coordinator and waits for the next one.
fn kill_coordinator(cluster: &Cluster) {
    let process = cluster.coordinator_process().expect("a coordinator");
    kill(process.into());
    cluster.wait_for("another coordinator", || {
        (cluster.coordinator_process()? != process).then_some(())
    });
}

/// Returns the items that have a recorded result.
fn recorded(events: &[Event]) -> BTreeSet<(JobId, DemandId, ItemIndex)> {
    let mut found = BTreeSet::new();
    for event in events {
        if let EventKind::ItemsRecorded {
            job, demand, items, ..
        } = &event.kind
        {
            found.extend(items.iter().map(|index| (*job, *demand, *index)));
        }
    }
    found
}

/// Returns the IDs of all jobs, sorted.
fn jobs(cluster: &Cluster) -> Vec<u64> {
    let views = cluster.wait_for("the jobs", || cluster.json(&["jobs"]));
    let views = views.as_array().expect("a list of jobs");
    let mut numbers: Vec<u64> = views
        .iter()
        .filter_map(|view| view["job"].as_u64())
        .collect();
    numbers.sort_unstable();
    numbers
}

/// Returns whether the search stage has recorded any results.
fn has_search_results(events: &[Event]) -> bool {
    let is_recorded = |kind: &EventKind| matches!(kind, EventKind::ItemsRecorded { stage, .. } if stage == "search");
    events.iter().any(|e| is_work(e, "search")) && events.iter().any(|e| is_recorded(&e.kind))
}

#[test]
fn full_disk_loses_nothing() {
    let _alone = exclusive();
    let cluster = match Cluster::start_on_small_disk("coordinator", 1, 2, DISK_BYTES) {
        Ok(cluster) => cluster,
        Err(reason) => return not_run("full_disk_loses_nothing", &reason),
    };
    let running = PruneJob {
        generations: 6,
        ..PruneJob::default()
    };
    let job = cluster.submit(&running.text());
    let queued = cluster.submit(&unschedulable_job());
    let mut accepted = vec![job, queued];
    cluster.wait_for("results of the search", || {
        has_search_results(&cluster.events()?).then_some(())
    });
    let filler = cluster.dir_of("coordinator").join("filler");
    fill(&filler);

    let said = refusal(&cluster, &mut accepted);
    let disk = cluster.dir().join("coordinator").display().to_string();
    for part in ["read_only", "read-only", &disk, "free up space"] {
        assert!(said.contains(part), "no {part:?}: {said}");
    }
    let before = cluster.job(job).expect("reads still succeed");
    assert_eq!(before["status"], "running", "{before}");
    let events = cluster.events().expect("reads still succeed");
    // Check before the kill: the read-only event cannot be persisted, so it is lost with the
    // process.
    let full = |kind: &EventKind| matches!(kind, EventKind::CoordinatorReadOnly { reason } if reason.contains(&disk));
    assert!(events.iter().any(|event| full(&event.kind)));
    let done = recorded(&events);
    let assert_kept = |accepted: &[u64], when: &str| {
        let view = cluster.wait_for("the job", || cluster.job(job));
        assert!(
            view["evaluated"].as_u64() >= before["evaluated"].as_u64(),
            "{when}: lost evaluations: {before} {view}"
        );
        let events = cluster.wait_for("events", || cluster.events());
        let lost: Vec<_> = done.difference(&recorded(&events)).copied().collect();
        assert!(lost.is_empty(), "{when}: lost results: {lost:?}");
        assert_eq!(jobs(&cluster), accepted, "{when}: the accepted jobs");
        for waits in &accepted[1..] {
            let view = cluster.wait_for("a queued job", || cluster.job(*waits));
            assert_eq!(view["status"], "queued", "{when}: {view}");
        }
    };

    kill_coordinator(&cluster);
    let said = refusal(&cluster, &mut accepted);
    assert!(said.contains(&disk), "{said}");
    assert_kept(&accepted, "after restart on the full disk");

    std::fs::remove_file(&filler).expect("remove the filler file");
    kill_coordinator(&cluster);
    assert_kept(&accepted, "after restart with free space");
    let view = cluster.wait_for_end(job);
    assert_eq!(view["status"], "finished", "{view}\n{}", cluster.logs());
    let events = cluster.wait_for("events", || cluster.events());
    let numbers: Vec<u64> = events.iter().map(|event| event.number).collect();
    assert_eq!(numbers, (1..=numbers.len() as u64).collect::<Vec<_>>());
    assert_nothing_recorded_is_repeated(&events);
    cluster.reproducible_artifacts(job);
    accepted.push(cluster.submit(&unschedulable_job()));
    assert_eq!(jobs(&cluster), accepted);
}

/// When the leader's disk fills up, another coordinator takes over and the group keeps accepting
/// writes. The status shows the cause, and the former leader catches up once space is freed.
#[test]
fn leader_with_full_disk_is_replaced() {
    let _alone = exclusive();
    let cluster = match Cluster::start_on_small_disk("c1", 3, 2, DISK_BYTES) {
        Ok(cluster) => cluster,
        Err(reason) => return not_run("leader_with_full_disk_is_replaced", &reason),
    };
    let full = "c1".to_owned();
    cluster.wait_for("the first coordinator to lead", || {
        if cluster.leader().name == full {
            return Some(());
        }
        cluster.run(&["cluster", "transfer"]);
        None
    });
    let job = cluster.submit(&PruneJob::default().text());
    cluster.wait_for("results of the search", || {
        has_search_results(&cluster.merged_events()).then_some(())
    });
    let filler = cluster.dir_of(&full).join("filler");
    fill(&filler);
    // The CLI finds a writable leader by itself, regardless of which node leads now.
    let mut accepted = vec![job, cluster.submit(&unschedulable_job())];
    cluster.wait_for("a new leader and the former leader's disk problem", || {
        let view = cluster.status()?;
        let members = view["members"].as_array()?;
        let ailing = members.iter().find(|member| member["name"] == *full)?;
        let read_only_reason = ailing["read_only_reason"].as_str()?;
        (ailing["role"] == "voter" && read_only_reason.contains("free")).then_some(())
    });
    accepted.push(cluster.submit(&unschedulable_job()));
    let view = cluster.wait_for_end(job);
    assert_eq!(view["status"], "finished", "{view}\n{}", cluster.logs());
    std::fs::remove_file(&filler).expect("remove the filler file");
    cluster.wait_for_group();
    accepted.push(cluster.submit(&unschedulable_job()));
    assert_eq!(jobs(&cluster), accepted);
    assert_nothing_recorded_is_repeated(&cluster.merged_events());
}

/// When a worker has no space for a checkpoint, training pauses, logs the reason and resumes
/// without a retry once space is freed.
#[test]
fn a_training_waits_for_space() {
    let _alone = exclusive();
    let cluster = match Cluster::start_on_small_disk("w1", 1, 2, DISK_BYTES) {
        Ok(cluster) => cluster,
        Err(reason) => return not_run("a_training_waits_for_space", &reason),
    };
    let job = cluster.submit(&PruneJob::for_fault_injection(1).text());
    let number = job.to_string();
    let log = || String::from_utf8_lossy(&cluster.run(&["logs", &number]).stdout).into_owned();
    cluster.wait_for("training to start", || {
        log().contains("starts at step 0").then_some(())
    });
    let filler = cluster.dir_of("w1").join("filler");
    fill(&filler);
    cluster.wait_for("the worker to log that its disk is full", || {
        log().contains("the disk is full").then_some(())
    });
    assert_eq!(cluster.job(job).expect("a view")["status"], "running");
    std::fs::remove_file(&filler).expect("remove the filler file");
    let view = cluster.wait_for_end(job);
    assert_eq!(view["status"], "finished", "{view}\n{}", cluster.logs());
    assert_eq!(view["retries"], 0, "{view}");
}
