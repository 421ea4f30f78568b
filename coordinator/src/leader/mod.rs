//! The coordinator core, which combines the replicated state, the scheduler (on the leader) and
//! pending proposals. Sans-IO: events and the time in, actions out.
//!
//! - `LEAD-1`: no command is acknowledged before its log entry is applied.
//! - `LEAD-2`: the scheduler exists only while this node is the leader and has applied everything
//!   that earlier leaders committed.
//! - `LEAD-3`: while the log is not writable, writes are rejected and worker results are held back.
//!   While disk space is merely low, running jobs continue and new ones are rejected.
//! - `LEAD-4`: queries about jobs and workers are linearizable: they observe every write that any
//!   leader acknowledged before the query.

mod events;
mod group;
mod proposals;
mod queries;
mod secrets;

pub use events::{Action, ApplyError, Denial, Event, LeaderConfig, Ticket};
pub use group::GroupReport;
pub use proposals::{BATCH_MS, MAX_IN_FLIGHT};
pub use queries::{Query, QueryResult};
pub use secrets::SecretGenerator;

use crate::consensus::{CommittedEntry, ProposeError};
use crate::scheduler::{self, ConnectionId, Now, Scheduler};
use crate::state::{AccessCommand, ApplyResult, Command, Effect, State, Submission, UNKNOWN_TOKEN};
use evoring_protocol::event::EventKind;
#[cfg(evoring_injected_bugs)]
use evoring_protocol::injected_bugs::{InjectedBug, is_injected};
use evoring_protocol::worker::{Hello, WorkerCommand};
use evoring_protocol::{Digest, ErrorCode, JobId, RemoteError, Term};
use group::Group;
use proposals::{Proposals, Waiter};
use queries::PendingQueries;
use std::collections::BTreeMap;

/// Number of Raft log entries after which a snapshot is taken, provided that they total an eighth
/// of the last snapshot's size. This avoids rewriting a large state for few changes.
const SNAPSHOT_ENTRIES: u64 = 4_096;
/// Number of Raft log entries after which a snapshot is always taken. A restart replays this many
/// in about a second.
const MAX_SNAPSHOT_ENTRIES: u64 = 32_768;
/// Total bytes of Raft log entries after which a snapshot is always taken.
const SNAPSHOT_BYTES: usize = 32 << 20;
/// Maximum number of worker handshakes queued while this node is becoming the leader.
const MAX_PENDING_HELLOS: usize = 16_384;

/// Sans-IO decision logic of one coordinator.
#[derive(Debug)]
pub struct CoordinatorCore {
    config: LeaderConfig,
    state: State,
    scheduler: Option<Scheduler>,
    proposals: Proposals,
    secrets: SecretGenerator,
    reads: PendingQueries,
    group: Group,
    /// Monotonic time in milliseconds at which each job's client last polled for results.
    last_client_poll_ms: BTreeMap<JobId, u64>,
    last_client_check_ms: u64,
    /// Current term if this node is the leader.
    leader_term: Option<u64>,
    /// Raft term of the last applied log entry.
    applied_term: u64,
    /// Whether the HMAC key that signs leases has been proposed in this Raft term.
    key_proposed: bool,
    /// Storage error that currently makes the log unwritable.
    store_failure: Option<String>,
    /// Low-disk-space warning, during which new jobs are rejected although the log is writable.
    low_space: Option<String>,
    /// Whether the event log last showed this coordinator as read-only rather than writable.
    announced_read_only: bool,
    pending_hellos: BTreeMap<ConnectionId, Hello>,
    /// Monotonic time of the coordinator's next periodic timer event, in milliseconds.
    next_tick_ms: u64,
    snapshot_entries: u64,
    snapshot_index: u64,
    snapshot_bytes: usize,
    /// Log index that a snapshot must reach for a coordinator that is joining the Raft group.
    requested_snapshot_index: u64,
    bytes_since_snapshot: usize,
    out: Vec<Action>,
}

