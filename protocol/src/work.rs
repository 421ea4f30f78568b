//! Descriptions of work, as sent from the coordinator through an agent to an executor.

use crate::bounded::{Nested, at_most, bytes, result_bytes};
use crate::limits::{
    EXECUTOR_FRAME_BYTES, GANG_RANKS, INPUTS, KERNEL_NAME_BYTES, LEASE_ITEMS, PROGRESS_VALUES,
};
use crate::{
    Attempt, DemandId, Digest, ItemIndex, JobId, Rank, RosterNumber, SlotIndex, Step, Term,
    WorkerId,
};
use serde::{Deserialize, Serialize};
use std::borrow::Cow;
use std::fmt;
use std::net::SocketAddr;

/// Name and version of a kernel, such as `reid.train/1`. Workers advertise their kernels and only
/// receive work for those. The version is part of the result cache key: raise it whenever a
/// kernel's results change.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct KernelName(Cow<'static, str>);

/// Error for a string that is not a valid kernel name.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error(
    "kernel {0:?}: expected NAME/VERSION of a-z, 0-9, '.' and '-', at most {KERNEL_NAME_BYTES} bytes"
)]
pub struct InvalidKernelName(String);

impl KernelName {
    /// Creates a kernel name from a static string.
    ///
    /// # Panics
    /// Panics if `name` is invalid; in a constant, this is a compile error.
    pub const fn new(name: &'static str) -> Self {
        assert!(is_kernel_name(name.as_bytes()), "expected NAME/VERSION");
        Self(Cow::Borrowed(name))
    }

    /// Returns the name, including its version.
    pub fn as_str(&self) -> &str {
        &self.0
    }
}

/// Checks the form `NAME/VERSION`: lowercase letters, digits, dots and hyphens, then a slash and
/// digits.
const fn is_kernel_name(name: &[u8]) -> bool {
    if name.len() > KERNEL_NAME_BYTES {
        return false;
    }
    let (mut at, mut slash) = (0, 0);
    while at < name.len() {
        match name[at] {
            b'/' if slash == 0 && at > 0 => slash = at,
            b'0'..=b'9' => {}
            b'a'..=b'z' | b'.' | b'-' if slash == 0 => {}
            _ => return false,
        }
        at += 1;
    }
    slash > 0 && slash + 1 < name.len()
}

impl TryFrom<String> for KernelName {
    type Error = InvalidKernelName;
    fn try_from(name: String) -> Result<Self, Self::Error> {
        match is_kernel_name(name.as_bytes()) {
            true => Ok(Self(Cow::Owned(name))),
            false => Err(InvalidKernelName(name.chars().take(80).collect())),
        }
    }
}

impl From<KernelName> for String {
    fn from(name: KernelName) -> Self {
        name.0.into_owned()
    }
}

impl fmt::Display for KernelName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

/// Kernel, arguments and inputs shared by all tasks of a parallel map or all ranks of a gang.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Assignment {
    /// ID of the job that the work belongs to.
    pub job: JobId,
    /// ID of the gang or parallel map within the job.
    pub demand: DemandId,
    /// Display name of the job's stage, such as "train" or "search".
    pub stage: String,
    /// Kernel to run.
    pub kernel: KernelName,
    /// The kernel's arguments, encoded by `evoring-jobs`.
    #[serde(serialize_with = "bytes::serialize")]
    #[serde(deserialize_with = "bytes::at_most::<_, EXECUTOR_FRAME_BYTES>")]
    pub payload: Vec<u8>,
    /// Blobs that the kernel reads, at most [`INPUTS`].
    #[serde(deserialize_with = "at_most::<_, _, INPUTS>")]
    pub inputs: Vec<Digest>,
}

/// Index and attempt number of one task in a leased batch.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct LeasedItem {
    /// Index of the task in its parallel map.
    pub index: ItemIndex,
    /// Attempt number of the task, from 1.
    pub attempt: Attempt,
}

/// The right of one slot to run a batch of items until `expiry_ms`. Late results are still
/// accepted. `mac` covers all other fields, so any later leader can verify the lease statelessly.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Lease {
    /// ID of the job that the lease belongs to.
    pub job: JobId,
    /// ID of the parallel map that the leased tasks belong to.
    pub demand: DemandId,
    /// Leased items, at most [`LEASE_ITEMS`].
    #[serde(deserialize_with = "at_most::<_, _, LEASE_ITEMS>")]
    pub items: Vec<LeasedItem>,
    /// Worker that holds the lease.
    pub worker: WorkerId,
    /// Worker slot that runs the leased tasks.
    pub slot: SlotIndex,
    /// Raft term in which the lease was granted.
    pub term: Term,
    /// Sequence number of the lease within its Raft term. `(term, number)` identifies the lease.
    pub number: u64,
    /// Time after which the items may be reassigned, in milliseconds since the Unix epoch on the
    /// granting leader's clock. That leader extends it in memory with each report.
    pub expiry_ms: u64,
    /// HMAC-SHA-256 over the lease's other fields, which prevents forgery.
    pub mac: [u8; 32],
}

