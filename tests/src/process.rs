//! Child processes that are terminated and reaped even if a test fails, and process lookup through
//! `/proc`.

use crate::cluster::{TIMEOUT, wait_for};
use rustix::process::{Pid, Signal, kill_process};
use std::io::{Read as _, Write as _};
use std::net::TcpStream;
use std::os::unix::ffi::OsStrExt;
use std::path::Path;
use std::process::{Child, Command, ExitStatus};

/// A process that gets SIGTERM, and is waited for, when dropped.
#[derive(Debug)]
pub struct Process(Child);

impl Process {
    /// Spawns the command.
    ///
    /// # Panics
    /// Panics if the process cannot be spawned.
    pub fn spawn(command: &mut Command) -> Self {
        Self(
            command
                .spawn()
                .unwrap_or_else(|e| panic!("{command:?}: {e}")),
        )
    }

    /// Returns the process ID.
    pub fn id(&self) -> u32 {
        self.0.id()
    }

    /// Sends a signal. Has no effect if the process has exited.
    pub fn signal(&self, signal: Signal) {
        if let Some(process) = Pid::from_raw(self.0.id().cast_signed()) {
            // The PID cannot be reused before the child is reaped, and failure only means that it
            // has exited.
            let _ = kill_process(process, signal);
        }
    }

    /// Waits for the process to exit.
    ///
    /// # Panics
    /// Panics after [`TIMEOUT`].
    pub fn wait(&mut self) -> ExitStatus {
        let ended = wait_for(|| self.0.try_wait().expect("a child of this process"));
        ended.unwrap_or_else(|| panic!("process {} did not exit within {TIMEOUT:?}", self.id()))
    }
}

impl From<Child> for Process {
    fn from(child: Child) -> Self {
        Self(child)
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        if matches!(self.0.try_wait(), Ok(None)) {
            self.signal(Signal::TERM);
            // A stopped process does not handle SIGTERM until it is continued.
            self.signal(Signal::CONT);
            let _ = self.0.wait();
        }
    }
}

/// Returns the PID and command line of every running process whose arguments contain `path`.
pub fn running_with_path(path: &Path) -> Vec<(u32, String)> {
    let wanted = path.as_os_str().as_bytes();
    let entries = std::fs::read_dir("/proc").expect("/proc").flatten();
    let processes = entries.filter_map(|entry| entry.file_name().to_str()?.parse().ok());
    processes
        .filter_map(|process: u32| {
            // A zombie has an empty command line, and a reaped process has no `/proc` entry.
            let line = std::fs::read(format!("/proc/{process}/cmdline")).ok()?;
            let has_path = line.windows(wanted.len()).any(|bytes| bytes == wanted);
            let text = String::from_utf8_lossy(&line).replace('\0', " ");
            has_path.then(|| (process, text.trim_end().to_owned()))
        })
        .collect()
}

/// Fetches a page over plain HTTP and returns its body.
///
/// # Panics
/// Panics if the request fails or the status is not 200.
pub fn http_body(address: &str, page: &str) -> String {
    let mut stream = TcpStream::connect(address).expect("a metrics address");
    let request = format!("GET {page} HTTP/1.1\r\nHost: {address}\r\nConnection: close\r\n\r\n");
    stream.write_all(request.as_bytes()).expect("a request");
    let mut answer = String::new();
    stream
        .read_to_string(&mut answer)
        .expect("an HTTP response");
    let (head, body) = answer.split_once("\r\n\r\n").expect("head and body");
    assert!(head.starts_with("HTTP/1.1 200 "), "{head}");
    body.to_owned()
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::process::Stdio;

    // A process is found by a path in its arguments while it runs, but not once it is a zombie.
    #[test]
    fn finds_running_processes_but_not_zombies() {
        let folder = tempfile::TempDir::new().expect("create a temporary directory");
        let mut command = Command::new("sh");
        command.args(["-c", "cat; exit 0"]).arg(folder.path());
        let mut process = Process::spawn(command.stdin(Stdio::piped()));
        let found = || running_with_path(folder.path());
        wait_for(|| (found().len() == 1).then_some(())).expect("the process");
        assert_eq!(found()[0].0, process.id());
        process.signal(Signal::KILL);
        wait_for(|| found().is_empty().then_some(())).expect("the process exits");
        assert_eq!(process.wait().code(), None, "killed");
    }
}
