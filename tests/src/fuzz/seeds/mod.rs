//! Seed corpus, generated with the production encoders.
//!
//! Seeds are checked in under `fuzz/corpus/TARGET/` with names that start with [`PREFIX`], so that
//! any fuzzer can use them. A test checks that they are current. The other files there are
//! regression inputs and an identity, whose key cannot be generated reproducibly.

mod calls;
mod clients;
mod entries;
mod events;
mod executors;
mod files;
mod fixtures;
mod peers;
mod raft;
mod workers;

/// File name prefix of generated seeds.
pub const PREFIX: &str = "seed-";

/// A seed input: short name and bytes.
pub type Seed = (&'static str, Vec<u8>);

/// Generates the seeds of a target.
pub fn for_target(target: &str) -> Vec<Seed> {
    match target {
        "worker_report" => workers::worker_reports(),
        "worker_command" => workers::worker_commands(),
        "client_request" => clients::client_requests(),
        "join_request" => clients::join_requests(),
        "client_reply" => clients::client_replies(),
        "executor_command" => executors::executor_commands(),
        "executor_report" => executors::executor_reports(),
        "peer_message" => peers::peer_messages(),
        "peer_reply" => peers::peer_replies(),
        "snapshot_chunks" => peers::snapshots(),
        "raft_message" => raft::raft_messages(),
        "log_record" => raft::logs(),
        "frames" => clients::frames(),
        "batch" => entries::batches(),
        "state" => entries::states(),
        "event" => events::events(),
        "call" => calls::calls(),
        "job_file" => files::job_files(),
        "driver" => files::driver_responses(),
        "text" => files::texts(),
        "cluster_file" => files::cluster_files(),
        "report_file" => files::report_files(),
        "population" => files::populations(),
        "result_plots" => files::results(),
        "npy" => files::arrays(),
        "npz" => files::archives(),
        "idx" => files::idx(),
        "image_file" => files::images(),
        "weights" => files::weights(),
        "checkpoint" => files::checkpoints(),
        _ => Vec::new(),
    }
}
