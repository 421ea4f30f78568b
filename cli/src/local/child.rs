//! Supervision of one child process: spawning, logging, restarting and stopping.
//!
//! CHILD-1: a child's standard input is a pipe whose write end only this process holds
//! (close-on-exec, so no child inherits it). However this process exits, the child reads end of
//! file and exits too.

use super::lines::LineSplitter;
use super::log::BoundedLog;
use super::restart::{RestartPolicy, Verdict};
use evoring_protocol::{EXIT_CONFIG, EXIT_REMOVED};
use rustix::process::{Pid, Signal};
use std::ffi::OsString;
use std::fmt;
use std::io::PipeReader;
use std::os::fd::OwnedFd;
use std::path::PathBuf;
use std::process::{ExitStatus, Stdio};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};
use tokio::io::AsyncReadExt;
use tokio::process::{Child, Command};
use tokio::sync::{mpsc, watch};

/// Grace period between SIGTERM and SIGKILL.
const GRACE: Duration = Duration::from_secs(3);
/// Time to wait for an exited child's remaining output; grandchildren may hold the pipe open.
const DRAIN: Duration = Duration::from_millis(200);

/// Shutdown request for a local cluster's child processes, in order of urgency.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Stop {
    /// No shutdown is requested; child processes keep running.
    No,
    /// SIGTERM first, SIGKILL after a grace period.
    Graceful,
    /// SIGKILL immediately.
    Now,
}

/// Description of a child process to start.
#[derive(Debug, Clone)]
pub struct ChildSpec {
    /// Name of the child process in messages and logs.
    pub name: String,
    /// Path of the child process's executable.
    pub program: PathBuf,
    /// Command-line arguments of the child process.
    pub arguments: Vec<OsString>,
    /// Path of the file that receives the child process's output.
    pub log: PathBuf,
    /// Whether to also print the child's output, prefixed with its name.
    pub prints_log: bool,
}

/// Lifecycle event of a child process.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ChildEvent {
    /// The child process was started.
    Started {
        /// Name of the child process.
        name: String,
        /// Process ID.
        process: u32,
    },
    /// The child exited unexpectedly and will be restarted.
    Died {
        /// Name of the child process.
        name: String,
        /// Exit status or signal.
        status: String,
    },
    /// A coordinator process exited because it was removed from the Raft group.
    Removed {
        /// Name of the child process.
        name: String,
    },
    /// The child will not be restarted: it crashed too often or reported a configuration error.
    GaveUp {
        /// Name of the child process.
        name: String,
        /// Error message, including the child's last log lines.
        message: String,
    },
}

impl fmt::Display for ChildEvent {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Started { name, process } => write!(f, "{name} runs as process {process}"),
            Self::Died { name, status } => write!(f, "{name} exited ({status}), restarting"),
            Self::Removed { name } => write!(f, "{name} was removed from the group and has exited"),
            Self::GaveUp { message, .. } => f.write_str(message),
        }
    }
}

/// Runs and restarts a child until `stop` is set, it crashes too often, or it exits with
/// [`EXIT_CONFIG`] or [`EXIT_REMOVED`].
pub async fn supervise(
    spec: ChildSpec,
    lifeline: PipeReader,
    mut stop: watch::Receiver<Stop>,
    events: mpsc::UnboundedSender<ChildEvent>,
) {
    let mut policy = RestartPolicy::default();
    let began = Instant::now();
    let printed_as = spec.prints_log.then(|| spec.name.clone());
    let log = match BoundedLog::open(&spec.log, printed_as) {
        Ok(log) => Arc::new(Mutex::new(log)),
        Err(error) => {
            let message = format!("{}: log {}: {error}", spec.name, spec.log.display());
            let name = spec.name.clone();
            let _ = events.send(ChildEvent::GaveUp { name, message });
            return;
        }
    };
    loop {
        let (status, is_config_error) =
            match run_once(&spec, &lifeline, &log, &mut stop, &events).await {
                Ok(Some(status)) if status.code() == Some(EXIT_REMOVED.into()) => {
                    let name = spec.name.clone();
                    let _ = events.send(ChildEvent::Removed { name });
                    return;
                }
                Ok(Some(status)) => {
                    let is_config_error = status.code() == Some(EXIT_CONFIG.into());
                    (status.to_string(), is_config_error)
                }
                Ok(None) => return,
                Err(error) => {
                    let program = spec.program.display();
                    (format!("cannot be started: {program}: {error}"), false)
                }
            };
        lock(&log).line(&format!("[evoring] {} exited: {status}", spec.name));
        let verdict = match is_config_error {
            true => Verdict::GiveUp,
            false => policy.on_death(began.elapsed()),
        };
        match verdict {
            Verdict::Restart(wait) => {
                let _ = events.send(ChildEvent::Died {
                    name: spec.name.clone(),
                    status,
                });
                tokio::select! {
                    biased;
                    _ = stop.wait_for(|level| *level > Stop::No) => return,
                    () = tokio::time::sleep(wait) => {}
                }
            }
            Verdict::GiveUp => {
                let _ = events.send(ChildEvent::GaveUp {
                    name: spec.name.clone(),
                    message: failure_message(&spec, is_config_error, &status, &lock(&log)),
                });
                return;
            }
        }
    }
}

