//! Failures, lost workers and recovery after a leader change.

use super::*;
use crate::leader::sim::exited;
use crate::scheduler::SlotState;
use crate::scheduler::maps::ActiveLease;
use evoring_protocol::work::{HeldRank, ItemOutcome, Progress, SHARD_MS};
use evoring_protocol::worker::{RankEvent, RunningWork, WorkerReport};
use evoring_protocol::{Rank, SlotIndex, Term, limits};

/// Returns the one active lease in the simulated cluster; panics unless there is exactly one.
fn only_lease(sim: &Sim) -> &ActiveLease {
    let leases = sim.leader.scheduler().unwrap().maps.queue().leases();
    assert_eq!(leases.iter().len(), 1, "{leases:?}");
    leases.iter().next().unwrap().1
}

/// Simulates a job that trains on workers w0 and w1; returns the cluster, job and w1's rank.
fn in_training(ranks: &str) -> (Sim, JobId, HeldRank) {
    let mut sim = Sim::new();
    sim.worker("w0", slow_training());
    sim.worker("w1", slow_training());
    let job = sim.submit(&with_ranks(ranks));
    sim.until("train", 10_000, |sim| sim.is_in(job, "train"));
    let held = sim
        .commands
        .iter()
        .find_map(|(worker, command)| match command {
            WorkerCommand::StartRank { held, .. } if *worker == name("w1") => Some(held.clone()),
            _ => None,
        });
    (sim, job, held.unwrap())
}

/// Builds the message with which a worker reports that a rank failed.
fn failed(held: HeldRank, error: WorkError) -> WorkerReport {
    WorkerReport::Rank {
        sequence: 1_000,
        held,
        event: RankEvent::Failed(error),
    }
}

fn in_search(spec: Spec) -> (Sim, JobId) {
    let mut sim = Sim::new();
    sim.worker("w0", spec);
    let job = sim.submit(JOB);
    sim.until("search", 60_000, |sim| sim.is_in(job, "search"));
    (sim, job)
}

// Claim: an executor exit fails only the work that this executor ran, not the work assigned to its
// slot by the time the report arrives.
// Method: while a slot runs a lease, and while it is promised to a roster, report the exit of an
// executor that ran nothing or ran stale work.
#[test]
fn an_exit_costs_what_ran() {
    let long_ago = Some(RunningWork::Lease {
        term: Term(0),
        number: 7,
    });
    for ran in [None, long_ago] {
        let mut sim = Sim::new();
        sim.commit_ms = 50;
        sim.worker("w0", Spec::default());
        sim.advance(200);
        let job = sim.submit(JOB);
        let is_promised = |sim: &Sim| {
            let mut workers = sim.leader.scheduler().unwrap().workers();
            workers.any(|(_, worker)| matches!(worker.slots[0].state, SlotState::Promised(..)))
        };
        sim.until("a promise", 5_000, is_promised);
        sim.send_report("w0", exited(0, ran.clone()));
        sim.until("search", 60_000, |sim| sim.is_in(job, "search"));
        sim.advance(5);
        sim.send_report("w0", exited(0, ran));
        finish(&mut sim, job);
        assert_eq!(sim.view(job).retries, 0);
        assert_eq!(rosters(&sim, "train").len(), 1);
        let costs = |kind: &EventKind| matches!(kind, EventKind::ExecutorExited { held_items, held_ranks, .. } if held_items + held_ranks > 0);
        assert_eq!(sim.count(costs), 0);
    }
}

// Claim (SCHED-5): a rank of an ended roster is stopped even while its executor is restarting,
// because the agent may keep the rank for the next executor.
// Method: kill an executor during training and inspect the commands sent to its worker.
#[test]
fn a_restarting_member_is_stopped() {
    let mut sim = Sim::new();
    sim.worker("w0", slow_training());
    sim.worker("w1", slow_training());
    let job = sim.submit(JOB);
    sim.until("train", 10_000, |sim| sim.is_in(job, "train"));
    let ran = sim.running("w1", 0);
    sim.send_report("w1", exited(0, ran));
    sim.until("a new roster", 3_000, |sim| {
        rosters(sim, "train").len() == 2
    });
    for worker in ["w0", "w1"] {
        let stops = |(to, command): &&(WorkerId, WorkerCommand)| {
            *to == name(worker) && matches!(command, WorkerCommand::StopRank { .. })
        };
        assert_eq!(sim.commands.iter().filter(stops).count(), 1, "{worker}");
    }
    finish(&mut sim, job);
}

