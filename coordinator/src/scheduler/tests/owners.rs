//! Owners share a cluster: shares, quotas, priorities, and slots that are given back.

use super::{JOB, Sim, Spec, finish, rosters, with_ranks};
use crate::scheduler::Reason;
use crate::state::{Command, OwnerCommand};
use evoring_jobs::calls::encode;
use evoring_jobs::kinds::program::{Calls, Telling};
use evoring_protocol::RequestKey;
use evoring_protocol::client::JobStatus;
use evoring_protocol::event::{EventKind, RosterEnd};
use evoring_protocol::{Digest, JobId};

const ALICE: Option<&str> = Some("alice");
const BOB: Option<&str> = Some("bob");

/// A program for many items.
pub(super) fn many(items: u32) -> String {
    format!(
        "name = \"x\"\nkind = \"map.command\"\n[program]\ncommand = [\"x\"]\n[items]\narray = \"1-{items}\"\n"
    )
}

fn cluster(slots: u32, item_ms: u64) -> Sim {
    let mut sim = Sim::new();
    let spec = Spec {
        slots,
        item_ms,
        ..Spec::default()
    };
    sim.worker("w0", spec);
    sim
}

fn with_long_trainings() -> Sim {
    let mut sim = Sim::new();
    let spec = Spec {
        slots: 8,
        item_ms: 500,
        training_ms: 400_000,
        ..Spec::default()
    };
    sim.worker("w0", spec);
    sim
}

pub(super) fn quota(sim: &mut Sim, owner: &str, slots: u32) {
    let (owner, slots) = (owner.to_owned(), Some(slots));
    let command = Command::Owners(OwnerCommand::SetQuota { owner, slots });
    sim.write(command).unwrap();
}

fn slots(sim: &Sim, jobs: [JobId; 2]) -> [u32; 2] {
    jobs.map(|job| sim.view(job).slots)
}

// Claim (SCHED-8): of two owners with work without end each gets half the slots, or its quota; one alone gets all, and
// jobs of one owner still go one after the other.
// Method: ten slots and items of 100 ms; bob comes later, then alice gets a quota; then bob's job is cancelled.
#[test]
fn owners_share_equally_or_by_quota() {
    let mut sim = cluster(10, 100);
    let first = sim.submit_for(ALICE, &many(50_000));
    let second = sim.submit_for(ALICE, &many(50_000));
    sim.advance(2_000);
    assert_eq!(slots(&sim, [first, second]), [10, 0]);
    let of_bob = sim.submit_for(BOB, &many(50_000));
    sim.advance(2_000);
    assert_eq!(slots(&sim, [first, of_bob]), [5, 5]);
    let share = Reason::Share {
        owner: Some("alice".to_owned()),
        slots: 5,
        entitled: 5,
    };
    assert_eq!(sim.explain(second)[0], share);
    quota(&mut sim, "alice", 8);
    sim.advance(2_000);
    assert_eq!(slots(&sim, [first, of_bob]), [8, 2]);
    sim.write(Command::Cancel { job: of_bob }).unwrap();
    sim.advance(1_000);
    assert_eq!(slots(&sim, [first, second]), [10, 0]);
}

// Claim: what an owner calls urgent goes before its other jobs, when it is submitted and later; nobody gains over
// others by that.
// Method: alice's second job has a priority, then the first gets a higher one; bob's share stays.
#[test]
fn priorities_order_the_jobs_of_one_owner() {
    let mut sim = cluster(10, 100);
    let usual = sim.submit_for(ALICE, &many(50_000));
    let of_bob = sim.submit_for(BOB, &many(50_000));
    let urgent = sim.submit_for(ALICE, &format!("priority = 5\n{}", many(50_000)));
    sim.advance(2_000);
    assert_eq!(slots(&sim, [usual, urgent]), [0, 5]);
    let set_priority = |priority: i32| Command::SetPriority {
        job: usual,
        priority,
        request: RequestKey([priority as u8; 16]),
    };
    sim.write(set_priority(6)).unwrap();
    sim.advance(2_000);
    assert_eq!(slots(&sim, [usual, urgent]), [5, 0]);
    assert_eq!(sim.view(of_bob).slots, 5);
    let refused = sim.write(set_priority(101)).unwrap();
    let said = format!("{refused:?}");
    assert!(said.contains("must be from -100 to 100"), "{said}");
}

