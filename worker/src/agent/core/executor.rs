//! Handles executor reports, executor exits and the files that executors produce.

use super::reports::check_result_size;
use super::{Core, Slot};
use crate::agent::diagnostics::{describe_exit, missing_library, restart_backoff};
use crate::agent::work::{Action, Counter, RunningTask, UploadPurpose, Work};
use crate::text::{truncate_error, truncate_text};
use evoring_protocol::executor::{ExecutorCommand, ExecutorReport};
use evoring_protocol::numerics::NumericsClass;
use evoring_protocol::work::{
    Checkpoint, FailureCause, HeldRank, ItemOutcome, KernelName, WorkError,
};
use evoring_protocol::worker::{RankEvent, WorkerReport};
use evoring_protocol::{Digest, SlotIndex};
use std::path::PathBuf;
use std::time::Duration;

/// Number of consecutive startup crashes of a slot's executor within [`DEATH_WINDOW`] at which the
/// agent exits. Becoming ready resets the count: later crashes are due to the work or a signal.
const MAX_DEATHS: usize = 5;
const DEATH_WINDOW: Duration = Duration::from_secs(60);

/// Details of an executor's exit.
pub(super) struct Exit<'a> {
    pub slot: SlotIndex,
    pub process: u32,
    pub status: &'a str,
    pub last_lines: String,
}

/// Returns the ID of the task that a report refers to.
fn task_of(report: &ExecutorReport) -> Option<u64> {
    match report {
        ExecutorReport::Ready { .. } | ExecutorReport::Alive => None,
        ExecutorReport::Items { task, .. }
        | ExecutorReport::ItemFiles { task, .. }
        | ExecutorReport::ItemsDone { task }
        | ExecutorReport::Progress { task, .. }
        | ExecutorReport::Checkpoint { task, .. }
        | ExecutorReport::RankFinished { task, .. }
        | ExecutorReport::RankFailed { task, .. }
        | ExecutorReport::Panicked { task }
        | ExecutorReport::Log { task, .. } => Some(*task),
    }
}

impl Core {
    pub(super) fn on_executor_report(
        &mut self,
        index: SlotIndex,
        report: ExecutorReport,
        now: Duration,
    ) {
        let Some(slot) = self.slots.get_mut(index.0 as usize) else {
            return;
        };
        if let ExecutorReport::Ready { numerics, kernels } = report {
            slot.is_ready = true;
            slot.deaths.clear();
            self.on_executor_ready(index, (numerics, kernels));
            return;
        }
        let Some(running) = &mut slot.running else {
            return;
        };
        // Ignore reports for a task that has since been abandoned.
        if task_of(&report) != Some(running.task) {
            return;
        }
        let is_stopping = running.stopping_since.is_some();
        let is_error = matches!(&report, ExecutorReport::Items { outcomes, .. }
            if outcomes.iter().any(|outcome| outcome.result.is_err()));
        running.has_reported_panic |= running.has_panicked && is_error;
        match (report, &mut running.work) {
            (ExecutorReport::Items { mut outcomes, .. }, Work::Items { lease, pending, .. }) => {
                outcomes.retain(|outcome| pending.remove(&outcome.index));
                let lease = lease.clone();
                self.report_results(lease, outcomes);
            }
            (
                ExecutorReport::ItemFiles {
                    mut results, files, ..
                },
                Work::Items { lease, pending, .. },
            ) => {
                results.retain(|(index, _)| pending.remove(index));
                if results.is_empty() {
                    return;
                }
                let purpose = UploadPurpose::Items(lease.clone(), results);
                self.actions.push(Action::Store { purpose, files });
            }
            (ExecutorReport::ItemsDone { .. }, Work::Items { .. }) => {
                // Fail any items that the executor skipped without being stopped, or they would
                // never be reported.
                let message =
                    "the executor finished the batch without reporting these items".to_owned();
                let cause = FailureCause::Failed;
                self.finish_task(index, Some(WorkError { message, cause }));
            }
            (ExecutorReport::Progress { progress, .. }, Work::Rank { held, .. }) => {
                let held = held.clone();
                self.send_best_effort(WorkerReport::Progress { held, progress });
            }
            (ExecutorReport::Checkpoint { step, path, .. }, Work::Rank { held, .. }) => {
                let purpose = UploadPurpose::Checkpoint(held.clone(), step);
                let files = vec![path];
                self.actions.push(Action::Store { purpose, files });
            }
            (ExecutorReport::RankFinished { result, blobs, .. }, Work::Rank { held, .. }) => {
                let held = held.clone();
                match check_result_size(result) {
                    Ok(result) if !is_stopping => self.store_result(held, result, blobs),
                    Ok(_) => {}
                    Err(error) => return self.finish_task(index, Some(error)),
                }
                self.finish_task(index, None);
            }
            (ExecutorReport::RankFailed { error, .. }, Work::Rank { .. }) => {
                self.finish_task(index, Some(error));
            }
            (ExecutorReport::Panicked { .. }, _) => {
                running.has_panicked = true;
                slot.is_ready = false;
                slot.dying_since = Some(now);
            }
            (ExecutorReport::Log { line, .. }, work) => {
                let (job, lines) = (work.job(), vec![truncate_text(line)]);
                self.send_best_effort(WorkerReport::Log { job, lines });
            }
            // Ignore reports that do not match the kind of work.
            _ => {}
        }
    }

