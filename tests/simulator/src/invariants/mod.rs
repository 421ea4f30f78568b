//! Invariants that must hold under any faults, one per file.
//!
//! Each checker observes simulation events and reports a violation immediately. Violations named
//! `start`, `apply` and `store` are errors returned by the cores themselves.

pub(super) mod bounds;
pub(super) mod checkpoints;
mod history;
mod identity;
mod items;
mod jobs;
pub(super) mod liveness;
mod log;
mod membership;
pub(super) mod rosters;
pub(super) mod slots;
mod stores;
mod terms;
mod time;
pub(super) mod trust;

pub(super) use log::FIRST_INDEX;

use super::counters::{Counters, Sometimes};
use super::process::ProcessConfig;
use super::trace::Trace;
use super::world::World;
use evoring_coordinator::consensus::{Consensus, ProposeError, Rejection};
use evoring_coordinator::leader;
use evoring_coordinator::state::{Batch, State, TEST_NEXT_RECORDS};
use evoring_coordinator::storage::{LogWrite, StoredLog};
use evoring_protocol::worker::WorkerCommand;
use raft::eraftpb::{ConfState, Message};

/// An invariant violation.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{invariant}: {what}")]
pub struct Violation {
    /// Name of the violated invariant.
    pub invariant: &'static str,
    /// Description of the violation.
    pub what: String,
}

impl Violation {
    pub(super) fn new(invariant: &'static str, what: String) -> Self {
        Self { invariant, what }
    }
}

/// Result of an invariant check.
pub(super) type CheckResult = Result<(), Violation>;

/// All invariant checkers, plus the trace hash and coverage counters.
pub(super) struct InvariantChecker {
    pub trace: Trace,
    pub counters: Counters,
    pub terms: terms::Terms,
    pub log: log::AppliedLog,
    pub jobs: jobs::Jobs,
    pub items: items::Items,
    pub rosters: rosters::Rosters,
    pub checkpoints: checkpoints::Checkpoints,
    pub membership: membership::Membership,
    pub stores: stores::Stores,
    pub history: history::History,
    pub trust: trust::Trust,
    /// Whether the run has a compromised worker that forges reports.
    has_rogue: bool,
    version: u16,
    time: time::Time,
}

impl InvariantChecker {
    pub(super) fn new(first: State, has_rogue: bool) -> Self {
        Self {
            trace: Trace::default(),
            counters: Counters::default(),
            terms: terms::Terms::default(),
            jobs: jobs::Jobs::default(),
            items: items::Items::default(),
            rosters: rosters::Rosters::default(),
            checkpoints: checkpoints::Checkpoints::default(),
            membership: membership::Membership::default(),
            stores: stores::Stores::default(),
            history: history::History::default(),
            trust: trust::Trust::default(),
            has_rogue,
            version: first.version(),
            time: time::Time::since(&first),
            log: log::AppliedLog::new(first),
        }
    }

    pub(super) fn started(
        &mut self,
        birth: &ProcessConfig,
        stored: &StoredLog,
        state: &State,
    ) -> CheckResult {
        self.stores.opened(birth.host, stored)?;
        self.log.started(birth.host, stored, state)
    }

    pub(super) fn after_consensus(
        &mut self,
        birth: &ProcessConfig,
        consensus: &Consensus,
    ) -> CheckResult {
        self.terms.check_role(birth.id, consensus)?;
        self.log.committed(birth.host, consensus.committed())
    }

    /// Checks an event before the leader core handles it. Returns whether it changes the replicated
    /// state.
    pub(super) fn before_leader(
        &mut self,
        birth: &ProcessConfig,
        term: u64,
        event: &leader::Event,
    ) -> Result<bool, Violation> {
        match event {
            leader::Event::Committed(entries) => {
                for entry in entries {
                    let digest = self.log.applies(birth.host, term, entry)?;
                    self.trace.record([birth.id, entry.index, digest]);
                }
            }
            leader::Event::Installed { .. } => self.counters.hit(Sometimes::SnapshotInstalled),
            leader::Event::SteppedDown => {
                self.counters.hit(Sometimes::SteppedDown);
                return Ok(false);
            }
            leader::Event::Refused { reason, .. } => {
                self.counters.hit(match reason {
                    ProposeError::NotLeader => Sometimes::ProposalRejected,
                    ProposeError::Busy => Sometimes::ProposalDeferred,
                });
                return Ok(false);
            }
            leader::Event::ReadReady { .. } => {
                self.counters.hit(Sometimes::ReadConfirmed);
                return Ok(false);
            }
            leader::Event::ReadFailed { .. } => {
                self.counters.hit(Sometimes::ReadFailed);
                return Ok(false);
            }
            _ => return Ok(false),
        }
        Ok(true)
    }

