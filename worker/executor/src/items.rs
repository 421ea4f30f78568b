//! Runs the items of a map (independent inputs to one kernel) in the executor.

use crate::outbox::Outbox;
use crate::panic;
use crate::scratch::clean;
use evoring_protocol::executor::ExecutorReport;
use evoring_protocol::limits::{INPUTS, RESULT_BYTES};
use evoring_protocol::work::{FailureCause, ItemOutcome, WorkError};
use evoring_protocol::{ItemIndex, JobId};
use evoring_runtime::KernelError;
use evoring_runtime::kernel::{Batch, BatchKernel, MapKernels, Output, Work};
use evoring_worker::text::truncate_error;
use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};

/// A task consisting of map items that run sequentially.
#[derive(Debug, Clone, Copy)]
pub struct ItemsTask<'a> {
    /// Task ID assigned by the agent.
    pub task: u64,
    /// ID of the job that the items belong to.
    pub job: JobId,
    /// Kernel, payload and inputs shared by all items.
    pub work: Work<'a>,
    /// Index and encoded input of each item.
    pub items: &'a [(ItemIndex, Vec<u8>)],
}

/// Runs a task's map items and reports each outcome to the agent. If the kernel panics, fails the
/// current item and returns the panic message.
pub fn run(
    piece: ItemsTask<'_>,
    kernels: &mut MapKernels,
    scratch: &Path,
    outbox: &Outbox,
    stop: &AtomicBool,
) -> Result<(), String> {
    let ItemsTask {
        task, work, items, ..
    } = piece;
    kernels.release_except(Some(work.kernel));
    if let Some(kernel) = kernels.batch(work.kernel) {
        return run_batch(piece, kernel, scratch, outbox, stop);
    }
    let mut kept = Vec::new();
    for (index, item) in items {
        if stop.load(Ordering::Acquire) {
            break;
        }
        // The agent collects output files asynchronously, so each item needs its own directory.
        let folder = item_dir(&work, *index);
        let of_item = Work {
            scratch: &folder,
            ..work
        };
        match panic::catch(|| kernels.item(&of_item, item)) {
            Ok(result) => {
                let result = result.map_err(|error| WorkError::from(&error));
                report(
                    piece,
                    *index,
                    result.and_then(|output| check(piece, *index, output)),
                    outbox,
                    &mut kept,
                );
            }
            // The remaining items get no outcome: this process exits and the agent releases them.
            Err(message) => {
                outbox.report(ExecutorReport::Panicked { task });
                let error = WorkError {
                    message: format!(
                        "{}: item {index} of job {}: panic: {message}",
                        work.kernel, piece.job
                    ),
                    cause: FailureCause::Failed,
                };
                report(piece, *index, Err(error), outbox, &mut kept);
                return Err(message);
            }
        }
    }
    // Clean up before reporting completion, so that the agent finds only the reported files.
    let folders = items.iter().map(|(index, _)| item_dir(&work, *index));
    clean(scratch, folders, &kept);
    outbox.report(ExecutorReport::ItemsDone { task });
    Ok(())
}

/// Runs all items in a single call to a batch kernel.
fn run_batch(
    piece: ItemsTask<'_>,
    kernel: &mut dyn BatchKernel,
    scratch: &Path,
    outbox: &Outbox,
    stop: &AtomicBool,
) -> Result<(), String> {
    let ItemsTask {
        task, work, items, ..
    } = piece;
    let mut batch = RunningBatch {
        piece,
        outbox,
        stop,
        open: items.iter().map(|(index, _)| *index).collect(),
        kept: Vec::new(),
    };
    let outcome = panic::catch(|| kernel.run(&work, items, &mut batch));
    let error = match &outcome {
        Ok(Ok(())) => None,
        Ok(Err(error)) => Some(WorkError::from(error)),
        Err(message) => {
            outbox.report(ExecutorReport::Panicked { task });
            Some(WorkError {
                message: format!("{}: panic: {message}", work.kernel),
                cause: FailureCause::Failed,
            })
        }
    };
    if let Some(error) = error {
        for index in std::mem::take(&mut batch.open) {
            let result = Err(truncate_error(error.clone()));
            outbox.outcome(task, ItemOutcome { index, result });
        }
    }
    let kept = batch.kept;
    clean(scratch, std::iter::once(work.scratch.to_owned()), &kept);
    outbox.report(ExecutorReport::ItemsDone { task });
    outcome.map(|_| ())
}

/// A batch of map items in progress, tracking those that have no outcome yet.
struct RunningBatch<'a> {
    piece: ItemsTask<'a>,
    outbox: &'a Outbox,
    stop: &'a AtomicBool,
    open: BTreeSet<ItemIndex>,
    /// Output files already reported to the agent, which scratch cleanup must not delete.
    kept: Vec<PathBuf>,
}

