//! Tests that run whole jobs in the simulated cluster.

use super::sim::{Sim, Spec, name};
use super::*;
use crate::scheduler::Reason;
use crate::state::Batch;
use crate::state::Outcome;
use evoring_jobs::fake::JOB;
use evoring_jobs::history::is_chunk;
use evoring_protocol::JobId;
use evoring_protocol::client::JobStatus;
use evoring_protocol::event::RosterEnd;
use evoring_protocol::limits;
use evoring_protocol::work::{FailureCause, WorkError};
use evoring_protocol::worker::WorkerReport;
use proptest::prelude::*;

/// Job outputs that must not depend on scheduling or faults: artifacts, evaluations, cache hits and
/// metrics.
type JobOutputs = (Vec<(String, Digest)>, u64, u64, Vec<(String, f64)>);

fn job_outputs(sim: &Sim, job: JobId) -> JobOutputs {
    let mut view = sim.view(job);
    assert_eq!(view.status, JobStatus::Finished, "{:?}", view.error);
    // Exclude the search history, which also records failed training runs.
    view.artifacts.retain(|(name, _)| !is_chunk(name));
    (
        view.artifacts,
        view.evaluated,
        view.cache_hits,
        view.metrics,
    )
}

fn run_without_faults(workers: u32) -> (Sim, JobId) {
    let mut sim = Sim::new();
    for number in 0..workers {
        sim.worker(&format!("w{number}"), Spec::default());
    }
    let job = sim.submit(JOB);
    sim.until("the job ends", 120_000, |sim| sim.ended(job));
    (sim, job)
}

/// Checks that replaying the Raft log, from the start or from a snapshot at `cut`, reproduces the
/// replicated state (`STATE-1`).
fn check_replay(sim: &Sim, cut: usize) {
    let state = sim.leader.state();
    let mut replayed = State::default();
    let mut from_snapshot = None;
    for (position, (index, data)) in sim
        .log
        .iter()
        .enumerate()
        .take_while(|(_, (index, _))| *index <= state.applied())
    {
        if position == cut {
            let bytes = replayed.encode();
            let decoded = State::decode(&bytes).unwrap();
            assert_eq!(decoded, replayed);
            assert_eq!(decoded.encode(), bytes);
            from_snapshot = Some(decoded);
        }
        let applied = replayed.apply(*index, data).unwrap();
        if let Some(other) = &mut from_snapshot {
            assert_eq!(other.apply(*index, data).unwrap(), applied);
        }
    }
    for replay in [Some(replayed), from_snapshot].into_iter().flatten() {
        assert_eq!(replay.hash(), state.hash());
        assert_eq!(replay.full_hash(), state.full_hash());
    }
}

// The number of workers affects only the run time, and no item is computed twice.
#[test]
fn any_number_of_workers() {
    let (one, job) = run_without_faults(1);
    let expected = job_outputs(&one, job);
    let times: Vec<u64> = [1, 2, 4]
        .map(|workers| {
            let (sim, job) = run_without_faults(workers);
            assert_eq!(job_outputs(&sim, job), expected);
            assert_eq!(sim.computed, expected.1);
            assert_eq!(sim.view(job).retries, 0);
            check_replay(&sim, 40);
            sim.now.mono_ms
        })
        .to_vec();
    assert!(times[1] < times[0] && times[2] <= times[1], "{times:?}");
}

// A driver's blobs are written to the blob store and then removed from the state.
#[test]
fn blobs_are_stored() {
    let (mut sim, job) = run_without_faults(1);
    sim.advance(100);
    assert!(sim.leader.state().blobs().is_empty());
    let stored = sim
        .view(job)
        .artifacts
        .iter()
        .filter(|(_, digest)| sim.blobs.contains_key(digest))
        .count();
    assert!(stored > 5, "{stored}");
}

