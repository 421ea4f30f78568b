//! The thread that owns the replicated state and the scheduler.

use super::blobs::Blobs;
use super::event_file::EventFile;
use super::inbox::{BlobReferences, Inbox, Message, NodeStatus, WorkerLink};
use super::job_logs::{JobLogs, line_of};
use super::metrics::Metrics;
use super::raft_inbox::{Input, RaftSender};
use super::{Reply, guarded, spans};
use crate::consensus;
use crate::leader::{Action, CoordinatorCore, Denial, Event, QueryResult, Ticket};
use crate::scheduler::{ConnectionId, Now};
use crate::state::Outcome;
use anyhow::Context as _;
use evoring_jobs::kinds::known_kinds;
use evoring_protocol::peer::PeerHealth;
use evoring_protocol::version::build_id;
use evoring_protocol::worker::{WorkerCommand, WorkerReport};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime};
use tokio::sync::{mpsc, watch};
use tokio::time::timeout;

/// Resources for starting the thread that owns the replicated state and the scheduler.
pub(super) struct LeaderThread {
    pub leader: CoordinatorCore,
    pub messages: mpsc::Receiver<Message>,
    pub raft: RaftSender,
    pub events: EventFile,
    pub logs: JobLogs,
    pub blobs: Blobs,
    pub inbox: Inbox,
    pub metrics: Arc<Metrics>,
    pub runtime: tokio::runtime::Handle,
    pub status: watch::Sender<Arc<NodeStatus>>,
}

/// Join handle of the thread that owns the replicated state and the scheduler.
pub(super) struct RunningLeader(std::thread::JoinHandle<()>);

impl RunningLeader {
    /// Waits for the leader thread to exit.
    pub(super) fn join(self) {
        if self.0.join().is_err() {
            tracing::error!("the leader thread panicked");
        }
    }
}

impl LeaderThread {
    /// Starts the thread that owns the replicated state and the scheduler.
    pub(super) fn start(
        self,
        failed: mpsc::Sender<anyhow::Error>,
    ) -> anyhow::Result<RunningLeader> {
        let thread = std::thread::Builder::new()
            .name("evoring-leader".to_owned())
            .spawn(move || {
                // A panic in a core stops the process, because its state may be inconsistent.
                guarded("leader", &failed, || EventLoop::new(self)?.run());
            });
        Ok(RunningLeader(
            thread.context("cannot start the leader thread")?,
        ))
    }
}

/// Limit on the estimated cost of the events handled at once, so that timers are not delayed.
const MAX_BATCH_COST: usize = 4_096;
/// Base processing cost of one message, for sizing batches. Each work item's result, and each
/// [`COMMAND_BYTES`] of committed Raft entries, adds 1.
const MESSAGE_COST: usize = 8;
/// Approximate size in bytes of one work item's result in a Raft log entry.
const COMMAND_BYTES: usize = 64;

struct EventLoop {
    parts: LeaderThread,
    /// Priority queue of consensus and log events.
    priority: mpsc::Receiver<Event>,
    started: Instant,
    links: BTreeMap<ConnectionId, WorkerLink>,
    tickets: BTreeMap<Ticket, Reply<Result<Outcome, Denial>>>,
    queries: BTreeMap<Ticket, Reply<Result<QueryResult, Denial>>>,
    last_ticket: u64,
    /// Monotonic time at which the next health report is sent to the peers.
    next_health_ms: u64,
}

/// An input to the leader thread: a high-priority Raft event or an ordinary message.
enum Received {
    Priority(Event),
    Message(Message),
}

/// Events that the coordinator's state machine handles together in one loop iteration.
#[derive(Default)]
struct Round {
    events: Vec<Event>,
    cost: usize,
    /// Whether to transfer Raft leadership after handling this batch of events.
    transfer_leader: bool,
    /// Whether the event loop exits after handling this batch of events.
    stop: bool,
}

impl Round {
    fn add(&mut self, event: Event) {
        let held = match &event {
            Event::Committed(entries) => {
                entries.iter().map(|entry| entry.data.len()).sum::<usize>() / COMMAND_BYTES
            }
            Event::Report {
                report: WorkerReport::Results { outcomes, .. },
                ..
            } => outcomes.len(),
            _ => 0,
        };
        self.cost += MESSAGE_COST + held;
        self.events.push(event);
    }

    fn is_full(&self) -> bool {
        self.cost >= MAX_BATCH_COST || self.transfer_leader || self.stop
    }
}

/// Interval between health reports to the other coordinators.
const HEALTH_INTERVAL_MS: u64 = 500;
/// Number of client requests between cleanups of the reply channels of disconnected clients.
const SWEEP_INTERVAL: u64 = 256;

