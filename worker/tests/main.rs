//! Integration tests of the agent: its state machine, and real processes with fake executors.

mod agent;
mod agent_core;
mod agent_failures;
mod session;