// Claim: until its next checkpoint, a gang avoids a worker on which it failed, even if it could
// grow.
// Method: fail a rank after the first checkpoint, and leave its worker idle for longer than the
// resize interval.
#[test]
fn a_gang_grows_where_it_did_not_fail() {
    let (mut sim, job, held) = in_training("1..2");
    let checkpoints = |sim: &Sim| sim.count(|kind| matches!(kind, EventKind::Checkpointed { .. }));
    sim.until("a checkpoint", 10_000, |sim| checkpoints(sim) == 1);
    let error = failing("no space left on the device", FailureCause::Failed);
    sim.send_report("w1", failed(held, error));
    let count = |sim: &Sim| rosters(sim, "train").len();
    sim.until("a roster of one", 3_000, |sim| count(sim) == 2);
    sim.until("the next checkpoint", 10_000, |sim| {
        assert!(checkpoints(sim) > 1 || count(sim) == 2);
        checkpoints(sim) == 2
    });
    sim.until("both again", 3_000, |sim| count(sim) == 3);
    finish(&mut sim, job);
}

// Claim (SCHED-7): a worker on which everything fails cannot fail a job while another worker is
// healthy. It is quarantined, `explain` reports that, and it does not skew the item duration.
// Method: one worker fails immediately, another takes 20 ms per item.
#[test]
fn a_bad_worker_ends_no_job() {
    let mut sim = Sim::new();
    sim.worker(
        "w1",
        Spec {
            item_ms: 20,
            training_ms: 100,
            ..Spec::default()
        },
    );
    let job = sim.submit(&with_ranks("1..1"));
    sim.until("search", 60_000, |sim| sim.is_in(job, "search"));
    sim.worker(
        "w0",
        Spec {
            item_ms: 1,
            item_error: Some(failing("no space left on the device", FailureCause::Failed)),
            ..Spec::default()
        },
    );
    let is_explained = |sim: &Sim| {
        let is_resting = |reason: &Reason| matches!(reason, Reason::Quarantine(workers) if workers[0].0 == name("w0"));
        sim.explain(job).iter().any(is_resting)
    };
    sim.until("the quarantine", 60_000, is_explained);
    let times = sim
        .leader
        .scheduler()
        .unwrap()
        .maps
        .queue()
        .item_durations_ms();
    assert!(times.iter().all(|item_ms| *item_ms >= 19.0), "{times:?}");
    finish(&mut sim, job);
    let again = |kind: &EventKind| matches!(kind, EventKind::ItemsRetried { items, .. } if items.iter().any(|(_, attempt)| attempt.0 > 2));
    assert_eq!(sim.count(again), 0, "what failed there went there again");
}

// Claim: an item that crashes every executor fails its job after a few attempts with growing
// backoff; the other items of its leases are not counted as failed.
// Method: kill the executor whenever it reaches one particular item.
#[test]
fn a_poison_item_is_bounded() {
    let (mut sim, job) = in_search(Spec {
        item_ms: 50,
        ..Spec::default()
    });
    let poison = sim.item("w0", 0);
    let mut deaths = Vec::new();
    while !sim.ended(job) {
        deaths.push(sim.now.mono_ms);
        sim.executor_dies("w0", 0);
        sim.advance(10);
        sim.until("the item or the end", 60_000, |sim| {
            sim.ended(job) || sim.item("w0", 0) == poison
        });
    }
    let error = sim.view(job).error.unwrap();
    assert!(
        error.contains("failed 4 times") && error.contains("executor"),
        "{error}"
    );
    assert_eq!(deaths.len() as u32, limits::FAILURES, "{deaths:?}");
    let waits = deaths.windows(2).map(|pair| pair[1] - pair[0]);
    for (wait_ms, least_ms) in waits.zip([200, 400, 800]) {
        assert!(wait_ms >= least_ms, "{deaths:?}");
    }
}