// No blob is lost if the leader crashes between applying an entry and storing its blob.
#[test]
fn pending_blobs_survive() {
    let (mut sim, job) = run_without_faults(1);
    // Drop the `BlobStored` entries, as if the crash had preceded them.
    let confirms = |data: &[u8]| {
        !data.is_empty()
            && Batch::decode(data, crate::state::NEWEST_RECORDS)
                .unwrap()
                .commands
                .iter()
                .any(|command| matches!(command, Command::BlobStored { .. }))
    };
    sim.log.retain(|(_, data)| !confirms(data));
    sim.blobs.clear();
    sim.restart();
    let artifacts = sim.view(job).artifacts;
    assert!(
        artifacts
            .iter()
            .filter(|(_, digest)| sim.blobs.contains_key(digest))
            .count()
            > 5
    );
}

// A job survives a coordinator restart in any stage with the same result. Workers keep their leases
// and ranks, and no acknowledged work is recomputed.
#[test]
fn restarted_in_every_stage() {
    let (undisturbed, job) = run_without_faults(2);
    let expected = job_outputs(&undisturbed, job);
    let mut sim = Sim::new();
    sim.worker("w0", Spec::default());
    sim.worker("w1", Spec::default());
    let job = sim.submit(JOB);
    for stage in ["train", "search", "finetune", "evaluate"] {
        sim.until(stage, 120_000, |sim| sim.is_in(job, stage));
        sim.advance(15);
        sim.restart();
        let joined = sim
            .events
            .iter()
            .rev()
            .take(12)
            .filter_map(|(_, kind)| match kind {
                EventKind::WorkerJoined {
                    held_items,
                    held_ranks,
                    ..
                } => Some(held_items + held_ranks),
                _ => None,
            });
        assert!(joined.sum::<u32>() > 0, "{stage}: no worker kept its work");
    }
    sim.until("the job ends", 120_000, |sim| sim.ended(job));
    assert_eq!(job_outputs(&sim, job), expected);
    assert_eq!(sim.computed, expected.1, "computed twice");
    assert_eq!(sim.view(job).retries, 0);
    let broke = |kind: &EventKind| matches!(kind, EventKind::RosterBroken { cause, .. } if !matches!(cause, RosterEnd::Resized { .. }));
    let broken: Vec<_> = sim.events.iter().filter(|(_, kind)| broke(kind)).collect();
    assert!(broken.is_empty(), "{broken:?}");
    check_replay(&sim, 60);
}

// With a full disk, writes are rejected with the reason and nothing acknowledged is lost. Worker
// results are recorded once space is freed, and both transitions emit events.
#[test]
fn full_disk() {
    let (undisturbed, job) = run_without_faults(1);
    let expected = job_outputs(&undisturbed, job);
    let mut sim = Sim::new();
    sim.worker("w0", Spec::default());
    let job = sim.submit(JOB);
    sim.until("search", 60_000, |sim| sim.is_in(job, "search"));
    sim.is_full = true;
    sim.feed(Event::Store(Err("no space left on the device".to_owned())));
    let applied = sim.leader.state().applied();
    let refused = sim.try_submit(JOB, false).unwrap_err();
    assert_eq!(refused.code, ErrorCode::ReadOnly);
    assert!(
        refused.message.contains("no space left"),
        "{}",
        refused.message
    );
    let granted = |sim: &Sim| sim.count(|kind| matches!(kind, EventKind::LeaseGranted { .. }));
    let before = granted(&sim);
    sim.advance(5_000);
    assert_eq!(
        granted(&sim),
        before,
        "granted although results cannot be recorded"
    );
    assert_eq!(sim.leader.state().applied(), applied);
    assert!(sim.explain(job).contains(&Reason::LogNotWritable));
    sim.is_full = false;
    sim.feed(Event::Store(Ok(())));
    sim.until("the job ends", 120_000, |sim| sim.ended(job));
    assert_eq!(job_outputs(&sim, job), expected);
    assert_eq!(sim.computed, expected.1, "computed twice");
    assert_eq!(
        sim.count(|kind| matches!(kind, EventKind::CoordinatorReadOnly { .. })),
        1
    );
    assert_eq!(
        sim.count(|kind| matches!(kind, EventKind::CoordinatorWritable)),
        1
    );
}

