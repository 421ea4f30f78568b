//! Tests of the agent's state machine under races and failures: stops during input fetching,
//! executor crashes, and duplicate or late commands. They use no processes, sockets or clock.
#![expect(clippy::unwrap_used, reason = "tests")]

use evoring_protocol::codec::encode;
use evoring_protocol::executor::{ExecutorCommand, ExecutorReport};
use evoring_protocol::numerics::NumericsClass;
use evoring_protocol::work::{
    Assignment, FailureCause, HeldRank, ItemOutcome, KernelName, Lease, LeasedItem, Roster,
    WorkError,
};
use evoring_protocol::worker::{RankEvent, WorkerCommand, WorkerReport};
use evoring_protocol::{
    Attempt, DemandId, ItemIndex, JobId, Rank, RosterNumber, SlotIndex, Term, WorkerId,
};
use evoring_worker::agent::core::Core;
use evoring_worker::agent::work::{Action, Event, Profile, UploadPurpose};
use std::time::Duration;

const SLOT: SlotIndex = SlotIndex(0);
const START: Duration = Duration::ZERO;

/// Creates a connected agent with one slot whose executor has PID 7.
fn core() -> Core {
    let worker = WorkerId::new("w1").unwrap();
    let profile = Profile {
        worker,
        incarnation: 1,
        process: 2,
        host: "h".into(),
        slots: 1,
        metrics: None,
        link_address: None,
    };
    let mut core = Core::new(profile);
    core.handle(Event::Tick, START);
    make_ready(&mut core, 7);
    core.handle(Event::Connected { session: 1 }, START);
    core.handle(welcome(vec![]), START);
    core
}

fn make_ready(core: &mut Core, process: u32) -> Vec<Action> {
    core.handle(
        Event::ExecutorStarted {
            slot: SLOT,
            process,
        },
        START,
    );
    let numerics = NumericsClass("cpu".into());
    core.handle(
        report(ExecutorReport::Ready {
            numerics,
            kernels: Vec::new(),
        }),
        START,
    )
}

fn report(report: ExecutorReport) -> Event {
    Event::Report { slot: SLOT, report }
}

fn welcome(leases_to_keep: Vec<(Term, u64)>) -> Event {
    let (blobs, ranks_to_keep) = ("file:///tmp/x".into(), vec![]);
    Event::Command(WorkerCommand::Welcome {
        term: Term(1),
        heartbeat_ms: 500,
        blobs,
        leases_to_keep,
        ranks_to_keep,
    })
}

fn assignment() -> Assignment {
    let (job, demand, stage) = (JobId(1), DemandId(1), "search".into());
    Assignment {
        job,
        demand,
        stage,
        kernel: KernelName::new("prune.evaluate/1"),
        payload: vec![],
        inputs: vec![],
    }
}

fn grant(number: u64, items: u32) -> Event {
    let item = |index| LeasedItem {
        index: ItemIndex(index),
        attempt: Attempt(1),
    };
    let lease = Lease {
        job: JobId(1),
        demand: DemandId(1),
        items: (0..items).map(item).collect(),
        worker: WorkerId::new("w1").unwrap(),
        slot: SLOT,
        term: Term(1),
        number,
        expiry_ms: 1_000,
        mac: [0; 32],
    };
    Event::Command(WorkerCommand::Grant {
        lease,
        assignment: assignment(),
        items: vec![vec![]; items as usize],
    })
}

fn held(roster: u32) -> HeldRank {
    HeldRank {
        job: JobId(1),
        demand: DemandId(2),
        roster: RosterNumber(roster),
        rank: Rank(0),
        slot: SLOT,
    }
}

fn start_rank(roster: u32) -> Event {
    let held = held(roster);
    let roster = Roster {
        number: held.roster,
        members: vec![],
        secret: [0; 32],
        resume: None,
    };
    Event::Command(WorkerCommand::StartRank {
        held,
        roster,
        assignment: assignment(),
    })
}

fn dies(process: u32) -> Event {
    let (status, last_lines) = ("signal: 9 (SIGKILL)".into(), String::new());
    Event::ExecutorExited {
        slot: SLOT,
        process,
        status,
        last_lines,
    }
}

