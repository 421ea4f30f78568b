//! Scenario tests: the real leader and scheduler with fake workers and a simulated clock.

mod failures;
mod owners;
mod trust;

use super::{GRACE_MS, LOST_MS, Reason, Shortage};
use crate::leader::sim::{Sim, Spec, name};
use crate::state::{AccessCommand, Command};
use evoring_jobs::fake::JOB;
use evoring_protocol::client::JobStatus;
use evoring_protocol::event::{EventKind, RosterEnd};
use evoring_protocol::numerics::NumericsClass;
use evoring_protocol::work::{FailureCause, Member, WorkError};
use evoring_protocol::worker::WorkerCommand;
use evoring_protocol::{JobId, RosterNumber, WorkerId};
use std::collections::BTreeSet;

fn with_ranks(ranks: &str) -> String {
    format!("{JOB}\n[train]\nranks = \"{ranks}\"\nshards = 4\n")
}

fn failing(message: &str, cause: FailureCause) -> WorkError {
    let message = message.to_owned();
    WorkError { message, cause }
}

/// Returns the error that a rank reports when it loses contact with another rank.
fn peer_is_gone() -> WorkError {
    failing("a peer is gone", FailureCause::Lost)
}

fn slow_training() -> Spec {
    Spec {
        training_ms: 16_000,
        ..Spec::default()
    }
}

/// Returns the attempt number, workers and resume step of each gang start in a job stage.
fn rosters(sim: &Sim, stage: &str) -> Vec<(RosterNumber, BTreeSet<WorkerId>, u64)> {
    let roster = |(_, kind): &(u64, EventKind)| match kind {
        EventKind::RosterCommitted {
            stage: of,
            roster,
            members,
            resume_step,
            ..
        } if of == stage => Some((
            *roster,
            members.iter().map(|(worker, _)| worker.clone()).collect(),
            *resume_step,
        )),
        _ => None,
    };
    sim.events.iter().filter_map(roster).collect()
}

fn lost(sim: &Sim) -> Vec<(u64, u32, u32)> {
    let lost = |(time, kind): &(u64, EventKind)| match kind {
        EventKind::WorkerLost {
            held_items,
            held_ranks,
            ..
        } => Some((*time, *held_items, *held_ranks)),
        _ => None,
    };
    sim.events.iter().filter_map(lost).collect()
}

fn names<const N: usize>(texts: [&str; N]) -> BTreeSet<WorkerId> {
    texts.into_iter().map(name).collect()
}

fn finish(sim: &mut Sim, job: JobId) {
    sim.until("the job ends", 200_000, |sim| sim.ended(job));
    assert_eq!(
        sim.view(job).status,
        JobStatus::Finished,
        "{:?}",
        sim.view(job).error
    );
}

// Claim: a silent worker is declared lost after 2 s, its items are retried elsewhere, and its late
// results are harmless.
// Method: mute one of two workers during the search, then unmute it.
#[test]
fn silent_worker() {
    let mut sim = Sim::new();
    sim.worker("w0", Spec::default());
    sim.worker(
        "w1",
        Spec {
            item_ms: 40,
            ..Spec::default()
        },
    );
    let job = sim.submit(JOB);
    sim.until("search", 60_000, |sim| {
        sim.is_in(job, "search") && sim.view(job).slots == 2
    });
    let began = sim.now.mono_ms;
    sim.mute("w1", true);
    sim.until("the loss", 4_000, |sim| !lost(sim).is_empty());
    let (time, items, ranks) = lost(&sim)[0];
    assert!(
        (LOST_MS - 500..=LOST_MS + 100).contains(&(time - began)),
        "{}",
        time - began
    );
    assert!(items > 0 && ranks == 0);
    sim.until("the retry", 100, |sim| {
        sim.count(|kind| matches!(kind, EventKind::ItemsRetried { .. })) == 1
    });
    sim.advance(500);
    sim.mute("w1", false);
    finish(&mut sim, job);
    assert!(sim.view(job).retries >= u64::from(items));
}

