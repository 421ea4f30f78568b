//! Limits on all external input. Each is checked before memory is allocated.

/// Maximum size of a job file.
pub const JOB_FILE_BYTES: usize = 1 << 20;
/// Maximum size of a client request frame: a job file plus overhead.
pub const CLIENT_REQUEST_BYTES: usize = JOB_FILE_BYTES + (64 << 10);
/// Maximum size of a reply frame to a client, such as a page of events or jobs, or a blob chunk.
pub const CLIENT_REPLY_BYTES: usize = 4 << 20;
/// Maximum size of a frame from an agent, such as a batch of results or its list of leases.
pub const WORKER_REPORT_BYTES: usize = 4 << 20;
/// Maximum size of a frame to an agent, such as a batch of items with their payload.
pub const WORKER_COMMAND_BYTES: usize = 8 << 20;
/// Maximum size of a frame between an agent and an executor.
pub const EXECUTOR_FRAME_BYTES: usize = 8 << 20;
/// Maximum size of a frame to another coordinator, such as a batch of Raft messages.
pub const PEER_MESSAGE_BYTES: usize = 8 << 20;
/// Maximum size of a reply frame from another coordinator.
pub const PEER_REPLY_BYTES: usize = 64 << 10;
/// Maximum size of a join request frame, which is unauthenticated.
pub const JOIN_REQUEST_BYTES: usize = 1 << 10;
/// Maximum size of a join reply frame, which holds certificates and addresses.
pub const JOIN_REPLY_BYTES: usize = 64 << 10;
/// Maximum size of a handshake frame on a data stream between two hosts of a gang.
pub const LINK_BYTES: usize = 64;
/// Size of a public key: an uncompressed P-256 point.
pub const PUBLIC_KEY_BYTES: usize = 65;
/// Maximum number of join tokens.
pub const TOKENS: usize = 1_000;
/// Maximum number of users with a slot quota.
pub const QUOTAS: usize = 10_000;
/// Maximum size of a Raft snapshot received from another coordinator.
pub const SNAPSHOT_BYTES: u64 = 2 << 30;
/// Maximum number of coordinators in a Raft group.
pub const MEMBERS: usize = 9;
/// Maximum length of a `HOST:PORT` address. DNS names have at most 253 bytes.
pub const ADDRESS_BYTES: usize = 259;
/// Maximum number of labels per job.
pub const LABELS: usize = 32;
/// Maximum length of a label key.
pub const LABEL_KEY_BYTES: usize = 64;
/// Maximum length of a label value.
pub const LABEL_BYTES: usize = 1 << 10;
/// Number of recent label requests remembered per job for deduplication.
pub const LABEL_REQUESTS: usize = 64;
/// Maximum size of one chunk of a blob transfer.
pub const BLOB_CHUNK_BYTES: usize = 1 << 20;
/// Maximum size of a blob that a client or an agent accepts.
pub const BLOB_BYTES: u64 = 8 << 30;
/// Directory for files uploaded with a job, relative to the executors' working directory. Each file
/// is in a subdirectory named after the blob that contains it.
pub const JOB_FILES_DIR: &str = "evoring-files";
/// Maximum size of a result stored in the Raft log: a few integers or a blob digest.
pub const RESULT_BYTES: usize = 256;
/// Maximum length of the name of a progress value or result metric.
pub const VALUE_NAME_BYTES: usize = 64;
/// Maximum size of one task's input in a parallel map, such as a chromosome.
pub const ITEM_BYTES: usize = 64 << 10;
/// Maximum number of tasks in one parallel map.
pub const MAP_ITEMS: usize = 1 << 20;
/// Maximum size of the serialized kernel arguments of a gang or parallel map.
pub const PAYLOAD_BYTES: usize = 1 << 20;
/// Maximum size of a blob that a job's state machine writes, such as a population or a report.
pub const DRIVER_BLOB_BYTES: usize = 16 << 20;
/// Maximum number of input blobs of a gang or parallel map.
pub const INPUTS: usize = 64;
/// Maximum length of a kernel name, including its version.
pub const KERNEL_NAME_BYTES: usize = 63;
/// Maximum number of job kinds, counting each version, that a Raft group can record.
pub const KINDS: usize = 1_024;
/// Maximum number of kernels (named computations) that an executor can advertise.
pub const KERNELS: usize = 1_024;
/// Maximum number of named metrics, such as loss, in one progress report.
pub const PROGRESS_VALUES: usize = 16;
/// Maximum number of result metrics per job.
pub const METRICS: usize = 64;
/// Maximum number of progress curves per job. With [`CURVE_POINTS`] points each, they fit in one
/// reply.
pub const CURVES: usize = 128;
/// Maximum number of points per progress curve.
pub const CURVE_POINTS: usize = 512;
/// Maximum number of progress entries shown per job.
pub const SHOWN_PROGRESS: usize = 64;
/// Maximum number of ranks per gang.
pub const GANG_RANKS: u32 = 4096;
/// Maximum number of slots per worker.
pub const WORKER_SLOTS: u32 = 1024;
/// Maximum length of an error message, log line or name from a worker or client.
pub const TEXT_BYTES: usize = 4 << 10;
/// Number of log lines retained per job.
pub const JOB_LOG_LINES: usize = 10_000;
/// Number of failures of an item, or of a gang without a new checkpoint, at which the job fails.
/// Transient errors (full disk, out of memory) get three retries, on other workers if possible,
/// while persistent ones fail quickly.
pub const FAILURES: u32 = 4;
/// Number of times that an item, or a gang without a new checkpoint, can be lost with a process or
/// connection before the job fails. Losses are not the work's fault, so this only stops endless
/// loops: it is far more than a day of restarts causes.
pub const LOSSES: u32 = 1_000;
/// Maximum number of tasks in one lease, and of task results in one worker report.
pub const LEASE_ITEMS: usize = 4_096;
/// Maximum number of log lines in one message from a worker.
pub const REPORT_LINES: usize = 1_000;
/// Maximum number of leases that a worker lists in its handshake. They may fill half of the frame,
/// and each counts as at least 256 bytes.
pub const HELLO_LEASES: usize = WORKER_REPORT_BYTES / 2 / 256;
/// Maximum total number of leased tasks that a worker lists in its handshake. They may fill half of
/// the frame, and each counts as at least 10 bytes.
pub const HELLO_ITEMS: usize = WORKER_REPORT_BYTES / 2 / 10;
/// Maximum number of ranks that a worker lists in its handshake: those running or queued on its
/// slots, plus those with unacknowledged results.
pub const HELLO_RANKS: usize = 16 * WORKER_SLOTS as usize;
/// Maximum number of jobs in a listing.
pub const LISTED_JOBS: usize = 4_000;
/// Maximum number of stages per job.
pub const STAGES: usize = 64;
/// Maximum number of artifacts per job.
pub const ARTIFACTS: usize = 1_024;
/// Maximum number of unfinished gangs and parallel maps per job.
pub const DEMANDS: usize = 4_096;
/// Maximum number of sentences explaining why a job is waiting: one per gang or parallel map, plus
/// some about the cluster.
pub const SENTENCES: usize = DEMANDS + 64;
/// Maximum number of workers in a listing. Each takes about 80 bytes, so no more would fit in a
/// reply.
pub const LISTED_WORKERS: usize = CLIENT_REPLY_BYTES / 64;
/// Maximum number of job owners (users) in a slot usage listing.
pub const LISTED_OWNERS: usize = 2 * QUOTAS;
/// Maximum number of events or log lines per reply.
pub const PAGE_ITEMS: usize = 10_000;
/// Maximum number of coordinators in a listing, including those leaving the Raft group.
pub const LISTED_MEMBERS: usize = 64;
