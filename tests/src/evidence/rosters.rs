//! Determines which rosters were active at a given event, and which of them later lost a member.

use evoring_protocol::event::{Event, EventKind, RosterEnd};
use evoring_protocol::{DemandId, JobId, RosterNumber, WorkerId};
use std::collections::BTreeMap;

/// Unique identifier of a gang.
type Gang = (JobId, DemandId);

/// A roster that broke.
#[derive(Debug)]
pub(super) struct LostRoster<'a> {
    gang: Gang,
    roster: RosterNumber,
    /// Events after the roster broke.
    later: &'a [Event],
}

impl LostRoster<'_> {
    /// Returns whether the gang was given a later roster.
    pub(super) fn is_formed_again(&self) -> bool {
        self.later.iter().any(|event| match &event.kind {
            EventKind::RosterCommitted {
                job,
                demand,
                roster,
                ..
            } => (*job, *demand) == self.gang && *roster > self.roster,
            _ => false,
        })
    }
}

/// Returns the rosters of `stage` that included `worker` as of event `moment` and later broke for a
/// reason other than growth.
pub(super) fn lost<'a>(
    events: &'a [Event],
    stage: &str,
    worker: &WorkerId,
    moment: u64,
) -> impl Iterator<Item = LostRoster<'a>> {
    let at = events.partition_point(|event| event.number <= moment);
    let standing = active_rosters(&events[..at], stage, worker);
    let position_of_break = move |gang: Gang, roster: RosterNumber| {
        let mut rest = events.iter().enumerate().skip(at);
        let (position, broken) = rest.find(|(_, event)| breaks(&event.kind, gang, roster))?;
        (!is_growth(&broken.kind)).then_some(position)
    };
    standing.into_iter().filter_map(move |(gang, roster)| {
        let position = position_of_break(gang, roster)?;
        Some(LostRoster {
            gang,
            roster,
            later: &events[position + 1..],
        })
    })
}

/// Returns, by gang, the rosters of `stage` that include `worker` and are active after `events`.
/// Some may have completed without an event.
fn active_rosters(
    events: &[Event],
    stage: &str,
    worker: &WorkerId,
) -> BTreeMap<Gang, RosterNumber> {
    let mut standing = BTreeMap::new();
    for event in events {
        match &event.kind {
            EventKind::RosterCommitted {
                job,
                demand,
                stage: s,
                roster,
                members,
                ..
            } if s == stage => {
                // A new roster replaces the previous one, regardless of its members.
                standing.remove(&(*job, *demand));
                if members.iter().any(|(member, _)| member == worker) {
                    standing.insert((*job, *demand), *roster);
                }
            }
            EventKind::RosterBroken { job, demand, .. } => {
                standing.remove(&(*job, *demand));
            }
            _ => {}
        }
    }
    standing
}

fn breaks(kind: &EventKind, gang: Gang, number: RosterNumber) -> bool {
    matches!(kind, EventKind::RosterBroken { job, demand, roster, .. }
        if (*job, *demand) == gang && *roster == number)
}

/// Returns whether the event ends a roster so that the gang can scale up to newly available slots.
pub fn is_growth(kind: &EventKind) -> bool {
    let is_resize = |cause: &RosterEnd| matches!(cause, RosterEnd::Resized { .. });
    matches!(kind, EventKind::RosterBroken { cause, .. } if is_resize(cause))
}
