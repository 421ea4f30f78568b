//! A user program's process: non-blocking I/O, resource limits, and termination of its whole
//! process tree.
#![expect(
    unsafe_code,
    reason = "running code between fork and exec requires `pre_exec`"
)]

use super::memory::{MemoryLimit, memory_of};
use rustix::event::{PollFd, PollFlags, poll};
use rustix::io::Errno;
use rustix::process::{
    Pid, PidfdFlags, Signal, WaitOptions, getpid, kill_process, kill_process_group, pidfd_open,
    set_child_subreaper, set_parent_process_death_signal, waitpid,
};
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::io::{self, Read, Write};
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::process::CommandExt as _;
use std::process::{Child, ChildStderr, ChildStdin, ChildStdout, Command, ExitStatus, Stdio};
use std::sync::{Arc, Once};
use std::time::{Duration, Instant};

/// Maximum buffered stdout in bytes: one line of a persistent program, or the whole output of a
/// per-item program.
pub(super) const OUTPUT_BYTES: usize = 64 << 20;
/// Size of one pipe read, in bytes.
const CHUNK: usize = 64 << 10;
/// Number of trailing stderr lines kept for error messages.
const STDERR_TAIL_LINES: usize = 20;
/// Maximum length of a stderr line, in bytes.
const LINE_BYTES: usize = 500;
/// Maximum number of stderr lines buffered for the job log.
const MAX_LOG_LINES: usize = 1_000;
/// Grace period between SIGTERM and SIGKILL; shorter than the two seconds that the agent waits.
const GRACE: Duration = Duration::from_secs(1);
/// Maximum number of passes when killing orphaned descendants.
const MAX_ORPHAN_PASSES: usize = 100;

/// A running user program, with non-blocking pipes for stdin, stdout and stderr.
pub(super) struct Process {
    child: Child,
    /// pidfd that becomes readable when the process exits.
    exit: OwnedFd,
    input: Option<ChildStdin>,
    output: Option<ChildStdout>,
    errors: Option<ChildStderr>,
    /// Bytes not yet written to stdin.
    unwritten: VecDeque<u8>,
    /// Whether to close stdin once the pending bytes are written.
    closes: bool,
    /// Buffered stdout, consumed up to `taken` and scanned for newlines up to `seen`.
    read: Vec<u8>,
    taken: usize,
    seen: usize,
    lines: VecDeque<String>,
    /// Incomplete last line of stderr.
    line: Vec<u8>,
    /// Stderr lines not yet forwarded to the job log; further lines are only counted.
    log_lines: Vec<String>,
    unsaid: u64,
    /// Whether the process was reaped, after which its PID may be reused.
    is_over: bool,
    /// The program's memory limit, and the limit's OOM kill count when the program started.
    memory: Option<(Arc<MemoryLimit>, u64)>,
}

/// Outcome of polling a process.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum PollOutcome {
    /// The process is still running, or has output left to read.
    Running,
    /// The process exited and its output has been read.
    Exited,
    /// The program's buffered, unconsumed stdout exceeds [`OUTPUT_BYTES`].
    OutputOverflow,
}

impl Process {
    /// Spawns a program in its own process group.
    ///
    /// Unless `is_brief`, it is killed when this thread dies. That requires a full fork, which
    /// takes several times as long as a short program runs.
    pub(super) fn start(
        mut command: Command,
        memory: Option<&Arc<MemoryLimit>>,
        is_brief: bool,
    ) -> io::Result<Self> {
        static REAPER: Once = Once::new();
        // Best-effort: without a subreaper, orphaned descendants are not cleaned up.
        REAPER.call_once(|| {
            let _ = set_child_subreaper(Some(getpid()));
        });
        command
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            .process_group(0);
        if !is_brief {
            // SAFETY: one system call, which is safe between fork and exec.
            unsafe {
                command.pre_exec(|| {
                    set_parent_process_death_signal(Some(Signal::KILL))?;
                    Ok(())
                });
            }
        }
        if let Some(Ok(cgroup)) = memory.map(|limit| &limit.cgroup) {
            let mut members = cgroup.members()?;
            // SAFETY: one system call on a file that is open, which is safe between fork and exec.
            unsafe {
                command.pre_exec(move || members.write_all(b"0"));
            }
        }
        let memory = memory.map(|limit| (Arc::clone(limit), limit.kills()));
        let mut child = command.spawn()?;
        let exit = pidfd_open(pid(&child), PidfdFlags::empty())?;
        let (input, output, errors) =
            (child.stdin.take(), child.stdout.take(), child.stderr.take());
        for pipe in [
            input.as_ref().map(AsFd::as_fd),
            output.as_ref().map(AsFd::as_fd),
            errors.as_ref().map(AsFd::as_fd),
        ] {
            rustix::io::ioctl_fionbio(pipe.ok_or(Errno::BADF)?, true)?;
        }
        Ok(Self {
            child,
            exit,
            input,
            output,
            errors,
            unwritten: VecDeque::new(),
            closes: false,
            read: Vec::new(),
            taken: 0,
            seen: 0,
            lines: VecDeque::new(),
            line: Vec::new(),
            log_lines: Vec::new(),
            unsaid: 0,
            is_over: false,
            memory,
        })
    }

