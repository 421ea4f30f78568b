//! A control group in which the kernel bounds the memory of a program, where the worker may make one.
//!
//! It is always made below the worker's own, so that limits of the worker's service, container or Slurm job still hold.

use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::OnceLock;
use std::sync::atomic::{AtomicU64, Ordering};

/// Where control groups are mounted.
const MOUNT: &str = "/sys/fs/cgroup";
/// Variable and value which say that the worker's group of version 2 is its own to manage, as with systemd's `Delegate=`.
const DELEGATED: [&str; 2] = ["EVORING_CGROUP", "delegated"];
/// In version 2 a group with limited children has no processes itself: the worker's move into this child.
const WORKER: &str = "evoring-worker";
/// Names of programs' groups go on with the executor's process id and a number.
const PREFIX: &str = "evoring-program-";
/// Attempts at emptying the worker's group, in which other executors start meanwhile.
const MOVES: usize = 20;

/// Names of a group's files, which differ between the two versions.
struct Files {
    members: &'static str,
    memory: &'static str,
    /// Zero here keeps a program from going on in swap.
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

/// A group with a limit on its memory; removed when dropped.
pub(super) struct Cgroup {
    folder: PathBuf,
    files: &'static Files,
}

impl Cgroup {
    /// Makes one whose processes have so many bytes together.
    ///
    /// # Errors
    /// Why this worker can have none.
    pub(super) fn new(bytes: u64) -> Result<Self, String> {
        static PARENT: OnceLock<Result<(PathBuf, &Files), String>> = OnceLock::new();
        static MADE: AtomicU64 = AtomicU64::new(0);
        let (parent, files) = PARENT.get_or_init(parent).clone()?;
        remove_abandoned(&parent);
        let number = MADE.fetch_add(1, Ordering::Relaxed);
        let folder = parent.join(format!("{PREFIX}{}-{number}", std::process::id()));
        let failed = |error| format!("no cgroup can be made in {}: {error}", parent.display());
        fs::create_dir(&folder).map_err(failed)?;
        let group = Self { folder, files };
        fs::write(group.folder.join(files.memory), bytes.to_string()).map_err(failed)?;
        // Kernels without swap have no such file.
        let _ = fs::write(group.folder.join(files.swap), "0");
        Ok(group)
    }

    /// The file to which a process of one thread writes `0` to join the group.
    pub(super) fn members(&self) -> io::Result<File> {
        let path = self.folder.join(self.files.members);
        File::options().write(true).open(path)
    }

    /// How many of its processes the kernel has killed for lack of memory.
    pub(super) fn kills(&self) -> u64 {
        let text = fs::read_to_string(self.folder.join(self.files.events)).unwrap_or_default();
        let count = |line: &str| line.strip_prefix("oom_kill ")?.parse().ok();
        text.lines().find_map(count).unwrap_or(0)
    }
}

impl Drop for Cgroup {
    fn drop(&mut self) {
        // One that still has a dying process is removed after this executor's end.
        let _ = fs::remove_dir(&self.folder);
    }
}

/// The group below which those of programs are made.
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

/// Lets children of a group of version 2 have limits on their memory.
fn enable_memory(group: &Path) -> io::Result<()> {
    let worker = group.join(WORKER);
    for _ in 0..MOVES {
        match fs::write(group.join("cgroup.subtree_control"), "+memory") {
            Err(error) if error.kind() == io::ErrorKind::ResourceBusy => {}
            outcome => return outcome,
        }
        fs::create_dir_all(&worker)?;
        for process in fs::read_to_string(group.join(VERSION_2.members))?.lines() {
            // It may have ended.
            let _ = fs::write(worker.join(VERSION_2.members), process);
        }
    }
    Err(io::ErrorKind::ResourceBusy.into())
}

/// Removes the groups of executors that were killed.
fn remove_abandoned(parent: &Path) {
    for entry in fs::read_dir(parent).into_iter().flatten().flatten() {
        let name = entry.file_name();
        let rest = name.to_str().and_then(|name| name.strip_prefix(PREFIX));
        if let Some((executor, _)) = rest.and_then(|rest| rest.split_once('-'))
            && !Path::new("/proc").join(executor).exists()
        {
            // Another executor may be quicker.
            let _ = fs::remove_dir(entry.path());
        }
    }
}
