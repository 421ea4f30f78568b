//! Work as it travels from the coordinator through an agent to an executor.

use crate::bounded::{Holds, at_most, bytes, result_bytes};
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

/// Name and version of a kernel, as in `reid.train/1`: how something is computed. Workers announce
/// theirs, and nothing else is sent to them. The version is part of the result cache's key: raise it
/// when a kernel's values change.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct KernelName(Cow<'static, str>);

/// Text that names no kernel.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error(
    "kernel {0:?}: expected NAME/VERSION of a-z, 0-9, '.' and '-', at most {KERNEL_NAME_BYTES} bytes"
)]
pub struct InvalidKernelName(String);

impl KernelName {
    /// A name that is known when this is compiled.
    ///
    /// # Panics
    /// If it is none; in a constant, when that is compiled.
    pub const fn new(name: &'static str) -> Self {
        assert!(is_kernel_name(name.as_bytes()), "expected NAME/VERSION");
        Self(Cow::Borrowed(name))
    }

    /// The name with its version.
    pub fn as_str(&self) -> &str {
        &self.0
    }
}

/// `NAME/VERSION`: letters, digits, dots and hyphens, a slash, digits.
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

/// What the items of a map, or the ranks of a gang, have in common.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Assignment {
    /// The job.
    pub job: JobId,
    /// The demand within the job.
    pub demand: DemandId,
    /// Stage of the job, for people ("train", "search").
    pub stage: String,
    /// What to run.
    pub kernel: KernelName,
    /// The kernel's arguments, encoded by `evoring-jobs`.
    #[serde(serialize_with = "bytes::serialize")]
    #[serde(deserialize_with = "bytes::at_most::<_, EXECUTOR_FRAME_BYTES>")]
    pub payload: Vec<u8>,
    /// Blobs that the kernel reads, at most [`INPUTS`].
    #[serde(deserialize_with = "at_most::<_, _, INPUTS>")]
    pub inputs: Vec<Digest>,
}

/// One item inside a lease.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct LeasedItem {
    /// Position in the map.
    pub index: ItemIndex,
    /// Which run of it this is.
    pub attempt: Attempt,
}

/// Right of one slot to run a batch of items until `expiry_ms`; delivery after that is still
/// welcome. `mac` covers all other fields, so any later leader can check it without a table.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Lease {
    /// The job.
    pub job: JobId,
    /// The map.
    pub demand: DemandId,
    /// The items, at most [`LEASE_ITEMS`].
    #[serde(deserialize_with = "at_most::<_, _, LEASE_ITEMS>")]
    pub items: Vec<LeasedItem>,
    /// Holder.
    pub worker: WorkerId,
    /// Holder's slot.
    pub slot: SlotIndex,
    /// Term in which it was granted.
    pub term: Term,
    /// Number of the lease within its term; (term, number) names it.
    pub number: u64,
    /// When the items may be granted to others, by the wall clock of the leader that granted it, in
    /// milliseconds since 1970; that leader moves it on, in its memory, with each report.
    pub expiry_ms: u64,
    /// HMAC-SHA-256 over the fields above.
    pub mac: [u8; 32],
}

impl Holds for Lease {
    fn held(&self) -> usize {
        self.items.len()
    }
}

/// What became of one item.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ItemOutcome {
    /// Position in the map.
    pub index: ItemIndex,
    /// Result of at most [`crate::limits::RESULT_BYTES`], or why there is none. A longer one fails its
    /// item, not the whole message.
    #[serde(serialize_with = "result_bytes::serialize")]
    #[serde(deserialize_with = "result_bytes::at_most::<_, _, EXECUTOR_FRAME_BYTES>")]
    pub result: Result<Vec<u8>, WorkError>,
}

/// Why work gave no result.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
#[error("{message}")]
pub struct WorkError {
    /// What failed, where (file, offset, field), expected and got.
    pub message: String,
    /// What is to blame, and with it whether another attempt may succeed.
    pub cause: FailureCause,
}

/// What is to blame for work that gave no result.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub enum FailureCause {
    /// A process or a connection was lost; the work itself is not to blame.
    Lost,
    /// The work itself failed; another attempt may succeed (a full disk, no memory).
    Failed,
    /// The work itself failed, and no attempt can succeed (a broken data file).
    Final,
}

impl FailureCause {
    /// Whether another attempt may succeed.
    pub fn can_retry(self) -> bool {
        self != Self::Final
    }
}

/// One member of a roster.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Member {
    /// The worker.
    pub worker: WorkerId,
    /// Its slot.
    pub slot: SlotIndex,
}

/// The committed list of who a gang is; `members[rank]`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Roster {
    /// Number; any older one is void.
    pub number: RosterNumber,
    /// Members by rank, at most [`GANG_RANKS`].
    #[serde(deserialize_with = "at_most::<_, _, { GANG_RANKS as usize }>")]
    pub members: Vec<Member>,
    /// Names the gang's meeting point and lets its members know each other.
    pub secret: [u8; 32],
    /// Where to go on; absent = from the beginning.
    pub resume: Option<Checkpoint>,
}

/// Ranks of a gang that share a host; those of the first one come first.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct GangHost {
    /// How many.
    pub ranks: u32,
    /// Where the agent of the first of them takes connections for gangs.
    pub address: SocketAddr,
}

/// Saved training state.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Checkpoint {
    /// Completed steps that it holds.
    pub step: Step,
    /// The blob.
    pub digest: Digest,
}

/// A rank that an agent runs.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct HeldRank {
    /// The job.
    pub job: JobId,
    /// The gang.
    pub demand: DemandId,
    /// Its roster.
    pub roster: RosterNumber,
    /// The rank.
    pub rank: Rank,
    /// Where it runs.
    pub slot: SlotIndex,
}

/// Name of the value in a rank's [`Progress`] that is for the scheduler, and not shown: milliseconds that each of
/// its shards took it in a step, without what it waited for the others.
pub const SHARD_MS: &str = "shard ms";
/// Value of a rank's progress: the part of the time that its exchanges with other ranks take, in percent; mostly
/// waiting for them.
pub const EXCHANGING: &str = "communication %";

/// How far something has come, with the values that people watch. Each value is a curve in the command
/// line and a gauge in `/metrics`.
#[derive(Debug, Clone, PartialEq, Default, Serialize, Deserialize)]
pub struct Progress {
    /// Steps that are complete.
    pub done: u64,
    /// Steps in all; 0 if nobody knows.
    pub total: u64,
    /// Latest values by name ("loss", "best fitness"), at most [`PROGRESS_VALUES`].
    #[serde(deserialize_with = "at_most::<_, _, PROGRESS_VALUES>")]
    pub values: Vec<(String, f64)>,
}

impl Progress {
    /// The value of this name.
    pub fn value(&self, name: &str) -> Option<f64> {
        let found = self.values.iter().find(|(known, _)| known == name);
        found.map(|(_, value)| *value)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Claim: what names a kernel is taken, from a constant and from a message, and nothing else.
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