// Claim (SCHED-8): a gang gets its slots although another owner's evaluations could use them for ever, within a batch.
// Method: evaluations on eight slots, then a gang of four.
#[test]
fn a_gang_gets_its_slots_from_evaluations() {
    let mut sim = cluster(8, 100);
    let items = sim.submit_for(ALICE, &many(50_000));
    sim.advance(1_000);
    let gang = sim.submit_for(BOB, &with_ranks("4..4"));
    sim.until("the gang", 400, |sim| sim.is_in(gang, "train"));
    sim.advance(500);
    assert_eq!(slots(&sim, [items, gang]), [4, 4]);
    finish(&mut sim, gang);
}

// Claim: a gang that needs more than its owner's share is not starved: after a minute it gets what becomes free.
// Method: a gang of all eight slots beside evaluations without end.
#[test]
fn the_largest_gang_is_not_starved() {
    let mut sim = cluster(8, 100);
    let items = sim.submit_for(ALICE, &many(500_000));
    let gang = sim.submit_for(BOB, &with_ranks("8..8").replace("shards = 4", "shards = 8"));
    sim.advance(50_000);
    assert_eq!(sim.view(gang).status, JobStatus::Queued);
    assert_eq!(sim.view(items).slots, 8, "nothing stands idle until then");
    sim.until("the gang", 12_000, |sim| sim.is_in(gang, "train"));
}

// Claim (SCHED-9): a training on all slots gives half of them to another owner soon, and goes on with the rest without
// a step lost; when the other is done it grows again.
// Method: a training of up to eight ranks, then items of another owner.
#[test]
fn a_training_makes_room_for_another_owner() {
    let mut sim = with_long_trainings();
    let training = sim.submit_for(
        ALICE,
        &with_ranks("1..8").replace("shards = 4", "shards = 8"),
    );
    sim.until("train", 5_000, |sim| sim.view(training).slots == 8);
    sim.until("a checkpoint", 200_000, |sim| {
        sim.count(|kind| matches!(kind, EventKind::Checkpointed { .. })) == 1
    });
    let items = sim.submit_for(BOB, &many(200));
    sim.until("half for bob", 20_000, |sim| {
        slots(sim, [training, items]) == [4, 4]
    });
    let preempted = |kind: &EventKind| matches!(kind, EventKind::RosterBroken { cause: RosterEnd::Preempted { by, .. }, .. } if by == "bob");
    assert_eq!(sim.count(preempted), 1);
    assert_eq!(sim.view(training).retries, 0, "that is no failure");
    finish(&mut sim, items);
    sim.until("all again", 300_000, |sim| sim.view(training).slots == 8);
    assert!(rosters(&sim, "train").len() >= 3);
}

// Claim (SCHED-9): a gang that cannot do with less gets notice, and goes on later from its last checkpoint; one that never
// saves its state leaves after the notice all the same; `explain` says so meanwhile.
// Method: a training of eight ranks that all are needed; with its checkpoints after 100 s, and after 16 s.
#[test]
fn a_gang_that_needs_all_gets_notice() {
    for training_ms in [400_000, 64_000] {
        let mut sim = Sim::new();
        let spec = Spec {
            slots: 8,
            training_ms,
            ..Spec::default()
        };
        sim.worker("w0", spec);
        let text = with_ranks("8..8").replace("shards = 4", "shards = 8");
        let training = sim.submit_for(ALICE, &text);
        sim.until("train", 5_000, |sim| sim.view(training).slots == 8);
        let items = sim.submit_for(BOB, &many(50));
        let is_told = |sim: &Sim| {
            let reasons = sim.explain(training);
            reasons
                .iter()
                .any(|reason| matches!(reason, Reason::GangLeaves { by, .. } if by == "bob"))
        };
        sim.until("the notice", 12_000, is_told);
        let began = sim.now.mono_ms;
        sim.until("bob's turn", 61_500, |sim| sim.view(items).slots > 0);
        let waited_ms = sim.now.mono_ms - began;
        let saves_ms = training_ms / 4;
        assert!(saves_ms > 60_000 || waited_ms < saves_ms, "{waited_ms}");
        finish(&mut sim, items);
        sim.until("train again", 120_000, |sim| sim.view(training).slots == 8);
        let from = rosters(&sim, "train").last().unwrap().2;
        assert_eq!(from > 0, saves_ms < 60_000, "step {from}");
    }
}

