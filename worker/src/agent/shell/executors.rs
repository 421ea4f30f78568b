//! Spawns, communicates with and kills executor processes.
//!
//! An executor inherits a socket as descriptor 3 and the read end of the lifeline pipe as
//! descriptor 4. Only the agent holds the write end (it is close-on-exec), so EOF signals that the
//! agent has exited, for whatever reason.

use super::executor_binary::ExecutorBinary;
use super::gpus::SlotGpu;
use crate::agent::diagnostics::{INACCESSIBLE_SUFFIX, library_dirs, missing_library};
use crate::agent::work::Event;
use command_fds::{CommandFdExt, FdMapping};
use evoring_protocol::SlotIndex;
use evoring_protocol::codec::{read_frame, write_frame};
use evoring_protocol::executor::{EXECUTOR_TIMEOUT, ExecutorCommand, ExecutorReport};
use evoring_protocol::numerics::{EXECUTOR_ENVIRONMENT, MEMORY_ENVIRONMENT};
use rustix::process::{
    Pid, Signal, WaitOptions, getpid, kill_process, set_child_subreaper, waitpid,
};
use std::collections::{BTreeSet, VecDeque};
use std::ffi::OsString;
use std::io::{BufRead, BufReader, ErrorKind, PipeReader, Read as _};
use std::os::fd::OwnedFd;
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitStatus, Stdio};
use std::sync::{Arc, Mutex, PoisonError};
use std::thread::JoinHandle;
use std::time::Duration;
use tokio::sync::mpsc;

/// Number of trailing lines of an executor's standard error that are kept for reports.
const STDERR_TAIL_LINES: usize = 20;
/// Maximum length of one standard error line.
const LINE_BYTES: u64 = 500;
/// Maximum number of passes when killing orphaned processes, one per level of the process tree.
const MAX_ORPHAN_PASSES: usize = 100;
/// Timeout for an executor's first report. Loading libtorch from a slow disk can take long.
const STARTUP_TIMEOUT: Duration = Duration::from_secs(300);
/// Timeout for draining a dead executor's standard error, which one of its children may hold open
/// indefinitely.
const STDERR_DRAIN_TIMEOUT: Duration = Duration::from_secs(1);

