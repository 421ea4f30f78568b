//! Who computes what now: the leader's soft state, rebuilt from the replicated state on becoming
//! the leader. Pure: events and the time in, actions out.
//!
//! - `SCHED-1`: nothing is granted to a slot before its worker's hello, and nothing at all before
//!   the workers that the cluster knows are back or the grace is over.
//! - `SCHED-2`: a slot runs one lease or one rank; a gang gets all its slots at once or none.
//! - `SCHED-3`: the first result of an item counts; delivery is welcome from any lease whose MAC
//!   is right, however old.
//! - `SCHED-4`: a report is acknowledged only when what it says is applied, hence durable, or
//!   when it changes nothing.
//! - `SCHED-5`: a roster that lost a member is voided before any member gets other work.
//! - `SCHED-6`: a gang spans hosts only if that gives it more slots, and only those whose agents reach each
//!   other; the ranks of a host follow each other.
//! - `SCHED-7`: what failed waits a moment, and goes to another worker while one could take it; a
//!   worker on which everything fails gets nothing for a while.
//! - `SCHED-8`: slots go to the owner that uses the smallest part of its share; of one owner's jobs, to those of
//!   higher priority, then to those that were submitted first: a later one gets what the earlier ones leave, and its
//!   gangs nothing that an earlier one needs again in a moment.
//! - `SCHED-9`: an owner that waits with less than its share gets back what others use beyond theirs; a gang has time
//!   to save its state before.
//! - `SCHED-10`: of jobs that want it a share of the results is compared with another worker's before it counts.
//! - `SCHED-11`: what a user's program does sets a worker aside for that job, never for others.

mod checks;
mod copies;
mod effects;
mod estimate;
mod exclusions;
mod explain;
mod gangs;
mod mac;
mod maps;
mod memory;
mod placement;
mod preemption;
mod reasons;
mod reports;
mod retries;
mod shares;
mod table;
mod view;
mod workers;

pub use exclusions::Exclusion;
pub use reasons::{DemandName, Reason, Shortage, WAITS_FOR};
pub use table::{Failures, SlotState, Worker};

use crate::state::{Command, Effect, State};
use evoring_protocol::client::LogLine;
use evoring_protocol::event::EventKind;
use evoring_protocol::numerics::GpuNeed;
use evoring_protocol::work::{KernelName, Member};
use evoring_protocol::worker::{Hello, RECONNECT_MS, ROUND_MS, WorkerCommand, WorkerReport};
use evoring_protocol::{DemandId, JobId, RosterNumber, Term, WorkerId};
use exclusions::Exclusions;
use gangs::{GangWork, Reserved};
use maps::{MapWork, Running};
use shares::{Passed, Waiting};
use std::collections::{BTreeMap, BTreeSet};
use table::Workers;

/// Agents send a sign of life this often.
pub const HEARTBEAT_MS: u64 = 500;
/// A worker that is silent for this long is lost.
pub const LOST_MS: u64 = 2_000;
/// After becoming the leader, known workers have this long to come back before their work goes to others:
/// a round of attempts that began too early to succeed, the pause after it, and a second for the next.
pub const GRACE_MS: u64 = ROUND_MS + RECONNECT_MS + 1_000;
/// The scheduler wants [`Event::Tick`] this often.
pub const TICK_MS: u64 = 50;
/// A tick that comes later than this after the last one says that this process stood still, and
/// nothing about the workers.
const LATE_TICK_MS: u64 = HEARTBEAT_MS;

/// Names one connection of one worker; never used again.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ConnectionId(pub u64);

/// The time of an event.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Now {
    /// Monotonic clock, milliseconds since some moment of this process.
    pub mono_ms: u64,
    /// Wall clock, milliseconds since 1970.
    pub wall_ms: u64,
}

/// What happens to the scheduler.
#[derive(Debug)]
pub enum Event<'a> {
    /// A worker said hello on a new connection.
    Hello {
        /// The connection.
        connection: ConnectionId,
        /// The hello; its name has been checked against the certificate.
        hello: Hello,
    },
    /// A worker said something else.
    Report {
        /// The connection.
        connection: ConnectionId,
        /// The report.
        report: WorkerReport,
    },
    /// A connection ended.
    Disconnected {
        /// The connection.
        connection: ConnectionId,
        /// The reason, for logs and people.
        reason: String,
    },
    /// Effects of an applied entry.
    Applied(&'a [Effect]),
    /// The store takes writes, or does not: then nothing new is granted.
    Writable(bool),
    /// Time passes.
    Tick,
}

