//! Argument and result types of the program kernels.

use evoring_protocol::Digest;
use evoring_protocol::bounded::bytes;
use evoring_protocol::work::KernelName;
use serde::{Deserialize, Serialize};

/// Map kernel that runs a program: takes a [`RunCall`] and [`Item`]s, returns [`ProgramResult`]s. Its
/// inputs are the working directory as a tar archive, then the item file; both are optional.
pub const RUN: KernelName = KernelName::new("program.run/2");

/// Maximum size in bytes of a result stored inline in the Raft log; longer results go to a blob.
pub const TEXT_BYTES: usize = 160;

/// Launch mode of a program.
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

/// Tags of the output lines of a [`Start::Pipelined`] program: value, error, start the call's timeout
/// clock, and suspend it during an import.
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

/// Argument of [`RUN`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RunCall {
    /// Program to run on each item.
    pub program: Program,
    /// Whether the first input is the archive of the working directory.
    pub has_folder: bool,
}

/// Gang kernel that runs a program on each rank: takes a [`TrainCall`], returns a [`TrainResult`].
/// Its optional input is the archive of the working directory.
pub const TRAIN: KernelName = KernelName::new("program.train/1");

/// Argument of [`TRAIN`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct TrainCall {
    /// Program to run on each rank.
    pub program: Program,
    /// Whether the input is the archive of the working directory.
    pub has_folder: bool,
    /// Maximum world size.
    pub max_ranks: u32,
}

/// Result of [`TRAIN`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct TrainResult {
    /// Digest of the tar archive of rank 0's output files.
    pub files: Option<Digest>,
}

/// Item of [`RUN`]: JSON on one line.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub enum Item {
    /// Inline JSON text.
    Text(
        #[serde(serialize_with = "bytes::serialize")]
        #[serde(deserialize_with = "bytes::at_most::<_, { usize::MAX }>")]
        Vec<u8>,
    ),
    /// A 0-based line number in the item file, the last input.
    Line(u32),
    /// Inline JSON text for a program that may report intermediate values.
    Watched {
        /// JSON text of the item.
        #[serde(serialize_with = "bytes::serialize")]
        #[serde(deserialize_with = "bytes::at_most::<_, { usize::MAX }>")]
        text: Vec<u8>,
        /// Early-stopping rule for the item.
        watch: StopRule,
    },
}

/// Maximum number of intermediate values per item. They take 4 bytes each of the result's
/// [`TEXT_BYTES`].
pub const INTERMEDIATE_VALUES: usize = 30;

/// Early-stopping rule: an item stops once its best intermediate value so far is worse than the
/// threshold for that step.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub struct StopRule {
    /// Whether higher values are better.
    pub maximize: bool,
    /// Whether the result includes the intermediate values.
    pub report_values: bool,
    /// Threshold for each step, at most [`INTERMEDIATE_VALUES`]. Later steps never stop an item.
    pub limits: Vec<f32>,
}

/// Result of an item of [`RUN`].
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct ProgramResult {
    /// Outcome of the item, which determines the meaning of `text`.
    pub kind: ProgramResultKind,
    /// JSON on one line.
    pub text: Text,
    /// Digest of the tar archive of the program's output files.
    pub files: Option<Digest>,
    /// The first intermediate values of a [`Item::Watched`], at most [`INTERMEDIATE_VALUES`].
    pub intermediate: Vec<f32>,
}

/// Outcome of running a program on an item.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum ProgramResultKind {
    /// The program returned a value.
    Value,
    /// The program reported an error for this item; it is not retried.
    Error,
    /// The item timed out; the text states the limit.
    Timeout,
    /// The item was stopped early; the text is its last intermediate value.
    StoppedEarly,
}

/// Result text, inline or stored in a blob.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Text {
    /// Inline text of at most [`TEXT_BYTES`].
    Inline(
        #[serde(serialize_with = "bytes::serialize")]
        #[serde(deserialize_with = "bytes::at_most::<_, { usize::MAX }>")]
        Vec<u8>,
    ),
    /// A byte range of a blob shared with other results.
    Stored {
        /// Digest of the blob.
        digest: Digest,
        /// Byte offset in the blob.
        at: u64,
        /// Length in bytes.
        bytes: u64,
    },
}