fn prepared(process: u32, task: u64) -> Event {
    let command = ExecutorCommand::RunItems {
        task,
        assignment: assignment(),
        inputs: vec![],
        items: vec![],
    };
    Event::Prepared {
        slot: SLOT,
        process,
        command: Box::new(command),
    }
}

fn run_of(actions: &[Action]) -> Option<u64> {
    actions.iter().find_map(|action| match action {
        Action::Run { task, .. } => Some(*task),
        _ => None,
    })
}

fn is_delivery(action: &Action) -> bool {
    matches!(action, Action::Deliver { .. })
}

fn outcomes(actions: &[Action]) -> Vec<ItemOutcome> {
    let outcomes = |action: &Action| match action {
        Action::Send {
            report: WorkerReport::Results { outcomes, .. },
            ..
        } => outcomes.clone(),
        _ => Vec::new(),
    };
    actions.iter().flat_map(outcomes).collect()
}

/// A kernel panic fails only the current item. The batch's later items are released for retry, and
/// the exiting executor gets no more work.
#[test]
fn panic_fails_only_its_item() {
    let mut core = core();
    let task = run_of(&core.handle(grant(1, 3), START)).unwrap();
    core.handle(prepared(7, task), START);
    core.handle(grant(2, 1), START);
    let outcome = |index, result| ItemOutcome {
        index: ItemIndex(index),
        result,
    };
    let panicked = WorkError {
        message: "panic: index out of bounds".into(),
        cause: FailureCause::Failed,
    };
    let told = [
        ExecutorReport::Items {
            task,
            outcomes: vec![outcome(0, Ok(vec![1]))],
        },
        ExecutorReport::Panicked { task },
        ExecutorReport::Items {
            task,
            outcomes: vec![outcome(1, Err(panicked))],
        },
    ];
    for each in told {
        let actions = core.handle(report(each), START);
        assert_eq!(run_of(&actions), None);
    }
    let actions = core.handle(dies(7), START);
    // If the exit report named the lease, the coordinator would count its first pending item as
    // failed.
    let is_blamed = |action: &Action| {
        matches!(
            action,
            Action::Send {
                report: WorkerReport::ExecutorExited {
                    running: Some(_),
                    ..
                },
                ..
            }
        )
    };
    assert!(!actions.iter().any(is_blamed), "{actions:?}");
    let lost = outcomes(&actions);
    assert_eq!(lost.len(), 1, "{lost:?}");
    assert_eq!(lost[0].index, ItemIndex(2));
    assert_eq!(
        lost[0].result.as_ref().unwrap_err().cause,
        FailureCause::Lost
    );
    assert_eq!(run_of(&make_ready(&mut core, 8)), Some(task + 1));

    // An executor killed before it reports the panic's error is treated like any other crash.
    let task = task + 1;
    core.handle(prepared(8, task), START);
    core.handle(report(ExecutorReport::Panicked { task }), START);
    let lost = outcomes(&core.handle(dies(8), START));
    assert_eq!(
        lost[0].result.as_ref().unwrap_err().cause,
        FailureCause::Failed
    );
    core.handle(grant(4, 1), START);
    assert_eq!(run_of(&make_ready(&mut core, 8)), Some(task + 1));

    // Likewise for a rank: its failure frees the slot, but the dying executor gets no work.
    let task = task + 1;
    core.handle(prepared(8, task), START);
    core.handle(report(ExecutorReport::ItemsDone { task }), START);
    let task = run_of(&core.handle(start_rank(1), START)).unwrap();
    core.handle(grant(3, 1), START);
    core.handle(report(ExecutorReport::Panicked { task }), START);
    let error = WorkError {
        message: "panic: out of memory".into(),
        cause: FailureCause::Failed,
    };
    let actions = core.handle(report(ExecutorReport::RankFailed { task, error }), START);
    assert_eq!(run_of(&actions), None);
    // An executor that hangs after a panic is killed.
    let is_killed = |core: &mut Core, ms| {
        let actions = core.handle(Event::Tick, Duration::from_millis(ms));
        actions.contains(&Action::Kill { slot: SLOT })
    };
    assert!(!is_killed(&mut core, 1_900) && is_killed(&mut core, 2_100));
    assert_eq!(outcomes(&core.handle(dies(8), START)), []);
    assert_eq!(run_of(&make_ready(&mut core, 9)), Some(task + 1));
}