// Claim: attempts lost with a worker do not count against the retry limit.
// Method: restart the only worker during one map far more often than the limit.
#[test]
fn losses_are_not_failures() {
    let (mut sim, job) = in_search(Spec {
        item_ms: 10_000,
        ..Spec::default()
    });
    for _ in 0..3 * limits::FAILURES {
        sim.kill("w0", true);
        sim.advance(50);
        sim.worker(
            "w0",
            Spec {
                item_ms: 10_000,
                ..Spec::default()
            },
        );
        sim.until("a lease", 3_000, |sim| sim.running("w0", 0).is_some());
    }
    assert!(sim.view(job).retries >= u64::from(3 * limits::FAILURES));
    sim.worker("w1", Spec::default());
    finish(&mut sim, job);
}

// Claim: a gang continues, under any leader, when a member whose rank has finished leaves.
// Method: one rank finishes early; after a coordinator restart its worker stays away or reconnects
// without work.
#[test]
fn a_finished_rank_may_go() {
    for comes_back in [true, false] {
        let mut sim = Sim::new();
        sim.worker("w0", slow_training());
        sim.worker(
            "w1",
            Spec {
                training_ms: 400,
                ..Spec::default()
            },
        );
        let job = sim.submit(&with_ranks("2..2"));
        sim.until("train", 10_000, |sim| sim.is_in(job, "train"));
        sim.until("the end of one rank", 2_000, |sim| sim.view(job).slots == 1);
        sim.advance(100);
        sim.kill("w1", true);
        sim.restart();
        if comes_back {
            sim.worker("w1", Spec::default());
        }
        sim.until("search", 60_000, |sim| sim.view(job).stage == "search");
        assert_eq!(
            sim.count(|kind| matches!(kind, EventKind::RosterBroken { .. })),
            0
        );
    }
}

// Claim (SCHED-2): after a reconnect, a slot is assigned to the lease that it is running, not to a
// lease whose results are still in transit.
// Method: break the connection while an entry with results is slow to commit.
#[test]
fn a_busy_slot_stays_busy() {
    let (mut sim, job) = in_search(Spec {
        item_ms: 300,
        ..Spec::default()
    });
    sim.commit_ms = 1_000;
    let first = sim.running("w0", 0);
    sim.until("the next lease", 20_000, |sim| {
        sim.running("w0", 0).is_some() && sim.running("w0", 0) != first
    });
    sim.reconnect("w0");
    let Some(RunningWork::Lease { term, number }) = sim.running("w0", 0) else {
        panic!()
    };
    let state = |sim: &Sim| {
        let workers = &sim.leader.scheduler().unwrap().workers;
        workers
            .slot(&name("w0"), SlotIndex(0))
            .unwrap()
            .state
            .clone()
    };
    assert_eq!(state(&sim), SlotState::Lease(job, term, number));
    sim.commit_ms = 3;
    finish(&mut sim, job);
}

// Claim: a new leader does not mistake the remainder of an item for its full duration, and gives
// recovered leases time to finish regardless of its wall clock.
// Method: restart in the middle of an item, with the clock advanced by a day.
#[test]
fn leases_that_are_recovered() {
    let (mut sim, job) = in_search(Spec {
        item_ms: 1_000,
        ..Spec::default()
    });
    sim.advance(900);
    sim.now.wall_ms += 86_400_000;
    sim.restart();
    sim.advance(20);
    assert!(only_lease(&sim).expires_ms >= sim.now.mono_ms + 59_000);
    let computed = sim.computed;
    sim.until("a result", 2_000, |sim| sim.computed > computed);
    let times = sim
        .leader
        .scheduler()
        .unwrap()
        .maps
        .queue()
        .item_durations_ms();
    assert!(times.is_empty(), "{times:?}");
    finish(&mut sim, job);
}

