//! Checks on a run's events: that a victim held work when it died, that this work was retried, and
//! that no work with a recorded result was repeated.
//!
//! When only an agent or executor dies, an event reports the work that it held. Leases are soft
//! state, so no such event exists when a coordinator dies; there, held work is whatever was granted
//! and had no result when the next leader took over. A rank counts as held if the victim belonged
//! to the roster that was active at the kill, and that roster broke (see `rosters`). When only a
//! coordinator dies, a gang counts as held if its roster was active at that time and the same
//! demand later wrote a checkpoint or broke.

mod merged;
mod rosters;

use crate::cluster::stage_of;
use crate::scenario::{KilledWorker, Victim};
use evoring_protocol::event::{Event, EventKind};
use evoring_protocol::{DemandId, ItemIndex, JobId, WorkerId};
use rosters::LostRoster;
use std::collections::{BTreeMap, BTreeSet};

pub use merged::merged;
pub use rosters::is_growth;

/// Unique identifier of a map item.
pub type Item = (JobId, DemandId, ItemIndex);

/// Returns whether the events show that a victim died during `stage` while it held work.
pub fn kill_counts(events: &[Event], stage: &str, victim: Victim, struck: &[KilledWorker]) -> bool {
    let has_rank = |dead| lost_rosters(events, stage, victim, dead).next().is_some();
    let has_items = |(dead, since): (&KilledWorker, &[Event])| {
        died(since, dead, victim).is_some_and(|held| held.items > 0)
    };
    let within = within(events, stage);
    match victim {
        // Other ranks may detect the death first and break the roster, so the rank count in the
        // coordinator's event is unreliable. Only require that the agent was lost.
        Victim::Agent => {
            let has_died = |(dead, since)| died(since, dead, victim).is_some() && has_rank(dead);
            events_per_kill(within, struck).any(has_items)
                || events_per_kill(events, struck).any(has_died)
        }
        Victim::Executor => {
            let has_ranks = |(dead, since)| {
                died(since, dead, victim).is_some_and(|held| held.ranks > 0) && has_rank(dead)
            };
            events_per_kill(within, struck).any(|strike| has_items(strike) || has_ranks(strike))
        }
        Victim::Coordinator => held_at_starts(within)
            .iter()
            .any(|held| held.has_items() || held.has_gang()),
        Victim::AgentAndCoordinator => struck.iter().any(|dead| {
            let orphans = || orphans(within, dead).is_some_and(|(items, _)| !items.is_empty());
            !rejoined(events, dead) && (orphans() || has_rank(dead))
        }),
    }
}

/// Returns whether the victim's work was retried. Always true if only the coordinator died, since
/// its workers continue.
pub fn was_retried(events: &[Event], stage: &str, victim: Victim, struck: &[KilledWorker]) -> bool {
    let within = within(events, stage);
    let has_retry = |dead: &KilledWorker| {
        // Holders of each item granted before the kill; two under speculative execution.
        let mut holders: BTreeMap<Item, BTreeSet<&WorkerId>> = BTreeMap::new();
        within.iter().any(|event| match &event.kind {
            EventKind::LeaseGranted {
                job,
                demand,
                worker,
                items,
                is_speculative,
                ..
            } if event.number <= dead.seen => {
                for (index, _) in items {
                    let holders = holders.entry((*job, *demand, *index)).or_default();
                    if !is_speculative {
                        holders.clear();
                    }
                    holders.insert(worker);
                }
                false
            }
            EventKind::ItemsRetried {
                job,
                demand,
                stage: s,
                items,
                ..
            } if s == stage && event.number > dead.seen => items.iter().any(|(index, _)| {
                let holder = holders.get(&(*job, *demand, *index));
                holder.is_some_and(|holders| holders.contains(&dead.worker))
            }),
            _ => false,
        })
    };
    let has_new_roster = |dead: &KilledWorker| {
        let mut lost = lost_rosters(events, stage, victim, dead);
        lost.any(|roster| roster.is_formed_again())
    };
    let was_granted = |dead: &KilledWorker| {
        orphans(within, dead).is_some_and(|(items, later)| was_granted(later, &items))
    };
    match victim {
        Victim::Coordinator => true,
        Victim::Agent | Victim::Executor => struck
            .iter()
            .any(|dead| has_retry(dead) || has_new_roster(dead)),
        Victim::AgentAndCoordinator => struck
            .iter()
            .any(|dead| was_granted(dead) || has_new_roster(dead)),
    }
}

