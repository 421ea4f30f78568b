//! Runs jobs without a cluster: a job's control logic (driver) and kernels share one thread.
//!
//! Intended for benchmarks, hyperparameter tuning and tests. [`drive`] passes the work that a
//! driver requests to a [`Runner`]; [`Local`] executes it with the real kernels. After
//! [`enter_executor_environment`], the output is byte-identical to that of a cluster with the same
//! floating-point behavior, except for the timings in `measured.json`.

#[cfg(test)]
mod tests;

use crate::KERNELS;
use crate::data::{Split, inspect_dataset, load};
use evoring_jobs::calls::{TRAIN_CLASSIFY, TrainCall, decode, encode};
use evoring_jobs::driver::{
    Call, Demand, Driver, DriverAction, DriverError, DriverEvent, ItemRule,
};
use evoring_protocol::Digest;
use evoring_protocol::numerics::{EXECUTOR_ENVIRONMENT, MEMORY_ENVIRONMENT};
use evoring_protocol::work::Progress;
use evoring_runtime::KernelError;
use evoring_runtime::kernel::{MapKernels, Tables, Work, gang_kernel};
use evoring_runtime::process_group::SingleProcess;
use evoring_runtime::step_loop::{self, Observer};
use std::collections::{BTreeMap, VecDeque};
use std::ops::ControlFlow;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};

/// All kernels, with and without libtorch.
const TABLES: Tables = &[evoring_runtime::KERNELS, KERNELS];

/// Results of running a kernel on each item of a batch (a map).
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct MapResults {
    /// Encoded result of each item, in the order of the items.
    pub results: Vec<Vec<u8>>,
    /// Number of results served from the cache.
    pub cache_hits: u32,
}

/// Backend that runs the computations a job's driver requests and handles its outputs.
pub trait Runner {
    /// Error that aborts the job.
    type Error: From<DriverError>;
    /// Runs a multi-rank (gang) kernel, such as training, and returns its encoded result.
    fn gang(&mut self, title: &str, call: &Call) -> Result<Vec<u8>, Self::Error>;
    /// Runs a kernel on each of `items`. If `reuse` is set, identical items may be computed once.
    fn map(
        &mut self,
        title: &str,
        call: &Call,
        items: &[Vec<u8>],
        reuse: bool,
    ) -> Result<MapResults, Self::Error>;
    /// Handles a driver action that needs no kernel, such as storing a file. `Break` stops the job.
    fn handle_action(&mut self, action: DriverAction) -> Result<ControlFlow<()>, Self::Error>;
}

/// Runs a job from start to completion. Returns `Break` if `runner` stopped it early.
pub fn drive<R: Runner>(
    driver: &mut impl Driver,
    runner: &mut R,
) -> Result<ControlFlow<()>, R::Error> {
    let mut events = VecDeque::from([DriverEvent::Start]);
    while let Some(event) = events.pop_front() {
        for action in driver.on(&event)? {
            let DriverAction::Run {
                demand,
                title,
                what,
                ..
            } = action
            else {
                if runner.handle_action(action)?.is_break() {
                    return Ok(ControlFlow::Break(()));
                }
                continue;
            };
            events.push_back(match &what {
                Demand::Gang { call, .. } => DriverEvent::GangFinished {
                    demand,
                    result: runner.gang(&title, call)?,
                },
                Demand::Map { open: true, .. } => {
                    let message = format!("{title}: open maps need a cluster");
                    return Err(DriverError(message).into());
                }
                Demand::Map {
                    items, call, rule, ..
                } => {
                    let MapResults {
                        results,
                        cache_hits,
                    } = runner.map(&title, call, items, *rule == ItemRule::Reuse)?;
                    DriverEvent::MapFinished {
                        demand,
                        evaluated: (results.len() as u32).saturating_sub(cache_hits),
                        results,
                        cache_hits,
                    }
                }
            });
        }
    }
    Ok(ControlFlow::Continue(()))
}

/// Runs kernels in this process, storing weights in a directory.
pub struct Local {
    blob_dir: PathBuf,
    maps: MapKernels,
    /// Unbounded cache of map results, keyed by kernel, arguments, inputs and item.
    result_cache: BTreeMap<Vec<u8>, Vec<u8>>,
    observer: ProgressObserver,
}

/// Forwards training progress and discards checkpoints.
struct ProgressObserver(Box<dyn FnMut(&Progress)>);

impl Observer for ProgressObserver {
    fn progress(&mut self, progress: Progress) {
        (self.0)(&progress);
    }
    fn checkpoint(&mut self, _: u64, path: &Path) -> Result<(), KernelError> {
        std::fs::remove_file(path).map_err(KernelError::io(path))
    }
    fn wait_for_space(&mut self, _: &Path, _: u64) -> bool {
        true
    }
    fn should_stop(&self) -> bool {
        false
    }
}