impl Batch for RunningBatch<'_> {
    fn complete(&mut self, results: Vec<(ItemIndex, Vec<u8>)>, files: Vec<PathBuf>) {
        let task = self.piece.task;
        results.iter().for_each(|(index, _)| {
            self.open.remove(index);
        });
        if files.is_empty() {
            for (index, value) in results {
                let result = Ok(value);
                self.outbox.outcome(task, ItemOutcome { index, result });
            }
            return;
        }
        self.kept.extend(files.iter().cloned());
        self.outbox.report(ExecutorReport::ItemFiles {
            task,
            results,
            files,
        });
    }

    fn fail(&mut self, index: ItemIndex, error: KernelError) {
        self.open.remove(&index);
        let result = Err(truncate_error(WorkError::from(&error)));
        let task = self.piece.task;
        self.outbox.outcome(task, ItemOutcome { index, result });
    }

    fn log(&mut self, line: String) {
        let task = self.piece.task;
        self.outbox.report(ExecutorReport::Log { task, line });
    }

    fn should_stop(&self) -> bool {
        self.stop.load(Ordering::Acquire)
    }
}

/// Returns the output directory of one item.
fn item_dir(work: &Work<'_>, index: ItemIndex) -> PathBuf {
    let mut folder = work.scratch.as_os_str().to_owned();
    folder.push(format!("-{index}"));
    folder.into()
}

/// Reports the outcome of an item and transfers ownership of its output files to the agent.
fn report(
    piece: ItemsTask<'_>,
    index: ItemIndex,
    output: Result<Output, WorkError>,
    outbox: &Outbox,
    kept: &mut Vec<PathBuf>,
) {
    let task = piece.task;
    let result = match output {
        Ok(Output { value, files }) if !files.is_empty() => {
            kept.extend(files.iter().cloned());
            return outbox.report(ExecutorReport::ItemFiles {
                task,
                results: vec![(index, value)],
                files,
            });
        }
        output => output.map(|output| output.value).map_err(truncate_error),
    };
    outbox.outcome(task, ItemOutcome { index, result });
}

/// Checks a map item's output against the limits on result size and file count.
fn check(piece: ItemsTask<'_>, index: ItemIndex, output: Output) -> Result<Output, WorkError> {
    let (bytes, files) = (output.value.len(), output.files.len());
    if bytes <= RESULT_BYTES && files <= INPUTS {
        return Ok(output);
    }
    Err(WorkError {
        message: format!(
            "{}: item {index}: result too large: {bytes} bytes and {files} files (limits: {RESULT_BYTES} bytes, {INPUTS} files)",
            piece.work.kernel
        ),
        cause: FailureCause::Permanent,
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::outbox;
    use evoring_protocol::codec::read_frame;
    use evoring_protocol::work::KernelName;
    use evoring_runtime::device::GpuUse;
    use evoring_runtime::kernel::{Kernel, MapKernel, Run, Tables};
    use std::os::unix::net::UnixStream;

    static NAME: KernelName = KernelName::new("test.write/1");
    static TABLES: Tables = &[&[Kernel {
        name: KernelName::new("test.write/1"),
        run: Run::Map(|| Box::new(Writer)),
        gpu: GpuUse::Never,
    }]];

    /// Test kernel that writes every item to a file with the same name.
    struct Writer;

    impl MapKernel for Writer {
        fn item(&mut self, work: &Work<'_>, item: &[u8]) -> Result<Output, KernelError> {
            let path = work.file("mask")?;
            std::fs::write(&path, item).map_err(KernelError::io(&path))?;
            Ok(Output {
                value: item.to_vec(),
                files: vec![path],
            })
        }
    }

    /// Map items of one task do not overwrite each other's output files, and their directories are
    /// removed once the agent has collected the files.
    #[test]
    fn files_of_items_stay_apart() {
        let scratch = tempfile::tempdir().unwrap();
        let (own, mut agent) = UnixStream::pair().unwrap();
        let (outbox, writer) = outbox::open(own).unwrap();
        let folder = scratch.path().join("task-1");
        let items = [1u8, 2].map(|value| (ItemIndex(value.into()), vec![value]));
        let piece = |items| ItemsTask {
            task: 1,
            job: JobId(1),
            work: Work {
                kernel: &NAME,
                payload: &[],
                inputs: &[],
                digests: &[],
                scratch: &folder,
            },
            items,
        };
        let mut kernels = MapKernels::new(TABLES);
        let stop = AtomicBool::new(false);
        let mut run = |items| run(piece(items), &mut kernels, scratch.path(), &outbox, &stop);
        run(&items).unwrap();
        for _ in &items {
            match read_frame(&mut agent).unwrap() {
                Some(ExecutorReport::ItemFiles { results, files, .. }) => {
                    assert_eq!(std::fs::read(&files[0]).unwrap(), results[0].1);
                    std::fs::remove_file(&files[0]).unwrap();
                }
                other => panic!("{other:?}"),
            }
        }
        run(&[]).unwrap();
        assert_eq!(std::fs::read_dir(scratch.path()).unwrap().count(), 0);
        drop(outbox);
        writer.join().unwrap();
    }
}
