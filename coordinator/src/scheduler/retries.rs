//! What failed is not tried again at once, nor where it failed (`SCHED-7`).

use super::maps::MapWork;
use super::{Exclusion, Scheduler, SlotState};
use evoring_protocol::numerics::NumericsClass;
use evoring_protocol::work::KernelName;
use evoring_protocol::{ItemIndex, JobId, WorkerId};

/// What failed once waits this long; twice as long after each further failure.
const DELAY_MS: u64 = 100;

/// How long work waits that has failed this many times before.
pub(super) fn delay_ms(failures: u32) -> u64 {
    DELAY_MS << failures.min(16)
}

impl MapWork {
    /// An item that no slot runs waits for one, after its delay if it failed.
    pub(super) fn put_back(&mut self, item: ItemIndex, now_ms: u64) {
        match self.failed.get(&item) {
            Some(failed) if failed.not_before_ms > now_ms => {
                self.delayed.insert((failed.not_before_ms, item));
            }
            _ => {
                self.pending.insert(item);
            }
        }
    }

    /// An item does not wait any more.
    pub(super) fn take_out(&mut self, item: ItemIndex) {
        self.pending.remove(&item);
        if let Some(failed) = self.failed.get(&item) {
            self.delayed.remove(&(failed.not_before_ms, item));
        }
    }

    /// Number of items that wait.
    pub(super) fn waiting(&self) -> usize {
        self.pending.len() + self.delayed.len()
    }

    /// Ends delays whose time is over; gives whether there was one.
    pub(super) fn end_delays(&mut self, now_ms: u64) -> bool {
        let before = self.delayed.len();
        while let Some(&(until_ms, item)) = self.delayed.first()
            && until_ms <= now_ms
        {
            self.delayed.pop_first();
            self.pending.insert(item);
        }
        self.delayed.len() < before
    }

    /// An item failed on a worker, after so many failures before.
    pub(super) fn item_failed(
        &mut self,
        item: ItemIndex,
        worker: &WorkerId,
        failures: u32,
        now_ms: u64,
    ) {
        let failed = self.failed.entry(item).or_default();
        let was_delayed = self.delayed.remove(&(failed.not_before_ms, item));
        failed.not_before_ms = now_ms + delay_ms(failures);
        if was_delayed {
            self.delayed.insert((failed.not_before_ms, item));
        }
        if !failed.workers.contains(worker) {
            failed.workers.push(worker.clone());
        }
    }
}

impl Scheduler {
    /// Whether an item that failed on this worker waits for another one.
    pub(super) fn keeps_away(
        &self,
        job: JobId,
        map: &MapWork,
        item: ItemIndex,
        worker: &WorkerId,
        class: &NumericsClass,
    ) -> bool {
        let failed = map.failed.get(&item).into_iter();
        let failed = failed.flat_map(|failed| &failed.workers);
        let heard = map.checks.iter().flat_map(|checks| checks.heard(item));
        let avoided: Vec<WorkerId> = failed.chain(heard).cloned().collect();
        avoided.contains(worker) && self.another_could(job, class, &map.kernel, &avoided)
    }

    /// Whether a worker that is none of these runs such items now or soon: not one that gangs hold,
    /// they may run for hours, nor one on which the job's program fails or is wrong.
    pub(super) fn another_could(
        &self,
        job: JobId,
        class: &NumericsClass,
        kernel: &KernelName,
        workers: &[WorkerId],
    ) -> bool {
        let is_held = |slot_state: &SlotState| {
            matches!(slot_state, SlotState::Rank(_) | SlotState::Promised(..))
        };
        self.workers.connected().any(|(name, worker)| {
            worker.numerics == *class
                && worker.kernels.contains(kernel)
                && worker.is_open()
                && !workers.contains(name)
                && matches!(self.exclusion(job, name), None | Some(Exclusion::Slow(_)))
                && worker.slots.iter().any(|slot| !is_held(&slot.state))
        })
    }
}
