//! An `evoring local` cluster with three coordinators and no workers. A command sets a label on a
//! job, over QUIC with mutual TLS; each client sends its commands one at a time on one stream.

mod access;
pub mod jobs;

use crate::cpu;
use crate::process::{self, until};
use crate::target::{Cluster, Member, NODES, Programs, Target, Writer};
use ::evoring::client::{Client, SHORT_TIMEOUT};
use access::{Announcement, refusal};
use anyhow::{Context, Result, anyhow, bail, ensure};
use evoring_protocol::client::{ClientReply, ClientRequest};
use evoring_protocol::transport::{Connection, Receiver, Sender};
use evoring_protocol::{JobId, RequestKey};
use jobs::Keys;
use std::ffi::OsString;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;
use tokio::process::Child;
use tokio::sync::{Mutex, RwLock};

pub use access::Access;

/// Name of the connection file that `evoring local` writes for clients.
const CLUSTER_FILE: &str = "cluster.json";
/// Time limit for cluster startup or recovery.
const START_TIMEOUT: Duration = Duration::from_secs(120);
/// Polling interval while waiting for the cluster.
const LOOK: Duration = Duration::from_millis(50);
/// Maximum lag in log entries at which a coordinator counts as caught up, since writes never stop.
const CAUGHT_UP: u64 = 50;
/// Number of clients that set labels on the same job, which can have 32 labels.
const CLIENTS_PER_JOB: usize = 10;

/// A running `evoring local` cluster.
#[derive(Debug)]
pub struct Evoring {
    program: PathBuf,
    folder: PathBuf,
    log: PathBuf,
    local: Child,
}

impl Evoring {
    /// Spawns `evoring local` in a new or existing directory, without waiting for it to be ready.
    pub fn spawn(programs: &Programs, folder: &Path) -> Result<Self> {
        let log = folder.with_extension("log");
        let mut evoring = Self {
            local: process::start(&programs.evoring, &arguments(folder), &log)?,
            program: programs.evoring.clone(),
            folder: folder.to_owned(),
            log,
        };
        evoring.check()?;
        Ok(evoring)
    }

    /// Returns the current addresses and credentials. Certificates change on every start.
    pub fn access(&self) -> Result<Access> {
        Access::read(&self.folder.join(CLUSTER_FILE))
    }

    /// Returns an error with the tail of the log if the process has exited.
    fn check(&mut self) -> Result<()> {
        match self.local.try_wait()? {
            None => Ok(()),
            Some(status) => bail!(
                "{} local has exited ({status}); {}",
                self.program.display(),
                process::log_end(&self.log)
            ),
        }
    }

    /// Checks that every coordinator is alive, in the group and caught up. `gone` is a killed PID
    /// that must not count as alive.
    async fn all_caught_up(&self, gone: Option<u32>) -> Result<()> {
        let access = self.access()?;
        let announced = access.announced();
        let (_, view) = access.leader().await?;
        ensure!(
            announced.len() == NODES && view.members.len() == NODES,
            "{} coordinators announced, {} in the group",
            announced.len(),
            view.members.len()
        );
        for member in &view.members {
            let process = process_at(&announced, &member.address)?;
            ensure!(
                cpu::lives(process) && Some(process) != gone,
                "{} has not restarted",
                member.name
            );
            let leads = Some(member.id) == view.leader;
            ensure!(
                leads
                    || member
                        .matched
                        .is_some_and(|index| index + CAUGHT_UP >= view.commit),
                "{} is behind: {:?} of {}",
                member.name,
                member.matched,
                view.commit
            );
        }
        Ok(())
    }

    /// Kills all processes. `evoring local` is suspended first, because it would restart the
    /// coordinators, and they would shut down gracefully if it exited before them.
    pub async fn kill_all(mut self) -> Result<()> {
        let coordinators = self.processes().await?;
        process::stop(self.local.id().context("evoring local has exited")?)?;
        for &process in &coordinators {
            process::kill(process)?;
        }
        self.local.kill().await?;
        until("coordinator exit", START_TIMEOUT, LOOK, async || {
            ensure!(!coordinators.iter().any(|&process| cpu::lives(process)));
            Ok(())
        })
        .await
    }
}

impl Cluster for Evoring {
    const NAME: &'static str = "evoring";
    type Target = EvoringTarget;
    type Writer = EvoringWriter;

    async fn start(programs: &Programs, folder: &Path) -> Result<Self> {
        let mut evoring = Self::spawn(programs, folder)?;
        until("evoring startup", START_TIMEOUT, LOOK, async || {
            evoring.all_caught_up(None).await
        })
        .await
        .or_else(|error| evoring.check().and(Err(error)))?;
        Ok(evoring)
    }

    async fn processes(&self) -> Result<Vec<u32>> {
        let announced = self.access()?.announced();
        Ok(announced.iter().map(|one| one.process).collect())
    }