// Claim: a gang that loses a member resumes on the survivor from the last checkpoint, and grows
// again when the member returns.
// Method: kill one of two workers after the first checkpoint, then restart it.
#[test]
fn gang_shrinks_and_grows() {
    let mut sim = Sim::new();
    sim.worker("w0", slow_training());
    sim.worker("w1", slow_training());
    let job = sim.submit(JOB);
    sim.until("a checkpoint", 10_000, |sim| {
        sim.count(|kind| matches!(kind, EventKind::Checkpointed { .. })) == 1
    });
    sim.advance(100);
    sim.kill("w1", false);
    sim.until("a new roster", 4_000, |sim| {
        rosters(sim, "train").len() == 2
    });
    assert_eq!(lost(&sim)[0].2, 1, "the loss must name the rank");
    sim.worker("w1", slow_training());
    sim.until("the end of training", 30_000, |sim| {
        sim.view(job).stage != "train"
    });
    let expected = [
        (RosterNumber(1), names(["w0", "w1"]), 0),
        (RosterNumber(2), names(["w0"]), 25),
        (RosterNumber(3), names(["w0", "w1"]), 25),
    ];
    assert_eq!(rosters(&sim, "train"), expected);
    let ends = sim.events.iter().filter_map(|(_, kind)| match kind {
        EventKind::RosterBroken { cause, .. } => Some(cause),
        _ => None,
    });
    let ends: Vec<&RosterEnd> = ends.collect();
    assert!(matches!(ends[0], RosterEnd::MemberLost { .. }), "{ends:?}");
    assert!(
        matches!(ends[1..], [RosterEnd::Resized { from: 1, .. }]),
        "{ends:?}"
    );
    assert_eq!(sim.view(job).retries, 1, "growing is not a failure");
    let stops = sim
        .commands
        .iter()
        .filter(|(_, command)| matches!(command, WorkerCommand::StopRank { .. }))
        .count();
    assert_eq!(
        stops, 2,
        "the survivor is stopped when the gang shrinks and when it grows"
    );
    finish(&mut sim, job);
}

// Claim: if a survivor reports a lost peer before the peer's worker times out, the next roster
// omits that worker, or includes it as soon as it reconnects.
// Method: kill a worker silently and fail the surviving rank, with and without restarting the
// worker.
#[test]
fn survivor_reports_first() {
    for comes_back in [true, false] {
        let mut sim = Sim::new();
        sim.worker("w0", slow_training());
        sim.worker("w1", slow_training());
        let job = sim.submit(JOB);
        sim.until("train", 10_000, |sim| sim.is_in(job, "train"));
        sim.kill("w1", false);
        sim.advance(50);
        sim.rank_fails("w0", peer_is_gone());
        let broken = |kind: &EventKind| matches!(kind, EventKind::RosterBroken { .. });
        sim.until("the end of the roster", 10, |sim| sim.count(broken) == 1);
        sim.advance(100);
        assert_eq!(rosters(&sim, "train").len(), 1);
        assert!(lost(&sim).is_empty());
        if comes_back {
            sim.worker("w1", slow_training());
        }
        sim.until("a new roster", 3_000, |sim| {
            rosters(sim, "train").len() == 2
        });
        let members = if comes_back {
            names(["w0", "w1"])
        } else {
            names(["w0"])
        };
        assert_eq!(rosters(&sim, "train")[1].1, members);
        sim.until("search", 60_000, |sim| sim.view(job).stage == "search");
        assert_eq!(rosters(&sim, "train").len(), 2);
        assert_eq!(sim.view(job).retries, 1);
    }
}