/// Returns the stage's rosters that broke because they lost the victim: those active at the kill
/// or, if the coordinator died too and could not report the loss, when the next leader took over.
fn lost_rosters<'a>(
    events: &'a [Event],
    stage: &'a str,
    victim: Victim,
    dead: &'a KilledWorker,
) -> impl Iterator<Item = LostRoster<'a>> {
    let is_start = |event: &&Event| matches!(event.kind, EventKind::CoordinatorStarted { .. });
    let moment = match victim {
        Victim::Agent | Victim::Executor => Some(dead.seen),
        Victim::Coordinator => None,
        Victim::AgentAndCoordinator => after(events, dead.seen)
            .iter()
            .find(is_start)
            .map(|start| start.number),
    };
    let lost = moment.map(|moment| rosters::lost(events, stage, &dead.worker, moment));
    lost.into_iter().flatten()
}

/// Work held by an agent or executor, according to the event that reports its death.
struct HeldAtDeath {
    items: u32,
    ranks: u32,
}

/// Returns the work held by the killed agent or executor, if its death was reported.
fn died(events: &[Event], dead: &KilledWorker, victim: Victim) -> Option<HeldAtDeath> {
    events
        .iter()
        .find_map(|event| match (&event.kind, victim) {
            (
                EventKind::WorkerLost {
                    worker,
                    held_items: items,
                    held_ranks: ranks,
                    ..
                },
                Victim::Agent,
            ) if *worker == dead.worker => Some((*items, *ranks)),
            (
                EventKind::ExecutorExited {
                    worker,
                    process,
                    held_items: items,
                    held_ranks: ranks,
                    ..
                },
                Victim::Executor,
            ) if *worker == dead.worker && i64::from(*process) == dead.executor => {
                Some((*items, *ranks))
            }
            _ => None,
        })
        .map(|(items, ranks)| HeldAtDeath { items, ranks })
}

/// Pairs each kill with the events up to the next kill, so that a later kill of the same worker is
/// not credited to an earlier one.
fn events_per_kill<'a>(
    events: &'a [Event],
    struck: &'a [KilledWorker],
) -> impl Iterator<Item = (&'a KilledWorker, &'a [Event])> {
    let ends = struck.iter().skip(1).map(|next| next.seen);
    let strikes = struck.iter().zip(ends.chain([u64::MAX]));
    strikes.map(|(dead, end)| {
        let since = after(events, dead.seen);
        let count = since.partition_point(|event| event.number <= end);
        (dead, &since[..count])
    })
}

/// Returns the events after event `number`.
fn after(events: &[Event], number: u64) -> &[Event] {
    &events[events.partition_point(|event| event.number <= number)..]
}

/// Asserts that no item was granted again after its result was recorded.
///
/// # Panics
/// Panics if one was, or if items were granted but no result was recorded.
pub fn assert_nothing_recorded_is_repeated(events: &[Event]) {
    let mut recorded: BTreeSet<Item> = BTreeSet::new();
    for event in events {
        match &event.kind {
            EventKind::ItemsRecorded {
                job, demand, items, ..
            } => recorded.extend(items.iter().map(|index| (*job, *demand, *index))),
            EventKind::LeaseGranted {
                job, demand, items, ..
            } => {
                let repeated = items
                    .iter()
                    .find(|(index, _)| recorded.contains(&(*job, *demand, *index)));
                assert_eq!(
                    repeated, None,
                    "item granted again after its result was recorded: {event:?}"
                );
            }
            _ => {}
        }
    }
    let has_items = events
        .iter()
        .any(|e| matches!(e.kind, EventKind::LeaseGranted { .. }));
    assert!(
        !has_items || !recorded.is_empty(),
        "items were granted but no result was recorded"
    );
}

/// Returns whether the event grants a lease or commits a roster in `stage`.
pub fn is_work(event: &Event, stage: &str) -> bool {
    let is_grant = matches!(
        event.kind,
        EventKind::LeaseGranted { .. } | EventKind::RosterCommitted { .. }
    );
    is_grant && stage_of(&event.kind) == Some(stage)
}

/// Returns whether the event marks the end of `stage`.
pub fn is_end(event: &Event, stage: &str) -> bool {
    matches!(&event.kind, EventKind::StageFinished { stage: s, .. } if s == stage)
}

/// Returns the PID of the most recently elected leader.
pub fn current_leader(events: &[Event]) -> Option<u32> {
    let mut latest = events.iter().rev();
    latest.find_map(|event| match event.kind {
        EventKind::CoordinatorStarted { process, .. } => Some(process),
        _ => None,
    })
}

/// Returns whether `process` lost leadership during `stage` while workers held work.
pub fn lost_leadership_at_work(events: &[Event], stage: &str, process: u32) -> bool {
    let is_followed = |held: &&HeldAtFailover<'_>| {
        let before = events.partition_point(|event| event.number < held.start);
        held.process != process && current_leader(&events[..before]) == Some(process)
    };
    let held = held_at_starts(within(events, stage));
    held.iter()
        .filter(is_followed)
        .any(|held| held.has_items() || held.has_gang())
}