impl EventLoop {
    fn new(parts: LeaderThread) -> anyhow::Result<Self> {
        Ok(Self {
            priority: parts.inbox.first_events()?,
            parts,
            started: Instant::now(),
            links: BTreeMap::new(),
            tickets: BTreeMap::new(),
            queries: BTreeMap::new(),
            last_ticket: 0,
            next_health_ms: 0,
        })
    }

    fn now(&self) -> Now {
        let wall = SystemTime::now()
            .duration_since(SystemTime::UNIX_EPOCH)
            .unwrap_or_default();
        Now {
            mono_ms: millis(self.started.elapsed()),
            wall_ms: millis(wall),
        }
    }

    fn run(mut self) -> anyhow::Result<()> {
        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_time()
            .build()?;
        while self.turn(&runtime)? {}
        Ok(())
    }

    /// Runs one event loop iteration: waits for events and handles them. Returns `false` on
    /// shutdown.
    fn turn(&mut self, runtime: &tokio::runtime::Runtime) -> anyhow::Result<bool> {
        if self.parts.leader.is_tick_due(self.now()) {
            // Tick on time regardless of how many messages are queued.
            self.feed(vec![Event::Tick])?;
        }
        let deadline_ms = self.parts.leader.deadline_ms();
        let wait = Duration::from_millis(deadline_ms.saturating_sub(self.now().mono_ms));
        let mut round = Round::default();
        let (first, messages) = (&mut self.priority, &mut self.parts.messages);
        let received = async {
            tokio::select! {
                biased;
                Some(event) = first.recv() => Received::Priority(event),
                message = messages.recv() => Received::Message(message.unwrap_or(Message::Stop)),
            }
        };
        match runtime.block_on(async { timeout(wait, received).await }) {
            Ok(Received::Priority(event)) => round.add(event),
            Ok(Received::Message(message)) => self.handle_message(message, &mut round),
            Err(_) => round.add(Event::Tick),
        }
        self.drain_queues(&mut round);
        self.feed(round.events)?;
        if round.transfer_leader {
            self.send_to_raft(consensus::Event::TransferLeader);
        }
        self.publish()?;
        Ok(!round.stop)
    }

    /// Adds queued events to the current batch until it is full, Raft and log events first.
    fn drain_queues(&mut self, round: &mut Round) {
        while !round.is_full() {
            if let Ok(event) = self.priority.try_recv() {
                round.add(event);
            } else if let Ok(message) = self.parts.messages.try_recv() {
                self.handle_message(message, round);
            } else {
                return;
            }
        }
    }

    fn handle_message(&mut self, message: Message, round: &mut Round) {
        match message {
            Message::Event(event) => round.add(event),
            Message::Connected { connection, link } => {
                self.links.insert(connection, link);
            }
            Message::Query { question, reply } => {
                let ticket = self.next_ticket();
                self.queries.insert(ticket, reply);
                round.add(Event::Query { ticket, question });
            }
            Message::Submit {
                submission,
                refuse_unless_fits,
                reply,
            } => {
                let ticket = self.ticket(reply);
                round.add(Event::Submit {
                    ticket,
                    submission,
                    refuse_unless_fits,
                });
            }
            Message::Write { command, reply } => {
                let ticket = self.ticket(reply);
                round.add(Event::Write { ticket, command });
            }
            // This takes as long as encoding a snapshot. The requester may be gone by now.
            Message::BlobReferences(reply) => {
                let _ = reply.send(BlobReferences::of(self.parts.leader.state()));
            }
            Message::TransferLeader => round.transfer_leader = true,
            Message::Stop => round.stop = true,
        }
    }

    fn next_ticket(&mut self) -> Ticket {
        self.last_ticket += 1;
        if self.last_ticket.is_multiple_of(SWEEP_INTERVAL) {
            // Drop the reply channels of clients that have disconnected.
            self.tickets.retain(|_, reply| !reply.is_closed());
            self.queries.retain(|_, reply| !reply.is_closed());
        }
        Ticket(self.last_ticket)
    }

    fn ticket(&mut self, reply: Reply<Result<Outcome, Denial>>) -> Ticket {
        let ticket = self.next_ticket();
        self.tickets.insert(ticket, reply);
        ticket
    }

