//! A simulated coordinator process: the production cores, wired together like the threads of the
//! real shell. Disk writes take simulated time and do not block other work.

use super::counters::Sometimes;
use super::invariants::{CheckResult, InvariantChecker, Violation};
use evoring_coordinator::consensus::{self, Consensus, DesiredMember, NodeConfig, StopReason};
use evoring_coordinator::leader::{
    self, CoordinatorCore, Denial, GroupReport, LeaderConfig, QueryResult, SecretGenerator, Ticket,
};
use evoring_coordinator::scheduler::{ConnectionId, Now};
use evoring_coordinator::state::{Member, Outcome, State};
use evoring_coordinator::storage::{LogStore, LogWrite, SnapshotRecord, StorageError, WriteQueue};
use evoring_jobs::kinds::known_kinds;
use evoring_protocol::Digest;
use evoring_protocol::event::EventKind;
use evoring_protocol::peer::PeerHealth;
use evoring_protocol::version::build_id;
use evoring_protocol::worker::WorkerCommand;
use raft::eraftpb::{Message, MessageType};
use std::collections::{BTreeMap, BTreeSet, VecDeque};

/// Write latency above which a leadership transfer is attributed to a slow disk.
const SLOW_WRITE_MS: u64 = 1_000;
/// Time after a transfer request during which a leadership transfer is attributed to that request.
const ASKED_MS: u64 = 3_000;

/// An input event for the consensus core or the leader core.
#[derive(Debug)]
pub(super) enum Input {
    Raft(consensus::Event),
    Lead(leader::Event),
}

/// A coordinator thread. Each runs one core.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Thread {
    Consensus,
    Leader,
}

impl Thread {
    pub(super) const ALL: [Self; 2] = [Self::Consensus, Self::Leader];
}

/// An effect that a process asks the simulator to perform.
#[derive(Debug)]
pub(super) enum Output {
    Send(Box<Message>),
    SendSnapshot(Box<Message>),
    Command(ConnectionId, WorkerCommand),
    Close(ConnectionId),
    Reply(Ticket, Result<Outcome, Denial>),
    Answer(Ticket, Result<QueryResult, Denial>),
    StoreBlob(Digest),
    Stop(StopReason),
}

/// Startup configuration of a process.
#[derive(Debug, Clone)]
pub(super) struct ProcessConfig {
    pub host: usize,
    pub id: u64,
    pub boot: u64,
    pub seed: u64,
    pub name: String,
    pub address: String,
    /// Highest records version that the build supports.
    pub records_version: u16,
    /// Number of log entries between snapshots, and of entries retained before a snapshot.
    pub snapshot_entries: u64,
    /// Whether threads run after a delay, so that events are handled in batches.
    pub is_slow: bool,
}

/// Reason why a store is not writable.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum StoreFailure {
    /// The disk is full; the write can be retried.
    Full,
    /// The store has failed for the lifetime of the process.
    Permanent,
    /// The store is corrupt.
    Corrupt,
}

/// A running coordinator process.
pub(super) struct Process {
    pub config: ProcessConfig,
    pub consensus: Consensus,
    pub leader: CoordinatorCore,
    pub broken: Option<StoreFailure>,
    store: Box<dyn LogStore>,
    /// In-flight disk write and its token.
    writing: Option<(u64, LogWrite)>,
    waiting: WriteQueue,
    snapshot: Option<SnapshotRecord>,
    /// Pending events of the consensus thread. The next field holds those of the leader thread.
    for_consensus: VecDeque<consensus::Event>,
    for_leader: VecDeque<leader::Event>,
    /// Whether a turn is scheduled, per thread.
    pub turn_planned: [bool; 2],
    /// Open agent connections.
    pub links: BTreeSet<ConnectionId>,
    /// Client index and attempt number of each pending request.
    pub tickets: BTreeMap<Ticket, (usize, u64)>,
    pub last_ticket: u64,
    pub started_us: u64,
    /// Monotonic time of the next scheduled leader tick.
    pub tick_at_ms: u64,
    /// Token and submission time (monotonic milliseconds) of each write that is not yet durable.
    unsynced_writes: VecDeque<(u64, u64)>,
    /// Time of the last leadership transfer request.
    asked_ms: Option<u64>,
}

