//! Typed identifiers.

use serde::{Deserialize, Serialize};
use std::fmt;

macro_rules! number_id {
    ($(#[$doc:meta])* $name:ident, $inner:ty) => {
        $(#[$doc])*
        #[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize, Default)]
        pub struct $name(pub $inner);

        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                self.0.fmt(f)
            }
        }
    };
}

number_id!(
    /// ID of a job, assigned from 1 in submission order.
    JobId, u64
);
number_id!(
    /// ID of a unit of work (a gang or a parallel map) within a job, assigned from 1.
    DemandId, u32
);
number_id!(
    /// Index of a task within its parallel map, from 0.
    ItemIndex, u32
);
number_id!(
    /// Attempt number of a task or gang, from 1. It increases when the Raft log records a failure
    /// or loss, but not when a new leader merely reassigns the work.
    Attempt, u32
);
number_id!(
    /// Index of a slot within its worker, from 0. Each slot has one executor.
    SlotIndex, u32
);
number_id!(
    /// Version of a gang's rank-to-slot assignment, from 1. Every membership change raises it.
    RosterNumber, u32
);
number_id!(
    /// Index of a gang member in `0..world_size`.
    Rank, u32
);
number_id!(
    /// Number of completed optimizer steps in a training run.
    Step, u64
);
number_id!(
    /// A Raft term.
    Term, u64
);

/// Name of a worker, as in its certificate: 1 to 63 characters of `a-z`, `0-9` and `-`, neither
/// beginning nor ending with `-` (a DNS label).
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct WorkerId(String);

/// Error for a worker name with invalid characters or length.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error(
    "worker name {0:?}: expected 1 to 63 characters of a-z, 0-9 and '-', neither beginning nor ending with '-'"
)]
pub struct InvalidWorkerId(String);

impl WorkerId {
    /// Name suffix of a machine's GPU worker, which shares the machine's certificate.
    pub const GPU_SUFFIX: &str = "-gpus";

    /// Returns the name of the worker's machine, as it appears in certificates.
    pub fn machine(&self) -> &str {
        self.0.strip_suffix(Self::GPU_SUFFIX).unwrap_or(&self.0)
    }

    /// Validates `name` and creates a worker ID from it.
    pub fn new(name: &str) -> Result<Self, InvalidWorkerId> {
        let valid = (1..=63).contains(&name.len())
            && !name.starts_with('-')
            && !name.ends_with('-')
            && name
                .bytes()
                .all(|b| b.is_ascii_lowercase() || b.is_ascii_digit() || b == b'-');
        if valid {
            Ok(Self(name.to_owned()))
        } else {
            Err(InvalidWorkerId(name.chars().take(80).collect()))
        }
    }

    /// Returns the name as a string slice.
    pub fn as_str(&self) -> &str {
        &self.0
    }
}

impl TryFrom<String> for WorkerId {
    type Error = InvalidWorkerId;
    fn try_from(name: String) -> Result<Self, Self::Error> {
        Self::new(&name)
    }
}

impl From<WorkerId> for String {
    fn from(id: WorkerId) -> Self {
        id.0
    }
}

impl fmt::Display for WorkerId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

/// Random cluster ID, generated with the certificate authority and included in every certificate.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct ClusterId(pub [u8; 8]);

impl fmt::Display for ClusterId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.iter().try_for_each(|byte| write!(f, "{byte:02x}"))
    }
}

/// Random idempotency key of a job submission: resubmitting with the same key does not create a
/// second job.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct SubmissionKey(pub [u8; 16]);

/// Random idempotency key of a request: delayed duplicates are ignored.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct RequestKey(pub [u8; 16]);