/// Manages the executor processes of all slots.
#[derive(Debug)]
pub struct Executors {
    program: ExecutorBinary,
    folder: PathBuf,
    scratch: PathBuf,
    /// Environment variables that configure the sandbox for user programs.
    sandbox: Vec<(&'static str, OsString)>,
    lifeline: PipeReader,
    events: mpsc::Sender<Event>,
    slots: Vec<Option<Handle>>,
    gpus: Vec<SlotGpu>,
    living: LivePids,
}

/// Handle to an executor, which may have exited.
#[derive(Debug)]
struct Handle {
    program: PathBuf,
    process: u32,
    /// The child process. It tracks whether it was reaped, after which the PID may be reused.
    child: Arc<Mutex<Child>>,
    commands: std::sync::mpsc::Sender<ExecutorCommand>,
    monitor: JoinHandle<()>,
}

/// Returns the scratch directory of a slot's executor.
fn scratch_dir(scratch: &Path, slot: SlotIndex) -> PathBuf {
    scratch.join(format!("slot-{slot}"))
}

impl Executors {
    /// Creates a manager for `slots` slots, with one entry of `gpus` per slot on GPU workers.
    /// `program` is the executor binary, and `folder` is the agent's directory, in which executors
    /// run.
    pub fn new(
        program: ExecutorBinary,
        folder: PathBuf,
        (slots, gpus): (u32, Vec<SlotGpu>),
        sandbox: Vec<(&'static str, OsString)>,
        lifeline: PipeReader,
        events: mpsc::Sender<Event>,
    ) -> Self {
        // Not fatal: without it, orphans of user programs are just not cleaned up.
        let _ = set_child_subreaper(Some(getpid()));
        let scratch = folder.join("scratch");
        kill_leftover_programs(&scratch);
        Self {
            program,
            folder,
            scratch,
            sandbox,
            lifeline,
            events,
            slots: (0..slots).map(|_| None).collect(),
            gpus,
            living: LivePids::default(),
        }
    }

    /// Starts a slot's executor and returns [`Event::ExecutorStarted`]. Its exit, or a failure to
    /// start, arrives later as an event. With a nonzero `wait`, only schedules
    /// [`Event::RestartDue`].
    pub fn start(&mut self, slot: SlotIndex, wait: Duration) -> Option<Event> {
        let (commands, inbox) = std::sync::mpsc::channel();
        let Ok(lifeline) = self.lifeline.try_clone() else {
            self.not_started(slot, "out of file descriptors");
            return None;
        };
        let launch = Launch {
            program: self.program.path().to_owned(),
            folder: self.folder.clone(),
            sandbox: self.sandbox.clone(),
            scratch: scratch_dir(&self.scratch, slot),
            slot,
            gpu: self.gpus.get(slot.0 as usize).cloned(),
            lifeline,
            events: self.events.clone(),
            living: Arc::clone(&self.living),
        };
        if wait.is_zero() {
            match launch.spawn() {
                Ok((child, socket)) => {
                    let process = child.id();
                    let child = Arc::new(Mutex::new(child));
                    let attendant = launch.monitor(process, Arc::clone(&child), socket, inbox);
                    if let Some(place) = self.slots.get_mut(slot.0 as usize) {
                        *place = Some(Handle {
                            program: self.program.path().to_owned(),
                            process,
                            child,
                            commands,
                            monitor: attendant,
                        });
                    }
                    return Some(Event::ExecutorStarted { slot, process });
                }
                Err(error) => {
                    let message = format!(
                        "{} cannot be started: {error}",
                        self.program.path().display()
                    );
                    self.not_started(slot, &message);
                }
            }
        } else {
            // After the delay, `RestartDue` triggers another call with a zero `wait`.
            let events = self.events.clone();
            tokio::spawn(async move {
                tokio::time::sleep(wait).await;
                let _ = events.send(Event::RestartDue { slot }).await;
            });
        }
        None
    }

    /// Turns the exit of an executor that could not load libtorch into a restart of its slot without libtorch.
    /// Returns all other events unchanged.
    pub fn intercept(&mut self, event: Event) -> Event {
        match &event {
            Event::Report {
                report: ExecutorReport::Ready { .. },
                ..
            } => self.program.confirm(),
            Event::ExecutorExited {
                slot,
                process,
                status,
                last_lines,
            } => {
                if let Some(Some(handle)) = self.slots.get(slot.0 as usize)
                    && handle.process == *process
                    && self.program.falls_back(&handle.program, status, last_lines)
                {
                    return Event::RestartDue { slot: *slot };
                }
            }
            _ => {}
        }
        event
    }

    fn not_started(&self, slot: SlotIndex, message: &str) {
        let (events, message) = (self.events.clone(), message.to_owned());
        tokio::spawn(async move {
            let event = Event::ExecutorExited {
                slot,
                process: 0,
                status: message,
                last_lines: String::new(),
            };
            let _ = events.send(event).await;
        });
    }

    /// Sends a command to the slot's executor if its PID is still `process`, or unconditionally if
    /// that is `None`.
    pub fn send(&self, slot: SlotIndex, process: Option<u32>, command: ExecutorCommand) {
        if let Some(Some(handle)) = self.slots.get(slot.0 as usize)
            && process.is_none_or(|process| process == handle.process)
        {
            // If the executor is dead, its exit event is already pending.
            let _ = handle.commands.send(command);
        }
    }

    /// Returns the executors' PIDs by slot, with `None` for slots that were never started.
    pub fn processes(&self) -> impl Iterator<Item = Option<u32>> {
        let handles = self.slots.iter().map(Option::as_ref);
        handles.map(|handle| handle.map(|handle| handle.process))
    }

    /// Kills the slot's executor.
    pub fn kill(&self, slot: SlotIndex) {
        if let Some(Some(handle)) = self.slots.get(slot.0 as usize) {
            // Has no effect on a process that was already reaped.
            let _ = handle
                .child
                .lock()
                .unwrap_or_else(PoisonError::into_inner)
                .kill();
        }
    }

    /// Kills all executors and waits for them to exit. Call this only after the event receiver is
    /// dropped, or the monitor threads could block on a full queue.
    pub fn kill_all(&mut self) {
        (0..self.slots.len() as u32).for_each(|slot| self.kill(SlotIndex(slot)));
        for handle in self.slots.iter_mut().filter_map(Option::take) {
            // A monitor thread's panic has already been logged.
            let _ = handle.monitor.join();
        }
    }
}

/// Parameters for spawning one executor.
struct Launch {
    program: PathBuf,
    folder: PathBuf,
    sandbox: Vec<(&'static str, OsString)>,
    scratch: PathBuf,
    slot: SlotIndex,
    gpu: Option<SlotGpu>,
    lifeline: PipeReader,
    events: mpsc::Sender<Event>,
    living: LivePids,
}

impl Launch {
    fn spawn(&self) -> std::io::Result<(Child, UnixStream)> {
        // Remove files left by the previous executor.
        let _ = std::fs::remove_dir_all(&self.scratch);
        std::fs::create_dir_all(&self.scratch)?;
        let (ours, theirs) = UnixStream::pair()?;
        let mut command = Command::new(&self.program);
        command
            .args(["--slot", &self.slot.to_string(), "--scratch"])
            .arg(&self.scratch);
        command
            // Paths of job files are relative to this directory.
            .current_dir(&self.folder)
            .envs(EXECUTOR_ENVIRONMENT)
            .envs(MEMORY_ENVIRONMENT)
            // Hide all GPUs, except from slots that are assigned one.
            .env("CUDA_VISIBLE_DEVICES", "")
            .envs(self.gpu.iter().flat_map(SlotGpu::variables))
            .envs(self.sandbox.iter().map(|(name, value)| (name, value)))
            // When memory is exhausted, capturing a backtrace allocates and deadlocks on its own
            // lock.
            .env("RUST_BACKTRACE", "0")
            .stdin(Stdio::null())
            .stdout(Stdio::null())
            .stderr(Stdio::piped());
        let mappings = vec![
            FdMapping {
                parent_fd: OwnedFd::from(theirs),
                child_fd: 3,
            },
            FdMapping {
                parent_fd: OwnedFd::from(self.lifeline.try_clone()?),
                child_fd: 4,
            },
        ];
        command
            .fd_mappings(mappings)
            .map_err(std::io::Error::other)?;
        let mut living = self.living.lock().unwrap_or_else(PoisonError::into_inner);
        let child = command.spawn()?;
        living.insert(child.id());
        Ok((child, ours))
    }

