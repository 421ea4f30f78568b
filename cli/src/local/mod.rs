//! A local cluster of real processes: coordinators and workers with mutual TLS from a private
//! authority and all state in one directory. No process outlives the cluster.

mod binaries;
mod child;
pub mod group;
mod lines;
mod log;
mod machine;
pub mod registry;
mod restart;
mod state_dir;

pub use binaries::Binaries;
pub use child::{ChildEvent, Stop};
pub use group::LocalCoordinator;
pub use machine::{Machine, own_address};
pub use state_dir::{CLUSTER_FILE, StateDir};

use crate::client::{Access, ClusterFile};
use crate::exit::Failure;
use child::{ChildSpec, supervise};
use evoring_protocol::transport::{Authority, Role};
use evoring_protocol::{ClusterId, WorkerId};
use std::collections::BTreeSet;
use std::ffi::OsString;
use std::io::{PipeReader, PipeWriter, Read};
use std::net::{Ipv4Addr, SocketAddr};
use std::path::Path;
use std::time::{Duration, SystemTime};
use tokio::sync::{mpsc, watch};
use tokio::task::JoinSet;

/// Name in the certificate used by the CLI.
const CLIENT: &str = "client";

/// Directory of the certificate authority's key. No coordinator or worker has this name.
pub const AUTHORITY: &str = "authority";

/// Name of a machine's GPU worker process.
const GPU_WORKER: &str = "gpus";

/// Numbers of processes and slots in a local cluster.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ClusterSize {
    /// Number of coordinators; `None` for as many as the state directory has, or one.
    pub coordinators: Option<u32>,
    /// Number of CPU worker processes.
    pub workers: u32,
    /// Number of slots per CPU worker.
    pub slots_per_worker: u32,
    /// Number of GPU slots, served by one additional worker.
    pub gpus: u32,
}

impl ClusterSize {
    /// Returns the total number of worker processes.
    pub fn processes(self) -> u32 {
        self.workers + u32::from(self.has_gpu_worker())
    }

    /// Returns whether a GPU worker is started. It needs a CPU worker, whose certificate it shares.
    fn has_gpu_worker(self) -> bool {
        self.gpus > 0 && self.workers > 0
    }
}

/// Counts this machine's GPUs from the NVIDIA device files.
pub fn gpu_count() -> u32 {
    let files = std::fs::read_dir("/dev").into_iter().flatten().flatten();
    let is_gpu = |name: &str| {
        let number = name.strip_prefix("nvidia");
        number.is_some_and(|number| number.parse::<u32>().is_ok())
    };
    files
        .filter(|file| file.file_name().to_str().is_some_and(is_gpu))
        .count() as u32
}

/// Returns the command-line arguments of a machine's GPU worker process.
fn gpu_worker(machine: &str, slots: u32) -> [OsString; 5] {
    let name = format!("{machine}{}", WorkerId::GPU_SUFFIX);
    let slots = slots.to_string();
    ["--name", &name, "--gpus", "--slots", &slots].map(OsString::from)
}

/// Allocator of metrics addresses: consecutive ports, or a free port for each process.
struct HttpAddresses(SocketAddr);

impl HttpAddresses {
    /// Allocates metrics ports upward from `first`, or free loopback ports if it is `None`.
    fn new(first: Option<SocketAddr>) -> Self {
        Self(first.unwrap_or(SocketAddr::from((Ipv4Addr::LOCALHOST, 0))))
    }

    /// Returns the `--http` (metrics address) argument for the next child process to start.
    fn argument(&mut self) -> [OsString; 2] {
        let address = self.0.to_string();
        if self.0.port() > 0 {
            self.0.set_port(self.0.port().wrapping_add(1));
        }
        ["--http".into(), address.into()]
    }
}

/// A running local cluster. Dropping it kills its processes; [`LocalCluster::request_stop`] stops
/// them gracefully.
#[derive(Debug)]
pub struct LocalCluster {
    folder: StateDir,
    coordinators: Vec<LocalCoordinator>,
    tasks: JoinSet<()>,
    stop: watch::Sender<Stop>,
    events: mpsc::UnboundedReceiver<ChildEvent>,
    /// CHILD-1: the only write end of the children's stdin pipe. They exit when it closes.
    _lifeline: PipeWriter,
    deaths: u64,
    /// Whether a worker that fails permanently stops the whole local cluster.
    needs_workers: bool,
    /// Coordinators that failed permanently but are still members of the Raft group.
    lost: BTreeSet<String>,
    /// Coordinators that were removed from the Raft group and have exited.
    removed: BTreeSet<String>,
}

/// Event from a local cluster's supervisor.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ClusterEvent {
    /// A routine lifecycle event of one process.
    Child(ChildEvent),
    /// A process failed permanently, but the cluster continues without it.
    Lost {
        /// Error message with the process's last log lines and advice.
        message: String,
    },
    /// A process that the cluster needs failed permanently.
    Broken {
        /// Error message with the process's last log lines.
        message: String,
    },
}

