//! The step loop of a rank: progress, checkpoints, and state transfer after a change of roster.

use crate::KernelError;
use crate::checkpoint::State;
use crate::kernel::{GangKernel, Output, Task, Work};
use crate::process_group::ProcessGroup;
use evoring_protocol::limits::PROGRESS_VALUES;
use evoring_protocol::work::{FailureCause, Progress};
use std::path::Path;

/// What a training tells while it runs.
pub trait Observer {
    /// Called after every step; may be lost.
    fn progress(&mut self, progress: Progress);
    /// A checkpoint after `step` steps lies at `path` (first rank only); the callee takes the file.
    ///
    /// # Errors
    /// If it cannot be taken; the training ends with it.
    fn checkpoint(&mut self, step: u64, path: &Path) -> Result<(), KernelError>;
    /// Waits until there is room for so many bytes beside `path`: with a full disk everything since the last
    /// checkpoint would be lost. False if the training is to stop instead.
    fn wait_for_space(&mut self, path: &Path, bytes: u64) -> bool;
    /// Whether to stop as soon as possible.
    fn should_stop(&self) -> bool;
    /// A line for people.
    fn log(&mut self, _line: String) {}
}

/// Where a rank of a roster that has ended stood: the next roster goes on from there, and needs no checkpoint
/// unless all ranks were lost.
#[derive(Debug)]
pub struct Kept {
    /// Completed steps.
    step: u64,
    state: State,
}

/// Runs one rank to its end: from the furthest state that a rank has `kept` from the roster before, else from a
/// checkpoint (the completed steps and the file), else from the beginning. A rank that is interrupted leaves its
/// state in `kept`.
///
/// # Errors
/// Those of the kernel, and [`KernelError::Stopped`] where the observer says so.
pub fn run(
    kernel: &dyn GangKernel,
    work: &Work<'_>,
    resume: Option<(u64, &Path)>,
    kept: &mut Option<Kept>,
    gang: &mut dyn ProcessGroup,
    observer: &mut dyn Observer,
) -> Result<Output, KernelError> {
    let checkpoint = resume.map_or(0, |(step, _)| step);
    hand_over(kept, checkpoint, gang)?;
    let (first, state) = match kept.take() {
        Some(Kept { step, state }) => {
            observer.log(format!("goes on after step {step}: nothing was lost"));
            (step, Some(state))
        }
        None => match resume {
            Some((step, path)) => (step, Some(State::load(path, step)?)),
            None => (0, None),
        },
    };
    let mut task = kernel.begin(work, state)?;
    let outcome = steps(&mut *task, first, work, gang, observer);
    // A program keeps its own state, and so does a training that knows no checkpoints. After the last step there
    // may be a result, which is no part of the state.
    if let Err(KernelError::Stopped { step, .. }) = &outcome
        && *step > 0
        && *step != task.steps()
        && task.checkpoint_steps() < u64::MAX
    {
        let (step, state) = (*step, task.state()?);
        *kept = Some(Kept { step, state });
    }
    outcome?;
    task.finish(work)
}

/// Gives the furthest state that a rank has kept to all ranks; none if that is not behind the checkpoint. What a
/// rank has stays until all have it.
fn hand_over(
    kept: &mut Option<Kept>,
    checkpoint: u64,
    gang: &mut dyn ProcessGroup,
) -> Result<(), KernelError> {
    let lost = |lost| KernelError::lost(checkpoint, lost);
    let own_step = kept.as_ref().map_or(0, |kept| kept.step);
    // Words travel as the bits of floats.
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
    *kept = Some(Kept { step, state });
    Ok(())
}

/// Takes all steps from the `first` on.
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
            return Err(told_to_stop(step));
        }
        let values = task.step(step, gang).map_err(|error| error.at(step));
        task.said().into_iter().for_each(|line| observer.log(line));
        let (values, total) = (values?, task.steps());
        if values.len() > PROGRESS_VALUES {
            let message = format!(
                "{}: {} values of progress, at most {PROGRESS_VALUES} are shown",
                work.kernel,
                values.len()
            );
            return Err(KernelError::Unfit(message));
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
            // The file, and its copy in the blob store.
            if !observer.wait_for_space(&path, 2 * state.bytes()) {
                return Err(told_to_stop(done));
            }
            state.save(done, &path)?;
            observer.checkpoint(done, &path)?;
        }
    }
    // Every rank writes its result, which is smaller than the state.
    if !observer.wait_for_space(&work.file("result")?, task.state()?.bytes()) {
        return Err(told_to_stop(done));
    }
    Ok(())
}

fn told_to_stop(step: u64) -> KernelError {
    KernelError::Stopped {
        step,
        message: "told to stop".to_owned(),
        cause: FailureCause::Lost,
    }
}
