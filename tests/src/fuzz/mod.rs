//! Fuzz targets for decoders of network, disk and user input. `docs/fuzzing.md` is the guide and
//! lists the decoders without a target.
//!
//! A target accepts arbitrary bytes and must not panic or hang. Decoded values must round-trip, and
//! [`TARGETS`] sets each target's memory limit. The same functions run under libFuzzer (`fuzz/`)
//! and as ordinary tests (`tests/fuzz.rs`), where [`campaign`] feeds them the corpus and inputs
//! from [`mutate`]. [`seeds`] generates the seed corpus, and [`stress`] generates stress inputs too
//! large to check in.

mod artifacts;
pub mod campaign;
mod consensus;
mod coordinator;
mod driver;
mod jobs;
mod kernels;
mod messages;
pub mod mutate;
pub mod seeds;
mod snapshot_chunks;
mod storage;
pub mod stress;
mod strings;
mod zip;

pub use artifacts::{cluster_file, population, report_file, result_plots};
pub use consensus::raft_message;
pub use coordinator::{batch, event, state};
pub use driver::driver;
pub use jobs::{call, job_file};
pub use kernels::{checkpoint, idx, image_file, npy, npz, weights};
pub use messages::{
    client_reply, client_request, executor_command, executor_report, frames, join_request,
    peer_message, peer_reply, worker_command, worker_report,
};
pub use snapshot_chunks::snapshot_chunks;
pub use storage::log_record;
pub use strings::{identity, text};

/// Creates a temporary directory for one input. Uses tmpfs, because creating and removing it on
/// disk takes longer than any decoder.
fn scratch_dir() -> tempfile::TempDir {
    tempfile::tempdir_in("/dev/shm").expect("failed to create a temporary directory in /dev/shm")
}

/// A fuzz target and its resource limits.
#[derive(Debug, Clone, Copy)]
pub struct Target {
    /// Name shared by the target's function, its directory in `fuzz/corpus` and its test.
    pub name: &'static str,
    /// Entry point that runs one input.
    pub run: fn(&[u8]),
    /// Peak memory allowed per input byte, in bytes.
    pub per_byte: usize,
    /// Peak memory allowed in addition to the per-byte allowance, in bytes.
    pub constant: usize,
    /// Number of mutated inputs per test run. Lower for slower targets.
    pub executions: u64,
}

/// Default memory allowance per input byte (goal G10 of the test plan).
pub const PER_BYTE: usize = 16;
/// Per-byte allowance for worker reports, whose lists are short: the bytes, the decoded value, and
/// a second copy of each.
const PER_REPORTED_BYTE: usize = 4;
/// Per-byte allowance for compressed data. Deflate and gzip expand at most 1,032 times, and the
/// output is held up to six times, in a growing buffer and reordered for the network.
const PER_PACKED_BYTE: usize = 6 * 1_032;
/// Per-byte allowance for kernel calls, which workers receive from a trusted coordinator. Results
/// from workers are at most 256 bytes long.
const PER_TRUSTED_BYTE: usize = 100;
/// Per-byte allowance for Raft messages. An entry takes 2 bytes on the wire and 88 in memory, and
/// is held in a growing vector, in the log and in a pending write.
const PER_LOGGED_BYTE: usize = 600;
/// Per-byte allowance for the user's own result and weights files. A two-character number becomes
/// 60 characters of SVG, or 8 bytes in a growing vector.
const PER_OWN_BYTE: usize = 64;
/// Constant allowance for error messages, reader buffers and test harness threads.
const SMALL: usize = 64 << 10;
/// Constant allowance for serde's preallocation: up to 1 MiB per sequence based on its declared
/// length, nested three deep.
const RESERVES: usize = 3 << 20;

/// Constant allowance for a growing list of all workers of the largest cluster.
const LISTS: usize = 24 << 20;

/// All fuzz targets, network decoders first.
pub const TARGETS: &[Target] = &[
    loose(
        "worker_report",
        worker_report,
        PER_REPORTED_BYTE,
        RESERVES,
        40_000,
    ),
    strict("worker_command", worker_command, RESERVES, 60_000),
    strict("client_request", client_request, SMALL, 40_000),
    strict("join_request", join_request, SMALL, 20_000),
    strict("client_reply", client_reply, LISTS, 60_000),
    strict("executor_command", executor_command, RESERVES, 40_000),
    loose(
        "executor_report",
        executor_report,
        PER_REPORTED_BYTE,
        RESERVES,
        40_000,
    ),
    strict("peer_message", peer_message, RESERVES, 40_000),
    strict("peer_reply", peer_reply, SMALL, 40_000),
    strict("snapshot_chunks", snapshot_chunks, RESERVES, 20_000),
    strict("frames", frames, SMALL, 40_000),
    loose(
        "raft_message",
        raft_message,
        PER_LOGGED_BYTE,
        1 << 20,
        6_000,
    ),
    // Covers the redb file and its cached pages.
    strict("log_record", log_record, 64 << 20, 2_000),
    loose("call", call, PER_TRUSTED_BYTE, RESERVES, 40_000),
    strict("driver", driver, 256 << 10, 2_000),
    // Covers a job file with the maximum number of tokens.
    strict("job_file", job_file, 20 << 20, 4_000),
    strict("identity", identity, SMALL, 4_000),
    strict("batch", batch, RESERVES, 40_000),
    strict("state", state, RESERVES, 40_000),
    strict("event", event, SMALL, 40_000),
    strict("text", text, SMALL, 40_000),
    // The file is at most 64 KiB; an empty name takes 3 bytes in it and 24 in memory.
    strict("cluster_file", cluster_file, 2 << 20, 40_000),
    loose("report_file", report_file, PER_OWN_BYTE, SMALL, 4_000),
    strict("population", population, SMALL, 40_000),
    // A few input bytes can request a plot with the maximum of 200,000 filters.
    loose("result_plots", result_plots, PER_OWN_BYTE, 48 << 20, 8_000),
    strict("npy", npy, 256 << 10, 6_000),
    loose("npz", npz, PER_PACKED_BYTE, 256 << 10, 8_000),
    loose("idx", idx, PER_PACKED_BYTE, 256 << 10, 8_000),
    // Small images may have an arbitrarily high compression ratio.
    loose("image_file", image_file, PER_PACKED_BYTE, 16 << 20, 3_000),
    loose("weights", weights, PER_OWN_BYTE, SMALL, 4_000),
    loose("checkpoint", checkpoint, PER_OWN_BYTE, SMALL, 2_000),
];

/// Defines a target with the default per-byte allowance, [`PER_BYTE`].
const fn strict(name: &'static str, run: fn(&[u8]), constant: usize, executions: u64) -> Target {
    Target {
        name,
        run,
        per_byte: PER_BYTE,
        constant,
        executions,
    }
}

/// Defines a target with a custom per-byte allowance.
const fn loose(
    name: &'static str,
    run: fn(&[u8]),
    per_byte: usize,
    constant: usize,
    executions: u64,
) -> Target {
    Target {
        per_byte,
        ..strict(name, run, constant, executions)
    }
}

/// Looks up a target by name.
pub fn target(name: &str) -> Option<Target> {
    TARGETS.iter().copied().find(|target| target.name == name)
}
