//! The thread that owns consensus. It never blocks on the disk, the network or the leader thread,
//! because peers would take missed heartbeats for a failure.

use super::guarded;
use super::inbox::Inbox;
use super::log_writer::{LogRequest, LogWriter};
use super::metrics::Metrics;
use super::peers::{Links, Outgoing, WarningLimiter};
use super::raft_inbox::{Input, RaftSender, Waiting};
use crate::consensus::{Action, Consensus, DesiredMember, Event, Rejection, StopReason, TICK_MS};
use crate::leader::{self, GroupReport};
use crate::scheduler::{HEARTBEAT_MS, LOST_MS};
use crate::state::Member;
use crate::storage::SnapshotRecord;
use anyhow::Context as _;
use prost::Message as _;
use raft::eraftpb::{self, ConfState};
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::sync::mpsc::{Receiver, RecvTimeoutError};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};
use tokio::sync::mpsc;

/// Interval between Raft ticks.
const TICK: Duration = Duration::from_millis(TICK_MS);
/// Maximum missed Raft ticks replayed after a process stall; more would trigger an election.
const MAX_CATCH_UP_TICKS: u32 = 4;
/// Gap between event loop iterations that shows this process itself was suspended. That must not be
/// mistaken for silence of the workers, which send a heartbeat every [`HEARTBEAT_MS`] and are
/// declared lost after [`LOST_MS`].
const PAUSE_THRESHOLD: Duration = Duration::from_millis(LOST_MS - 2 * HEARTBEAT_MS);
/// Raft ticks between reports of the term, commit index and replication progress to the scheduler's
/// thread. A change of leader or membership is reported immediately.
const REPORT_TICKS: u64 = 10;
/// Maximum number of queued inputs that the Raft thread handles in one batch.
const MAX_BATCH_INPUTS: usize = 256;
/// Handle to the running Raft thread.
#[derive(Debug)]
pub(super) struct RaftThread {
    sender: RaftSender,
    thread: JoinHandle<()>,
}

impl RaftThread {
    /// Stops the Raft thread after its queued inputs and waits for it to exit.
    pub(super) fn join(self) {
        self.sender.send(Input::Stop);
        if self.thread.join().is_err() {
            tracing::error!("the raft thread panicked");
        }
    }
}

/// Resources that the Raft thread is started with.
pub(super) struct RaftParts {
    pub consensus: Consensus,
    pub log: LogWriter,
    pub links: Links,
    pub inbox: Inbox,
    pub metrics: Arc<Metrics>,
    pub members: BTreeMap<u64, Member>,
    /// Whether to start a Raft election at startup, as the only member of a group does.
    pub campaigns: bool,
}

impl RaftParts {
    /// Starts the thread that runs the Raft protocol.
    pub(super) fn start(
        self,
        sender: RaftSender,
        inputs: Receiver<Input>,
        failed: mpsc::Sender<anyhow::Error>,
    ) -> anyhow::Result<RaftThread> {
        let waiting = Arc::clone(&sender.waiting);
        let thread = std::thread::Builder::new()
            .name("evoring-raft".to_owned())
            .spawn(move || {
                // RAFT-4: a panic inside Raft ends the process.
                guarded("raft", &failed, || {
                    EventLoop::new(self, waiting).run(&inputs)
                });
            })
            .context("cannot start the raft thread")?;
        Ok(RaftThread { sender, thread })
    }
}

struct EventLoop {
    parts: RaftParts,
    waiting: Arc<Waiting>,
    /// Raft events buffered until the queue of the scheduler's thread has capacity.
    outbox: VecDeque<leader::Event>,
    /// Peers for which a message was dropped; they are reported as unreachable so that Raft probes
    /// them again.
    lost: BTreeSet<u64>,
    complaints: WarningLimiter,
    ticks: u64,
    /// Durable Raft configuration that was last reported to the leader thread.
    reported: ConfState,
}

impl EventLoop {
    fn new(parts: RaftParts, waiting: Arc<Waiting>) -> Self {
        Self {
            parts,
            waiting,
            outbox: VecDeque::new(),
            lost: BTreeSet::new(),
            complaints: WarningLimiter::default(),
            ticks: 0,
            reported: ConfState::default(),
        }
    }

