//! Buffer of worker reports that the coordinator has not yet acknowledged (`AGENT-1`).

#[cfg(evoring_injected_bugs)]
use evoring_protocol::injected_bugs::{InjectedBug, is_injected};
use evoring_protocol::limits::{LEASE_ITEMS, RESULT_BYTES, WORKER_REPORT_BYTES};
use evoring_protocol::work::ItemOutcome;
use evoring_protocol::worker::WorkerReport;
use std::collections::BTreeMap;
use std::collections::btree_map::Values;
use std::ops::Bound;

/// Maximum number of reports sent to the coordinator but not yet acknowledged. The connection's
/// send queue is larger, so none is dropped.
pub const WINDOW: usize = 1024;
/// Byte budget for item results in one report to the coordinator, leaving room for overhead.
const OUTCOME_BYTES: usize = WORKER_REPORT_BYTES / 4;
/// Each outcome counts as at least [`RESULT_BYTES`], so a report never exceeds the coordinator's
/// limit on outcomes.
const _: () = assert!(OUTCOME_BYTES / RESULT_BYTES <= LEASE_ITEMS);

/// Reports that the coordinator has not yet acknowledged, ordered by sequence number.
#[derive(Debug)]
pub struct Outbox {
    reports: BTreeMap<u64, WorkerReport>,
    next: u64,
    /// Highest sequence number sent on the current connection.
    sent: u64,
}

impl Default for Outbox {
    fn default() -> Self {
        Self {
            reports: BTreeMap::new(),
            next: 1,
            sent: 0,
        }
    }
}

impl Outbox {
    /// Adds the report that `make` builds from the next sequence number.
    pub fn push(&mut self, make: impl FnOnce(u64) -> WorkerReport) {
        self.reports.insert(self.next, make(self.next));
        self.next += 1;
    }

    /// Removes a report that the coordinator has acknowledged.
    pub fn acknowledge(&mut self, sequence: u64) {
        self.reports.remove(&sequence);
    }

    /// Marks all unacknowledged reports as unsent, so that a new connection resends them.
    pub fn rewind(&mut self) {
        #[cfg(evoring_injected_bugs)]
        if is_injected(InjectedBug::OutboxNotResent) {
            return;
        }
        self.sent = 0;
    }

    /// Returns the next report to send, or `None` if there is none or too many are in flight.
    pub fn next_due(&mut self) -> Option<WorkerReport> {
        if self.reports.range(..=self.sent).take(WINDOW).count() >= WINDOW {
            return None;
        }
        let (&sequence, report) = self
            .reports
            .range((Bound::Excluded(self.sent), Bound::Unbounded))
            .next()?;
        self.sent = sequence;
        Some(report.clone())
    }

    /// Iterates over all unacknowledged reports, oldest first.
    pub fn reports(&self) -> Values<'_, u64, WorkerReport> {
        self.reports.values()
    }

    /// Returns the number of reports that the coordinator has not yet acknowledged.
    pub fn len(&self) -> usize {
        self.reports.len()
    }
}

/// Splits map item outcomes into batches that each fit in one message to the coordinator.
pub fn split_into_reports(outcomes: Vec<ItemOutcome>) -> Vec<Vec<ItemOutcome>> {
    let mut parts: Vec<Vec<ItemOutcome>> = Vec::new();
    let mut filled = usize::MAX;
    for outcome in outcomes {
        let bytes = match &outcome.result {
            Ok(result) => result.len().max(RESULT_BYTES),
            Err(error) => error.message.len() + RESULT_BYTES,
        };
        if filled.saturating_add(bytes) > OUTCOME_BYTES {
            parts.push(Vec::new());
            filled = 0;
        }
        filled += bytes;
        if let Some(part) = parts.last_mut() {
            part.push(outcome);
        }
    }
    parts
}

#[cfg(test)]
mod tests {
    use super::*;
    use evoring_protocol::codec::{self, HEADER_BYTES};
    use evoring_protocol::work::{FailureCause, Lease, WorkError};
    use evoring_protocol::{DemandId, ItemIndex, JobId, SlotIndex, Term, WorkerId};

    fn lease() -> Lease {
        Lease {
            job: JobId(1),
            demand: DemandId(1),
            items: Vec::new(),
            worker: WorkerId::new("w").unwrap(),
            slot: SlotIndex(0),
            term: Term(1),
            number: 1,
            expiry_ms: 0,
            mac: [0; 32],
        }
    }

    fn log(sequence: u64) -> WorkerReport {
        WorkerReport::Log {
            job: JobId(sequence),
            lines: Vec::new(),
        }
    }

    fn due(outbox: &mut Outbox) -> Vec<u64> {
        let number = |report| match report {
            WorkerReport::Log { job, .. } => job.0,
            other => panic!("{other:?}"),
        };
        std::iter::from_fn(|| outbox.next_due())
            .map(number)
            .collect()
    }

    /// At most [`WINDOW`] reports are in flight, each acknowledgment releases the next in order,
    /// and a new connection restarts from the oldest.
    #[test]
    fn the_window_moves_with_acknowledgements() {
        let mut outbox = Outbox::default();
        let window = WINDOW as u64;
        (0..window + 2).for_each(|_| outbox.push(log));
        assert_eq!(due(&mut outbox), (1..=window).collect::<Vec<u64>>());
        outbox.acknowledge(5);
        assert_eq!(due(&mut outbox), [window + 1]);
        outbox.rewind();
        let again: Vec<u64> = (1..=window + 1).filter(|sequence| *sequence != 5).collect();
        assert_eq!(due(&mut outbox), again);
        assert_eq!(outbox.len(), WINDOW + 1);
    }

    /// A maximum-size lease whose items all fail with the longest message is split into reports
    /// that fit in frames, with nothing lost or reordered.
    #[test]
    fn outcomes_fit_into_frames() {
        let error = WorkError {
            message: "x".repeat(evoring_protocol::limits::TEXT_BYTES),
            cause: FailureCause::Failed,
        };
        let all: Vec<ItemOutcome> = (0..LEASE_ITEMS as u32)
            .map(|index| ItemOutcome {
                index: ItemIndex(index),
                result: Err(error.clone()),
            })
            .collect();
        let parts = split_into_reports(all.clone());
        assert_eq!(parts.concat(), all);
        let bytes = |part: &Vec<ItemOutcome>| {
            part.iter()
                .map(|o| {
                    o.result
                        .as_ref()
                        .map_or_else(|e| e.message.len() + 8, Vec::len)
                })
                .sum::<usize>()
        };
        assert!(
            parts
                .iter()
                .all(|part| !part.is_empty() && bytes(part) < WORKER_REPORT_BYTES / 2)
        );
        assert!(split_into_reports(Vec::new()).is_empty());
    }

    /// No report exceeds the coordinator's limit on outcomes, however small the outcomes are.
    #[test]
    fn outcomes_are_few_enough() {
        let outcome = |index| ItemOutcome {
            index: ItemIndex(index),
            result: Ok(Vec::new()),
        };
        let all: Vec<ItemOutcome> = (0..3 * LEASE_ITEMS as u32).map(outcome).collect();
        let parts = split_into_reports(all.clone());
        assert_eq!(parts.concat(), all);
        for outcomes in parts {
            assert!((1..=LEASE_ITEMS).contains(&outcomes.len()));
            let report = WorkerReport::Results {
                sequence: 1,
                lease: lease(),
                outcomes,
            };
            let frame = codec::encode(&report).unwrap();
            let again = codec::decode_body::<WorkerReport>(&frame[HEADER_BYTES..]);
            assert_eq!(again, Ok(report));
        }
    }
}
