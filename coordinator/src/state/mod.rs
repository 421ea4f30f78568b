//! The replicated state machine, identical on every coordinator.
//!
//! [`State::apply`] is a pure function of the state and a log entry: no clock, randomness, I/O or
//! hash maps. Time comes from the entries.
//!
//! - `STATE-1`: applying the same entries, or a snapshot and the entries after it, yields the same
//!   [`State::hash`] and the same encoding.
//! - `STATE-2`: each map item gets exactly one result; later ones are ignored.
//! - `STATE-3`: a driver step runs on a copy of the driver. An error or panic fails only that job,
//!   at the same index on every coordinator.
//! - `STATE-4`: a driver's blob stays in the state until it is in the blob store.
//! - `STATE-5`: a submission key creates at most one job, for as long as that job is retained.
//! - `STATE-6`: a gang has at most one roster, and roster numbers only increase.
//! - `STATE-7`: duplicates of a label request have no effect, provided that fewer than
//!   [`evoring_protocol::limits::LABEL_REQUESTS`] other requests labeled the job in between.

mod access;
mod cache;
mod command;
mod effect;
mod encoding;
mod gang;
mod gangs;
mod items;
mod job;
mod label_requests;
mod map;
mod members;
mod owners;
mod step;

pub use access::{Access, AccessCommand, UNKNOWN_TOKEN};
pub use cache::{CACHE_ENTRIES, FitnessCache};
pub use command::{
    Batch, BatchEncoder, BatchError, Command, ItemReport, Submission, WorkerRegistration,
};
pub use effect::{ApplyResult, Effect, Outcome};
pub use encoding::StateError;
pub use gang::GangState;
pub use job::{ActiveJob, DemandBody, DemandState, Job, Phase};
pub use map::{AttemptCounters, ItemState, MapState};
pub use members::{Member, NEWEST_RECORDS, OLDEST_RECORDS, TEST_NEXT_RECORDS};
pub use owners::{OwnerCommand, Owners};

use label_requests::LabelRequests;

use evoring_jobs::driver::{Driver, DriverEvent};
use evoring_jobs::history::Recorder;
use evoring_jobs::kinds::known_kinds;
use evoring_protocol::bounded::map_to_bytes;
use evoring_protocol::event::EventKind;
#[cfg(evoring_injected_bugs)]
use evoring_protocol::injected_bugs::{InjectedBug, is_injected};
use evoring_protocol::job::PRIORITIES;
use evoring_protocol::limits::{LABEL_BYTES, LABEL_KEY_BYTES, LABELS};
use evoring_protocol::peer::GroupId;
use evoring_protocol::{
    DemandId, Digest, ErrorCode, JobId, RequestKey, Step, SubmissionKey, WorkerId,
};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};

/// Maximum number of retained jobs, including ended ones; the oldest ended jobs are evicted. At 8
/// KiB per ended job, this is under 1 GB.
pub const MAX_JOBS: usize = 100_000;
/// Number of ended jobs evicted at a time when the job table is full.
const EVICTION_BATCH: usize = 100;
/// Maximum number of active jobs in the cluster.
pub const MAX_ACTIVE_JOBS: usize = 40_000;
/// Maximum number of active jobs per owner, so that one owner cannot exhaust the cluster's limit.
pub const MAX_ACTIVE_JOBS_PER_OWNER: usize = 10_000;
/// Label keys that are rejected, because they would be mistaken for the job fields of the same name.
const RESERVED_LABELS: [&str; 4] = ["owner", "priority", "verify", "speculate"];
/// Maximum number of registered workers.
pub const MAX_WORKERS: usize = 100_000;

/// The replicated state of the cluster.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct State {
    applied: u64,
    hash: Digest,
    time_ms: u64,
    lease_key: Option<[u8; 32]>,
    next_job: u64,
    jobs: BTreeMap<JobId, Job>,
    /// IDs of the jobs that have not ended.
    active: BTreeSet<JobId>,
    submissions: BTreeMap<SubmissionKey, JobId>,
    workers: BTreeMap<WorkerId, WorkerRegistration>,
    cache: FitnessCache,
    /// Job outputs held in the replicated state until they are in the blob store (`STATE-4`).
    #[serde(serialize_with = "map_to_bytes::serialize")]
    #[serde(deserialize_with = "map_to_bytes::at_most::<_, _, { usize::MAX }>")]
    blobs: BTreeMap<Digest, Vec<u8>>,
    group: GroupId,
    members: BTreeMap<u64, Member>,
    next_member: u64,
    /// Active log format version (`GROUP-2`).
    version: u16,
    /// Job types that every coordinator supports, as `NAME/VERSION` (`GROUP-3`).
    kinds: BTreeSet<String>,
    label_requests: LabelRequests,
    access: Access,
    /// Highest training step that each gang of an active job reached in an attempt that ended.
    reached: BTreeMap<(JobId, DemandId), Step>,
    owners: Owners,
    /// Workers that returned wrong results.
    distrusted: BTreeSet<WorkerId>,
    /// Event history of each running evolutionary search, recorded for replay.
    histories: BTreeMap<JobId, Recorder>,
    /// Number of active jobs per owner. Derived from `jobs` and not serialized.
    #[serde(skip)]
    active_per_owner: BTreeMap<Option<String>, usize>,
    /// Newest log format version that this process supports; not replicated.
    #[serde(skip, default = "newest_records")]
    reads: u16,
}

