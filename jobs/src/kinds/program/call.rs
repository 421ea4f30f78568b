//! Argument and result types of the kernels that run user programs on workers.

use evoring_protocol::Digest;
use evoring_protocol::bounded::bytes;
use evoring_protocol::work::KernelName;
use serde::{Deserialize, Serialize};

/// Map kernel that runs a program: takes a [`RunCall`] and [`Item`]s, returns [`ProgramResult`]s. Its
/// inputs are the working directory as a tar archive, then the item file; both are optional.
pub const RUN: KernelName = KernelName::new("program.run/2");

/// Maximum size in bytes of a result stored inline in the Raft log; longer results go to a blob.
pub const TEXT_BYTES: usize = 160;

/// Process model of a user program: one process per work item, or a persistent one.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Start {
    /// A new process is started for each item.
    Each,
    /// A persistent process reads one item per line and writes one result per line.
    Once,
    /// Like [`Start::Once`], but pipelined, with each output line tagged by one of [`CALL_MARKS`].
    /// Used by the Python package's server.
    Pipelined,
}

/// Prefixes of a [`Start::Pipelined`] program's output lines: value, error, start the item's
/// timeout clock, and pause that clock during an import.
pub const CALL_MARKS: [u8; 4] = *b"=!~?";

/// A user program with its environment and resource limits.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Program {
    /// Executable and arguments; not interpreted by a shell.
    pub command: Vec<String>,
    /// Launch mode: per item or persistent.
    pub start: Start,
    /// Environment variables, in addition to the few inherited from the worker.
    pub environment: Vec<(String, String)>,
    /// Time limit per item in milliseconds; `None` for no limit.
    pub timeout_ms: Option<u64>,
    /// Memory limit in bytes for all of the program's processes together.
    pub memory_bytes: Option<u64>,
    /// Thread count passed in `OMP_NUM_THREADS` and similar variables.
    pub threads: u32,
}

/// User program that the [`RUN`] kernel runs on each work item.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RunCall {
    /// Program to run on each item.
    pub program: Program,
    /// Whether the kernel's first input blob is a tar archive of the program's working directory.
    pub has_folder: bool,
}

/// Gang kernel that runs a program on each rank: takes a [`TrainCall`], returns a [`TrainResult`].
/// Its optional input is the archive of the working directory.
pub const TRAIN: KernelName = KernelName::new("program.train/1");

/// User program that the [`TRAIN`] kernel runs on each rank, and its maximum world size.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct TrainCall {
    /// Program to run on each rank.
    pub program: Program,
    /// Whether the kernel's input blob is a tar archive of the program's working directory.
    pub has_folder: bool,
    /// Maximum world size.
    pub max_ranks: u32,
}

/// Output files of a distributed user program run by [`TRAIN`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct TrainResult {
    /// Digest of the tar archive of rank 0's output files.
    pub files: Option<Digest>,
}

/// One input for a user program run by [`RUN`]: a line of JSON.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub enum Item {
    /// Program input given inline as JSON text.
    Text(
        #[serde(serialize_with = "bytes::serialize")]
        #[serde(deserialize_with = "bytes::at_most::<_, { usize::MAX }>")]
        Vec<u8>,
    ),
    /// Program input given as a 0-based line number in the job's uploaded item file.
    Line(u32),
    /// Inline JSON input for a program that may report intermediate values and be stopped early.
    Watched {
        /// JSON text of the item.
        #[serde(serialize_with = "bytes::serialize")]
        #[serde(deserialize_with = "bytes::at_most::<_, { usize::MAX }>")]
        text: Vec<u8>,
        /// Early-stopping rule for the item.
        watch: StopRule,
    },
}

/// Maximum intermediate values (for early stopping) that a program may report per item. Each takes
/// 4 bytes of the result's [`TEXT_BYTES`].
pub const INTERMEDIATE_VALUES: usize = 30;

/// Early-stopping rule: an item stops once its best intermediate value so far is worse than the
/// threshold for that step.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub struct StopRule {
    /// Whether higher values are better.
    pub maximize: bool,
    /// Whether the item's result includes the intermediate values that the program reported.
    pub report_values: bool,
    /// Early-stopping threshold per step, for at most the first [`INTERMEDIATE_VALUES`] steps.
    pub limits: Vec<f32>,
}

/// Output of a user program for one work item.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct ProgramResult {
    /// Outcome of the item, which determines the meaning of `text`.
    pub kind: ProgramResultKind,
    /// Value or error message that the program returned, as one line of JSON.
    pub text: Text,
    /// Digest of the tar archive of the program's output files.
    pub files: Option<Digest>,
    /// First intermediate values, at most [`INTERMEDIATE_VALUES`], reported for early stopping.
    pub intermediate: Vec<f32>,
}

/// Outcome of running a program on an item.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum ProgramResultKind {
    /// The user program returned a value for the item.
    Value,
    /// The program reported an error for this item; it is not retried.
    Error,
    /// The program timed out on the item; the result text states the time limit.
    Timeout,
    /// The item was stopped early; the text is its last intermediate value.
    StoppedEarly,
}

/// Text of a user program's result, inline or stored in a blob.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Text {
    /// Result text of at most [`TEXT_BYTES`], stored inline.
    Inline(
        #[serde(serialize_with = "bytes::serialize")]
        #[serde(deserialize_with = "bytes::at_most::<_, { usize::MAX }>")]
        Vec<u8>,
    ),
    /// Long result text, stored as a byte range of a blob shared with other results.
    Stored {
        /// Digest of the blob that holds the result text.
        digest: Digest,
        /// Byte offset of the result text in its blob.
        at: u64,
        /// Length of the result text in bytes.
        bytes: u64,
    },
}
