//! Sequential model of a job, identified by its submission key.

use super::Model;

/// Model of one submission key: initially no job, then one job with a fixed ID that is active until
/// it is canceled, finishes or fails. Terminal statuses never change.
///
/// Keys are checked independently, so uniqueness of job IDs across keys is not checked. Job
/// eviction is not modeled: a history must end before the coordinator evicts old jobs.
#[derive(Debug, Clone, Copy, Default)]
pub struct JobModel {
    /// Whether a client may resend a request within one operation after losing the response. If so,
    /// the first response it sees may report the job as already known.
    pub clients_resend: bool,
}

/// An operation on a submission key.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum JobInput {
    /// Submits a job.
    Submit,
    /// Cancels the key's job.
    Cancel,
    /// Reads the status of the key's job.
    Show,
}

/// Response to a job operation.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum JobOutput {
    /// The submission was accepted.
    Submitted {
        /// ID of the key's job.
        job: u64,
        /// Whether an earlier submission created the job.
        already_known: bool,
    },
    /// The job was canceled by this or an earlier request.
    Cancelled,
    /// The cancellation was rejected because the job does not exist, has finished or has failed.
    CancelRefused,
    /// Status returned by a read.
    Shown(JobStatus),
}

/// Job status as observed by a client.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum JobStatus {
    /// The job does not exist.
    Absent,
    /// The job is queued or running.
    Active,
    /// The job was canceled.
    Cancelled,
    /// The job finished successfully.
    Finished,
    /// The job failed.
    Failed,
}

/// Model state of one submission key.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub struct JobState {
    /// Job ID, once a response has revealed it.
    pub job: Option<u64>,
    /// Known lifecycle phase of the job.
    pub phase: Phase,
}

/// A job's lifecycle phase, as far as the responses so far determine it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum Phase {
    /// The job does not exist.
    Absent,
    /// The job was active when last observed and may have finished or failed since.
    Active,
    /// The job has finished or failed, but no client has observed which.
    Ended,
    /// The job finished successfully.
    Finished,
    /// The job failed.
    Failed,
    /// The job was canceled.
    Cancelled,
}

impl JobModel {
    fn submitted(&self, state: JobState, job: u64, already_known: bool) -> Option<JobState> {
        let phase = match state.phase {
            Phase::Absent if already_known && !self.clients_resend => return None,
            Phase::Absent => Phase::Active,
            _ if !already_known => return None,
            phase => phase,
        };
        let is_same = state.job.is_none_or(|known| known == job);
        let job = Some(job);
        is_same.then_some(JobState { job, phase })
    }
}

fn cancelled(phase: Phase) -> Option<Phase> {
    match phase {
        Phase::Active | Phase::Cancelled => Some(Phase::Cancelled),
        Phase::Absent | Phase::Ended | Phase::Finished | Phase::Failed => None,
    }
}

fn cancel_refused(phase: Phase) -> Option<Phase> {
    match phase {
        Phase::Active => Some(Phase::Ended),
        Phase::Absent | Phase::Ended | Phase::Finished | Phase::Failed => Some(phase),
        Phase::Cancelled => None,
    }
}

fn shown(phase: Phase, status: JobStatus) -> Option<Phase> {
    match (status, phase) {
        (JobStatus::Absent, Phase::Absent)
        | (JobStatus::Active, Phase::Active)
        | (JobStatus::Cancelled, Phase::Cancelled) => Some(phase),
        (JobStatus::Finished, Phase::Active | Phase::Ended | Phase::Finished) => {
            Some(Phase::Finished)
        }
        (JobStatus::Failed, Phase::Active | Phase::Ended | Phase::Failed) => Some(Phase::Failed),
        _ => None,
    }
}

impl Model for JobModel {
    type State = JobState;
    type Input = JobInput;
    type Output = JobOutput;

    fn initial(&self) -> JobState {
        JobState {
            job: None,
            phase: Phase::Absent,
        }
    }

    fn step(&self, state: &JobState, input: &JobInput, output: &JobOutput) -> Option<JobState> {
        let phase = match (input, *output) {
            (JobInput::Submit, JobOutput::Submitted { job, already_known }) => {
                return self.submitted(*state, job, already_known);
            }
            (JobInput::Cancel, JobOutput::Cancelled) => cancelled(state.phase)?,
            (JobInput::Cancel, JobOutput::CancelRefused) => cancel_refused(state.phase)?,
            (JobInput::Show, JobOutput::Shown(status)) => shown(state.phase, status)?,
            _ => return None,
        };
        Some(JobState { phase, ..*state })
    }

    fn step_unknown(&self, state: &JobState, input: &JobInput) -> Option<JobState> {
        let phase = match (input, state.phase) {
            (JobInput::Submit, Phase::Absent) => Phase::Active,
            (JobInput::Cancel, Phase::Active) => Phase::Cancelled,
            _ => return None,
        };
        Some(JobState { phase, ..*state })
    }

    /// Always `true`: a job's phase and ID never revert, so an operation that changes nothing now
    /// can only restrict the search if deferred.
    fn is_observation(&self, _: &JobInput, _: &JobOutput) -> bool {
        true
    }
}