/// Work held by workers when a coordinator became the leader.
struct HeldAtFailover<'a> {
    /// PID of the new leader.
    process: u32,
    /// Workers running each item; two under speculative execution.
    items: BTreeMap<Item, BTreeSet<&'a WorkerId>>,
    /// Gangs with a roster, some of which may have completed without an event.
    gangs: BTreeSet<(JobId, DemandId)>,
    /// Number of the `CoordinatorStarted` event.
    start: u64,
    /// Events after the leader change.
    later: &'a [Event],
}

impl HeldAtFailover<'_> {
    fn has_items(&self) -> bool {
        !self.items.is_empty()
    }

    /// Returns whether later events show that one of the gangs was still running.
    fn has_gang(&self) -> bool {
        self.later.iter().any(|event| match &event.kind {
            EventKind::Checkpointed { job, demand, .. }
            | EventKind::RosterBroken { job, demand, .. } => self.gangs.contains(&(*job, *demand)),
            _ => false,
        })
    }
}

/// Returns the work held at each leader change in `events`.
fn held_at_starts(events: &[Event]) -> Vec<HeldAtFailover<'_>> {
    let mut items: BTreeMap<Item, BTreeSet<&WorkerId>> = BTreeMap::new();
    let mut gangs = BTreeSet::new();
    let mut found = Vec::new();
    for (position, event) in events.iter().enumerate() {
        match &event.kind {
            EventKind::CoordinatorStarted { process, .. } => found.push(HeldAtFailover {
                process: *process,
                items: items.clone(),
                gangs: gangs.clone(),
                start: event.number,
                later: &events[position + 1..],
            }),
            EventKind::LeaseGranted {
                job,
                demand,
                worker,
                items: granted,
                is_speculative,
                ..
            } => {
                for (index, _) in granted {
                    let holders = items.entry((*job, *demand, *index)).or_default();
                    if !is_speculative {
                        holders.clear();
                    }
                    holders.insert(worker);
                }
            }
            EventKind::ItemsRecorded {
                job,
                demand,
                items: done,
                ..
            } => items.retain(|(j, d, index), _| (j, d) != (job, demand) || !done.contains(index)),
            EventKind::ItemsRetried {
                job,
                demand,
                items: open,
                ..
            } => items.retain(|(j, d, index), _| {
                (j, d) != (job, demand) || !open.iter().any(|(retried, _)| retried == index)
            }),
            EventKind::RosterCommitted { job, demand, .. } => {
                gangs.insert((*job, *demand));
            }
            EventKind::RosterBroken { job, demand, .. } => {
                gangs.remove(&(*job, *demand));
            }
            _ => {}
        }
    }
    found
}

/// Returns the items held solely by an agent that died with its coordinator, as of the next leader
/// change, and the events since then.
fn orphans<'a>(events: &'a [Event], dead: &KilledWorker) -> Option<(BTreeSet<Item>, &'a [Event])> {
    let starts = held_at_starts(events);
    let held = starts.iter().find(|held| held.start > dead.seen)?;
    let alone = BTreeSet::from([&dead.worker]);
    let items = held.items.iter().filter(|(_, holders)| **holders == alone);
    Some((items.map(|(item, _)| *item).collect(), held.later))
}

/// Returns whether the same agent process rejoined, which means that it was not the one killed.
fn rejoined(events: &[Event], dead: &KilledWorker) -> bool {
    let is_its = |event: &Event| {
        matches!(&event.kind, EventKind::WorkerJoined { worker, process, .. }
            if *worker == dead.worker && i64::from(*process) == dead.agent)
    };
    after(events, dead.seen).iter().any(is_its)
}

/// Returns whether any item in `wanted` was granted other than as a speculative copy.
fn was_granted(events: &[Event], wanted: &BTreeSet<Item>) -> bool {
    events.iter().any(|event| match &event.kind {
        EventKind::LeaseGranted {
            job,
            demand,
            items,
            is_speculative: false,
            ..
        } => {
            let mut items = items.iter();
            items.any(|(index, _)| wanted.contains(&(*job, *demand, *index)))
        }
        _ => false,
    })
}

/// Returns the events between the start and the end of `stage`.
fn within<'a>(events: &'a [Event], stage: &str) -> &'a [Event] {
    let begin = events
        .iter()
        .position(|e| matches!(&e.kind, EventKind::StageStarted { stage: s, .. } if s == stage));
    let end = events.iter().position(|e| is_end(e, stage));
    begin.map_or(&[], |begin| {
        &events[begin..end.unwrap_or(events.len()).max(begin)]
    })
}

#[cfg(test)]
mod tests;
