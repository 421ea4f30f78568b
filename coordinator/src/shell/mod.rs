//! The I/O shell around the sans-I/O cores: threads, sockets and files. It feeds events to the
//! cores and executes their actions, but makes no decisions itself.
//!
//! Threads: `evoring-raft` owns consensus, `evoring-log` the log file, `evoring-leader` the state
//! and the scheduler, and `evoring-events` writes the event file. Connections and HTTP run on the
//! tokio runtime.

#![allow(
    clippy::disallowed_methods,
    reason = "the shell has clocks and threads; the cores have none"
)]

mod blob_files;
mod blob_gc;
mod blob_replicator;
mod blobs;
mod clients;
mod curves;
mod data_dir;
mod event_file;
mod inbox;
mod issuer;
mod job_logs;
mod joining;
mod leader_thread;
mod lifeline;
mod log_limit;
mod log_writer;
mod member_file;
mod metrics;
mod owner_limits;
mod pages;
mod peers;
mod permissions;
mod process_resources;
mod raft_inbox;
mod raft_thread;
mod recover;
mod request_limits;
mod server;
mod settings;
mod spans;
mod targets;
mod timed_disk;
mod workers;

pub use settings::Settings;

use crate::consensus::StopReason;
use anyhow::Context as _;
use blob_gc::BlobCollector;
use blob_replicator::BlobReplicator;
use evoring_protocol::transport::Connector;
use inbox::{Inbox, NodeStatus};
use leader_thread::{LeaderThread, RunningLeader};
use log_writer::LogParts;
use member_file::Membership;
use peers::{LinkContext, Links, PeerServer};
use process_resources::ProcessResources;
use raft_thread::{RaftParts, RaftThread};
use recover::recover;
use server::Server;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::time::SystemTime;
use timed_disk::TimedDisk;
use tokio::sync::{mpsc, oneshot, watch};

/// Capacity of the leader thread's message queue; senders wait when it is full.
const INBOX_CAPACITY: usize = 4_096;

/// Runs a coordinator until shutdown is requested.
///
/// # Errors
/// Returns an error if startup or one of the threads fails. The process should exit with 1, or with
/// [`evoring_protocol::EXIT_CONFIG`] for a [`crate::consensus::StopReason`].
pub async fn run(settings: Settings) -> anyhow::Result<()> {
    let mut resources = ProcessResources::open(&settings).await?;
    let Some(own) = resources.membership(&settings).await? else {
        return Ok(());
    };
    let announcement = settings.announce.clone();
    let running = start(settings, resources, own)?;
    let mut server = running.server;
    let outcome = server.run(running.failure).await;
    let reason = outcome
        .as_ref()
        .map_or_else(ToString::to_string, Clone::clone);
    tracing::info!(reason, "coordinator shutting down");
    if outcome.is_ok() {
        server.transfer_leader().await;
    }
    let (folder, events) = server.close().await;
    // Joining waits for at most one sync; nothing is acknowledged after it.
    let threads = tokio::task::spawn_blocking(move || {
        running.leader.join();
        running.raft.join();
        events.close();
    });
    threads.await.context("joining the coordinator's threads")?;
    drop(folder);
    if let Err(error) = &outcome
        && matches!(error.downcast_ref(), Some(StopReason::Removed))
    {
        // Remove the announcement so that clients stop looking for a removed member.
        let _ = std::fs::remove_file(&announcement);
    }
    outcome.map(drop)
}

/// A coordinator whose threads are running.
struct Running {
    server: Server,
    failure: mpsc::Receiver<anyhow::Error>,
    leader: RunningLeader,
    raft: RaftThread,
}

