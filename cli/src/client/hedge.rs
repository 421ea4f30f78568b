//! Hedged requests, for when a coordinator does not respond.
//!
//! CLIENT-4: a coordinator that is silent for [`HEDGE_DELAY`] may be dead or just slow. The client
//! polls the other coordinators with backoff, also sends the request to one that reports itself as
//! leader, and takes the first response. Timely requests and non-idempotent requests are never
//! hedged.

use super::access::Access;
use super::{ActiveConnection, GROUP_CONNECT, Replies, RequestError, seen};
use crate::client::group::{is_from_leader, leader};
use evoring_protocol::client::{ClientReply, ClientRequest, ClusterView};
use evoring_protocol::transport::{Connection, Connector, Role, TransportError, look_up};
use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::time::Duration;
use tokio::task::JoinSet;

/// Wait for a response before also trying other coordinators: longer than a durable write, shorter
/// than a Raft election.
pub(super) const HEDGE_DELAY: Duration = Duration::from_millis(150);
/// Initial interval between leader probes; an election takes less than half a second.
const MIN_PROBE_INTERVAL: Duration = Duration::from_millis(40);
/// Maximum interval between polls for a new leader, and the delay after a hedged request fails.
const MAX_PROBE_INTERVAL: Duration = Duration::from_millis(500);
/// Maximum number of coordinator addresses polled in search of a new leader.
const MAX_PROBED_ADDRESSES: usize = 32;

/// Waits for [`HEDGE_DELAY`], then sends `request` to another coordinator that is leader and returns
/// that connection and the response. Never completes if there is none. Cancel-safe, because
/// `request` is idempotent.
pub(super) async fn hedge_request(
    access: &Access,
    asked: &ActiveConnection,
    request: &ClientRequest,
) -> (ActiveConnection, Result<ClientReply, RequestError>) {
    tokio::time::sleep(HEDGE_DELAY).await;
    loop {
        let connection = other_leader(access, &asked.connection).await;
        let current = ActiveConnection {
            seen: seen(access.announced(), connection.remote_address()),
            connection,
        };
        let answer = match Replies::open(access.clone(), current.clone(), request).await {
            Ok(mut replies) => replies.first().await,
            Err(error) => Err(RequestError::from_transport(&error, access.is_announced())),
        };
        match answer {
            // The new leader was deposed or died; the original coordinator may still respond.
            Err(RequestError::NotLeader { .. } | RequestError::Temporary(_)) => {
                tokio::time::sleep(MAX_PROBE_INTERVAL).await;
            }
            answer => return (current, answer),
        }
    }
}

/// Waits until a coordinator other than `asked` reports itself as leader. Hints about other nodes
/// may be stale, so they only add addresses to probe.
async fn other_leader(access: &Access, asked: &Connection) -> Connection {
    let mut addresses = BTreeSet::from([asked.remote_address()]);
    let mut probes = JoinSet::new();
    let mut next = access.addresses(&access.announced()).await;
    loop {
        for address in next.unwrap_or_default() {
            if addresses.len() < MAX_PROBED_ADDRESSES && addresses.insert(address) {
                let probe = Probe {
                    connector: access.connector().clone(),
                    asked: asked.peer().name.clone(),
                    address,
                    connection: None,
                    pause: MIN_PROBE_INTERVAL,
                };
                probes.spawn(probe.run());
            }
        }
        let Some(looked) = probes.join_next().await else {
            return std::future::pending().await;
        };
        next = match looked {
            Ok((_, ProbeOutcome::IsLeader(connection))) => return connection,
            Ok((mut probe, ProbeOutcome::Hint(named))) => {
                let pause = probe.pause;
                probe.pause = MAX_PROBE_INTERVAL.min(pause * 9 / 8);
                probes.spawn(async move {
                    tokio::time::sleep(pause).await;
                    probe.run().await
                });
                Ok(named)
            }
            Err(_) => Ok(Vec::new()),
        };
    }
}

/// State for polling one coordinator about the current leader.
struct Probe {
    connector: Connector,
    /// Name of the unresponsive coordinator.
    asked: String,
    address: SocketAddr,
    /// Connection to the polled coordinator, reused between polls.
    connection: Option<Connection>,
    /// Delay before the coordinator is next asked which node is leader.
    pause: Duration,
}

/// Result of asking a coordinator which node is the Raft leader.
enum ProbeOutcome {
    /// The probed coordinator is the leader.
    IsLeader(Connection),
    /// Leader addresses reported by a follower; empty if the leader is unknown or unresponsive.
    Hint(Vec<SocketAddr>),
}

impl Probe {
    async fn run(mut self) -> (Self, ProbeOutcome) {
        let told = match tokio::time::timeout(GROUP_CONNECT, self.view()).await {
            Ok(Ok(Some((connection, view)))) => {
                let leader = leader(&view).filter(|leader| leader.name != self.asked);
                match leader {
                    Some(_) if is_from_leader(&view) => ProbeOutcome::IsLeader(connection),
                    Some(leader) => {
                        ProbeOutcome::Hint(look_up(&leader.address).await.unwrap_or_default())
                    }
                    None => ProbeOutcome::Hint(Vec::new()),
                }
            }
            // No valid response; a later probe may succeed.
            _ => {
                self.connection = None;
                ProbeOutcome::Hint(Vec::new())
            }
        };
        (self, told)
    }

    async fn view(&mut self) -> Result<Option<(Connection, ClusterView)>, TransportError> {
        let connection = match self.connection.take() {
            Some(connection) => connection,
            None => {
                let connect =
                    self.connector
                        .connect_timeout(GROUP_CONNECT, self.address, Role::Coordinator);
                connect.await?
            }
        };
        let (mut sender, mut receiver) = connection.open().await?;
        sender.send(&ClientRequest::Cluster).await?;
        sender.finish();
        let Some(ClientReply::Cluster(view)) = receiver.receive().await? else {
            return Ok(None);
        };
        self.connection = Some(connection.clone());
        Ok(Some((connection, *view)))
    }
}