/// The agent tolerates any number of executor deaths, as long as the executor becomes ready in
/// between.
#[test]
fn an_executor_that_was_ready_may_die_often() {
    let mut core = core();
    for process in 7..27 {
        let actions = core.handle(dies(process), START);
        assert!(
            !actions
                .iter()
                .any(|action| matches!(action, Action::Exit { .. })),
            "{actions:?}"
        );
        assert!(
            actions.contains(&Action::Start {
                slot: SLOT,
                wait: Duration::ZERO
            }),
            "{actions:?}"
        );
        make_ready(&mut core, process + 1);
    }
}

/// An executor that ignores a stop is killed once, after two seconds. The stopped work is not
/// reported as failed, and the next work runs.
#[test]
fn unresponsive_executor_is_killed() {
    let mut core = core();
    let task = run_of(&core.handle(grant(1, 1), START)).unwrap();
    core.handle(prepared(7, task), START);
    let stop = Event::Command(WorkerCommand::StopLease {
        term: Term(1),
        number: 1,
    });
    assert!(
        core.handle(stop, START)
            .contains(&Action::Stop { slot: SLOT, task })
    );
    core.handle(grant(2, 1), START);
    let kills = |core: &mut Core, ms: u64| {
        let actions = core.handle(Event::Tick, Duration::from_millis(ms));
        actions
            .into_iter()
            .filter(|action| matches!(action, Action::Kill { .. }))
            .count()
    };
    assert_eq!(kills(&mut core, 1_900), 0);
    assert_eq!(kills(&mut core, 2_100), 1);
    assert_eq!(kills(&mut core, 2_150), 0);
    let actions = core.handle(dies(7), Duration::from_millis(2_200));
    assert_eq!(outcomes(&actions), []);
    assert_eq!(run_of(&make_ready(&mut core, 8)), Some(task + 1));
}

/// Work stopped while its inputs are being fetched never reaches the executor. The executor is not
/// killed, and the next work starts immediately.
#[test]
fn stop_during_input_fetch() {
    let mut core = core();
    let task = run_of(&core.handle(grant(1, 1), START)).unwrap();
    core.handle(grant(2, 1), START);
    let stop = Event::Command(WorkerCommand::StopLease {
        term: Term(1),
        number: 1,
    });
    let actions = core.handle(stop, START);
    assert_eq!(run_of(&actions), Some(task + 1));
    assert!(core.has_task(task + 1) && !core.has_task(task));
    assert_eq!(core.handle(prepared(7, task), START), []);
    let later = core.handle(Event::Tick, Duration::from_secs(10));
    let is_kill = |action: &Action| matches!(action, Action::Kill { .. });
    assert!(!later.iter().any(is_kill), "{later:?}");
    assert!(
        core.handle(prepared(7, task + 1), START)
            .iter()
            .any(is_delivery)
    );
}

/// A command prepared for a dead executor is not sent to its replacement.
#[test]
fn command_for_dead_executor_is_dropped() {
    let mut core = core();
    let task = run_of(&core.handle(grant(1, 2), START)).unwrap();
    let actions = core.handle(dies(7), START);
    assert_eq!(
        outcomes(&actions).len(),
        2,
        "both items are reported as lost: {actions:?}"
    );
    make_ready(&mut core, 8);
    let actions = core.handle(prepared(7, task), START);
    assert!(!actions.iter().any(is_delivery), "{actions:?}");
}

/// Queued work that is stopped never runs and is not reported.
#[test]
fn waiting_work_can_be_stopped() {
    let mut core = core();
    let task = run_of(&core.handle(grant(1, 1), START)).unwrap();
    core.handle(grant(2, 1), START);
    let actions = core.handle(
        Event::Command(WorkerCommand::StopLease {
            term: Term(1),
            number: 2,
        }),
        START,
    );
    assert_eq!(actions, []);
    let done = core.handle(report(ExecutorReport::ItemsDone { task }), START);
    assert_eq!(run_of(&done), None);
}

