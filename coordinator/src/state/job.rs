//! A job in the replicated state.

use super::gang::GangState;
use super::map::MapState;
use evoring_jobs::driver::Call;
use evoring_jobs::kind::JobDriver;
use evoring_protocol::job::{Policy, Resources};
use evoring_protocol::numerics::NumericsClass;
use evoring_protocol::work::{Assignment, Progress};
use evoring_protocol::{DemandId, Digest, JobId, SubmissionKey};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// Replicated state of a job. Once the job ends, only its summary is kept.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Job {
    /// Human-readable job name.
    pub name: String,
    /// Job kind, as written in the job file.
    pub kind: String,
    /// Owner, or `None` if an operator submitted the job. Determines access and fair share.
    pub owner: Option<String>,
    /// Resources requested per task or rank.
    pub resources: Resources,
    /// Scheduling policy.
    pub policy: Policy,
    /// Idempotency key of the job's submission.
    pub key: SubmissionKey,
    /// Submission time, in replicated milliseconds since the Unix epoch.
    pub submitted_ms: u64,
    /// Time at which the job first ran, in replicated milliseconds since the Unix epoch.
    pub started_ms: Option<u64>,
    /// Time at which the job ended, in replicated milliseconds since the Unix epoch.
    pub ended_ms: Option<u64>,
    /// Lifecycle phase, with the job's pending work or final outcome.
    pub phase: Phase,
    /// Names of all stages, in order.
    pub stages: Vec<String>,
    /// Name of the current or most recent stage.
    pub stage: String,
    /// Latest progress report, with its unit (such as "generation").
    pub progress: Option<(String, Progress)>,
    /// Group of bit-identical workers that all of the job's work runs on, once assigned.
    pub numerics: Option<NumericsClass>,
    /// Number of the job's tasks that workers computed, excluding cache hits.
    pub evaluated: u64,
    /// Number of the job's tasks served from the result cache or from a duplicate task.
    pub cache_hits: u64,
    /// Number of times that the job's tasks and gangs were retried.
    pub retries: u64,
    /// Artifact names and blob digests, in creation order.
    pub artifacts: Vec<(String, Digest)>,
    /// Job labels, by key.
    pub labels: BTreeMap<String, String>,
}

/// Lifecycle phase of a job.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub enum Phase {
    /// The job is pending or running.
    Active(Box<ActiveJob>),
    /// The job completed successfully.
    Finished {
        /// Final metrics of the job, by name.
        metrics: Vec<(String, f64)>,
    },
    /// The job failed.
    Failed {
        /// Message that explains why the job failed.
        error: String,
    },
    /// The job was canceled.
    Cancelled,
}

/// Control state machine and unfinished work of a job that has not ended.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct ActiveJob {
    /// State machine that decides which work the job runs next.
    pub driver: JobDriver,
    /// The job's unfinished gangs and parallel maps, by ID.
    pub demands: BTreeMap<DemandId, DemandState>,
}

/// State of one unfinished unit of a job's work: a gang or a parallel map.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct DemandState {
    /// Name of the job stage (such as "train") that this work belongs to.
    pub stage: String,
    /// Human-readable description of the work, shown while it runs.
    pub title: String,
    /// Execution state of the work, as either a gang or a parallel map.
    pub body: DemandBody,
}

/// Execution state of a unit of a job's work, by type: gang or parallel map.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum DemandBody {
    /// A gang of ranks that run together.
    Gang(GangState),
    /// A parallel map: independent tasks that run on any free slot.
    Map(MapState),
}

impl Job {
    /// Returns the owner's name, or `None` if an operator submitted the job.
    pub fn owner(&self) -> Option<&str> {
        self.owner.as_deref()
    }

    /// Returns the job's state machine and unfinished work, or `None` if the job has ended.
    pub fn work(&self) -> Option<&ActiveJob> {
        match &self.phase {
            Phase::Active(work) => Some(work),
            _ => None,
        }
    }

    pub(super) fn work_mut(&mut self) -> Option<&mut ActiveJob> {
        match &mut self.phase {
            Phase::Active(work) => Some(work),
            _ => None,
        }
    }
}

impl DemandState {
    /// Returns the description of the computation that workers receive with each task or rank.
    pub fn assignment(&self, job: JobId, demand: DemandId) -> Assignment {
        let call = self.call();
        Assignment {
            job,
            demand,
            stage: self.stage.clone(),
            kernel: call.kernel.clone(),
            payload: call.payload.clone(),
            inputs: call.inputs.clone(),
        }
    }

    /// Returns the computation (kernel, payload and inputs) that each task or rank runs.
    pub fn call(&self) -> &Call {
        match &self.body {
            DemandBody::Gang(gang) => &gang.call,
            DemandBody::Map(map) => &map.call,
        }
    }

    /// Returns the gang's state, or `None` if this work is a parallel map.
    pub fn gang(&self) -> Option<&GangState> {
        match &self.body {
            DemandBody::Gang(gang) => Some(gang),
            DemandBody::Map(_) => None,
        }
    }

    pub(super) fn gang_mut(&mut self) -> Option<&mut GangState> {
        match &mut self.body {
            DemandBody::Gang(gang) => Some(gang),
            DemandBody::Map(_) => None,
        }
    }

    /// Returns the parallel map's state, or `None` if this work is a gang.
    pub fn map(&self) -> Option<&MapState> {
        match &self.body {
            DemandBody::Map(map) => Some(map),
            DemandBody::Gang(_) => None,
        }
    }

    pub(super) fn map_mut(&mut self) -> Option<&mut MapState> {
        match &mut self.body {
            DemandBody::Map(map) => Some(map),
            DemandBody::Gang(_) => None,
        }
    }
}
