//! Messages between an agent and the coordinator, on one long-lived stream.
//!
//! The agent sends [`WorkerReport::Hello`] first, and gets no work before that. It retains reports
//! that have a `sequence` until [`WorkerCommand::Acknowledge`] confirms that they are durable, and
//! resends them after reconnecting.

use crate::bounded::{at_most, at_most_held};
use crate::client::LeaderHint;
use crate::limits::{
    GANG_RANKS, HELLO_ITEMS, HELLO_LEASES, HELLO_RANKS, KERNELS, LEASE_ITEMS, REPORT_LINES,
    WORKER_SLOTS,
};
use crate::numerics::NumericsClass;
use crate::work::{
    Assignment, Checkpoint, GangHost, HeldRank, ItemOutcome, KernelName, Lease, Progress, Roster,
    WorkError,
};
use crate::{Digest, JobId, RemoteError, SlotIndex, Term, WorkerId};
use serde::{Deserialize, Serialize};
use std::net::SocketAddr;

/// Timeout for an agent's attempt to connect to one coordinator.
pub const CONNECT_TIMEOUT_MS: u64 = 2_000;
/// Delay before an agent tries the next coordinator in parallel. It exceeds a handshake within one
/// continent, yet two dead coordinators cost only half a second.
pub const CONNECT_STAGGER_MS: u64 = 250;
/// Timeout for one round of connection attempts to five coordinators.
pub const CONNECT_ROUND_MS: u64 = CONNECT_TIMEOUT_MS + 4 * CONNECT_STAGGER_MS;
/// Maximum backoff between an agent's rounds of connection attempts.
pub const RECONNECT_MS: u64 = 1_000;

/// Grace period for root-cause reports after a roster breaks. A rank that lost a peer may report
/// before that peer, which knows the real cause (a corrupt file, a signal). A worker only gets the
/// gang's next ranks once a message from it arrives this long after the roster broke, so that a
/// permanent failure does not cost a second attempt.
pub const ROOT_CAUSE_GRACE_MS: u64 = 100;

/// Placeholder for the blob store URL, meaning that agents transfer blobs through the leader.
pub const COORDINATOR_BLOB_STORE: &str = "coordinators:";

/// Handshake that an agent sends to the coordinator.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Hello {
    /// [`crate::version::build_id`] of the agent.
    pub build: String,
    /// Name of the worker, which must match its certificate.
    pub worker: WorkerId,
    /// Random ID of this agent process. A new value means that the executors have restarted too.
    pub incarnation: u64,
    /// PID of the agent, for diagnostics and tests.
    pub process: u32,
    /// Host ID. Agents with the same value can share memory.
    pub host: String,
    /// Number of slots.
    pub slots: u32,
    /// Numerics class of the executors.
    pub numerics: NumericsClass,
    /// Kernels that the executors support, at most [`KERNELS`].
    #[serde(deserialize_with = "at_most::<_, _, KERNELS>")]
    pub kernels: Vec<KernelName>,
    /// Address of the agent's metrics endpoint.
    pub metrics: Option<SocketAddr>,
    /// Leases that are running or have undelivered results: at most [`HELLO_LEASES`], with at most
    /// [`HELLO_ITEMS`] items in total.
    #[serde(deserialize_with = "at_most_held::<_, _, HELLO_LEASES, HELLO_ITEMS>")]
    pub leases: Vec<Lease>,
    /// Ranks that are still running, at most [`HELLO_RANKS`].
    #[serde(deserialize_with = "at_most::<_, _, HELLO_RANKS>")]
    pub ranks: Vec<HeldRank>,
}

/// A message from an agent to the coordinator.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub enum WorkerReport {
    /// First message of a connection.
    Hello(Hello),
    /// Heartbeat, sent at the interval set in [`WorkerCommand::Welcome`].
    Heartbeat {
        /// PIDs of the executors, indexed by slot (at most [`WORKER_SLOTS`]); 0 while an executor
        /// is restarting.
        #[serde(deserialize_with = "at_most::<_, _, { WORKER_SLOTS as usize }>")]
        executors: Vec<u32>,
    },
    /// Outcomes of some or all items of a lease.
    Results {
        /// Sequence number that the coordinator acknowledges.
        sequence: u64,
        /// Lease that the items belong to.
        lease: Lease,
        /// One outcome per reported item, at most [`LEASE_ITEMS`].
        #[serde(deserialize_with = "at_most::<_, _, LEASE_ITEMS>")]
        outcomes: Vec<ItemOutcome>,
    },
    /// A lifecycle event of a rank.
    Rank {
        /// Sequence number that the coordinator acknowledges.
        sequence: u64,
        /// Rank that the event concerns.
        held: HeldRank,
        /// Event that occurred.
        event: RankEvent,
    },
    /// Training progress of a rank. Delivery is best-effort.
    Progress {
        /// Rank that reports the progress.
        held: HeldRank,
        /// Current progress of the rank.
        progress: Progress,
    },
    /// An executor exited. The agent restarts it.
    ExecutorExited {
        /// Slot of the executor.
        slot: SlotIndex,
        /// PID of the executor.
        process: u32,
        /// Exit status or signal.
        status: String,
        /// Last lines of the executor's standard error.
        last_lines: String,
        /// Work that the executor was running, if any.
        running: Option<RunningWork>,
    },
    /// Log lines for `evoring logs`. Delivery is best-effort.
    Log {
        /// ID of the job that the lines belong to.
        job: JobId,
        /// At most [`REPORT_LINES`] log lines.
        #[serde(deserialize_with = "at_most::<_, _, REPORT_LINES>")]
        lines: Vec<String>,
    },
    /// Where other agents reach this one, so that its ranks can train with theirs.
    LinkAddress {
        /// Address that this agent accepts links on.
        address: SocketAddr,
    },
    /// The agent that listens at this address is not reached by this one. May be lost.
    PeerUnreachable {
        /// Link address of the unreachable agent.
        address: SocketAddr,
    },
}