// Claim (SCHED-9): a gang for which its owner's share is a little too small is left alone, since it would come back at once;
// one that had to leave is not sent away again and again.
// Method: a training of five ranks on eight slots, then of all eight, beside evaluations without end.
#[test]
fn gangs_are_not_sent_to_and_fro() {
    for (ranks, preempted) in [(5, 0), (8, 1)] {
        let mut sim = with_long_trainings();
        let text = with_ranks(&format!("{ranks}..{ranks}"));
        let training = sim.submit_for(ALICE, &text.replace("shards = 4", "shards = 8"));
        sim.until("train", 5_000, |sim| sim.view(training).slots == ranks);
        sim.submit_for(BOB, &many(100_000));
        sim.advance(600_000);
        let is_it = |kind: &EventKind| {
            matches!(
                kind,
                EventKind::RosterBroken {
                    cause: RosterEnd::Preempted { .. },
                    ..
                }
            )
        };
        assert_eq!(sim.count(is_it), preempted, "{ranks} ranks");
    }
}

// Claim: nobody makes room for a training that cannot run here, and many of them keep no others from running.
// Method: long items on all slots beside a training that needs twice as many; then 70 that need a GPU, and one that does not.
#[test]
fn impossible_gangs_harm_nobody() {
    let mut sim = cluster(8, 3_600_000);
    sim.submit_for(ALICE, &many(20));
    sim.advance(1_000);
    sim.submit_for(
        BOB,
        &with_ranks("16..16").replace("shards = 4", "shards = 16"),
    );
    sim.advance(60_000);
    assert_eq!(
        sim.count(|kind| matches!(kind, EventKind::ItemsRetried { .. })),
        0
    );

    let mut sim = cluster(4, 10);
    let first = sim.submit_for(ALICE, &with_ranks("1..1"));
    sim.until("alice trains", 5_000, |sim| sim.is_in(first, "train"));
    for _ in 0..70 {
        let text = "name = \"x\"\nkind = \"train.command\"\ngpus = 1\n[program]\ncommand = [\"x\"]\n[train]\nranks = 1\n";
        sim.submit_for(BOB, text);
    }
    let second = sim.submit_for(ALICE, &with_ranks("1..1"));
    sim.until("alice's next one", 20_000, |sim| {
        sim.view(second).slots == 1
    });
}

// Claim (SCHED-9): programs that run for hours do not keep another owner out.
// Method: items of an hour on four slots, then a job of bob's; what is stopped runs again.
#[test]
fn long_programs_make_room() {
    let mut sim = cluster(4, 3_600_000);
    let long = sim.submit_for(ALICE, &many(100));
    sim.advance(20_000);
    let of_bob = sim.submit_for(BOB, &many(100));
    sim.until("half for bob", 20_000, |sim| {
        slots(sim, [long, of_bob]) == [2, 2]
    });
    sim.advance(60_000);
    assert_eq!(slots(&sim, [long, of_bob]), [2, 2]);
    assert_eq!(sim.view(long).retries, 2);
}

