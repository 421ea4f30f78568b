//! Kernels: named, versioned computations that executors run.
//!
//! A [`MapKernel`] computes the items of a map; a [`GangKernel`] creates training tasks.
//! [`crate::KERNELS`] lists the kernels that need no libtorch; `evoring_executor::serve` accepts
//! more.

use crate::KernelError;
use crate::checkpoint::State;
use crate::device::GpuUse;
use crate::process_group::ProcessGroup;
use evoring_jobs_api::payload;
use evoring_protocol::work::KernelName;
use evoring_protocol::{Digest, ItemIndex};
use serde::Serialize;
use serde::de::DeserializeOwned;
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

pub use crate::process_group::BufferLayout;

/// An entry in a kernel registry.
pub struct Kernel {
    /// Name and version by which jobs request the kernel.
    pub name: KernelName,
    /// Implementation of the kernel.
    pub run: Run,
    /// Whether and how the kernel uses a GPU.
    pub gpu: GpuUse,
}

/// A kernel implementation, by execution mode.
pub enum Run {
    /// Constructor of a map kernel. The instance lives as long as the executor.
    Map(fn() -> Box<dyn MapKernel>),
    /// Constructor of a map kernel that processes a whole batch of items at once.
    Batch(fn() -> Box<dyn BatchKernel>),
    /// A kernel that runs on every rank of a gang.
    Gang(&'static dyn GangKernel),
}

/// Execution context shared by the items of a map or the ranks of a gang.
#[derive(Debug, Clone, Copy)]
pub struct Work<'a> {
    /// Kernel name, for error messages.
    pub kernel: &'a KernelName,
    /// Serialized kernel arguments.
    pub payload: &'a [u8],
    /// Local paths of the input blobs.
    pub inputs: &'a [PathBuf],
    /// Content digests of the task's input blobs, in the same order as their paths.
    pub digests: &'a [Digest],
    /// Private scratch directory of this task; it may not exist yet.
    pub scratch: &'a Path,
}

impl Work<'_> {
    /// Decodes the kernel arguments.
    ///
    /// # Errors
    /// Returns an error if the payload is not a valid `T`.
    pub fn call<T: DeserializeOwned>(&self) -> Result<T, KernelError> {
        Ok(payload::decode(self.payload)?)
    }

    /// Returns the path and digest of input `index`.
    ///
    /// # Errors
    /// Returns an error if `index` is out of range.
    pub fn input(&self, index: u32) -> Result<(&Path, Digest), KernelError> {
        let index = index as usize;
        match (self.inputs.get(index), self.digests.get(index)) {
            (Some(path), Some(digest)) => Ok((path, *digest)),
            _ => Err(KernelError::InvalidArgument(format!(
                "{}: no input {index}, there are {}",
                self.kernel,
                self.inputs.len()
            ))),
        }
    }

    /// Returns a builder for a kernel result that includes output files.
    pub fn output(&self) -> OutputFiles<'_> {
        OutputFiles {
            work: *self,
            paths: Vec::new(),
        }
    }

    /// Returns the path of `name` in the scratch directory, creating the directory if needed.
    ///
    /// # Errors
    /// Returns an error if the directory cannot be created.
    pub fn file(&self, name: &str) -> Result<PathBuf, KernelError> {
        std::fs::create_dir_all(self.scratch).map_err(KernelError::io(self.scratch))?;
        Ok(self.scratch.join(name))
    }
}

/// Result and output files of one map item or one distributed training task.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Output {
    /// Serialized result. It is stored in the Raft log, so it is limited to
    /// [`evoring_protocol::limits::RESULT_BYTES`].
    pub value: Vec<u8>,
    /// Files in the scratch directory to upload as blobs; `value` holds their digests.
    pub files: Vec<PathBuf>,
}

impl Output {
    /// Creates a kernel output from a serializable result, without files.
    pub fn of<T: Serialize>(value: &T) -> Self {
        Self {
            value: payload::encode(value),
            files: Vec::new(),
        }
    }
}

