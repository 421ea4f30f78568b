//! `evoring-worker`: the agent process of a host.

use anyhow::Context as _;
use clap::error::ErrorKind;
use clap::{ArgGroup, Parser};
use evoring_protocol::byte_size::{EXPECTED_BYTES, parse_bytes};
use evoring_protocol::client::is_address;
use evoring_protocol::limits::WORKER_SLOTS;
use evoring_protocol::{EXIT_CONFIG, WorkerId};
use evoring_worker::agent::shell::cluster::Address;
use evoring_worker::agent::shell::gpus;
use evoring_worker::agent::shell::run::{ConfigError, Settings, run};
use std::fs::File;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::process::ExitCode;
use tokio::io::AsyncReadExt;
use tokio::signal::unix::{SignalKind, signal};

/// Runs the executors of one host and connects them to the coordinator.
#[derive(Debug, Parser)]
#[command(version, group = ArgGroup::new("where").required(true).multiple(true).args(["coordinator", "announce"]))]
struct Arguments {
    /// Name of this worker, as in its certificate
    #[arg(long)]
    name: String,
    /// Working directory of this agent
    #[arg(long, value_name = "DIR")]
    dir: PathBuf,
    /// Directory with certificate.pem, key.pem and authority.pem
    #[arg(long, value_name = "DIR")]
    identity: PathBuf,
    /// Address of a coordinator; can be repeated
    #[arg(long, value_name = "HOST:PORT", value_parser = host_and_port)]
    coordinator: Vec<String>,
    /// File in which a coordinator publishes its address; can be repeated
    #[arg(long, value_name = "FILE")]
    announce: Vec<PathBuf>,
    /// Number of slots, each with one executor process [default: 1, or one per GPU with --gpus]
    #[arg(long, value_parser = clap::value_parser!(u32).range(1..=i64::from(WORKER_SLOTS)))]
    slots: Option<u32>,
    /// Assign a GPU to each slot; GPUs are shared if there are more slots than GPUs
    #[arg(long)]
    gpus: bool,
    /// Address for /metrics, /healthz and /readyz
    #[arg(long, value_name = "ADDRESS:PORT", default_value = "127.0.0.1:0")]
    http: SocketAddr,
    /// Address at which other workers reach this one for multi-host training; port 0 picks a free
    /// port
    #[arg(long, value_name = "ADDRESS:PORT", value_parser = parse_advertised_address)]
    listen: Option<SocketAddr>,
    /// Blob store of a coordinator on this machine (file:///DIR), read directly instead of over the
    /// network
    #[arg(long, value_name = "URL")]
    local_blobs: Option<String>,
    /// Sandbox policy for user programs (docs/security.md); auto uses a sandbox if bubblewrap is
    /// installed
    #[arg(long, value_name = "RULE", env = "EVORING_SANDBOX", value_parser = ["required", "auto", "off"], default_value = "auto")]
    sandbox: String,
    /// Memory limit per program, such as "8 GB"; caps any limit set by the job
    #[arg(long, value_name = "SIZE", env = "EVORING_MEMORY", value_parser = memory)]
    program_memory: Option<u64>,
    /// Limit on processes and threads per sandboxed program
    #[arg(long, value_name = "N", env = "EVORING_PROCESSES", value_parser = clap::value_parser!(u32).range(1..), default_value_t = 4_096)]
    program_processes: u32,
    /// Inherited pipe descriptor; the worker exits when it reaches EOF
    #[arg(long, value_name = "N")]
    lifeline_fd: Option<u32>,
}

fn memory(text: &str) -> Result<u64, String> {
    parse_bytes(text).ok_or_else(|| format!("expected {EXPECTED_BYTES} (EVORING_MEMORY)"))
}

fn host_and_port(text: &str) -> Result<String, String> {
    match is_address(text) {
        true => Ok(text.to_owned()),
        false => Err("expected HOST:PORT or [IPV6]:PORT".to_owned()),
    }
}

