//! The agent's access to its cluster: its certificate, the coordinators' addresses, and a separate
//! connection for blobs so that transfers do not delay heartbeats. All three are refreshed while
//! the agent runs.

use evoring_protocol::Digest;
use evoring_protocol::client::{ClientReply, ClientRequest};
use evoring_protocol::transport::{
    Announcement, CERTIFICATE_FILE, Connection, Connector, Identity, Role, TransferError,
    TransportError, is_renewal_due, receive_blob, renew, send_blob,
};
use std::fs::File;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime};
use tokio::sync::{Mutex, watch};

/// Time for which a failing blob transfer is retried; enough for a leader election or restart.
const TRANSFER_TIMEOUT: Duration = Duration::from_secs(60);
/// Delay between attempts at a failing blob transfer.
const RETRY_DELAY: Duration = Duration::from_millis(250);
/// Interval between checks for certificate renewal and for changes in the coordinator list.
const REFRESH_INTERVAL: Duration = Duration::from_secs(60);
/// File in the agent's directory that lists discovered coordinators, so that the agent can
/// reconnect even if all the configured ones are gone.
const COORDINATORS_FILE: &str = "coordinators";
/// Maximum size in bytes of the file of saved coordinator addresses.
const FILE_BYTES: u64 = 16 << 10;

/// Source of a coordinator's address.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Address {
    /// A coordinator's `HOST:PORT`, resolved on every connection attempt.
    Named(String),
    /// A file in which a coordinator publishes its address. It is read on every connection attempt,
    /// because a restarted coordinator may have a different port.
    Announced(PathBuf),
}

/// Address and PID that a coordinator has published in a file.
pub type Announced = (SocketAddr, Option<u32>);

impl Address {
    /// Reads the address and PID that the coordinator currently publishes in its address file.
    pub(super) fn announced(&self) -> Result<Announced, String> {
        match self {
            Self::Named(name) => Err(format!("{name} has no announcement file")),
            Self::Announced(path) => {
                let announcement = Announcement::read(path)
                    .map_err(|error| format!("announcement {}: {error}", path.display()))?;
                Ok((announcement.listen, Some(announcement.process)))
            }
        }
    }
}

/// The agent's handle to the cluster. Clones share state.
#[derive(Debug, Clone)]
pub struct Cluster {
    connector: watch::Sender<Connector>,
    /// The worker's latest TLS identity, if its certificate was renewed since this process started.
    renewed: watch::Sender<Option<Identity>>,
    addresses: watch::Sender<Vec<Address>>,
    /// Address of the coordinator that this agent has a session with.
    leader: watch::Sender<Option<SocketAddr>>,
    blob_connection: Arc<Mutex<Option<Connection>>>,
}

impl Cluster {
    /// Creates a handle for the cluster with the given coordinator addresses.
    pub fn new(connector: Connector, addresses: Vec<Address>) -> Self {
        Self {
            connector: watch::Sender::new(connector),
            renewed: watch::Sender::new(None),
            addresses: watch::Sender::new(addresses),
            leader: watch::Sender::new(None),
            blob_connection: Arc::default(),
        }
    }

    /// Returns a QUIC connector that uses the worker's current certificate.
    pub(super) fn connector(&self) -> Connector {
        self.connector.borrow().clone()
    }

    /// Subscribes to the worker's TLS identity, which is updated after each certificate renewal.
    pub(super) fn renewed(&self) -> watch::Receiver<Option<Identity>> {
        self.renewed.subscribe()
    }

    pub(super) fn addresses(&self) -> Vec<Address> {
        self.addresses.borrow().clone()
    }

    pub(super) fn set_leader(&self, address: SocketAddr) {
        self.leader.send_replace(Some(address));
    }

    /// Returns the connection to the leader that is used for blob transfers, connecting if needed.
    async fn connection(&self) -> Result<Connection, TransportError> {
        let mut leader = self.leader.subscribe();
        let found = leader.wait_for(Option::is_some).await;
        let Some(address) = found.ok().and_then(|address| *address) else {
            // The sender lives as long as `self`, so this does not happen.
            return std::future::pending().await;
        };
        let mut current = self.blob_connection.lock().await;
        let is_good = |connection: &&Connection| {
            !connection.is_closed() && connection.remote_address() == address
        };
        if let Some(connection) = current.as_ref().filter(is_good) {
            return Ok(connection.clone());
        }
        let connection = self.connector().connect(address, Role::Coordinator).await?;
        Ok(current.insert(connection).clone())
    }

