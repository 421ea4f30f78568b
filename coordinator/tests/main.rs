//! Integration tests of real coordinator processes, with fake agents.

mod full_disk;
mod group;
mod process;
mod support;
