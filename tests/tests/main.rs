//! End-to-end tests: the real binaries, driven through the command line.

mod classify;
mod commands;
mod coordinators;
mod example;
mod full_disk;
mod function;
mod gpus;
mod kills;
mod machine_failures;
mod machines;
mod manual_group;
mod orphans;
mod programs;
mod refusals;
mod reid;
mod repeat;
mod web;