// While disk space is low, running jobs continue and can be canceled, but new ones are rejected.
#[test]
fn low_space() {
    let mut sim = Sim::new();
    sim.worker("w0", Spec::default());
    let (first, second) = (sim.submit(JOB), sim.submit(JOB));
    sim.until("search", 60_000, |sim| sim.is_in(first, "search"));
    sim.feed(Event::Space(Some("100 KiB free".to_owned())));
    let refused = sim.try_submit(JOB, false).unwrap_err();
    assert_eq!(refused.code, ErrorCode::ReadOnly);
    assert!(
        refused.message.contains("100 KiB free"),
        "{}",
        refused.message
    );
    let ticket = Ticket(999);
    let command = Command::Cancel { job: second };
    sim.feed(Event::Write { ticket, command });
    sim.until("the job ends", 120_000, |sim| sim.ended(first));
    assert_eq!(sim.replies[&ticket], Ok(Outcome::Done));
    assert_eq!(sim.view(first).status, JobStatus::Finished);
    sim.feed(Event::Space(None));
    assert!(sim.try_submit(JOB, false).is_ok());
    assert_eq!(
        sim.count(|kind| matches!(kind, EventKind::CoordinatorReadOnly { .. })),
        1
    );
    assert_eq!(
        sim.count(|kind| matches!(kind, EventKind::CoordinatorWritable)),
        1
    );
}

// A submission key creates exactly one job, across retries and restarts.
#[test]
fn one_key_one_job() {
    let mut sim = Sim::new();
    let spec = evoring_jobs::job_file::parse("job.toml", JOB).unwrap();
    let submission = Submission::new(evoring_protocol::SubmissionKey([9; 16]), spec, None);
    let mut outcomes = Vec::new();
    for number in 100..103 {
        let ticket = Ticket(number);
        let submission = Box::new(submission.clone());
        sim.feed(Event::Submit {
            ticket,
            submission,
            refuse_unless_fits: false,
        });
        sim.advance(50);
        outcomes.push(sim.replies[&ticket].clone().unwrap());
        if number == 101 {
            sim.restart();
        }
    }
    let known = |already_known| Outcome::Submitted {
        job: JobId(1),
        already_known,
    };
    assert_eq!(outcomes, [known(false), known(true), known(true)]);
    assert_eq!(sim.leader.state().jobs().len(), 1);
}

// Results that arrive within 5 ms share a log entry, so syncs do not grow with the number of slots.
#[test]
fn results_share_entries() {
    let mut sim = Sim::new();
    sim.worker(
        "w0",
        Spec {
            slots: 16,
            training_ms: 100,
            ..Spec::default()
        },
    );
    let job = sim.submit(JOB);
    sim.until("the job ends", 60_000, |sim| sim.ended(job));
    let records = |data: &[u8]| match data {
        [] => 0,
        _ => {
            let commands = Batch::decode(data, crate::state::NEWEST_RECORDS)
                .unwrap()
                .commands;
            commands
                .iter()
                .filter(|command| matches!(command, Command::RecordItems { .. }))
                .count()
        }
    };
    let counts: Vec<usize> = sim
        .log
        .iter()
        .map(|(_, data)| records(data))
        .filter(|count| *count > 0)
        .collect();
    let (entries, results) = (counts.len(), counts.iter().sum::<usize>());
    assert!(
        results > 3 * entries,
        "{results} reports in {entries} entries"
    );
}

// A permanent item error fails the job immediately; a retryable one does so after the configured
// number of attempts.
#[test]
fn failing_items() {
    for cause in [FailureCause::Permanent, FailureCause::Failed] {
        let mut sim = Sim::new();
        let error = WorkError {
            message: "train-labels: offset 8: expected 60000".to_owned(),
            cause,
        };
        sim.worker(
            "w0",
            Spec {
                item_error: Some(error),
                training_ms: 100,
                ..Spec::default()
            },
        );
        let job = sim.submit(JOB);
        sim.until("the job ends", 60_000, |sim| sim.ended(job));
        let view = sim.view(job);
        assert_eq!(view.status, JobStatus::Failed);
        assert!(
            view.error
                .as_ref()
                .unwrap()
                .contains("train-labels: offset 8"),
            "{:?}",
            view.error
        );
        if cause.can_retry() {
            assert!(
                view.retries >= u64::from(limits::FAILURES) - 1,
                "{}",
                view.retries
            );
        } else {
            assert_eq!(view.retries, 0);
        }
        assert_eq!(sim.view(job).slots, 0);
    }
}

