//! Merges the event files of a group's coordinators into one history.
//!
//! Events derived from log entries appear in every file and are deduplicated. Other events appear
//! only in the file of the leader at the time. They are placed after the last entry that this
//! leader had seen, since its decisions were based on that entry, and ordered by timestamp among
//! themselves.

use evoring_protocol::event::Event;
use std::collections::BTreeMap;

/// Returns the merged events, numbered from 1. A file may lack trailing entries, or entries that it
/// received in a snapshot.
pub fn merged(files: &[Vec<Event>]) -> Vec<Event> {
    // Take each entry's events from the file that has the most, since a file may be cut off
    // mid-entry.
    let mut of_entries: BTreeMap<u64, Vec<&Event>> = BTreeMap::new();
    let mut others: BTreeMap<u64, Vec<&Event>> = BTreeMap::new();
    for file in files {
        let mut known = 0;
        let mut own: BTreeMap<u64, Vec<&Event>> = BTreeMap::new();
        for event in file {
            match event.entry {
                Some(entry) => {
                    known = known.max(entry);
                    own.entry(entry).or_default().push(event);
                }
                None => others.entry(known).or_default().push(event),
            }
        }
        for (entry, events) in own {
            let longest = of_entries.entry(entry).or_default();
            if longest.len() < events.len() {
                *longest = events;
            }
        }
    }
    let mut told: BTreeMap<u64, Vec<&Event>> = of_entries;
    for (entry, mut events) in others {
        // The sort is stable, so events of one file with equal timestamps keep their order.
        events.sort_by_key(|event| event.time_ms);
        told.entry(entry).or_default().extend(events);
    }
    let numbered = (1..).zip(told.into_values().flatten());
    numbered
        .map(|(number, event)| Event {
            number,
            ..event.clone()
        })
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use evoring_protocol::JobId;
    use evoring_protocol::event::EventKind;

    fn event(entry: Option<u64>, time_ms: u64) -> Event {
        Event {
            number: 0,
            time_ms,
            entry,
            kind: EventKind::JobFinished {
                job: JobId(time_ms),
            },
        }
    }

    fn told(files: &[Vec<Event>]) -> Vec<(Option<u64>, u64)> {
        let events = merged(files);
        let numbers: Vec<u64> = events.iter().map(|event| event.number).collect();
        assert_eq!(numbers, (1..=numbers.len() as u64).collect::<Vec<_>>());
        events.iter().map(|e| (e.entry, e.time_ms)).collect()
    }

    // Each entry's events appear once and in full, and other events follow the last entry that
    // their coordinator had seen. Covers a failover with clock skew and a partial file.
    #[test]
    fn events_appear_once_and_in_order() {
        let old = vec![
            event(Some(1), 10),
            event(None, 11),
            event(Some(2), 12),
            event(None, 13),
        ];
        let new = vec![
            event(Some(1), 15),
            event(Some(2), 16),
            event(None, 12),
            event(Some(3), 17),
            event(Some(3), 18),
            event(None, 19),
        ];
        let late = vec![event(Some(3), 14)];
        let expected = [
            (Some(1), 10),
            (None, 11),
            (Some(2), 12),
            (None, 12),
            (None, 13),
            (Some(3), 17),
            (Some(3), 18),
            (None, 19),
        ];
        assert_eq!(told(&[old, new, late]), expected);
        assert_eq!(told(&[]), []);
    }
}