// Claim: each report renews a lease, and its timeout exceeds the usual bound if single items are
// known to be long.
// Method: a lease of 40 s items that were estimated to be short, then a lease of 50 s items.
#[test]
fn leases_are_extended() {
    let (mut sim, job) = in_search(Spec {
        item_ms: 1,
        ..Spec::default()
    });
    sim.advance(20);
    sim.kill("w0", true);
    let slow = |item_ms| Spec {
        item_ms,
        ..Spec::default()
    };
    sim.worker("w0", slow(40_000));
    sim.until("a lease", 5_000, |sim| sim.running("w0", 0).is_some());
    let (computed, lease) = (sim.computed, sim.running("w0", 0));
    assert!(only_lease(&sim).open.len() > 1);
    sim.until("a result", 60_000, |sim| sim.computed > computed);
    assert_eq!(sim.running("w0", 0), lease);
    assert!(only_lease(&sim).expires_ms >= sim.now.mono_ms + 60_000);
    sim.worker("w1", Spec::default());
    finish(&mut sim, job);

    let (mut sim, _) = in_search(slow(50_000));
    let computed = sim.computed;
    sim.until("a result", 60_000, |sim| sim.computed > computed);
    sim.advance(10);
    assert!(only_lease(&sim).expires_ms >= sim.now.mono_ms + 990_000);
}

// Claim: a straggler whose speculative duplicate is lost is duplicated again.
// Method: kill the worker as soon as it gets the duplicate.
#[test]
fn a_lost_duplicate_is_replaced() {
    let mut sim = Sim::new();
    let slow = Spec {
        item_ms: 100_000,
        training_ms: 100,
        ..Spec::default()
    };
    sim.worker(
        "w0",
        Spec {
            training_ms: 100,
            ..Spec::default()
        },
    );
    sim.worker("w1", slow);
    let job = sim.submit(JOB);
    let copies = |sim: &Sim| {
        sim.count(|kind| matches!(kind, EventKind::LeaseGranted { is_speculative: true, worker, .. } if *worker == name("w0")))
    };
    for expected in 1..=3 {
        sim.until("a copy", 60_000, |sim| copies(sim) == expected);
        assert!(!sim.ended(job));
        sim.kill("w0", true);
        sim.worker("w0", Spec::default());
    }
    finish(&mut sim, job);
}

// Claim: known workers that do not reconnect after a restart are reported as lost.
// Method: restart with one of two workers missing.
#[test]
fn absent_workers_are_reported() {
    let mut sim = Sim::new();
    sim.worker("w0", Spec::default());
    sim.worker("w1", Spec::default());
    sim.advance(100);
    sim.kill("w1", false);
    sim.restart();
    sim.advance(GRACE_MS + 100);
    let reported: Vec<_> = sim
        .events
        .iter()
        .filter_map(|(_, kind)| match kind {
            EventKind::WorkerLost { worker, reason, .. } => Some((worker.clone(), reason.clone())),
            _ => None,
        })
        .collect();
    assert_eq!(reported.len(), 1, "{reported:?}");
    assert!(reported[0].0 == name("w1") && reported[0].1.contains("did not reconnect"));
}

// Claim: a report with more outcomes than its lease has items is rejected.
// Method: an agent reports the same item twice in one message.
#[test]
fn too_many_outcomes() {
    let (mut sim, _) = in_search(Spec {
        item_ms: 10_000,
        ..Spec::default()
    });
    let granted = sim
        .commands
        .iter()
        .rev()
        .find_map(|(_, command)| match command {
            WorkerCommand::Grant { lease, .. } => Some(lease.clone()),
            _ => None,
        });
    let lease = granted.unwrap();
    let outcome = ItemOutcome {
        index: lease.items[0].index,
        result: Ok(vec![1]),
    };
    let report = WorkerReport::Results {
        sequence: 1,
        outcomes: vec![outcome; lease.items.len() + 1],
        lease,
    };
    sim.send_report("w0", report);
    assert!(!sim.workers[&name("w0")].is_connected());
    let refused = |kind: &EventKind| matches!(kind, EventKind::WorkerLost { reason, .. } if reason.contains("at most"));
    assert_eq!(sim.count(refused), 1);
}

// Claim: a lost-peer report that arrives first does not mask the root cause: a corrupt file fails
// the job immediately, with that error and without a retry.
// Method: one rank reports the loss, which ends the roster; then the other reports its error.
#[test]
fn a_lost_peer_does_not_mask_the_root_cause() {
    for late_ms in [0, 50, 100] {
        let (mut sim, job, held) = in_training("2..2");
        sim.rank_fails("w0", peer_is_gone());
        sim.advance(late_ms);
        let error = failing("a file is broken", FailureCause::Permanent);
        sim.send_report("w1", failed(held, error));
        sim.until("the end", 1_000, |sim| sim.ended(job));
        let error = sim.view(job).error.unwrap();
        assert!(error.contains("rank 1: a file is broken"), "{error}");
        assert_eq!(rosters(&sim, "train").len(), 1, "another attempt");
    }
}