// The job fails with a descriptive error if ranks disagree on the result.
#[test]
fn disagreeing_ranks() {
    let mut sim = Sim::new();
    sim.worker(
        "w0",
        Spec {
            slots: 2,
            disagrees: true,
            training_ms: 100,
            ..Spec::default()
        },
    );
    let job = sim.submit(JOB);
    sim.until("the job ends", 60_000, |sim| sim.ended(job));
    let error = sim.view(job).error.unwrap();
    assert!(
        error.contains("disagree")
            && error.contains("ranks 0 returned")
            && error.contains("ranks 1 returned"),
        "{error}"
    );
}

// A driver error fails only that driver's job.
#[test]
fn driver_error_fails_one_job() {
    let mut sim = Sim::new();
    let (bad, good) = (sim.submit(JOB), sim.submit(JOB));
    let number = evoring_protocol::RosterNumber(1);
    let demand = evoring_protocol::DemandId(1);
    let members = vec![evoring_protocol::work::Member {
        worker: name("w9"),
        slot: evoring_protocol::SlotIndex(0),
    }];
    let commands = vec![
        Command::CommitRoster {
            job: bad,
            demand,
            number,
            members,
            secret: [1; 32],
        },
        Command::RankFinished {
            job: bad,
            demand,
            number,
            rank: evoring_protocol::Rank(0),
            result: vec![255; 9],
        },
    ];
    let mut state = sim.leader.state().clone();
    let index = state.applied() + 1;
    let applied = state
        .apply(
            index,
            &Batch {
                time_ms: 5,
                commands,
            }
            .encode(crate::state::NEWEST_RECORDS),
        )
        .unwrap();
    let failed = |effect: &Effect| matches!(effect, Effect::Event(EventKind::JobFailed { job, error }) if *job == bad && error.contains(&format!("at index {index}")));
    assert!(applied.effects.iter().any(failed), "{:?}", applied.effects);
    assert!(state.jobs()[&bad].work().is_none());
    assert!(state.jobs()[&good].work().is_some());
}

// A snapshot is eventually taken, and replaying the rest of the log on it reproduces the state.
#[test]
fn snapshots_come() {
    let mut sim = Sim::new();
    sim.worker(
        "w0",
        Spec {
            item_ms: 1,
            training_ms: 20,
            ..Spec::default()
        },
    );
    for _ in 0..200 {
        if !sim.snapshots.is_empty() {
            break;
        }
        let job = sim.submit(&JOB.replace("seed = 7", &format!("seed = {}", sim.now.mono_ms)));
        sim.until("the job ends", 60_000, |sim| sim.ended(job));
    }
    let (index, data) = sim.snapshots.first().unwrap().clone();
    let mut state = State::decode(&data).unwrap();
    assert_eq!(state.applied(), index);
    let applied = sim.leader.state().applied();
    for (index, data) in sim
        .log
        .iter()
        .filter(|(other, _)| *other > index && *other <= applied)
    {
        state.apply(*index, data).unwrap();
    }
    assert_eq!(state.full_hash(), sim.leader.state().full_hash());
}

// No item is left unscheduled when an executor dies while its worker is unreachable, and the worker
// later reports only failures of a stale attempt.
#[test]
fn executor_dies_while_muted() {
    let mut sim = Sim::new();
    let spec = Spec {
        item_ms: 4_000,
        ..Spec::default()
    };
    sim.worker("w0", spec);
    let job = sim.submit(JOB);
    sim.until("search", 60_000, |sim| sim.is_in(job, "search"));
    sim.mute("w0", true);
    sim.advance(2_500);
    sim.executor_dies("w0", 0);
    sim.mute("w0", false);
    sim.advance(100);
    sim.worker("w1", Spec::default());
    sim.until("the job ends", 120_000, |sim| sim.ended(job));
    assert_eq!(sim.view(job).status, JobStatus::Finished);
}

