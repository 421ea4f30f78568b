//! The coordinator process.

use clap::Parser as _;
use evoring_coordinator::consensus::StopReason;
use evoring_coordinator::shell::{Settings, run};
use std::process::ExitCode;
use tracing_subscriber::EnvFilter;

/// Returns the number of Tokio worker threads: half the cores, because consensus, the log and the
/// core have dedicated threads.
fn worker_threads() -> usize {
    let cores = std::thread::available_parallelism().map_or(2, usize::from);
    (cores / 2).clamp(1, 8)
}

#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

fn main() -> ExitCode {
    let settings = Settings::parse();
    let filter = EnvFilter::try_from_default_env().unwrap_or_else(|_| EnvFilter::new("info"));
    tracing_subscriber::fmt()
        .with_ansi(false)
        // An unwritable stderr (full disk, closed pipe) must not terminate the process.
        .log_internal_errors(false)
        .with_env_filter(filter)
        .with_writer(std::io::stderr)
        .init();
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .worker_threads(worker_threads())
        .enable_all()
        .build();
    let outcome = match runtime {
        Ok(runtime) => runtime.block_on(run(settings)),
        Err(error) => Err(error.into()),
    };
    match outcome {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("evoring-coordinator: {error:#}");
            match error.downcast_ref() {
                Some(StopReason::Removed) => ExitCode::from(evoring_protocol::EXIT_REMOVED),
                Some(StopReason::LogLost(_) | StopReason::Membership { .. }) => {
                    ExitCode::from(evoring_protocol::EXIT_CONFIG)
                }
                None => ExitCode::FAILURE,
            }
        }
    }
}
