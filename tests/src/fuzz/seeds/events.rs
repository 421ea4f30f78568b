//! Seeds for events in the JSON format of the event file.

use super::Seed;
use super::fixtures::{progress, worker};
use evoring_protocol::event::{Event, EventKind};
use evoring_protocol::{Attempt, DemandId, Digest, ItemIndex, JobId, RosterNumber, SlotIndex};

pub(super) fn all_events() -> Vec<Event> {
    let (job, demand, worker) = (JobId(7), DemandId(2), worker());
    let stage = || "search".to_owned();
    let kinds = [
        EventKind::CoordinatorWritable,
        EventKind::Progressed {
            job,
            title: "generation".to_owned(),
            progress: progress(),
        },
        EventKind::LeaseGranted {
            job,
            demand,
            stage: stage(),
            worker: worker.clone(),
            slot: SlotIndex(0),
            items: vec![(ItemIndex(1), Attempt(1))],
            is_speculative: false,
        },
        EventKind::RosterCommitted {
            job,
            demand,
            stage: stage(),
            roster: RosterNumber(1),
            members: vec![(worker, SlotIndex(0))],
            resume_step: 10,
        },
        EventKind::Checkpointed {
            job,
            demand,
            step: 10,
            digest: Digest([0xcc; 32]),
        },
        EventKind::ItemsRecorded {
            job,
            demand,
            stage: stage(),
            items: vec![ItemIndex(1)],
        },
    ];
    let event = |(number, kind)| Event {
        number,
        time_ms: 1_800_000_000_000,
        entry: number.is_multiple_of(2).then_some(number),
        kind,
    };
    (1..).zip(kinds).map(event).collect()
}

pub fn events() -> Vec<Seed> {
    let names = [
        "writable",
        "progress",
        "lease",
        "roster",
        "checkpoint",
        "recorded",
    ];
    let text = |event: &Event| serde_json::to_vec(event).expect("event should serialize to JSON");
    names
        .into_iter()
        .zip(all_events().iter().map(text))
        .collect()
}