    fn run(mut self, inputs: &Receiver<Input>) -> anyhow::Result<()> {
        let mut next_tick = Instant::now() + TICK;
        let mut last_seen = Instant::now();
        let members = self.parts.members.clone();
        self.handle_input(Input::Members(members))?;
        self.report();
        if self.parts.campaigns {
            self.feed(Event::Campaign)?;
        }
        loop {
            let timeout = next_tick.saturating_duration_since(Instant::now());
            let received = inputs.recv_timeout(timeout);
            // Detect a pause before handling input: the leader thread may already have proposed
            // dropping workers that only seem lost.
            let paused = std::mem::replace(&mut last_seen, Instant::now()).elapsed();
            if paused > PAUSE_THRESHOLD {
                tracing::warn!(?paused, "process was paused");
                self.feed(Event::Paused)?;
            }
            match received {
                Ok(Input::Stop) => break,
                Ok(input) => {
                    if !self.handle_batch(input, inputs)? {
                        break;
                    }
                }
                Err(RecvTimeoutError::Timeout) => {}
                Err(RecvTimeoutError::Disconnected) => break,
            }
            let now = Instant::now();
            if now >= next_tick {
                self.tick()?;
                // Limit the ticks replayed after a pause.
                next_tick = (next_tick + TICK)
                    .max(now.checked_sub(TICK * MAX_CATCH_UP_TICKS).unwrap_or(now));
            }
            self.flush_outbox()?;
        }
        self.parts.log.join();
        Ok(())
    }

    fn tick(&mut self) -> anyhow::Result<()> {
        self.ticks += 1;
        self.feed(Event::Tick)?;
        if self.ticks.is_multiple_of(REPORT_TICKS) {
            self.report();
        }
        Ok(())
    }

    /// Reports the group's Raft status to the leader thread.
    fn report(&mut self) {
        let consensus = &self.parts.consensus;
        self.parts.metrics.term(consensus.term());
        let report = GroupReport {
            term: consensus.term(),
            commit: consensus.committed(),
            last: consensus.last_index(),
            membership: consensus.membership().clone(),
            applied: consensus.applied_membership().clone(),
            progress: consensus.progress(),
        };
        self.reported = report.membership.clone();
        self.notify_leader(leader::Event::Group(Box::new(report)));
    }

    /// Passes the input `first` and those queued behind it to Raft. Returns `false` on shutdown.
    fn handle_batch(&mut self, first: Input, inputs: &Receiver<Input>) -> anyhow::Result<bool> {
        let mut events = Vec::new();
        let mut next = Some(first);
        let mut taken = 0;
        while let Some(input) = next {
            taken += 1;
            match input {
                Input::Stop => return Ok(false),
                Input::Core(event) => events.push(event),
                Input::Peer {
                    from,
                    message,
                    bytes,
                } => {
                    self.waiting.messages.fetch_sub(1, Ordering::Relaxed);
                    self.waiting.bytes.fetch_sub(bytes, Ordering::Relaxed);
                    events.push(Event::Receive { from, message });
                }
                other => {
                    self.feed_all(std::mem::take(&mut events))?;
                    self.handle_input(other)?;
                }
            }
            next = (taken < MAX_BATCH_INPUTS)
                .then(|| inputs.try_recv().ok())
                .flatten();
        }
        self.feed_all(events)?;
        Ok(true)
    }

    fn handle_input(&mut self, input: Input) -> anyhow::Result<()> {
        match input {
            Input::Core(_) | Input::Peer { .. } | Input::Stop => Ok(()),
            Input::Address { id, name, address } => {
                self.waiting.messages.fetch_sub(1, Ordering::Relaxed);
                self.parts.links.hint(id, name, address);
                Ok(())
            }
            Input::Members(members) => {
                let goals = members.iter().map(|(&id, member)| {
                    let may_vote = member.has_joined;
                    (id, DesiredMember { may_vote })
                });
                let goals = goals.collect();
                self.parts.links.set_members(&members);
                self.parts.members = members;
                self.feed(Event::Members(goals))
            }
            Input::Health(health) => {
                self.parts.links.set_health(&health);
                Ok(())
            }
            Input::Snapshot { message, record } => self.send_snapshot(*message, record),
            Input::Removed => Err(StopReason::Removed.into()),
        }
    }

    fn feed(&mut self, event: Event) -> anyhow::Result<()> {
        self.feed_all(vec![event])
    }

    /// Passes events to consensus and executes the resulting actions.
    fn feed_all(&mut self, events: Vec<Event>) -> anyhow::Result<()> {
        let actions = self.parts.consensus.handle_all(events);
        self.act(actions)?;
        if self.reported != *self.parts.consensus.membership() {
            self.report();
        }
        let lost = std::mem::take(&mut self.lost);
        if lost.is_empty() {
            return Ok(());
        }
        let unreachable = lost.into_iter().map(|id| Event::Unreachable { id });
        let actions = self.parts.consensus.handle_all(unreachable);
        self.act(actions)?;
        // Do not report the same peers as unreachable again.
        self.lost.clear();
        Ok(())
    }

