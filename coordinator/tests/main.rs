//! Integration tests of real coordinator processes, with fake workers.

#![expect(clippy::unwrap_used, reason = "tests")]
#![expect(
    clippy::disallowed_methods,
    reason = "real processes need clocks and threads"
)]

mod full_disk;
mod group;
mod process;
mod support;