fn newest_records() -> u16 {
    NEWEST_RECORDS
}

impl Default for State {
    fn default() -> Self {
        Self {
            applied: 0,
            hash: Digest([0; 32]),
            time_ms: 0,
            lease_key: None,
            next_job: 1,
            jobs: BTreeMap::new(),
            active: BTreeSet::new(),
            submissions: BTreeMap::new(),
            workers: BTreeMap::new(),
            cache: FitnessCache::default(),
            blobs: BTreeMap::new(),
            group: GroupId([0; 16]),
            members: BTreeMap::new(),
            next_member: 1,
            version: NEWEST_RECORDS,
            kinds: known_kinds(),
            label_requests: LabelRequests::default(),
            access: Access::default(),
            reached: BTreeMap::new(),
            owners: Owners::default(),
            distrusted: BTreeSet::new(),
            histories: BTreeMap::new(),
            active_per_owner: BTreeMap::new(),
            reads: NEWEST_RECORDS,
        }
    }
}

impl State {
    /// Advances the applied index to `index`, for an initial state that no log entry produced.
    pub fn begin_after(&mut self, index: u64) {
        self.applied = self.applied.max(index);
    }

    /// Index of the last applied entry.
    pub fn applied(&self) -> u64 {
        self.applied
    }

    /// Returns a running hash of all applied log entries, for comparing replicas.
    pub fn hash(&self) -> Digest {
        self.hash
    }

    /// Returns the replicated time in milliseconds since the Unix epoch. It never decreases.
    pub fn time_ms(&self) -> u64 {
        self.time_ms
    }

    /// Returns the MAC key that authenticates workers' task leases, if it has been set.
    pub fn lease_key(&self) -> Option<&[u8; 32]> {
        self.lease_key.as_ref()
    }

    /// Returns all retained jobs, active and ended.
    pub fn jobs(&self) -> &BTreeMap<JobId, Job> {
        &self.jobs
    }

    /// Iterates over the jobs that have not ended.
    pub fn active_jobs(&self) -> impl Iterator<Item = (JobId, &Job, &ActiveJob)> {
        self.active.iter().filter_map(|&id| {
            let job = self.jobs.get(&id)?;
            job.work().map(|work| (id, job, work))
        })
    }

    /// Returns whether a job exists and has not ended.
    pub fn is_active(&self, job: JobId) -> bool {
        self.active.contains(&job)
    }

    /// Looks up an unfinished gang or parallel map of an active job.
    pub fn demand(&self, job: JobId, demand: DemandId) -> Option<&DemandState> {
        self.jobs.get(&job)?.work()?.demands.get(&demand)
    }

    /// Returns the ID of the job that was submitted with this idempotency key, if any.
    pub fn submission(&self, key: &SubmissionKey) -> Option<JobId> {
        self.submissions.get(key).copied()
    }

    /// Returns the registered workers.
    pub fn workers(&self) -> &BTreeMap<WorkerId, WorkerRegistration> {
        &self.workers
    }

    /// Returns the workers that returned wrong results. Their reports are ignored.
    pub fn distrusted(&self) -> &BTreeSet<WorkerId> {
        &self.distrusted
    }

    /// Returns the cache of task results, which is shared by all jobs.
    pub fn cache(&self) -> &FitnessCache {
        &self.cache
    }

    /// Returns the job outputs that have yet to be written to the blob store, by digest.
    pub fn blobs(&self) -> &BTreeMap<Digest, Vec<u8>> {
        &self.blobs
    }

    /// Sets the newest log format version that this process reads: an older one to keep a downgrade
    /// possible, or [`TEST_NEXT_RECORDS`] to act as the next build in a test.
    pub fn read_up_to(&mut self, version: u16) {
        self.reads = version.clamp(OLDEST_RECORDS, TEST_NEXT_RECORDS);
        if self.applied <= 1 {
            self.version = self.version.min(self.reads);
        }
    }

