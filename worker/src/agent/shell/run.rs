//! The agent's event loop, which connects the core to the clock, processes, files and the
//! coordinator.

use super::blobs::Blobs;
use super::cache::{Cache, CacheLimits, CachePin};
use super::cluster::{Address, Cluster};
use super::executor_binary::ExecutorBinary;
use super::executors::Executors;
use super::gpus::SlotGpu;
use super::job_files::{JobFileCache, JobFilesPin, referenced_archives};
use super::links::Links;
use super::metrics::Metrics;
use super::session::{self, SessionReport};
use super::spans::Spans;
use super::staging::{StagedFile, StagingArea};
use super::usage::UsageSampler;
use crate::agent::core::Core;
use crate::agent::work::{Action, Counter, Event, Profile, UploadPurpose, Work};
use anyhow::Context as _;
use evoring_protocol::executor::ExecutorCommand;
use evoring_protocol::http::{self, HttpServer};
use evoring_protocol::transport::{Connector, Identity};
use evoring_protocol::work::{FailureCause, WorkError};
use evoring_protocol::worker::WorkerReport;
use evoring_protocol::{Digest, SlotIndex, WorkerId};
use std::collections::{BTreeMap, VecDeque};
use std::ffi::OsString;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};
use tokio::sync::{mpsc, watch};
use tracing::Instrument as _;

/// Interval of the timer that drives the agent's heartbeats and timeouts.
const TICK: Duration = Duration::from_millis(50);
/// Capacity of the queue of reports waiting to be sent to the coordinator.
const REPORT_QUEUE_CAPACITY: usize = 4 * crate::agent::outbox::WINDOW;
/// Capacity of the local blob cache.
const CACHE_LIMITS: CacheLimits = CacheLimits {
    files: 256,
    bytes: 16 << 30,
};

/// Agent configuration from the command line.
#[derive(Debug, Clone)]
pub struct Settings {
    /// Name of the worker, as in its certificate.
    pub worker: WorkerId,
    /// Working directory, used only by this agent.
    pub dir: PathBuf,
    /// Directory that holds the worker's TLS certificate and key.
    pub identity: PathBuf,
    /// Addresses of the coordinators.
    pub coordinators: Vec<Address>,
    /// Number of slots on this worker, each with one executor process.
    pub slots: u32,
    /// GPU of each slot; empty for a CPU worker.
    pub gpus: Vec<SlotGpu>,
    /// Bind address of the metrics server.
    pub http: SocketAddr,
    /// Bind address for training traffic from other workers. `None` disables multi-host gangs.
    pub listen: Option<SocketAddr>,
    /// URL of the blob store of a coordinator on this machine.
    pub local_blob_store: Option<String>,
    /// Sandbox policy for user programs: `auto`, `required` or `off`.
    pub sandbox: String,
    /// Memory limit per user program, in bytes.
    pub program_bytes: Option<u64>,
    /// Limit on processes and threads per sandboxed user program.
    pub program_processes: u32,
}

impl Settings {
    /// Returns the sandbox environment for executors: the policy, the limits, and the directories
    /// to hide from programs because they hold keys or other jobs' data.
    fn sandbox(&self) -> Vec<(&'static str, OsString)> {
        let identities = self.identity.canonicalize().ok();
        let identities = identities.as_deref().and_then(Path::parent);
        // Use an absolute path, because executors have a different working directory.
        let folder = self.dir.canonicalize().unwrap_or_else(|_| self.dir.clone());
        let machine = identities.filter(|folder| folder.ends_with("identity"));
        let machine = machine.and_then(Path::parent);
        // On a machine set up by `evoring`, one directory holds everything, including the
        // coordinator's state.
        let private = match machine.filter(|machine| folder.starts_with(machine)) {
            Some(machine) => vec![machine],
            None => identities.into_iter().chain([folder.as_path()]).collect(),
        };
        let private = std::env::join_paths(private).unwrap_or_default();
        let bytes = self.program_bytes.map(|bytes| bytes.to_string());
        vec![
            ("EVORING_SANDBOX", self.sandbox.clone().into()),
            ("EVORING_PRIVATE", private),
            ("EVORING_PROGRAM_BYTES", bytes.unwrap_or_default().into()),
            (
                "EVORING_PROCESSES",
                self.program_processes.to_string().into(),
            ),
        ]
    }
}

/// An agent error that a restart cannot fix.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub struct ConfigError(pub String);