impl CoordinatorCore {
    /// Creates a coordinator core from restored state; later entries arrive as
    /// [`Event::Committed`].
    pub fn new(config: LeaderConfig, state: State, secrets: SecretGenerator) -> Self {
        Self {
            config,
            snapshot_entries: SNAPSHOT_ENTRIES,
            snapshot_index: state.applied(),
            state,
            scheduler: None,
            proposals: Proposals::default(),
            secrets,
            reads: PendingQueries::default(),
            group: Group::default(),
            last_client_poll_ms: BTreeMap::new(),
            last_client_check_ms: 0,
            leader_term: None,
            applied_term: 0,
            key_proposed: false,
            store_failure: None,
            low_space: None,
            announced_read_only: false,
            pending_hellos: BTreeMap::new(),
            next_tick_ms: 0,
            snapshot_bytes: 0,
            requested_snapshot_index: 0,
            bytes_since_snapshot: 0,
            out: Vec::new(),
        }
    }

    /// Sets the number of log entries between snapshots, so that short simulations take some.
    pub fn snapshot_every(&mut self, entries: u64) {
        self.snapshot_entries = entries.max(1);
    }

    /// Returns the cluster state that is replicated through Raft, as applied on this node.
    pub fn state(&self) -> &State {
        &self.state
    }

    /// Returns this coordinator's Raft node ID.
    pub fn id(&self) -> u64 {
        self.config.id
    }

    /// Returns whether this node is the Raft leader, even if it has not started scheduling yet.
    pub fn is_elected(&self) -> bool {
        self.leader_term.is_some()
    }

    /// Returns the scheduler, which exists only on an active leader.
    pub fn scheduler(&self) -> Option<&Scheduler> {
        self.scheduler.as_ref()
    }

    /// Returns the reason why new jobs are rejected, if the coordinator is read-only.
    pub fn read_only(&self) -> Option<&str> {
        self.store_failure.as_deref().or(self.low_space.as_deref())
    }

    /// Returns the current term if this node is the leader, or 0 otherwise.
    pub fn term(&self) -> u64 {
        self.leader_term.unwrap_or(0)
    }

    /// Returns whether [`Event::Tick`] is due, even if other events are queued.
    pub fn is_tick_due(&self, now: Now) -> bool {
        now.mono_ms >= self.next_tick_ms
    }

    /// Returns the monotonic time in milliseconds at which the next [`Event::Tick`] is needed.
    pub fn deadline_ms(&self) -> u64 {
        // Ignore the flush deadline while the log is not writable.
        let flushes = self.leader_term.is_some() && self.store_failure.is_none();
        let flush_ms = self.proposals.deadline_ms().filter(|_| flushes);
        let schedule_ms = self.scheduler.as_ref().and_then(Scheduler::deadline_ms);
        let early_ms = flush_ms.into_iter().chain(schedule_ms);
        early_ms.fold(self.next_tick_ms, u64::min)
    }

    /// Handles one event and returns the resulting actions.
    ///
    /// # Errors
    /// Returns [`ApplyError`] if this build cannot apply a log entry or snapshot.
    pub fn handle(&mut self, event: Event, now: Now) -> Result<Vec<Action>, ApplyError> {
        self.handle_all([event], now)
    }

    /// Handles events in order, batching the resulting commands into shared log entries.
    ///
    /// # Errors
    /// Returns the same errors as [`handle`](Self::handle).
    pub fn handle_all(
        &mut self,
        events: impl IntoIterator<Item = Event>,
        now: Now,
    ) -> Result<Vec<Action>, ApplyError> {
        for event in events {
            self.handle_event(event, now)?;
            self.become_leader(now);
        }
        self.flush(now);
        Ok(std::mem::take(&mut self.out))
    }