/// A lease granted twice runs once, and an outcome reported twice is forwarded once.
#[test]
fn duplicates_are_ignored() {
    let mut core = core();
    let task = run_of(&core.handle(grant(1, 1), START)).unwrap();
    assert_eq!(core.handle(grant(1, 1), START), []);
    let twice = || {
        let outcomes = vec![ItemOutcome {
            index: ItemIndex(0),
            result: Ok(vec![1]),
        }];
        report(ExecutorReport::Items { task, outcomes })
    };
    assert_eq!(outcomes(&core.handle(twice(), START)).len(), 1);
    assert_eq!(outcomes(&core.handle(twice(), START)).len(), 0);
    let done = core.handle(report(ExecutorReport::ItemsDone { task }), START);
    assert_eq!(run_of(&done), None);
    assert_eq!(outcomes(&done), [], "nothing was left out");
}

/// When a gang restarts, its new rank stops the old one even if the stop command was lost. The old
/// rank's result is dropped, and the new rank starts.
#[test]
fn a_newer_roster_voids_the_older() {
    let mut core = core();
    let task = run_of(&core.handle(start_rank(1), START)).unwrap();
    core.handle(prepared(7, task), START);
    let actions = core.handle(start_rank(2), START);
    assert!(
        actions.contains(&Action::Stop { slot: SLOT, task }),
        "{actions:?}"
    );
    let finished = ExecutorReport::RankFinished {
        task,
        result: vec![1],
        blobs: vec![],
    };
    let actions = core.handle(report(finished), START);
    assert!(
        !actions
            .iter()
            .any(|action| matches!(action, Action::Store { .. })),
        "{actions:?}"
    );
    assert_eq!(run_of(&actions), Some(task + 1));
}

/// A stopped rank still reports its own failure, which may be the root cause, but does not report
/// merely being stopped.
#[test]
fn stopped_rank_reports_its_failure() {
    for cause in [
        FailureCause::Permanent,
        FailureCause::Failed,
        FailureCause::Lost,
    ] {
        let mut core = core();
        let task = run_of(&core.handle(start_rank(1), START)).unwrap();
        core.handle(prepared(7, task), START);
        let stop = WorkerCommand::StopRank { held: held(1) };
        core.handle(Event::Command(stop), START);
        let message = "test failure".to_owned();
        let error = WorkError { message, cause };
        let failed = ExecutorReport::RankFailed { task, error };
        let actions = core.handle(report(failed), START);
        let is_failure = |action: &Action| {
            matches!(action, Action::Send { report: WorkerReport::Rank { event, .. }, .. }
                if matches!(event, RankEvent::Failed(_)))
        };
        let is_told = actions.iter().any(is_failure);
        assert_eq!(is_told, cause != FailureCause::Lost, "{actions:?}");
    }
}

/// Leased items keep running after a reconnect if the coordinator confirms their lease.
#[test]
fn a_kept_lease_runs_on() {
    let mut core = core();
    let task = run_of(&core.handle(grant(1, 1), START)).unwrap();
    core.handle(Event::Disconnected, START);
    core.handle(Event::Connected { session: 2 }, START);
    let actions = core.handle(welcome(vec![(Term(1), 1)]), START);
    assert!(
        !actions
            .iter()
            .any(|action| matches!(action, Action::Stop { .. })),
        "{actions:?}"
    );
    assert!(
        core.handle(prepared(7, task), START)
            .iter()
            .any(is_delivery)
    );
}