/// Runs the agent until `stop` completes or a fatal error occurs.
pub async fn run(settings: Settings, stop: impl Future<Output = ()>) -> anyhow::Result<()> {
    let identity = Identity::load(&settings.identity)?;
    let connector = Connector::new(&identity)?;
    std::fs::create_dir_all(&settings.dir)
        .with_context(|| format!("directory {}", settings.dir.display()))?;
    // This becomes the executors' working directory, so make it absolute.
    let settings = Settings {
        dir: settings.dir.canonicalize()?,
        ..settings
    };
    let metrics = Metrics::new()?;
    let kept = settings.dir.join("http");
    let pages = http::router(Arc::new(metrics.clone()));
    let server = HttpServer::start(settings.http, &kept, None, pages).await?;
    metrics.slots.set(i64::from(settings.slots));
    let cluster = Cluster::new(connector, settings.coordinators.clone());
    let incarnation = incarnation();
    let (events, inbox) = mpsc::channel(4096);
    let links = Links::open(
        cluster.clone(),
        &identity,
        settings.listen,
        &settings.dir,
        incarnation,
        events.clone(),
    )?;
    let profile = Profile {
        worker: settings.worker.clone(),
        incarnation,
        process: std::process::id(),
        host: host()?,
        slots: settings.slots,
        metrics: Some(advertised_address(server.address(), links.address())),
        link_address: links.address(),
    };
    let folder = settings.dir.join("cache");
    let cache = Cache::open(&folder, CACHE_LIMITS)
        .with_context(|| format!("directory {}", folder.display()))?;
    let files = JobFileCache::open(&settings.dir)
        .with_context(|| format!("directory {}", settings.dir.display()))?;
    let folder = settings.dir.join("handed");
    let handed = StagingArea::open(folder.clone())
        .with_context(|| format!("directory {}", folder.display()))?;
    let (reports, report_inbox) = mpsc::channel(REPORT_QUEUE_CAPACITY);
    let (may_connect, gate) = watch::channel(false);
    let (lifeline, keep_alive) = std::io::pipe()?;
    let program = ExecutorBinary::next_to(&std::env::current_exe()?);
    let executors = Executors::new(
        program,
        settings.dir.clone(),
        (settings.slots, settings.gpus.clone()),
        settings.sandbox(),
        lifeline,
        events.clone(),
    );
    let upkeep = cluster
        .clone()
        .refresh_forever(settings.identity.clone(), settings.dir.clone());
    let upkeep = tokio::spawn(upkeep);
    let session = tokio::spawn(session::keep_connected(
        cluster.clone(),
        gate,
        report_inbox,
        events.clone(),
    ));
    let usage = UsageSampler::new(&settings.identity, !settings.gpus.is_empty());
    let mut agent = Agent {
        core: Core::new(profile),
        executors,
        events,
        reports,
        may_connect,
        metrics,
        cluster,
        links,
        files,
        blobs: None,
        local_blob_store: settings.local_blob_store,
        cache,
        staging: handed,
        pins: Pins::default(),
        spans: Spans::default(),
        usage,
        metrics_updated_at: Instant::now(),
        begin: Instant::now(),
    };
    let outcome = agent.run(inbox, stop).await;
    session.abort();
    upkeep.abort();
    drop(server);
    agent.executors.kill_all();
    drop(keep_alive);
    outcome
}

struct Agent {
    core: Core,
    executors: Executors,
    events: mpsc::Sender<Event>,
    reports: mpsc::Sender<SessionReport>,
    may_connect: watch::Sender<bool>,
    metrics: Metrics,
    cluster: Cluster,
    links: Links,
    files: JobFileCache,
    blobs: Option<(String, Arc<Blobs>)>,
    local_blob_store: Option<String>,
    cache: Cache,
    staging: StagingArea,
    pins: Pins,
    spans: Spans,
    usage: UsageSampler,
    /// Time of the last metrics update.
    metrics_updated_at: Instant,
    begin: Instant,
}

/// Pinned input files by task ID, protected from eviction while the task runs.
type Pins = Arc<Mutex<BTreeMap<u64, Inputs>>>;

/// Guards that protect one task's input blobs and uploaded files from cache eviction.
type Inputs = (Vec<CachePin>, Vec<JobFilesPin>);

impl Agent {
    async fn run(
        &mut self,
        mut inbox: mpsc::Receiver<Event>,
        stop: impl Future<Output = ()>,
    ) -> anyhow::Result<()> {
        let mut stop = std::pin::pin!(stop);
        let mut ticks = tokio::time::interval(TICK);
        loop {
            let event = tokio::select! {
                biased;
                () = &mut stop => return Ok(()),
                _ = ticks.tick() => Event::Tick,
                event = inbox.recv() => match event {
                    Some(event) => event,
                    None => return Ok(()),
                },
            };
            let is_tick = event == Event::Tick;
            let mut events = VecDeque::from([self.executors.intercept(event)]);
            while let Some(event) = events.pop_front() {
                let span = self.spans.of(&event, |task| self.core.has_task(task));
                let _entered = span.enter();
                for action in self.core.handle(event, self.begin.elapsed()) {
                    events.extend(self.act(action)?);
                }
            }
            if self.core.can_connect() {
                self.may_connect
                    .send_if_modified(|ready| !std::mem::replace(ready, true));
            }
            self.update_metrics();
            if is_tick {
                self.unpin();
            }
        }
    }

