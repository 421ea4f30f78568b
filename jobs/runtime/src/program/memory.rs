//! Program memory limits, enforced by a [`Cgroup`] where available and by polling otherwise.

use super::cgroup::Cgroup;
use evoring_jobs::kinds::program::Program;
use std::collections::BTreeSet;
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;
use std::sync::Arc;

/// Executor environment variable with the operator's per-program memory limit, in bytes.
const OF_WORKER: &str = "EVORING_PROGRAM_BYTES";

/// Memory limit for all processes of a program, reused across its launches in a slot.
pub(super) struct MemoryLimit {
    pub bytes: u64,
    /// Name of the job or worker setting that imposes the memory limit, for error messages.
    pub source: &'static str,
    /// Cgroup that enforces the memory limit, or the reason why none is available.
    pub cgroup: Result<Cgroup, String>,
}

impl MemoryLimit {
    /// Returns the lower of the job's and the worker's memory limits, multiplied by `slots`, or
    /// `None` if neither is set.
    pub(super) fn of(program: &Program, slots: u32) -> Option<Arc<Self>> {
        let of_worker = std::env::var(OF_WORKER).ok().and_then(|it| it.parse().ok());
        let limits = [
            program.memory_bytes.zip(Some("`memory` of the job")),
            of_worker.zip(Some("EVORING_MEMORY of the worker")),
        ];
        let (bytes, source) = limits.into_iter().flatten().min()?;
        let bytes = bytes.saturating_mul(slots.into());
        Some(Arc::new(Self {
            bytes,
            source,
            cgroup: Cgroup::new(bytes),
        }))
    }

    /// Returns a warning for the job log if the memory limit is polled rather than set in a cgroup.
    pub(super) fn notice(&self) -> Option<String> {
        let reason = self.cgroup.as_ref().err()?;
        Some(format!(
            "this worker checks a program's memory twice a second, and not at each allocation: {reason}"
        ))
    }

    /// Returns the number of OOM kills under this limit so far.
    pub(super) fn kills(&self) -> u64 {
        self.cgroup.as_ref().map_or(0, Cgroup::kills)
    }

    /// Returns the error message for a program that exceeded its memory limit.
    pub(super) fn message(&self) -> String {
        let (megabytes, source) = (self.bytes / 1_000_000, self.source);
        format!("the program used more than {megabytes} MB of memory, the limit set by {source}")
    }
}

/// Returns the memory usage of `processes` in bytes, including files in the sandbox's tmpfs mounts.
pub(super) fn memory_of(processes: &BTreeSet<i32>) -> u64 {
    let (mut resident, mut unshared, mut files) = (0, 0, 0);
    for process in processes {
        let process = Path::new("/proc").join(process.to_string());
        let text = std::fs::read_to_string(process.join("statm")).unwrap_or_default();
        let mut pages = text.split_whitespace().flat_map(str::parse::<u64>);
        let (all, shared) = (pages.nth(1).unwrap_or(0), pages.next().unwrap_or(0));
        resident += all;
        unshared += all.saturating_sub(shared);
        files = files.max(files_in_memory(&process));
    }
    let page = rustix::param::page_size() as u64;
    // Shared pages may belong to those files; avoid counting them twice.
    (resident * page).max(unshared * page + files)
}

/// Returns the bytes used in a sandboxed process's private tmpfs mounts.
fn files_in_memory(process: &Path) -> u64 {
    let bytes = |place: &str| {
        let own = process.join("root").join(place);
        let device = |path: &Path| std::fs::metadata(path).map(|facts| facts.dev());
        let is_own = device(&own).ok()? != device(&Path::new("/").join(place)).ok()?;
        let used = rustix::fs::statvfs(&own).ok().filter(|_| is_own)?;
        Some(used.f_blocks.saturating_sub(used.f_bfree) * used.f_frsize)
    };
    ["tmp", "dev/shm"].into_iter().filter_map(bytes).sum()
}
