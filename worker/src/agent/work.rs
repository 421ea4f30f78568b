//! Work that a slot runs, and the events and actions of the agent's state machine.

use evoring_protocol::executor::{ExecutorCommand, ExecutorReport};
use evoring_protocol::numerics::NumericsClass;
use evoring_protocol::work::{
    Assignment, GangHost, HeldRank, KernelName, Lease, Roster, WorkError,
};
use evoring_protocol::worker::{RunningWork, WorkerCommand, WorkerReport};
use evoring_protocol::{ItemIndex, JobId, SlotIndex, Step};
use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::Duration;

/// A unit of work for one slot.
#[derive(Debug, Clone, PartialEq)]
pub enum Work {
    /// A batch of independent map items that the coordinator leased to the slot.
    Items {
        /// Coordinator's time-limited grant to run these map items.
        lease: Lease,
        /// Kernel, parameters and inputs to run.
        assignment: Assignment,
        /// Serialized input of each map item, in the order in which the lease lists them.
        items: Vec<Vec<u8>>,
        /// Indices of the items that have no outcome yet.
        pending: BTreeSet<ItemIndex>,
    },
    /// One rank of a distributed training job.
    Rank {
        /// Job, gang, rank index and slot that identify this rank in reports.
        held: HeldRank,
        /// The gang's list of ranks, with its rendezvous secret and the checkpoint to resume from.
        roster: Roster,
        /// Kernel, parameters and inputs to run.
        assignment: Assignment,
        /// Hosts of a multi-host gang, in rank order. Empty for a single-host gang.
        hosts: Vec<GangHost>,
    },
}

impl Work {
    /// Returns the identifier by which the coordinator knows this work.
    pub fn id(&self) -> RunningWork {
        match self {
            Self::Items { lease, .. } => RunningWork::Lease {
                term: lease.term,
                number: lease.number,
            },
            Self::Rank { held, .. } => RunningWork::Rank(held.clone()),
        }
    }

    /// Returns the ID of the job that the work belongs to.
    pub fn job(&self) -> JobId {
        match self {
            Self::Items { lease, .. } => lease.job,
            Self::Rank { held, .. } => held.job,
        }
    }
}

/// A slot's current task, which is either fetching inputs or running on the executor.
#[derive(Debug, Clone, PartialEq)]
pub struct RunningTask {
    /// ID of the task whose input could not be fetched.
    pub task: u64,
    /// Map items or training rank that the task runs.
    pub work: Work,
    /// Whether the task has been sent to the executor.
    pub is_delivered: bool,
    /// Whether the executor reported a panic. The error follows in its next report.
    pub has_panicked: bool,
    /// Whether the executor has reported the failure caused by its panic, not just the panic
    /// itself.
    pub has_reported_panic: bool,
    /// Time at which the executor was asked to stop the task.
    pub stopping_since: Option<Duration>,
}

/// Number of slots in each state.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct SlotCounts {
    /// Slots whose executor is ready.
    pub ready: usize,
    /// Number of slots that are running map items.
    pub items: usize,
    /// Number of slots that are running a training rank.
    pub ranks: usize,
}

/// An input to the agent's state machine. Times refer to the agent's monotonic clock.
#[derive(Debug, Clone, PartialEq)]
pub enum Event {
    /// A connection to a coordinator was established.
    Connected {
        /// Session number, which increases with each connection.
        session: u64,
    },
    /// The connection to the coordinator was lost.
    Disconnected,
    /// Another agent, needed for a multi-host gang, is unreachable.
    PeerUnreachable {
        /// Address at which the other host's agent could not be reached.
        address: SocketAddr,
    },
    /// The coordinator sent a command.
    Command(WorkerCommand),
    /// An executor's process was started.
    ExecutorStarted {
        /// Worker slot whose executor process started.
        slot: SlotIndex,
        /// PID of the executor.
        process: u32,
    },
    /// An executor sent a report.
    Report {
        /// Worker slot whose executor sent the report.
        slot: SlotIndex,
        /// Report that the executor sent.
        report: ExecutorReport,
    },
    /// An executor exited or failed to start.
    ExecutorExited {
        /// Worker slot whose executor process exited.
        slot: SlotIndex,
        /// PID of the executor, or 0 if it never started.
        process: u32,
        /// Exit status or terminating signal of the executor process, as text.
        status: String,
        /// Last lines of the executor's standard error.
        last_lines: String,
    },
    /// An executor's restart delay has elapsed.
    RestartDue {
        /// Worker slot whose executor is due to be restarted.
        slot: SlotIndex,
    },
    /// All inputs of a task have been fetched to local files.
    Prepared {
        /// Slot that runs the task.
        slot: SlotIndex,
        /// PID of the executor that the task is meant for.
        process: u32,
        /// Command to send to the executor.
        command: Box<ExecutorCommand>,
    },
    /// An input of a task could not be fetched.
    PrepareFailed {
        /// ID of the task whose input could not be fetched.
        task: u64,
        /// Error from fetching the input.
        error: WorkError,
    },
    /// An upload to the blob store completed or failed.
    Stored {
        /// Checkpoint or result that the uploaded files belong to.
        purpose: UploadPurpose,
        /// Digest of the first uploaded file, if any, or the upload error.
        outcome: Result<Option<evoring_protocol::Digest>, WorkError>,
    },
    /// A periodic timer tick.
    Tick,
}

