//! Tests of the evidence checks on synthetic events.

use super::*;
use evoring_protocol::event::RosterEnd;
use evoring_protocol::{Attempt, Digest, RosterNumber, SlotIndex};

const JOB: JobId = JobId(1);
const DEMAND: DemandId = DemandId(3);
const STAGE: &str = "search";

fn worker(name: &str) -> WorkerId {
    WorkerId::new(name).expect("a valid name")
}

/// Creates a worker that was killed after event `seen`. [`events`] numbers events from 1, the start
/// of the stage.
fn killed(name: &str, seen: u64) -> KilledWorker {
    KilledWorker {
        worker: worker(name),
        agent: 10,
        executor: 11,
        seen,
    }
}

fn start() -> EventKind {
    EventKind::CoordinatorStarted {
        process: 1,
        term: 1,
    }
}

fn granted(name: &str, items: &[u32], is_speculative: bool) -> EventKind {
    EventKind::LeaseGranted {
        job: JOB,
        demand: DEMAND,
        stage: STAGE.to_owned(),
        worker: worker(name),
        slot: SlotIndex(0),
        items: items
            .iter()
            .map(|index| (ItemIndex(*index), Attempt(1)))
            .collect(),
        is_speculative,
    }
}

fn recorded(items: &[u32]) -> EventKind {
    EventKind::ItemsRecorded {
        job: JOB,
        demand: DEMAND,
        stage: STAGE.to_owned(),
        items: items.iter().map(|index| ItemIndex(*index)).collect(),
    }
}

fn committed(roster: u32, members: &[&str]) -> EventKind {
    let member = |name: &&str| (worker(name), SlotIndex(0));
    EventKind::RosterCommitted {
        job: JOB,
        demand: DEMAND,
        stage: STAGE.to_owned(),
        roster: RosterNumber(roster),
        members: members.iter().map(member).collect(),
        resume_step: 0,
    }
}

fn ended(roster: u32, cause: RosterEnd) -> EventKind {
    EventKind::RosterBroken {
        job: JOB,
        demand: DEMAND,
        stage: STAGE.to_owned(),
        roster: RosterNumber(roster),
        cause,
    }
}

/// Creates the event for a roster that lost a member.
fn broken(roster: u32) -> EventKind {
    let reason = "a worker is lost".to_owned();
    ended(roster, RosterEnd::MemberLost { reason })
}

/// Creates the event for a roster that ends because its gang scales up.
fn grown(roster: u32) -> EventKind {
    ended(roster, RosterEnd::Resized { from: 1, step: 10 })
}

/// Creates the event for a lost agent.
fn lost(name: &str, held_items: u32) -> EventKind {
    EventKind::WorkerLost {
        worker: worker(name),
        held_items,
        held_ranks: 0,
        reason: "silent".to_owned(),
    }
}

/// Creates the event for the start of an agent's session.
fn joined(name: &str, process: u32) -> EventKind {
    EventKind::WorkerJoined {
        worker: worker(name),
        process,
        slots: 1,
        held_items: 0,
        held_ranks: 0,
    }
}

/// Creates the event for an executor's exit.
fn exited(name: &str, process: u32, held_items: u32, held_ranks: u32) -> EventKind {
    EventKind::ExecutorExited {
        worker: worker(name),
        slot: SlotIndex(0),
        process,
        held_items,
        held_ranks,
        status: "signal: 9".to_owned(),
    }
}

fn checkpointed(demand: DemandId) -> EventKind {
    EventKind::Checkpointed {
        job: JOB,
        demand,
        step: 10,
        digest: Digest([0; 32]),
    }
}

/// Returns a stage-start event followed by `kinds`.
fn events(kinds: Vec<EventKind>) -> Vec<Event> {
    let stage = STAGE.to_owned();
    let begin = EventKind::StageStarted { job: JOB, stage };
    let numbered = std::iter::once(begin).chain(kinds).zip(1..);
    numbered
        .map(|(kind, number)| Event {
            number,
            time_ms: 0,
            entry: None,
            kind,
        })
        .collect()
}

// A coordinator kill counts only if a granted item had no result yet or a gang kept running.
#[test]
fn coordinator_must_hold_work() {
    let counts = |kinds| kill_counts(&events(kinds), STAGE, Victim::Coordinator, &[]);
    assert!(counts(vec![
        granted("w1", &[0, 1], false),
        recorded(&[0]),
        start()
    ]));
    assert!(!counts(vec![
        granted("w1", &[0], false),
        recorded(&[0]),
        start()
    ]));
    assert!(!counts(vec![start(), granted("w1", &[0], false)]));
    assert!(counts(vec![
        committed(1, &["w1"]),
        start(),
        checkpointed(DEMAND)
    ]));
    assert!(!counts(vec![
        committed(1, &["w1"]),
        start(),
        checkpointed(DemandId(9))
    ]));
    assert!(!counts(vec![
        committed(1, &["w1"]),
        checkpointed(DEMAND),
        start()
    ]));
}

