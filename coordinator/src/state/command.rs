//! What the log holds: batches of commands.

use super::access::AccessCommand;
use super::members::OLDEST_RECORDS;
use super::owners::OwnerCommand;
use evoring_jobs::driver::UncheckedResult;
use evoring_jobs::job_file::JobSpec;
use evoring_jobs::kind::JobDriver;
use evoring_protocol::bounded::{bytes, result_bytes};
use evoring_protocol::event::RosterEnd;
use evoring_protocol::job::{Policy, Resources};
use evoring_protocol::numerics::NumericsClass;
use evoring_protocol::work::{Checkpoint, Member, WorkError};
use evoring_protocol::{
    Attempt, DemandId, Digest, ItemIndex, JobId, Rank, RequestKey, RosterNumber, Step,
    SubmissionKey, WorkerId,
};
use serde::{Deserialize, Serialize};

/// One log entry: commands that share a sync.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Batch {
    /// Wall clock of the leader, milliseconds since 1970; replicated time is the largest so far.
    pub time_ms: u64,
    /// In the order in which they are applied.
    pub commands: Vec<Command>,
}

/// One change of the replicated state.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub enum Command {
    /// Sets the key of lease MACs, once in a cluster's life.
    SetLeaseKey {
        /// From the first leader's randomness.
        key: [u8; 32],
    },
    /// Accepts a job.
    Submit(Box<Submission>),
    /// Ends a job without a result.
    Cancel {
        /// The job.
        job: JobId,
    },
    /// Admits a worker, or notes that it changed.
    AdmitWorker {
        /// Its name.
        worker: WorkerId,
        /// What it is.
        admission: Admission,
    },
    /// Fixes the numerics class of a job, before its first work.
    AssignClass {
        /// Which job.
        job: JobId,
        /// The class.
        class: NumericsClass,
    },
    /// What became of items of a map: results, and attempts that failed or were lost.
    Record {
        /// The job.
        job: JobId,
        /// The map.
        demand: DemandId,
        /// Each item at most once.
        outcomes: Vec<ItemReport>,
    },
    /// Makes a gang's next roster.
    CommitRoster {
        /// The job.
        job: JobId,
        /// The gang.
        demand: DemandId,
        /// One more than the gang's last roster.
        number: RosterNumber,
        /// Members by rank.
        members: Vec<Member>,
        /// From the leader's randomness.
        secret: [u8; 32],
    },
    /// Voids a gang's roster.
    BreakRoster {
        /// The job.
        job: JobId,
        /// The gang.
        demand: DemandId,
        /// Number of the roster.
        number: RosterNumber,
        /// What ended it.
        end: RosterEnd,
    },
    /// A rank stopped without a result.
    RankFailed {
        /// The job.
        job: JobId,
        /// The gang.
        demand: DemandId,
        /// Its roster.
        number: RosterNumber,
        /// The rank.
        rank: Rank,
        /// The error.
        error: WorkError,
    },
    /// A rank has its result.
    RankFinished {
        /// The job.
        job: JobId,
        /// The gang.
        demand: DemandId,
        /// Its roster.
        number: RosterNumber,
        /// The rank.
        rank: Rank,
        /// The result.
        #[serde(serialize_with = "bytes::serialize")]
        #[serde(deserialize_with = "bytes::at_most::<_, { usize::MAX }>")]
        result: Vec<u8>,
    },
    /// A gang's checkpoint is in the blob store.
    Checkpoint {
        /// The job.
        job: JobId,
        /// The gang.
        demand: DemandId,
        /// Its roster.
        number: RosterNumber,
        /// The checkpoint.
        checkpoint: Checkpoint,
    },
    /// A driver's blob is in the blob store.
    BlobStored {
        /// The blob.
        digest: Digest,
    },
    /// Adds a coordinator to the group, or notes its new address.
    AddMember {
        /// Name in its certificate.
        name: String,
        /// `HOST:PORT`.
        address: String,
    },
    /// Removes a coordinator from the group.
    RemoveMember {
        /// Id of the member.
        id: u64,
    },
    /// A coordinator's process has taken its id for good.
    MemberJoined {
        /// Id of the member.
        id: u64,
    },
    /// Every member reads records of this version.
    RaiseVersion {
        /// The version.
        version: u16,
    },
    /// Every member reads these kinds of jobs.
    AcceptKinds {
        /// As `NAME/VERSION`.
        kinds: Vec<String>,
    },
    /// Changes the priority of a job, unless this request was already applied.
    SetPriority {
        /// Job to change.
        job: JobId,
        /// New priority.
        priority: i32,
        /// Idempotency key.
        request: RequestKey,
    },
    /// Attaches a label to a job, unless a copy of the request has done that.
    Label {
        /// The job.
        job: JobId,
        /// The label's name.
        key: String,
        /// Its value.
        value: String,
        /// The request.
        request: RequestKey,
    },
    /// A job's client says something to its driver.
    Tell {
        /// The job.
        job: JobId,
        /// What the driver reads.
        #[serde(serialize_with = "bytes::serialize")]
        #[serde(deserialize_with = "bytes::at_most::<_, { usize::MAX }>")]
        message: Vec<u8>,
    },
    /// Changes who may join.
    Access(AccessCommand),
    /// A gang came so far before its roster ended: what failed before does not count any more.
    GangReached {
        /// The job.
        job: JobId,
        /// The gang.
        demand: DemandId,
        /// Completed steps.
        step: Step,
    },
    /// Changes whose jobs are whose.
    Owners(OwnerCommand),
    /// A worker gave a wrong result: it gets nothing more, and what it answered is computed again.
    Distrust {
        /// The worker.
        worker: WorkerId,
        /// Items of maps that it answered.
        answers: Vec<(JobId, DemandId, Vec<ItemIndex>)>,
    },
    /// Takes back what a wrong worker answered in an open map.
    Retract {
        /// The job.
        job: JobId,
        /// The map.
        demand: DemandId,
        /// The results.
        results: Vec<UncheckedResult>,
    },
    /// No-op that stands for a command introduced by the next record version.
    #[cfg(test)]
    OfNextVersion,
}