    fn handle_event(&mut self, event: Event, now: Now) -> Result<(), ApplyError> {
        match event {
            Event::Committed(entries) => self.committed(entries, now)?,
            Event::Installed { index, term, data } => {
                self.installed(index, term, &data)?;
                self.serve_reads(now);
            }
            Event::Elected { term } => {
                self.leader_term = Some(term);
                self.key_proposed = false;
            }
            Event::Leader(leader) => self.leader_changed(leader),
            Event::ReadReady { token, index } => self.read_ready(token, index, now),
            Event::ReadFailed { token } => self.read_failed(token),
            Event::SnapshotRequested { index } => {
                self.requested_snapshot_index = index;
                self.take_snapshot();
            }
            Event::Group(report) => self.group.update_report(*report, self.state.members()),
            Event::Health { id, health } => self.group.record_health(id, health, now),
            Event::Contact { id, problem } => self.group.record_connectivity(id, problem),
            Event::Joined { id } => self.joined(id, now),
            Event::SteppedDown => self.step_down("this coordinator lost its leadership"),
            Event::Refused { token, reason } => self.refused(token, reason, now),
            Event::Store(outcome) => self.store(outcome, now),
            Event::Space(reason) => {
                self.low_space = reason;
                self.announce_writability();
            }
            Event::Hello { connection, hello } => self.hello(connection, hello, now),
            Event::Report { connection, report } => {
                self.schedule(scheduler::Event::Report { connection, report }, now);
            }
            Event::Disconnected { connection, reason } => {
                self.pending_hellos.remove(&connection);
                self.schedule(scheduler::Event::Disconnected { connection, reason }, now);
            }
            Event::Submit {
                ticket,
                submission,
                refuse_unless_fits,
            } => {
                self.submit(ticket, submission, refuse_unless_fits, now);
            }
            Event::Write { ticket, command } => self.write(ticket, command, now),
            Event::Query { ticket, question } => self.handle_query(ticket, question, now),
            Event::BlobStored(digest) => {
                if self.leader_term.is_some() {
                    self.proposals
                        .add(Command::BlobStored { digest }, Waiter::None, now);
                }
            }
            Event::Tick => {
                // An early tick, which only flushes proposals, does not delay the next periodic
                // one.
                if self.is_tick_due(now) {
                    self.next_tick_ms = now.mono_ms + scheduler::TICK_MS;
                    self.raise_version(now);
                    self.transfer_if_read_only(now);
                    // This scans every job and is not urgent, so run it at most once per second.
                    if now.mono_ms >= self.last_client_check_ms + 1_000 {
                        self.last_client_check_ms = now.mono_ms;
                        self.cancel_abandoned_jobs(now);
                    }
                }
                self.schedule(scheduler::Event::Tick, now);
            }
        }
        Ok(())
    }

    fn committed(&mut self, entries: Vec<CommittedEntry>, now: Now) -> Result<(), ApplyError> {
        let Some(last) = entries.last().map(|entry| entry.index) else {
            return Ok(());
        };
        let members = self.state.members().clone();
        for entry in entries {
            let applied = self
                .state
                .apply(entry.index, &entry.data)
                .map_err(|source| ApplyError::Entry {
                    index: entry.index,
                    source,
                })?;
            self.applied_term = entry.term;
            self.bytes_since_snapshot += entry.data.len();
            self.resolve(entry.proposal, &applied);
            self.effects(entry.index, applied, now);
        }
        // Must precede `ApplyResult`, so that consensus never reconciles against an outdated member
        // list.
        if *self.state.members() != members {
            self.out.push(Action::Members(self.state.members().clone()));
        }
        self.out.push(Action::Applied(last));
        self.serve_reads(now);
        self.take_snapshot();
        Ok(())
    }

    /// Takes a snapshot if one is due and the log is writable.
    fn take_snapshot(&mut self) {
        let index = self.state.applied();
        if self.is_snapshot_due(index) && self.store_failure.is_none() {
            let data = self.state.encode();
            self.snapshot_index = index;
            self.snapshot_bytes = data.len();
            self.bytes_since_snapshot = 0;
            self.out.push(Action::Snapshot { index, data });
        }
    }

    fn is_snapshot_due(&self, last: u64) -> bool {
        if (self.snapshot_index + 1..=last).contains(&self.requested_snapshot_index) {
            return true;
        }
        let entries = last.saturating_sub(self.snapshot_index);
        let is_worth_it = self.bytes_since_snapshot >= self.snapshot_bytes / 8;
        (entries >= self.snapshot_entries && is_worth_it)
            || entries >= MAX_SNAPSHOT_ENTRIES
            || self.bytes_since_snapshot >= SNAPSHOT_BYTES
    }

    /// Replaces this coordinator's replicated state with a snapshot from the Raft leader.
    fn installed(&mut self, index: u64, term: u64, data: &[u8]) -> Result<(), ApplyError> {
        let reads = self.state.reads();
        let mut state =
            State::decode(data).map_err(|source| ApplyError::Snapshot { index, source })?;
        state.read_up_to(reads);
        state.begin_after(index);
        self.state = state;
        self.applied_term = term;
        self.snapshot_index = index;
        self.snapshot_bytes = data.len();
        self.bytes_since_snapshot = 0;
        self.out.push(Action::Members(self.state.members().clone()));
        self.out.push(Action::Applied(index));
        Ok(())
    }

