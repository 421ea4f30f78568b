//! Tracing spans of the agent: `session`, and `job` with a child `rank` or `lease`.
//!
//! The core does no IO, so the shell enters the span that an event belongs to while the core handles it.

use crate::agent::work::{Event, UploadPurpose, Work};
use evoring_protocol::work::{HeldRank, Lease};
use evoring_protocol::{JobId, SlotIndex};
use std::collections::BTreeMap;
use tracing::{Span, info_span};

/// Tracing spans of the current coordinator connection and of the running tasks.
#[derive(Default)]
pub(super) struct Spans {
    session: Option<Span>,
    /// ID and tracing span of the latest task of each slot.
    tasks: BTreeMap<SlotIndex, (u64, Span)>,
}

impl Spans {
    /// Creates the tracing span of a task that starts on `slot`.
    pub(super) fn start(&mut self, slot: SlotIndex, task: u64, work: &Work) -> Span {
        let span = match work {
            Work::Items { lease, .. } => lease_span(lease),
            Work::Rank { held, .. } => rank_span(held),
        };
        self.tasks.insert(slot, (task, span.clone()));
        span
    }

    /// Returns the tracing span in which to handle `event`. `is_running` tests a task ID.
    pub(super) fn of(&mut self, event: &Event, is_running: impl Fn(u64) -> bool) -> Span {
        let span = match event {
            Event::Connected { session } => {
                self.session = Some(info_span!(parent: None, "session", id = session));
                self.session.clone()
            }
            Event::Command(_) => self.session.clone(),
            Event::Disconnected => self.session.take(),
            Event::Report { slot, .. }
            | Event::ExecutorExited { slot, .. }
            | Event::Prepared { slot, .. } => {
                let task = self.tasks.get(slot).filter(|(task, _)| is_running(*task));
                task.map(|(_, span)| span.clone())
            }
            Event::PrepareFailed { task, .. } => {
                let found = self.tasks.values().find(|(id, _)| id == task);
                found.map(|(_, span)| span.clone())
            }
            Event::Stored { purpose, .. } => Some(match purpose {
                UploadPurpose::Checkpoint(held, _) | UploadPurpose::Result(held, _) => {
                    rank_span(held)
                }
                UploadPurpose::Items(lease, _) => lease_span(lease),
            }),
            _ => None,
        };
        span.unwrap_or_else(Span::none)
    }
}

fn job_span(job: JobId) -> Span {
    info_span!(parent: None, "job", id = job.0)
}

fn rank_span(held: &HeldRank) -> Span {
    let job = job_span(held.job);
    info_span!(parent: &job, "rank", rank = held.rank.0, roster = held.roster.0, slot = held.slot.0)
}

fn lease_span(lease: &Lease) -> Span {
    let job = job_span(lease.job);
    info_span!(parent: &job, "lease", term = lease.term.0, number = lease.number, slot = lease.slot.0)
}

#[cfg(test)]
mod tests {
    use super::*;
    use evoring_protocol::{DemandId, Rank, RosterNumber, Step};

    #[test]
    fn log_lines_name_their_session_job_and_rank() {
        let log = tempfile::NamedTempFile::new().unwrap();
        let subscriber = tracing_subscriber::fmt()
            .with_ansi(false)
            .with_writer(log.reopen().unwrap());
        let held = HeldRank {
            job: JobId(7),
            demand: DemandId(0),
            roster: RosterNumber(2),
            rank: Rank(3),
            slot: SlotIndex(1),
        };
        let stored = Event::Stored {
            purpose: UploadPurpose::Checkpoint(held, Step(0)),
            outcome: Ok(None),
        };
        tracing::subscriber::with_default(subscriber.finish(), || {
            let mut spans = Spans::default();
            for event in [Event::Connected { session: 4 }, stored] {
                spans.of(&event, |_| true).in_scope(|| tracing::info!("x"));
            }
        });
        let log = std::fs::read_to_string(log.path()).unwrap();
        for span in ["session{id=4}", "job{id=7}:rank{rank=3 roster=2 slot=1}"] {
            assert!(log.contains(span), "{log}");
        }
    }
}
