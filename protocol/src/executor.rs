//! Messages between a worker's agent and its executor (compute) processes, over a socket inherited
//! as file descriptor 3. Descriptor 4 is a pipe whose EOF means that the agent has exited.

use crate::bounded::at_most;
use crate::limits::{GANG_RANKS, INPUTS, KERNELS, LEASE_ITEMS};
use crate::numerics::NumericsClass;
use crate::work::{Assignment, GangHost, ItemOutcome, KernelName, Progress, WorkError};
use crate::{ItemIndex, Rank, Step};
use serde::{Deserialize, Serialize};
use std::path::PathBuf;
use std::time::Duration;

/// Maximum interval between reports from an executor, even while it is computing.
pub const EXECUTOR_HEARTBEAT_INTERVAL: Duration = Duration::from_secs(1);
/// Time without a report after which the agent kills an executor, which has probably been stopped
/// by a signal or starved of memory.
pub const EXECUTOR_TIMEOUT: Duration = Duration::from_secs(10);

/// A command from the agent to an executor. An executor runs one task at a time, identified by
/// `task`.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub enum ExecutorCommand {
    /// Makes the executor run a batch of independent work items sequentially.
    RunItems {
        /// ID of the task.
        task: u64,
        /// Kernel, parameters and inputs to run.
        assignment: Assignment,
        /// Local paths of `assignment.inputs`, in the same order; at most [`INPUTS`].
        #[serde(deserialize_with = "at_most::<_, _, INPUTS>")]
        inputs: Vec<PathBuf>,
        /// Index and payload of each item, at most [`LEASE_ITEMS`].
        #[serde(deserialize_with = "at_most::<_, _, LEASE_ITEMS>")]
        items: Vec<(ItemIndex, Vec<u8>)>,
    },
    /// Runs one rank of a gang.
    RunRank {
        /// ID of the task.
        task: u64,
        /// Kernel, parameters and inputs to run.
        assignment: Assignment,
        /// Local paths of `assignment.inputs`, in the same order; at most [`INPUTS`].
        #[serde(deserialize_with = "at_most::<_, _, INPUTS>")]
        inputs: Vec<PathBuf>,
        /// Rank that this executor runs.
        rank: Rank,
        /// Number of ranks in the gang.
        world_size: u32,
        /// Secret with which the gang's ranks find and authenticate each other.
        secret: [u8; 32],
        /// Step and local path of the checkpoint to resume from.
        resume: Option<(Step, PathBuf)>,
        /// Hosts of a multi-host gang, in rank order. Empty for a single-host gang.
        #[serde(deserialize_with = "at_most::<_, _, { GANG_RANKS as usize }>")]
        hosts: Vec<GangHost>,
        /// Name of the abstract Unix socket through which the agent links this rank to other hosts.
        links: String,
    },
    /// Stops a task as soon as possible. The executor still sends the task's final report.
    Stop {
        /// ID of the task to stop.
        task: u64,
    },
}

/// A report from an executor to its agent.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub enum ExecutorReport {
    /// First message from an executor: it has started and is ready for work.
    Ready {
        /// Hardware and library fingerprint; executors that share it compute bit-identical results.
        numerics: NumericsClass,
        /// Kernels that the executor supports, at most [`KERNELS`].
        #[serde(deserialize_with = "at_most::<_, _, KERNELS>")]
        kernels: Vec<KernelName>,
    },
    /// Results or errors of some work items in the executor's current batch.
    Items {
        /// ID of the task.
        task: u64,
        /// One outcome per item, at most [`LEASE_ITEMS`].
        #[serde(deserialize_with = "at_most::<_, _, LEASE_ITEMS>")]
        outcomes: Vec<ItemOutcome>,
    },
    /// Results of items that produced files. The agent must upload the files to the blob store; the
    /// results already contain their digests.
    ItemFiles {
        /// ID of the task.
        task: u64,
        /// At most [`LEASE_ITEMS`] item results of at most [`crate::limits::RESULT_BYTES`] bytes
        /// each.
        #[serde(deserialize_with = "at_most::<_, _, LEASE_ITEMS>")]
        results: Vec<(ItemIndex, Vec<u8>)>,
        /// Output files that the agent must upload to the blob store, at most [`INPUTS`].
        #[serde(deserialize_with = "at_most::<_, _, INPUTS>")]
        files: Vec<PathBuf>,
    },
    /// The executor has reported all work items of its batch, or the batch was stopped.
    ItemsDone {
        /// ID of the task.
        task: u64,
    },
    /// Training progress of a rank.
    Progress {
        /// ID of the task.
        task: u64,
        /// Current progress of the task.
        progress: Progress,
    },
    /// A checkpoint was written to `path` and must be moved to the blob store.
    Checkpoint {
        /// ID of the task.
        task: u64,
        /// Number of completed training steps.
        step: Step,
        /// Checkpoint file in the executor's working directory.
        path: PathBuf,
    },
    /// The rank finished. The agent must upload the files in `blobs` to the blob store; `result`
    /// already contains their digests.
    RankFinished {
        /// ID of the task.
        task: u64,
        /// Encoded result, at most [`crate::limits::RESULT_BYTES`] bytes.
        result: Vec<u8>,
        /// Files to store (rank 0 only; the other ranks computed the same bytes), at most [`INPUTS`].
        #[serde(deserialize_with = "at_most::<_, _, INPUTS>")]
        blobs: Vec<PathBuf>,
    },
    /// The rank stopped without a result.
    RankFailed {
        /// ID of the task.
        task: u64,
        /// Error that stopped the rank.
        error: WorkError,
    },
    /// A kernel panicked. The executor reports the error next and then exits. The task's remaining
    /// items do not count as failed, and the agent must not send further commands.
    Panicked {
        /// ID of the task.
        task: u64,
    },
    /// Executor heartbeat, sent after [`EXECUTOR_HEARTBEAT_INTERVAL`] without any other report.
    Alive,
    /// A log line from the executor, shown by `evoring logs`.
    Log {
        /// ID of the task.
        task: u64,
        /// Text of the log line.
        line: String,
    },
}
