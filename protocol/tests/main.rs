//! Integration tests of the wire format: size limits, golden bytes and round trips.

mod codec;
mod golden;
mod round_trips;
