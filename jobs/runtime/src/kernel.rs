//! What a kernel is: how something is computed, by name.
//!
//! A kernel of a map answers items ([`MapKernel`]); one of a gang begins trainings ([`GangKernel`]).
//! [`crate::KERNELS`] lists those that need no libtorch; `evoring_executor::serve` takes more.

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

pub use crate::process_group::Exchange;

/// A kernel in a table of kernels.
pub struct Kernel {
    /// Name and version, by which drivers ask for it.
    pub name: KernelName,
    /// What it computes.
    pub run: Run,
    /// What it does with a GPU.
    pub gpu: GpuUse,
}

/// What a kernel computes.
pub enum Run {
    /// Items of maps, by a value that lives as long as the executor.
    Map(fn() -> Box<dyn MapKernel>),
    /// The same, a whole batch at once.
    Batch(fn() -> Box<dyn BatchKernel>),
    /// Ranks of gangs.
    Gang(&'static dyn GangKernel),
}

/// What the items of a map, or the ranks of a gang, have in common.
#[derive(Debug, Clone, Copy)]
pub struct Work<'a> {
    /// What is run, for messages.
    pub kernel: &'a KernelName,
    /// The arguments.
    pub payload: &'a [u8],
    /// Files of the inputs.
    pub inputs: &'a [PathBuf],
    /// Digests of the inputs.
    pub digests: &'a [Digest],
    /// Folder for files of this piece of work alone; it may not exist yet.
    pub scratch: &'a Path,
}

impl Work<'_> {
    /// The arguments.
    ///
    /// # Errors
    /// If they are not what the kernel takes.
    pub fn call<T: DeserializeOwned>(&self) -> Result<T, KernelError> {
        Ok(payload::decode(self.payload)?)
    }

    /// File and digest of an input.
    ///
    /// # Errors
    /// If there are not as many.
    pub fn input(&self, index: u32) -> Result<(&Path, Digest), KernelError> {
        let index = index as usize;
        match (self.inputs.get(index), self.digests.get(index)) {
            (Some(path), Some(digest)) => Ok((path, *digest)),
            _ => Err(KernelError::Unfit(format!(
                "{}: no input {index}, there are {}",
                self.kernel,
                self.inputs.len()
            ))),
        }
    }

    /// Begins an output with files.
    pub fn output(&self) -> OutputFiles<'_> {
        OutputFiles {
            work: *self,
            paths: Vec::new(),
        }
    }

    /// Path of a new file in the scratch folder, which is made.
    ///
    /// # Errors
    /// If the folder cannot be made.
    pub fn file(&self, name: &str) -> Result<PathBuf, KernelError> {
        std::fs::create_dir_all(self.scratch).map_err(KernelError::io(self.scratch))?;
        Ok(self.scratch.join(name))
    }
}

/// What an item or a gang gives.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Output {
    /// At most [`evoring_protocol::limits::RESULT_BYTES`]: it goes into the log.
    pub value: Vec<u8>,
    /// Files in the scratch folder that become blobs; `value` has their digests.
    pub files: Vec<PathBuf>,
}

impl Output {
    /// A value without files.
    pub fn of<T: Serialize>(value: &T) -> Self {
        Self {
            value: payload::encode(value),
            files: Vec::new(),
        }
    }
}

/// Files of an output, while they are written.
pub struct OutputFiles<'a> {
    work: Work<'a>,
    paths: Vec<PathBuf>,
}

impl OutputFiles<'_> {
    /// Writes a file into the scratch folder.
    ///
    /// # Errors
    /// If it cannot be written.
    pub fn write(&mut self, name: &str, bytes: &[u8]) -> Result<Digest, KernelError> {
        let path = self.work.file(name)?;
        std::fs::write(&path, bytes).map_err(KernelError::io(&path))?;
        self.paths.push(path);
        Ok(Digest::of(bytes))
    }

    /// Adds a file of the scratch folder that something else has written.
    ///
    /// # Errors
    /// If it cannot be read.
    pub fn add(&mut self, path: PathBuf) -> Result<Digest, KernelError> {
        let digest = Digest::of(&std::fs::read(&path).map_err(KernelError::io(&path))?);
        self.paths.push(path);
        Ok(digest)
    }

    /// The output: a value with the digests, and the files.
    pub fn finish<T: Serialize>(self, value: &T) -> Output {
        Output {
            value: payload::encode(value),
            files: self.paths,
        }
    }
}

/// Answers the items of maps. It may keep what several items need.
pub trait MapKernel {
    /// The result of one item.
    ///
    /// # Errors
    /// If the item or the work does not fit, or the machine refuses; the error says whether another
    /// attempt may succeed.
    fn item(&mut self, work: &Work<'_>, item: &[u8]) -> Result<Output, KernelError>;
}

/// Answers batches of items, for kernels that have more than one under way.
pub trait BatchKernel {
    /// Answers all items, unless it is told to stop; each as soon as its result is there.
    ///
    /// # Errors
    /// If something all of them need is not to be had: those without a result fail with it.
    fn run(
        &mut self,
        work: &Work<'_>,
        items: &[(ItemIndex, Vec<u8>)],
        batch: &mut dyn Batch,
    ) -> Result<(), KernelError>;