    /// Returns the process group ID.
    fn group(&self) -> Pid {
        pid(&self.child)
    }

    /// Returns an error message if the program exceeded its memory limit.
    pub(super) fn excess_memory(&self) -> Option<String> {
        let (limit, kills) = self.memory.as_ref()?;
        let is_exceeded = match limit.cgroup {
            Ok(_) => limit.kills() > *kills,
            Err(_) => !self.is_over && memory_of(&descendants(self.group())) > limit.bytes,
        };
        is_exceeded.then(|| limit.message())
    }

    /// Queues a line for the program's stdin; [`Process::write`] sends it.
    pub(super) fn add_line(&mut self, line: &[u8]) {
        self.unwritten.extend(line);
        self.unwritten.push_back(b'\n');
    }

    /// Closes stdin once all queued bytes are written.
    pub(super) fn close_input(&mut self) {
        self.closes = true;
        self.write();
    }

    /// Returns the number of bytes queued for stdin.
    pub(super) fn waiting(&self) -> usize {
        self.unwritten.len()
    }

    /// Writes queued bytes to stdin without blocking.
    pub(super) fn write(&mut self) {
        while let Some(input) = &mut self.input
            && !self.unwritten.is_empty()
        {
            match input.write(self.unwritten.as_slices().0) {
                Ok(written) => drop(self.unwritten.drain(..written)),
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => return,
                // The program closed stdin; its exit shows whether that is an error.
                Err(_) => self.unwritten.clear(),
            }
        }
        if self.closes {
            self.input = None;
        }
    }

    /// Returns whether a complete stdout line is buffered.
    pub(super) fn has_line(&mut self) -> bool {
        let end = self.read[self.seen..]
            .iter()
            .position(|byte| *byte == b'\n');
        self.seen += end.unwrap_or(self.read.len() - self.seen);
        end.is_some()
    }

    /// Returns the next complete stdout line, without the newline.
    pub(super) fn line(&mut self) -> Option<Vec<u8>> {
        if !self.has_line() {
            return None;
        }
        let line = self.read[self.taken..self.seen].to_vec();
        self.seen += 1;
        self.taken = self.seen;
        Some(line)
    }

    /// Returns all unconsumed stdout.
    pub(super) fn rest(&mut self) -> Vec<u8> {
        let rest = self.read.split_off(self.taken);
        self.read.clear();
        (self.taken, self.seen) = (0, 0);
        rest
    }

