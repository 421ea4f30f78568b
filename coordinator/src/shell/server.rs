//! The coordinator's accept loop, which dispatches connections by their certificate's role.

use super::clients::{self, Clients};
use super::data_dir::DataDir;
use super::event_file::EventFile;
use super::inbox::{Inbox, Message};
use super::log_limit::LogLimit;
use super::owner_limits::OwnerLimits;
use super::peers::{self, PeerServer};
use super::process_resources::ProcessResources;
use super::request_limits::RequestLimits;
use super::settings::Settings;
use super::{spans, workers};
use crate::leader::{Denial, Query};
use crate::scheduler::ConnectionId;
use evoring_protocol::codec::FrameKind;
use evoring_protocol::transport::{Connection, Receiver, Role, Sender};
use futures::FutureExt as _;
use futures::future::BoxFuture;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{mpsc, watch};
use tracing::Instrument as _;

/// Interval at which a starting coordinator polls for a leader.
const LEADER_POLL_INTERVAL: Duration = Duration::from_millis(2);
/// Time that a stopping leader waits for the leadership transfer.
const HAND_OVER: Duration = Duration::from_secs(1);
/// Time limit for a worker or coordinator to send its first message after connecting.
const FIRST_STREAM_TIMEOUT: Duration = Duration::from_secs(10);
/// Maximum number of worker connections kept waiting while the coordinator is starting up.
const MAX_PENDING_WORKERS: usize = 16_384;

/// The QUIC server for workers, clients and peers.
pub(super) struct Server {
    settings: Settings,
    resources: ProcessResources,
    clients: Arc<Clients>,
    peer_server: PeerServer,
    /// Signals shutdown to all connection handlers.
    stop: watch::Sender<bool>,
    /// Whether this coordinator was the only member of its Raft group at startup.
    is_alone: bool,
}

static REFUSED: LogLimit = LogLimit::new();

/// Keeps a worker's connection waiting until the coordinator is ready, and drops closed ones.
fn hold_worker(early: &mut Vec<Connection>, connection: Connection) {
    early.retain(|connection| !connection.is_closed());
    if early.len() < MAX_PENDING_WORKERS {
        early.push(connection);
    } else {
        connection.close("this coordinator is becoming the leader; reconnect");
    }
}

impl Server {
    pub(super) fn new(
        settings: Settings,
        resources: ProcessResources,
        peer_server: PeerServer,
        is_alone: bool,
    ) -> Self {
        let clients = Clients {
            inbox: peer_server.inbox.clone(),
            events: resources.events.clone(),
            logs: resources.logs.clone(),
            curves: resources.metrics.curves.clone(),
            blobs: resources.blobs.clone(),
            http: resources.http.address(),
            name: resources.identity.peer().name.clone(),
            request_limits: RequestLimits::default(),
            owner_limits: OwnerLimits::default(),
            status: peer_server.status.clone(),
            issuer: resources.issuer.clone(),
        };
        Self {
            settings,
            resources,
            clients: Arc::new(clients),
            peer_server,
            stop: watch::channel(false).0,
            is_alone,
        }
    }

    /// Accepts connections until shutdown and returns the shutdown reason.
    pub(super) async fn run(
        &mut self,
        mut failure: mpsc::Receiver<anyhow::Error>,
    ) -> anyhow::Result<String> {
        // In a larger group, announce without waiting for a leader: other members can serve, and
        // this one can report that there is none.
        let mut is_announced = !self.is_alone;
        if is_announced {
            self.announce()?;
        }
        // Hold workers back until the announcement is written, because an agent attributes the
        // announcement that it reads on first contact to the coordinator it is connected to.
        let mut early = Vec::new();
        loop {
            tokio::select! {
                biased;
                reason = &mut self.resources.shutdown => return Ok(reason.unwrap_or_else(|_| "the signal handler task exited".to_owned())),
                error = failure.recv() => return Err(error.unwrap_or_else(|| anyhow::anyhow!("a coordinator thread exited"))),
                () = wait_for_leader(&self.peer_server.inbox), if !is_announced => {
                    is_announced = true;
                    self.announce()?;
                    early.drain(..).for_each(|connection| self.serve(connection));
                }
                accepted = self.resources.listener.accept() => match accepted {
                    Some(Ok(connection)) if !is_announced && connection.peer().role == Role::Worker => hold_worker(&mut early, connection),
                    Some(Ok(connection)) => self.serve(connection),
                    Some(Err(error)) => {
                        if let Some(suppressed) = REFUSED.enter() {
                            tracing::warn!(%error, suppressed, "connection rejected");
                        }
                    }
                    None => anyhow::bail!("the listener at {} closed", self.resources.listener.local_addr()),
                },
            }
        }
    }