    /// Publishes this coordinator's status to metrics, connection handlers and peers.
    fn publish(&mut self) -> anyhow::Result<()> {
        let leader = &self.parts.leader;
        self.parts.metrics.observe(leader, self.now());
        let known = self.parts.status.borrow().clone();
        let state = leader.state();
        self.parts.inbox.set_applied(state.applied());
        if known.is_elected != leader.is_elected()
            || known.is_leader != leader.scheduler().is_some()
            || known.next_member != state.next_member()
            || known.members != *state.members()
            || known.nodes != leader.nodes()
            || known.revocations != state.access().revocations()
            // Entries are never removed, so comparing lengths is enough.
            || known.owners.len() != state.owners().members().len()
        {
            let status = Arc::new(NodeStatus::of(leader));
            self.parts.status.send_replace(status);
        }
        let now_ms = self.now().mono_ms;
        if now_ms >= self.next_health_ms {
            self.next_health_ms = now_ms + HEALTH_INTERVAL_MS;
            let health = PeerHealth {
                build: build_id(),
                version: state.reads(),
                kinds: known_kinds().into_iter().collect(),
                process: std::process::id(),
                applied: state.applied(),
                log_bytes: self.parts.metrics.log_size(),
                free_bytes: self.parts.metrics.free_bytes(),
                read_only_reason: leader.read_only().map(str::to_owned),
            };
            self.parts.raft.send(Input::Health(health.clone()));
            let id = leader.id();
            // Record this coordinator's own health the same way as that of its peers.
            self.feed(vec![Event::Health { id, health }])?;
        }
        Ok(())
    }

    /// Passes events to the coordinator's state machine and executes the resulting actions.
    fn feed(&mut self, events: Vec<Event>) -> anyhow::Result<()> {
        let mut ended = Vec::new();
        let mut committed = Vec::new();
        for event in &events {
            match event {
                Event::Disconnected { connection, .. } => ended.push(*connection),
                Event::Committed(entries) => {
                    committed.extend(entries.iter().filter_map(|entry| entry.proposal));
                }
                _ => {}
            }
        }
        let now = self.now();
        for action in self.parts.leader.handle_all(events, now)? {
            self.act(action);
        }
        for token in committed {
            self.parts.metrics.committed(token);
        }
        for connection in ended {
            self.links.remove(&connection);
        }
        Ok(())
    }

    fn act(&mut self, action: Action) {
        match action {
            Action::Propose { token, data } => {
                self.parts.metrics.proposed(token);
                self.send_to_raft(consensus::Event::Propose { token, data });
            }
            Action::Applied(index) => self.send_to_raft(consensus::Event::Applied { index }),
            Action::Snapshot { index, data } => {
                self.send_to_raft(consensus::Event::Snapshot { index, data });
            }
            Action::Read { token } => self.send_to_raft(consensus::Event::Read { token }),
            Action::TransferLeader { to } => {
                tracing::warn!(
                    to,
                    "transferring leadership to a member with free disk space"
                );
                self.send_to_raft(consensus::Event::TransferLeaderTo { id: to });
            }
            Action::Members(members) => self.parts.raft.send(Input::Members(members)),
            Action::QueryResponse { ticket, answer } => {
                if let Some(reply) = self.queries.remove(&ticket) {
                    // The client may have disconnected.
                    let _ = reply.send(answer);
                }
            }
            Action::Send {
                connection,
                command,
            } => self.send(connection, command),
            Action::Close { connection, reason } => self.close(connection, reason),
            Action::Reply { ticket, outcome } => {
                if let Some(reply) = self.tickets.remove(&ticket) {
                    // The client may have disconnected.
                    let _ = reply.send(outcome);
                }
            }
            Action::Event { index, kind } => {
                if self.parts.events.append(index, kind.clone()) {
                    if let Some((job, line)) = line_of(&kind) {
                        spans::log_job_line(job, &line);
                        self.parts.logs.append(job, None, vec![line]);
                    }
                    self.parts.metrics.event(&kind);
                }
            }
            Action::Log { job, worker, lines } => {
                if self.parts.leader.state().jobs().contains_key(&job) {
                    if worker.is_none() {
                        lines.iter().for_each(|line| spans::log_job_line(job, line));
                    }
                    self.parts.logs.append(job, worker, lines);
                }
            }
            Action::StoreBlob { digest, bytes } => {
                let (blobs, inbox) = (self.parts.blobs.clone(), self.parts.inbox.clone());
                self.parts.runtime.spawn(async move {
                    if blobs.put_until_stored(digest, bytes).await {
                        inbox.send(Message::Event(Event::BlobStored(digest))).await;
                    }
                });
            }
        }
    }

    fn send_to_raft(&self, event: consensus::Event) {
        self.parts.raft.send(Input::Core(event));
    }

    fn send(&mut self, connection: ConnectionId, command: WorkerCommand) {
        let Some(link) = self.links.get(&connection) else {
            return;
        };
        if link.commands.try_send(command).is_err() {
            self.close(
                connection,
                "the agent is not reading its commands; reconnect".to_owned(),
            );
        }
    }

    fn close(&mut self, connection: ConnectionId, reason: String) {
        if let Some(link) = self.links.remove(&connection) {
            // The connection may already be closed.
            let _ = link.close.send(reason);
        }
    }
}

fn millis(duration: Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)
}

#[cfg(test)]
mod tests;