    /// Replies to the clients and workers whose commands were in an applied log entry (`LEAD-1`).
    fn resolve(&mut self, proposal: Option<u64>, applied: &ApplyResult) {
        let waiters = proposal
            .and_then(|token| self.proposals.applied(token))
            .unwrap_or_default();
        #[cfg(evoring_injected_bugs)]
        let waiters = match is_injected(InjectedBug::RepliesSwapped) {
            true => waiters.into_iter().rev().collect(),
            false => waiters,
        };
        for (waiter, outcome) in waiters.into_iter().zip(&applied.outcomes) {
            match waiter {
                Waiter::None => {}
                Waiter::Worker(connection, sequence) => {
                    self.out.push(Action::Send {
                        connection,
                        command: WorkerCommand::Acknowledge { sequence },
                    });
                }
                Waiter::Client(ticket) => self.out.push(Action::Reply {
                    ticket,
                    outcome: Ok(outcome.clone()),
                }),
            }
        }
    }

    fn effects(&mut self, index: u64, applied: ApplyResult, now: Now) {
        for effect in &applied.effects {
            match effect {
                Effect::Event(kind) => self.out.push(Action::Event {
                    index: Some(index),
                    kind: kind.clone(),
                }),
                // A new leader stores all blobs that are still pending when it takes over.
                Effect::StoreBlob(digest) if self.scheduler.is_some() => self.store_blob(*digest),
                _ => {}
            }
        }
        self.schedule(scheduler::Event::Applied(&applied.effects), now);
    }

    fn store_blob(&mut self, digest: Digest) {
        if let Some(bytes) = self.state.blobs().get(&digest) {
            self.out.push(Action::StoreBlob {
                digest,
                bytes: bytes.clone(),
            });
        }
    }

    /// Starts the scheduler once everything that earlier leaders committed is applied (`LEAD-2`).
    fn become_leader(&mut self, now: Now) {
        let Some(term) = self.leader_term else { return };
        if self.scheduler.is_some() || self.applied_term != term {
            return;
        }
        if self.state.lease_key().is_none() {
            if !std::mem::replace(&mut self.key_proposed, true) {
                let key = self.secrets.next_secret();
                self.proposals
                    .add(Command::SetLeaseKey { key }, Waiter::None, now);
            }
            return;
        }
        let kind = EventKind::CoordinatorStarted {
            process: self.config.process,
            term,
        };
        self.out.push(Action::Event { index: None, kind });
        self.scheduler = Some(Scheduler::new(
            Term(term),
            self.config.blobs.clone(),
            &self.state,
            now,
        ));
        self.schedule(
            scheduler::Event::Writable(self.store_failure.is_none()),
            now,
        );
        let pending: Vec<Digest> = self.state.blobs().keys().copied().collect();
        pending
            .into_iter()
            .for_each(|digest| self.store_blob(digest));
        for (connection, hello) in std::mem::take(&mut self.pending_hellos) {
            self.schedule(scheduler::Event::Hello { connection, hello }, now);
        }
        self.record_own_address(now);
    }

    fn step_down(&mut self, reason: &str) {
        self.leader_term = None;
        self.abandon_reads();
        let connections: Vec<ConnectionId> = self
            .scheduler
            .take()
            .iter()
            .flat_map(Scheduler::workers)
            .filter_map(|(_, worker)| worker.connection)
            .chain(std::mem::take(&mut self.pending_hellos).into_keys())
            .collect();
        for connection in connections {
            self.redirect_worker(connection, reason);
        }
        for ticket in self.proposals.abandon() {
            let message =
                format!("{reason}; the request may or may not have been applied: retry it");
            self.reply_error(ticket, ErrorCode::NotReady, message);
        }
    }

    fn hello(&mut self, connection: ConnectionId, hello: Hello, now: Now) {
        if self.scheduler.is_some() {
            self.schedule(scheduler::Event::Hello { connection, hello }, now);
        } else if self.should_redirect() {
            self.redirect_worker(connection, "another coordinator is the leader");
        } else if self.pending_hellos.len() < MAX_PENDING_HELLOS {
            self.pending_hellos.insert(connection, hello);
        } else {
            let reason = "this coordinator is becoming the leader; reconnect".to_owned();
            self.out.push(Action::Close { connection, reason });
        }
    }

