//! Invariant 6: an executor runs at most one task at a time.

use super::super::executors::Order;
use super::{Checked, Violation};
use evoring_protocol::{SlotIndex, WorkerId};

/// Checks that an executor is idle when it receives a task.
pub(in super::super) fn given(
    worker: &WorkerId,
    slot: SlotIndex,
    running: Option<&Order>,
    order: &Order,
) -> Checked {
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