impl LocalCluster {
    /// Creates the authority, identities and cluster file in `state_dir`, and starts all processes.
    /// `http` is the first coordinator's metrics address; the others use the following ports.
    pub fn start(
        binaries: &Binaries,
        folder: StateDir,
        size: ClusterSize,
        http: Option<SocketAddr>,
    ) -> Result<Self, Failure> {
        let coordinators = group::coordinators(&folder, size.coordinators)?;
        prepare(&folder, &coordinators, size)?;
        let specs = specs(&folder, binaries, &coordinators, size, http)?;
        Self::launch(folder, coordinators, specs)
    }

    /// Starts and supervises a local cluster's processes in an already prepared state directory.
    fn launch(
        folder: StateDir,
        coordinators: Vec<LocalCoordinator>,
        specs: Vec<ChildSpec>,
    ) -> Result<Self, Failure> {
        let (lifeline_reader, lifeline) =
            std::io::pipe().map_err(|error| Failure::local("lifeline pipe", error))?;
        let (stop, stopped) = watch::channel(Stop::No);
        let (events_sender, events) = mpsc::unbounded_channel();
        let mut tasks = JoinSet::new();
        for spec in specs {
            let reader: PipeReader = lifeline_reader
                .try_clone()
                .map_err(|error| Failure::local("lifeline pipe", error))?;
            tasks.spawn(supervise(
                spec,
                reader,
                stopped.clone(),
                events_sender.clone(),
            ));
        }
        Ok(Self {
            folder,
            coordinators,
            tasks,
            stop,
            events,
            _lifeline: lifeline,
            deaths: 0,
            needs_workers: true,
            lost: BTreeSet::new(),
            removed: BTreeSet::new(),
        })
    }

    /// Returns the cluster's state directory.
    pub fn folder(&self) -> &StateDir {
        &self.folder
    }

    /// Returns the local coordinators. Several must still [form a Raft group](group::form).
    pub fn coordinators(&self) -> &[LocalCoordinator] {
        &self.coordinators
    }

    /// Returns the addresses and credentials for clients.
    pub fn access(&self) -> Result<Access, Failure> {
        Access::from_file(&self.folder.cluster_file())
    }

    /// Returns the number of child crashes so far.
    pub fn deaths(&self) -> u64 {
        self.deaths
    }

    /// Waits for the next start, exit or failure of a child process. Cancel-safe.
    pub async fn next_event(&mut self) -> ClusterEvent {
        match self.events.recv().await {
            Some(ChildEvent::GaveUp { name, message }) => self.gave_up(name, message),
            Some(event) => {
                if let ChildEvent::Removed { name } = &event {
                    self.removed.insert(name.clone());
                }
                self.deaths += u64::from(matches!(event, ChildEvent::Died { .. }));
                ClusterEvent::Child(event)
            }
            // All supervisors have exited, which only happens after a stop request.
            None => std::future::pending().await,
        }
    }

    /// Decides whether a permanent process failure is fatal. A group survives while a majority of
    /// its coordinators run.
    fn gave_up(&mut self, name: String, message: String) -> ClusterEvent {
        let mut coordinators = self.coordinators.iter();
        let is_coordinator = coordinators.any(|coordinator| coordinator.name == name);
        if !is_coordinator && (!self.needs_workers || name == GPU_WORKER) {
            let message = format!("{message}\nthe other processes on this machine keep running");
            return ClusterEvent::Lost { message };
        }
        // A coordinator without a log never joined, so the group cannot be formed without it.
        if !is_coordinator || !self.folder.has_log(&name) {
            return ClusterEvent::Broken { message };
        }
        let all = self.coordinators.len() - self.removed.len();
        let advice = format!(
            "the other coordinators keep running; this one is retried when the cluster restarts. If that fails, run `evoring cluster remove {name}`, or delete {} while the cluster is stopped so that it rejoins as a new member",
            self.folder.state(&name).display()
        );
        self.lost.insert(name);
        match all - self.lost.len() > all / 2 {
            true => ClusterEvent::Lost {
                message: format!("{message}\n{advice}"),
            },
            false => ClusterEvent::Broken { message },
        }
    }

    /// Requests that all processes stop; [`Stop::Now`] kills them.
    pub fn request_stop(&self, how: Stop) {
        self.stop.send_if_modified(|level| {
            how > *level && {
                *level = how;
                true
            }
        });
    }

    /// Waits until every process has been reaped. Cancel-safe.
    pub async fn wait_stopped(&mut self) {
        while self.tasks.join_next().await.is_some() {}
    }
}