    fn schedule(&mut self, event: scheduler::Event<'_>, now: Now) {
        let Some(scheduler) = &mut self.scheduler else {
            return;
        };
        for action in scheduler.handle(event, &self.state, now) {
            match action {
                scheduler::Action::Send {
                    connection,
                    command,
                } => self.out.push(Action::Send {
                    connection,
                    command,
                }),
                scheduler::Action::Close { connection, reason } => {
                    self.out.push(Action::Close { connection, reason })
                }
                scheduler::Action::Propose {
                    command,
                    acknowledge,
                } => {
                    let waiter = acknowledge.map_or(Waiter::None, |(connection, sequence)| {
                        Waiter::Worker(connection, sequence)
                    });
                    self.proposals.add(command, waiter, now);
                }
                scheduler::Action::ProposeRoster {
                    job,
                    demand,
                    number,
                    members,
                } => {
                    let secret = self.secrets.next_secret();
                    let command = Command::CommitRoster {
                        job,
                        demand,
                        number,
                        members,
                        secret,
                    };
                    self.proposals.add(command, Waiter::None, now);
                }
                scheduler::Action::Event(kind) => {
                    self.out.push(Action::Event { index: None, kind })
                }
                scheduler::Action::Log { job, worker, lines } => {
                    self.out.push(Action::Log { job, worker, lines })
                }
            }
        }
    }

    fn submit(
        &mut self,
        ticket: Ticket,
        submission: Box<Submission>,
        refuse_unless_fits: bool,
        now: Now,
    ) {
        let is_known = self.state.submission(&submission.key).is_some();
        if let Some(scheduler) = self.scheduler.as_ref().filter(|_| !is_known) {
            // A driver that cannot start fails its job when the submission is applied.
            let kernels = refuse_unless_fits.then(|| submission.driver.first_kernels());
            let kernels = kernels.and_then(Result::ok).unwrap_or_default();
            let missing = kernels.iter().find(|kernel| scheduler.lacks_kernel(kernel));
            // A kernel that no worker has is reported by name, not as a shortage of slots.
            let first = kernels.first().filter(|_| missing.is_none());
            if refuse_unless_fits
                && let Err(shortage) =
                    scheduler.fits(submission.min_ranks, submission.resources.gpu, first)
            {
                let message = format!("job {:?} {shortage}", submission.name);
                return self.reply_error(ticket, ErrorCode::Invalid, message);
            }
            if let Some(kernel) = missing {
                let message = format!(
                    "job {:?} needs the kernel {kernel}, which no worker has. Built-in methods need `evoring-executor-torch` next to `evoring-worker`, and libtorch: run `make setup` and build, or `pip install 'evoring[worker]'`",
                    submission.name
                );
                return self.reply_error(ticket, ErrorCode::Invalid, message);
            }
            if let Err(message) = scheduler.check_memory(submission.owner.as_deref()) {
                return self.reply_error(ticket, ErrorCode::Busy, message);
            }
        }
        self.write(ticket, Command::Submit(submission), now);
    }