    /// Makes the cached inputs of completed tasks evictable again.
    fn unpin(&self) {
        let mut pins = self.pins.lock().unwrap_or_else(PoisonError::into_inner);
        pins.retain(|task, _| self.core.has_task(*task));
    }

    fn update_metrics(&mut self) {
        let counts = self.core.slot_counts();
        let busy = counts.items + counts.ranks;
        self.metrics.slots_ready.set(counts.ready as i64);
        self.metrics.slots_busy.set(busy as i64);
        let seconds = self.metrics_updated_at.elapsed().as_secs_f64();
        self.metrics_updated_at = Instant::now();
        let (of_items, of_ranks) = (counts.items as f64, counts.ranks as f64);
        self.metrics.item_seconds.inc_by(seconds * of_items);
        self.metrics.rank_seconds.inc_by(seconds * of_ranks);
        self.usage
            .update_metrics(&self.metrics, self.executors.processes());
        self.metrics
            .connected
            .set(i64::from(self.core.has_session()));
        self.metrics
            .unacknowledged
            .set(self.core.outbox_len() as i64);
    }

    /// Performs one action of the agent's state machine, which must handle any returned event next.
    fn act(&mut self, action: Action) -> anyhow::Result<Option<Event>> {
        match action {
            Action::Send { session, report } => self.send(session, report),
            Action::SetBlobStore(url) => self.use_blobs(url)?,
            Action::Start { slot, wait } => return Ok(self.executors.start(slot, wait)),
            Action::Run {
                slot,
                process,
                task,
                work,
            } => self.prepare(slot, process, task, *work),
            Action::Stop { slot, task } => {
                self.executors
                    .send(slot, None, ExecutorCommand::Stop { task })
            }
            Action::Kill { slot } => self.executors.kill(slot),
            Action::Store { purpose, files } => self.store(purpose, &files),
            Action::Deliver {
                slot,
                process,
                command,
            } => self.executors.send(slot, Some(process), *command),
            Action::Count(counter) => self.count(counter),
            Action::Log(line) => tracing::info!("{line}"),
            Action::Exit {
                message,
                is_config_error: true,
            } => return Err(ConfigError(message).into()),
            Action::Exit { message, .. } => anyhow::bail!(message),
        }
        Ok(None)
    }

    /// Queues a report for the coordinator. Best-effort reports are dropped when the queue is half
    /// full, leaving room for the reliable ones, of which at most
    /// [`WINDOW`](crate::agent::outbox::WINDOW) are in flight.
    fn send(&self, session: u64, report: WorkerReport) {
        let is_kept = matches!(
            report,
            WorkerReport::Hello(_) | WorkerReport::Results { .. } | WorkerReport::Rank { .. }
        );
        if is_kept || self.reports.capacity() > REPORT_QUEUE_CAPACITY / 2 {
            drop(self.reports.try_send((session, report)));
        }
    }

    fn count(&self, counter: Counter) {
        match counter {
            Counter::ItemsDone(items) => self.metrics.items.inc_by(items),
            Counter::ItemsFailed(items) => self.metrics.items_failed.inc_by(items),
            Counter::RankDone => self.metrics.ranks.inc(),
            Counter::RankFailed => self.metrics.ranks_failed.inc(),
            Counter::ExecutorDied => self.metrics.executor_deaths.inc(),
        }
    }

    fn use_blobs(&mut self, url: String) -> anyhow::Result<()> {
        if self.blobs.as_ref().is_none_or(|(known, _)| *known != url) {
            let near = self.local_blob_store.as_deref();
            let blobs = Blobs::open(&url, near, self.cache.clone(), &self.cluster)?;
            self.blobs = Some((url, Arc::new(blobs)));
        }
        Ok(())
    }

    /// Fetches a task's inputs and checkpoint in the background, then emits an event to the agent.
    fn prepare(&mut self, slot: SlotIndex, process: u32, task: u64, work: Work) {
        let span = self.spans.start(slot, task, &work);
        tracing::debug!(parent: &span, task, "task started");
        let (blobs, events, pins) = (
            self.blobs.as_ref().map(|(_, blobs)| Arc::clone(blobs)),
            self.events.clone(),
            Arc::clone(&self.pins),
        );
        if let Work::Rank { roster, hosts, .. } = &work
            && !hosts.is_empty()
        {
            self.links.register_gang(&roster.secret, hosts);
        }
        let (links, files) = (self.links.name(), self.files.clone());
        let prepare = async move {
            let event = match fetch_and_build(blobs.as_deref(), &files, task, work, links).await {
                Ok((command, inputs)) => {
                    let mut pins = pins.lock().unwrap_or_else(PoisonError::into_inner);
                    pins.insert(task, inputs);
                    Event::Prepared {
                        slot,
                        process,
                        command: Box::new(command),
                    }
                }
                Err(error) => {
                    tracing::warn!(error = %error.message, "failed to fetch the task's inputs");
                    Event::PrepareFailed { task, error }
                }
            };
            let _ = events.send(event).await;
        };
        tokio::spawn(prepare.instrument(span));
    }