    /// Waits up to `limit` for I/O or process exit, then services the pipes.
    pub(super) fn wait(&mut self, limit: Duration) -> io::Result<PollOutcome> {
        // Discard consumed output.
        self.read.drain(..self.taken);
        self.seen -= std::mem::take(&mut self.taken);
        let waits_to_write = !self.unwritten.is_empty();
        let mut pipes = vec![PollFd::new(&self.exit, PollFlags::IN)];
        pipes.extend(
            self.output
                .iter()
                .map(|pipe| PollFd::new(pipe, PollFlags::IN)),
        );
        pipes.extend(
            self.errors
                .iter()
                .map(|pipe| PollFd::new(pipe, PollFlags::IN)),
        );
        let input = self.input.iter().filter(|_| waits_to_write);
        pipes.extend(input.map(|pipe| PollFd::new(pipe, PollFlags::OUT)));
        let timeout = limit.try_into().map_err(io::Error::other)?;
        match poll(&mut pipes, Some(&timeout)) {
            Ok(0) | Err(Errno::INTR) => return Ok(PollOutcome::Running),
            Ok(_) => {}
            Err(error) => return Err(error.into()),
        }
        let has_ended = !pipes[0].revents().is_empty();
        self.write();
        self.read_output()?;
        self.read_errors()?;
        if self.read.len() > OUTPUT_BYTES {
            return Ok(PollOutcome::OutputOverflow);
        }
        // After exit, drain the pipe instead of waiting for EOF: descendants may hold it open.
        let is_read = !has_ended || self.output.is_none() || !self.has_more()?;
        Ok(match has_ended && is_read {
            true => PollOutcome::Exited,
            false => PollOutcome::Running,
        })
    }

    /// Returns whether stdout is readable now.
    fn has_more(&self) -> io::Result<bool> {
        let Some(output) = &self.output else {
            return Ok(false);
        };
        let mut pipe = [PollFd::new(output, PollFlags::IN)];
        poll(
            &mut pipe,
            Some(&Duration::ZERO.try_into().map_err(io::Error::other)?),
        )?;
        Ok(pipe[0].revents().contains(PollFlags::IN))
    }

    fn read_output(&mut self) -> io::Result<()> {
        // Bound the read so that endless output cannot starve the timeout checks.
        let most = self.read.len() + 16 * CHUNK;
        while self.output.is_some() && self.read.len() < most {
            match read_some(&mut self.output, &mut self.read)? {
                true => {}
                false => break,
            }
        }
        Ok(())
    }

    fn read_errors(&mut self) -> io::Result<()> {
        let mut bytes = Vec::new();
        read_some(&mut self.errors, &mut bytes)?;
        for byte in bytes {
            if byte != b'\n' && self.line.len() < LINE_BYTES {
                self.line.push(byte);
            }
            if byte == b'\n' {
                self.end_line();
            }
        }
        Ok(())
    }

    fn end_line(&mut self) {
        let line = String::from_utf8_lossy(&std::mem::take(&mut self.line)).into_owned();
        if self.lines.len() == STDERR_TAIL_LINES {
            self.lines.pop_front();
        }
        self.lines.push_back(line.clone());
        match self.log_lines.len() < MAX_LOG_LINES {
            true => self.log_lines.push(line),
            false => self.unsaid += 1,
        }
    }

    /// Returns the stderr lines received since the previous call.
    pub(super) fn take_stderr(&mut self) -> Vec<String> {
        let mut said = std::mem::take(&mut self.log_lines);
        let unsaid = std::mem::take(&mut self.unsaid);
        if unsaid > 0 {
            said.push(format!("… {unsaid} more lines omitted"));
        }
        said
    }

    /// Sends SIGTERM, then kills the process tree after a grace period of one second.
    pub(super) fn stop(mut self, is_contained: bool) {
        let processes = descendants(self.group())
            .into_iter()
            .filter_map(Pid::from_raw);
        // In a sandbox the group leader is bubblewrap, whose exit would kill the others
        // immediately.
        for process in processes.filter(|process| !is_contained || *process != self.group()) {
            let _ = kill_process(process, Signal::TERM);
        }
        let began = Instant::now();
        while began.elapsed() < GRACE {
            match self.wait(GRACE.saturating_sub(began.elapsed())) {
                Ok(PollOutcome::Running) => drop(self.rest()),
                _ => break,
            }
        }
        self.end();
    }

    /// Kills the process tree and returns the exit status with the last stderr lines.
    pub(super) fn end(mut self) -> ExitReport {
        let status = self.kill();
        ExitReport {
            status,
            excess_memory: self.excess_memory(),
            last_lines: Vec::from(std::mem::take(&mut self.lines)).join("\n"),
        }
    }

    fn kill(&mut self) -> io::Result<ExitStatus> {
        // These calls fail harmlessly if the process has already exited.
        let _ = kill_process_group(self.group(), Signal::KILL);
        let _ = self.read_errors();
        if !self.line.is_empty() {
            self.end_line();
        }
        let status = self.child.wait();
        self.is_over = true;
        kill_orphans();
        status
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        if !self.is_over {
            let _ = self.kill();
        }
    }
}