impl Local {
    /// Creates a local runner that caches weights and training results in the directory `folder`,
    /// creating it if needed. Other processes that use the same directory reuse the cached results.
    pub fn new(
        folder: &Path,
        progress: impl FnMut(&Progress) + 'static,
    ) -> Result<Self, KernelError> {
        crate::initialize();
        std::fs::create_dir_all(folder).map_err(KernelError::io(folder))?;
        Ok(Self {
            blob_dir: folder.to_owned(),
            maps: MapKernels::new(TABLES),
            result_cache: BTreeMap::new(),
            observer: ProgressObserver(Box::new(progress)),
        })
    }

    /// Returns the local path of the kernel output file, such as weights, with this content digest.
    pub fn blob_path(&self, digest: &Digest) -> PathBuf {
        self.blob_dir.join(format!("{digest}.safetensors"))
    }

    /// Runs a multi-rank (gang) kernel on one rank, or returns the cached result of an identical
    /// run.
    pub fn gang(&mut self, call: &Call) -> Result<Vec<u8>, KernelError> {
        let data = match call.kernel == TRAIN_CLASSIFY {
            true => {
                let call: TrainCall = decode(&call.payload)?;
                Some(match &call.left_out {
                    Some(left_out) => inspect_dataset(&call.data, left_out)?.0.digest,
                    None => load(&call.data, Split::Train)?.digest,
                })
            }
            false => None,
        };
        let class = evoring_runtime::numerics_class().0;
        let key = encode(&(class, &call.kernel, &call.payload, &call.inputs, data));
        let file = self.blob_dir.join(format!("{}.result", Digest::of(&key)));
        if let Ok(earlier) = std::fs::read(&file) {
            return Ok(earlier);
        }
        let (inputs, folder) = (self.blob_paths(&call.inputs), self.blob_dir.clone());
        let work = work(call, &inputs, &folder);
        let kernel = gang_kernel(TABLES, &call.kernel)?;
        let exchange = kernel.exchange(&work)?;
        let mut gang = SingleProcess::new(exchange.shards, exchange.values);
        let output = step_loop::run(
            kernel,
            &work,
            None,
            &mut None,
            &mut gang,
            &mut self.observer,
        )?;
        self.store_blobs(&output.files)?;
        // Write the result last, so that a cached result implies that its files exist.
        std::fs::write(&file, &output.value).map_err(KernelError::io(&file))?;
        Ok(output.value)
    }

    /// Runs a kernel on each of `items`. If `reuse` is set, cached results are not recomputed.
    pub fn map(
        &mut self,
        call: &Call,
        items: &[Vec<u8>],
        reuse: bool,
    ) -> Result<MapResults, KernelError> {
        let (inputs, folder) = (self.blob_paths(&call.inputs), self.blob_dir.clone());
        let work = work(call, &inputs, &folder);
        let mut answers = MapResults {
            results: Vec::new(),
            cache_hits: 0,
        };
        for item in items {
            let key = encode(&(&call.kernel, &call.payload, &call.inputs, item));
            if let Some(known) = self.result_cache.get(&key).filter(|_| reuse) {
                answers.cache_hits += 1;
                answers.results.push(known.clone());
                continue;
            }
            let output = self.maps.item(&work, item)?;
            self.store_blobs(&output.files)?;
            let result = output.value;
            self.result_cache.insert(key, result.clone());
            answers.results.push(result);
        }
        Ok(answers)
    }

    /// Moves output files into the blob directory, naming each by its digest.
    fn store_blobs(&self, files: &[PathBuf]) -> Result<(), KernelError> {
        for path in files {
            let bytes = std::fs::read(path).map_err(KernelError::io(path))?;
            std::fs::rename(path, self.blob_path(&Digest::of(&bytes)))
                .map_err(KernelError::io(path))?;
        }
        Ok(())
    }

    fn blob_paths(&self, digests: &[Digest]) -> Vec<PathBuf> {
        digests
            .iter()
            .map(|digest| self.blob_path(digest))
            .collect()
    }
}

fn work<'a>(call: &'a Call, inputs: &'a [PathBuf], scratch: &'a Path) -> Work<'a> {
    Work {
        kernel: &call.kernel,
        payload: &call.payload,
        inputs,
        digests: &call.inputs,
        scratch,
    }
}

/// Re-executes this program with the executors' environment variables, which libtorch reads at
/// startup and which affect numerics. Returns only if they are already set or `exec` fails.
pub fn enter_executor_environment() -> std::io::Result<()> {
    let is_set = |(name, value): &(&str, &str)| std::env::var(name).as_deref() == Ok(*value);
    if EXECUTOR_ENVIRONMENT.iter().all(is_set) {
        return Ok(());
    }
    let mut command = std::process::Command::new(std::env::current_exe()?);
    let arguments = std::env::args_os().skip(1);
    let variables = EXECUTOR_ENVIRONMENT.into_iter().chain(MEMORY_ENVIRONMENT);
    Err(command.args(arguments).envs(variables).exec())
}
