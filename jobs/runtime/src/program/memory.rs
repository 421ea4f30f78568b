//! The bound on a program's memory: held by the kernel where there is a [`Cgroup`], by measuring elsewhere.

use super::cgroup::Cgroup;
use evoring_jobs::kinds::program::Program;
use std::collections::BTreeSet;
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;
use std::sync::Arc;

/// Variable of the executor: bytes that the worker's operator allows each program.
const OF_WORKER: &str = "EVORING_PROGRAM_BYTES";

/// Most memory of all processes of a program. One serves all starts of the program in a slot.
pub(super) struct MemoryLimit {
    pub bytes: u64,
    /// The setting that it comes from.
    pub source: &'static str,
    /// Or why there is none.
    pub cgroup: Result<Cgroup, String>,
}

impl MemoryLimit {
    /// The smaller one of the job's and the worker's, if either has one, for a program that works for so many slots.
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

    /// For the job's log, where the kernel does not hold the limit.
    pub(super) fn notice(&self) -> Option<String> {
        let reason = self.cgroup.as_ref().err()?;
        Some(format!(
            "this worker checks a program's memory twice a second, and not at each allocation: {reason}"
        ))
    }

    /// How many processes the kernel has killed at this limit so far.
    pub(super) fn kills(&self) -> u64 {
        self.cgroup.as_ref().map_or(0, Cgroup::kills)
    }

    /// The error of a program that wanted more.
    pub(super) fn message(&self) -> String {
        let (megabytes, source) = (self.bytes / 1_000_000, self.source);
        format!("the program wanted more than {megabytes} MB of memory, which {source} allows")
    }
}

/// Bytes of memory that these processes take, with the files that a sandbox keeps there.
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
    // Shared pages may be of these files.
    (resident * page).max(unshared * page + files)
}

/// Bytes of files in a process's own file systems in memory, if it has any: those of a sandbox.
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