/// Writes a local cluster's certificates and `cluster.json`. A restart issues new certificates from
/// the same authority, so existing clients still trust the cluster.
fn prepare(
    folder: &StateDir,
    coordinators: &[LocalCoordinator],
    size: ClusterSize,
) -> Result<(), Failure> {
    let now = SystemTime::now();
    let path = folder.cluster_file();
    let cluster = match known_cluster(&path) {
        Some(cluster) => cluster,
        None if path.exists() => {
            let message = "not a file that `evoring local` wrote; choose another --dir, or move it";
            return Err(Failure::local(path.display(), message));
        }
        None => ClusterId(random()?),
    };
    let authority = Authority::load_or_create(&folder.identity(AUTHORITY), cluster, now)
        .map_err(|error| Failure::local("authority", error))?;
    let workers = (1..=size.workers).map(|number| (Role::Worker, worker_name(number)));
    let names = coordinators.iter().map(|one| one.name.clone());
    let others = names
        .map(|name| (Role::Coordinator, name))
        // The user who runs the cluster is its operator.
        .chain([(Role::Operator, CLIENT.to_owned())]);
    for (role, name) in others.chain(workers) {
        authority
            .issue(role, &name, now)
            .and_then(|identity| identity.save(&folder.identity(&name)))
            .map_err(|error| Failure::local("identity", error))?;
    }
    // A stale announcement could point clients at a port that another process now owns.
    for coordinator in coordinators {
        let _ = std::fs::remove_file(&coordinator.announce);
    }
    let announce = coordinators.iter().map(|one| one.announce.clone());
    let file = ClusterFile {
        cluster: Some(cluster.to_string()),
        announce: announce.collect(),
        coordinators: Vec::new(),
        identity: folder.identity(CLIENT),
    };
    file.write(&path)
}

/// Returns the cluster ID saved in the cluster file by an earlier start.
fn known_cluster(path: &Path) -> Option<ClusterId> {
    let file: ClusterFile = serde_json::from_slice(&std::fs::read(path).ok()?).ok()?;
    let text = file
        .cluster
        .filter(|text| text.len() == 16 && text.bytes().all(|byte| byte.is_ascii_hexdigit()))?;
    u64::from_str_radix(&text, 16)
        .ok()
        .map(|number| ClusterId(number.to_be_bytes()))
}

fn worker_name(number: u32) -> String {
    format!("w{number}")
}

/// Builds the command lines of a local cluster's processes. Each exits when its stdin closes.
fn specs(
    folder: &StateDir,
    binaries: &Binaries,
    coordinators: &[LocalCoordinator],
    size: ClusterSize,
    http: Option<SocketAddr>,
) -> Result<Vec<ChildSpec>, Failure> {
    let mut http = HttpAddresses::new(http);
    let argument = |name: &str, value: &dyn AsRef<std::ffi::OsStr>| {
        [OsString::from(name), value.as_ref().to_owned()]
    };
    let mut common = |name: &str, identity: &str| {
        [
            argument("--dir", &folder.state(name)),
            argument("--identity", &folder.identity(identity)),
            http.argument(),
            argument("--lifeline-fd", &"0"),
        ]
        .concat()
    };
    let blobs = folder.blobs_url()?;
    let mut specs = Vec::new();
    for LocalCoordinator {
        name,
        announce,
        creates,
        ..
    } in coordinators
    {
        let mut arguments = common(name, name);
        arguments.extend(argument("--announce", announce));
        // A coordinator reuses the port that it was first assigned.
        arguments.extend(argument("--listen", &"127.0.0.1:0"));
        arguments.extend(argument("--blobs", &blobs));
        arguments.extend(argument("--authority", &folder.identity(AUTHORITY)));
        arguments.extend(creates.then(|| OsString::from("--create")));
        specs.push(ChildSpec {
            name: name.clone(),
            program: binaries.coordinator.clone(),
            arguments,
            log: folder.log(name),
            prints_log: false,
        });
    }
    let mut worker = |name: String, identity: &str, own: &[OsString]| {
        let mut arguments = common(&name, identity);
        for coordinator in coordinators {
            arguments.extend(argument("--announce", &coordinator.announce));
        }
        arguments.extend_from_slice(own);
        // Local jobs are the user's own, so the sandbox is off unless `EVORING_SANDBOX` is set.
        if std::env::var_os("EVORING_SANDBOX").is_none() {
            arguments.extend(argument("--sandbox", &"off"));
        }
        specs.push(ChildSpec {
            program: binaries.worker.clone(),
            arguments,
            log: folder.log(&name),
            prints_log: false,
            name,
        });
    };
    for name in (1..=size.workers).map(worker_name) {
        let slots = size.slots_per_worker.to_string();
        let own = ["--name", &name, "--slots", &slots].map(OsString::from);
        worker(name.clone(), &name, &own);
    }
    if size.has_gpu_worker() {
        let first = worker_name(1);
        worker(
            GPU_WORKER.to_owned(),
            &first,
            &gpu_worker(&first, size.gpus),
        );
    }
    Ok(specs)
}

/// Returns random bytes from the operating system.
pub fn random<const BYTES: usize>() -> Result<[u8; BYTES], Failure> {
    let mut bytes = [0u8; BYTES];
    std::fs::File::open("/dev/urandom")
        .and_then(|mut file| file.read_exact(&mut bytes))
        .map_err(|error| Failure::local("/dev/urandom", error))?;
    Ok(bytes)
}

/// Timeout for cluster startup; loading libtorch takes a second or two on a busy machine.
pub const START_TIMEOUT: Duration = Duration::from_secs(60);
