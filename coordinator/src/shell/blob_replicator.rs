//! Blob replication between coordinators that each have their own store. A blob counts as stored
//! once a majority has it, and a coordinator that lacks one fetches it from a peer. Blobs are
//! immutable, so no consensus is needed.

use super::blob_files::stored_files;
use super::inbox::NodeStatus;
use anyhow::{Context as _, bail};
use evoring_protocol::Digest;
use evoring_protocol::transport::{
    Connection, Connector, Role, TransferError, look_up, receive_blob, send_blob,
};
use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;
use tokio::sync::{Mutex, watch};
use tokio::task::JoinSet;

/// Timeout for connecting to another coordinator.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);

/// Interval between checks for coordinators that are missing blobs.
const REPAIR_INTERVAL: Duration = Duration::from_secs(10);

/// Replicates blobs to, and fetches them from, the other coordinators.
#[derive(Debug, Clone)]
pub(super) struct BlobReplicator {
    connector: Connector,
    own: u64,
    status: watch::Receiver<Arc<NodeStatus>>,
    connections: Arc<Mutex<BTreeMap<String, Connection>>>,
    /// Addresses of the coordinators that have all of this coordinator's blobs.
    complete: Arc<Mutex<BTreeSet<String>>>,
}

impl BlobReplicator {
    pub(super) fn new(
        connector: Connector,
        own: u64,
        status: watch::Receiver<Arc<NodeStatus>>,
    ) -> Self {
        Self {
            connector,
            own,
            status,
            connections: Arc::default(),
            complete: Arc::default(),
        }
    }

    /// Runs forever, sending all blobs in `folder` to coordinators that are new or missed one.
    /// Otherwise every permanently lost coordinator would reduce the number of replicas.
    pub(super) async fn run_repair(self, folder: PathBuf) {
        loop {
            tokio::time::sleep(REPAIR_INTERVAL).await;
            for address in self.peer_addresses() {
                if !self.complete.lock().await.insert(address.clone()) {
                    continue;
                }
                if let Err(error) = self.send_all(&address, &folder).await {
                    self.complete.lock().await.remove(&address);
                    tracing::warn!(%address, "failed to send missing blobs to a coordinator; will retry: {error:#}");
                }
            }
        }
    }

    async fn send_all(&self, address: &str, folder: &Path) -> anyhow::Result<()> {
        for file in stored_files(folder)? {
            if let Some(digest) = file.digest {
                self.send(address, digest, &file.path).await?;
            }
        }
        Ok(())
    }

    /// Returns the addresses of the other coordinators that have joined the Raft group.
    fn peer_addresses(&self) -> Vec<String> {
        let status = self.status.borrow();
        let members = status.members.iter();
        let others = members.filter(|(id, member)| **id != self.own && member.has_joined);
        others.map(|(_, member)| member.address.clone()).collect()
    }

    async fn connection(&self, address: &str) -> anyhow::Result<Connection> {
        let known = self.connections.lock().await.get(address).cloned();
        if let Some(connection) = known.filter(|connection| !connection.is_closed()) {
            return Ok(connection);
        }
        let found = look_up(address).await?;
        let connected = self
            .connector
            .connect_first(CONNECT_TIMEOUT, &found, Role::Coordinator)
            .await;
        let connection = connected.map_err(|errors| {
            let errors: Vec<String> = errors.iter().map(ToString::to_string).collect();
            anyhow::anyhow!(errors.join("; "))
        })?;
        let mut connections = self.connections.lock().await;
        connections.insert(address.to_owned(), connection.clone());
        Ok(connection)
    }

    /// Sends a blob to the other coordinators and returns once a majority has it. The remaining
    /// transfers continue in the background.
    ///
    /// # Errors
    /// Returns an error if too few coordinators accept the blob.
    pub(super) async fn replicate(&self, digest: Digest, path: &Path) -> anyhow::Result<()> {
        let others = self.peer_addresses();
        // `needed` counts the other coordinators only; this one already has the blob.
        let (all, needed) = (others.len() + 1, others.len().div_ceil(2));
        let mut tasks = JoinSet::new();
        for address in others {
            let (copies, path) = (self.clone(), path.to_owned());
            tasks.spawn(async move {
                let sent = copies.send(&address, digest, &path).await;
                if sent.is_err() {
                    copies.complete.lock().await.remove(&address);
                }
                sent.with_context(|| format!("coordinator at {address}"))
            });
        }
        let (mut stored, mut errors) = (0, Vec::new());
        while stored < needed {
            match tasks.join_next().await {
                Some(Ok(Ok(()))) => stored += 1,
                Some(Ok(Err(error))) => errors.push(format!("{error:#}")),
                Some(Err(error)) => errors.push(error.to_string()),
                None => bail!(
                    "only {} of {all} coordinators have the blob, which is not a majority: {}",
                    stored + 1,
                    errors.join("; ")
                ),
            }
        }
        tasks.detach_all();
        Ok(())
    }

    async fn send(&self, address: &str, digest: Digest, path: &Path) -> anyhow::Result<()> {
        let connection = self.connection(address).await?;
        let file = File::open(path)?;
        let bytes = file.metadata()?.len();
        Ok(send_blob(&connection, digest, bytes, file).await?)
    }

    /// Downloads a blob from another coordinator into a temporary file in `folder`. Returns `None`
    /// if no coordinator has it.
    pub(super) async fn fetch(
        &self,
        digest: Digest,
        folder: &Path,
    ) -> anyhow::Result<Option<PathBuf>> {
        static NUMBER: AtomicU64 = AtomicU64::new(0);
        let number = NUMBER.fetch_add(1, Ordering::Relaxed);
        let path = folder.join(format!("coming-{number}"));
        let mut problems = Vec::new();
        for address in self.peer_addresses() {
            let received = async {
                let connection = self.connection(&address).await?;
                Ok::<_, anyhow::Error>(
                    receive_blob(&connection, digest, File::create(&path)?).await,
                )
            };
            match received.await {
                Ok(Ok(_)) => {
                    File::open(&path)?.sync_all()?;
                    return Ok(Some(path));
                }
                Ok(Err(TransferError::Refused(error)))
                    if error.code == evoring_protocol::ErrorCode::NotFound => {}
                Ok(Err(error)) => problems.push(format!("{address}: {error}")),
                Err(error) => problems.push(format!("{address}: {error:#}")),
            }
        }
        // Best effort: a leftover file only wastes space and may be overwritten after a restart.
        let _ = std::fs::remove_file(&path);
        match problems.is_empty() {
            true => Ok(None),
            false => bail!(problems.join("; ")),
        }
    }
}