/// Parses an address that other workers can connect to, rejecting wildcard IPs.
fn parse_advertised_address(text: &str) -> Result<SocketAddr, String> {
    match text.parse::<SocketAddr>() {
        Ok(address) if !address.ip().is_unspecified() => Ok(address),
        _ => Err(
            "expected ADDRESS:PORT, an address at which the other workers reach this one"
                .to_owned(),
        ),
    }
}

fn main() -> ExitCode {
    tracing_subscriber::fmt()
        .with_writer(std::io::stderr)
        .with_ansi(false)
        // An unwritable standard error (full disk, closed pipe) must not terminate the process.
        .log_internal_errors(false)
        .with_env_filter(
            tracing_subscriber::EnvFilter::try_from_default_env().unwrap_or_else(|_| "info".into()),
        )
        .init();
    let arguments = match Arguments::try_parse() {
        Ok(arguments) => arguments,
        // A restart cannot fix an invalid value, such as a bad EVORING_MEMORY.
        Err(error)
            if matches!(
                error.kind(),
                ErrorKind::ValueValidation | ErrorKind::InvalidValue
            ) =>
        {
            eprint!("{error}");
            return ExitCode::from(EXIT_CONFIG);
        }
        Err(error) => error.exit(),
    };
    match start(arguments) {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("evoring-worker: {error:#}");
            match error.is::<ConfigError>() {
                true => ExitCode::from(EXIT_CONFIG),
                false => ExitCode::FAILURE,
            }
        }
    }
}

fn start(arguments: Arguments) -> anyhow::Result<()> {
    let announced = arguments.announce.into_iter().map(Address::Announced);
    let fixed = arguments.coordinator.into_iter().map(Address::Named);
    let gpus = match arguments.gpus {
        true => gpus::assign_to_slots(arguments.slots)
            .map_err(|error| ConfigError(error.to_string()))?,
        false => Vec::new(),
    };
    let settings = Settings {
        worker: WorkerId::new(&arguments.name)?,
        dir: arguments.dir,
        identity: arguments.identity,
        coordinators: announced.chain(fixed).collect(),
        slots: match gpus.len() {
            0 => arguments.slots.unwrap_or(1),
            slots => slots as u32,
        },
        gpus,
        http: arguments.http,
        listen: arguments.listen,
        local_blob_store: arguments.local_blobs,
        sandbox: arguments.sandbox,
        program_bytes: arguments.program_memory,
        program_processes: arguments.program_processes,
    };
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .worker_threads(2)
        .enable_all()
        .build()?;
    let lifeline = arguments.lifeline_fd.map(open_lifeline).transpose()?;
    let outcome = runtime.block_on(async {
        let mut terminate = signal(SignalKind::terminate()).context("SIGTERM")?;
        let mut interrupt = signal(SignalKind::interrupt()).context("SIGINT")?;
        let stop = async move {
            tokio::select! {
                biased;
                _ = terminate.recv() => {}
                _ = interrupt.recv() => {}
                () = lifeline_closed(lifeline) => {}
            }
        };
        run(settings, stop).await
    });
    // Do not wait for background threads: the executors that they wait for are already killed.
    runtime.shutdown_background();
    outcome
}

/// Reopens an inherited pipe through `/proc`, to avoid taking ownership of a raw descriptor.
fn open_lifeline(descriptor: u32) -> anyhow::Result<File> {
    let path = format!("/proc/self/fd/{descriptor}");
    File::open(&path).with_context(|| format!("--lifeline-fd {descriptor}: {path}"))
}

/// Completes when the pipe inherited from the parent process closes, or never if there is none.
async fn lifeline_closed(lifeline: Option<File>) {
    let Some(lifeline) = lifeline else {
        return std::future::pending().await;
    };
    let mut lifeline = tokio::fs::File::from_std(lifeline);
    let mut buffer = [0u8; 64];
    while matches!(lifeline.read(&mut buffer).await, Ok(count) if count > 0) {}
}