// An agent killed with its coordinator counts if it was the sole holder of an item. A speculative
// copy of that item is not a retry.
#[test]
fn orphans_are_granted_again() {
    let (dead, victim) = ([killed("w1", 3)], Victim::AgentAndCoordinator);
    let before = |more: Vec<EventKind>| {
        let mut kinds = vec![granted("w1", &[0], false), granted("w2", &[1], false)];
        kinds.extend(more);
        events(kinds)
    };
    let counts = |more| kill_counts(&before(more), STAGE, victim, &dead);
    assert!(counts(vec![start()]));
    assert!(!counts(vec![recorded(&[0]), start()]));
    assert!(!counts(vec![granted("w2", &[0], true), start()]));
    let again = |more| was_retried(&before(more), STAGE, victim, &dead);
    assert!(again(vec![start(), granted("w2", &[0], false)]));
    assert!(!again(vec![start(), granted("w2", &[0], true)]));
    assert!(!again(vec![start(), granted("w1", &[1], false)]));
}

// An executor exit counts only if both the PID and the worker match the kill.
#[test]
fn executor_is_the_one_that_was_killed() {
    let counts = |kind| {
        let (events, dead) = (events(vec![kind]), [killed("w1", 1)]);
        kill_counts(&events, STAGE, Victim::Executor, &dead)
    };
    assert!(counts(exited("w1", 11, 1, 0)));
    assert!(!counts(exited("w1", 11, 0, 0)));
    assert!(!counts(exited("w1", 12, 1, 0)));
    assert!(!counts(exited("w2", 11, 1, 0)));
}

// An agent loss counts only for the killed worker, after the kill and with work held; that work
// must then be retried.
#[test]
fn agent_is_the_one_that_was_killed() {
    let dead = |seen| [killed("w1", seen)];
    let search = |kind| events(vec![granted("w1", &[0], false), kind]);
    let counts = |kind, seen| kill_counts(&search(kind), STAGE, Victim::Agent, &dead(seen));
    assert!(counts(lost("w1", 1), 2));
    assert!(!counts(lost("w1", 0), 2));
    assert!(!counts(lost("w2", 1), 2));
    assert!(
        !counts(lost("w1", 1), 3),
        "the worker was lost before the kill"
    );
    let retried = |stage: &str| EventKind::ItemsRetried {
        job: JOB,
        demand: DEMAND,
        stage: stage.to_owned(),
        items: vec![(ItemIndex(0), Attempt(2))],
        reason: "lost".to_owned(),
    };
    let again = |kind| was_retried(&search(kind), STAGE, Victim::Agent, &dead(2));
    assert!(again(retried(STAGE)));
    assert!(!again(retried("finetune")));
    assert!(!again(granted("w2", &[0], true)));
}

/// Returns whether killing `dead` after event `seen` counts, and whether its work was retried.
fn verdicts(victim: Victim, dead: &str, seen: u64, kinds: &[EventKind]) -> (bool, bool) {
    let (events, dead) = (events(kinds.to_vec()), [killed(dead, seen)]);
    (
        kill_counts(&events, STAGE, victim, &dead),
        was_retried(&events, STAGE, victim, &dead),
    )
}

// An agent held a rank only if it belonged to the roster active at the kill and that roster broke,
// regardless of which side detects the loss first.
#[test]
fn agent_must_be_a_member_of_the_roster_that_breaks() {
    let verdicts = |dead, seen, kinds: &[EventKind]| verdicts(Victim::Agent, dead, seen, kinds);
    let gang = || committed(1, &["w1", "w2"]);
    let break_first = [gang(), broken(1), lost("w1", 0), committed(2, &["w2"])];
    assert_eq!(verdicts("w1", 2, &break_first), (true, true));
    let loss_first = [gang(), lost("w1", 0), broken(1), committed(2, &["w2"])];
    assert_eq!(verdicts("w1", 2, &loss_first), (true, true));
    let not_formed_again = (true, false);
    assert_eq!(verdicts("w1", 2, &loss_first[..3]), not_formed_again);
    let refused = (false, false);
    assert_eq!(
        verdicts("w1", 2, &loss_first[..2]),
        refused,
        "no roster broke"
    );
    assert_eq!(
        verdicts("w1", 4, &break_first),
        refused,
        "the roster broke before the kill"
    );
    assert_eq!(verdicts("w1", 1, &break_first), refused, "no roster yet");
    // The killed worker is not the one that the gang lost.
    let with_third = |third: EventKind| [gang(), third, broken(1)];
    assert_eq!(verdicts("w3", 2, &with_third(lost("w3", 0))), refused);
    let (counts, _) = verdicts("w2", 2, &loss_first);
    assert!(!counts, "a member, but not the one that died");
    // The killed worker belonged only to an earlier roster.
    let left = [
        gang(),
        grown(1),
        committed(2, &["w2", "w3"]),
        lost("w1", 0),
        broken(2),
        committed(3, &["w2"]),
    ];
    assert_eq!(verdicts("w1", 4, &left), refused);
}