/// What the scheduler wants done.
#[derive(Debug, Clone, PartialEq)]
pub enum Action {
    /// Say something to a worker.
    Send {
        /// Its connection.
        connection: ConnectionId,
        /// The command.
        command: WorkerCommand,
    },
    /// End a connection.
    Close {
        /// Connection of the worker.
        connection: ConnectionId,
        /// The reason, for logs and people.
        reason: String,
    },
    /// Put a command into the log; acknowledge the report once it is applied.
    Propose {
        /// The command.
        command: Command,
        /// Connection and number of the report.
        acknowledge: Option<(ConnectionId, u64)>,
    },
    /// Put [`Command::CommitRoster`] into the log, with a secret from true randomness.
    ProposeRoster {
        /// The job.
        job: JobId,
        /// The gang.
        demand: DemandId,
        /// The roster's number.
        number: RosterNumber,
        /// Members by rank.
        members: Vec<Member>,
    },
    /// Append to the event file.
    Event(EventKind),
    /// Append to a job's log.
    Log {
        /// The job.
        job: JobId,
        /// Who wrote them, unless the coordinator did.
        worker: Option<WorkerId>,
        /// The lines.
        lines: Vec<String>,
    },
}

/// What every method needs beside the soft state.
#[derive(Clone, Copy)]
struct Context<'a> {
    state: &'a State,
    now: Now,
}

/// The soft state.
#[derive(Debug)]
pub struct Scheduler {
    term: Term,
    /// Where agents find blobs.
    blobs: String,
    next_lease: u64,
    workers: Workers,
    maps: BTreeMap<(JobId, DemandId), MapWork>,
    /// Maps with items that wait for the end of a delay.
    delaying: BTreeSet<(JobId, DemandId)>,
    gangs: BTreeMap<(JobId, DemandId), GangWork>,
    leases: BTreeMap<(Term, u64), Running>,
    /// Measured time of one item, by job and kernel.
    item_times: BTreeMap<JobId, BTreeMap<KernelName, f64>>,
    /// What the programs of jobs have shown of workers.
    exclusions: BTreeMap<JobId, Exclusions>,
    /// Jobs whose class is proposed.
    classes_proposed: BTreeSet<JobId>,
    /// Workers that were outvoted, until that is applied.
    distrust_proposed: BTreeSet<WorkerId>,
    /// Slots of a host that wait for gangs: maps whose turn is later keep away from as many idle ones.
    reserved: BTreeMap<String, Vec<Reserved>>,
    /// When it was looked at last whether owners wait for what is theirs.
    reclaimed_ms: u64,
    leader_since_ms: u64,
    ticked_ms: u64,
    looked_ms: u64,
    in_grace: bool,
    is_writable: bool,
    gangs_tried_ms: u64,
    /// Something changed for waiting gangs since they were tried.
    gangs_changed: bool,
    out: Vec<Action>,
}

/// The GPU that each slot of a job needs.
fn gpu_need(state: &State, job: JobId) -> Option<GpuNeed> {
    state.jobs().get(&job)?.resources.gpu
}

impl Scheduler {
    /// Begins to lead in `term`: everything that the state wants is unassigned until workers say
    /// what they hold.
    pub fn new(term: Term, blobs: String, state: &State, now: Now) -> Self {
        let mut scheduler = Self {
            term,
            blobs,
            next_lease: 1,
            workers: Workers::default(),
            maps: BTreeMap::new(),
            delaying: BTreeSet::new(),
            gangs: BTreeMap::new(),
            leases: BTreeMap::new(),
            item_times: BTreeMap::new(),
            exclusions: BTreeMap::new(),
            classes_proposed: BTreeSet::new(),
            distrust_proposed: BTreeSet::new(),
            reserved: BTreeMap::new(),
            reclaimed_ms: 0,
            leader_since_ms: now.mono_ms,
            ticked_ms: now.mono_ms,
            looked_ms: 0,
            in_grace: true,
            is_writable: true,
            gangs_tried_ms: 0,
            gangs_changed: true,
            out: Vec::new(),
        };
        let context = Context { state, now };
        for (job, _, work) in state.active_jobs() {
            for &demand in work.demands.keys() {
                scheduler.demand_started(context, job, demand);
            }
        }
        scheduler
    }

