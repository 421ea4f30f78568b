//! Child processes that die with their parent, and scratch directories.

use anyhow::{Context, Result};
use rustix::process::{Pid, Signal, kill_process};
use std::ffi::OsString;
use std::fs::OpenOptions;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::Duration;
use tokio::process::{Child, Command};

/// Starts `program` with its output appended to `log`. The kernel kills it when this process exits,
/// even on SIGKILL.
pub fn start(program: &Path, arguments: &[OsString], log: &Path) -> Result<Child> {
    let output = OpenOptions::new()
        .create(true)
        .append(true)
        .open(log)
        .with_context(|| format!("log {}", log.display()))?;
    Command::new("setpriv")
        .args(["--pdeathsig", "KILL", "--"])
        .arg(program)
        .args(arguments)
        .stdin(Stdio::null())
        .stdout(output.try_clone()?)
        .stderr(output)
        .kill_on_drop(true)
        .spawn()
        .with_context(|| format!("setpriv (util-linux) {}", program.display()))
}

/// Returns the last lines of a log, for error messages.
pub fn log_end(log: &Path) -> String {
    let text = std::fs::read_to_string(log).unwrap_or_default();
    let lines: Vec<&str> = text.lines().collect();
    let from = lines.len().saturating_sub(5);
    format!("{}:\n{}", log.display(), lines[from..].join("\n"))
}

/// Sends SIGKILL.
pub fn kill(process: u32) -> Result<()> {
    signal(process, Signal::KILL)
}

/// Sends SIGSTOP.
pub fn stop(process: u32) -> Result<()> {
    signal(process, Signal::STOP)
}

fn signal(process: u32, signal: Signal) -> Result<()> {
    let id = i32::try_from(process)
        .ok()
        .and_then(Pid::from_raw)
        .with_context(|| format!("{process} is not a valid PID"))?;
    kill_process(id, signal).with_context(|| format!("{signal:?} to process {process}"))
}

/// Polls `condition` every `pause` until it succeeds. After `limit`, fails with its last error.
pub async fn until<T>(
    what: &str,
    limit: Duration,
    pause: Duration,
    mut condition: impl AsyncFnMut() -> Result<T>,
) -> Result<T> {
    let end = tokio::time::Instant::now() + limit;
    loop {
        match condition().await {
            Ok(value) => return Ok(value),
            Err(error) if tokio::time::Instant::now() >= end => {
                return Err(error.context(format!("{what}: timed out after {limit:?}")));
            }
            Err(_) => tokio::time::sleep(pause).await,
        }
    }
}

/// Scratch directory of one run, removed on drop unless `keep` is set.
#[derive(Debug)]
pub struct Scratch {
    path: PathBuf,
    keep: bool,
}

impl Scratch {
    /// Creates a scratch directory under `parent`.
    pub fn new(parent: &Path, keep: bool) -> Result<Self> {
        let path = parent.join(format!("run-{}", std::process::id()));
        std::fs::create_dir_all(&path)
            .with_context(|| format!("cannot create directory {}", path.display()))?;
        Ok(Self {
            path: path.canonicalize()?,
            keep,
        })
    }

    /// Creates a subdirectory.
    pub fn fresh(&self, name: &str) -> Result<PathBuf> {
        let path = self.path.join(name);
        std::fs::create_dir(&path)
            .with_context(|| format!("cannot create directory {}", path.display()))?;
        Ok(path)
    }

    /// Removes a subdirectory, unless data is being kept.
    pub fn forget(&self, path: &Path) {
        if !self.keep && path.starts_with(&self.path) {
            let _ = std::fs::remove_dir_all(path);
        }
    }
}

impl Drop for Scratch {
    fn drop(&mut self) {
        if self.keep {
            eprintln!("data and logs are kept in {}", self.path.display());
        } else {
            let _ = std::fs::remove_dir_all(&self.path);
        }
    }
}
