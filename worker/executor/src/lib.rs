//! The executor: the process that computes for one worker slot. `evoring-executor` has the kernels
//! that need no libtorch; `evoring-executor-torch` calls [`serve`] with a [`Backend`] that adds the
//! built-in methods.
//!
//! The worker's agent starts it with a socket (file descriptor 3) and a pipe that signals the
//! agent's exit (4), sends it one task at a time, and receives reports. It never uses the network
//! and holds no key. After reporting a kernel panic it exits with `EXIT_PANIC`, and the agent
//! restarts it.

mod backend;
mod compute_time;
mod inbox;
mod inherited;
mod items;
mod outbox;
mod panic;
mod rank;
mod scratch;

pub use backend::{Backend, GpuAllReduce};

use anyhow::Context as _;
use clap::Parser;
use evoring_protocol::executor::{ExecutorCommand, ExecutorReport};
use evoring_protocol::work::Assignment;
use evoring_protocol::{DemandId, JobId};
use evoring_runtime::kernel::{MapKernels, Work};
use evoring_runtime::step_loop::RetainedState;
use inbox::Task;
use outbox::Outbox;
use rustix::process::{Signal, getpid, kill_process, set_parent_process_death_signal};
use std::io::Read as _;
use std::os::fd::OwnedFd;
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::sync::mpsc::RecvTimeoutError;
use std::time::{Duration, Instant};

/// Idle time after which cached kernel state is released.
const IDLE_TIMEOUT: Duration = Duration::from_secs(2);
/// Time for which an interrupted rank's training state stays in memory for a gang restart.
const RANK_STATE_TTL: Duration = Duration::from_secs(60);
/// Exit code after a kernel panic.
const EXIT_PANIC: u8 = 70;

/// Runs kernels for one worker slot; started only by `evoring-worker`.
#[derive(Debug, Parser)]
#[command(version)]
struct Arguments {
    /// Slot index, used in log messages
    #[arg(long)]
    slot: u32,
    /// Scratch directory private to this executor
    #[arg(long, value_name = "DIR")]
    scratch: PathBuf,
}

/// Runs tasks from the parent agent with the given kernels until the agent closes the connection.
pub fn serve(backend: Backend) -> ExitCode {
    let arguments = Arguments::parse();
    let slot = arguments.slot;
    match run(arguments, backend) {
        Ok(ExitReason::Disconnected) => ExitCode::SUCCESS,
        Ok(ExitReason::Panicked) => ExitCode::from(EXIT_PANIC),
        Err(error) => {
            eprintln!("executor (slot {slot}): {error:#}");
            ExitCode::FAILURE
        }
    }
}

/// Reason for the executor's exit.
enum ExitReason {
    /// The agent closed the socket.
    Disconnected,
    /// A kernel panicked, so libtorch's state may be corrupt.
    Panicked,
}

fn run(arguments: Arguments, backend: Backend) -> anyhow::Result<ExitReason> {
    let (socket, lifeline) = inherited::take()?;
    watch_lifeline(lifeline)?;
    // Fallback in case the lifeline thread is never scheduled. The signal fires when the parent
    // *thread* exits: the agent spawns executors from its main thread, and any other parent must
    // keep its spawning thread alive.
    set_parent_process_death_signal(Some(Signal::KILL))
        .context("cannot set the parent-death signal")?;
    let socket = UnixStream::from(socket);
    let (outbox, writer) = outbox::open(
        socket
            .try_clone()
            .context("cannot duplicate the agent socket")?,
    )?;
    let tasks = inbox::open(socket)?;
    let has_cuda = (backend.initialize)();
    outbox.report(ExecutorReport::Ready {
        numerics: evoring_runtime::numerics_class(),
        kernels: backend
            .kernels
            .iter()
            .copied()
            .flatten()
            .filter(|kernel| kernel.gpu.is_offered(has_cuda))
            .map(|kernel| kernel.name.clone())
            .collect(),
    });
    let mut executor = Executor {
        slot: arguments.slot,
        scratch: arguments.scratch,
        backend,
        maps: MapKernels::new(backend.kernels),
        outbox,
        kept: None,
        last_job: None,
    };
    let end = loop {
        match tasks.recv_timeout(IDLE_TIMEOUT) {
            Ok(task) if executor.run(&task) => {}
            Ok(_) => break ExitReason::Panicked,
            Err(RecvTimeoutError::Timeout) => executor.release_idle_state(),
            // The agent closed the socket.
            Err(RecvTimeoutError::Disconnected) => break ExitReason::Disconnected,
        }
    };
    drop(executor);
    // Flush all reports before the process exits.
    let _ = writer.join();
    Ok(end)
}