    async fn leader(&self) -> Result<Member> {
        let access = self.access()?;
        let (_, view) = access.leader().await?;
        let leader = view
            .members
            .iter()
            .find(|member| Some(member.id) == view.leader)
            .context("the group has no leader")?;
        Ok(Member {
            name: leader.name.clone(),
            process: process_at(&access.announced(), &leader.address)?,
        })
    }

    async fn target(&self, clients: usize, connections: usize) -> Result<EvoringTarget> {
        let access = self.access()?;
        let mut links = Vec::new();
        for _ in 0..connections.min(clients) {
            links.push(RwLock::new(access.leader().await?.0));
        }
        let keys = Keys::new()?;
        let mut jobs = Vec::new();
        for _ in 0..clients.div_ceil(CLIENTS_PER_JOB) {
            jobs.push(jobs::submit(&*links[0].read().await, &keys).await?);
        }
        Ok(EvoringTarget {
            access,
            links,
            streams: (0..clients).map(|_| Mutex::default()).collect(),
            jobs,
        })
    }

    async fn writer(&self) -> Result<EvoringWriter> {
        let (connection, _) = self.access()?.leader().await?;
        let access = ::evoring::client::Access::from_file(&self.folder.join(CLUSTER_FILE))
            .map_err(|failure| anyhow!("{failure}"))?;
        Ok(EvoringWriter {
            job: jobs::submit(&connection, &Keys::new()?).await?,
            client: Client::new(access, SHORT_TIMEOUT),
        })
    }

    async fn restored(&mut self, killed: &Member) -> Result<()> {
        let what = format!("recovery of {}", killed.name);
        until(&what, START_TIMEOUT, LOOK, async || {
            self.all_caught_up(Some(killed.process)).await
        })
        .await
    }

    async fn stop(self) -> Result<()> {
        self.kill_all().await
    }
}

fn arguments(folder: &Path) -> Vec<OsString> {
    let nodes = NODES.to_string();
    ["local", "--coordinators", &nodes, "--workers", "0", "--dir"]
        .iter()
        .map(OsString::from)
        .chain([folder.into()])
        .collect()
}

/// Returns the PID of the coordinator that listens at `address`.
fn process_at(announced: &[Announcement], address: &str) -> Result<u32> {
    announced
        .iter()
        .find(|one| one.listen.to_string() == address)
        .map(|one| one.process)
        .with_context(|| format!("no coordinator announced at {address}"))
}

/// Builds a label request with a unique idempotency key.
fn label(job: JobId, key: &str, value: &str) -> ClientRequest {
    static LABELLED: AtomicU64 = AtomicU64::new(0);
    let number = LABELLED.fetch_add(1, Ordering::Relaxed);
    ClientRequest::Label {
        job,
        key: key.to_owned(),
        value: value.to_owned(),
        request: RequestKey(u128::from(number).to_le_bytes()),
    }
}

/// Sends a label request and waits for the acknowledgment.
async fn attach(stream: &mut Stream, request: &ClientRequest) -> Result<()> {
    let (sender, receiver) = stream;
    sender.send(request).await?;
    let reply = receiver.receive::<ClientReply>().await?;
    match reply.context("the coordinator closed the stream without a reply")? {
        ClientReply::Done => Ok(()),
        other => Err(refusal(&other)),
    }
}

/// Both halves of a client's QUIC stream.
type Stream = (Sender, Receiver);

/// Load-generating QUIC clients, whose streams share the connections.
pub struct EvoringTarget {
    access: Access,
    links: Vec<RwLock<Connection>>,
    /// Stream of each client, opened on first use.
    streams: Vec<Mutex<Option<Stream>>>,
    jobs: Vec<JobId>,
}

impl Target for EvoringTarget {
    async fn put(&self, client: usize, key: &str, value: &str) -> Result<()> {
        let link = &self.links[client % self.links.len()];
        let job = self.jobs[client % self.jobs.len()];
        // The lock is uncontended: each client sends one command at a time.
        let mut stream = self.streams[client].lock().await;
        let opened = match &mut *stream {
            Some(opened) => opened,
            None => stream.insert(link.read().await.clone().open().await?),
        };
        let outcome = attach(opened, &label(job, key, value)).await;
        if outcome.is_err() {
            *stream = None;
            // Reconnect to the current leader. Every failing client does so, but failures are rare.
            if let Ok((leading, _)) = self.access.leader().await {
                *link.write().await = leading;
            }
        }
        outcome
    }
}

/// A failover client that uses the same code as the `evoring` CLI.
pub struct EvoringWriter {
    client: Client,
    job: JobId,
}

impl Writer for EvoringWriter {
    async fn attempt(&mut self, key: &str, value: &str) -> Result<()> {
        match self.client.request(&label(self.job, key, value)).await {
            Ok(ClientReply::Done) => Ok(()),
            Ok(other) => Err(refusal(&other)),
            Err(failure) => Err(anyhow!("{failure}")),
        }
    }
}

/// Sets a label on `job` through the current leader.
pub async fn write_once(access: &Access, job: JobId) -> Result<()> {
    let (connection, _) = access.leader().await?;
    let mut stream = connection.open().await?;
    attach(&mut stream, &label(job, "restart", "done")).await
}