/// Exit status and diagnostics of a program.
pub(super) struct ExitReport {
    pub status: io::Result<ExitStatus>,
    pub last_lines: String,
    /// Error message if a process was OOM-killed at the memory limit.
    excess_memory: Option<String>,
}

impl ExitReport {
    /// Returns whether the program exited successfully within its memory limit.
    pub(super) fn is_success(&self) -> bool {
        self.excess_memory.is_none() && self.status.as_ref().is_ok_and(ExitStatus::success)
    }

    /// Formats the exit status and the last stderr lines as an error message.
    pub(super) fn describe(&self) -> String {
        if let Some(message) = &self.excess_memory {
            return message.clone();
        }
        let status = match &self.status {
            Ok(status) => status.to_string(),
            Err(error) => error.to_string(),
        };
        match self.last_lines.trim() {
            "" => format!("the program exited ({status}) with no output on stderr"),
            lines => format!("the program exited ({status}): {lines}"),
        }
    }
}

fn pid(child: &Child) -> Pid {
    Pid::from_child(child)
}

/// Reads up to [`CHUNK`] bytes; returns `false` if none are available. Drops the pipe at EOF.
fn read_some(pipe: &mut Option<impl Read>, to: &mut Vec<u8>) -> io::Result<bool> {
    let Some(open) = pipe else { return Ok(false) };
    let before = to.len();
    to.resize(before + CHUNK, 0);
    let outcome = open.read(&mut to[before..]);
    to.truncate(before + outcome.as_ref().copied().unwrap_or_default());
    match outcome {
        Ok(0) => {
            *pipe = None;
            Ok(false)
        }
        Ok(_) => Ok(true),
        Err(error) if error.kind() == io::ErrorKind::WouldBlock => Ok(false),
        Err(error) if error.kind() == io::ErrorKind::Interrupted => Ok(true),
        Err(error) => Err(error),
    }
}

/// Kills descendants that left their process group and were reparented to this process, which
/// [`Process::start`] makes a subreaper. The executor has no other children.
fn kill_orphans() {
    let own = getpid().as_raw_nonzero();
    let path = format!("/proc/self/task/{own}/children");
    for _ in 0..MAX_ORPHAN_PASSES {
        let children = std::fs::read_to_string(&path).unwrap_or_default();
        let children = children.split_whitespace();
        let mut orphans = children.filter_map(|pid| Pid::from_raw(pid.parse().ok()?));
        let mut found = false;
        for orphan in &mut orphans {
            found = true;
            // The process may have exited already.
            let _ = kill_process(orphan, Signal::KILL);
            let _ = waitpid(Some(orphan), WaitOptions::empty());
        }
        if !found {
            return;
        }
    }
}

/// Returns the PIDs of a process group and all its descendants, including those in other groups.
fn descendants(group: Pid) -> BTreeSet<i32> {
    let mut children: BTreeMap<i32, Vec<i32>> = BTreeMap::new();
    let mut next = Vec::new();
    let facts = |entry: std::fs::DirEntry| {
        let process: i32 = entry.file_name().to_str()?.parse().ok()?;
        // Process names need not be UTF-8.
        let bytes = std::fs::read(entry.path().join("stat")).ok()?;
        let text = String::from_utf8_lossy(&bytes);
        // The fields after the parenthesized name are state, parent PID and process group.
        let fields = text.rsplit_once(')')?.1.split_whitespace().skip(1);
        let mut numbers = fields.flat_map(str::parse::<i32>);
        Some((process, numbers.next()?, numbers.next()?))
    };
    let entries = std::fs::read_dir("/proc").into_iter().flatten().flatten();
    for (process, parent, its_group) in entries.filter_map(facts) {
        children.entry(parent).or_default().push(process);
        if its_group == group.as_raw_nonzero().get() {
            next.push(process);
        }
    }
    let mut all = BTreeSet::new();
    while let Some(process) = next.pop() {
        all.insert(process);
        next.extend(children.remove(&process).unwrap_or_default());
    }
    all
}