/// Builder for a kernel [`Output`] that includes files to upload.
pub struct OutputFiles<'a> {
    work: Work<'a>,
    paths: Vec<PathBuf>,
}

impl OutputFiles<'_> {
    /// Writes an output file to the scratch directory and returns its digest.
    ///
    /// # Errors
    /// Returns an error if the file cannot be written.
    pub fn write(&mut self, name: &str, bytes: &[u8]) -> Result<Digest, KernelError> {
        let path = self.work.file(name)?;
        std::fs::write(&path, bytes).map_err(KernelError::io(&path))?;
        self.paths.push(path);
        Ok(Digest::of(bytes))
    }

    /// Adds an existing file in the scratch directory to the output and returns its digest.
    ///
    /// # Errors
    /// Returns an error if the file cannot be read.
    pub fn add(&mut self, path: PathBuf) -> Result<Digest, KernelError> {
        let digest = Digest::of(&std::fs::read(&path).map_err(KernelError::io(&path))?);
        self.paths.push(path);
        Ok(digest)
    }

    /// Builds the kernel output from the added files and `value`, which should hold their digests.
    pub fn finish<T: Serialize>(self, value: &T) -> Output {
        Output {
            value: payload::encode(value),
            files: self.paths,
        }
    }
}

/// A kernel that computes map items one at a time. It may cache data across items.
pub trait MapKernel {
    /// Computes the result of one item.
    ///
    /// # Errors
    /// Returns an error if the item or arguments are invalid, or a system operation fails. The
    /// error indicates whether a retry may succeed.
    fn item(&mut self, work: &Work<'_>, item: &[u8]) -> Result<Output, KernelError>;
}

/// A kernel that processes batches of items, with several in flight at once.
pub trait BatchKernel {
    /// Processes all items unless asked to stop, reporting each result to `batch` as soon as it is
    /// ready.
    ///
    /// # Errors
    /// Returns an error if a resource that all items need is unavailable. All unfinished items fail
    /// with that error.
    fn run(
        &mut self,
        work: &Work<'_>,
        items: &[(ItemIndex, Vec<u8>)],
        batch: &mut dyn Batch,
    ) -> Result<(), KernelError>;