impl Command {
    /// Returns the record version that introduced this command. A leader rejects the command until the
    /// group has raised its version that far (`GROUP-2`).
    pub fn since(&self) -> u16 {
        #[cfg(test)]
        if *self == Self::OfNextVersion {
            return super::TEST_NEXT_RECORDS;
        }
        OLDEST_RECORDS
    }
}

/// A validated job.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Submission {
    /// Makes repeating it harmless.
    pub key: SubmissionKey,
    /// Name for people.
    pub name: String,
    /// Kind, as in the job file.
    pub kind: String,
    /// Fewest slots that its gangs need at once.
    pub min_ranks: u32,
    /// Owner, or `None` if an operator submits the job.
    pub owner: Option<String>,
    /// Resources requested per task or rank.
    pub resources: Resources,
    /// Scheduling policy.
    pub policy: Policy,
    /// Its driver, before the first event.
    pub driver: JobDriver,
}

impl Submission {
    /// Creates a submission from a parsed job file.
    pub fn new(key: SubmissionKey, spec: JobSpec, owner: Option<String>) -> Self {
        Self {
            key,
            name: spec.name,
            kind: spec.kind,
            min_ranks: spec.min_ranks,
            owner,
            resources: spec.resources,
            policy: spec.policy,
            driver: spec.driver,
        }
    }
}

/// What the cluster remembers of a worker.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Admission {
    /// Host, as the worker says.
    pub host: String,
    /// Slots.
    pub slots: u32,
    /// Class of its executors.
    pub numerics: NumericsClass,
}

/// What became of one attempt of one item.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ItemReport {
    /// The item.
    pub index: ItemIndex,
    /// The attempt; a result is welcome from any, a failure only from the current one.
    pub attempt: Attempt,
    /// Result, or why there is none.
    #[serde(serialize_with = "result_bytes::serialize")]
    #[serde(deserialize_with = "result_bytes::at_most::<_, _, { usize::MAX }>")]
    pub outcome: Result<Vec<u8>, WorkError>,
}

/// An entry that is not a batch of this version.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("log entry of {bytes} bytes: {reason}; it was written by another build of Evoring")]
pub struct BatchError {
    /// Size of the entry.
    pub bytes: usize,
    /// What does not fit.
    pub reason: String,
}

/// Encodes an entry command by command, so that its size is known while it grows.
#[derive(Debug, Default)]
pub struct BatchEncoder {
    commands: Vec<u8>,
    count: usize,
}

impl BatchEncoder {
    /// Adds a command, unless the entry has one already and would have more than `limit` bytes of
    /// commands with it; gives whether it did.
    pub fn add(&mut self, command: &Command, limit: usize) -> bool {
        let before = self.commands.len();
        let buffer = std::mem::take(&mut self.commands);
        // Writing plain data into a growing vector cannot fail.
        self.commands = postcard::to_extend(command, buffer)
            .unwrap_or_else(|e| panic!("a command does not encode: {e}"));
        if self.count > 0 && self.commands.len() > limit {
            self.commands.truncate(before);
            return false;
        }
        self.count += 1;
        true
    }

    /// The entry of the version in force; the same bytes as [`Batch::encode`] gives.
    pub fn finish(self, time_ms: u64, version: u16) -> Vec<u8> {
        let mut entry = Vec::with_capacity(self.commands.len() + 16);
        // Versions stay below 256.
        entry.push(version as u8);
        let head = (time_ms, self.count);
        let mut entry = postcard::to_extend(&head, entry)
            .unwrap_or_else(|e| panic!("two numbers do not encode: {e}"));
        entry.extend_from_slice(&self.commands);
        entry
    }
}

impl Batch {
    /// Encodes it as a log entry of the version in force; its first byte is the version.
    pub fn encode(&self, version: u16) -> Vec<u8> {
        // Writing plain data into a growing vector cannot fail, and versions stay below 256.
        postcard::to_extend(self, vec![version as u8]).unwrap_or_else(|e| {
            panic!(
                "a batch of {} commands does not encode: {e}",
                self.commands.len()
            )
        })
    }

    /// Decodes a log entry of a version up to `newest`; bytes left over are an error.
    pub fn decode(entry: &[u8], newest: u16) -> Result<Self, BatchError> {
        let error = |reason: String| BatchError {
            bytes: entry.len(),
            reason,
        };
        let Some((&version, body)) = entry.split_first() else {
            return Err(error("it is empty".to_owned()));
        };
        if !(OLDEST_RECORDS..=newest).contains(&u16::from(version)) {
            return Err(error(format!(
                "version {version}, expected {OLDEST_RECORDS} to {newest}"
            )));
        }
        match postcard::take_from_bytes::<Self>(body) {
            Ok((batch, [])) => match batch.commands.iter().find(|c| c.since() > version.into()) {
                None => Ok(batch),
                Some(command) => Err(error(format!(
                    "a record of version {} in an entry of version {version}",
                    command.since()
                ))),
            },
            Ok((_, rest)) => Err(error(format!("{} bytes left over", rest.len()))),
            Err(e) => Err(error(e.to_string())),
        }
    }
}
