//! Kernel-enforced memory limits for programs, where the worker may create cgroups.
//!
//! Cgroups are nested under the worker's own, so the limits of its service, container or Slurm job
//! still apply.

use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::OnceLock;
use std::sync::atomic::{AtomicU64, Ordering};

/// Mount point of the cgroup file system.
const MOUNT: &str = "/sys/fs/cgroup";
/// Environment variable and value indicating that the worker's cgroup v2 is delegated to it, as
/// with systemd's `Delegate=`.
const DELEGATED: [&str; 2] = ["EVORING_CGROUP", "delegated"];
/// Leaf cgroup for the worker's processes: in cgroup v2, a cgroup with limited children cannot
/// contain processes.
const WORKER: &str = "evoring-worker";
/// Name prefix of program cgroups, followed by the executor's PID and a counter.
const PREFIX: &str = "evoring-program-";
/// Maximum attempts to move all processes from the worker's cgroup into a leaf, while executors may
/// be starting.
const MOVES: usize = 20;

/// Names of the control files, which differ between cgroup v1 and v2.
struct Files {
    members: &'static str,
    memory: &'static str,
    /// Control file that disables swapping when set to 0.
    swap: &'static str,
    events: &'static str,
}

const VERSION_1: Files = Files {
    members: "tasks",
    memory: "memory.limit_in_bytes",
    swap: "memory.swappiness",
    events: "memory.oom_control",
};

const VERSION_2: Files = Files {
    members: "cgroup.procs",
    memory: "memory.max",
    swap: "memory.swap.max",
    events: "memory.events",
};

/// A cgroup with a memory limit, removed on drop.
pub(super) struct Cgroup {
    folder: PathBuf,
    files: &'static Files,
}

impl Cgroup {
    /// Creates a cgroup whose processes are limited to `bytes` in total.
    ///
    /// # Errors
    /// Returns the reason if this worker cannot create cgroups.
    pub(super) fn new(bytes: u64) -> Result<Self, String> {
        static PARENT: OnceLock<Result<(PathBuf, &Files), String>> = OnceLock::new();
        static MADE: AtomicU64 = AtomicU64::new(0);
        let (parent, files) = PARENT.get_or_init(parent).clone()?;
        remove_abandoned(&parent);
        let number = MADE.fetch_add(1, Ordering::Relaxed);
        let folder = parent.join(format!("{PREFIX}{}-{number}", std::process::id()));
        let failed = |error| format!("cannot create a cgroup in {}: {error}", parent.display());
        fs::create_dir(&folder).map_err(failed)?;
        let group = Self { folder, files };
        fs::write(group.folder.join(files.memory), bytes.to_string()).map_err(failed)?;
        // Kernels without swap have no such file.
        let _ = fs::write(group.folder.join(files.swap), "0");
        Ok(group)
    }

    /// Opens the file to which a single-threaded process writes `0` to join the cgroup.
    pub(super) fn members(&self) -> io::Result<File> {
        let path = self.folder.join(self.files.members);
        File::options().write(true).open(path)
    }

    /// Returns the number of OOM kills in this cgroup.
    pub(super) fn kills(&self) -> u64 {
        let text = fs::read_to_string(self.folder.join(self.files.events)).unwrap_or_default();
        let count = |line: &str| line.strip_prefix("oom_kill ")?.parse().ok();
        text.lines().find_map(count).unwrap_or(0)
    }
}

impl Drop for Cgroup {
    fn drop(&mut self) {
        // Fails while a process is still exiting; the cgroup is then cleaned up after this executor
        // exits.
        let _ = fs::remove_dir(&self.folder);
    }
}

/// Returns the cgroup under which user programs' cgroups are created.
fn parent() -> Result<(PathBuf, &'static Files), String> {
    let groups = fs::read_to_string("/proc/self/cgroup").unwrap_or_default();
    let own = |mark: &str| {
        groups
            .lines()
            .find_map(|line| Some(line.split_once(mark)?.1))
    };
    if let Some(own) = own(":memory:/") {
        return Ok((Path::new(MOUNT).join("memory").join(own), &VERSION_1));
    }
    let [name, value] = DELEGATED;
    let own = own("0::/").filter(|_| std::env::var(name).is_ok_and(|it| it == value));
    let own = own.ok_or_else(|| format!("no cgroup is delegated to the worker ({name})"))?;
    let mut parent = Path::new(MOUNT).join(own);
    if parent.ends_with(WORKER) {
        parent.pop();
    }
    match enable_memory(&parent) {
        Ok(()) => Ok((parent, &VERSION_2)),
        Err(error) => Err(format!(
            "cannot manage the cgroup {}: {error}",
            parent.display()
        )),
    }
}

/// Enables the memory controller for the children of a v2 cgroup.
fn enable_memory(group: &Path) -> io::Result<()> {
    let worker = group.join(WORKER);
    for _ in 0..MOVES {
        match fs::write(group.join("cgroup.subtree_control"), "+memory") {
            Err(error) if error.kind() == io::ErrorKind::ResourceBusy => {}
            outcome => return outcome,
        }
        fs::create_dir_all(&worker)?;
        for process in fs::read_to_string(group.join(VERSION_2.members))?.lines() {
            // The process may have exited.
            let _ = fs::write(worker.join(VERSION_2.members), process);
        }
    }
    Err(io::ErrorKind::ResourceBusy.into())
}

/// Removes the cgroups left by killed executors.
fn remove_abandoned(parent: &Path) {
    for entry in fs::read_dir(parent).into_iter().flatten().flatten() {
        let name = entry.file_name();
        let rest = name.to_str().and_then(|name| name.strip_prefix(PREFIX));
        if let Some((executor, _)) = rest.and_then(|rest| rest.split_once('-'))
            && !Path::new("/proc").join(executor).exists()
        {
            // Another executor may have removed it first.
            let _ = fs::remove_dir(entry.path());
        }
    }
}
