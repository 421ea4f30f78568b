//! Stragglers, result verification and per-job exclusions.

use super::owners::{many, quota};
use super::{JOB, Sim, Spec, finish, name};
use crate::scheduler::{Exclusion, Reason};
use crate::state::{AccessCommand, Command};
use evoring_jobs::calls::encode;
use evoring_jobs::kinds::program::{ProgramResult, ProgramResultKind, Text};
use evoring_protocol::event::EventKind;
use evoring_protocol::work::{FailureCause, WorkError};

fn function(generations: u32) -> String {
    format!(
        "name = \"x\"\nkind = \"evolve.function\"\n[function]\nname = \"sphere\"\n[search]\npopulation_size = 40\ngenerations = {generations}\n"
    )
}

// Claim (SCHED-10): with `verify = 1`, a faulty worker changes no result. It is detected, disabled
// and reported, also by the next leader, until an operator enables it again.
// Method: run the same search with three correct workers, and with a fourth, faulty one.
#[test]
fn a_faulty_worker_is_detected() {
    let run = |lies: bool| {
        let mut sim = Sim::new();
        for worker in ["w0", "w1", "w2"] {
            sim.worker(worker, Spec::default());
        }
        if lies {
            let spec = Spec {
                corrupts_results: lies,
                ..Spec::default()
            };
            sim.worker("w3", spec);
        }
        let job = sim.submit(&format!("verify = 1\n{}", function(5)));
        finish(&mut sim, job);
        (sim, job)
    };
    let (honest, job) = run(false);
    let (mut sim, _) = run(true);
    assert!(honest.leader.state().distrusted().is_empty());
    assert_eq!(sim.view(job).metrics, honest.view(job).metrics);
    assert_eq!(sim.view(job).artifacts, honest.view(job).artifacts);
    assert!(sim.leader.state().distrusted().iter().eq([&name("w3")]));
    sim.restart();
    sim.advance(100);
    let next = sim.submit(JOB);
    sim.until("the next job", 10_000, |sim| sim.view(next).slots > 0);
    let named = Reason::Distrusted(vec![name("w3")]);
    assert!(
        sim.explain(next).contains(&named),
        "{:?}",
        sim.explain(next)
    );
    let events = sim.events.len();
    sim.advance(5_000);
    let used = |(_, kind): &(u64, EventKind)| match kind {
        EventKind::LeaseGranted { worker, .. } => *worker == name("w3"),
        EventKind::RosterCommitted { members, .. } => {
            members.iter().any(|(worker, _)| *worker == name("w3"))
        }
        _ => false,
    };
    assert!(!sim.events[events..].iter().any(used));
    let undo = AccessCommand::Drain {
        worker: name("w3"),
        is_drained: false,
    };
    sim.write(Command::Access(undo)).unwrap();
    assert!(sim.leader.state().distrusted().is_empty());
}

// Claim: verifying 1% of the evaluations costs little, and detects an always-wrong worker within a
// few hundred evaluations.
// Method: one faulty worker among four; count evaluations until detection and in total.
#[test]
fn a_hundredth_is_enough() {
    let mut sim = Sim::new();
    for number in 0..4 {
        let spec = Spec {
            corrupts_results: number == 0,
            ..Spec::default()
        };
        sim.worker(&format!("w{number}"), spec);
    }
    let job = sim.submit(&format!("verify = 0.01\n{}", function(100)));
    sim.until("it is found", 100_000, |sim| {
        !sim.leader.state().distrusted().is_empty()
    });
    assert!(sim.leader.state().distrusted().iter().eq([&name("w0")]));
    let (computed, evaluated) = (sim.computed, sim.view(job).evaluated);
    assert!(computed < 1_500, "{computed}");
    finish(&mut sim, job);
    let (computed, evaluated) = (sim.computed - computed, sim.view(job).evaluated - evaluated);
    let extra = computed as f64 / evaluated as f64 - 1.0;
    assert!(
        (0.002..0.03).contains(&extra),
        "{extra}: {computed} for {evaluated}"
    );
}