// Claim: an executor crash fails its rank or items, but the worker stays connected.
// Method: kill the executor during training and during the search.
#[test]
fn executor_dies() {
    let mut sim = Sim::new();
    sim.worker("w0", Spec::default());
    sim.worker("w1", Spec::default());
    let job = sim.submit(JOB);
    for stage in ["train", "search"] {
        sim.until(stage, 60_000, |sim| {
            sim.is_in(job, stage) && sim.view(job).slots == 2
        });
        sim.executor_dies("w1", 0);
    }
    finish(&mut sim, job);
    let exits: Vec<(u32, u32)> = sim
        .events
        .iter()
        .filter_map(|(_, kind)| match kind {
            EventKind::ExecutorExited {
                held_items,
                held_ranks,
                ..
            } => Some((*held_items, *held_ranks)),
            _ => None,
        })
        .collect();
    assert!(
        exits[0] == (0, 1) && exits[1].0 > 0 && exits[1].1 == 0,
        "{exits:?}"
    );
    assert_eq!(
        sim.count(|kind| matches!(kind, EventKind::WorkerLost { .. })),
        0
    );
    assert_eq!(rosters(&sim, "train")[1].0, RosterNumber(2));
}

// Claim: after a coordinator restart, a gang whose members all reconnect keeps its roster; a gang
// with an absent member gets a new roster only after the grace period.
// Method: restart during training, first with all workers, then with one missing.
#[test]
fn grace_after_restart() {
    let mut sim = Sim::new();
    sim.worker("w0", slow_training());
    sim.worker("w1", slow_training());
    let job = sim.submit(JOB);
    sim.until("train", 10_000, |sim| sim.is_in(job, "train"));
    sim.restart();
    sim.advance(100);
    assert!(!sim.leader.scheduler().unwrap().is_in_grace());
    assert_eq!(sim.view(job).slots, 2);
    assert_eq!(rosters(&sim, "train").len(), 1);
    sim.kill("w1", false);
    sim.restart();
    let began = sim.now.mono_ms;
    sim.advance(GRACE_MS - 200);
    assert!(sim.leader.scheduler().unwrap().is_in_grace());
    let awaits = Reason::WaitingForWorkers { back: 1, known: 2 };
    assert_eq!(sim.explain(job)[0], awaits);
    assert_eq!(rosters(&sim, "train").len(), 1);
    sim.until("a new roster", 1_000, |sim| {
        rosters(sim, "train").len() == 2
    });
    assert!(sim.now.mono_ms - began >= GRACE_MS - 100);
    assert_eq!(rosters(&sim, "train")[1].1, names(["w0"]));
    finish(&mut sim, job);
}

// Claim (SCHED-8): jobs submitted together finish in order, and the first takes barely longer than
// it does alone, although it has phases in which it needs few slots.
// Method: time a job alone, then with five others queued behind it.
#[test]
fn early_jobs_end_first() {
    let run = |count: u32| {
        let mut sim = Sim::new();
        sim.worker("w0", Spec::default());
        sim.worker("w1", Spec::default());
        let text = |seed: u32| JOB.replace("seed = 7", &format!("seed = {seed}"));
        let jobs: Vec<JobId> = (0..count).map(|seed| sim.submit(&text(seed))).collect();
        let began = sim.now.mono_ms;
        finish(&mut sim, jobs[0]);
        let first_ms = sim.now.mono_ms - began;
        for (position, &job) in jobs.iter().enumerate() {
            finish(&mut sim, job);
            let later = &jobs[position + 1..];
            assert!(later.iter().all(|&later| !sim.ended(later)), "{position}");
        }
        first_ms
    };
    let (alone_ms, with_others_ms) = (run(1), run(6));
    assert!(
        with_others_ms <= alone_ms + alone_ms / 5,
        "{with_others_ms} ms, alone {alone_ms} ms"
    );
}

