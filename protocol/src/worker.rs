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

/// Time to wait for the root cause after a gang fails. A rank that lost a peer may report before
/// that peer, which knows the real cause (a corrupt file, a signal). A worker only gets the
/// restarted gang's ranks once a message from it arrives this long after the failure, so that a
/// permanent error does not cost a second attempt.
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
    /// Number of slots on the worker, each of which runs one task at a time.
    pub slots: u32,
    /// Hardware and library fingerprint; workers that share it compute bit-identical results.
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
    /// Gang ranks still running on the worker when it connects, at most [`HELLO_RANKS`].
    #[serde(deserialize_with = "at_most::<_, _, HELLO_RANKS>")]
    pub ranks: Vec<HeldRank>,
}

/// A message from an agent to the coordinator.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub enum WorkerReport {
    /// Handshake that a worker sends first on every connection.
    Hello(Hello),
    /// Heartbeat, sent at the interval set in [`WorkerCommand::Welcome`].
    Heartbeat {
        /// PIDs of the executors, indexed by slot (at most [`WORKER_SLOTS`]); 0 while an executor
        /// is restarting.
        #[serde(deserialize_with = "at_most::<_, _, { WORKER_SLOTS as usize }>")]
        executors: Vec<u32>,
    },
    /// Results or errors of some or all tasks in a leased batch.
    Results {
        /// Sequence number that the coordinator acknowledges.
        sequence: u64,
        /// Lease under which the reported tasks ran.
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
        /// Change in the rank's state: started, checkpointed, finished or failed.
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
        /// Worker slot whose executor process exited.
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
    /// Advertises the address at which other workers reach this one for multi-host training.
    LinkAddress {
        /// Address at which this worker accepts data streams from other hosts of a gang.
        address: SocketAddr,
    },
    /// This worker cannot connect to another worker of a multi-host gang. Delivery is best-effort.
    PeerUnreachable {
        /// Advertised address of the unreachable worker.
        address: SocketAddr,
    },
}

/// Identifies the work that an executor was running.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum RunningWork {
    /// A leased batch of tasks.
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
    /// Accepts a worker's handshake.
    Welcome {
        /// Term of the leader.
        term: Term,
        /// Heartbeat interval, in milliseconds.
        heartbeat_ms: u64,
        /// URL of the blob store (`file:///…`), or [`COORDINATOR_BLOB_STORE`].
        blobs: String,
        /// Leases listed in the worker's handshake that are still needed. It may drop all others.
        #[serde(deserialize_with = "at_most::<_, _, HELLO_LEASES>")]
        leases_to_keep: Vec<(Term, u64)>,
        /// Ranks listed in the worker's handshake that should keep running. It must stop all
        /// others.
        #[serde(deserialize_with = "at_most::<_, _, HELLO_RANKS>")]
        ranks_to_keep: Vec<HeldRank>,
    },
    /// Rejects a worker's handshake.
    Refuse(RemoteError),
    /// Leases a batch of tasks to one of the worker's slots, which runs them.
    Grant {
        /// Lease that authorizes the worker to run the tasks.
        lease: Lease,
        /// Kernel, parameters and inputs to run.
        assignment: Assignment,
        /// Serialized input of each leased task, in order; at most [`LEASE_ITEMS`].
        #[serde(deserialize_with = "at_most::<_, _, LEASE_ITEMS>")]
        items: Vec<Vec<u8>>,
    },
    /// Starts a rank of a single-host gang.
    StartRank {
        /// Rank to start, and its slot.
        held: HeldRank,
        /// Placement of all the gang's ranks, with its rendezvous secret and resume checkpoint.
        roster: Roster,
        /// Kernel, parameters and inputs to run.
        assignment: Assignment,
    },
    /// Stops a rank because its gang is being restarted or its job terminated.
    StopRank {
        /// Rank to stop.
        held: HeldRank,
    },
    /// Stops a leased batch of tasks because its job terminated or other workers finished them.
    StopLease {
        /// Term of the lease.
        term: Term,
        /// Number of the lease within its term.
        number: u64,
    },
    /// Confirms that a worker's report is durably stored and need not be resent.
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
    /// Starts a rank of a multi-host gang.
    StartRankAcrossHosts {
        /// Rank to start, and its slot.
        held: HeldRank,
        /// Placement of all the gang's ranks, with its rendezvous secret and resume checkpoint.
        roster: Roster,
        /// Kernel, parameters and inputs to run.
        assignment: Assignment,
        /// Hosts of the gang, in rank order.
        #[serde(deserialize_with = "at_most::<_, _, { GANG_RANKS as usize }>")]
        hosts: Vec<GangHost>,
    },
}

/// First message on a data stream between two hosts of a gang. After the reply, the stream carries
/// raw data between their ranks.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct LinkRequest {
    /// Identifier of the gang's current run, derived from its rendezvous secret.
    pub gang: Digest,
    /// Index of the requesting host within the gang.
    pub from: u32,
    /// Index of the target host within the gang.
    pub to: u32,
}

/// Reply to a [`LinkRequest`]: a rank on the target host is ready to exchange data.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct LinkReady;
