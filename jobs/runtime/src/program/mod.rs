//! Runs user programs, either once per item or as a persistent process that reads one item per
//! line.
//!
//! `process` handles I/O and termination of the process tree, `directory` the working directory,
//! `sandbox` isolation, and `memory` and `cgroup` the memory limit. `run` processes a batch,
//! `intermediate` implements early stopping, and `results` buffers results. A persistent program
//! has one item in flight, so that stray output is detected; the Python package's server tags its
//! lines and is pipelined.

mod cgroup;
mod command;
mod directory;
mod intermediate;
mod memory;
mod process;
mod results;
mod run;
mod sandbox;
#[cfg(test)]
mod tests;
mod train;

pub use train::TRAIN;

use crate::KernelError;
use crate::device::GpuUse;
use crate::kernel::{Batch, BatchKernel, Kernel, Run, Work};
use directory::ProgramDir;
use evoring_jobs::kinds::program::{self, Item, RunCall, Start};
use evoring_jobs_api::payload::{decode, encode};
use evoring_protocol::{Digest, ItemIndex};
use memory::MemoryLimit;
use process::Process;
use run::{BatchRun, InputItem};
use std::ops::Range;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

/// Kernel that runs a user program on map items.
pub const RUN: Kernel = Kernel {
    name: program::RUN,
    run: Run::Batch(|| Box::new(Programs::new())),
    gpu: GpuUse::ByProgram,
};

/// Returns job-log warnings about isolation features that this worker lacks.
fn notices(memory: Option<&MemoryLimit>) -> impl Iterator<Item = String> {
    let of_memory = memory.and_then(MemoryLimit::notice);
    sandbox::notice().into_iter().chain(of_memory)
}

/// Kernel that runs user programs, reusing a program's directory and process across batches.
struct Programs {
    /// Most recently run user program, keyed by its arguments and working-directory digest.
    site: Option<(Vec<u8>, ProgramInstance)>,
}

/// A user program's directory, its persistent process if any, and its cached file of inputs.
struct ProgramInstance {
    folder: ProgramDir,
    memory: Option<Arc<MemoryLimit>>,
    process: Option<Process>,
    /// Time of the last memory and disk usage check.
    measured: Instant,
    /// Number of items that the program finished within `BRIEF`; `None` once any took longer.
    brief: Option<u32>,
    lines: Option<(Digest, Lines)>,
}

/// Run time per item below which a user program qualifies for a cheaper process spawn.
const BRIEF: Duration = Duration::from_millis(50);
/// Number of consistently fast items after which a user program is spawned the cheaper way.
const BRIEF_ITEMS: u32 = 20;

/// A file of inputs for a user program, one per line.
struct Lines {
    bytes: Vec<u8>,
    lines: Vec<Range<usize>>,
}

impl Lines {
    fn read(path: &Path) -> Result<Self, KernelError> {
        let bytes = std::fs::read(path).map_err(KernelError::io(path))?;
        let mut start = 0;
        let mut lines = Vec::new();
        for line in bytes.split_inclusive(|byte| *byte == b'\n') {
            let end = start + line.len();
            lines.push(start..end - usize::from(line.ends_with(b"\n")));
            start = end;
        }
        Ok(Self { bytes, lines })
    }

    fn get(&self, line: u32) -> Option<&[u8]> {
        self.bytes.get(self.lines.get(line as usize)?.clone())
    }
}

impl Programs {
    fn new() -> Self {
        Self { site: None }
    }
}

impl BatchKernel for Programs {
    fn run(
        &mut self,
        work: &Work<'_>,
        items: &[(ItemIndex, Vec<u8>)],
        batch: &mut dyn Batch,
    ) -> Result<(), KernelError> {
        let call: RunCall = work.call()?;
        let folder = work.digests.first().filter(|_| call.has_folder);
        let key = encode(&(work.payload, folder));
        if self.site.as_ref().is_none_or(|(known, _)| *known != key) {
            // Stop the previous program before its directory is emptied.
            self.site = None;
            let site = ProgramInstance::new(work, &call)?;
            notices(site.memory.as_deref()).for_each(|notice| batch.log(notice));
            self.site = Some((key, site));
        }
        let Some((_, site)) = &mut self.site else {
            return Ok(());
        };
        site.read_lines(work, &call)?;
        let lines = site.lines.take();
        let read = |item: &[u8]| match decode::<Item>(item)? {
            Item::Text(text) => Ok((text, None)),
            Item::Watched { text, watch } => Ok((text, Some(watch))),
            Item::Line(number) => {
                let line = lines.as_ref().and_then(|(_, lines)| lines.get(number));
                let missing =
                    || KernelError::InvalidArgument(format!("item file has no line {number}"));
                let line = line.map(|line| (line.to_vec(), None));
                line.ok_or_else(missing)
            }
        };
        let given = items.iter().map(|(index, item)| {
            let index = *index;
            read(item).map(|(text, watch)| InputItem { index, text, watch })
        });
        let given = given.collect::<Result<Vec<InputItem>, KernelError>>();
        site.lines = lines;
        let mut run = BatchRun::new(work, &call.program, site, batch);
        match call.program.start {
            Start::Each => run.start_each(&given?),
            Start::Once | Start::Pipelined => run.run_persistent(&given?),
        }
    }

    fn release(&mut self) {
        self.site = None;
    }
}

impl ProgramInstance {
    fn new(work: &Work<'_>, call: &RunCall) -> Result<Self, KernelError> {
        let folder = match call.has_folder {
            true => Some(work.input(0)?.0),
            false => None,
        };
        Ok(Self {
            // A sibling of the scratch directories, which are emptied after each task.
            folder: ProgramDir::new(&work.scratch.with_file_name("program"), folder)?,
            memory: MemoryLimit::of(&call.program, 1),
            process: None,
            measured: Instant::now(),
            brief: Some(0),
            lines: None,
        })
    }

    /// Loads the job's file of program inputs, one per line, unless it is already cached.
    fn read_lines(&mut self, work: &Work<'_>, call: &RunCall) -> Result<(), KernelError> {
        let place = usize::from(call.has_folder);
        if let (Some(path), Some(digest)) = (work.inputs.get(place), work.digests.get(place))
            && self.lines.as_ref().is_none_or(|(known, _)| known != digest)
        {
            self.lines = Some((*digest, Lines::read(path)?));
        }
        Ok(())
    }

    fn note_time(&mut self, taken: Duration) {
        let brief = self.brief.filter(|_| taken < BRIEF);
        self.brief = brief.map(|items| items.saturating_add(1));
    }

    /// Returns whether the program finishes its items fast enough that spawn overhead matters.
    fn is_brief(&self) -> bool {
        self.brief.is_some_and(|items| items >= BRIEF_ITEMS)
    }
}

impl Drop for ProgramInstance {
    fn drop(&mut self) {
        // Kill the process before its directory is removed.
        drop(self.process.take().map(Process::end));
    }
}