impl Process {
    /// Starts a process by recovering its state from the store, as the production shell does.
    pub(super) fn start(
        birth: ProcessConfig,
        store: Box<dyn LogStore>,
        now_us: u64,
        watch: &mut InvariantChecker,
    ) -> Result<Self, Violation> {
        let fails = |what: String| Violation::new("start", what);
        let stored = store.load().map_err(|error| match error {
            StorageError::Corrupt { .. } => Violation::new("corrupt", error.to_string()),
            _ => fails(error.to_string()),
        })?;
        let snapshot = stored.snapshot.clone();
        let mut state = match &snapshot {
            None => State::default(),
            Some(snapshot) => {
                let state = State::decode(&snapshot.data);
                let mut state = state.map_err(|error| fails(error.to_string()))?;
                state.begin_after(snapshot.index);
                state
            }
        };
        state.read_up_to(birth.records_version);
        watch.started(&birth, &stored, &state)?;
        let config = NodeConfig {
            id: birth.id,
            boot: birth.boot,
            seed: birth.seed,
        };
        let consensus = Consensus::new(config, stored).map_err(|error| fails(error.to_string()))?;
        let has_members = snapshot.is_some();
        let mut leader = CoordinatorCore::new(leader_config(&birth), state, secrets(&birth));
        leader.snapshot_every(birth.snapshot_entries);
        let mut process = Self {
            config: birth,
            consensus,
            leader,
            broken: None,
            store,
            writing: None,
            waiting: WriteQueue::default(),
            snapshot,
            for_consensus: VecDeque::new(),
            for_leader: VecDeque::new(),
            turn_planned: [false; 2],
            links: BTreeSet::new(),
            tickets: BTreeMap::new(),
            last_ticket: 0,
            started_us: now_us,
            tick_at_ms: 0,
            unsynced_writes: VecDeque::new(),
            asked_ms: None,
        };
        process
            .consensus
            .set_retained_entries(process.config.snapshot_entries);
        if has_members {
            let goals = goals(process.leader.state().members());
            process
                .for_consensus
                .push_back(consensus::Event::Members(goals));
        }
        Ok(process)
    }

    /// Queues an event and, unless threads are delayed, runs both threads until they are idle.
    pub(super) fn feed(
        &mut self,
        input: Input,
        now: Now,
        watch: &mut InvariantChecker,
        out: &mut Vec<Output>,
    ) -> CheckResult {
        if matches!(input, Input::Raft(consensus::Event::TransferLeader)) {
            self.asked_ms = Some(now.mono_ms);
        }
        match input {
            Input::Raft(event) => self.for_consensus.push_back(event),
            Input::Lead(event) => self.for_leader.push_back(event),
        }
        if self.config.is_slow {
            return Ok(());
        }
        while !self.for_consensus.is_empty() || !self.for_leader.is_empty() {
            self.turn(Thread::Consensus, now, watch, out)?;
            self.turn(Thread::Leader, now, watch, out)?;
        }
        Ok(())
    }

    /// Returns whether a thread has pending events.
    pub(super) fn has_work(&self, thread: Thread) -> bool {
        match thread {
            Thread::Consensus => !self.for_consensus.is_empty(),
            Thread::Leader => !self.for_leader.is_empty(),
        }
    }

    /// Handles all pending events of a thread in one batch, as the production shell does.
    pub(super) fn turn(
        &mut self,
        thread: Thread,
        now: Now,
        watch: &mut InvariantChecker,
        out: &mut Vec<Output>,
    ) -> CheckResult {
        match thread {
            Thread::Consensus => {
                let events = std::mem::take(&mut self.for_consensus);
                if events.len() > 1 {
                    watch.counters.hit(Sometimes::EventsBatched);
                }
                for action in self.consensus.handle_all(events) {
                    self.execute_consensus_action(action, now, watch, out)?;
                }
                watch.after_consensus(&self.config, &self.consensus)
            }
            Thread::Leader => {
                let events = std::mem::take(&mut self.for_leader);
                let mut applies = false;
                for event in &events {
                    applies |= watch.before_leader(&self.config, self.consensus.term(), event)?;
                }
                let actions = self.leader.handle_all(events, now);
                let actions =
                    actions.map_err(|error| Violation::new("apply", error.to_string()))?;
                super::invariants::trust::check_actions(&actions, self.leader.state())?;
                if applies {
                    watch.after_apply(&self.config, self.leader.state())?;
                }
                for action in actions {
                    self.execute_leader_action(action, watch, out)?;
                }
                Ok(())
            }
        }
    }

