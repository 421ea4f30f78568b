//! Single-threaded cluster simulation with a simulated clock: the real coordinator core, an
//! in-memory log, and fake workers.

mod workers;

pub(crate) use workers::{Spec, exited};

use super::{Action, CoordinatorCore, Denial, Event, LeaderConfig, Query, SecretGenerator, Ticket};
use crate::consensus::CommittedEntry;
use crate::leader::QueryResult;
use crate::scheduler::{ConnectionId, Now, Reason};
use crate::state::{Command, Outcome, State, Submission};
use evoring_protocol::client::JobView;
use evoring_protocol::event::EventKind;
use evoring_protocol::work::{Checkpoint, FailureCause, ItemOutcome, Progress, WorkError};
use evoring_protocol::worker::{RankEvent, RunningWork, WorkerCommand, WorkerReport};
use evoring_protocol::{
    Digest, ItemIndex, JobId, Rank, RemoteError, Step, SubmissionKey, WorkerId,
};
use std::collections::{BTreeMap, VecDeque};
use workers::{Done, STEPS, SimSlot, SimWorker, Task};

/// A simulated cluster with one coordinator.
pub(crate) struct Sim {
    pub leader: CoordinatorCore,
    pub now: Now,
    /// Simulated milliseconds from proposing a Raft log entry to its commit.
    pub commit_ms: u64,
    pub log: Vec<(u64, Vec<u8>)>,
    commits: VecDeque<(u64, CommittedEntry)>,
    /// Whether the simulated coordinator's disk is full, which holds back log commits.
    pub is_full: bool,
    term: u64,
    next_index: u64,
    pub workers: BTreeMap<WorkerId, SimWorker>,
    next_connection: u64,
    pub events: Vec<(u64, EventKind)>,
    /// Lines of all jobs' logs.
    pub job_log: Vec<String>,
    pub replies: BTreeMap<Ticket, Result<Outcome, RemoteError>>,
    next_ticket: u64,
    pub blobs: BTreeMap<Digest, Vec<u8>>,
    /// Number of items that workers have computed.
    pub computed: u64,
    pub commands: Vec<(WorkerId, WorkerCommand)>,
    pub snapshots: Vec<(u64, Vec<u8>)>,
}

pub(crate) fn name(text: &str) -> WorkerId {
    WorkerId::new(text).unwrap()
}

impl Sim {
    pub fn new() -> Self {
        Self::with_state(State::default())
    }

    pub fn with_state(state: State) -> Self {
        let mut sim = Self {
            leader: leader(state, 1),
            now: Now {
                mono_ms: 0,
                wall_ms: 1_000_000,
            },
            commit_ms: 3,
            log: Vec::new(),
            commits: VecDeque::new(),
            is_full: false,
            term: 0,
            next_index: 1,
            workers: BTreeMap::new(),
            next_connection: 1,
            events: Vec::new(),
            job_log: Vec::new(),
            replies: BTreeMap::new(),
            next_ticket: 1,
            blobs: BTreeMap::new(),
            computed: 0,
            commands: Vec::new(),
            snapshots: Vec::new(),
        };
        sim.elect();
        sim
    }

    fn elect(&mut self) {
        self.term += 1;
        self.feed(Event::Elected { term: self.term });
        self.append(None, Vec::new());
        self.advance(10);
    }

    fn append(&mut self, proposal: Option<u64>, data: Vec<u8>) {
        let (index, term) = (self.next_index, self.term);
        self.next_index += 1;
        self.log.push((index, data.clone()));
        self.commits.push_back((
            self.now.mono_ms + self.commit_ms,
            CommittedEntry {
                index,
                term,
                proposal,
                data,
            },
        ));
    }

    /// Simulates a coordinator crash and restart: the log is replayed and workers reconnect without
    /// interrupting their work.
    pub fn restart(&mut self) {
        self.leader = leader(State::default(), self.term + 1);
        let entries = self
            .log
            .iter()
            .map(|(index, data)| CommittedEntry {
                index: *index,
                term: 1,
                proposal: None,
                data: data.clone(),
            })
            .collect();
        self.commits.clear();
        // Events of replayed entries are already in the event log.
        let known = std::mem::take(&mut self.events);
        self.feed(Event::Committed(entries));
        self.events = known;
        for worker in self.workers.values_mut() {
            worker.connection = None;
        }
        self.elect();
    }