/// Recovers the coordinator's state from disk and starts its threads.
fn start(
    settings: Settings,
    mut resources: ProcessResources,
    own: Membership,
) -> anyhow::Result<Running> {
    let name = resources.identity.peer().name.clone();
    let disk = TimedDisk::new(&settings.dir, resources.metrics.log_syncs());
    let taken = recover(&settings, own, name, resources.address.clone(), disk)?;
    let is_alone = taken.leader.state().members().len() == 1;
    let (inbox, messages) = mpsc::channel(INBOX_CAPACITY);
    let inbox = Inbox::new(inbox);
    let (failed, failure) = mpsc::channel::<anyhow::Error>(4);
    let (raft, inputs) = raft_inbox::input_channel();
    let (status, status_seen) = watch::channel(Arc::new(NodeStatus::default()));
    let runtime = tokio::runtime::Handle::current();
    if settings.replicate_blobs {
        let connector = Connector::new(&resources.identity)?;
        let copies = BlobReplicator::new(connector, own.id, status_seen.clone());
        resources.blobs = resources.blobs.with_replication(copies)?;
    }
    let log = LogParts {
        store: taken.store,
        folder: settings.dir.clone(),
        inbox: inbox.clone(),
        metrics: Arc::clone(&resources.metrics),
        snapshot_bytes: taken.snapshot_bytes,
    };
    let links = Links::new(LinkContext {
        connector: Connector::new(&resources.identity)?,
        group: own.group,
        id: own.id,
        address: resources.address.clone(),
        raft: raft.clone(),
        inbox: inbox.clone(),
        status: status_seen.clone(),
        runtime: runtime.clone(),
    });
    let raft_parts = RaftParts {
        consensus: taken.consensus,
        log: log.start(raft.clone(), failed.clone())?,
        links,
        inbox: inbox.clone(),
        metrics: Arc::clone(&resources.metrics),
        members: taken.leader.state().members().clone(),
        campaigns: is_alone,
    };
    let raft_thread = raft_parts.start(raft.clone(), inputs, failed.clone())?;
    let leader_parts = LeaderThread {
        leader: taken.leader,
        messages,
        raft: raft.clone(),
        events: resources.events.clone(),
        logs: resources.logs.clone(),
        blobs: resources.blobs.clone(),
        inbox: inbox.clone(),
        metrics: Arc::clone(&resources.metrics),
        runtime,
        status,
    };
    let leader = leader_parts.start(failed)?;
    if let Some(folder) = resources.blobs.folder() {
        let cleaner = BlobCollector {
            folder: folder.to_owned(),
            blobs: resources.blobs.clone(),
            group: own.group,
            inbox: inbox.clone(),
            metrics: Arc::clone(&resources.metrics),
            runtime: tokio::runtime::Handle::current(),
        };
        cleaner.start()?;
    }
    let peer_server = PeerServer {
        own,
        status: status_seen,
        raft,
        inbox,
    };
    Ok(Running {
        server: Server::new(settings, resources, peer_server, is_alone),
        failure,
        leader,
        raft: raft_thread,
    })
}

/// Returns the milliseconds since the Unix epoch.
fn wall_clock_ms() -> u64 {
    let time = SystemTime::now()
        .duration_since(SystemTime::UNIX_EPOCH)
        .unwrap_or_default();
    u64::try_from(time.as_millis()).unwrap_or(u64::MAX)
}

/// Returns random bytes from the operating system.
fn random<const N: usize>() -> anyhow::Result<[u8; N]> {
    let mut bytes = [0; N];
    let mut file = std::fs::File::open("/dev/urandom").context("/dev/urandom")?;
    std::io::Read::read_exact(&mut file, &mut bytes).context("/dev/urandom")?;
    Ok(bytes)
}

/// Runs the body of a thread. An error or panic is sent to `failed`, which stops the process.
fn guarded(
    name: &str,
    failed: &mpsc::Sender<anyhow::Error>,
    work: impl FnOnce() -> anyhow::Result<()>,
) {
    let error = match catch_unwind(AssertUnwindSafe(work)) {
        Ok(Ok(())) => return,
        Ok(Err(error)) => error,
        Err(_) => anyhow::anyhow!("the {name} thread panicked; see the preceding log lines"),
    };
    // If the receiver is gone, the process is already shutting down.
    let _ = failed.blocking_send(error);
}

/// Channel for the response to a request.
type Reply<T> = oneshot::Sender<T>;
