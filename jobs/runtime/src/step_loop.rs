//! A rank's training loop: progress, checkpoints, and state transfer after a gang restart.

use crate::KernelError;
use crate::checkpoint::State;
use crate::kernel::{GangKernel, Output, Task, Work};
use crate::process_group::ProcessGroup;
use evoring_protocol::limits::PROGRESS_VALUES;
use evoring_protocol::work::{FailureCause, Progress};
use std::path::Path;

/// Callbacks for the progress, checkpoints and logs of a running task.
pub trait Observer {
    /// Reports progress after every step. Delivery is best-effort.
    fn progress(&mut self, progress: Progress);
    /// Takes ownership of the checkpoint written to `path` after `step` steps. Called on rank 0
    /// only.
    ///
    /// # Errors
    /// Returns an error if the checkpoint cannot be accepted, which aborts the task.
    fn checkpoint(&mut self, step: u64, path: &Path) -> Result<(), KernelError>;
    /// Blocks until `bytes` are free on the file system of `path`, since a full disk would lose all
    /// progress since the last checkpoint. Returns `false` if the task should stop instead.
    fn wait_for_space(&mut self, path: &Path, bytes: u64) -> bool;
    /// Returns whether the task should stop as soon as possible.
    fn should_stop(&self) -> bool;
    /// Appends a line to the job log.
    fn log(&mut self, _line: String) {}
}

/// In-memory training state of an interrupted rank. The restarted gang resumes from it, and needs a
/// checkpoint only if all ranks were lost.
#[derive(Debug)]
pub struct RetainedState {
    /// Number of training steps completed before the interruption.
    step: u64,
    state: State,
}

/// Runs one rank to completion.
///
/// Resumes from the most advanced state that any rank holds in `kept`, otherwise from the
/// checkpoint `resume` (completed steps and path), otherwise from step 0. An interrupted rank
/// leaves its state in `kept`.
///
/// # Errors
/// Returns the kernel's error, or [`KernelError::Stopped`] if the observer requests a stop.
pub fn run(
    kernel: &dyn GangKernel,
    work: &Work<'_>,
    resume: Option<(u64, &Path)>,
    kept: &mut Option<RetainedState>,
    gang: &mut dyn ProcessGroup,
    observer: &mut dyn Observer,
) -> Result<Output, KernelError> {
    let checkpoint = resume.map_or(0, |(step, _)| step);
    transfer_state(kept, checkpoint, gang)?;
    let (first, state) = match kept.take() {
        Some(RetainedState { step, state }) => {
            observer.log(format!("resuming after step {step}: nothing was lost"));
            (step, Some(state))
        }
        None => match resume {
            Some((step, path)) => (step, Some(State::load(path, step)?)),
            None => (0, None),
        },
    };
    let mut task = kernel.begin(work, state)?;
    let outcome = steps(&mut *task, first, work, gang, observer);
    // Tasks without checkpoints, such as user programs, manage their own state. After the last step
    // a task may hold a result that the state does not include.
    if let Err(KernelError::Stopped { step, .. }) = &outcome
        && *step > 0
        && *step != task.steps()
        && task.checkpoint_steps() < u64::MAX
    {
        let (step, state) = (*step, task.state()?);
        *kept = Some(RetainedState { step, state });
    }
    outcome?;
    task.finish(work)
}