    /// Takes one event.
    pub fn handle(&mut self, event: Event<'_>, state: &State, now: Now) -> Vec<Action> {
        let context = Context { state, now };
        self.workers.now_ms = now.mono_ms;
        match event {
            Event::Hello { connection, hello } => self.hello(context, connection, hello),
            Event::Report { connection, report } => self.report(context, connection, report),
            Event::Disconnected { connection, reason } => {
                self.disconnected(context, connection, &reason)
            }
            Event::Applied(effects) => effects
                .iter()
                .for_each(|effect| self.applied(context, effect)),
            Event::Writable(is_writable) => self.is_writable = is_writable,
            Event::Tick => self.tick(context),
        }
        self.end_grace(context);
        self.place(context);
        std::mem::take(&mut self.out)
    }

    fn tick(&mut self, context: Context<'_>) {
        let now_ms = context.now.mono_ms;
        // What workers said while this process stood still waits behind this tick.
        if now_ms.saturating_sub(self.ticked_ms) > LATE_TICK_MS {
            self.workers.all_heard(now_ms);
        }
        self.ticked_ms = now_ms;
        // Some ticks come early, for what cannot wait; this looks at every worker.
        if now_ms < self.looked_ms + TICK_MS {
            return;
        }
        self.looked_ms = now_ms;
        let silent = self.workers.silent_since(now_ms.saturating_sub(LOST_MS));
        for connection in silent {
            let reason = format!("no sign of life for {LOST_MS} ms");
            self.out.push(Action::Close {
                connection,
                reason: reason.clone(),
            });
            self.disconnected(context, connection, &reason);
        }
        self.workers.end_waits(now_ms);
        self.delaying.retain(|&(job, demand)| {
            let Some(map) = self.maps.get_mut(&(job, demand)) else {
                return false;
            };
            if map.end_delays(now_ms) {
                let shares = &mut self.workers.shares;
                shares.waits(Waiting::Maps, job, demand, 1);
            }
            !map.delayed.is_empty()
        });
        let slots = self.workers.slot_count();
        let quotas = context.state.owners().quotas();
        self.workers.shares.settle(slots, quotas);
        self.expire_leases(context);
        if !self.in_grace && self.is_writable {
            self.place_copies(context);
            self.grow_gangs(context);
            self.reclaim(context);
        }
    }

    /// The grace ends when every known worker is back, or by time; rosters with absent members
    /// are voided then (`SCHED-1`).
    fn end_grace(&mut self, context: Context<'_>) {
        if !self.in_grace {
            return;
        }
        let is_over = context.now.mono_ms >= self.leader_since_ms + GRACE_MS;
        if is_over
            || context
                .state
                .workers()
                .keys()
                .all(|worker| self.workers.is_connected(worker))
        {
            self.in_grace = false;
            self.void_absent(context);
            self.tell_absent(context);
        }
    }

    /// Fills idle slots.
    fn place(&mut self, context: Context<'_>) {
        if self.in_grace || !self.is_writable {
            return;
        }
        self.place_gangs(context);
        self.place_maps(context);
    }

    fn send(&mut self, connection: ConnectionId, command: WorkerCommand) {
        self.out.push(Action::Send {
            connection,
            command,
        });
    }

    fn propose(&mut self, command: Command) {
        self.out.push(Action::Propose {
            command,
            acknowledge: None,
        });
    }

    /// Writes a line into a job's log that commands which follow the job print at its end.
    fn warn(&mut self, job: JobId, text: impl std::fmt::Display) {
        self.log(job, format!("{}{text}", LogLine::WARNING));
    }

    fn log(&mut self, job: JobId, line: String) {
        let (worker, lines) = (None, vec![line]);
        self.out.push(Action::Log { job, worker, lines });
    }

    fn event(&mut self, event: EventKind) {
        self.out.push(Action::Event(event));
    }

    /// Monotonic time at which [`Event::Tick`] is wanted early: gangs wait for slots that have just become idle.
    pub fn deadline_ms(&self) -> Option<u64> {
        let is_due = self.gangs_changed && !self.in_grace && self.is_writable;
        let has_gangs = || {
            self.workers
                .shares
                .next(Waiting::Gangs, &Passed::default())
                .is_some()
        };
        let can_place = is_due && self.workers.idle_count() > 0 && has_gangs();
        can_place.then(|| self.gangs_tried_ms + gangs::PASS_MS)
    }

    /// Whether known workers are still awaited.
    pub fn is_in_grace(&self) -> bool {
        self.in_grace
    }

    /// The workers.
    pub fn workers(&self) -> impl Iterator<Item = (&WorkerId, &Worker)> {
        self.workers.iter()
    }
}

#[cfg(test)]
mod tests;