    /// Spawns an executor's I/O threads, which write commands, read reports, capture standard error
    /// and wait for its exit. The standard error thread runs until the pipe's last writer exits.
    fn monitor(
        self,
        process: u32,
        child: Arc<Mutex<Child>>,
        socket: UnixStream,
        inbox: std::sync::mpsc::Receiver<ExecutorCommand>,
    ) -> JoinHandle<()> {
        let (slot, events, program) = (self.slot, self.events, self.program);
        let living = self.living;
        let writer = socket.try_clone();
        std::thread::spawn(move || {
            let Ok(mut writer) = writer else { return };
            while let Ok(command) = inbox.recv() {
                if write_frame(&mut writer, &command).is_err() {
                    return;
                }
            }
        });
        let lines = Arc::new(Mutex::new(VecDeque::new()));
        let errors = child
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
            .stderr
            .take();
        let kept = Arc::clone(&lines);
        let (all_read, end_of_lines) = std::sync::mpsc::channel::<()>();
        std::thread::spawn(move || {
            // Dropped when this thread exits, even on a panic.
            let _all_read = all_read;
            if let Some(errors) = errors {
                capture_stderr(BufReader::new(errors), &kept);
            }
        });
        std::thread::spawn(move || {
            let is_silent = forward_reports(socket, slot, &events, EXECUTOR_TIMEOUT);
            // The socket closed, timed out or carried an invalid frame, so the executor is
            // unusable.
            let status = match kill_and_wait(&child) {
                Ok(_) if is_silent => "killed after a heartbeat timeout".to_owned(),
                Ok(status) => status.to_string(),
                Err(error) => error.to_string(),
            };
            living
                .lock()
                .unwrap_or_else(PoisonError::into_inner)
                .remove(&process);
            kill_orphans(&living);
            // Wait until standard error is drained or the timeout expires.
            let _ = end_of_lines.recv_timeout(STDERR_DRAIN_TIMEOUT);
            let mut last_lines = lines
                .lock()
                .unwrap_or_else(PoisonError::into_inner)
                .iter()
                .cloned()
                .collect::<Vec<String>>();
            if missing_library(&last_lines.join("\n")).is_some() {
                last_lines.extend(inaccessible_library_dir(&program));
            }
            let event = Event::ExecutorExited {
                slot,
                process,
                status,
                last_lines: last_lines.join("\n"),
            };
            let _ = events.blocking_send(event);
        })
    }
}

/// Forwards an executor's reports to the agent's event loop; returns whether it timed out.
fn forward_reports(
    socket: UnixStream,
    slot: SlotIndex,
    events: &mpsc::Sender<Event>,
    silence: Duration,
) -> bool {
    // Setting a timeout only fails for a zero duration.
    let _ = socket.set_read_timeout(Some(STARTUP_TIMEOUT));
    let mut reader = BufReader::new(socket);
    loop {
        let report = match read_frame::<ExecutorReport>(&mut reader) {
            Ok(Some(ExecutorReport::Alive)) => continue,
            Ok(Some(report)) => report,
            Ok(None) => return false,
            Err(error) => {
                return matches!(error.kind(), ErrorKind::WouldBlock | ErrorKind::TimedOut);
            }
        };
        if matches!(report, ExecutorReport::Ready { .. }) {
            let _ = reader.get_ref().set_read_timeout(Some(silence));
        }
        if events
            .blocking_send(Event::Report { slot, report })
            .is_err()
        {
            return false;
        }
    }
}

/// PIDs of running executors. Locked during a spawn so that a new executor is not mistaken for an
/// orphan.
type LivePids = Arc<Mutex<BTreeSet<u32>>>;

/// Kills orphaned descendants of executors. They are reparented to this process, which
/// [`Executors::new`] makes a subreaper.
fn kill_orphans(living: &LivePids) {
    let living = living.lock().unwrap_or_else(PoisonError::into_inner);
    let process = std::process::id();
    let path = format!("/proc/self/task/{process}/children");
    // Each pass reparents the next generation to this process.
    for _ in 0..MAX_ORPHAN_PASSES {
        let children = std::fs::read_to_string(&path).unwrap_or_default();
        let children = children.split_whitespace();
        let children = children.filter_map(|pid| pid.parse::<u32>().ok());
        let orphans: Vec<u32> = children.filter(|pid| !living.contains(pid)).collect();
        for pid in orphans.iter().filter_map(|pid| Pid::from_raw(*pid as i32)) {
            // The process may already have exited.
            let _ = kill_process(pid, Signal::KILL);
            let _ = waitpid(Some(pid), WaitOptions::empty());
        }
        if orphans.is_empty() {
            return;
        }
    }
}

/// Kills processes of user programs that outlived an earlier, killed agent in this directory and so
/// had no subreaper. They are recognized by the directory in their environment.
fn kill_leftover_programs(scratch: &Path) {
    let Ok(scratch) = std::path::absolute(scratch) else {
        return;
    };
    let mut variable = b"EVORING_OUTPUT=".to_vec();
    variable.extend(scratch.as_os_str().as_bytes());
    variable.push(b'/');
    let is_left = |pid: &Pid| {
        // Processes of other users can be neither inspected nor killed.
        let path = format!("/proc/{}/environ", pid.as_raw_nonzero());
        let variables = std::fs::read(path).unwrap_or_default();
        variables
            .split(|byte| *byte == 0)
            .any(|each| each.starts_with(&variable))
    };
    // Repeat, because a process may fork during the scan.
    for _ in 0..MAX_ORPHAN_PASSES {
        let processes = std::fs::read_dir("/proc").into_iter().flatten().flatten();
        let pids = processes.filter_map(|entry| entry.file_name().to_str()?.parse().ok());
        let left: Vec<Pid> = pids.filter_map(Pid::from_raw).filter(is_left).collect();
        for pid in &left {
            let _ = kill_process(*pid, Signal::KILL);
        }
        if left.is_empty() {
            return;
        }
    }
}

/// Returns a message if one of the program's library directories is inaccessible to this user,
/// which the loader reports as a missing library.
fn inaccessible_library_dir(program: &Path) -> Option<String> {
    let folders = library_dirs(&std::fs::read(program).ok()?);
    let is_closed = |folder: &&PathBuf| {
        let outcome = std::fs::metadata(folder);
        outcome.is_err_and(|error| error.kind() == ErrorKind::PermissionDenied)
    };
    let folder = folders.iter().find(is_closed)?;
    Some(format!("{} {INACCESSIBLE_SUFFIX}", folder.display()))
}

/// Kills and reaps a child. The lock is only ever held briefly, at most while a killed process
/// exits.
fn kill_and_wait(child: &Mutex<Child>) -> std::io::Result<ExitStatus> {
    let mut child = child.lock().unwrap_or_else(PoisonError::into_inner);
    child.kill()?;
    child.wait()
}

/// Copies an executor's standard error to the agent's and keeps the last lines for crash reports.
fn capture_stderr(mut reader: impl BufRead, kept: &Mutex<VecDeque<String>>) {
    let mut bytes = Vec::new();
    loop {
        bytes.clear();
        // Split long lines, since an executor's output is unbounded.
        match reader
            .by_ref()
            .take(LINE_BYTES)
            .read_until(b'\n', &mut bytes)
        {
            Ok(1..) => {}
            _ => return,
        }
        let line =
            String::from_utf8_lossy(bytes.strip_suffix(b"\n").unwrap_or(&bytes)).into_owned();
        eprintln!("{line}");
        let mut kept = kept.lock().unwrap_or_else(PoisonError::into_inner);
        kept.push_back(line);
        if kept.len() > STDERR_TAIL_LINES {
            kept.pop_front();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::os::unix::fs::PermissionsExt as _;
    use std::os::unix::process::ExitStatusExt as _;
    use std::time::Instant;

    /// An executor times out only after it stops sending heartbeats, and closing the socket is not
    /// a timeout.
    #[test]
    fn unresponsive_executor_times_out() {
        let silence = Duration::from_millis(300);
        let outcome = |reports: u32, closes: bool| {
            let (ours, mut theirs) = UnixStream::pair().unwrap();
            let (events, _inbox) = mpsc::channel(16);
            let ready = ExecutorReport::Ready {
                numerics: evoring_protocol::numerics::NumericsClass("x".to_owned()),
                kernels: Vec::new(),
            };
            write_frame(&mut theirs, &ready).unwrap();
            let began = Instant::now();
            let writer = std::thread::spawn(move || {
                for _ in 0..reports {
                    std::thread::sleep(silence / 3);
                    write_frame(&mut theirs, &ExecutorReport::Alive).unwrap();
                }
                (!closes).then_some(theirs)
            });
            let is_silent = forward_reports(ours, SlotIndex(0), &events, silence);
            drop(writer.join().unwrap());
            (is_silent, began.elapsed())
        };
        let (is_silent, after) = outcome(6, false);
        assert!(is_silent && after >= 3 * silence, "{after:?}");
        assert!(!outcome(0, true).0);
    }

    /// A new agent kills the processes left over from an earlier agent in its directory, and no
    /// others.
    #[test]
    fn programs_of_an_earlier_agent_end() {
        let folder = tempfile::tempdir().unwrap();
        let start = |slot: &str| {
            let mut command = Command::new("sleep");
            command.env("EVORING_OUTPUT", folder.path().join(slot));
            command.arg("600").spawn().unwrap()
        };
        let mut left = start("scratch/slot-0/output");
        let mut other = start("scratch-of-another/slot-0/output");
        kill_leftover_programs(&folder.path().join("scratch"));
        assert_eq!(left.wait().unwrap().signal(), Some(9));
        assert!(other.try_wait().unwrap().is_none());
        other.kill().unwrap();
        other.wait().unwrap();
    }

    /// An executor's exit is reported with its status and last output even if a grandchild holds
    /// standard error open. The grandchild is killed too.
    #[test]
    fn exit_is_reported_despite_grandchild() {
        let folder = tempfile::tempdir().unwrap();
        let program = folder.path().join("evoring-executor");
        let script = "#!/bin/sh\nsleep 600 3>&- 4>&- &\necho $! > \"$4/grandchild\"\necho last words >&2\nexit 3\n";
        std::fs::write(&program, script).unwrap();
        std::fs::set_permissions(&program, std::fs::Permissions::from_mode(0o755)).unwrap();
        let (lifeline, _keep_alive) = std::io::pipe().unwrap();
        let (events, mut inbox) = mpsc::channel(16);
        let scratch = folder.path().join("scratch");
        let own = folder.path().to_owned();
        let program = ExecutorBinary::next_to(&program);
        let mut executors =
            Executors::new(program, own, (1, Vec::new()), Vec::new(), lifeline, events);
        let started = executors.start(SlotIndex(0), Duration::ZERO);
        assert!(matches!(started, Some(Event::ExecutorStarted { .. })));
        let begin = Instant::now();
        let event = loop {
            match inbox.try_recv() {
                Ok(event) => break Some(event),
                Err(_) if begin.elapsed() > Duration::from_secs(60) => break None,
                Err(_) => std::thread::yield_now(),
            }
        };
        let path = scratch_dir(&scratch, SlotIndex(0)).join("grandchild");
        let grandchild = std::fs::read_to_string(path).unwrap();
        let grandchild = rustix::process::Pid::from_raw(grandchild.trim().parse().unwrap());
        kill_process(grandchild.unwrap(), Signal::KILL).unwrap_err();
        let Some(Event::ExecutorExited {
            status, last_lines, ..
        }) = event
        else {
            panic!("the exit was not reported: {event:?}")
        };
        assert!(status.contains('3'), "{status}");
        assert_eq!(last_lines, "last words");
        executors.kill_all();
    }
}