    /// Returns the newest log format version that this process supports.
    pub fn reads(&self) -> u16 {
        self.reads
    }

    /// Applies one committed entry. Empty entries, which Raft creates, carry no commands.
    ///
    /// # Errors
    /// Returns [`BatchError`] if this build cannot decode the entry. The state is then unchanged,
    /// and the coordinator must stop.
    pub fn apply(&mut self, index: u64, entry: &[u8]) -> Result<ApplyResult, BatchError> {
        let batch = match entry {
            [] => Batch {
                time_ms: 0,
                commands: Vec::new(),
            },
            _ => Batch::decode(entry, self.reads)?,
        };
        self.applied = index;
        self.hash = chain(self.hash, index, entry);
        self.time_ms = self.time_ms.max(batch.time_ms);
        #[cfg(evoring_injected_bugs)]
        if is_injected(InjectedBug::TimeNotMonotonic) && !entry.is_empty() {
            self.time_ms = batch.time_ms;
        } else if is_injected(InjectedBug::ClockInApply) {
            self.time_ms = evoring_protocol::injected_bugs::machine_clock();
        }
        let mut applied = ApplyResult::default();
        for command in batch.commands {
            let outcome = self.command(index, command, &mut applied.effects);
            applied.outcomes.push(outcome);
        }
        self.deliver_results(index, &mut applied.effects);
        Ok(applied)
    }

    fn command(&mut self, index: u64, command: Command, effects: &mut Vec<Effect>) -> Outcome {
        match command {
            Command::SetLeaseKey { key } => {
                self.lease_key.get_or_insert(key);
            }
            Command::Submit(submission) => return self.submit(index, *submission, effects),
            Command::Cancel { job } => return self.cancel(job, effects),
            Command::AdmitWorker { worker, admission } => {
                if self.workers.len() < MAX_WORKERS || self.workers.contains_key(&worker) {
                    self.workers.insert(worker, admission);
                }
            }
            Command::AssignClass { job, class } => self.assign_class(index, job, class, effects),
            Command::RecordItems {
                job,
                demand,
                outcomes,
            } => self.record(index, job, demand, &outcomes, effects),
            Command::BlobStored { digest } => {
                self.blobs.remove(&digest);
            }
            Command::SetPriority {
                job,
                priority,
                request,
            } => return self.set_priority(job, priority, request, effects),
            Command::Label {
                job,
                key,
                value,
                request,
            } => return self.label(job, key, value, request),
            Command::SendToJob { job, message } => {
                return self.send_to_job(index, job, message, effects);
            }
            Command::AddMember { name, address } => return self.add_member(name, address),
            Command::RemoveMember { id } => return self.remove_member(id),
            Command::MemberJoined { id } => self.member_joined(id),
            Command::RaiseVersion { version } => self.raise_version(version),
            Command::AcceptKinds { kinds } => self.accept_kinds(kinds),
            Command::Access(command) => {
                if let AccessCommand::Drain { worker, is_drained } = &command {
                    self.drain(worker.clone(), *is_drained, effects);
                }
                return self.change_access(command);
            }
            Command::Owners(command) => return self.change_owners(command),
            Command::Distrust { worker, answers } => self.distrust(worker, answers, effects),
            Command::Retract {
                job,
                demand,
                results,
            } => self.retract(index, job, demand, results, effects),
            of_gang @ (Command::CommitRoster { .. }
            | Command::BreakRoster { .. }
            | Command::RankFailed { .. }
            | Command::RankFinished { .. }
            | Command::GangProgress { .. }
            | Command::Checkpoint { .. }) => self.gang_command(index, of_gang, effects),
            #[cfg(test)]
            Command::OfNextVersion => {}
        }
        Outcome::Done
    }

    /// Signals that a worker was drained or undrained. Undraining also clears its faulty status.
    fn drain(&mut self, worker: WorkerId, is_drained: bool, effects: &mut Vec<Effect>) {
        if !is_drained {
            self.distrusted.remove(&worker);
        }
        effects.push(Effect::WorkerDrained { worker });
    }