// Claim: a lost-peer report without a root cause ends the roster immediately, even if the leader
// that received it is gone.
// Method: one of two ranks reports a loss while the other stays alive and silent, with and without
// a coordinator restart.
#[test]
fn an_unexplained_loss_ends_the_roster() {
    for restarts in [false, true] {
        let (mut sim, job, _) = in_training("2..2");
        sim.rank_fails("w0", peer_is_gone());
        if restarts {
            sim.restart();
        } else {
            let peer_lost = |kind: &EventKind| {
                matches!(
                    kind,
                    EventKind::RosterBroken {
                        cause: RosterEnd::PeerLost { .. },
                        ..
                    }
                )
            };
            sim.until("the end of the roster", 10, |sim| sim.count(peer_lost) == 1);
        }
        sim.until("a new roster", GRACE_MS + 2_000, |sim| {
            rosters(sim, "train").len() == 2
        });
        finish(&mut sim, job);
        assert_eq!(sim.view(job).retries, 1);
    }
}

// Claim: a root cause still counts after its roster has ended, also if an earlier leader committed
// that roster.
// Method: one rank reports a loss; its peer's error arrives once the next roster is running.
#[test]
fn a_late_reason_counts() {
    for restarts in [false, true] {
        let (mut sim, job, held) = in_training("2..2");
        if restarts {
            sim.restart();
        }
        sim.rank_fails("w0", peer_is_gone());
        sim.until("a new roster", GRACE_MS + 2_000, |sim| {
            rosters(sim, "train").len() == 2
        });
        let error = failing("a file is broken", FailureCause::Permanent);
        sim.send_report("w1", failed(held, error));
        sim.until("the end", 1_000, |sim| sim.ended(job));
        assert!(
            sim.view(job)
                .error
                .unwrap()
                .contains("rank 1: a file is broken")
        );
    }
}

// Claim (SCHED-5): the slots of a roster that ended with a lost peer go back to the same gang
// first.
// Method: one of two ranks reports a loss while a search and a newer gang wait for slots.
#[test]
fn a_lost_roster_keeps_its_slots() {
    let (mut sim, job, _) = in_training("2..2");
    sim.submit(JOB);
    sim.submit(&with_ranks("1..1"));
    sim.advance(100);
    sim.rank_fails("w0", peer_is_gone());
    let is_own =
        |kind: &EventKind| matches!(kind, EventKind::RosterCommitted { job: j, .. } if *j == job);
    sim.until("its next roster", 2_000, |sim| sim.count(is_own) == 2);
    let is_of_others = |kind: &EventKind| match kind {
        EventKind::LeaseGranted { .. } => true,
        EventKind::RosterCommitted { job: j, .. } => *j != job,
        _ => false,
    };
    assert_eq!(sim.count(is_of_others), 0);
    assert_eq!(sim.view(job).retries, 1);
}

// Claim: a roster that lost a member ends as a failure, not as a resize.
// Method: a third worker joins a gang of two that allows three; a rank reports a loss while a
// checkpoint is being committed.
#[test]
fn a_lost_roster_does_not_grow() {
    for is_lost in [true, false] {
        let (mut sim, job, _) = in_training("2..3");
        sim.commit_ms = 50;
        // The first progress report is accompanied by a checkpoint.
        sim.until("progress", 10_000, |sim| !sim.view(job).progress.is_empty());
        sim.worker("w2", slow_training());
        if is_lost {
            sim.rank_fails("w0", peer_is_gone());
        }
        sim.advance(110);
        sim.commit_ms = 3;
        let grown = |kind: &EventKind| {
            matches!(
                kind,
                EventKind::RosterBroken {
                    cause: RosterEnd::Resized { .. },
                    ..
                }
            )
        };
        assert_eq!(sim.count(grown), usize::from(!is_lost));
        finish(&mut sim, job);
        assert_eq!(sim.view(job).retries, u64::from(is_lost));
    }
}