/// Identifies the work that an executor was running.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum RunningWork {
    /// Items of a lease.
    Lease {
        /// Raft term of the lease.
        term: Term,
        /// Number of the lease within its term.
        number: u64,
    },
    /// A rank of a gang.
    Rank(HeldRank),
}

/// A lifecycle event of a rank.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum RankEvent {
    /// The executor started running the rank.
    Started,
    /// A checkpoint was written to the blob store (rank 0 only).
    Checkpointed(Checkpoint),
    /// The training is complete; all ranks report the same result.
    Finished {
        /// Encoded result, at most [`crate::limits::RESULT_BYTES`] bytes.
        result: Vec<u8>,
    },
    /// The rank stopped without a result: its executor died, a peer was lost, or the work failed.
    Failed(WorkError),
}

/// A message from the coordinator to an agent.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub enum WorkerCommand {
    /// Accepts the agent's hello.
    Welcome {
        /// Term of the leader.
        term: Term,
        /// Heartbeat interval, in milliseconds.
        heartbeat_ms: u64,
        /// URL of the blob store (`file:///…`), or [`COORDINATOR_BLOB_STORE`].
        blobs: String,
        /// Leases from the hello whose results are still needed. The agent may drop all others.
        #[serde(deserialize_with = "at_most::<_, _, HELLO_LEASES>")]
        leases_to_keep: Vec<(Term, u64)>,
        /// Ranks from the hello that should keep running. The agent must stop all others.
        #[serde(deserialize_with = "at_most::<_, _, HELLO_RANKS>")]
        ranks_to_keep: Vec<HeldRank>,
    },
    /// Rejects the agent's hello.
    Refuse(RemoteError),
    /// Runs a batch of items on the lease's slot.
    Grant {
        /// Lease that covers the items.
        lease: Lease,
        /// Kernel, parameters and inputs to run.
        assignment: Assignment,
        /// Item payloads in lease order, at most [`LEASE_ITEMS`].
        #[serde(deserialize_with = "at_most::<_, _, LEASE_ITEMS>")]
        items: Vec<Vec<u8>>,
    },
    /// Starts a rank of a single-host gang.
    StartRank {
        /// Rank to start, and its slot.
        held: HeldRank,
        /// Roster of the gang.
        roster: Roster,
        /// Kernel, parameters and inputs to run.
        assignment: Assignment,
    },
    /// Stops a rank because its roster was superseded or its job terminated.
    StopRank {
        /// Rank to stop.
        held: HeldRank,
    },
    /// Stops a lease because its job terminated or other workers finished its items.
    StopLease {
        /// Term of the lease.
        term: Term,
        /// Number of the lease within its term.
        number: u64,
    },
    /// Confirms that a report is durable.
    Acknowledge {
        /// Sequence number of the report.
        sequence: u64,
    },
    /// This coordinator is not the leader. Connect to `leader`, or to another coordinator if it is
    /// `None`.
    NotLeader {
        /// Current leader, if known.
        leader: Option<LeaderHint>,
    },
    /// Run a rank of a gang that spans hosts.
    StartRankAcrossHosts {
        /// Rank to start, and its slot.
        held: HeldRank,
        /// Roster of the gang.
        roster: Roster,
        /// Kernel, parameters and inputs to run.
        assignment: Assignment,
        /// Hosts of the gang, in rank order.
        #[serde(deserialize_with = "at_most::<_, _, { GANG_RANKS as usize }>")]
        hosts: Vec<GangHost>,
    },
}

/// First message on a link between two agents of a multi-host gang. After the reply, the stream
/// carries raw data between the ranks.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct LinkRequest {
    /// Identifier of the gang's roster, derived from its secret.
    pub gang: Digest,
    /// Index of the requesting host within the gang.
    pub from: u32,
    /// Index of the target host within the gang.
    pub to: u32,
}

/// Reply to a [`LinkRequest`]: a rank is attached to the other end.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct LinkReady;