// Other events do not postpone the next tick, and a tick that is late because the process was
// suspended marks no worker as lost.
#[test]
fn ticks_come_in_time() {
    let mut sim = Sim::new();
    sim.worker("w0", Spec::default());
    sim.advance(100);
    sim.feed(Event::Tick);
    let due_ms = sim.leader.deadline_ms();
    while sim.now.mono_ms < due_ms {
        assert!(!sim.leader.is_tick_due(sim.now));
        sim.send_report("w0", WorkerReport::Heartbeat { executors: vec![1] });
        assert!(sim.leader.deadline_ms() <= due_ms);
        sim.now.mono_ms += 1;
    }
    assert!(sim.leader.is_tick_due(sim.now));
    sim.now.mono_ms += 3_000;
    sim.feed(Event::Tick);
    assert!(sim.leader.deadline_ms() > sim.now.mono_ms);
    sim.advance(1_000);
    assert_eq!(
        sim.count(|kind| matches!(kind, EventKind::WorkerLost { .. })),
        0
    );
}

/// A fault to inject into the simulated cluster.
#[derive(Debug, Clone)]
enum Fault {
    KillWorker(u8, bool),
    KillExecutor(u8),
    Mute(u8, u64),
    /// Kills a worker's executor while the worker's messages to the coordinator are held back.
    MuteAndKillExecutor(u8, u64),
    Restart,
    SlowDisk(u64),
}

fn any_fault() -> impl Strategy<Value = (u64, Fault)> {
    let fault = prop_oneof![
        3 => (0u8..3, any::<bool>()).prop_map(|(worker, noticed)| Fault::KillWorker(worker, noticed)),
        3 => (0u8..3).prop_map(Fault::KillExecutor),
        2 => ((0u8..3), 100u64..6_000).prop_map(|(worker, ms)| Fault::Mute(worker, ms)),
        2 => ((0u8..3), 100u64..6_000).prop_map(|(worker, ms)| Fault::MuteAndKillExecutor(worker, ms)),
        2 => Just(Fault::Restart),
        1 => (1u64..400).prop_map(Fault::SlowDisk),
    ];
    (1u64..2_500, fault)
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 24, max_shrink_iters: 200, ..ProptestConfig::default() })]

    // Under random crashes, mutes and restarts, the job produces the same result, and replaying the
    // log reproduces the state.
    #[test]
    fn any_faults(faults in proptest::collection::vec(any_fault(), 1..7), cut in 1usize..200) {
        let (undisturbed, job) = run_without_faults(1);
        let expected = job_outputs(&undisturbed, job);
        let mut sim = Sim::new();
        let spec = Spec { item_ms: 20, ..Spec::default() };
        for number in 0..3 {
            sim.worker(&format!("w{number}"), spec.clone());
        }
        let job = sim.submit(JOB);
        let mut deaths = 0;
        for (wait_ms, fault) in faults {
            sim.advance(wait_ms);
            if matches!(fault, Fault::KillExecutor(_) | Fault::MuteAndKillExecutor(..)) {
                deaths += 1;
                // More executor deaths could all hit the same item or gang and exhaust its retries.
                if deaths >= limits::FAILURES {
                    continue;
                }
            }
            match fault {
                Fault::KillWorker(number, is_noticed) => {
                    sim.kill(&format!("w{number}"), is_noticed);
                    sim.advance(300);
                    sim.worker(&format!("w{number}"), spec.clone());
                }
                Fault::KillExecutor(number) => sim.executor_dies(&format!("w{number}"), 0),
                Fault::MuteAndKillExecutor(number, ms) => {
                    sim.mute(&format!("w{number}"), true);
                    sim.advance(ms);
                    sim.executor_dies(&format!("w{number}"), 0);
                    sim.mute(&format!("w{number}"), false);
                }
                Fault::Mute(number, ms) => {
                    sim.mute(&format!("w{number}"), true);
                    sim.advance(ms);
                    sim.mute(&format!("w{number}"), false);
                }
                Fault::Restart => sim.restart(),
                Fault::SlowDisk(ms) => sim.commit_ms = ms,
            }
        }
        sim.commit_ms = 3;
        sim.until("the job ends", 300_000, |sim| sim.ended(job));
        let found = job_outputs(&sim, job);
        prop_assert_eq!(&found.0, &expected.0);
        prop_assert_eq!((found.1, found.2), (expected.1, expected.2));
        check_replay(&sim, cut);
    }
}