    /// Completes the slot's task, failing its unfinished part with `error` unless it was stopped. A
    /// stopped rank still reports its own failure, which may be the root cause if a peer's report
    /// arrived first.
    fn finish_task(&mut self, index: SlotIndex, error: Option<WorkError>) {
        let Some(slot) = self.slots.get_mut(index.0 as usize) else {
            return;
        };
        let finished = slot.running.take();
        if let (
            Some(RunningTask {
                work,
                stopping_since,
                ..
            }),
            Some(error),
        ) = (finished, error)
        {
            let is_own = matches!(work, Work::Rank { .. }) && error.cause != FailureCause::Lost;
            if stopping_since.is_none() || is_own {
                self.fail(work, error);
            }
        }
        self.start_next(index);
    }

    fn store_result(&mut self, held: HeldRank, result: Vec<u8>, files: Vec<PathBuf>) {
        self.storing.push(held.clone());
        let purpose = UploadPurpose::Result(held, result);
        self.actions.push(Action::Store { purpose, files });
    }

    fn on_executor_ready(&mut self, index: SlotIndex, abilities: (NumericsClass, Vec<KernelName>)) {
        match &self.capabilities {
            Some(known) if *known != abilities => {
                let message = format!(
                    "executors on this host come from different builds (numerics classes {} and {}, with {} and {} kernels); rebuild Evoring",
                    known.0,
                    abilities.0,
                    known.1.len(),
                    abilities.1.len()
                );
                self.actions.push(Action::Exit {
                    message,
                    is_config_error: true,
                });
            }
            _ => self.capabilities = Some(abilities),
        }
        self.heartbeat_now();
        self.start_next(index);
    }

    pub(super) fn executor_exited(&mut self, exit: Exit<'_>, now: Duration) {
        let Exit {
            slot: index,
            process,
            status,
            last_lines,
        } = exit;
        let Some(slot) = self.slots.get_mut(index.0 as usize) else {
            return;
        };
        slot.process = 0;
        slot.is_ready = false;
        slot.dying_since = None;
        slot.deaths.push_back(now);
        slot.deaths
            .retain(|death| now.saturating_sub(*death) < DEATH_WINDOW);
        let deaths = slot.deaths.len();
        let running = slot.running.take();
        let status = truncate_text(describe_exit(status, &last_lines));
        let message = format!(
            "worker {}: the executor of slot {index} exited: {status}",
            self.profile.worker
        );
        self.actions.push(Action::Count(Counter::ExecutorDied));
        self.actions.push(Action::Log(message.clone()));
        // An executor that reported its panic has already failed the work, so do not count it
        // twice.
        let given = running
            .as_ref()
            .filter(|running| running.is_delivered && !running.has_reported_panic);
        self.send_best_effort(WorkerReport::ExecutorExited {
            slot: index,
            process,
            status,
            last_lines: truncate_text(last_lines.clone()),
            running: given.map(|running| running.work.id()),
        });
        if let Some(running) = running.filter(|running| running.stopping_since.is_none()) {
            self.report_crashed_work(running, &message);
        }
        if missing_library(&last_lines).is_some() {
            self.actions.push(Action::Exit {
                message,
                is_config_error: true,
            });
        } else if deaths >= MAX_DEATHS {
            let message = format!(
                "{message}; exited {deaths} times within a minute. Last output:\n{last_lines}"
            );
            self.actions.push(Action::Exit {
                message,
                is_config_error: false,
            });
        } else {
            self.actions.push(Action::Start {
                slot: index,
                wait: restart_backoff(deaths),
            });
        }
    }