    fn submit(&mut self, index: u64, submission: Submission, effects: &mut Vec<Effect>) -> Outcome {
        let Submission {
            key,
            name,
            kind,
            owner,
            resources,
            policy,
            driver,
            ..
        } = submission;
        #[cfg(evoring_injected_bugs)]
        if is_injected(InjectedBug::IdempotencyKeyIgnored) {
            self.submissions.remove(&key);
        }
        if let Some(&job) = self.submissions.get(&key) {
            return Outcome::Submitted {
                job,
                already_known: true,
            };
        }
        if let Err(message) = self.check_active_limit(owner.as_ref()) {
            let code = ErrorCode::Busy;
            return Outcome::Refused { code, message };
        }
        self.evict_ended_jobs();
        let id = JobId(self.next_job);
        self.next_job += 1;
        self.submissions.insert(key, id);
        effects.push(Effect::Event(EventKind::JobSubmitted {
            job: id,
            name: name.clone(),
            kind: kind.clone(),
        }));
        let job = Job {
            name,
            kind,
            owner,
            resources,
            policy,
            key,
            submitted_ms: self.time_ms,
            started_ms: None,
            ended_ms: None,
            stages: driver.stages(),
            stage: String::new(),
            phase: Phase::Active(Box::new(ActiveJob {
                driver,
                demands: BTreeMap::new(),
            })),
            progress: None,
            numerics: None,
            evaluated: 0,
            cache_hits: 0,
            retries: 0,
            artifacts: Vec::new(),
            labels: BTreeMap::new(),
        };
        if job.kind.starts_with("evolve.")
            && let Some(work) = job.work()
        {
            self.histories.insert(id, Recorder::new(&work.driver));
        }
        self.count_active(job.owner.clone(), true);
        self.jobs.insert(id, job);
        self.active.insert(id);
        self.step(index, id, DriverEvent::Start, effects);
        Outcome::Submitted {
            job: id,
            already_known: false,
        }
    }

    fn count_active(&mut self, owner: Option<String>, is_new: bool) {
        let count = self.active_per_owner.entry(owner.clone()).or_default();
        match is_new {
            true => *count += 1,
            false => *count -= 1,
        }
        if *count == 0 {
            self.active_per_owner.remove(&owner);
        }
    }

    /// Checks that one more active job stays within the cluster and per-owner limits.
    fn check_active_limit(&self, owner: Option<&String>) -> Result<(), String> {
        let active = self.active.len();
        if active >= MAX_ACTIVE_JOBS {
            return Err(format!(
                "the cluster has {active} active jobs, at most {MAX_ACTIVE_JOBS} are allowed; wait for one or cancel one"
            ));
        }
        let own = self
            .active_per_owner
            .get(&owner.cloned())
            .copied()
            .unwrap_or(0);
        if own < MAX_ACTIVE_JOBS_PER_OWNER {
            return Ok(());
        }
        let owner = owner.map_or("the operators", String::as_str);
        Err(format!(
            "{owner}: {own} active jobs, at most {MAX_ACTIVE_JOBS_PER_OWNER} are allowed; wait for one or cancel one, or put the work into one job with many items"
        ))
    }

    /// Evicts the oldest ended jobs of the owner with the most ended jobs, along with their
    /// submission keys, if the job table is full.
    fn evict_ended_jobs(&mut self) {
        if self.jobs.len() < MAX_JOBS {
            return;
        }
        let ended = || self.jobs.iter().filter(|(_, job)| job.work().is_none());
        let mut counts: BTreeMap<Option<&str>, usize> = BTreeMap::new();
        ended().for_each(|(_, job)| *counts.entry(job.owner()).or_default() += 1);
        let most = counts.into_iter().max_by_key(|(_, count)| *count);
        let most = most.map(|(owner, _)| owner);
        let of_most = ended().filter(|(_, job)| Some(job.owner()) == most);
        let forgotten: Vec<JobId> = of_most.map(|(&id, _)| id).take(EVICTION_BATCH).collect();
        for id in forgotten {
            if let Some(job) = self.jobs.remove(&id) {
                self.submissions.remove(&job.key);
                self.label_requests.forget(id);
            }
        }
    }

    fn cancel(&mut self, id: JobId, effects: &mut Vec<Effect>) -> Outcome {
        match self.jobs.get(&id) {
            None => {
                return Outcome::Refused {
                    code: ErrorCode::NotFound,
                    message: format!("no job {id}; `evoring jobs` lists them"),
                };
            }
            // Idempotent, because a client may retry after a lost response.
            Some(job) if job.phase == Phase::Cancelled => return Outcome::Done,
            Some(job) if job.work().is_none() => {
                let message = format!("job {id} has already ended");
                return Outcome::Refused {
                    code: ErrorCode::Invalid,
                    message,
                };
            }
            Some(_) => {}
        }
        self.end(id, Phase::Cancelled, effects);
        Outcome::Done
    }