    pub fn feed(&mut self, event: Event) {
        for action in self.leader.handle(event, self.now).unwrap() {
            self.act(action);
        }
    }

    fn act(&mut self, action: Action) {
        match action {
            Action::Propose { token, data } => self.append(Some(token), data),
            Action::Applied(_) => {}
            Action::Snapshot { index, data } => self.snapshots.push((index, data)),
            Action::Send {
                connection,
                command,
            } => {
                let receiver = self
                    .workers
                    .iter()
                    .find(|(_, worker)| worker.connection == Some(connection));
                if let Some(receiver) = receiver.map(|(name, _)| name.clone()) {
                    self.commands.push((receiver.clone(), command.clone()));
                    self.command(&receiver, command);
                }
            }
            Action::Close { connection, .. } => {
                for worker in self
                    .workers
                    .values_mut()
                    .filter(|worker| worker.connection == Some(connection))
                {
                    worker.connection = None;
                }
            }
            Action::Reply { ticket, outcome } => {
                let outcome = outcome.map_err(|denial| match denial {
                    Denial::Error(error) => error,
                    Denial::NotLeader(_) => {
                        panic!("unexpected NotLeader with a single coordinator")
                    }
                });
                assert!(
                    self.replies.insert(ticket, outcome).is_none(),
                    "duplicate reply"
                );
            }
            Action::Event { kind, .. } => self.events.push((self.now.mono_ms, kind)),
            Action::Log { lines, .. } => self.job_log.extend(lines),
            Action::Members(_) | Action::QueryResponse { .. } | Action::TransferLeader { .. } => {}
            Action::Read { .. } => panic!("unexpected linearizable read"),
            Action::StoreBlob { digest, bytes } => {
                self.blobs.insert(digest, bytes);
                self.feed(Event::BlobStored(digest));
            }
        }
    }

    /// Starts a simulated worker, or restarts it as a new process.
    pub fn worker(&mut self, text: &str, spec: Spec) {
        let incarnation = self
            .workers
            .get(&name(text))
            .map_or(1, |worker| worker.incarnation + 1);
        let slots = (0..spec.slots).map(|_| SimSlot::default()).collect();
        let worker = SimWorker {
            spec,
            incarnation,
            connection: None,
            slots,
            outbox: BTreeMap::new(),
            next_sequence: 1,
            next_beat_ms: 0,
            is_mute: false,
            held_back: Vec::new(),
        };
        self.workers.insert(name(text), worker);
        self.connect(&name(text));
    }

    fn connect(&mut self, worker: &WorkerId) {
        let connection = ConnectionId(self.next_connection);
        self.next_connection += 1;
        let sim = self.workers.get_mut(worker).unwrap();
        sim.connection = Some(connection);
        sim.held_back.clear();
        let (hello, port) = (sim.hello(worker), sim.spec.port);
        self.feed(Event::Hello { connection, hello });
        if port > 0 {
            let address = ([10, 0, 0, 1], port).into();
            let report = WorkerReport::LinkAddress { address };
            self.feed(Event::Report { connection, report });
        }
    }

    /// Kills a worker as if by SIGKILL. The coordinator sees the disconnect immediately only if
    /// `is_noticed`.
    pub fn kill(&mut self, text: &str, is_noticed: bool) {
        let worker = self.workers.remove(&name(text)).unwrap();
        if let Some(connection) = worker.connection.filter(|_| is_noticed) {
            self.feed(Event::Disconnected {
                connection,
                reason: "killed".to_owned(),
            });
        }
    }

    /// Kills a simulated executor and its running task; queued tasks pass to its replacement.
    pub fn executor_dies(&mut self, text: &str, slot: u32) {
        let worker = self.workers.get_mut(&name(text)).unwrap();
        let dying = &mut worker.slots[slot as usize];
        let dead = dying.queue.pop_front();
        dying.is_running = false;
        let incarnation = worker.incarnation;
        self.send_report(text, exited(slot, dead.as_ref().map(Task::ran)));
        let error = |cause| WorkError {
            message: "executor ended".to_owned(),
            cause,
        };
        match dead {
            Some(Task::Items { lease, left, .. }) => {
                let causes = std::iter::once(FailureCause::Failed)
                    .chain(std::iter::repeat(FailureCause::Lost));
                let outcome = |((index, _), cause)| ItemOutcome {
                    index,
                    result: Err(error(cause)),
                };
                let outcomes = left.into_iter().zip(causes).map(outcome).collect();
                self.deliver(&name(text), |sequence| WorkerReport::Results {
                    sequence,
                    lease,
                    outcomes,
                });
            }
            Some(Task::Rank { held, .. }) => {
                let event = RankEvent::Failed(error(FailureCause::Failed));
                self.deliver(&name(text), |sequence| WorkerReport::Rank {
                    sequence,
                    held,
                    event,
                });
            }
            None => {}
        }
        let now_ms = self.now.mono_ms;
        let executors = vec![1_000 + incarnation as u32 + now_ms as u32; 1];
        self.send_report(text, WorkerReport::Heartbeat { executors });
        let worker = self.workers.get_mut(&name(text)).unwrap();
        worker.slots[slot as usize].start(now_ms, &worker.spec);
    }