/// The checkpoint or result that uploaded files belong to.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum UploadPurpose {
    /// A rank's checkpoint at the given step.
    Checkpoint(HeldRank, Step),
    /// Upload of a finished rank's output files, with its serialized result.
    Result(HeldRank, Vec<u8>),
    /// Upload of map items' output files, with their lease and serialized results.
    Items(Lease, Vec<(ItemIndex, Vec<u8>)>),
}

/// An I/O action that the agent's state machine asks its event loop to perform.
#[derive(Debug, Clone, PartialEq)]
pub enum Action {
    /// Sends a report to the coordinator.
    Send {
        /// Number of the coordinator connection to use; the report is dropped if it has closed.
        session: u64,
        /// Report to send to the coordinator.
        report: WorkerReport,
    },
    /// Switches to the blob store at this URL.
    SetBlobStore(String),
    /// Starts a slot's executor after a delay.
    Start {
        /// Worker slot whose executor to start.
        slot: SlotIndex,
        /// Delay before starting the executor process.
        wait: Duration,
    },
    /// Fetches a task's inputs, then replies with [`Event::Prepared`] or [`Event::PrepareFailed`].
    Run {
        /// Slot that runs the task.
        slot: SlotIndex,
        /// PID of the executor. A restarted executor must not receive the task.
        process: u32,
        /// ID of the task whose inputs to fetch.
        task: u64,
        /// Map items or training rank to run.
        work: Box<Work>,
    },
    /// Sends a task to the slot's executor, unless it has restarted and its PID is not `process`.
    Deliver {
        /// Worker slot whose executor receives the command.
        slot: SlotIndex,
        /// Expected PID of the executor.
        process: u32,
        /// Command to send to the executor.
        command: Box<ExecutorCommand>,
    },
    /// Asks an executor to stop a task.
    Stop {
        /// Worker slot whose executor runs the task to stop.
        slot: SlotIndex,
        /// ID of the task to stop.
        task: u64,
    },
    /// Kills a slot's executor.
    Kill {
        /// Worker slot whose executor to kill.
        slot: SlotIndex,
    },
    /// Moves files to the blob store, then replies with [`Event::Stored`].
    Store {
        /// Checkpoint or result that the files to upload belong to.
        purpose: UploadPurpose,
        /// Paths of the files to upload.
        files: Vec<PathBuf>,
    },
    /// Increments a metrics counter.
    Count(Counter),
    /// Writes a line to the agent's log.
    Log(String),
    /// Terminates the agent with an error.
    Exit {
        /// Error message, including how to fix the problem.
        message: String,
        /// Whether the error is in the configuration, so that restarting the agent would not help.
        is_config_error: bool,
    },
}

/// An increment of one of the agent's Prometheus counters.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Counter {
    /// Number of items that succeeded.
    ItemsDone(u64),
    /// Number of items that failed.
    ItemsFailed(u64),
    /// A rank finished successfully.
    RankDone,
    /// A rank failed.
    RankFailed,
    /// An executor exited.
    ExecutorDied,
}

/// Static description of an agent, sent to the coordinator when connecting.
#[derive(Debug, Clone, PartialEq)]
pub struct Profile {
    /// Name of the worker, as in its certificate.
    pub worker: evoring_protocol::WorkerId,
    /// Random ID of this agent process.
    pub incarnation: u64,
    /// PID of the agent.
    pub process: u32,
    /// Host ID. Agents with the same value can share memory.
    pub host: String,
    /// Number of slots on this worker, each with one executor process.
    pub slots: u32,
    /// Address of the metrics endpoint.
    pub metrics: Option<std::net::SocketAddr>,
    /// Address at which other workers connect to this one for multi-host training.
    pub link_address: Option<std::net::SocketAddr>,
}

/// Floating-point reproducibility class and kernels of the executors; `None` until one is ready.
pub type Capabilities = Option<(NumericsClass, Vec<KernelName>)>;
