//! Messages between a client (the CLI) and the coordinator.
//!
//! A stream carries one or more requests. Each gets its reply before the next is read, and only the
//! last may have multiple replies.

use crate::bounded::{at_most, bytes, pieces};
use crate::event::Event;
use crate::job::{Policy, Resources};
use crate::join::{Certificate, TokenView};
use crate::limits::{
    ADDRESS_BYTES, ARTIFACTS, CLIENT_REPLY_BYTES, CLIENT_REQUEST_BYTES, CURVE_POINTS, CURVES,
    KERNELS, LABELS, LISTED_JOBS, LISTED_MEMBERS, LISTED_OWNERS, LISTED_WORKERS, METRICS,
    PAGE_ITEMS, PUBLIC_KEY_BYTES, SENTENCES, SHOWN_PROGRESS, STAGES, TOKENS,
};
use crate::numerics::{Gpu, NumericsClass};
use crate::peer::PeerHealth;
use crate::work::{KernelName, Progress};
use crate::{Digest, JobId, RemoteError, RequestKey, Role, SubmissionKey, WorkerId};
use serde::{Deserialize, Serialize};

/// A request from a client to the coordinator.
#[expect(
    missing_docs,
    reason = "single ID and flag fields are self-explanatory"
)]
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum ClientRequest {
    /// Submits a job. Reply: [`ClientReply::Submitted`].
    Submit {
        /// Idempotency key: resubmitting with the same key does not create a second job.
        key: SubmissionKey,
        /// Name of the job file, used in error messages.
        file: String,
        /// Contents of the job file.
        text: String,
        /// Whether to reject a job whose gangs need more slots than the cluster has (`run`) instead
        /// of queuing it (`submit`).
        refuse_unless_fits: bool,
    },
    /// Lists jobs. Reply: [`ClientReply::Jobs`].
    Jobs,
    /// Gets the state of one job. Reply: [`ClientReply::Job`].
    Show { job: JobId },
    /// Asks why a job is pending. Reply: [`ClientReply::Explanation`].
    Explain { job: JobId },
    /// Cancels a job. Reply: [`ClientReply::Done`].
    Cancel { job: JobId },
    /// Streams a job's log. Replies: [`ClientReply::LogLines`] until the stream closes.
    Logs { job: JobId, follow: bool },
    /// Streams cluster events. Replies: [`ClientReply::Events`] until the stream closes.
    Events {
        /// Number of the first event to send, in the numbering of the coordinator in `cursor`.
        from: u64,
        /// Whether to keep streaming new events.
        follow: bool,
        /// Position at which to resume an event stream. If it names another coordinator, whose
        /// numbering differs, `from` is ignored and the stream resumes after its log entry.
        cursor: Option<EventCursor>,
    },
    /// Streams a job's state several times per second until the job completes. Replies:
    /// [`ClientReply::Job`].
    Follow { job: JobId },
    /// Lists workers. Reply: [`ClientReply::Workers`].
    Workers,
    /// Downloads a blob. Replies: [`ClientReply::BlobStart`], then [`ClientReply::BlobChunk`] until
    /// the blob is complete.
    Blob { digest: Digest },
    /// Gets the coordinator's own status. Reply: [`ClientReply::Status`].
    Status,
    /// Changes the scheduling priority of a job. Reply: [`ClientReply::Done`].
    SetPriority {
        job: JobId,
        /// New scheduling priority of the job, within [`crate::job::PRIORITIES`].
        priority: i32,
        /// Idempotency key: a delayed retry does not overwrite a later change.
        request: RequestKey,
    },
    /// Gets this coordinator's view of the Raft group. Followers also serve it. Reply:
    /// [`ClientReply::Cluster`].
    Cluster,
    /// Adds the coordinator listening at `address` to the Raft group. Reply:
    /// [`ClientReply::MemberAdded`].
    AddMember {
        /// Name in the TLS certificate of the coordinator to add.
        name: String,
        /// Address of the coordinator to add, as `HOST:PORT`.
        address: String,
    },
    /// Removes a coordinator from the Raft group. Reply: [`ClientReply::Done`].
    RemoveMember { id: u64 },
    /// Transfers leadership to another coordinator, for example before maintenance. Reply:
    /// [`ClientReply::Done`].
    TransferLeadership,
    /// Sets a key-value label on a job, idempotently. Reply: [`ClientReply::Done`].
    Label {
        job: JobId,
        /// Label key, at most [`crate::limits::LABEL_KEY_BYTES`] bytes.
        key: String,
        /// Label value, at most [`crate::limits::LABEL_BYTES`] bytes.
        value: String,
        /// Idempotency key, shared by all retries of this request.
        request: RequestKey,
    },
    /// Sends a message to a running interactive job. Reply: [`ClientReply::Done`].
    SendToJob {
        job: JobId,
        /// Message bytes, decoded by the job's driver (state machine).
        #[serde(serialize_with = "bytes::serialize")]
        #[serde(deserialize_with = "bytes::at_most::<_, CLIENT_REQUEST_BYTES>")]
        message: Vec<u8>,
    },
    /// Streams an interactive job's responses numbered above `after`. A job without subscribers is
    /// soon canceled. Replies: [`ClientReply::JobResponses`], finally [`ClientReply::Job`].
    Subscribe { job: JobId, after: u64 },
    /// Starts a blob upload. Reply: [`ClientReply::Done`] if the blob is already stored, or else
    /// [`ClientReply::ContinueUpload`], after which the client sends its chunks on this stream.
    Upload { digest: Digest, bytes: u64 },
    /// Next chunk of an upload, at most [`crate::limits::BLOB_CHUNK_BYTES`] bytes. Reply:
    /// [`ClientReply::ContinueUpload`], or [`ClientReply::Done`] after the last chunk.
    UploadChunk(
        #[serde(serialize_with = "bytes::serialize")]
        #[serde(deserialize_with = "bytes::at_most::<_, CLIENT_REQUEST_BYTES>")]
        Vec<u8>,
    ),
    /// Lists valid join tokens and drained workers. Reply: [`ClientReply::Access`].
    Access,
    /// Creates a join token. Reply: [`ClientReply::Done`].
    CreateToken {
        /// Digest of the token's secret. The secret itself stays with the client.
        secret: Digest,
        /// Role (such as worker or submitter) granted to those who join with the token.
        role: Role,
        /// Maximum number of uses, or `None` for unlimited.
        uses: Option<u32>,
        /// Validity period of the token, in milliseconds.
        lifetime_ms: u64,
    },
    /// Revokes a join token. Reply: [`ClientReply::Done`].
    RevokeToken { secret: Digest },
    /// Revokes a node or user certificate, immediately and on all coordinators. Reply:
    /// [`ClientReply::Done`].
    Revoke { role: Role, name: String },
    /// Drains a worker (stops scheduling new work on it) or undrains it. Reply:
    /// [`ClientReply::Done`].
    Drain { worker: WorkerId, is_drained: bool },
    /// Renews the caller's certificate. Reply: [`ClientReply::Certificate`].
    Renew {
        /// Public key to certify, encoded as in [`crate::join::JoinRequest`].
        #[serde(serialize_with = "bytes::serialize")]
        #[serde(deserialize_with = "bytes::at_most::<_, PUBLIC_KEY_BYTES>")]
        public_key: Vec<u8>,
    },
    /// Gets the history of a job's progress values. Reply: [`ClientReply::Curves`].
    Curves { job: JobId },
    /// Lists each job owner's quota and slot usage. Reply: [`ClientReply::Owners`].
    Owners,
    /// Sets an owner's slot quota. `None` gives the owner an equal share of the remaining slots.
    /// Reply: [`ClientReply::Done`].
    SetQuota { owner: String, slots: Option<u32> },
    /// Binds a join token to an owner, who then owns the jobs of every client that joins with it.
    /// Reply: [`ClientReply::Done`].
    AssignToken {
        /// Digest of the token's secret.
        secret: Digest,
        /// User who will own the jobs of clients that join with the token.
        owner: String,
    },
}

