//! Invariant 6: an executor runs at most one task at a time.

use super::super::executors::ExecutorTask;
use super::{CheckResult, Violation};
use evoring_protocol::{SlotIndex, WorkerId};

/// Checks that an executor is idle when it receives a task.
pub(in super::super) fn check_idle(
    worker: &WorkerId,
    slot: SlotIndex,
    running: Option<&ExecutorTask>,
    order: &ExecutorTask,
) -> CheckResult {
    let Some(running) = running else {
        return Ok(());
    };
    let what = format!(
        "slot {slot} of {worker} received task {} while running task {}",
        order.task(),
        running.task()
    );
    Err(Violation::new("slots", what))
}