    fn execute_consensus_action(
        &mut self,
        action: consensus::Action,
        now: Now,
        watch: &mut InvariantChecker,
        out: &mut Vec<Output>,
    ) -> CheckResult {
        use consensus::Action;
        let event = match action {
            Action::Persist { token, write } => {
                self.unsynced_writes.push_back((token, now.mono_ms));
                self.waiting.push(token, write);
                return Ok(());
            }
            Action::Send(message) => {
                watch.sends(&self.config, &message)?;
                if message.msg_type() == MessageType::MsgTimeoutNow
                    && self.is_slow_disk_transfer(now)
                {
                    watch.counters.hit(Sometimes::SlowDiskLeaderTransfer);
                }
                out.push(Output::Send(message));
                return Ok(());
            }
            Action::SendSnapshot(message) => {
                out.push(Output::SendSnapshot(message));
                return Ok(());
            }
            Action::Rejected(rejection) => return watch.rejected(&self.config, &rejection),
            Action::Stop(reason) => {
                out.push(Output::Stop(reason));
                return Ok(());
            }
            Action::Membership(membership) => {
                return watch.membership(&self.config, &self.consensus, &membership);
            }
            Action::Apply(entries) => leader::Event::Committed(entries),
            Action::Install { index, term, data } => leader::Event::Installed { index, term, data },
            Action::RequestSnapshot { index } => {
                watch.counters.hit(Sometimes::SnapshotOnDemand);
                leader::Event::SnapshotRequested { index }
            }
            Action::ReadReady { token, index } => leader::Event::ReadReady { token, index },
            Action::ReadFailed { token } => leader::Event::ReadFailed { token },
            Action::Leader(id) => leader::Event::Leader(id),
            Action::Elected { term } => {
                watch.elected(&self.config, &self.consensus)?;
                leader::Event::Elected { term }
            }
            Action::SteppedDown => leader::Event::SteppedDown,
            Action::Refused { token, reason } => leader::Event::Refused { token, reason },
        };
        self.for_leader.push_back(event);
        Ok(())
    }

    fn execute_leader_action(
        &mut self,
        action: leader::Action,
        watch: &mut InvariantChecker,
        out: &mut Vec<Output>,
    ) -> CheckResult {
        use leader::Action;
        let event = match action {
            Action::Propose { token, data } => consensus::Event::Propose { token, data },
            Action::Applied(index) => consensus::Event::Applied { index },
            Action::Snapshot { index, data } => {
                watch.snapshot(&self.config, index, &data)?;
                consensus::Event::Snapshot { index, data }
            }
            Action::Read { token } => consensus::Event::Read { token },
            Action::Members(members) => consensus::Event::Members(goals(&members)),
            Action::TransferLeader { to } => {
                watch.counters.hit(Sometimes::FullDiskLeaderTransfer);
                consensus::Event::TransferLeaderTo { id: to }
            }
            Action::Send {
                connection,
                command,
            } => {
                watch.commands(&self.config, &command, self.leader.state())?;
                out.push(Output::Command(connection, command));
                return Ok(());
            }
            Action::Close { connection, .. } => {
                out.push(Output::Close(connection));
                return Ok(());
            }
            Action::Reply { ticket, outcome } => {
                out.push(Output::Reply(ticket, outcome));
                return Ok(());
            }
            Action::QueryResponse { ticket, answer } => {
                out.push(Output::Answer(ticket, answer));
                return Ok(());
            }
            Action::StoreBlob { digest, .. } => {
                out.push(Output::StoreBlob(digest));
                return Ok(());
            }
            Action::Event { kind, .. } => {
                if matches!(
                    kind,
                    EventKind::LeaseGranted {
                        is_speculative: true,
                        ..
                    }
                ) {
                    watch.counters.hit(Sometimes::SpeculativeLeaseGranted);
                }
                return Ok(());
            }
            Action::Log { .. } => return Ok(()),
        };
        self.for_consensus.push_back(event);
        Ok(())
    }

    /// Returns whether a leadership transfer is due to a slow disk: none was requested and a write
    /// is overdue.
    fn is_slow_disk_transfer(&self, now: Now) -> bool {
        let since = |ms: u64| now.mono_ms.saturating_sub(ms);
        let was_asked = self.asked_ms.is_some_and(|ms| since(ms) < ASKED_MS);
        let oldest = self.unsynced_writes.front();
        !was_asked
            && self.broken.is_none()
            && oldest.is_some_and(|(_, ms)| since(*ms) > SLOW_WRITE_MS)
    }

    /// Starts the next pending write if the disk is idle. Returns whether a write was started.
    pub(super) fn begin_write(&mut self) -> bool {
        if self.writing.is_some() || self.broken.is_some() {
            return false;
        }
        self.waiting.merge_front();
        self.writing = self.waiting.pop();
        self.writing.is_some()
    }