// Claim: a gang starts with all its slots or none, and on one host unless hosts are linked; both
// `explain` and a rejected submission report the shortage.
// Method: request 4 ranks with 2 slots, then 4 slots on two hosts, then 4 on one.
#[test]
fn all_or_nothing() {
    let mut sim = Sim::new();
    sim.worker(
        "w0",
        Spec {
            slots: 2,
            ..Spec::default()
        },
    );
    let text = with_ranks("4..4");
    let refused = sim.try_submit(&text, true).unwrap_err();
    assert!(
        refused.message.contains("needs 4 slots, 2 present"),
        "{}",
        refused.message
    );
    let job = sim.submit(&text);
    sim.advance(5_000);
    assert_eq!(sim.view(job).status, JobStatus::Queued);
    let shortage = |sim: &Sim| match sim.explain(job).pop() {
        Some(Reason::InsufficientSlots { shortage, .. }) => shortage,
        other => panic!("{other:?}"),
    };
    let together = |present| Shortage {
        needed: 4,
        gpu: None,
        together: 2,
        present,
    };
    assert_eq!(shortage(&sim), together(2));
    sim.worker(
        "w1",
        Spec {
            slots: 2,
            host: "h2",
            ..Spec::default()
        },
    );
    sim.advance(5_000);
    assert_eq!(sim.view(job).status, JobStatus::Queued);
    assert_eq!(shortage(&sim), together(4));
    sim.worker(
        "w2",
        Spec {
            slots: 2,
            host: "h2",
            ..Spec::default()
        },
    );
    sim.until("train", 3_000, |sim| sim.is_in(job, "train"));
    let Some(Reason::GangRunning {
        roster, members, ..
    }) = sim.explain(job).pop()
    else {
        panic!("{:?}", sim.explain(job))
    };
    let members = members
        .iter()
        .map(|member| (member.worker.as_str(), member.slot.0));
    assert_eq!(roster, RosterNumber(1));
    assert!(members.eq([("w1", 0), ("w1", 1), ("w2", 0), ("w2", 1)]));
    finish(&mut sim, job);
}

// Claim (SCHED-6): a gang spans linked hosts, with ranks ordered by host, only if that gives it
// more slots, and never includes an unlinked host.
// Method: hosts with two slots and gangs of up to four and two ranks; then add a host with four.
#[test]
fn gangs_span_linked_hosts() {
    let mut sim = Sim::new();
    let host = |host, slots, port| Spec {
        host,
        slots,
        port,
        ..slow_training()
    };
    sim.worker("w0", host("h0", 2, 7401));
    sim.worker("w1", host("h1", 2, 0));
    sim.worker("w2", host("h2", 2, 7401));
    let members = |sim: &Sim, job| match sim.explain(job).pop() {
        Some(Reason::GangRunning { members, .. }) => {
            let member = |member: &Member| (member.worker.to_string(), member.slot.0);
            members.iter().map(member).collect::<Vec<_>>()
        }
        other => panic!("{other:?}"),
    };
    let of = |worker: &str| [0, 1].map(|slot| (worker.to_owned(), slot));
    let wide = sim.submit(&with_ranks("1..4"));
    sim.until("train", 3_000, |sim| sim.is_in(wide, "train"));
    assert_eq!(members(&sim, wide), [of("w0"), of("w2")].concat());
    let narrow = sim.submit(&with_ranks("2..2"));
    sim.until("train", 3_000, |sim| sim.is_in(narrow, "train"));
    assert_eq!(members(&sim, narrow), of("w1"));
    sim.kill("w2", true);
    sim.worker("w3", host("h3", 4, 7401));
    sim.until("more", 60_000, |sim| rosters(sim, "train").len() > 2);
    sim.advance(2_000);
    let on_one_host = (0..4).map(|slot| ("w3".to_owned(), slot));
    assert!(members(&sim, wide).into_iter().eq(on_one_host));
    finish(&mut sim, wide);
    finish(&mut sim, narrow);
}

// Claim: a drained worker gets no new work, and its gang migrates at the next checkpoint without
// losing progress.
// Method: drain the one of two workers that is training.
#[test]
fn drained_workers_become_idle() {
    let mut sim = Sim::new();
    sim.worker("w0", slow_training());
    let job = sim.submit(&with_ranks("1..1"));
    sim.until("train", 3_000, |sim| sim.is_in(job, "train"));
    sim.worker("w1", slow_training());
    let drain = |is_drained| {
        let worker = name("w0");
        Command::Access(AccessCommand::Drain { worker, is_drained })
    };
    sim.write(drain(true)).unwrap();
    sim.until("the next roster", 10_000, |sim| {
        rosters(sim, "train").len() > 1
    });
    let (_, members, step) = &rosters(&sim, "train")[1];
    assert!(
        *members == names(["w1"]) && *step > 0,
        "{members:?} at {step}"
    );
    assert_eq!(sim.view(job).retries, 0);
    sim.until("search", 60_000, |sim| sim.is_in(job, "search"));
    sim.advance(1_000);
    assert_eq!(sim.view(job).slots, 1);
    sim.write(drain(false)).unwrap();
    sim.until("both", 1_000, |sim| sim.view(job).slots == 2);
    finish(&mut sim, job);
}