/// Broadcasts the newest in-memory training state of any rank after a restart, or discards it if it
/// is not newer than the checkpoint. A rank keeps its own until the transfer completes.
fn transfer_state(
    kept: &mut Option<RetainedState>,
    checkpoint: u64,
    gang: &mut dyn ProcessGroup,
) -> Result<(), KernelError> {
    let lost = |lost| KernelError::lost(checkpoint, lost);
    let own_step = kept.as_ref().map_or(0, |kept| kept.step);
    // Integers are sent bit-cast to `f32`.
    let words = |number: u64| [number as u32, (number >> 32) as u32].map(f32::from_bits);
    let number =
        |words: &[f32]| u64::from(words[0].to_bits()) | u64::from(words[1].to_bits()) << 32;
    let told = [&[f32::from_bits(gang.rank())][..], &words(own_step)].concat();
    let all = gang
        .gather(&vec![told; gang.shards().len()])
        .map_err(lost)?;
    let ranks = all
        .iter()
        .map(|told| (number(&told[1..]), told[0].to_bits()));
    let steps: Vec<(u64, u32)> = ranks.collect();
    let step = steps.iter().map(|(step, _)| *step).max().unwrap_or(0);
    if step <= checkpoint {
        *kept = None;
        return Ok(());
    }
    let from = steps
        .iter()
        .find(|(has, _)| *has == step)
        .map_or(0, |(_, rank)| *rank);
    if steps.iter().all(|(has, _)| *has == step) {
        return Ok(());
    }
    let bytes = match kept.as_ref().filter(|_| gang.rank() == from) {
        Some(kept) => kept.state.encode(step)?,
        None => Vec::new(),
    };
    let mut length = words(bytes.len() as u64);
    gang.broadcast(from, &mut length).map_err(lost)?;
    let length = number(&length) as usize;
    let mut values: Vec<f32> = bytes
        .chunks(4)
        .map(|word| {
            let mut bits = [0; 4];
            bits[..word.len()].copy_from_slice(word);
            f32::from_bits(u32::from_le_bytes(bits))
        })
        .collect();
    values.resize(length.div_ceil(4), 0.0);
    gang.broadcast(from, &mut values).map_err(lost)?;
    if own_step == step {
        return Ok(());
    }
    let bytes: Vec<u8> = values
        .iter()
        .flat_map(|value| value.to_bits().to_le_bytes())
        .collect();
    let name = format!("the state of rank {from}");
    let state = State::decode(&bytes[..length], Path::new(&name), step)?;
    *kept = Some(RetainedState { step, state });
    Ok(())
}

/// Runs the remaining training steps from `first`, reporting progress and saving checkpoints.
fn steps(
    task: &mut dyn Task,
    first: u64,
    work: &Work<'_>,
    gang: &mut dyn ProcessGroup,
    observer: &mut dyn Observer,
) -> Result<(), KernelError> {
    let mut done = first;
    while task.steps() == 0 || done < task.steps() {
        let step = done;
        if observer.should_stop() {
            return Err(stop_requested(step));
        }
        let values = task.step(step, gang).map_err(|error| error.at(step));
        task.take_logs()
            .into_iter()
            .for_each(|line| observer.log(line));
        let (values, total) = (values?, task.steps());
        if values.len() > PROGRESS_VALUES {
            let message = format!(
                "{}: {} values of progress reported, at most {PROGRESS_VALUES} are allowed",
                work.kernel,
                values.len()
            );
            return Err(KernelError::InvalidArgument(message));
        }
        done = step + 1;
        if total > 0 {
            let values = values.into_iter();
            observer.progress(Progress {
                done,
                total,
                values: values
                    .map(|(name, value)| (name.to_owned(), value))
                    .collect(),
            });
        }
        if done.is_multiple_of(task.checkpoint_steps()) && done < total && gang.rank() == 0 {
            let path = work.file(&format!("checkpoint-{done}.safetensors"))?;
            let state = task.state()?;
            // Reserve space for the file and its copy in the blob store.
            if !observer.wait_for_space(&path, 2 * state.bytes()) {
                return Err(stop_requested(done));
            }
            state.save(done, &path)?;
            observer.checkpoint(done, &path)?;
        }
    }
    // Every rank writes its result, which is smaller than the state.
    if !observer.wait_for_space(&work.file("result")?, task.state()?.bytes()) {
        return Err(stop_requested(done));
    }
    Ok(())
}

fn stop_requested(step: u64) -> KernelError {
    KernelError::Stopped {
        step,
        message: "stop requested".to_owned(),
        cause: FailureCause::Lost,
    }
}