// Claim: a worker much slower than its peers is paused and reported; uniformly slow workers are
// not.
// Method: one of three workers is ten times slower, then all are.
#[test]
fn a_straggler_is_paused() {
    for (others_ms, is_found) in [(30, true), (300, false)] {
        let mut sim = Sim::new();
        for (worker, item_ms) in [("w0", others_ms), ("w1", others_ms), ("w2", 300)] {
            let spec = Spec {
                item_ms,
                ..Spec::default()
            };
            sim.worker(worker, spec);
        }
        let job = sim.submit(&function(40));
        let is_aside = |sim: &Sim| {
            let is_it = |reason: &Reason| matches!(reason, Reason::Stragglers(workers) if workers[0].0 == name("w2"));
            sim.explain(job).iter().any(is_it)
        };
        for _ in 0..600 {
            sim.advance(100);
            if sim.ended(job) || is_aside(&sim) {
                break;
            }
        }
        assert_eq!(is_aside(&sim), is_found);
        finish(&mut sim, job);
    }
}

/// Simulates three normal workers and a fourth, `odd`, whose settings `change` modifies.
fn with_odd_worker(change: impl Fn(&mut Spec)) -> Sim {
    let mut sim = Sim::new();
    let mut spec = Spec {
        item_ms: 100,
        ..Spec::default()
    };
    for worker in ["w0", "w1", "w2"] {
        sim.worker(worker, spec.clone());
    }
    change(&mut spec);
    sim.worker("odd", spec);
    sim
}

// Claim (SCHED-11): a worker on which only one program fails, is wrong or is slow is reported and
// gets none of that job's last items; the next job uses it again.
// Method: one such worker among four, for each cause.
#[test]
fn programs_exclude_workers_per_job() {
    for cause in [
        Exclusion::Fails,
        Exclusion::Wrong,
        Exclusion::Straggler(0.0),
    ] {
        let mut sim = with_odd_worker(|spec| match cause {
            Exclusion::Fails => {
                let (message, cause) = ("no numpy".to_owned(), FailureCause::Failed);
                spec.item_error = Some(WorkError { message, cause });
            }
            Exclusion::Wrong => spec.corrupts_results = true,
            Exclusion::Straggler(_) => spec.item_ms = 450,
        });
        let share = u8::from(cause == Exclusion::Wrong);
        let job = sim.submit(&format!("verify = {share}\n{}", many(500)));
        let is_it = |reason: &Reason| match reason {
            Reason::Excluded(all) => matches!(&all[..], [(worker, found)]
                if *worker == name("odd") && std::mem::discriminant(found) == std::mem::discriminant(&cause)),
            _ => false,
        };
        sim.until("it is named", 14_000, |sim| {
            sim.explain(job).iter().any(is_it)
        });
        let leases = |sim: &Sim| {
            sim.count(|kind| matches!(kind, EventKind::LeaseGranted { worker, .. } if *worker == name("odd")))
        };
        sim.until("the last items", 60_000, |sim| {
            sim.view(job).evaluated >= 487
        });
        let before = leases(&sim);
        finish(&mut sim, job);
        assert_eq!(leases(&sim), before, "{cause:?}");
        sim.submit(&many(100));
        sim.until("the next job uses it", 1_000, |sim| leases(sim) > before);
    }
}

// Claim (SCHED-10): a faulty worker's results for a program are retracted and recomputed.
// Method: the worker reports every item as failed; 1% of the items are verified.
#[test]
fn a_programs_wrong_answers_are_retracted() {
    let mut sim = with_odd_worker(|spec| spec.corrupts_results = true);
    let job = sim.submit(&format!("verify = 0.01\n{}", many(3_000)));
    sim.until("its end", 200_000, |sim| sim.ended(job));
    let view = sim.view(job);
    let expected = [("items".to_owned(), 3_000.0), ("failed".to_owned(), 0.0)];
    assert_eq!(view.metrics, expected);
    assert!(
        view.retries > 0 && view.evaluated == 3_000 + view.retries,
        "{view:?}"
    );
}