    /// Completes the in-flight write and returns the resulting input for the cores.
    pub(super) fn end_write(
        &mut self,
        watch: &mut InvariantChecker,
    ) -> Result<Option<Input>, Violation> {
        let Some((token, write)) = self.writing.take() else {
            return Ok(None);
        };
        match self.store.write(&write) {
            Ok(()) => {
                watch.durable(&self.config, &write)?;
                while self
                    .unsynced_writes
                    .front()
                    .is_some_and(|(first, _)| *first <= token)
                {
                    self.unsynced_writes.pop_front();
                }
                if let Some(snapshot) = write.snapshot {
                    self.snapshot = Some(snapshot);
                }
                Ok(Some(Input::Raft(consensus::Event::Persisted { token })))
            }
            Err(error) => {
                self.writing = Some((token, write));
                self.fail(&error).map(Some)
            }
        }
    }

    fn fail(&mut self, error: &StorageError) -> Result<Input, Violation> {
        self.broken = Some(match error {
            StorageError::NotContiguous { .. } | StorageError::InvalidWrite(_) => {
                return Err(Violation::new("store", error.to_string()));
            }
            StorageError::Corrupt { .. } => StoreFailure::Corrupt,
            _ if error.can_retry() => StoreFailure::Full,
            _ => StoreFailure::Permanent,
        });
        let event = leader::Event::Store(Err(error.to_string()));
        Ok(Input::Lead(event))
    }

    /// Retries the write to a full disk and returns the resulting inputs for the cores, in order.
    pub(super) fn retry(&mut self, watch: &mut InvariantChecker) -> Result<Vec<Input>, Violation> {
        if self.broken != Some(StoreFailure::Full) {
            return Ok(Vec::new());
        }
        if let Err(error) = self.store.reopen() {
            return Ok(vec![self.fail(&error)?]);
        }
        self.broken = None;
        let mut inputs: Vec<Input> = self.end_write(watch)?.into_iter().collect();
        if self.broken.is_none() {
            inputs.push(Input::Lead(leader::Event::Store(Ok(()))));
        }
        Ok(inputs)
    }

    /// Terminates the process and returns its in-flight write and its store.
    pub(super) fn end(self) -> (Option<LogWrite>, Box<dyn LogStore>) {
        let is_under_way = self.broken.is_none();
        let writing = self.writing.filter(|_| is_under_way);
        (writing.map(|(_, write)| write), self.store)
    }

    /// Returns the latest stored snapshot.
    pub(super) fn snapshot(&self) -> Option<&SnapshotRecord> {
        self.snapshot.as_ref()
    }

    /// Returns whether a disk write is in flight.
    pub(super) fn is_writing(&self) -> bool {
        self.writing.is_some() && self.broken.is_none()
    }

    /// Returns the number of queued writes.
    pub(super) fn waiting_writes(&self) -> usize {
        self.waiting.len()
    }

    /// Builds the Raft status report for the leader core.
    pub(super) fn report(&self) -> leader::Event {
        leader::Event::Group(Box::new(GroupReport {
            term: self.consensus.term(),
            commit: self.consensus.committed(),
            last: self.consensus.last_index(),
            membership: self.consensus.membership().clone(),
            applied: self.consensus.applied_membership().clone(),
            progress: self.consensus.progress(),
        }))
    }

    pub(super) fn health(&self) -> PeerHealth {
        PeerHealth {
            build: build_id(),
            version: self.leader.state().reads(),
            kinds: known_kinds().into_iter().collect(),
            process: self.config.boot as u32,
            applied: self.leader.state().applied(),
            log_bytes: 0,
            free_bytes: None,
            read_only_reason: self.leader.read_only().map(str::to_owned),
        }
    }
}

fn goals(members: &BTreeMap<u64, Member>) -> BTreeMap<u64, DesiredMember> {
    let goal = |(&id, member): (&u64, &Member)| {
        let may_vote = member.has_joined;
        (id, DesiredMember { may_vote })
    };
    members.iter().map(goal).collect()
}

fn leader_config(birth: &ProcessConfig) -> LeaderConfig {
    LeaderConfig {
        process: birth.boot as u32,
        blobs: "file:///blobs".to_owned(),
        id: birth.id,
        name: birth.name.clone(),
        address: birth.address.clone(),
        is_advertised: true,
    }
}

fn secrets(birth: &ProcessConfig) -> SecretGenerator {
    let mut seed = [0; 32];
    seed[..8].copy_from_slice(&birth.boot.to_le_bytes());
    seed[8..16].copy_from_slice(&birth.seed.to_le_bytes());
    SecretGenerator::new(seed)
}