/// A failed upload of result files is a retryable failure. A failed checkpoint upload only loses
/// that checkpoint.
#[test]
fn failed_uploads_are_not_reported_as_stored() {
    let mut core = core();
    let task = run_of(&core.handle(start_rank(1), START)).unwrap();
    let full = || {
        Err(WorkError {
            message: "no space left on device".to_owned(),
            cause: FailureCause::Failed,
        })
    };
    let purpose = UploadPurpose::Checkpoint(held(1), evoring_protocol::Step(10));
    let actions = core.handle(
        Event::Stored {
            purpose,
            outcome: full(),
        },
        START,
    );
    assert!(
        !actions
            .iter()
            .any(|action| matches!(action, Action::Send { .. })),
        "{actions:?}"
    );
    let finished = ExecutorReport::RankFinished {
        task,
        result: vec![1],
        blobs: vec!["weights".into()],
    };
    core.handle(report(finished), START);
    let purpose = UploadPurpose::Result(held(1), vec![1]);
    let outcome = full();
    let actions = core.handle(Event::Stored { purpose, outcome }, START);
    let is_failure = |action: &Action| matches!(action, Action::Send { report: WorkerReport::Rank { event: RankEvent::Failed(error), .. }, .. } if error.cause.can_retry());
    assert!(actions.iter().any(is_failure), "{actions:?}");
}

fn assert_fits(actions: &[Action]) -> usize {
    let reports = actions.iter().filter_map(|action| match action {
        Action::Send { report, .. } => Some(report),
        _ => None,
    });
    reports
        .inspect(|report| drop(encode(*report).unwrap()))
        .count()
}

/// AGENT-6: reports to the coordinator fit in frames and lose no outcomes, however large the
/// executor's messages are.
#[test]
fn every_report_fits_into_a_frame() {
    let long = || "é".repeat(3 << 20);
    let error = || WorkError {
        message: long(),
        cause: FailureCause::Failed,
    };
    let mut core = core();
    let task = run_of(&core.handle(grant(1, 1_000), START)).unwrap();
    core.handle(prepared(7, task), START);
    let line = ExecutorReport::Log { task, line: long() };
    assert_eq!(assert_fits(&core.handle(report(line), START)), 1);
    let result = |index: u32| match index {
        0 => Err(error()),
        1 => Ok(vec![0; 5 << 20]),
        _ => Ok(vec![0; 256]),
    };
    let some = (0..300).map(|index| ItemOutcome {
        index: ItemIndex(index),
        result: result(index),
    });
    let items = ExecutorReport::Items {
        task,
        outcomes: some.collect(),
    };
    let actions = core.handle(report(items), START);
    assert!(assert_fits(&actions) > 0);
    let told = outcomes(&actions);
    assert_eq!(told.len(), 300);
    let oversized = told[1].result.as_ref().unwrap_err();
    assert_eq!(oversized.cause, FailureCause::Permanent);
    let exit = Event::ExecutorExited {
        slot: SLOT,
        process: 7,
        status: long(),
        last_lines: long(),
    };
    let actions = core.handle(exit, START);
    assert!(assert_fits(&actions) > 1);
    assert_eq!(outcomes(&actions).len(), 700);
    make_ready(&mut core, 8);
    let task = run_of(&core.handle(start_rank(1), START)).unwrap();
    let failed = ExecutorReport::RankFailed {
        task,
        error: error(),
    };
    assert_eq!(assert_fits(&core.handle(report(failed), START)), 1);
}

/// The agent's handshake fits in a frame however many results are undelivered, and lists running
/// leases before finished ones.
#[test]
fn a_hello_of_many_leases_fits() {
    let mut core = core();
    core.handle(Event::Disconnected, START);
    for number in 1..=200 {
        let task = run_of(&core.handle(grant(number, 4_096), START)).unwrap();
        let outcomes = (0..4_096).map(|index| ItemOutcome {
            index: ItemIndex(index),
            result: Ok(vec![1]),
        });
        let outcomes = outcomes.collect();
        core.handle(report(ExecutorReport::Items { task, outcomes }), START);
        core.handle(report(ExecutorReport::ItemsDone { task }), START);
    }
    core.handle(grant(201, 4_096), START);
    let actions = core.handle(Event::Connected { session: 2 }, START);
    assert_eq!(assert_fits(&actions), 1);
    let hello = actions.iter().find_map(|action| match action {
        Action::Send {
            report: WorkerReport::Hello(hello),
            ..
        } => Some(hello),
        _ => None,
    });
    let leases = &hello.unwrap().leases;
    assert_eq!(leases[0].number, 201);
    assert!(leases.len() > 30 && leases.len() < 201, "{}", leases.len());
}