    fn announce(&self) -> anyhow::Result<()> {
        let (listen, http) = (
            self.resources.listener.local_addr(),
            self.resources.http.address(),
        );
        self.resources
            .folder
            .announce(&self.settings.announce, listen, http)?;
        tracing::info!(%listen, %http, dir = %self.settings.dir.display(), "coordinator is up");
        Ok(())
    }

    /// Spawns the handler for the connection's role, and closes the connection if its certificate
    /// is revoked.
    fn serve(&self, connection: Connection) {
        let mut status = self.peer_server.status.clone();
        let permit = match self.clients.request_limits.connect(connection.peer()) {
            Ok(permit) => permit,
            Err(error) => return connection.close(&error.message),
        };
        let (id, peer) = (self.peer_server.inbox.connection(), connection.peer());
        let span = spans::connection(id, peer.role, &peer.name, connection.remote_address());
        let served = self.handler(id, connection.clone());
        let task = async move {
            tracing::debug!("connection accepted");
            let _permit = permit;
            let peer = connection.peer();
            let name = (peer.role, peer.name.clone());
            if peer.role == Role::Worker && status.borrow().revoked.contains(&name) {
                return workers::refuse_revoked(&connection).await;
            }
            tokio::select! {
                biased;
                // The status sender is dropped only at shutdown.
                Ok(_) = status.wait_for(|status| status.revoked.contains(&name)) => {
                    tracing::warn!(%peer, address = %connection.remote_address(), "revoked certificate rejected");
                    connection.close(workers::REVOKED);
                }
                () = served => tracing::debug!("connection closed"),
            }
        };
        tokio::spawn(task.instrument(span));
    }

    fn handler(&self, id: ConnectionId, connection: Connection) -> BoxFuture<'static, ()> {
        let (stopped, clients) = (self.stop.subscribe(), Arc::clone(&self.clients));
        let peers = self.peer_server.clone();
        match connection.peer().role {
            Role::Submitter | Role::Viewer | Role::Operator => {
                clients::serve(connection, None, clients, stopped).boxed()
            }
            Role::Unauthenticated => {
                let issuer = self.resources.issuer.clone();
                issuer.serve(connection, peers.inbox, peers.status).boxed()
            }
            role => async move {
                let Some((first, kind)) = first_stream(&connection).await else {
                    return connection.close("no request received");
                };
                // Workers and coordinators open separate client connections for blobs.
                if kind == FrameKind::ClientRequest as u8 {
                    clients::serve(connection, Some(first), clients, stopped).await;
                } else if role == Role::Worker {
                    workers::serve(id, connection, first, peers.inbox, stopped).await;
                } else {
                    peers::serve(connection, Some(first), peers, stopped).await;
                }
            }
            .boxed(),
        }
    }

    /// Transfers leadership before shutdown, so that the group need not wait for an election
    /// timeout.
    pub(super) async fn transfer_leader(&self) {
        let mut status = self.peer_server.status.clone();
        let is_needed = {
            let status = status.borrow();
            status.is_elected && status.members.len() > 1
        };
        if is_needed && self.peer_server.inbox.send(Message::TransferLeader).await {
            let handed = status.wait_for(|status| !status.is_elected);
            match tokio::time::timeout(HAND_OVER, handed).await {
                Ok(Ok(_)) => tracing::info!("leadership transferred"),
                // The leader thread has exited and reports the reason itself.
                Ok(Err(_)) => {}
                Err(_) => tracing::warn!(
                    "leadership transfer timed out after {HAND_OVER:?}; the remaining members will hold an election"
                ),
            }
        }
    }

    /// Closes all connections and stops the leader thread. Returns the locked data directory and
    /// the event file, which the caller must close.
    pub(super) async fn close(self) -> (DataDir, EventFile) {
        self.stop.send_replace(true);
        self.resources
            .listener
            .close("the coordinator is shutting down")
            .await;
        drop(self.resources.http);
        self.peer_server.inbox.stop();
        (self.resources.folder, self.resources.events)
    }
}

/// Accepts a connection's first stream and peeks at the kind of its first frame. Returns `None` on
/// timeout or error.
async fn first_stream(connection: &Connection) -> Option<((Sender, Receiver), u8)> {
    let first = async {
        let (sender, mut receiver) = connection.accept().await.ok()?;
        let kind = receiver.next_kind().await.ok()??;
        Some(((sender, receiver), kind))
    };
    tokio::time::timeout(FIRST_STREAM_TIMEOUT, first)
        .await
        .ok()?
}

/// Waits until this coordinator is the leader or knows the leader.
async fn wait_for_leader(inbox: &Inbox) {
    loop {
        match inbox.query(Query::Leadership).await {
            Ok(_) | Err(Denial::NotLeader(Some(_))) => return,
            Err(_) => tokio::time::sleep(LEADER_POLL_INTERVAL).await,
        }
    }
}