// Claim (SCHED-10): an asynchronous search reports the true value of its best point, even after
// wrong values were recorded.
// Method: one worker divides values below 2 by 65,536.
#[test]
fn an_asynchronous_search_forgets_wrong_values() {
    let mut sim = with_odd_worker(|_| {});
    let search = function(100).replace("[search]", "dimensions = 10\n[search]");
    let job = sim.submit(&format!("verify = 0.05\n{search}asynchronous = true\n"));
    sim.until("small values", 200_000, |sim| {
        sim.view(job).evaluated > 3_400
    });
    sim.worker(
        "liar",
        Spec {
            corrupts_results: true,
            ..Spec::default()
        },
    );
    finish(&mut sim, job);
    assert!(sim.leader.state().distrusted().contains(&name("liar")));
    let mut artifacts = sim.view(job).artifacts.into_iter();
    let (_, digest) = artifacts.find(|(name, _)| name == "result.json").unwrap();
    let result: serde_json::Value = serde_json::from_slice(&sim.blobs[&digest]).unwrap();
    let point = result["point"]["Numbers"].as_array().unwrap().iter();
    let value: f64 = point.map(|x| x.as_f64().unwrap()).map(|x| x * x).sum();
    let best = result["metrics"]["best"].as_f64().unwrap();
    assert!(
        value < 2.0 && (best / value - 1.0).abs() < 1e-9,
        "{best} for {value}"
    );
}

// Claim (SCHED-10): later jobs never get a faulty worker's results from the cache.
// Method: run the same job before and after a worker is distrusted.
#[test]
fn the_cache_is_emptied_by_a_wrong_worker() {
    let mut sim = with_odd_worker(|_| {});
    let first = sim.submit(JOB);
    finish(&mut sim, first);
    let (worker, answers) = (name("odd"), Vec::new());
    sim.write(Command::Distrust { worker, answers }).unwrap();
    let second = sim.submit(JOB);
    finish(&mut sim, second);
    assert_eq!(sim.view(second).evaluated, sim.view(first).evaluated);
}

// Claim: items of a program are executed speculatively only if the job sets `speculate`.
// Method: twelve items, one of them on a worker that takes an hour.
#[test]
fn programs_opt_in_to_speculation() {
    for speculates in [false, true] {
        let mut sim = with_odd_worker(|spec| spec.item_ms = 3_600_000);
        let job = sim.submit(&format!("speculate = {speculates}\n{}", many(12)));
        sim.advance(3_000);
        let copies = sim.count(|kind| {
            matches!(
                kind,
                EventKind::LeaseGranted {
                    is_speculative: true,
                    ..
                }
            )
        });
        assert_eq!(
            (sim.ended(job), copies),
            (speculates, usize::from(speculates))
        );
    }
}

// Claim: mismatches between only two workers do not disable verification.
// Method: one faulty and one correct worker; a third joins later.
#[test]
fn a_late_third_worker_decides() {
    let mut sim = Sim::new();
    sim.worker("w0", Spec::default());
    sim.worker(
        "odd",
        Spec {
            corrupts_results: true,
            ..Spec::default()
        },
    );
    let job = sim.submit(&format!(
        "verify = 1\n{}asynchronous = true\n",
        function(100)
    ));
    sim.until("some results", 10_000, |sim| sim.view(job).evaluated > 10);
    sim.worker("w1", Spec::default());
    sim.until("it is found", 10_000, |sim| {
        sim.leader.state().distrusted().contains(&name("odd"))
    });
}

