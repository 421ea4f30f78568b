//! Invariant 3: an acknowledged job is never lost, each submission key maps to one job, and a
//! terminal status never changes.

use super::super::counters::{Counters, Sometimes};
use super::super::workload::submission_key;
use super::{CheckResult, Violation};
use evoring_coordinator::state::{Phase, State};
use evoring_protocol::JobId;
use std::collections::BTreeMap;

const NAME: &str = "jobs";

/// Checker that tracks acknowledged jobs and their terminal statuses.
#[derive(Debug, Default)]
pub(in super::super) struct Jobs {
    acknowledged: BTreeMap<u64, JobId>,
    ended: BTreeMap<JobId, &'static str>,
}

fn end_of(phase: &Phase) -> Option<&'static str> {
    match phase {
        Phase::Active(_) => None,
        Phase::Finished { .. } => Some("finished"),
        Phase::Failed { .. } => Some("failed"),
        Phase::Cancelled => Some("cancelled"),
    }
}

impl Jobs {
    pub(in super::super) fn acknowledged(&mut self, key: u64, job: JobId) -> CheckResult {
        let known = *self.acknowledged.entry(key).or_insert(job);
        if known == job {
            return Ok(());
        }
        let what = format!("submission key {key} maps to both job {known} and job {job}");
        Err(Violation::new(NAME, what))
    }

    /// Checks the invariant after the committed state has changed.
    pub(super) fn changed(&mut self, state: &State, counters: &mut Counters) -> CheckResult {
        for (key, job) in &self.acknowledged {
            let found = state.submission(&submission_key(*key));
            if found != Some(*job) || !state.jobs().contains_key(job) {
                let what = format!(
                    "submission key {key} was acknowledged as job {job} but now maps to {found:?}"
                );
                return Err(Violation::new(NAME, what));
            }
        }
        for (id, job) in state.jobs() {
            let end = end_of(&job.phase);
            match (self.ended.get(id), end) {
                (None, Some(end)) => {
                    self.ended.insert(*id, end);
                    if end == "finished" {
                        counters.hit(Sometimes::JobFinished);
                    }
                }
                (Some(known), end) if Some(*known) != end => {
                    let what =
                        format!("terminal status of job {id} changed from {known} to {end:?}");
                    return Err(Violation::new(NAME, what));
                }
                _ => {}
            }
        }
        Ok(())
    }
}
