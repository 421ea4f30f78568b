//! Invariant 4: each map item's result is recorded exactly once. Later reports have no effect, and
//! a completed item is not granted again.

use super::super::counters::{Counters, Sometimes};
use super::super::trace::hash_bytes;
use super::{CheckResult, Violation};
use evoring_coordinator::state::{ApplyResult, Command, Effect, ItemState, State};
use evoring_protocol::event::EventKind;
use evoring_protocol::worker::WorkerCommand;
use evoring_protocol::{DemandId, ItemIndex, JobId};
use std::collections::BTreeMap;

const NAME: &str = "items";

type Item = (JobId, DemandId, ItemIndex);

/// Checker that tracks the first recorded result of each item.
#[derive(Debug, Default)]
pub(in super::super) struct Items {
    recorded: BTreeMap<Item, Option<u64>>,
}

fn result(state: &State, (job, demand, item): Item) -> Option<u64> {
    let map = state.demand(job, demand)?.map()?;
    match map.states.get(item.0 as usize)? {
        ItemState::Done(result) => Some(hash_bytes(result)),
        _ => None,
    }
}

impl Items {
    /// Checks a log entry when it is first applied. `state` already includes the entry.
    pub(super) fn applied(
        &mut self,
        commands: &[Command],
        applied: &ApplyResult,
        state: &State,
        counters: &mut Counters,
    ) -> CheckResult {
        for command in commands {
            let Command::RecordItems {
                job,
                demand,
                outcomes,
            } = command
            else {
                continue;
            };
            for report in outcomes {
                // Match the scheduler's error text, the only evidence of lease expiry in the log.
                if matches!(&report.outcome, Err(error) if error.message.contains("expired after"))
                {
                    counters.hit(Sometimes::LeaseExpired);
                }
                let item = (*job, *demand, report.index);
                let Some(known) = self.recorded.get(&item) else {
                    continue;
                };
                counters.hit(Sometimes::DuplicateReport);
                let now = result(state, item);
                if known.is_some() && now.is_some() && *known != now {
                    let what = format!("result of item {item:?} changed after it was recorded");
                    return Err(Violation::new(NAME, what));
                }
            }
        }
        let is_distrust = |command: &Command| matches!(command, Command::Distrust { .. });
        if commands.iter().any(is_distrust) {
            counters.hit(Sometimes::FaultyWorkerDetected);
        }
        let is_retract = |command: &Command| matches!(command, Command::Retract { .. });
        if commands.iter().any(is_retract) {
            counters.hit(Sometimes::ResultsRetracted);
        }
        let reopens = commands.iter().any(|it| is_distrust(it) || is_retract(it));
        for effect in &applied.effects {
            // Items computed by a faulty worker are recomputed.
            if let Effect::Event(EventKind::ItemsRetried {
                job, demand, items, ..
            }) = effect
                && reopens
            {
                counters.hit(Sometimes::ItemsRequeued);
                for (index, _) in items {
                    self.recorded.remove(&(*job, *demand, *index));
                }
            }
            if matches!(effect, Effect::ItemsPending { .. }) {
                counters.hit(Sometimes::ItemRetried);
            }
            let Effect::ItemsRecorded { job, demand, items } = effect else {
                continue;
            };
            for index in items {
                let item = (*job, *demand, *index);
                let now = result(state, item);
                if self.recorded.insert(item, now).is_some() {
                    let what = format!("item {item:?} was recorded twice");
                    return Err(Violation::new(NAME, what));
                }
            }
        }
        Ok(())
    }

    /// Checks that a coordinator in `state` does not grant a completed item.
    pub(super) fn commands(&self, command: &WorkerCommand, state: &State) -> CheckResult {
        let WorkerCommand::Grant { lease, .. } = command else {
            return Ok(());
        };
        for item in &lease.items {
            let known = self.recorded.get(&(lease.job, lease.demand, item.index));
            let open = state
                .demand(lease.job, lease.demand)
                .and_then(|demand| demand.map()?.attempt(item.index));
            if known.is_some() && open.is_none() {
                let what = format!(
                    "item {} of job {} was granted in term {} although it already has a result",
                    item.index, lease.job, lease.term
                );
                return Err(Violation::new(NAME, what));
            }
        }
        Ok(())
    }
}
