//! The executor: computes for one slot, in a process of its own. `evoring-executor` serves the kernels that
//! need no libtorch; `evoring-executor-torch` calls [`serve`] with a [`Backend`] that adds the built-in methods.
//!
//! The agent starts it with a socket (file descriptor 3) and a lifeline (4), tells it what to run
//! one piece after the other, and gets reports. It never uses the network and holds no key. A
//! panic of a kernel is reported; the process then ends with `EXIT_PANIC` and the agent starts a
//! fresh one.

mod backend;
mod inbox;
mod inherited;
mod items;
mod outbox;
mod own_time;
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
use evoring_runtime::step_loop::Kept;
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

/// After so long without work, nothing is kept for more of it.
const REST_AFTER: Duration = Duration::from_secs(2);
/// The state of an interrupted rank waits so long for the gang's next roster.
const KEPT: Duration = Duration::from_secs(60);
/// A kernel panicked.
const EXIT_PANIC: u8 = 70;

/// Computes for one slot of a worker; started by `evoring-worker` alone.
#[derive(Debug, Parser)]
#[command(version)]
struct Arguments {
    /// Number of the slot, for messages
    #[arg(long)]
    slot: u32,
    /// Folder of this executor alone
    #[arg(long, value_name = "DIR")]
    scratch: PathBuf,
}

/// Serves the agent that started this process, with these kernels, until it closes the connection.
pub fn serve(backend: Backend) -> ExitCode {
    let arguments = Arguments::parse();
    let slot = arguments.slot;
    match run(arguments, backend) {
        Ok(End::Dismissed) => ExitCode::SUCCESS,
        Ok(End::Panicked) => ExitCode::from(EXIT_PANIC),
        Err(error) => {
            eprintln!("executor of slot {slot}: {error:#}");
            ExitCode::FAILURE
        }
    }
}

/// Why the executor ends.
enum End {
    /// The agent closed the socket.
    Dismissed,
    /// A kernel panicked; libtorch's state is not to be trusted any more.
    Panicked,
}

fn run(arguments: Arguments, backend: Backend) -> anyhow::Result<End> {
    let (socket, lifeline) = inherited::take()?;
    hold_lifeline(lifeline)?;
    // In case the watching thread never runs. The agent starts executors from its main
    // thread, with which it ends; whoever starts them otherwise must stay as long.
    set_parent_process_death_signal(Some(Signal::KILL))
        .context("ask for a signal at the agent's end")?;
    let socket = UnixStream::from(socket);
    let (outbox, writer) = outbox::open(socket.try_clone().context("the socket to the agent")?)?;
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
        match tasks.recv_timeout(REST_AFTER) {
            Ok(task) if executor.run(&task) => {}
            Ok(_) => break End::Panicked,
            Err(RecvTimeoutError::Timeout) => executor.rest(),
            // The agent closed the socket.
            Err(RecvTimeoutError::Disconnected) => break End::Dismissed,
        }
    };
    drop(executor);
    // All that was reported must be on its way before the process ends.
    let _ = writer.join();
    Ok(end)
}

/// Ends this process with the agent, whatever it is doing.
fn hold_lifeline(lifeline: OwnedFd) -> anyhow::Result<()> {
    let wait = move || {
        let mut pipe = std::fs::File::from(lifeline);
        loop {
            match pipe.read(&mut [0; 16]) {
                Ok(1..) => {}
                Err(error) if error.kind() == std::io::ErrorKind::Interrupted => {}
                // A signal, because exit handlers of libraries could wait for threads that compute.
                Ok(0) | Err(_) => {
                    let _ = kill_process(getpid(), Signal::KILL);
                }
            }
        }
    };
    std::thread::Builder::new()
        .name("lifeline".to_owned())
        .spawn(wait)
        .context("start the thread that watches the agent")?;
    Ok(())
}

/// What lives from one piece of work to the next.
struct Executor {
    slot: u32,
    scratch: PathBuf,
    backend: Backend,
    maps: MapKernels,
    outbox: Outbox,
    /// Where the last rank that was interrupted stood, whose it was, and since when it waits.
    kept: Option<(JobId, DemandId, Kept, Instant)>,
    /// Whose items ran last.
    last_job: Option<JobId>,
}

impl Executor {
    /// Lets go of what nobody came back for.
    fn rest(&mut self) {
        self.maps.rest(None);
        self.kept.take_if(|(.., since)| since.elapsed() >= KEPT);
    }

    /// Runs one piece of work and reports its end; `false` after a panic.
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
                let piece = items::Piece {
                    task: *number,
                    work: work(assignment, inputs, &folder),
                    job: assignment.job,
                    items,
                };
                *kept = None;
                // A program's process and folder are one job's: the next one may have another owner.
                if self.last_job.replace(assignment.job) != Some(assignment.job) {
                    maps.rest(None);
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
                let piece = rank::Piece {
                    task: *number,
                    work: work(assignment, inputs, &folder),
                    assignment,
                    member,
                    resume: resume.as_ref(),
                };
                maps.rest(None);
                let gang = (assignment.job, assignment.demand);
                let of_gang =
                    |(job, demand, ..): &(JobId, DemandId, Kept, Instant)| (*job, *demand) == gang;
                let mut own = kept.take().filter(of_gang).map(|(_, _, kept, _)| kept);
                let outcome = rank::run(piece, *backend, scratch, outbox, &mut own, &task.stop);
                *kept = own.map(|own| (gang.0, gang.1, own, Instant::now()));
                outcome
            }
            // The inbox answers these itself.
            ExecutorCommand::Stop { .. } => Ok(()),
        };
        if let Err(message) = &result {
            eprintln!(
                "executor of slot {}: task {}: panic: {message}",
                self.slot, task.number
            );
        }
        result.is_ok()
    }
}

/// An assignment as kernels see it.
fn work<'a>(assignment: &'a Assignment, inputs: &'a [PathBuf], scratch: &'a Path) -> Work<'a> {
    Work {
        kernel: &assignment.kernel,
        payload: &assignment.payload,
        inputs,
        digests: &assignment.inputs,
        scratch,
    }
}