/// Spawns a thread that kills this process as soon as the agent exits.
fn watch_lifeline(lifeline: OwnedFd) -> anyhow::Result<()> {
    let wait = move || {
        let mut pipe = std::fs::File::from(lifeline);
        loop {
            match pipe.read(&mut [0; 16]) {
                Ok(1..) => {}
                Err(error) if error.kind() == std::io::ErrorKind::Interrupted => {}
                // Use SIGKILL, because library exit handlers could block on compute threads.
                Ok(0) | Err(_) => {
                    let _ = kill_process(getpid(), Signal::KILL);
                }
            }
        }
    };
    std::thread::Builder::new()
        .name("lifeline".to_owned())
        .spawn(wait)
        .context("cannot spawn the lifeline thread")?;
    Ok(())
}

/// Executor state that persists across tasks.
struct Executor {
    slot: u32,
    scratch: PathBuf,
    backend: Backend,
    maps: MapKernels,
    outbox: Outbox,
    /// Job ID, gang ID, training state and interruption time of the last interrupted rank.
    kept: Option<(JobId, DemandId, RetainedState, Instant)>,
    /// ID of the job whose items ran most recently.
    last_job: Option<JobId>,
}

impl Executor {
    /// Releases cached kernel state, and retained rank state that has expired.
    fn release_idle_state(&mut self) {
        self.maps.release_except(None);
        self.kept
            .take_if(|(.., since)| since.elapsed() >= RANK_STATE_TTL);
    }

    /// Runs one task and reports its completion. Returns `false` if a kernel panicked.
    fn run(&mut self, task: &Task) -> bool {
        let Self {
            scratch,
            backend,
            maps,
            outbox,
            kept,
            ..
        } = self;
        let folder = scratch.join(format!("task-{}", task.number));
        let result = match &task.command {
            ExecutorCommand::RunItems {
                task: number,
                assignment,
                inputs,
                items,
            } => {
                let piece = items::ItemsTask {
                    task: *number,
                    work: work(assignment, inputs, &folder),
                    job: assignment.job,
                    items,
                };
                *kept = None;
                // Never reuse a user program's process or directory across jobs: the next job may
                // have a different owner.
                if self.last_job.replace(assignment.job) != Some(assignment.job) {
                    maps.release_except(None);
                }
                items::run(piece, maps, scratch, outbox, &task.stop)
            }
            ExecutorCommand::RunRank {
                task: number,
                assignment,
                inputs,
                rank,
                world_size,
                secret,
                resume,
                hosts,
                links,
            } => {
                let member = rank::Member {
                    rank: rank.0,
                    world_size: *world_size,
                    secret: *secret,
                    hosts,
                    links,
                };
                let piece = rank::RankTask {
                    task: *number,
                    work: work(assignment, inputs, &folder),
                    assignment,
                    member,
                    resume: resume.as_ref(),
                };
                maps.release_except(None);
                let gang = (assignment.job, assignment.demand);
                let of_gang = |(job, demand, ..): &(JobId, DemandId, RetainedState, Instant)| {
                    (*job, *demand) == gang
                };
                let mut own = kept.take().filter(of_gang).map(|(_, _, kept, _)| kept);
                let outcome = rank::run(piece, *backend, scratch, outbox, &mut own, &task.stop);
                *kept = own.map(|own| (gang.0, gang.1, own, Instant::now()));
                outcome
            }
            // Stop commands are handled by the inbox thread.
            ExecutorCommand::Stop { .. } => Ok(()),
        };
        if let Err(message) = &result {
            eprintln!(
                "executor (slot {}): task {}: panic: {message}",
                self.slot, task.number
            );
        }
        result.is_ok()
    }
}

/// Builds a kernel's execution context from the coordinator's assignment and local input paths.
fn work<'a>(assignment: &'a Assignment, inputs: &'a [PathBuf], scratch: &'a Path) -> Work<'a> {
    Work {
        kernel: &assignment.kernel,
        payload: &assignment.payload,
        inputs,
        digests: &assignment.inputs,
        scratch,
    }
}