    /// Reports the work of a dead executor (`AGENT-3`). Items run in lease order, so the first
    /// pending one counts as failed and the rest as lost. After a reported panic all count as lost,
    /// because the failing item was already reported.
    fn report_crashed_work(&mut self, running: RunningTask, message: &str) {
        let error = |cause| WorkError {
            message: truncate_text(message.to_owned()),
            cause,
        };
        let cause = if running.is_delivered && !running.has_reported_panic {
            FailureCause::Failed
        } else {
            FailureCause::Lost
        };
        let Work::Items { lease, pending, .. } = running.work else {
            return self.fail(running.work, error(cause));
        };
        let open = lease.items.iter().filter(|i| pending.contains(&i.index));
        let causes = std::iter::once(cause).chain(std::iter::repeat(FailureCause::Lost));
        let outcomes = open.zip(causes).map(|(item, cause)| ItemOutcome {
            index: item.index,
            result: Err(error(cause)),
        });
        let outcomes = outcomes.collect();
        self.report_results(lease, outcomes);
    }

    /// Sends a task to the executor once its inputs are fetched, unless it was stopped meanwhile.
    pub(super) fn on_prepared(
        &mut self,
        index: SlotIndex,
        process: u32,
        command: Box<ExecutorCommand>,
    ) {
        let (ExecutorCommand::RunItems { task, .. }
        | ExecutorCommand::RunRank { task, .. }
        | ExecutorCommand::Stop { task }) = &*command;
        let Some(slot) = self.slots.get_mut(index.0 as usize) else {
            return;
        };
        if let Some(running) = &mut slot.running
            && running.task == *task
        {
            running.is_delivered = true;
            self.actions.push(Action::Deliver {
                slot: index,
                process,
                command,
            });
        }
    }

    pub(super) fn on_prepare_failed(&mut self, task: u64, error: WorkError) {
        let has_task = |slot: &Slot| slot.running.as_ref().is_some_and(|r| r.task == task);
        if let Some(place) = self.slots.iter().position(has_task) {
            // Name the worker, because this message appears in the job's log.
            let message = format!("worker {}: {}", self.profile.worker, error.message);
            self.finish_task(
                SlotIndex(place as u32),
                Some(WorkError { message, ..error }),
            );
        }
    }

    pub(super) fn on_stored(
        &mut self,
        purpose: UploadPurpose,
        outcome: Result<Option<Digest>, WorkError>,
    ) {
        match (purpose, outcome) {
            (UploadPurpose::Checkpoint(held, step), Ok(Some(digest))) => {
                self.rank_event(held, RankEvent::Checkpointed(Checkpoint { step, digest }));
            }
            // Training continues without this checkpoint; the next one may succeed.
            (UploadPurpose::Checkpoint(held, step), outcome) => {
                let why = outcome
                    .err()
                    .map_or_else(|| "no checkpoint file".to_owned(), |error| error.message);
                self.actions.push(Action::Log(format!(
                    "job {}: failed to store the checkpoint of step {step}: {why}",
                    held.job
                )));
            }
            (UploadPurpose::Result(held, result), Ok(_)) => {
                self.storing.retain(|storing| *storing != held);
                self.actions.push(Action::Count(Counter::RankDone));
                self.rank_event(held, RankEvent::Finished { result });
            }
            (UploadPurpose::Result(held, _), Err(error)) => {
                self.storing.retain(|storing| *storing != held);
                self.actions.push(Action::Count(Counter::RankFailed));
                let error = WorkError {
                    message: format!("the result cannot be stored: {}", error.message),
                    cause: error.cause,
                };
                self.rank_event(held, RankEvent::Failed(truncate_error(error)));
            }
            (UploadPurpose::Items(lease, results), outcome) => {
                let error = outcome.err();
                let outcomes = results.into_iter().map(|(index, result)| {
                    let result = match &error {
                        None => Ok(result),
                        Some(error) => Err(WorkError {
                            message: format!(
                                "files of item {index} cannot be stored: {}",
                                error.message
                            ),
                            cause: error.cause,
                        }),
                    };
                    ItemOutcome { index, result }
                });
                self.report_results(lease, outcomes.collect());
            }
        }
    }
}