    fn store(&mut self, purpose: UploadPurpose, files: &[PathBuf]) {
        let (blobs, events) = (
            self.blobs.as_ref().map(|(_, blobs)| Arc::clone(blobs)),
            self.events.clone(),
        );
        // Stage the files now: the next event may restart the executor and clear its directory.
        let files = self.staging.stage(files);
        tokio::spawn(async move {
            let outcome = match files {
                Ok(files) => store_files(blobs.as_deref(), &files).await,
                Err(error) => Err(error.into()),
            };
            let _ = events.send(Event::Stored { purpose, outcome }).await;
        });
    }
}

/// Downloads a task's inputs and builds the executor command that runs it. The files stay cached
/// while the returned guards are alive.
async fn fetch_and_build(
    blobs: Option<&Blobs>,
    files: &JobFileCache,
    task: u64,
    work: Work,
    links: String,
) -> Result<(ExecutorCommand, Inputs), WorkError> {
    let blobs = blobs.ok_or_else(no_store)?;
    let (Work::Items { assignment, .. } | Work::Rank { assignment, .. }) = &work;
    let assignment = assignment.clone();
    let (mut pins, mut unpacked) = (Vec::new(), Vec::new());
    for digest in referenced_archives(&assignment.payload) {
        unpacked.push(files.fetch(blobs, digest).await?);
    }
    for digest in &assignment.inputs {
        pins.push(blobs.fetch(*digest).await?);
    }
    let inputs = pins.iter().map(|pin| pin.path().to_owned()).collect();
    let command = match work {
        Work::Items { lease, items, .. } => {
            let indices = lease.items.iter().map(|item| item.index);
            ExecutorCommand::RunItems {
                task,
                assignment,
                inputs,
                items: indices.zip(items).collect(),
            }
        }
        Work::Rank {
            held,
            roster,
            hosts,
            ..
        } => {
            let resume = match roster.resume {
                None => None,
                Some(checkpoint) => {
                    let pin = blobs.fetch(checkpoint.digest).await?;
                    let path = pin.path().to_owned();
                    pins.push(pin);
                    Some((checkpoint.step, path))
                }
            };
            ExecutorCommand::RunRank {
                task,
                assignment,
                inputs,
                rank: held.rank,
                world_size: roster.members.len() as u32,
                secret: roster.secret,
                resume,
                hosts,
                links,
            }
        }
    };
    Ok((command, (pins, unpacked)))
}

/// Uploads files to the blob store in order and returns the digest of the first.
async fn store_files(
    blobs: Option<&Blobs>,
    files: &[StagedFile],
) -> Result<Option<Digest>, WorkError> {
    let mut first = None;
    for file in files {
        let digest = blobs.ok_or_else(no_store)?.store(file.path()).await?;
        first = first.or(Some(digest));
    }
    Ok(first)
}

fn no_store() -> WorkError {
    WorkError {
        message: "no blob store is known yet: the worker has not connected to a coordinator"
            .to_owned(),
        cause: FailureCause::Lost,
    }
}

/// Returns the metrics address to advertise, replacing a wildcard IP with that of `--listen`.
fn advertised_address(address: SocketAddr, listens: Option<SocketAddr>) -> SocketAddr {
    match listens {
        Some(own) if address.ip().is_unspecified() => SocketAddr::new(own.ip(), address.port()),
        _ => address,
    }
}

/// Generates a random ID for this process from the standard library's hash seed.
fn incarnation() -> u64 {
    use std::hash::{BuildHasher, RandomState};
    RandomState::new().hash_one((std::process::id(), std::time::SystemTime::now()))
}

/// Returns an ID that is equal for processes that can share memory and abstract sockets: the boot
/// ID plus the network namespace, which scopes abstract sockets.
fn host() -> anyhow::Result<String> {
    let boot = std::fs::read_to_string("/proc/sys/kernel/random/boot_id")
        .context("/proc/sys/kernel/random/boot_id")?;
    let network = std::fs::read_link("/proc/self/ns/net").context("/proc/self/ns/net")?;
    Ok(format!("{}/{}", boot.trim(), network.display()))
}