/// Spawns the child and waits for it to exit. Returns `None` if it was stopped on request.
async fn run_once(
    spec: &ChildSpec,
    lifeline: &PipeReader,
    log: &Arc<Mutex<BoundedLog>>,
    stop: &mut watch::Receiver<Stop>,
    events: &mpsc::UnboundedSender<ChildEvent>,
) -> std::io::Result<Option<ExitStatus>> {
    let (output, output_writer) = std::io::pipe()?;
    let mut child = Command::new(&spec.program)
        .args(&spec.arguments)
        .stdin(Stdio::from(OwnedFd::from(lifeline.try_clone()?)))
        .stdout(Stdio::from(OwnedFd::from(output_writer.try_clone()?)))
        .stderr(Stdio::from(OwnedFd::from(output_writer)))
        // Disable colors, since the output goes to a file.
        .env("NO_COLOR", "1")
        // A separate process group keeps Ctrl-C from reaching the child; this process stops it.
        .process_group(0)
        .kill_on_drop(true)
        .spawn()?;
    let mut copy = tokio::spawn(copy_output(output, Arc::clone(log)));
    let _ = events.send(ChildEvent::Started {
        name: spec.name.clone(),
        process: child.id().unwrap_or(0),
    });
    let ended = tokio::select! {
        biased;
        _ = stop.wait_for(|level| *level > Stop::No) => None,
        status = child.wait() => Some(status?),
    };
    if ended.is_none() {
        end_child(&mut child, stop).await;
    }
    if tokio::time::timeout(DRAIN, &mut copy).await.is_err() {
        copy.abort();
    }
    Ok(ended)
}

/// Sends SIGTERM, then kills the child's process group if it does not exit in time.
async fn end_child(child: &mut Child, stop: &mut watch::Receiver<Stop>) {
    let Some(pid) = child.id().and_then(|id| Pid::from_raw(id.cast_signed())) else {
        return;
    };
    // The PID is still valid because the child has not been reaped, though it may have exited.
    let _ = rustix::process::kill_process(pid, Signal::TERM);
    let gentle = tokio::select! {
        biased;
        _ = stop.wait_for(|level| *level == Stop::Now) => false,
        _ = tokio::time::sleep(GRACE) => false,
        _ = child.wait() => true,
    };
    if !gentle {
        let _ = rustix::process::kill_process_group(pid, Signal::KILL);
        let _ = child.wait().await;
    }
}

async fn copy_output(output: PipeReader, log: Arc<Mutex<BoundedLog>>) {
    let Ok(mut output) = tokio::net::unix::pipe::Receiver::from_owned_fd(OwnedFd::from(output))
    else {
        return;
    };
    let mut cutter = LineSplitter::default();
    let mut buffer = vec![0u8; 8 << 10];
    while let Ok(bytes) = output.read(&mut buffer).await {
        if bytes == 0 {
            break;
        }
        cutter.push(&buffer[..bytes], |line| lock(&log).line(line));
    }
    cutter.finish(|line| lock(&log).line(line));
}

fn failure_message(
    spec: &ChildSpec,
    is_config_error: bool,
    status: &str,
    log: &BoundedLog,
) -> String {
    let lines: String = log.last_lines().map(|line| format!("\n  {line}")).collect();
    let what = match is_config_error {
        true => format!("cannot run here ({status})"),
        false => format!("died five times in a minute, the last time with {status}"),
    };
    let (name, log) = (&spec.name, spec.log.display());
    format!("{name} {what}; its last lines ({log}):{lines}")
}

/// Locks a child's log, ignoring mutex poisoning, which at worst means a truncated line.
fn lock(log: &Mutex<BoundedLog>) -> MutexGuard<'_, BoundedLog> {
    log.lock().unwrap_or_else(PoisonError::into_inner)
}
