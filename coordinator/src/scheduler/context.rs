//! Per-event input and output, and the keys by which the scheduler's components refer to work.

use super::events::{Action, ConnectionId, Now};
use crate::state::{Command, DemandState, GangState, MapState, State};
use evoring_protocol::client::LogLine;
use evoring_protocol::event::EventKind;
use evoring_protocol::numerics::{GpuRequirement, NumericsClass};
use evoring_protocol::work::WorkError;
use evoring_protocol::worker::WorkerCommand;
use evoring_protocol::{DemandId, JobId, SlotIndex, Term, WorkerId, limits};
use std::fmt::Display;
use std::ops::RangeInclusive;

/// Key of a unit of a job's work: a map (independent items) or a gang (co-scheduled ranks).
pub type DemandKey = (JobId, DemandId);
/// Key of a lease: the Raft term in which it was granted and its number within that term.
pub type LeaseId = (Term, u64);
/// Worker name and slot index, which identify a slot across the cluster.
pub type SlotId = (WorkerId, SlotIndex);

/// Returns the key range that covers all maps and gangs of a job.
pub fn demands_of(job: JobId) -> RangeInclusive<DemandKey> {
    (job, DemandId(0))..=(job, DemandId(u32::MAX))
}

/// The replicated state and time at which one event is handled, and the actions emitted so far.
///
/// A context lives for one event and holds no scheduler state.
pub struct Context<'a> {
    pub state: &'a State,
    pub now: Now,
    actions: Vec<Action>,
}

impl<'a> Context<'a> {
    pub fn new(state: &'a State, now: Now) -> Self {
        Self {
            state,
            now,
            actions: Vec::new(),
        }
    }

    /// Returns the actions that the scheduler emitted while handling one event, in order.
    pub fn into_actions(self) -> Vec<Action> {
        self.actions
    }

    pub fn demand(&self, (job, demand): DemandKey) -> Option<&'a DemandState> {
        self.state.demand(job, demand)
    }

    pub fn map(&self, key: DemandKey) -> Option<&'a MapState> {
        self.demand(key)?.map()
    }

    pub fn gang(&self, key: DemandKey) -> Option<&'a GangState> {
        self.demand(key)?.gang()
    }

    /// Returns the numerics class to which a job is pinned, once one is committed.
    pub fn class(&self, job: JobId) -> Option<&'a NumericsClass> {
        self.state.jobs().get(&job)?.numerics.as_ref()
    }

    /// Returns a job's GPU requirement per slot; `None` if it needs no GPU.
    pub fn gpu_need(&self, job: JobId) -> Option<GpuRequirement> {
        self.state.jobs().get(&job)?.resources.gpu
    }

    /// Returns whether workers of a numerics class may run a job: the job is pinned to `class` or,
    /// if not pinned yet, `class` meets its GPU requirement.
    pub fn suits(&self, job: JobId, class: &NumericsClass) -> bool {
        match self.class(job) {
            Some(own) => own == class,
            None => class.satisfies(self.gpu_need(job)),
        }
    }

    pub fn emit(&mut self, action: Action) {
        self.actions.push(action);
    }

    pub fn send(&mut self, connection: ConnectionId, command: WorkerCommand) {
        self.emit(Action::Send {
            connection,
            command,
        });
    }

    pub fn close(&mut self, connection: ConnectionId, reason: &str) {
        let reason = reason.to_owned();
        self.emit(Action::Close { connection, reason });
    }

    pub fn propose(&mut self, command: Command) {
        self.emit(Action::Propose {
            command,
            acknowledge: None,
        });
    }

    /// Acknowledges a worker's report once the log command `after` is applied, or immediately if
    /// there is none (`SCHED-4`).
    pub fn acknowledge(&mut self, connection: ConnectionId, sequence: u64, after: Option<Command>) {
        match after {
            Some(command) => self.emit(Action::Propose {
                command,
                acknowledge: Some((connection, sequence)),
            }),
            None => self.send(connection, WorkerCommand::Acknowledge { sequence }),
        }
    }

    pub fn event(&mut self, event: EventKind) {
        self.emit(Action::Event(event));
    }

    /// Appends a line to a job's log.
    pub fn log(&mut self, job: JobId, line: String) {
        let (worker, lines) = (None, vec![line]);
        self.emit(Action::Log { job, worker, lines });
    }

    /// Appends a warning to a job's log. Commands that follow the job print it when the job ends.
    pub fn warn(&mut self, job: JobId, text: impl Display) {
        self.log(job, format!("{}{text}", LogLine::WARNING));
    }
}

/// Truncates a string received from a worker to the protocol's limit.
pub fn truncated(text: &str) -> String {
    text[..text.floor_char_boundary(limits::TEXT_BYTES)].to_owned()
}

/// Truncates the message of an error received from a worker.
pub fn truncated_error(error: WorkError) -> WorkError {
    WorkError {
        message: truncated(&error.message),
        ..error
    }
}