impl ClientRequest {
    /// Returns whether the request can have multiple replies, and so must be the last on its
    /// stream.
    pub fn is_streaming(&self) -> bool {
        matches!(
            self,
            Self::Logs { .. }
                | Self::Events { .. }
                | Self::Follow { .. }
                | Self::Blob { .. }
                | Self::Subscribe { .. }
        )
    }
}

/// A client's position in one coordinator's event stream.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct EventCursor {
    /// Name of the coordinator that sent the events.
    pub coordinator: String,
    /// Index of the last Raft log entry whose events the client has received.
    pub after: u64,
}

/// The coordinator's reply to a [`ClientRequest`].
#[expect(
    missing_docs,
    reason = "single ID and flag fields are self-explanatory"
)]
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub enum ClientReply {
    /// The job was accepted and durably committed.
    Submitted { job: JobId, already_known: bool },
    /// The newest jobs (at most [`LISTED_JOBS`]), ordered by ID.
    Jobs(#[serde(deserialize_with = "at_most::<_, _, LISTED_JOBS>")] Vec<JobView>),
    /// Current state of the requested job.
    Job(Box<JobView>),
    /// Reasons why a job is pending, one sentence each (at most [`SENTENCES`]).
    Explanation(#[serde(deserialize_with = "at_most::<_, _, SENTENCES>")] Vec<String>),
    /// The request succeeded and its effect is durable.
    Done,
    /// A batch of at most [`PAGE_ITEMS`] log lines.
    LogLines(#[serde(deserialize_with = "at_most::<_, _, PAGE_ITEMS>")] Vec<LogLine>),
    /// A batch of cluster events, in the sending coordinator's numbering.
    Events {
        /// Name of the sending coordinator.
        coordinator: String,
        /// At most [`PAGE_ITEMS`] events, ordered by number.
        #[serde(deserialize_with = "at_most::<_, _, PAGE_ITEMS>")]
        events: Vec<Event>,
    },
    /// All workers, at most [`LISTED_WORKERS`].
    Workers(#[serde(deserialize_with = "at_most::<_, _, LISTED_WORKERS>")] Vec<WorkerView>),
    /// Start of a blob download, with the blob's size.
    BlobStart { bytes: u64 },
    /// Next chunk of a blob download, at most [`crate::limits::BLOB_CHUNK_BYTES`] bytes.
    BlobChunk(
        #[serde(serialize_with = "bytes::serialize")]
        #[serde(deserialize_with = "bytes::at_most::<_, CLIENT_REPLY_BYTES>")]
        Vec<u8>,
    ),
    /// Status of the coordinator.
    Status(CoordinatorView),
    /// The request was rejected.
    Error(RemoteError),
    /// This coordinator is not the leader. Retry at `leader`, or at another coordinator if it is
    /// `None`.
    NotLeader { leader: Option<LeaderHint> },
    /// State of the Raft group.
    Cluster(Box<ClusterView>),
    /// A coordinator was added to the Raft group as `id`; it votes once it has caught up.
    MemberAdded { id: u64 },
    /// A batch of responses from an interactive job.
    JobResponses {
        /// Sequence number of the first response in the batch.
        first: u64,
        /// At most [`PAGE_ITEMS`] encoded responses, in order.
        #[serde(serialize_with = "pieces::serialize")]
        #[serde(deserialize_with = "pieces::at_most::<_, PAGE_ITEMS, CLIENT_REPLY_BYTES>")]
        responses: Vec<Vec<u8>>,
    },
    /// The coordinator expects the next chunk of the upload.
    ContinueUpload,
    /// Valid join tokens and drained workers.
    Access {
        /// Join tokens that can still be used.
        #[serde(deserialize_with = "at_most::<_, _, TOKENS>")]
        tokens: Vec<TokenView>,
        /// Workers that are not assigned new work.
        #[serde(deserialize_with = "at_most::<_, _, LISTED_WORKERS>")]
        drained: Vec<WorkerId>,
    },
    /// The client's renewed TLS certificate.
    Certificate(Certificate),
    /// A job's progress curves, ordered by title and value name. Empty for jobs that completed long
    /// ago.
    Curves(#[serde(deserialize_with = "at_most::<_, _, CURVES>")] Vec<Curve>),
    /// Slot usage of all users with active jobs or a quota, at most [`LISTED_OWNERS`].
    Owners(#[serde(deserialize_with = "at_most::<_, _, LISTED_OWNERS>")] Vec<OwnerView>),
}

/// Display name for the owner of jobs that operators submitted. Certificate names cannot contain
/// parentheses, so it never collides.
pub const OPERATORS: &str = "(operators)";

/// Slot quota and usage of a job owner.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct OwnerView {
    /// Name of the user who owns the jobs, or `None` for jobs that operators submitted.
    pub owner: Option<String>,
    /// Configured slot quota, if any.
    pub quota: Option<u32>,
    /// Fair share: slots that the owner is entitled to, given enough work.
    pub fair_share: u32,
    /// Number of slots currently running the owner's work.
    pub slots: u32,
    /// Number of the owner's active jobs.
    pub jobs: u32,
}

/// Time series of one job metric, such as loss. Long series are downsampled evenly, always keeping
/// the newest point.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Curve {
    /// Title of the progress display that the metric belongs to, such as "generation".
    pub title: String,
    /// Name of the plotted metric, such as "loss".
    pub value: String,
    /// At most [`CURVE_POINTS`] `(step, value)` pairs.
    #[serde(deserialize_with = "at_most::<_, _, CURVE_POINTS>")]
    pub points: Vec<(u64, f64)>,
}

/// The current leader, as known to a follower.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct LeaderHint {
    /// Name of the leader.
    pub name: String,
    /// Address of the leader.
    pub address: String,
}

/// User-facing state of the coordinators' Raft group.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClusterView {
    /// Name of the coordinator that reported this cluster state.
    pub reported_by: String,
    /// Random ID of the Raft group, as a string.
    pub group: String,
    /// Format version in which Raft log entries are currently written.
    pub version: u16,
    /// Current Raft term.
    pub term: u64,
    /// Member ID of the leader, if known.
    pub leader: Option<u64>,
    /// Raft commit index.
    pub commit: u64,
    /// Coordinators in the Raft group, by ID. A follower omits fields that only the leader tracks.
    #[serde(deserialize_with = "at_most::<_, _, LISTED_MEMBERS>")]
    pub members: Vec<MemberView>,
}

/// Role of a coordinator in the Raft group.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum MemberRole {
    /// The current leader.
    Leader,
    /// A voting follower.
    Voter,
    /// A non-voting member that is catching up.
    Learner,
    /// A coordinator whose addition was accepted but is not yet in the Raft configuration.
    Joining,
    /// A coordinator whose removal was accepted but that is still in the Raft configuration.
    Leaving,
}

impl MemberRole {
    /// Returns the stable name used in `--json` output.
    pub fn name(self) -> &'static str {
        match self {
            Self::Leader => "leader",
            Self::Voter => "voter",
            Self::Learner => "learner",
            Self::Joining => "joining",
            Self::Leaving => "leaving",
        }
    }
}