// Claim: an executor exit counts as one failure of its worker, although the agent reports both the
// exit and the items; a duplicate that fails this way costs no attempt while the original runs.
// Method: kill the executor of an item's only lease, then that of a duplicate.
#[test]
fn an_exit_counts_once() {
    let (mut sim, _) = in_search(Spec {
        item_ms: 10_000,
        ..Spec::default()
    });
    sim.executor_dies("w0", 0);
    sim.advance(10);
    let in_row = |sim: &Sim, text: &str| {
        let mut workers = sim.leader.scheduler().unwrap().workers();
        let (_, worker) = workers.find(|(worker, _)| **worker == name(text)).unwrap();
        worker.failures.consecutive
    };
    assert_eq!(in_row(&sim, "w0"), 1);

    let mut sim = Sim::new();
    let brief = |item_ms| Spec {
        item_ms,
        training_ms: 100,
        ..Spec::default()
    };
    sim.worker("w0", brief(20));
    sim.worker("w1", brief(100_000));
    let job = sim.submit(JOB);
    let is_copied = |sim: &Sim| {
        sim.count(|kind| {
            matches!(
                kind,
                EventKind::LeaseGranted {
                    is_speculative: true,
                    ..
                }
            )
        }) == 1
    };
    sim.until("a copy", 60_000, is_copied);
    sim.until("its start", 100, |sim| sim.running("w0", 0).is_some());
    sim.executor_dies("w0", 0);
    sim.advance(10);
    assert_eq!(in_row(&sim, "w0"), 1);
    assert_eq!(sim.view(job).retries, 0, "the other run goes on");
    finish(&mut sim, job);
}

// Claim: training progress resets a worker's consecutive failures, so a gang that advances between
// crashes does not get the worker quarantined.
// Method: kill a rank's executor repeatedly, each time after new steps.
#[test]
fn steps_between_failures_are_successes() {
    let (mut sim, ..) = in_training("2..2");
    for kills in 1..=3 {
        let is_checkpointed = |kind: &EventKind| matches!(kind, EventKind::Checkpointed { .. });
        sim.until("new steps", 60_000, |sim| {
            sim.count(is_checkpointed) == kills
        });
        sim.advance(200);
        sim.executor_dies("w1", 0);
        sim.advance(10);
        let mut workers = sim.leader.scheduler().unwrap().workers();
        assert!(workers.all(|(_, worker)| worker.failures.consecutive <= 1));
    }
}

// Claim: a worker cannot fail a gang of which it was never a member.
// Method: while two workers train, a third reports fatal failures of their ranks, for the current
// roster and for others.
#[test]
fn non_members_cannot_fail_a_gang() {
    let (mut sim, job, held) = in_training("2..2");
    sim.worker("w2", slow_training());
    sim.advance(200);
    for roster in 0..3 {
        let held = HeldRank {
            roster: RosterNumber(roster),
            ..held.clone()
        };
        let event = RankEvent::Failed(failing("forged", FailureCause::Permanent));
        let report = WorkerReport::Rank {
            sequence: u64::from(roster) + 1,
            held,
            event,
        };
        sim.send_report("w2", report);
    }
    finish(&mut sim, job);
    assert_eq!(rosters(&sim, "train").len(), 1);
}

/// A gang that needs an unreachable host waits, `evoring explain` reports the cause, and the host
/// is retried with exponential backoff (`SCHED-6`).
#[test]
fn an_unreached_host_is_tried_again() {
    let mut sim = Sim::new();
    for (worker, port) in [("w0", 7401), ("w1", 7402)] {
        let host = if port == 7401 { "h0" } else { "h1" };
        let spec = Spec {
            host,
            port,
            ..slow_training()
        };
        sim.worker(worker, spec);
    }
    let address = ([10, 0, 0, 1], 7402).into();
    let job = sim.submit(&with_ranks("2..2"));
    for (attempt, wait_ms) in [(1, 10_000), (2, 20_000), (3, 40_000)] {
        let has_begun = |sim: &Sim| rosters(sim, "train").len() == attempt;
        sim.until("an attempt", 1_500, has_begun);
        let since_ms = sim.now.mono_ms;
        sim.send_report("w0", WorkerReport::PeerUnreachable { address });
        sim.rank_fails("w0", peer_is_gone());
        sim.advance(wait_ms - 2_000);
        assert!(has_begun(&sim), "attempt {attempt}");
        let reasons = sim.explain(job);
        let is_reported = |reason: &Reason| {
            matches!(reason, Reason::Unreachable(workers)
                if workers[..] == [(name("w1"), address, since_ms + wait_ms - sim.now.mono_ms)])
        };
        assert!(reasons.iter().any(is_reported), "{reasons:?}");
        sim.advance(2_000);
    }
    finish(&mut sim, job);
}