    /// Releases resources cached between batches. Called when the kernel is idle or another kernel
    /// is about to run.
    fn release(&mut self);
}

/// Sink for the results, failures and logs of a [`BatchKernel`].
pub trait Batch {
    /// Reports map items' results, encoded like [`Output::value`], and the files they refer to.
    fn complete(&mut self, results: Vec<(ItemIndex, Vec<u8>)>, files: Vec<PathBuf>);
    /// Reports that an item failed.
    fn fail(&mut self, index: ItemIndex, error: KernelError);
    /// Appends a line to the job log.
    fn log(&mut self, line: String);
    /// Returns whether the kernel should stop as soon as possible.
    fn should_stop(&self) -> bool;
}

/// A kernel that creates a training task on each rank of a gang. All ranks receive the same
/// arguments.
pub trait GangKernel: Sync {
    /// Returns the all-reduce buffer layout. Rendezvous waits for this call, so it must be fast and
    /// must not decode images.
    ///
    /// # Errors
    /// Returns an error if the arguments are inconsistent.
    fn exchange(&self, work: &Work<'_>) -> Result<BufferLayout, KernelError>;

    /// Loads the data and creates the task, resuming from `state` if given.
    ///
    /// # Errors
    /// See [`MapKernel::item`].
    fn begin(&self, work: &Work<'_>, state: Option<State>) -> Result<Box<dyn Task>, KernelError>;
}

/// A training task on one rank, driven by [`crate::step_loop::run`].
pub trait Task {
    /// Returns the total number of training steps, or 0 while it is unknown.
    fn steps(&self) -> u64;

    /// Returns the checkpoint interval in steps, at least 1.
    fn checkpoint_steps(&self) -> u64;

    /// Returns the state needed to resume: weights, optimizer state and running statistics.
    fn state(&self) -> Result<State, KernelError>;

    /// Runs step `number` (0-based) and returns its progress metrics.
    ///
    /// The step must remain repeatable until its last collective operation completes, so that all
    /// ranks are at the same step after a peer is lost.
    ///
    /// # Errors
    /// Returns [`KernelError::Stopped`] if a peer was lost; otherwise see [`MapKernel::item`].
    fn step(
        &mut self,
        number: u64,
        gang: &mut dyn ProcessGroup,
    ) -> Result<Vec<(&'static str, f64)>, KernelError>;

    /// Returns the training task's log lines since they were last taken.
    fn take_logs(&mut self) -> Vec<String> {
        Vec::new()
    }

    /// Produces the output after the last step. All ranks return the same value and files.
    ///
    /// # Errors
    /// Returns an error if the result is invalid or cannot be written.
    fn finish(self: Box<Self>, work: &Work<'_>) -> Result<Output, KernelError>;
}

/// Kernel registries of an executor: built-in and user-defined.
pub type Tables = &'static [&'static [Kernel]];

fn find(tables: Tables, name: &KernelName) -> Option<&'static Run> {
    let mut all = tables.iter().copied().flatten();
    all.find(|kernel| kernel.name == *name)
        .map(|kernel| &kernel.run)
}

/// An executor's map kernel instances, each created on first use.
pub struct MapKernels {
    tables: Tables,
    instances: BTreeMap<KernelName, Box<dyn MapKernel>>,
    batches: BTreeMap<KernelName, Box<dyn BatchKernel>>,
}

impl MapKernels {
    /// Creates an empty instance cache for the kernels in `tables`.
    pub fn new(tables: Tables) -> Self {
        Self {
            tables,
            instances: BTreeMap::new(),
            batches: BTreeMap::new(),
        }
    }

    /// Returns the kernel `name` if it is a batch kernel.
    pub fn batch(&mut self, name: &KernelName) -> Option<&mut dyn BatchKernel> {
        if let Some(Run::Batch(begin)) = find(self.tables, name) {
            let begun = self.batches.entry(name.clone()).or_insert_with(begin);
            return Some(&mut **begun);
        }
        None
    }

    /// Releases the cached resources of all batch kernels except `but`.
    pub fn release_except(&mut self, but: Option<&KernelName>) {
        let others = self.batches.iter_mut();
        others
            .filter(|(name, _)| Some(*name) != but)
            .for_each(|(_, kernel)| kernel.release());
    }

    /// Computes the result of one item.
    ///
    /// # Errors
    /// Returns an error if the map kernel is unknown or fails.
    pub fn item(&mut self, work: &Work<'_>, item: &[u8]) -> Result<Output, KernelError> {
        if !self.instances.contains_key(work.kernel) {
            let Some(Run::Map(begin)) = find(self.tables, work.kernel) else {
                return Err(unknown(work.kernel, "map"));
            };
            self.instances.insert(work.kernel.clone(), begin());
        }
        match self.instances.get_mut(work.kernel) {
            Some(kernel) => kernel.item(work, item),
            None => Err(unknown(work.kernel, "map")),
        }
    }
}

/// Looks up a gang kernel by name.
///
/// # Errors
/// Returns an error if no gang kernel has this name.
pub fn gang_kernel(
    tables: Tables,
    name: &KernelName,
) -> Result<&'static dyn GangKernel, KernelError> {
    match find(tables, name) {
        Some(Run::Gang(kernel)) => Ok(*kernel),
        _ => Err(unknown(name, "gang")),
    }
}

fn unknown(name: &KernelName, what: &str) -> KernelError {
    KernelError::InvalidArgument(format!("this executor has no kernel {name} for a {what}"))
}