/// User-facing state of one member of the Raft group.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct MemberView {
    /// Raft member ID of the coordinator. IDs are never reused.
    pub id: u64,
    /// Name in the coordinator's TLS certificate.
    pub name: String,
    /// Address that the coordinator listens on.
    pub address: String,
    /// Role of the member in the Raft group.
    pub role: MemberRole,
    /// Highest log index known to be replicated on the member.
    pub matched: Option<u64>,
    /// Latest health report received from this coordinator.
    pub health: Option<PeerHealth>,
    /// Age of the latest health report, in milliseconds.
    pub last_contact_ms: Option<u64>,
    /// Reason why the member is unreachable, if it is.
    pub problem: Option<String>,
}

/// State of a job.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum JobStatus {
    /// The job is accepted, but none of its work is running.
    Queued,
    /// Some of the job's work is running.
    Running,
    /// The job completed successfully.
    Finished,
    /// The job was terminated by an error, without a result.
    Failed,
    /// The job was canceled by its owner.
    Cancelled,
}

impl JobStatus {
    /// Returns whether the job has finished, failed or been canceled.
    pub fn is_final(self) -> bool {
        matches!(self, Self::Finished | Self::Failed | Self::Cancelled)
    }
}

/// User-facing state of a job.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct JobView {
    /// ID of the job.
    pub job: JobId,
    /// Job name from the job file.
    pub name: String,
    /// Job kind from the job file, such as `evolve.prune`.
    pub kind: String,
    /// User who owns the job, or `None` if an operator submitted it.
    pub owner: Option<String>,
    /// Resources requested per task or rank.
    pub resources: Resources,
    /// Scheduling policy.
    pub policy: Policy,
    /// Current status of the job.
    pub status: JobStatus,
    /// Name of the job's current stage, such as "train".
    pub stage: String,
    /// Names of all stages of the job, in order.
    #[serde(deserialize_with = "at_most::<_, _, STAGES>")]
    pub stages: Vec<String>,
    /// Submission time on the replicated clock, in milliseconds since the Unix epoch.
    pub submitted_ms: u64,
    /// Time at which the job's first work started, in milliseconds since the Unix epoch.
    pub started_ms: Option<u64>,
    /// Time at which the job terminated, in milliseconds since the Unix epoch.
    pub ended_ms: Option<u64>,
    /// Error message, if the job failed.
    pub error: Option<String>,
    /// Number of slots currently running the job's work.
    pub slots: u32,
    /// Task counts of the job's running parallel maps, as `(completed, total)`.
    pub items: (u64, u64),
    /// Number of the job's tasks that were computed rather than served from the result cache.
    pub evaluated: u64,
    /// Number of the job's tasks that were served from the result cache.
    pub cache_hits: u64,
    /// Number of times that the job's tasks were retried or its gangs restarted.
    pub retries: u64,
    /// Progress entries with their titles: first the job's own (such as "generation"), then those
    /// of its gangs. At most [`SHOWN_PROGRESS`].
    #[serde(deserialize_with = "at_most::<_, _, SHOWN_PROGRESS>")]
    pub progress: Vec<(String, Progress)>,
    /// Named result metrics of a finished job, at most [`METRICS`].
    #[serde(deserialize_with = "at_most::<_, _, METRICS>")]
    pub metrics: Vec<(String, f64)>,
    /// Names and digests of the job's artifacts.
    #[serde(deserialize_with = "at_most::<_, _, ARTIFACTS>")]
    pub artifacts: Vec<(String, Digest)>,
    /// Key-value labels set by users or programs.
    #[serde(deserialize_with = "at_most::<_, _, LABELS>")]
    pub labels: Vec<(String, String)>,
}