    /// Sends a simulated worker's report to the coordinator, or drops it if disconnected.
    pub fn send_report(&mut self, text: &str, report: WorkerReport) {
        let worker = self.workers.get_mut(&name(text)).unwrap();
        match worker.connection {
            Some(_) if worker.is_mute => worker.held_back.push(report),
            Some(connection) => self.feed(Event::Report { connection, report }),
            None => {}
        }
    }

    /// Breaks a worker's connection and reconnects it immediately.
    pub fn reconnect(&mut self, text: &str) {
        let worker = self.workers.get_mut(&name(text)).unwrap();
        let connection = worker.connection.take().unwrap();
        let reason = "made up".to_owned();
        self.feed(Event::Disconnected { connection, reason });
        self.connect(&name(text));
    }

    /// Returns the item that a worker's slot is running.
    pub fn item(&self, text: &str, slot: u32) -> Option<ItemIndex> {
        match self.workers[&name(text)].slots[slot as usize].queue.front() {
            Some(Task::Items { left, .. }) => left.front().map(|(index, _)| *index),
            _ => None,
        }
    }

    /// Returns the lease or rank that a worker's slot is running.
    pub fn running(&self, text: &str, slot: u32) -> Option<RunningWork> {
        let slot = &self.workers[&name(text)].slots[slot as usize];
        slot.queue.front().map(Task::ran)
    }

    /// Makes the gang rank in a simulated worker's first slot fail with `error`.
    pub fn rank_fails(&mut self, text: &str, error: WorkError) {
        let slot = &mut self.workers.get_mut(&name(text)).unwrap().slots[0];
        let Some(Task::Rank { held, .. }) = slot.queue.pop_front() else {
            panic!("{text} runs no rank")
        };
        slot.is_running = false;
        let event = RankEvent::Failed(error);
        self.deliver(&name(text), |sequence| WorkerReport::Rank {
            sequence,
            held,
            event,
        });
    }

    fn command(&mut self, receiver: &WorkerId, command: WorkerCommand) {
        let now_ms = self.now.mono_ms;
        let mut resend = Vec::new();
        let Some(worker) = self.workers.get_mut(receiver) else {
            return;
        };
        match command {
            WorkerCommand::NotLeader { .. } => panic!("unexpected NotLeader with a single coordinator"),
            WorkerCommand::Welcome { leases_to_keep, ranks_to_keep, .. } => {
                for slot in &mut worker.slots {
                    slot.stop(|task| match task {
                        Task::Items { lease, .. } => !leases_to_keep.contains(&(lease.term, lease.number)),
                        Task::Rank { held, .. } => !ranks_to_keep.contains(held),
                    });
                }
                resend = worker.outbox.values().cloned().collect();
            }
            WorkerCommand::Grant { lease, assignment, items } => {
                let left = lease.items.iter().map(|item| item.index).zip(items).collect();
                let slot = &mut worker.slots[lease.slot.0 as usize];
                slot.queue.push_back(Task::Items { lease, assignment, left });
            }
            WorkerCommand::StartRank { held, roster, assignment } => {
                let step = roster.resume.map_or(0, |checkpoint| checkpoint.step.0);
                worker.slots[held.slot.0 as usize].queue.push_back(Task::Rank { held, assignment, step });
            }
            WorkerCommand::StartRankAcrossHosts { held, roster, assignment, hosts } => {
                let ranks: u32 = hosts.iter().map(|host| host.ranks).sum();
                assert_eq!(ranks as usize, roster.members.len());
                let step = roster.resume.map_or(0, |checkpoint| checkpoint.step.0);
                worker.slots[held.slot.0 as usize].queue.push_back(Task::Rank { held, assignment, step });
            }
            WorkerCommand::StopRank { held: stopped } => worker.slots[stopped.slot.0 as usize]
                .stop(|task| matches!(task, Task::Rank { held, .. } if *held == stopped)),
            WorkerCommand::StopLease { term, number } => worker.slots.iter_mut().for_each(|slot| {
                slot.stop(|task| matches!(task, Task::Items { lease, .. } if (lease.term, lease.number) == (term, number)));
            }),
            WorkerCommand::Acknowledge { sequence } => {
                worker.outbox.remove(&sequence);
            }
            WorkerCommand::Refuse(error) => panic!("{receiver} was refused: {error}"),
        }
        for slot in &mut worker.slots {
            slot.start(now_ms, &worker.spec);
        }
        if let Some(connection) = worker.connection {
            resend
                .into_iter()
                .for_each(|report| self.feed(Event::Report { connection, report }));
        }
    }