/// `evoring explain` names a rank that becomes slower than the rest of its gang, and the timing
/// value used to detect it is hidden from the job's progress.
#[test]
fn a_slow_rank_is_named() {
    let (mut sim, job, second) = in_training("2..2");
    let slow = |sim: &mut Sim, times_ms: [f64; 2]| {
        for (rank, (worker, shard_ms)) in (0..).zip(["w0", "w1"].into_iter().zip(times_ms)) {
            let held = HeldRank {
                rank: Rank(rank),
                ..second.clone()
            };
            let progress = Progress {
                done: 5,
                total: 100,
                values: vec![("loss".to_owned(), 0.5), (SHARD_MS.to_owned(), shard_ms)],
            };
            sim.send_report(worker, WorkerReport::Progress { held, progress });
        }
        let mut reasons = sim.explain(job).into_iter();
        reasons.find_map(|reason| match reason {
            Reason::StragglerRank { member, times, .. } => Some((member.worker, times)),
            _ => None,
        })
    };
    assert_eq!(slow(&mut sim, [10.0, 12.0]), None);
    assert_eq!(slow(&mut sim, [10.0, 22.0]), None, "once is nothing");
    for _ in 0..20 {
        slow(&mut sim, [10.0, 22.0]);
    }
    let (worker, times) = slow(&mut sim, [10.0, 22.0]).unwrap();
    assert!(worker == name("w1") && (2.1..2.3).contains(&times));
    let shown = &sim.view(job).progress[0].1;
    assert_eq!(shown.values, [("loss".to_owned(), 0.5)]);
}

// Claim: an asynchronous search that loses a third of its workers, and its leader twice, neither
// loses nor double-counts an evaluation, and replays to the same decisions.
// Method: nine workers of different speeds; kill three, restart the coordinator, replay the
// history.
#[test]
fn a_search_outlives_workers_and_leaders() {
    use evoring_jobs::history::{Replay, is_chunk};
    let mut sim = Sim::new();
    for number in 0..9 {
        let spec = Spec {
            item_ms: 20 + 15 * number,
            ..Spec::default()
        };
        sim.worker(&format!("w{number}"), spec);
    }
    let job = sim.submit(
        "name = \"x\"\nkind = \"evolve.function\"\n[function]\nname = \"sphere\"\n[search]\npopulation_size = 30\ngenerations = 20\nasynchronous = true\n",
    );
    sim.until("work", 10_000, |sim| sim.view(job).evaluated > 100);
    for worker in ["w1", "w4", "w7"] {
        sim.kill(worker, true);
    }
    sim.restart();
    sim.until("more work", 30_000, |sim| sim.view(job).evaluated > 300);
    sim.restart();
    finish(&mut sim, job);
    let view = sim.view(job);
    assert_eq!(view.evaluated, 30 * 21);
    let mut replay = Replay::default();
    let pieces = view.artifacts.iter().filter(|(name, _)| is_chunk(name));
    for (name, digest) in pieces {
        replay
            .replay_chunk(name, &sim.blobs[digest], |_, _, _| {})
            .unwrap();
    }
    assert_eq!(replay.results, 30 * 21);
    assert_eq!(replay.outcome.as_deref(), Some("finished"));
}

// Claim: an item whose result is being committed is not leased again (combined seed 6612).
// Method: its worker disconnects and returns with the result before the loss is committed.
#[test]
fn a_reported_item_is_not_granted_again() {
    let mut sim = Sim::new();
    let spec = Spec {
        item_ms: 100,
        ..Spec::default()
    };
    sim.worker("w0", spec);
    let job = sim.submit(&super::owners::many(1));
    sim.until("it runs", 5_000, |sim| sim.item("w0", 0).is_some());
    sim.commit_ms = 300;
    sim.reconnect("w0");
    finish(&mut sim, job);
    let grants = sim.count(|kind| matches!(kind, EventKind::LeaseGranted { .. }));
    assert_eq!((sim.view(job).retries, grants), (1, 1));
}
