//! Integration tests of the `evoring` command, with shell scripts in place of the other binaries.

#![expect(clippy::unwrap_used, reason = "tests")]

mod group;
mod load_model;
mod local;
mod run;
mod stage;
