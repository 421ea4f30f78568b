//! Builds size-limited reports for the coordinator and retains them until acknowledged.

use super::{Core, Slot};
use crate::agent::outbox::split_into_reports;
use crate::agent::work::{Action, Counter, Work};
use crate::text::truncate_error;
use evoring_protocol::limits::RESULT_BYTES;
use evoring_protocol::work::{FailureCause, HeldRank, ItemOutcome, Lease, WorkError};
use evoring_protocol::worker::{RankEvent, WorkerReport};

/// Returns a serialized item or rank result, or a permanent error if it exceeds the size limit.
pub(super) fn check_result_size(result: Vec<u8>) -> Result<Vec<u8>, WorkError> {
    if result.len() <= RESULT_BYTES {
        return Ok(result);
    }
    Err(WorkError {
        message: format!(
            "result of {} bytes exceeds the limit of {RESULT_BYTES}",
            result.len()
        ),
        cause: FailureCause::Permanent,
    })
}

impl Core {
    pub(super) fn heartbeat_now(&mut self) {
        let process = |slot: &Slot| if slot.is_ready { slot.process } else { 0 };
        let executors = self.slots.iter().map(process).collect();
        self.send_best_effort(WorkerReport::Heartbeat { executors });
    }

    /// Reports the unfinished part of `work` as failed with `error`.
    pub(super) fn fail(&mut self, work: Work, error: WorkError) {
        match work {
            Work::Items { lease, pending, .. } => {
                let outcome = |index| ItemOutcome {
                    index,
                    result: Err(error.clone()),
                };
                self.report_results(lease, pending.into_iter().map(outcome).collect());
            }
            Work::Rank { held, .. } => {
                self.actions.push(Action::Count(Counter::RankFailed));
                self.rank_event(held, RankEvent::Failed(truncate_error(error)));
            }
        }
    }

    pub(super) fn report_results(&mut self, lease: Lease, outcomes: Vec<ItemOutcome>) {
        if outcomes.is_empty() {
            return;
        }
        let failed = outcomes
            .iter()
            .filter(|outcome| outcome.result.is_err())
            .count() as u64;
        self.actions.push(Action::Count(Counter::ItemsDone(
            outcomes.len() as u64 - failed,
        )));
        if failed > 0 {
            self.actions
                .push(Action::Count(Counter::ItemsFailed(failed)));
        }
        let outcomes = outcomes.into_iter().map(|outcome| ItemOutcome {
            result: outcome
                .result
                .and_then(check_result_size)
                .map_err(truncate_error),
            ..outcome
        });
        for outcomes in split_into_reports(outcomes.collect()) {
            let lease = lease.clone();
            self.send_reliable(|sequence| WorkerReport::Results {
                sequence,
                lease,
                outcomes,
            });
        }
    }

    pub(super) fn rank_event(&mut self, held: HeldRank, event: RankEvent) {
        self.send_reliable(|sequence| WorkerReport::Rank {
            sequence,
            held,
            event,
        });
    }

    /// Sends a report and retains it until it is acknowledged (`AGENT-1`).
    fn send_reliable(&mut self, report: impl FnOnce(u64) -> WorkerReport) {
        self.outbox.push(report);
        self.flush_outbox();
    }

    pub(super) fn flush_outbox(&mut self) {
        while self.has_session
            && let Some(report) = self.outbox.next_due()
        {
            self.send(report);
        }
    }

    /// Sends a report to the coordinator on the latest connection (`AGENT-5`).
    pub(super) fn send(&mut self, report: WorkerReport) {
        let session = self.session;
        self.actions.push(Action::Send { session, report });
    }

    /// Sends a report to the coordinator without retries, or drops it while disconnected.
    pub(super) fn send_best_effort(&mut self, report: WorkerReport) {
        if self.has_session {
            self.send(report);
        }
    }
}