    /// Delivers a client's message to the state machine (driver) of an interactive job.
    fn send_to_job(
        &mut self,
        index: u64,
        id: JobId,
        message: Vec<u8>,
        effects: &mut Vec<Effect>,
    ) -> Outcome {
        let refused = |code, message| Outcome::Refused { code, message };
        let Some(job) = self.jobs.get(&id) else {
            let message = format!("no job {id}; `evoring jobs` lists them");
            return refused(ErrorCode::NotFound, message);
        };
        let Some(work) = job.work() else {
            return refused(ErrorCode::Invalid, format!("job {id} has already ended"));
        };
        if work.driver.conversation().is_none() {
            let message = format!(
                "job {id} is of kind {}, which does not accept calls",
                job.kind
            );
            return refused(ErrorCode::Invalid, message);
        }
        self.step(index, id, DriverEvent::ClientMessage(message), effects);
        Outcome::Done
    }

    fn label(&mut self, id: JobId, key: String, value: String, request: RequestKey) -> Outcome {
        let refused = |code, message| Outcome::Refused { code, message };
        if RESERVED_LABELS.contains(&key.as_str()) {
            let message = format!("`{key}` is a job field and cannot be used as a label key");
            return refused(ErrorCode::Invalid, message);
        }
        let Some(job) = self.jobs.get_mut(&id) else {
            let message = format!("no job {id}; `evoring jobs` lists them");
            return refused(ErrorCode::NotFound, message);
        };
        if key.is_empty() || key.len() > LABEL_KEY_BYTES || value.len() > LABEL_BYTES {
            let message = format!(
                "a label's name must have 1 to {LABEL_KEY_BYTES} bytes and its value at most {LABEL_BYTES}; got {} and {}",
                key.len(),
                value.len()
            );
            return refused(ErrorCode::Invalid, message);
        }
        if job.labels.len() >= LABELS && !job.labels.contains_key(&key) {
            let message = format!("job {id} has reached the limit of {LABELS} labels");
            return refused(ErrorCode::Busy, message);
        }
        let is_first = self.label_requests.is_first(id, request);
        #[cfg(evoring_injected_bugs)]
        let is_first = is_first || is_injected(InjectedBug::DuplicateLabelApplied);
        if is_first {
            job.labels.insert(key, value);
        }
        Outcome::Done
    }

    fn set_priority(
        &mut self,
        id: JobId,
        priority: i32,
        request: RequestKey,
        effects: &mut Vec<Effect>,
    ) -> Outcome {
        let refused = |code, message| Outcome::Refused { code, message };
        let Some(job) = self.jobs.get_mut(&id) else {
            let message = format!("no job {id}; `evoring jobs` lists them");
            return refused(ErrorCode::NotFound, message);
        };
        if !PRIORITIES.contains(&priority) {
            let (min, max) = PRIORITIES.into_inner();
            let message = format!("priority must be from {min} to {max}, got {priority}");
            return refused(ErrorCode::Invalid, message);
        }
        if self.label_requests.is_first(id, request) {
            job.policy.priority = priority;
            effects.push(Effect::PriorityChanged { job: id });
        }
        Outcome::Done
    }

    /// Ends a job, dropping everything but its summary.
    fn end(&mut self, id: JobId, phase: Phase, effects: &mut Vec<Effect>) {
        self.flush_history(id, true, effects);
        self.histories.remove(&id);
        let Some(job) = self.jobs.get_mut(&id) else {
            return;
        };
        let event = match &phase {
            Phase::Active(_) => return,
            Phase::Finished { .. } => EventKind::JobFinished { job: id },
            Phase::Failed { error } => EventKind::JobFailed {
                job: id,
                error: error.clone(),
            },
            Phase::Cancelled => EventKind::JobCancelled { job: id },
        };
        job.phase = phase;
        let owner = job.owner.clone();
        self.active.remove(&id);
        let of_job = (id, DemandId(0))..=(id, DemandId(u32::MAX));
        let gangs: Vec<_> = self.reached.range(of_job).map(|(key, _)| *key).collect();
        for gang in gangs {
            self.reached.remove(&gang);
        }
        job.ended_ms = Some(self.time_ms);
        self.count_active(owner, false);
        effects.push(Effect::JobEnded { job: id });
        effects.push(Effect::Event(event));
    }
}

fn chain(previous: Digest, index: u64, entry: &[u8]) -> Digest {
    use sha2::{Digest as _, Sha256};
    let mut hash = Sha256::new();
    hash.update(previous.0);
    hash.update(index.to_le_bytes());
    hash.update(entry);
    Digest(hash.finalize().into())
}

#[cfg(test)]
mod tests;