/// A line of a job's log.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct LogLine {
    /// Coordinator's wall-clock time, in milliseconds since the Unix epoch.
    pub time_ms: u64,
    /// Worker that logged the line, or `None` for the coordinator.
    pub worker: Option<WorkerId>,
    /// Text of the log line.
    pub text: String,
}

impl LogLine {
    /// Prefix of warnings logged by the coordinator.
    pub const WARNING: &str = "warning: ";

    /// Returns whether this line is a coordinator warning for the job's owner. Lines from workers
    /// never count.
    pub fn is_warning(&self) -> bool {
        self.worker.is_none() && self.text.starts_with(Self::WARNING)
    }
}

/// User-facing state of a worker.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct WorkerView {
    /// Name of the worker.
    pub worker: WorkerId,
    /// Whether the worker is currently connected to the coordinator.
    pub connected: bool,
    /// PID of the worker's agent (supervisor) process.
    pub process: u32,
    /// PIDs of the worker's executor (compute) processes, indexed by slot.
    pub executors: Vec<u32>,
    /// Host that the worker runs on.
    pub host: String,
    /// Total number of slots on the worker, each of which runs one task at a time.
    pub slots: u32,
    /// Number of the worker's slots that are running work.
    pub busy: u32,
    /// Hardware and library fingerprint; workers that share it compute bit-identical results.
    pub numerics: String,
    /// Address of the worker's metrics endpoint.
    pub metrics: Option<String>,
    /// Kernels that the worker can run; omitted if the worker list would not fit in one reply.
    #[serde(deserialize_with = "at_most::<_, _, KERNELS>")]
    pub kernels: Vec<KernelName>,
}