// Claim: a gang gets its slots even though a later job's map could occupy them indefinitely.
// Method: a gang needs two slots while a later job searches on the only one; then add a worker.
#[test]
fn maps_make_room_for_gangs() {
    let mut sim = Sim::new();
    let slow = || Spec {
        item_ms: 150,
        ..Spec::default()
    };
    sim.worker("w0", slow());
    let training = sim.submit(&with_ranks("2..2"));
    let searching = sim.submit(JOB);
    sim.until("search", 60_000, |sim| sim.is_in(searching, "search"));
    assert_eq!(sim.view(training).status, JobStatus::Queued);
    sim.worker("w1", slow());
    sim.until("the gang", 2_000, |sim| sim.is_in(training, "train"));
    assert_eq!(sim.view(training).slots, 2);
    assert_eq!(sim.view(searching).status, JobStatus::Queued);
    finish(&mut sim, training);
    finish(&mut sim, searching);
}

// Claim: waiting gangs of one job run concurrently.
// Method: two slots and a fine-tuning stage with several gangs of 1 to 4 ranks.
#[test]
fn gangs_side_by_side() {
    let mut sim = Sim::new();
    sim.worker(
        "w0",
        Spec {
            slots: 2,
            ..Spec::default()
        },
    );
    let job = sim.submit(JOB);
    sim.until("finetune", 120_000, |sim| sim.is_in(job, "finetune"));
    sim.advance(100);
    let reasons = sim.explain(job);
    let runs = |reason: &&Reason| matches!(reason, Reason::GangRunning { .. });
    assert_eq!(reasons.iter().filter(runs).count(), 2, "{reasons:?}");
    finish(&mut sim, job);
}

// Claim: a straggling lease is executed speculatively, the first result is used, the other run is
// stopped, and no retry is counted.
// Method: one worker takes 20 s per item, another 10 ms.
#[test]
fn stragglers_are_speculated() {
    let mut sim = Sim::new();
    sim.worker(
        "w0",
        Spec {
            training_ms: 100,
            ..Spec::default()
        },
    );
    sim.worker(
        "w1",
        Spec {
            item_ms: 20_000,
            training_ms: 100,
            ..Spec::default()
        },
    );
    let job = sim.submit(JOB);
    sim.until("the job ends", 100_000, |sim| sim.ended(job));
    assert_eq!(sim.view(job).status, JobStatus::Finished);
    assert_eq!(sim.view(job).retries, 0);
    let stopped = |(worker, command): &&(WorkerId, WorkerCommand)| {
        *worker == name("w1") && matches!(command, WorkerCommand::StopLease { .. })
    };
    assert!(sim.commands.iter().filter(stopped).count() > 0);
}

// Claim: a job is pinned to the numerics class of its first worker, and `explain` lists the workers
// of other classes.
// Method: add a worker of another class, then remove the first worker.
#[test]
fn one_numerics_class() {
    let mut sim = Sim::new();
    sim.worker("w0", Spec::default());
    let job = sim.submit(JOB);
    sim.until("train", 10_000, |sim| sim.is_in(job, "train"));
    sim.worker(
        "other",
        Spec {
            class: "gpu",
            slots: 4,
            ..Spec::default()
        },
    );
    sim.until("search", 60_000, |sim| sim.is_in(job, "search"));
    let class = |text: &str| NumericsClass(text.to_owned());
    let unused = Reason::NumericsMismatch {
        class: class("cpu"),
        workers: vec![(name("other"), class("gpu"))],
    };
    assert!(sim.explain(job).contains(&unused), "{:?}", sim.explain(job));
    sim.kill("w0", true);
    sim.advance(10_000);
    assert!(!sim.ended(job));
    sim.worker("w0", Spec::default());
    finish(&mut sim, job);
    let used_other = |(_, kind): &(u64, EventKind)| match kind {
        EventKind::LeaseGranted { worker, .. } => *worker == name("other"),
        EventKind::RosterCommitted { members, .. } => {
            members.iter().any(|(worker, _)| *worker == name("other"))
        }
        _ => false,
    };
    assert!(!sim.events.iter().any(used_other));
}

