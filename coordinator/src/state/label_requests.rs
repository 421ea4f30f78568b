//! Deduplication of label and priority changes. A client that times out retries at another coordinator,
//! so the first copy of its request may be applied after later changes to the same job.

use evoring_protocol::limits::LABEL_REQUESTS;
use evoring_protocol::{JobId, RequestKey};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, VecDeque};

/// Idempotency keys of each job's last [`LABEL_REQUESTS`] label or priority changes, oldest first.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub(super) struct LabelRequests(BTreeMap<JobId, VecDeque<RequestKey>>);

impl LabelRequests {
    /// Records a label or priority request's idempotency key; returns `false` for a duplicate.
    pub(super) fn is_first(&mut self, job: JobId, request: RequestKey) -> bool {
        let latest = self.0.entry(job).or_default();
        if latest.contains(&request) {
            return false;
        }
        if latest.len() >= LABEL_REQUESTS {
            latest.pop_front();
        }
        latest.push_back(request);
        true
    }

    /// Drops the idempotency keys of a job that was evicted from the job table.
    pub(super) fn forget(&mut self, job: JobId) {
        self.0.remove(&job);
    }
}