    fn write(&mut self, ticket: Ticket, command: Command, now: Now) {
        // While space is merely low, still accept commands that end work or free space.
        let refuses = match &command {
            Command::Submit(_)
            | Command::SetPriority { .. }
            | Command::Label { .. }
            | Command::SendToJob { .. } => self.read_only(),
            _ => self.store_failure.as_deref(),
        };
        if self.should_redirect() {
            self.deny(ticket);
        } else if command.since() > self.state.version() {
            let message = format!(
                "not supported by all coordinators yet (log format version {} is active, {} is required); upgrade them all, then retry",
                self.state.version(),
                command.since()
            );
            self.reply_error(ticket, ErrorCode::NotReady, message);
        } else if let Command::Submit(submission) = &command
            && let kind = submission.driver.id()
            && !self.state.accepts(&kind)
        {
            let message = format!(
                "not every coordinator has reported support for jobs of kind {kind}; start or upgrade them (`evoring cluster status` shows their builds), then retry"
            );
            self.reply_error(ticket, ErrorCode::NotReady, message);
        } else if let Command::Access(command) = &command
            && let Some(message) = self.state.join_name_conflict(command)
        {
            self.reply_error(ticket, ErrorCode::Forbidden, message);
        } else if let Command::Access(AccessCommand::Join { secret, .. }) = &command
            && !self.state.access().has_token(secret)
        {
            // Join requests are unauthenticated, so invalid ones must not reach the log.
            self.reply_error(ticket, ErrorCode::Forbidden, UNKNOWN_TOKEN.to_owned());
        } else if let Command::SendToJob { job, .. } = &command
            && let Some((scheduler, job)) = self.scheduler.as_ref().zip(self.state.jobs().get(job))
            && let Err(message) = scheduler.check_memory(job.owner())
        {
            self.reply_error(ticket, ErrorCode::Busy, message);
        } else if let Some(reason) = refuses {
            let message = format!("the coordinator is read-only: {reason}");
            self.reply_error(ticket, ErrorCode::ReadOnly, message);
        } else if self.scheduler.is_none() {
            let message = "this coordinator is becoming the leader; try again".to_owned();
            self.reply_error(ticket, ErrorCode::NotReady, message);
        } else {
            #[cfg(evoring_injected_bugs)]
            let is_label = matches!(command, Command::Label { .. });
            #[cfg(evoring_injected_bugs)]
            if is_label && is_injected(InjectedBug::RepliesBeforeCommit) {
                let outcome = Ok(crate::state::Outcome::Done);
                self.out.push(Action::Reply { ticket, outcome });
                return self.proposals.add(command, Waiter::None, now);
            }
            self.proposals.add(command, Waiter::Client(ticket), now);
        }
    }

    fn reply_error(&mut self, ticket: Ticket, code: ErrorCode, message: String) {
        self.out.push(Action::Reply {
            ticket,
            outcome: Err(RemoteError::new(code, message).into()),
        });
    }

    fn deny(&mut self, ticket: Ticket) {
        let outcome = Err(Denial::NotLeader(self.leader_hint()));
        self.out.push(Action::Reply { ticket, outcome });
    }

    fn refused(&mut self, token: u64, reason: ProposeError, now: Now) {
        match reason {
            ProposeError::NotLeader => self.step_down("this coordinator lost its leadership"),
            ProposeError::Busy => self.proposals.requeue(token, now),
        }
    }

    /// Enters or leaves read-only mode when Raft log writes fail or recover (`LEAD-3`).
    fn store(&mut self, outcome: Result<(), String>, now: Now) {
        let had_failed = self.store_failure.is_some();
        self.store_failure = outcome.err();
        if let Some(reason) = self.store_failure.clone().filter(|_| !had_failed) {
            for ticket in self.proposals.take_clients() {
                let message = format!(
                    "the coordinator is read-only: {reason}; the request may still be applied once the log is writable again"
                );
                self.reply_error(ticket, ErrorCode::ReadOnly, message);
            }
        }
        self.announce_writability();
        if had_failed != self.store_failure.is_some() {
            self.schedule(scheduler::Event::Writable(had_failed), now);
        }
    }

    /// Emits an event when the coordinator enters or leaves read-only mode.
    fn announce_writability(&mut self) {
        let reason = self.read_only().map(str::to_owned);
        if reason.is_some() == self.announced_read_only {
            return;
        }
        self.announced_read_only = reason.is_some();
        let kind = match reason {
            Some(reason) => EventKind::CoordinatorReadOnly { reason },
            None => EventKind::CoordinatorWritable,
        };
        self.out.push(Action::Event { index: None, kind });
    }

    fn flush(&mut self, now: Now) {
        if self.leader_term.is_none() || self.store_failure.is_some() {
            return;
        }
        // Replicated time never decreases, even if the leader's clock does.
        let time_ms = now.wall_ms.max(self.state.time_ms());
        #[cfg(evoring_injected_bugs)]
        let time_ms = match is_injected(InjectedBug::TimeNotMonotonic) {
            true => now.wall_ms,
            false => time_ms,
        };
        let version = self.state.version();
        while let Some((token, data)) = self.proposals.take_batch(now, time_ms, version) {
            self.out.push(Action::Propose { token, data });
        }
    }
}

#[cfg(test)]
pub(crate) mod sim;
#[cfg(test)]
mod tests;
