//! Deduplication of label and priority changes. A client that times out retries at another coordinator,
//! so the first copy of its request may be applied after later changes to the same job.

use evoring_protocol::limits::LABEL_REQUESTS;
use evoring_protocol::{JobId, RequestKey};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, VecDeque};

/// Keys of each job's latest label requests, oldest first, at most [`LABEL_REQUESTS`] per job.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub(super) struct LabelRequests(BTreeMap<JobId, VecDeque<RequestKey>>);

impl LabelRequests {
    /// Records a request and returns `false` if it is a duplicate.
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

    /// Drops the request keys of an evicted job.
    pub(super) fn forget(&mut self, job: JobId) {
        self.0.remove(&job);
    }
}