impl Nested for Lease {
    fn nested_len(&self) -> usize {
        self.items.len()
    }
}

/// The result or error of one task of a parallel map.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ItemOutcome {
    /// Index of the task in its parallel map.
    pub index: ItemIndex,
    /// Encoded result of at most [`crate::limits::RESULT_BYTES`] bytes, or the error. An oversized
    /// result fails only its item, not the whole message.
    #[serde(serialize_with = "result_bytes::serialize")]
    #[serde(deserialize_with = "result_bytes::at_most::<_, _, EXECUTOR_FRAME_BYTES>")]
    pub result: Result<Vec<u8>, WorkError>,
}

/// An error that prevented an item or rank from producing a result.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
#[error("{message}")]
pub struct WorkError {
    /// Human-readable message: what failed, where (file, offset, field), and expected and actual
    /// values.
    pub message: String,
    /// Category of the failure, which determines whether to retry.
    pub cause: FailureCause,
}

/// Category of a work failure.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub enum FailureCause {
    /// A process or connection was lost; the work itself is not at fault.
    Lost,
    /// The work failed, but a retry may succeed (full disk, out of memory).
    Failed,
    /// The work failed permanently (for example, on a corrupt data file).
    Permanent,
}

impl FailureCause {
    /// Returns whether another attempt may succeed.
    pub fn can_retry(self) -> bool {
        self != Self::Permanent
    }
}

/// Placement of one rank of a gang: its worker and slot.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Member {
    /// Worker that runs the rank.
    pub worker: WorkerId,
    /// Worker slot that runs the rank.
    pub slot: SlotIndex,
}

/// A gang's committed assignment of ranks to worker slots, and the checkpoint to resume from.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Roster {
    /// Version of the gang's rank assignment. It supersedes all lower versions.
    pub number: RosterNumber,
    /// Worker and slot of each rank, in rank order; at most [`GANG_RANKS`].
    #[serde(deserialize_with = "at_most::<_, _, { GANG_RANKS as usize }>")]
    pub members: Vec<Member>,
    /// Secret that identifies the gang's rendezvous point and authenticates its members.
    pub secret: [u8; 32],
    /// Checkpoint to resume from, or `None` to start from scratch.
    pub resume: Option<Checkpoint>,
}

/// One host of a multi-host gang. Ranks are assigned to hosts contiguously, in list order.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct GangHost {
    /// Number of ranks on this host.
    pub ranks: u32,
    /// Address at which this host accepts data streams from the gang's other hosts.
    pub address: SocketAddr,
}

/// A reference to saved training state.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Checkpoint {
    /// Number of completed steps at the time of the checkpoint.
    pub step: Step,
    /// Digest of the checkpoint blob.
    pub digest: Digest,
}

/// Identifies a rank that an agent is running.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct HeldRank {
    /// ID of the job that the rank belongs to.
    pub job: JobId,
    /// ID of the gang within the job.
    pub demand: DemandId,
    /// Version of the gang's rank assignment under which this rank was started.
    pub roster: RosterNumber,
    /// Index of the rank within the gang.
    pub rank: Rank,
    /// Slot that runs the rank.
    pub slot: SlotIndex,
}

/// Key of a [`Progress`] value that is for the scheduler and not displayed: a rank's compute time
/// per shard and step, in milliseconds, excluding time spent waiting for other ranks.
pub const SHARD_MS: &str = "ms per shard";
/// Key of a [`Progress`] value: the percentage of time that a rank spends in communication, mostly
/// waiting for other ranks.
pub const COMMUNICATION_PERCENT: &str = "communication %";

/// Progress of a job or gang, with its live metrics. Each value appears as a curve in the CLI and
/// as a gauge in `/metrics`.
#[derive(Debug, Clone, PartialEq, Default, Serialize, Deserialize)]
pub struct Progress {
    /// Number of completed steps.
    pub done: u64,
    /// Total number of steps, or 0 if unknown.
    pub total: u64,
    /// Latest values by name ("loss", "best fitness"), at most [`PROGRESS_VALUES`].
    #[serde(deserialize_with = "at_most::<_, _, PROGRESS_VALUES>")]
    pub values: Vec<(String, f64)>,
}

impl Progress {
    /// Returns the value named `name`, if present.
    pub fn value(&self, name: &str) -> Option<f64> {
        let found = self.values.iter().find(|(known, _)| known == name);
        found.map(|(_, value)| *value)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Valid kernel names are accepted, both as constants and at run time, and all others are
    /// rejected.
    #[test]
    fn kernel_names() {
        const NAME: KernelName = KernelName::new("reid.train/12");
        assert_eq!(KernelName::try_from("reid.train/12".to_owned()), Ok(NAME));
        let long = format!("{}/1", "a".repeat(KERNEL_NAME_BYTES));
        for wrong in [
            "", "/", "a", "a/", "/1", "a/1/2", "a/x", "A/1", "a b/1", "a/1\n", &long,
        ] {
            KernelName::try_from(wrong.to_owned()).unwrap_err();
        }
    }
}