impl WorkerView {
    /// Returns the GPU that each slot has, or `None` for a CPU worker.
    pub fn gpu(&self) -> Option<Gpu> {
        NumericsClass(self.numerics.clone()).gpu()
    }
}

/// User-facing status of a coordinator.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct CoordinatorView {
    /// Build identifier, from [`crate::version::build_id`].
    pub build: String,
    /// PID of the coordinator.
    pub process: u32,
    /// Current Raft term.
    pub term: u64,
    /// Index of the last applied log entry.
    pub applied: u64,
    /// Reason why the coordinator is read-only, if it is.
    pub read_only: Option<String>,
    /// Address of the coordinator's metrics endpoint.
    pub metrics: Option<String>,
}

/// Returns whether `text` has the form `HOST:PORT` or `[IPV6]:PORT`.
pub fn is_address(text: &str) -> bool {
    text.len() <= ADDRESS_BYTES
        && text.rsplit_once(':').is_some_and(|(host, port)| {
            let is_ipv6 = host.starts_with('[') && host.ends_with(']');
            let is_host = !host.is_empty() && (is_ipv6 || !host.contains(':'));
            let has_space = host.chars().any(|c| c.is_whitespace() || c.is_control());
            is_host && !has_space && port.parse::<u16>().is_ok_and(|port| port > 0)
        })
}

#[cfg(test)]
mod tests {
    use super::*;

    /// `is_address` accepts `HOST:PORT` strings and rejects everything else.
    #[test]
    fn addresses() {
        let longest = "h".repeat(ADDRESS_BYTES - 6);
        for good in ["a:1", "10.0.0.1:7400", "host-d.example:65535", "[::1]:7400"] {
            assert!(is_address(good), "{good}");
        }
        for bad in [
            "", "a", ":1", "a:", "a:0", "a:65536", "::1", "::1:7400", "a b:1", "a:1 ",
        ] {
            assert!(!is_address(bad), "{bad}");
        }
        assert!(is_address(&format!("{longest}:65535")));
        assert!(!is_address(&format!("{longest}h:65535")));
    }
}
