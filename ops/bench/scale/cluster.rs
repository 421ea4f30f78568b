//! A single-threaded simulated cluster: the real leader logic and replicated state, with simulated
//! workers, network and clock.

use crate::group::Group;
use evoring_coordinator::consensus::CommittedEntry;
use evoring_coordinator::leader::{
    Action, CoordinatorCore, Event, LeaderConfig, SecretGenerator, Ticket,
};
use evoring_coordinator::scheduler::{ConnectionId, Now};
use evoring_coordinator::state::{State, Submission};
use evoring_jobs::fake::{KERNELS, compute};
use evoring_jobs::job_file::JobSpec;
use evoring_protocol::event::EventKind;
use evoring_protocol::numerics::NumericsClass;
use evoring_protocol::version::build_id;
use evoring_protocol::work::{Assignment, HeldRank, ItemOutcome, Lease};
use evoring_protocol::worker::{Hello, RankEvent, WorkerCommand, WorkerReport};
use evoring_protocol::{ItemIndex, JobId, SlotIndex, SubmissionKey, Term, WorkerId};
use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::time::Instant;

const HEARTBEAT_MS: u64 = 500;
/// Simulated commit latency when there is no Raft group.
const COMMIT_MS: u64 = 3;

/// A unit of work on a simulated worker.
pub enum Task<'a> {
    /// A map item, and whether it is a speculative copy.
    Item(&'a Assignment, ItemIndex, bool),
    /// A rank of a gang.
    Rank(&'a Assignment),
}

/// A scheduled simulation event.
enum Due {
    Commit(CommittedEntry),
    Item(ConnectionId, Lease, ItemOutcome),
    Rank(ConnectionId, HeldRank),
}

/// The simulated cluster and its measurements.
pub struct Cluster {
    pub leader: CoordinatorCore,
    /// Three-member Raft group that commits proposals; `None` uses a fixed latency instead.
    pub group: Option<Group>,
    pub now_ms: u64,
    workers: u64,
    index: u64,
    due: BTreeMap<(u64, u64), Due>,
    numbers: u64,
    /// Returns a task's duration in milliseconds, or `None` if it never finishes.
    task_duration: Box<dyn FnMut(Task<'_>) -> Option<u64>>,
    sequences: BTreeMap<ConnectionId, u64>,
    stopped: BTreeSet<(Term, u64)>,
    stopped_ranks: BTreeSet<HeldRank>,
    pub submitted: u64,
    /// Number of evaluations assigned to workers.
    pub placed: u64,
    /// Number of currently busy slots; `slot_ms` is its integral over time.
    pub busy_slots: u64,
    pub slot_ms: u64,
    /// Seconds spent in the coordinator cores.
    pub busy: f64,
    /// Time in microseconds to handle each result report.
    pub decisions: Vec<f64>,
    /// Cluster events with their simulated time in milliseconds.
    pub events: Vec<(u64, EventKind)>,
    pub keeps_events: bool,
    /// Time at which each slot became idle.
    idle_since: BTreeMap<(ConnectionId, SlotIndex), Instant>,
    /// Milliseconds that each slot was idle before its next rank started.
    pub waits: Vec<f64>,
}

impl Cluster {
    /// Creates a cluster of `workers` workers with `slots` slots each.
    pub fn new(
        (workers, slots): (u64, u32),
        group: Option<Group>,
        takes: impl FnMut(Task<'_>) -> Option<u64> + 'static,
    ) -> Self {
        let config = LeaderConfig {
            process: 1,
            blobs: "file:///blobs".to_owned(),
            id: 1,
            name: "c1".to_owned(),
            address: "c1:1".to_owned(),
            is_advertised: true,
        };
        let mut cluster = Self {
            leader: CoordinatorCore::new(config, State::default(), SecretGenerator::new([1; 32])),
            group,
            now_ms: 1,
            workers,
            index: 0,
            due: BTreeMap::new(),
            numbers: 0,
            task_duration: Box::new(takes),
            sequences: BTreeMap::new(),
            stopped: BTreeSet::new(),
            stopped_ranks: BTreeSet::new(),
            submitted: 0,
            placed: 0,
            busy_slots: 0,
            slot_ms: 0,
            busy: 0.0,
            decisions: Vec::new(),
            events: Vec::new(),
            keeps_events: false,
            idle_since: BTreeMap::new(),
            waits: Vec::new(),
        };
        match cluster.group.as_mut().map(Group::elect) {
            Some((term, committed)) => {
                cluster.feed(Event::Elected { term });
                cluster.feed(Event::Committed(committed));
            }
            None => {
                cluster.feed(Event::Elected { term: 1 });
                cluster.append(None, Vec::new());
            }
        }
        (0..10).for_each(|_| cluster.advance());
        for number in 0..workers {
            let hello = hello(number, slots);
            let connection = ConnectionId(number);
            cluster.feed(Event::Hello { connection, hello });
            let address = SocketAddr::from(([10, 0, (number >> 8) as u8, number as u8], 7_401));
            let report = WorkerReport::LinkAddress { address };
            cluster.feed(Event::Report { connection, report });
        }
        cluster
    }

    fn at(&mut self, ms: u64, due: Due) {
        self.numbers += 1;
        self.due.insert((ms, self.numbers), due);
    }

    fn append(&mut self, proposal: Option<u64>, data: Vec<u8>) {
        if let Some(group) = &mut self.group {
            let began = Instant::now();
            let committed = group.commit(proposal, data);
            self.busy += began.elapsed().as_secs_f64();
            for entry in committed {
                self.at(self.now_ms, Due::Commit(entry));
            }
            return;
        }
        self.index += 1;
        let entry = CommittedEntry {
            index: self.index,
            term: 1,
            proposal,
            data,
        };
        self.at(self.now_ms + COMMIT_MS, Due::Commit(entry));
    }

    /// Passes an event to the leader and executes the resulting actions.
    pub fn feed(&mut self, event: Event) {
        let is_decision = matches!(
            &event,
            Event::Report {
                report: WorkerReport::Results { .. },
                ..
            }
        );
        let now = Now {
            mono_ms: self.now_ms,
            wall_ms: 1_000_000 + self.now_ms,
        };
        let began = Instant::now();
        let actions = self.leader.handle(event, now).unwrap();
        let took = began.elapsed().as_secs_f64();
        self.busy += took;
        if is_decision {
            self.decisions.push(took * 1e6);
        }
        let mut is_speculative = false;
        for action in actions {
            match action {
                Action::Propose { token, data } => self.append(Some(token), data),
                // The event precedes the corresponding grant command.
                Action::Event {
                    kind:
                        EventKind::LeaseGranted {
                            is_speculative: copy,
                            ..
                        },
                    ..
                } => is_speculative = copy,
                Action::Event { kind, .. } if self.keeps_events => {
                    self.events.push((self.now_ms, kind));
                }
                Action::Send {
                    connection,
                    command,
                } => self.command(connection, command, is_speculative),
                _ => {}
            }
        }
    }

    fn command(&mut self, connection: ConnectionId, command: WorkerCommand, is_speculative: bool) {
        match command {
            WorkerCommand::Grant {
                lease,
                assignment,
                items,
            } => {
                self.placed += items.len() as u64;
                self.busy_slots += 1;
                let mut due_ms = self.now_ms;
                for (leased, bytes) in lease.items.iter().zip(&items) {
                    let task = Task::Item(&assignment, leased.index, is_speculative);
                    let Some(takes_ms) = (self.task_duration)(task) else {
                        return;
                    };
                    due_ms += takes_ms;
                    let outcome = ItemOutcome {
                        index: leased.index,
                        result: compute(&assignment.kernel, &assignment.payload, bytes),
                    };
                    self.at(due_ms, Due::Item(connection, lease.clone(), outcome));
                }
            }
            WorkerCommand::StartRank {
                held, assignment, ..
            }
            | WorkerCommand::StartRankAcrossHosts {
                held, assignment, ..
            } => {
                if let Some(since) = self.idle_since.remove(&(connection, held.slot)) {
                    self.waits.push(since.elapsed().as_secs_f64() * 1e3);
                }
                self.busy_slots += 1;
                if let Some(takes_ms) = (self.task_duration)(Task::Rank(&assignment)) {
                    self.at(self.now_ms + takes_ms, Due::Rank(connection, held));
                }
            }
            WorkerCommand::StopLease { term, number } => {
                self.busy_slots -= u64::from(self.stopped.insert((term, number)));
            }
            WorkerCommand::StopRank { held } => {
                self.busy_slots -= u64::from(self.stopped_ranks.insert(held));
            }
            _ => {}
        }
    }

    fn dispatch(&mut self, due: Due) {
        match due {
            Due::Commit(entry) => self.feed(Event::Committed(vec![entry])),
            Due::Item(connection, lease, outcome) => {
                let key = (lease.term, lease.number);
                if self.stopped.contains(&key) {
                    return;
                }
                if lease.items.last().map(|item| item.index) == Some(outcome.index) {
                    self.stopped.insert(key);
                    self.busy_slots -= 1;
                }
                let sequence = self.sequence(connection);
                let report = WorkerReport::Results {
                    sequence,
                    lease,
                    outcomes: vec![outcome],
                };
                self.feed(Event::Report { connection, report });
            }
            Due::Rank(connection, held) => {
                if self.stopped_ranks.contains(&held) {
                    return;
                }
                self.stopped_ranks.insert(held.clone());
                self.busy_slots -= 1;
                let slot = (connection, held.slot);
                self.idle_since.insert(slot, Instant::now());
                let sequence = self.sequence(connection);
                // The encoded result of a training program that produced no files.
                let event = RankEvent::Finished { result: vec![0] };
                let report = WorkerReport::Rank {
                    sequence,
                    held,
                    event,
                };
                self.feed(Event::Report { connection, report });
            }
        }
    }

    fn sequence(&mut self, connection: ConnectionId) -> u64 {
        let sequence = self.sequences.entry(connection).or_default();
        *sequence += 1;
        *sequence
    }

    /// Advances the simulation by one millisecond.
    pub fn advance(&mut self) {
        self.now_ms += 1;
        self.slot_ms += self.busy_slots;
        while let Some(first) = self.due.first_entry()
            && first.key().0 <= self.now_ms
        {
            let due = first.remove();
            self.dispatch(due);
        }
        for number in (self.now_ms % HEARTBEAT_MS..self.workers).step_by(HEARTBEAT_MS as usize) {
            let connection = ConnectionId(number);
            let report = WorkerReport::Heartbeat { executors: vec![1] };
            self.feed(Event::Report { connection, report });
        }
        if self.leader.deadline_ms() <= self.now_ms {
            self.feed(Event::Tick);
        }
    }

    /// Submits a job on behalf of `owner` and returns its ID.
    pub fn submit(&mut self, spec: &JobSpec, owner: &str) -> JobId {
        self.submitted += 1;
        let mut key = [0; 16];
        key[..8].copy_from_slice(&self.submitted.to_le_bytes());
        let submission = Box::new(Submission::new(
            SubmissionKey(key),
            spec.clone(),
            Some(owner.to_owned()),
        ));
        self.feed(Event::Submit {
            ticket: Ticket(self.submitted),
            submission,
            refuse_unless_fits: false,
        });
        JobId(self.submitted)
    }
}

fn hello(number: u64, slots: u32) -> Hello {
    let program = evoring_jobs::kinds::program::TRAIN;
    Hello {
        build: build_id(),
        worker: WorkerId::new(&format!("w{number}")).unwrap(),
        incarnation: 1,
        process: 1,
        host: format!("h{number}"),
        slots,
        numerics: NumericsClass("made-up".to_owned()),
        kernels: KERNELS.into_iter().chain([program]).collect(),
        metrics: None,
        leases: Vec::new(),
        ranks: Vec::new(),
    }
}

/// Sorts `numbers` and returns the given percentile (0 to 100).
pub fn percentile(numbers: &mut [f64], hundredths: usize) -> f64 {
    numbers.sort_by(f64::total_cmp);
    let at = numbers.len() * hundredths / 100;
    numbers
        .get(at)
        .or(numbers.last())
        .copied()
        .unwrap_or(f64::NAN)
}