    /// Lets go of what is kept for later batches: none has come for a while, or others come now.
    fn rest(&mut self);
}

/// Where a [`BatchKernel`] tells what becomes of its items.
pub trait Batch {
    /// Results, as [`Output::value`], and the files that they name.
    fn answer(&mut self, results: Vec<(ItemIndex, Vec<u8>)>, files: Vec<PathBuf>);
    /// An item has none.
    fn fail(&mut self, index: ItemIndex, error: KernelError);
    /// A line for people.
    fn log(&mut self, line: String);
    /// Whether to stop as soon as possible.
    fn should_stop(&self) -> bool;
}

/// Begins trainings; each rank of a gang does it with the same arguments.
pub trait GangKernel: Sync {
    /// What the ranks exchange. They meet only after this, so it must not take long: no image is decoded.
    ///
    /// # Errors
    /// If the arguments do not fit each other.
    fn exchange(&self, work: &Work<'_>) -> Result<Exchange, KernelError>;

    /// Loads what the training needs, and goes on from `state` if there is one.
    ///
    /// # Errors
    /// As for [`MapKernel::item`].
    fn begin(&self, work: &Work<'_>, state: Option<State>) -> Result<Box<dyn Task>, KernelError>;
}

/// Any training, on one rank: a classifier, a graph network, an adversarial pair.
/// [`crate::step_loop::run`] drives it.
pub trait Task {
    /// Steps in all; 0 while nobody knows.
    fn steps(&self) -> u64;

    /// Steps between two checkpoints, at least 1.
    fn checkpoint_steps(&self) -> u64;

    /// Everything that the next step depends on, beside the arguments: weights, moments, statistics.
    fn state(&self) -> Result<State, KernelError>;

    /// Takes step `number`, from 0; gives values that people watch. Before its last
    /// exchange with the other ranks it changes its state only so that the same step can be taken again: a
    /// lost peer leaves all of them at one step.
    ///
    /// # Errors
    /// [`KernelError::Stopped`] if a peer was lost; others as for [`MapKernel::item`].
    fn step(
        &mut self,
        number: u64,
        gang: &mut dyn ProcessGroup,
    ) -> Result<Vec<(&'static str, f64)>, KernelError>;

    /// Lines for people that have come since the last step.
    fn said(&mut self) -> Vec<String> {
        Vec::new()
    }

    /// The result, after the last step. All ranks give the same value and files.
    ///
    /// # Errors
    /// If the result is none, or cannot be written.
    fn finish(self: Box<Self>, work: &Work<'_>) -> Result<Output, KernelError>;
}

/// All kernels of an executor: the built-in ones, and a user's own.
pub type Tables = &'static [&'static [Kernel]];

fn find(tables: Tables, name: &KernelName) -> Option<&'static Run> {
    let mut all = tables.iter().copied().flatten();
    all.find(|kernel| kernel.name == *name)
        .map(|kernel| &kernel.run)
}

/// The kernels of maps of one executor, each begun when it is first asked for.
pub struct MapKernels {
    tables: Tables,
    begun: BTreeMap<KernelName, Box<dyn MapKernel>>,
    batches: BTreeMap<KernelName, Box<dyn BatchKernel>>,
}

impl MapKernels {
    /// Of these tables.
    pub fn new(tables: Tables) -> Self {
        Self {
            tables,
            begun: BTreeMap::new(),
            batches: BTreeMap::new(),
        }
    }

    /// The kernel of this name, if it takes whole batches.
    pub fn batch(&mut self, name: &KernelName) -> Option<&mut dyn BatchKernel> {
        if let Some(Run::Batch(begin)) = find(self.tables, name) {
            let begun = self.batches.entry(name.clone()).or_insert_with(begin);
            return Some(&mut **begun);
        }
        None
    }

    /// Lets kernels of batches rest, but for the one of this name.
    pub fn rest(&mut self, but: Option<&KernelName>) {
        let others = self.batches.iter_mut();
        others
            .filter(|(name, _)| Some(*name) != but)
            .for_each(|(_, kernel)| kernel.rest());
    }

    /// The result of one item.
    ///
    /// # Errors
    /// Those of the kernel, and if the tables have no such kernel of maps.
    pub fn item(&mut self, work: &Work<'_>, item: &[u8]) -> Result<Output, KernelError> {
        if !self.begun.contains_key(work.kernel) {
            let Some(Run::Map(begin)) = find(self.tables, work.kernel) else {
                return Err(unknown(work.kernel, "map"));
            };
            self.begun.insert(work.kernel.clone(), begin());
        }
        match self.begun.get_mut(work.kernel) {
            Some(kernel) => kernel.item(work, item),
            None => Err(unknown(work.kernel, "map")),
        }
    }
}

/// The kernel of a gang.
///
/// # Errors
/// If the tables have none of this name.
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
    KernelError::Unfit(format!("this executor has no kernel {name} of a {what}"))
}