    fn act(&mut self, actions: Vec<Action>) -> anyhow::Result<()> {
        for action in actions {
            match action {
                Action::Persist { token, write } => {
                    self.parts
                        .log
                        .send(LogRequest::Write(token, Box::new(write)));
                }
                Action::Send(message) => self.send(&message),
                Action::SendSnapshot(message) => {
                    self.parts.log.send(LogRequest::ReadSnapshot(message));
                }
                Action::RequestSnapshot { index } => {
                    self.notify_leader(leader::Event::SnapshotRequested { index });
                }
                Action::Apply(entries) => self.notify_leader(leader::Event::Committed(entries)),
                Action::Install { index, term, data } => {
                    tracing::info!(
                        index,
                        term,
                        bytes = data.len(),
                        "installing snapshot from the leader"
                    );
                    self.notify_leader(leader::Event::Installed { index, term, data });
                }
                Action::ReadReady { token, index } => {
                    self.notify_leader(leader::Event::ReadReady { token, index });
                }
                Action::ReadFailed { token } => {
                    self.notify_leader(leader::Event::ReadFailed { token })
                }
                Action::Membership(membership) => {
                    tracing::info!(?membership, "membership changed");
                    let members = &self.parts.members;
                    let nodes = GroupReport::nodes_of(&membership);
                    self.parts
                        .links
                        .retain(|id| members.contains_key(&id) || nodes.contains(&id));
                    // Report immediately: removal notices and pending client requests must not be
                    // decided from a configuration that predates the member in question.
                    self.report();
                }
                Action::Leader(leader) => {
                    let term = self.parts.consensus.term();
                    tracing::info!(?leader, term, "leader");
                    if leader.is_some() {
                        self.parts.metrics.leader_changed();
                    }
                    self.notify_leader(leader::Event::Leader(leader));
                    self.report();
                }
                Action::Rejected(rejection) => self.rejected(&rejection),
                Action::Stop(reason) => return Err(reason.into()),
                Action::Elected { term } => self.notify_leader(leader::Event::Elected { term }),
                Action::SteppedDown => self.notify_leader(leader::Event::SteppedDown),
                Action::Refused { token, reason } => {
                    self.notify_leader(leader::Event::Refused { token, reason });
                }
            }
        }
        Ok(())
    }

    fn rejected(&mut self, rejection: &Rejection) {
        self.parts.metrics.rejected();
        let from = rejection.sender().unwrap_or(0);
        let Some(suppressed) = self.complaints.try_warn(from, Instant::now()) else {
            return;
        };
        let member = self.parts.members.get(&from);
        let name = member.map_or("unknown member", |member| &member.name);
        tracing::warn!(
            from,
            name,
            %rejection,
            suppressed,
            "peer message rejected; check that both coordinators run the same build"
        );
    }

    fn send(&mut self, message: &eraftpb::Message) {
        let to = message.to;
        let is_sent = self
            .parts
            .links
            .send(to, Outgoing::Raft(message.encode_to_vec()));
        if !is_sent {
            tracing::debug!(to, "outbound peer message dropped");
            self.lost.insert(to);
        }
    }

    fn send_snapshot(
        &mut self,
        mut message: eraftpb::Message,
        record: Option<SnapshotRecord>,
    ) -> anyhow::Result<()> {
        let to = message.to;
        let is_sent = record.is_some_and(|record| {
            message.snapshot = Some(eraftpb::Snapshot {
                data: Vec::new(),
                metadata: Some(eraftpb::SnapshotMetadata {
                    conf_state: Some(record.membership),
                    index: record.index,
                    term: record.term,
                }),
            });
            let message = message.encode_to_vec();
            let state = record.data;
            self.parts
                .links
                .send(to, Outgoing::Snapshot { message, state })
        });
        match is_sent {
            true => Ok(()),
            false => self.feed(Event::SnapshotSent { to, arrived: false }),
        }
    }

    fn notify_leader(&mut self, event: leader::Event) {
        self.outbox.push_back(event);
    }

    /// Sends buffered Raft events to the scheduler's thread until its queue is full.
    fn flush_outbox(&mut self) -> anyhow::Result<()> {
        while let Some(event) = self.outbox.pop_front() {
            match self.parts.inbox.try_send_priority(event)? {
                None => {}
                Some(event) => {
                    self.outbox.push_front(*event);
                    return Ok(());
                }
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests;