// Claim: `explain` says when something begins, and is about right.
// Method: a training of ten minutes, and one behind it.
#[test]
fn the_start_is_foreseen() {
    let mut sim = Sim::new();
    let spec = Spec {
        training_ms: 600_000,
        ..Spec::default()
    };
    sim.worker("w0", spec);
    let first = sim.submit(&with_ranks("1..1"));
    let second = sim.submit(&JOB.replace("seed = 7", "seed = 8"));
    let foreseen = |sim: &Sim| match sim.explain(second).pop() {
        Some(Reason::GangWaits { starts_in_ms, .. }) => starts_in_ms,
        other => panic!("{other:?}"),
    };
    assert_eq!(
        foreseen(&sim),
        None,
        "nothing is known of the first one yet"
    );
    sim.until("half of it", 400_000, |sim| {
        sim.count(|kind| matches!(kind, EventKind::Checkpointed { .. })) == 2
    });
    let ms = foreseen(&sim).unwrap();
    assert!((250_000.0..350_000.0).contains(&ms), "{ms}");
    let said = sim.explain(second).pop().unwrap().to_string();
    assert!(said.contains("in about 5 min if nothing changes"), "{said}");
    sim.write(Command::Cancel { job: first }).unwrap();
    sim.until("its turn", 2_000, |sim| sim.is_in(second, "train"));
}

// Claim (SCHED-8): an owner who comes second with a million items has half the slots within seconds; without a quota it
// has what the other's quota leaves, and with nothing left it is told so.
// Method: two maps of a million items on ten slots; then alice gets a quota of all slots.
#[test]
fn two_owners_with_a_million_items_each() {
    let mut sim = cluster(10, 100);
    let jobs = [ALICE, BOB].map(|owner| {
        let job = sim.submit_for(owner, &many(1_000_000));
        sim.advance(2_000);
        job
    });
    assert_eq!(slots(&sim, jobs), [5, 5]);
    quota(&mut sim, "alice", 10);
    sim.advance(2_000);
    assert_eq!(slots(&sim, jobs), [10, 0]);
    let said = sim.explain(jobs[1])[0].to_string();
    assert!(
        said.contains("bob") && said.contains("evoring quota"),
        "{said}"
    );
}

// Claim (SCHED-9): a wall clock that jumps neither shortens a gang's notice nor lets another owner wait for longer.
// Method: the time until bob has slots of a gang that saves nothing, with jumps of a day forth and back each second.
#[test]
fn a_clock_that_jumps_changes_no_notice() {
    const DAY_MS: i64 = 86_400_000;
    let waited = [0, DAY_MS, -DAY_MS].map(|jump_ms| {
        let mut sim = with_long_trainings();
        sim.now.wall_ms += 1_000 * DAY_MS as u64;
        let text = with_ranks("8..8").replace("shards = 4", "shards = 8");
        let training = sim.submit_for(ALICE, &text);
        sim.until("train", 5_000, |sim| sim.view(training).slots == 8);
        quota(&mut sim, "bob", 4);
        let items = sim.submit_for(BOB, &many(1_000));
        (0..100).find(|_| {
            sim.now.wall_ms = sim.now.wall_ms.saturating_add_signed(jump_ms);
            sim.advance(1_000);
            sim.view(items).slots > 0
        })
    });
    assert!(waited[0].is_some_and(|seconds| seconds >= 60), "{waited:?}");
    assert_eq!(waited, [waited[0]; 3]);
}

// Claim: an owner whose work takes half of the coordinators' memory adds neither calls nor jobs, another one does; what
// has ended takes none.
// Method: files of calls to a command of 900 kB that no worker takes, until they are refused; then the job is cancelled.
#[test]
fn calls_without_end_stop_their_owner_alone() {
    let mut sim = Sim::new();
    let command = vec!["x".repeat(30_000); 30];
    let text = format!("name = 'x'\nkind = 'map.calls'\n[program]\ncommand = {command:?}\n");
    let job = sim.submit_for(ALICE, &text);
    let refused = (1..600).find_map(|number| {
        let message = encode(&Telling {
            number,
            read: 0,
            calls: Calls::Lines(Digest::of(b"calls"), 100),
            cancelled: Vec::new(),
            is_last: false,
        });
        sim.write(Command::Tell { job, message }).err()
    });
    let message = refused.unwrap().message;
    assert!(message.contains("alice take 500 MB"), "{message}");
    assert!(sim.try_submit_for(ALICE, &many(1), false).is_err());
    sim.submit_for(BOB, &many(1));
    sim.write(Command::Cancel { job }).unwrap();
    sim.submit_for(ALICE, &many(1));
}