// Claim (SCHED-11): no work is preempted on a worker that the waiting job has excluded.
// Method: bob, whose quota covers all slots, has excluded a worker on which alice runs a one-hour
// item.
#[test]
fn no_preemption_on_an_excluded_worker() {
    let mut sim = with_odd_worker(|spec| spec.corrupts_results = true);
    quota(&mut sim, "bob", 4);
    sim.submit_for(Some("bob"), &format!("verify = 1\n{}", many(5_000)));
    sim.advance(3_000);
    sim.kill("odd", true);
    sim.worker(
        "odd",
        Spec {
            item_ms: 3_600_000,
            ..Spec::default()
        },
    );
    let job = sim.submit_for(Some("alice"), &many(1));
    sim.advance(30_000);
    assert_eq!((sim.view(job).slots, sim.view(job).retries), (1, 0));
}

// Claim (SCHED-11): the failure of a user's training program does not count against the worker.
// Method: fail its rank once.
#[test]
fn failing_trainings_harm_no_worker() {
    let mut sim = Sim::new();
    sim.worker("w0", Spec::default());
    sim.submit("name = \"x\"\nkind = \"train.command\"\n[program]\ncommand = [\"false\"]\n");
    sim.until("its rank", 5_000, |sim| sim.running("w0", 0).is_some());
    let (message, cause) = ("exit status 1".to_owned(), FailureCause::Failed);
    sim.rank_fails("w0", WorkError { message, cause });
    sim.advance(50);
    let (_, worker) = sim.leader.scheduler().unwrap().workers().next().unwrap();
    assert_eq!(worker.failures.consecutive, 0);
}

/// Returns the settings of a simulated worker that returns `text` as every item's result.
fn answering(text: &str) -> Spec {
    let answer = ProgramResult {
        kind: ProgramResultKind::Value,
        text: Text::Inline(text.into()),
        files: None,
        intermediate: Vec::new(),
    };
    Spec {
        item_result: Some(encode(&answer)),
        ..Spec::default()
    }
}

fn logged(sim: &Sim, text: &str) -> usize {
    sim.job_log.iter().filter(|it| it.contains(text)).count()
}

// Claim: a worker cannot inject a result for an item that it was not leased, even without `verify`.
// Method: its result contains a line break followed by a line for item 77.
#[test]
fn results_cannot_be_injected() {
    let mut sim = Sim::new();
    sim.worker("odd", answering("0}\n{\"item\":77,\"value\":6"));
    sim.worker("w0", Spec::default());
    let job = sim.submit(&many(4));
    sim.until("its end", 5_000, |sim| sim.ended(job));
    let stored = sim.blobs.values().map(|it| String::from_utf8_lossy(it));
    let stored: String = stored.collect();
    assert!(
        stored.contains(ProgramResult::MALFORMED) && !stored.contains("\"item\":77"),
        "{stored}"
    );
}

// Claim (SCHED-10): a new leader detects a faulty worker again, and warns that it cannot retract
// earlier results.
// Method: restart the coordinator after the worker was detected.
#[test]
fn a_new_leader_finds_a_wrong_worker_again() {
    let mut sim = with_odd_worker(|spec| *spec = answering("0"));
    let job = sim.submit(&format!("verify = 0.1\n{}", many(600)));
    sim.until("it is found", 10_000, |sim| logged(sim, "differs") == 1);
    sim.advance(1_000);
    sim.restart();
    finish(&mut sim, job);
    assert_eq!(logged(&sim, "differs"), 2);
    assert_eq!(logged(&sim, "before the last leader change"), 1);
}

// Claim (SCHED-11): a job excludes at most 16 faulty workers, warns that the results of further
// ones are kept, and finishes.
// Method: add faulty workers one at a time.
#[test]
fn a_job_ends_with_many_wrong_workers() {
    let mut sim = with_odd_worker(|_| {});
    let job = sim.submit(&format!("verify = 1\n{}", many(600)));
    for count in 1..=17 {
        sim.worker(&format!("odd{count}"), answering("0"));
        sim.until("it is outvoted", 10_000, |sim| {
            logged(sim, "differs") + logged(sim, "also outvoted") >= count
        });
    }
    finish(&mut sim, job);
    assert_eq!(logged(&sim, "differs"), 16);
}