    /// Runs the blob transfer `attempt` with retries, to ride out a leader change.
    async fn with_retries<T, F>(
        &self,
        attempt: impl Fn(Connection) -> F,
    ) -> Result<T, TransferError>
    where
        F: Future<Output = Result<T, TransferError>>,
    {
        let mut failing_since = None;
        loop {
            let outcome = match self.connection().await {
                Ok(connection) => attempt(connection).await,
                Err(error) => Err(error.into()),
            };
            match outcome {
                Err(error)
                    if error.can_retry()
                        && failing_since.get_or_insert_with(Instant::now).elapsed()
                            < TRANSFER_TIMEOUT => {}
                outcome => return outcome,
            }
            tokio::time::sleep(RETRY_DELAY).await;
        }
    }

    /// Uploads a file to the coordinators as a blob.
    pub(super) async fn store(
        &self,
        path: &Path,
        digest: Digest,
        bytes: u64,
    ) -> Result<(), TransferError> {
        self.with_retries(|connection| {
            let path = path.to_owned();
            async move { send_blob(&connection, digest, bytes, File::open(path)?).await }
        })
        .await
    }

    /// Downloads a blob from the coordinators to `path`.
    pub(super) async fn fetch(&self, digest: Digest, path: &Path) -> Result<(), TransferError> {
        self.with_retries(|connection| {
            let path = path.to_owned();
            async move {
                receive_blob(&connection, digest, File::create(path)?).await?;
                Ok(())
            }
        })
        .await
    }

    async fn request(
        &self,
        request: &ClientRequest,
    ) -> Result<Option<ClientReply>, TransportError> {
        let connection = self.connection().await?;
        let (mut sender, mut receiver) = connection.open().await?;
        sender.send(request).await?;
        sender.finish();
        receiver.receive().await
    }

    /// Periodically renews the certificate in `identity` and discovers new coordinators. Never
    /// returns.
    pub(super) async fn refresh_forever(self, identity: PathBuf, folder: PathBuf) {
        let file = folder.join(COORDINATORS_FILE);
        let given = self.addresses();
        self.update_addresses(&given, saved_coordinators(&file));
        let mut seen = modified(&identity);
        loop {
            // Failures are retried in the next round; half of the certificate's lifetime remains.
            match self.renew(&identity, &mut seen).await {
                Ok(true) => tracing::info!("certificate renewed"),
                Ok(false) => {}
                Err(error) => tracing::warn!(%error, "certificate renewal failed; will retry"),
            }
            if let Ok(Some(ClientReply::Cluster(view))) =
                self.request(&ClientRequest::Cluster).await
            {
                let members = view.members.into_iter().map(|member| member.address);
                let members: Vec<String> = members.filter(|address| !address.is_empty()).collect();
                if !members.is_empty() && saved_coordinators(&file) != members {
                    let written = std::fs::write(&file, members.join("\n"));
                    if let Err(error) = written {
                        tracing::warn!(%error, file = %file.display(), "failed to save coordinator addresses");
                    }
                }
                self.update_addresses(&given, members);
            }
            tokio::time::sleep(REFRESH_INTERVAL).await;
        }
    }

    /// Sets the coordinator list to the configured addresses plus the discovered ones.
    fn update_addresses(&self, given: &[Address], heard: Vec<String>) {
        // Announced coordinators publish their own addresses, which can change.
        if given
            .iter()
            .any(|address| matches!(address, Address::Announced(_)))
        {
            return;
        }
        let mut all = given.to_vec();
        all.extend(heard.into_iter().map(Address::Named));
        let mut unique: Vec<Address> = Vec::new();
        for address in all {
            if !unique.contains(&address) {
                unique.push(address);
            }
        }
        self.addresses
            .send_if_modified(|known| std::mem::replace(known, unique.clone()) != unique);
    }

    /// Renews the certificate once half of its lifetime has passed, or reloads one renewed by this
    /// machine's other worker, which shares it. Returns whether the certificate changed.
    async fn renew(
        &self,
        identity: &Path,
        seen: &mut Option<SystemTime>,
    ) -> Result<bool, TransferError> {
        if is_renewal_due(identity)? {
            renew(&self.connection().await?, identity).await?;
        }
        let found = modified(identity);
        if found == *seen {
            return Ok(false);
        }
        let renewed = Identity::load(identity).map_err(TransportError::from)?;
        *seen = found;
        let connector = Connector::new(&renewed).map_err(TransportError::from)?;
        self.connector.send_replace(connector);
        self.renewed.send_replace(Some(renewed));
        Ok(true)
    }
}

/// Returns the modification time of the certificate in `identity`.
fn modified(identity: &Path) -> Option<SystemTime> {
    let file = std::fs::metadata(identity.join(CERTIFICATE_FILE)).ok()?;
    file.modified().ok()
}

/// Reads the saved coordinator addresses. Returns an empty list if the file is unreadable.
fn saved_coordinators(file: &Path) -> Vec<String> {
    let text = evoring_protocol::transport::read_small_file(file, FILE_BYTES).unwrap_or_default();
    let text = String::from_utf8_lossy(&text);
    let addresses = text
        .lines()
        .filter(|line| evoring_protocol::client::is_address(line));
    addresses.map(str::to_owned).collect()
}