// Claim: a gang's job is assigned a class that has a large enough host.
// Method: a gang needs two slots; one class has one slot, another has two.
#[test]
fn class_that_fits() {
    let mut sim = Sim::new();
    sim.worker(
        "small",
        Spec {
            class: "a",
            ..Spec::default()
        },
    );
    sim.advance(50);
    let job = sim.submit(&with_ranks("2..2"));
    sim.advance(2_000);
    assert_eq!(sim.view(job).status, JobStatus::Queued);
    sim.worker(
        "large",
        Spec {
            class: "b",
            slots: 2,
            ..Spec::default()
        },
    );
    finish(&mut sim, job);
}

// Claim: a worker only gets kernels that it provides, and `explain` names a missing kernel.
// Method: add a worker without the training kernel, then one with it.
#[test]
fn kernels_decide_who_runs() {
    let mut sim = Sim::new();
    let lacks = "train.classify/2";
    sim.worker(
        "old",
        Spec {
            missing_kernel: lacks,
            ..Spec::default()
        },
    );
    let job = sim.submit(JOB);
    sim.advance(2_000);
    assert_eq!(sim.view(job).status, JobStatus::Queued);
    let reasons = sim.explain(job);
    let is_named = |reason: &Reason| matches!(reason, Reason::NoKernel { kernel, .. } if kernel.to_string() == lacks);
    assert!(reasons.iter().any(is_named), "{reasons:?}");
    // Slots without the kernel do not count as present.
    let has_no_slots = |reason: &Reason| matches!(reason, Reason::InsufficientSlots { shortage, .. } if shortage.present == 0);
    assert!(reasons.iter().any(has_no_slots), "{reasons:?}");
    let refused = sim.try_submit(JOB, true).unwrap_err();
    assert!(refused.message.contains(lacks), "{refused}");
    sim.worker("new", Spec::default());
    finish(&mut sim, job);
    let mut leased = BTreeSet::new();
    for (_, kind) in &sim.events {
        match kind {
            EventKind::LeaseGranted { worker, .. } => drop(leased.insert(worker.clone())),
            EventKind::RosterCommitted { members, .. } => {
                assert!(members.iter().all(|(worker, _)| *worker == name("new")));
            }
            _ => {}
        }
    }
    assert_eq!(leased, BTreeSet::from([name("new"), name("old")]));
}

// Claim: only slots that have the gang's kernel count when a submission must fit.
// Method: two slots have the training kernel and eight do not.
#[test]
fn slots_without_the_kernel_do_not_fit() {
    let mut sim = Sim::new();
    for (worker, slots, missing_kernel) in [("torch", 2, ""), ("plain", 8, "train.classify/2")] {
        sim.worker(
            worker,
            Spec {
                slots,
                missing_kernel,
                ..Spec::default()
            },
        );
    }
    sim.advance(2_000);
    let refused = sim.try_submit(&with_ranks("4..4"), true).unwrap_err();
    assert!(refused.message.contains("needs 4 slots"), "{refused}");
    sim.try_submit(&with_ranks("2..2"), true).unwrap();
}

