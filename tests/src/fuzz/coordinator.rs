//! Fuzz targets for a coordinator's persistent data: log entries, state snapshots and the event
//! file.

use evoring_coordinator::state::{Batch, NEWEST_RECORDS, State};
use evoring_protocol::event::Event;

/// Decodes a log entry and checks that it round-trips.
pub fn batch(data: &[u8]) {
    let Ok(batch) = Batch::decode(data, NEWEST_RECORDS) else {
        return;
    };
    let bytes = batch.encode(NEWEST_RECORDS);
    drop(batch);
    let again = Batch::decode(&bytes, NEWEST_RECORDS).expect("re-encoded batch should decode");
    assert_eq!(again.encode(NEWEST_RECORDS), bytes);
}

/// Decodes a state snapshot and checks that it round-trips.
pub fn state(data: &[u8]) {
    let Ok(state) = State::decode(data) else {
        return;
    };
    let bytes = state.encode();
    let again = State::decode(&bytes).expect("re-encoded state should decode");
    assert_eq!(again.encode(), bytes);
    assert_eq!(again.full_hash(), state.full_hash());
}

/// Parses a JSON event from the event file and checks that it round-trips.
pub fn event(data: &[u8]) {
    let Ok(event) = serde_json::from_slice::<Event>(data) else {
        return;
    };
    let text = serde_json::to_vec(&event).expect("event should serialize to JSON");
    let again: Event = serde_json::from_slice(&text).expect("serialized event should parse");
    assert_eq!(again, event);
}