    pub(super) fn after_apply(&mut self, birth: &ProcessConfig, state: &State) -> CheckResult {
        self.log.state(birth.host, state)
    }

    pub(super) fn elected(&mut self, birth: &ProcessConfig, consensus: &Consensus) -> CheckResult {
        self.counters.hit(Sometimes::Elected);
        self.membership
            .elected(consensus.term(), consensus.membership());
        self.log.elected(birth.host, consensus)
    }

    pub(super) fn sends(&mut self, birth: &ProcessConfig, message: &Message) -> CheckResult {
        self.terms.sends(birth.id, message)?;
        self.stores.sends(birth.host, message)
    }

    pub(super) fn rejected(&mut self, birth: &ProcessConfig, rejection: &Rejection) -> CheckResult {
        let what = format!("member {} rejected a Raft message: {rejection}", birth.id);
        Err(Violation::new("rejected", what))
    }

    pub(super) fn membership(
        &mut self,
        birth: &ProcessConfig,
        consensus: &Consensus,
        membership: &ConfState,
    ) -> CheckResult {
        if consensus.is_leader() {
            let term = consensus.term();
            self.membership
                .led(birth, term, membership, &mut self.counters);
        }
        self.membership.changed(birth, membership)
    }

    /// Records that a process exited. The in-flight write `written` may or may not be on its disk.
    pub(super) fn ended(&mut self, host: usize, written: Option<LogWrite>) {
        self.stores.ended(host, written);
    }

    pub(super) fn durable(&mut self, birth: &ProcessConfig, write: &LogWrite) -> CheckResult {
        if write.snapshot.is_some() && !write.replaces_log {
            self.counters.hit(Sometimes::SnapshotTaken);
        }
        if self.stores.overwrites_entries(birth.host, write) {
            self.counters.hit(Sometimes::TailOverwritten);
        }
        if let Some(snapshot) = &write.snapshot {
            self.log.stored(birth.host, snapshot)?;
        }
        self.stores.durable(birth.host, write)
    }

    pub(super) fn snapshot(
        &mut self,
        birth: &ProcessConfig,
        index: u64,
        data: &[u8],
    ) -> CheckResult {
        self.log.snapshot(birth.host, index, data)
    }

    pub(super) fn commands(
        &mut self,
        _: &ProcessConfig,
        command: &WorkerCommand,
        state: &State,
    ) -> CheckResult {
        self.items.commands(command, state)
    }

    /// Runs the checkers on entries that were just applied for the first time.
    pub(super) fn check_new_entries(&mut self) -> CheckResult {
        if self.log.newly_applied.is_empty() {
            return Ok(());
        }
        let counters = &mut self.counters;
        for (index, data, applied) in std::mem::take(&mut self.log.newly_applied) {
            if data.is_empty() {
                continue;
            }
            if self.has_rogue {
                identity::applied(index, &data)?;
            }
            let batch = Batch::decode(&data, TEST_NEXT_RECORDS).map_err(|error| {
                Violation::new("log", format!("cannot decode entry {index}: {error}"))
            })?;
            // This is the state after the last new entry. The checked properties still hold in
            // later states.
            let state = self.log.reference();
            self.items
                .applied(&batch.commands, &applied, state, counters)?;
            self.rosters.applied(&batch.commands, &applied, counters)?;
            self.checkpoints.applied(&batch.commands, &applied)?;
        }
        let state = self.log.reference();
        self.time.passed(state)?;
        self.rosters.results(state)?;
        self.jobs.changed(state, counters)?;
        self.trust.changed(state)?;
        if state.version() != self.version {
            self.version = state.version();
            self.counters.hit(Sometimes::VersionRaised);
        }
        Ok(())
    }
}

/// Runs the end-of-run checks.
pub(super) fn at_end(world: &World) -> CheckResult {
    for (index, host) in world.hosts.iter().enumerate() {
        if let Some(process) = &host.process {
            world.checker.log.equals(index, process.leader.state())?;
        }
    }
    bounds::check(world)?;
    world.checker.history.check_linearizable()?;
    liveness::at_end(world)?;
    membership::at_end(world)
}