    fn deliver(&mut self, worker: &WorkerId, report: impl FnOnce(u64) -> WorkerReport) {
        let Some(sim) = self.workers.get_mut(worker) else {
            return;
        };
        let report = report(sim.next_sequence);
        sim.outbox.insert(sim.next_sequence, report.clone());
        sim.next_sequence += 1;
        match sim.connection {
            Some(_) if sim.is_mute => sim.held_back.push(report),
            Some(connection) => self.feed(Event::Report { connection, report }),
            // The report is resent from the outbox after reconnecting.
            None => {}
        }
    }

    /// Sets whether a simulated worker's messages are held back; unmuting delivers them.
    pub fn mute(&mut self, text: &str, is_mute: bool) {
        let worker = self.workers.get_mut(&name(text)).unwrap();
        worker.is_mute = is_mute;
        if is_mute {
            return;
        }
        for report in std::mem::take(&mut worker.held_back) {
            if let Some(connection) = self.workers[&name(text)].connection {
                self.feed(Event::Report { connection, report });
            }
        }
    }

    /// Advances the simulation by `ms` milliseconds.
    pub fn advance(&mut self, ms: u64) {
        for _ in 0..ms {
            self.now.mono_ms += 1;
            self.now.wall_ms += 1;
            while !self.is_full
                && self
                    .commits
                    .front()
                    .is_some_and(|(due, _)| *due <= self.now.mono_ms)
            {
                let (_, entry) = self.commits.pop_front().unwrap();
                self.feed(Event::Committed(vec![entry]));
            }
            let names: Vec<WorkerId> = self.workers.keys().cloned().collect();
            names.iter().for_each(|worker| self.run_worker(worker));
            if self.now.mono_ms.is_multiple_of(5) {
                self.feed(Event::Tick);
            }
        }
    }

    fn run_worker(&mut self, worker: &WorkerId) {
        let now_ms = self.now.mono_ms;
        if self.workers[worker].connection.is_none() && !self.workers[worker].is_mute {
            self.connect(worker);
        }
        for slot in 0..self.workers[worker].slots.len() {
            while let Some(done) = self
                .workers
                .get_mut(worker)
                .and_then(|sim| sim.step(slot, now_ms))
            {
                self.done(worker, done);
            }
        }
        let sim = self.workers.get_mut(worker).unwrap();
        if now_ms >= sim.next_beat_ms && !sim.is_mute {
            sim.next_beat_ms = now_ms + 500;
            if let Some(connection) = sim.connection {
                let executors = vec![100 * sim.incarnation as u32; sim.slots.len()];
                self.feed(Event::Report {
                    connection,
                    report: WorkerReport::Heartbeat { executors },
                });
            }
        }
    }

    fn done(&mut self, worker: &WorkerId, done: Done) {
        match done {
            Done::Item(lease, outcome) => {
                self.computed += 1;
                self.deliver(worker, |sequence| WorkerReport::Results {
                    sequence,
                    lease,
                    outcomes: vec![outcome],
                });
            }
            Done::Rank(held, event) => {
                self.deliver(worker, |sequence| WorkerReport::Rank {
                    sequence,
                    held,
                    event,
                });
            }
            Done::Step(held, step) => {
                let connection = self.workers[worker]
                    .connection
                    .filter(|_| !self.workers[worker].is_mute);
                let progress = Progress {
                    done: step,
                    total: STEPS,
                    values: Vec::new(),
                };
                if let Some(connection) = connection {
                    let report = WorkerReport::Progress {
                        held: held.clone(),
                        progress,
                    };
                    self.feed(Event::Report { connection, report });
                }
                if held.rank == Rank(0) {
                    let checkpoint = Checkpoint {
                        step: Step(step),
                        digest: Digest::of(&step.to_le_bytes()),
                    };
                    let event = RankEvent::Checkpointed(checkpoint);
                    self.deliver(worker, |sequence| WorkerReport::Rank {
                        sequence,
                        held,
                        event,
                    });
                }
            }
        }
    }

