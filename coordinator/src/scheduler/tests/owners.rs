//! Multi-tenant scheduling: fair shares, quotas, priorities and preemption.

use super::{JOB, Sim, Spec, finish, rosters, with_ranks};
use crate::scheduler::Reason;
use crate::state::{Command, OwnerCommand};
use evoring_jobs::calls::encode;
use evoring_jobs::kinds::program::{CallRequest, Calls};
use evoring_protocol::RequestKey;
use evoring_protocol::client::JobStatus;
use evoring_protocol::event::{EventKind, RosterEnd};
use evoring_protocol::{Digest, JobId};

const ALICE: Option<&str> = Some("alice");
const BOB: Option<&str> = Some("bob");

/// Returns the text of a job file that runs a user program once for each of `items` items.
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

// Claim (SCHED-8): two owners with unlimited work each get half the slots, or their quota. A single
// owner gets all slots, and its jobs run in order.
// Method: ten slots and 100 ms items; bob submits later, alice gets a quota, bob's job is canceled.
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
    let share = Reason::FairShare {
        owner: Some("alice".to_owned()),
        slots: 5,
        fair_share: 5,
    };
    assert_eq!(sim.explain(second)[0], share);
    quota(&mut sim, "alice", 8);
    sim.advance(2_000);
    assert_eq!(slots(&sim, [first, of_bob]), [8, 2]);
    sim.write(Command::Cancel { job: of_bob }).unwrap();
    sim.advance(1_000);
    assert_eq!(slots(&sim, [first, second]), [10, 0]);
}

// Claim: priorities, set at submission or later, reorder one owner's jobs without affecting other
// owners.
// Method: alice's second job has a priority, then her first gets a higher one; bob's share is
// unchanged.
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
    let message = format!("{refused:?}");
    assert!(message.contains("must be from -100 to 100"), "{message}");
}

// Claim (SCHED-8): a gang gets its slots within one batch, even though another owner's map could
// occupy them indefinitely.
// Method: run a map on eight slots, then submit a gang of four.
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

// Claim: a gang larger than its owner's share does not starve: after a minute it reserves slots as
// they become free.
// Method: a gang that needs all eight slots competes with an endless map.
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

// Claim (SCHED-9): an elastic gang on all slots soon yields half of them to another owner without
// losing a step, and grows again afterwards.
// Method: start a gang of up to eight ranks, then another owner's map.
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

// Claim (SCHED-9): a gang that cannot shrink gets notice, shown by `explain`, and later resumes
// from its last checkpoint. Without a checkpoint it is stopped when the notice expires.
// Method: a gang of exactly eight ranks that checkpoints after 100 s, or after 16 s.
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
        let is_reported = |sim: &Sim| {
            let reasons = sim.explain(training);
            reasons
                .iter()
                .any(|reason| matches!(reason, Reason::GangPreempting { by, .. } if by == "bob"))
        };
        sim.until("the notice", 12_000, is_reported);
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

// Claim (SCHED-9): preemption does not thrash. A gang slightly above its owner's share is not
// preempted, and a preempted gang is not preempted repeatedly.
// Method: gangs of five and of eight ranks compete with an endless map on eight slots.
#[test]
fn preemption_does_not_thrash() {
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

// Claim: unschedulable gangs trigger no preemption, and many of them do not block other gangs.
// Method: fill all slots with long items and submit a gang twice the cluster's size; then submit 70
// gangs that need a GPU and one that does not.
#[test]
fn unschedulable_gangs_block_nothing() {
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

// Claim (SCHED-9): long-running programs are preempted for another owner and run again later.
// Method: one-hour items on four slots, then a job from bob.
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

// Claim: `explain` gives a roughly correct start time.
// Method: queue a gang behind one that trains for ten minutes.
#[test]
fn start_time_is_estimated() {
    let mut sim = Sim::new();
    let spec = Spec {
        training_ms: 600_000,
        ..Spec::default()
    };
    sim.worker("w0", spec);
    let first = sim.submit(&with_ranks("1..1"));
    let second = sim.submit(&JOB.replace("seed = 7", "seed = 8"));
    let foreseen = |sim: &Sim| match sim.explain(second).pop() {
        Some(Reason::GangPending { starts_in_ms, .. }) => starts_in_ms,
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
    let message = sim.explain(second).pop().unwrap().to_string();
    assert!(
        message.contains("in about 5 min if nothing changes"),
        "{message}"
    );
    sim.write(Command::Cancel { job: first }).unwrap();
    sim.until("its turn", 2_000, |sim| sim.is_in(second, "train"));
}

// Claim (SCHED-8): a second owner with a million items gets half the slots within seconds. Without
// a quota it gets the remainder of the other owner's, and `explain` reports its share.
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
    let message = sim.explain(jobs[1])[0].to_string();
    assert!(
        message.contains("bob") && message.contains("evoring quota"),
        "{message}"
    );
}

// Claim (SCHED-9): wall-clock jumps neither shorten nor extend a preemption notice.
// Method: measure when bob gets the slots of a gang that never checkpoints, while the clock jumps
// back and forth by a day every second.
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

// Claim: an owner that uses half the memory budget can add neither calls nor jobs, while other
// owners can; ended jobs use no memory.
// Method: add 900 kB batches of calls, with no worker, until one is rejected; then cancel the job.
#[test]
fn memory_limit_is_per_owner() {
    let mut sim = Sim::new();
    let command = vec!["x".repeat(30_000); 30];
    let text = format!("name = 'x'\nkind = 'map.calls'\n[program]\ncommand = {command:?}\n");
    let job = sim.submit_for(ALICE, &text);
    let refused = (1..600).find_map(|number| {
        let message = encode(&CallRequest {
            number,
            read: 0,
            calls: Calls::Lines(Digest::of(b"calls"), 100),
            cancelled: Vec::new(),
            is_last: false,
        });
        sim.write(Command::SendToJob { job, message }).err()
    });
    let message = refused.unwrap().message;
    assert!(message.contains("alice use 500 MB"), "{message}");
    assert!(sim.try_submit_for(ALICE, &many(1), false).is_err());
    sim.submit_for(BOB, &many(1));
    sim.write(Command::Cancel { job }).unwrap();
    sim.submit_for(ALICE, &many(1));
}