// A death is credited to the kill immediately before it, not to an earlier kill of the same worker.
#[test]
fn deaths_are_matched_to_their_kills() {
    let kinds = vec![
        committed(1, &["w1", "w2"]),
        lost("w2", 0),
        broken(1),
        committed(2, &["w1", "w2"]),
        lost("w1", 0),
        broken(2),
        committed(3, &["w1", "w2"]),
    ];
    let events = events(kinds);
    let counts = |dead: [KilledWorker; 2]| kill_counts(&events, STAGE, Victim::Agent, &dead);
    assert!(!counts([killed("w1", 2), killed("w2", 5)]));
    assert!(counts([killed("w2", 2), killed("w1", 5)]));
}

// A roster that ends because the gang scales up does not count as losing a member.
#[test]
fn scaling_up_is_not_a_loss() {
    let grown = [
        committed(1, &["w1"]),
        lost("w1", 0),
        grown(1),
        committed(2, &["w1", "w2"]),
    ];
    assert_eq!(verdicts(Victim::Agent, "w1", 2, &grown), (false, false));
}

// An executor held a rank only if its agent reports one and its worker belonged to the roster that
// broke.
#[test]
fn executor_must_have_had_a_rank_of_the_roster_that_breaks() {
    let verdicts = |dead, exit: EventKind| {
        let gang = committed(1, &["w1", "w2"]);
        let kinds = [gang, exit, broken(1), committed(2, &["w1", "w2"])];
        verdicts(Victim::Executor, dead, 2, &kinds)
    };
    assert_eq!(verdicts("w1", exited("w1", 11, 0, 1)), (true, true));
    assert!(!verdicts("w1", exited("w1", 11, 0, 0)).0);
    assert!(!verdicts("w1", exited("w2", 11, 0, 1)).0);
    assert_eq!(verdicts("w3", exited("w3", 11, 0, 1)), (false, false));
}

// An agent killed with its coordinator held a rank only if it belonged to the last roster before
// the failover, that roster broke, and the same agent process did not rejoin.
#[test]
fn agent_that_died_with_its_coordinator_must_be_a_member() {
    let victim = Victim::AgentAndCoordinator;
    let verdicts = |dead, kinds: &[EventKind]| verdicts(victim, dead, 2, kinds);
    let gang = || committed(1, &["w1", "w2"]);
    let after = || [broken(1), committed(2, &["w2"])];
    let [end, next] = after();
    let whole = [gang(), start(), end.clone(), next.clone()];
    let refused = (false, false);
    assert_eq!(verdicts("w1", &whole), (true, true));
    assert_eq!(verdicts("w3", &whole), refused);
    assert_eq!(verdicts("w1", &whole[..3]), (true, false));
    assert_eq!(verdicts("w1", &whole[..2]), refused);
    let with = |join| [gang(), start(), join, end.clone(), next.clone()];
    assert_eq!(verdicts("w1", &with(joined("w1", 12))), (true, true));
    let (counts, _) = verdicts("w2", &with(joined("w2", 10)));
    assert!(!counts, "a member, but not the one that died");
    let without_start = [gang(), end.clone(), next.clone()];
    assert_eq!(verdicts("w1", &without_start), refused);
    let too_early = [gang(), end, start(), next];
    assert_eq!(verdicts("w1", &too_early), refused);
    let replaced = [
        gang(),
        broken(1),
        committed(2, &["w2", "w3"]),
        start(),
        broken(2),
        committed(3, &["w2"]),
    ];
    assert_eq!(verdicts("w1", &replaced), refused);
    assert_eq!(verdicts("w3", &replaced), (true, true));
}

// A failover counts only if another process takes over during the stage while work is held.
#[test]
fn leadership_is_lost_to_another_process() {
    let elected = |process| EventKind::CoordinatorStarted { process, term: 1 };
    let lost = |kinds: Vec<EventKind>| {
        let first = std::iter::once(elected(1));
        let events = events(first.chain(kinds).collect());
        lost_leadership_at_work(&events, STAGE, 1)
    };
    let grant = || granted("w1", &[0], false);
    assert!(lost(vec![grant(), elected(2)]));
    assert!(!lost(vec![grant()]));
    assert!(!lost(vec![elected(2), grant()]));
    assert!(!lost(vec![grant(), recorded(&[0]), elected(2)]));
    assert!(!lost(vec![grant(), elected(1)]));
    assert!(!lost(vec![elected(3), grant(), elected(2)]));
    let end = EventKind::StageFinished {
        job: JOB,
        stage: STAGE.to_owned(),
    };
    assert!(!lost(vec![grant(), end, elected(2)]));
}

// Granting an item after its result was recorded is detected.
#[test]
#[should_panic(expected = "granted again after its result")]
fn repeated_grant_is_detected() {
    let grant = || granted("w1", &[0], false);
    assert_nothing_recorded_is_repeated(&events(vec![grant(), recorded(&[0]), grant()]));
}