// Claim: canceling a job stops its work, and later jobs still run.
// Method: cancel during training and during the search.
#[test]
fn cancel() {
    for stage in ["train", "search"] {
        let mut sim = Sim::new();
        sim.worker(
            "w0",
            Spec {
                slots: 2,
                ..Spec::default()
            },
        );
        let job = sim.submit(JOB);
        sim.until(stage, 60_000, |sim| sim.is_in(job, stage));
        sim.commands.clear();
        let ticket = crate::leader::Ticket(999);
        sim.feed(crate::leader::Event::Write {
            ticket,
            command: crate::state::Command::Cancel { job },
        });
        sim.advance(50);
        assert_eq!(sim.replies[&ticket], Ok(crate::state::Outcome::Done));
        assert_eq!(
            (sim.view(job).status, sim.view(job).slots),
            (JobStatus::Cancelled, 0)
        );
        let stops = |(_, command): &&(WorkerId, WorkerCommand)| {
            matches!(
                command,
                WorkerCommand::StopLease { .. } | WorkerCommand::StopRank { .. }
            )
        };
        assert!(sim.commands.iter().filter(stops).count() >= 1, "{stage}");
        let next = sim.submit(&JOB.replace("seed = 7", "seed = 8"));
        finish(&mut sim, next);
    }
}

// Claim: canceling a map stops all of its 1,000 running items and frees their slots for the next
// job.
// Method: 20 workers with 50 slots each, and items that take an hour.
#[test]
fn cancel_a_thousand_items() {
    let mut sim = Sim::new();
    for number in 0..20 {
        let slots = 50;
        let spec = Spec {
            slots,
            item_ms: 3_600_000,
            ..Spec::default()
        };
        sim.worker(&format!("w{number}"), spec);
    }
    let items = "name = \"x\"\nkind = \"map.command\"\n[program]\ncommand = [\"x\"]\n[items]\narray = \"1-50000\"\n";
    let job = sim.submit(items);
    sim.until("all slots work", 60_000, |sim| sim.view(job).slots == 1_000);
    let granted = sim.count(|kind| matches!(kind, EventKind::LeaseGranted { .. }));
    sim.commands.clear();
    sim.feed(crate::leader::Event::Write {
        ticket: crate::leader::Ticket(999),
        command: crate::state::Command::Cancel { job },
    });
    sim.advance(1_000);
    let view = sim.view(job);
    assert_eq!((view.status, view.slots), (JobStatus::Cancelled, 0));
    let stopped = |(_, command): &&(WorkerId, WorkerCommand)| {
        matches!(command, WorkerCommand::StopLease { .. })
    };
    assert_eq!(sim.commands.iter().filter(stopped).count(), granted);
    let next = sim.submit(items);
    sim.until("the next job has all slots", 60_000, |sim| {
        sim.view(next).slots == 1_000
    });
}

// Claim: short items are batched, but no lease holds a whole map.
// Method: run 1 ms items on two slots and inspect the lease sizes in the search.
#[test]
fn batches() {
    let mut sim = Sim::new();
    sim.worker(
        "w0",
        Spec {
            slots: 2,
            item_ms: 1,
            training_ms: 100,
            ..Spec::default()
        },
    );
    let job = sim.submit(JOB);
    finish(&mut sim, job);
    let sizes: Vec<usize> = sim
        .events
        .iter()
        .filter_map(|(_, kind)| match kind {
            EventKind::LeaseGranted { stage, items, .. } if stage == "search" => Some(items.len()),
            _ => None,
        })
        .collect();
    assert!(sizes.iter().any(|items| *items >= 4), "{sizes:?}");
    assert!(sizes.iter().all(|items| *items <= 64), "{sizes:?}");
}

// Claim: a second identical job is served from the result cache.
// Method: run the same job twice on one cluster.
#[test]
fn cache_across_jobs() {
    let mut sim = Sim::new();
    sim.worker(
        "w0",
        Spec {
            training_ms: 100,
            ..Spec::default()
        },
    );
    let first = sim.submit(JOB);
    finish(&mut sim, first);
    let second = sim.submit(JOB);
    finish(&mut sim, second);
    let (first, second) = (sim.view(first), sim.view(second));
    // Timing measurements are not cached.
    assert!(
        second.evaluated < first.evaluated / 5,
        "{} of {}",
        second.evaluated,
        first.evaluated
    );
    assert_eq!(
        first.evaluated + first.cache_hits,
        second.evaluated + second.cache_hits
    );
    assert_eq!(first.metrics, second.metrics);
}