    /// Advances the simulation until `condition` holds, and panics after `limit_ms` milliseconds.
    pub fn until(&mut self, what: &str, limit_ms: u64, condition: impl Fn(&Self) -> bool) {
        let end = self.now.mono_ms + limit_ms;
        while !condition(self) {
            assert!(
                self.now.mono_ms < end,
                "{what}: not within {limit_ms} ms\n{}",
                self.recent_events()
            );
            self.advance(1);
        }
    }

    /// Formats the most recent events for test failure messages.
    fn recent_events(&self) -> String {
        let last = self.events.iter().rev().take(40).rev();
        last.map(|(time, kind)| format!("{time}: {kind:?}\n"))
            .collect()
    }

    pub fn submit(&mut self, text: &str) -> JobId {
        self.submit_for(None, text)
    }

    /// Submits a job on behalf of an owner.
    pub fn submit_for(&mut self, owner: Option<&str>, text: &str) -> JobId {
        match self.try_submit_for(owner, text, false) {
            Ok(Outcome::Submitted { job, .. }) => job,
            other => panic!("{other:?}"),
        }
    }

    pub fn try_submit(
        &mut self,
        text: &str,
        refuse_unless_fits: bool,
    ) -> Result<Outcome, RemoteError> {
        self.try_submit_for(None, text, refuse_unless_fits)
    }

    pub fn try_submit_for(
        &mut self,
        owner: Option<&str>,
        text: &str,
        refuse_unless_fits: bool,
    ) -> Result<Outcome, RemoteError> {
        let spec = evoring_jobs::job_file::parse("job.toml", text).unwrap();
        let ticket = Ticket(self.next_ticket);
        self.next_ticket += 1;
        let submission = Box::new(Submission::new(
            SubmissionKey(u128::from(ticket.0).to_le_bytes()),
            spec,
            owner.map(str::to_owned),
        ));
        self.feed(Event::Submit {
            ticket,
            submission,
            refuse_unless_fits,
        });
        self.until("a reply", 1_000, |sim| sim.replies.contains_key(&ticket));
        self.replies[&ticket].clone()
    }

    pub fn write(&mut self, command: Command) -> Result<Outcome, RemoteError> {
        let ticket = Ticket(self.next_ticket);
        self.next_ticket += 1;
        self.feed(Event::Write { ticket, command });
        self.until("a reply", 1_000, |sim| sim.replies.contains_key(&ticket));
        self.replies[&ticket].clone()
    }

    pub fn view(&self, job: JobId) -> JobView {
        match self.leader.query(Query::Job(job), self.now) {
            Ok(QueryResult::Job(view)) => *view,
            other => panic!("{other:?}"),
        }
    }

    pub fn explain(&self, job: JobId) -> Vec<Reason> {
        match self.leader.query(Query::Explain(job), self.now) {
            Ok(QueryResult::Explanation(reasons)) => reasons,
            other => panic!("{other:?}"),
        }
    }

    pub fn is_in(&self, job: JobId, stage: &str) -> bool {
        let view = self.view(job);
        view.stage == stage && view.slots > 0
    }

    pub fn ended(&self, job: JobId) -> bool {
        self.leader.scheduler().is_some() && self.view(job).status.is_final()
    }

    pub fn count(&self, condition: impl Fn(&EventKind) -> bool) -> usize {
        self.events
            .iter()
            .filter(|(_, kind)| condition(kind))
            .count()
    }
}

fn leader(state: State, seed: u64) -> CoordinatorCore {
    let config = LeaderConfig::for_test("c1", "c1:1");
    let mut bytes = [0; 32];
    bytes[..8].copy_from_slice(&seed.to_le_bytes());
    CoordinatorCore::new(config, state, SecretGenerator::new(bytes))
}
