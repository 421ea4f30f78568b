//! Relays traffic between the ranks of a multi-host gang.
//!
//! Executors hold no keys, so a rank requests a link, a relayed connection, from its agent
//! ([`crate::collective::hosts`]). The agents connect over QUIC with mutual TLS, one connection per
//! pair of hosts. When either end closes, so does the other.

use super::cluster::Cluster;
use crate::agent::work::Event;
use crate::collective::hosts::{LINK_HEADER_BYTES, LINKED, MAX_REASON_CHARS, NOT_LINKED};
use crate::collective::rendezvous::{Secret, link_name};
use anyhow::Context as _;
use evoring_protocol::transport::{Connection, Identity, Listener, Receiver, Role, Sender};
use evoring_protocol::work::GangHost;
use evoring_protocol::worker::{LinkReady, LinkRequest};
use evoring_protocol::{Digest, saved_address};
use std::collections::{BTreeMap, VecDeque};
use std::net::SocketAddr;
use std::os::linux::net::SocketAddrExt as _;
use std::path::Path;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{UnixListener, UnixStream};
use tokio::sync::{Notify, mpsc};

/// Timeout for the ranks on two hosts to connect; one host may still be fetching inputs.
const JOIN_TIMEOUT: Duration = Duration::from_secs(600);
/// Timeout for delivering a rank's remaining data after it disconnects.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(10);
/// Delay before accepting rank connections again after an error.
const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(100);
/// Buffer size in bytes, per direction, for relaying a rank's traffic to another host.
const RELAY_BUFFER_BYTES: usize = 1 << 20;
/// Number of gangs whose hosts are remembered; more than a worker can participate in at once.
const MAX_GANGS: usize = 4_096;

/// QUIC connection and stream that carry a gang's traffic to another host's agent.
type LinkStream = (Connection, Sender, Receiver);

#[derive(Debug, Default)]
struct Inner {
    /// Host addresses of recently started multi-host gangs, by gang ID.
    gangs: VecDeque<(Digest, Vec<GangHost>)>,
    incoming: BTreeMap<LinkRequest, LinkStream>,
}

/// Relays traffic between local ranks and ranks on other hosts. Clones share state.
#[derive(Debug, Clone)]
pub(super) struct Links {
    cluster: Cluster,
    inner: Arc<Mutex<Inner>>,
    changed: Arc<Notify>,
    /// Name of the abstract socket that this agent's ranks connect to.
    name: Arc<str>,
    address: Option<SocketAddr>,
    events: mpsc::Sender<Event>,
}

impl Links {
    /// Starts listening for local ranks and, if `listen` is set, for other agents.
    pub(super) fn open(
        cluster: Cluster,
        identity: &Identity,
        listen: Option<SocketAddr>,
        folder: &Path,
        incarnation: u64,
        events: mpsc::Sender<Event>,
    ) -> anyhow::Result<Self> {
        let name = format!("evoring-links-{}-{incarnation:x}", std::process::id());
        let place = std::os::unix::net::SocketAddr::from_abstract_name(&name)?;
        let ranks = std::os::unix::net::UnixListener::bind_addr(&place)?;
        ranks.set_nonblocking(true)?;
        let ranks = UnixListener::from_std(ranks)?;
        // Reuse the previous port if it is free.
        let file = folder.join("links");
        let listener = listen.map(|address| {
            let last = saved_address::load(&file, address).unwrap_or(address);
            Listener::bind(last, identity).or_else(|_| Listener::bind(address, identity))
        });
        let listener = listener.transpose().context("--listen")?;
        let address = listener.as_ref().map(Listener::local_addr);
        if let Some(address) = address {
            // If saving fails, the next start just picks another port.
            let _ = saved_address::save(&file, address);
        }
        let links = Self {
            cluster,
            inner: Arc::default(),
            changed: Arc::default(),
            name: name.into(),
            address,
            events,
        };
        tokio::spawn(links.clone().serve_ranks(ranks));
        if let Some(listener) = listener {
            tokio::spawn(links.clone().serve_agents(listener));
        }
        Ok(links)
    }

    /// Returns the address at which other agents reach this one.
    pub(super) fn address(&self) -> Option<SocketAddr> {
        self.address
    }

    /// Returns the name of the abstract socket at which ranks request connections to other hosts.
    pub(super) fn name(&self) -> String {
        self.name.to_string()
    }

    fn lock(&self) -> MutexGuard<'_, Inner> {
        self.inner.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Records a gang's host addresses, so that its local ranks can request connections to them.
    pub(super) fn register_gang(&self, secret: &Secret, hosts: &[GangHost]) {
        let mut inner = self.lock();
        if inner.gangs.len() >= MAX_GANGS {
            inner.gangs.pop_front();
        }
        inner.gangs.push_back((link_name(secret), hosts.to_vec()));
    }

    fn address_of(&self, gang: Digest, host: u32) -> Option<SocketAddr> {
        let inner = self.lock();
        let mut gangs = inner.gangs.iter().rev();
        let (_, hosts) = gangs.find(|(known, _)| *known == gang)?;
        Some(hosts.get(host as usize)?.address)
    }

    async fn serve_ranks(self, listener: UnixListener) {
        loop {
            let rank = match listener.accept().await {
                Ok((rank, _)) => rank,
                Err(error) => {
                    tracing::warn!(%error, "failed to accept a connection from a rank");
                    tokio::time::sleep(ACCEPT_RETRY_DELAY).await;
                    continue;
                }
            };
            let links = self.clone();
            tokio::spawn(async move {
                let mut rank = rank;
                if let Err(error) = links.link(&mut rank).await {
                    tracing::warn!("failed to link a rank to another host: {error:#}");
                    let reason: String = format!("{error:#}")
                        .chars()
                        .take(MAX_REASON_CHARS)
                        .collect();
                    // The rank may already have disconnected.
                    let _ = rank
                        .write_all(&[&[NOT_LINKED], reason.as_bytes()].concat())
                        .await;
                }
            });
        }
    }

    async fn serve_agents(self, mut listener: Listener) {
        let mut identity = self.cluster.renewed();
        loop {
            let accepted = tokio::select! {
                Ok(()) = identity.changed() => {
                    let renewed = identity.borrow_and_update().clone();
                    if let Some(Err(error)) = renewed.map(|identity| listener.renew(&identity)) {
                        tracing::warn!(%error, "failed to install the renewed certificate for links");
                    }
                    continue;
                }
                accepted = listener.accept() => accepted,
            };
            let connection = match accepted {
                Some(Ok(connection)) => connection,
                Some(Err(_)) => continue,
                None => return,
            };
            if connection.peer().role != Role::Worker {
                connection.close("only workers can request links");
                continue;
            }
            let links = self.clone();
            tokio::spawn(async move {
                let request = async {
                    let (sender, mut receiver) = connection.accept().await.ok()?;
                    let request: LinkRequest = receiver.receive().await.ok()??;
                    Some((request, sender, receiver))
                };
                let Ok(Some((request, sender, receiver))) =
                    tokio::time::timeout(JOIN_TIMEOUT, request).await
                else {
                    return connection.close("no link request received");
                };
                links
                    .hold_incoming(request, (connection, sender, receiver))
                    .await;
            });
        }
    }

    /// Parks a connection from another host until the local rank claims it or it times out.
    async fn hold_incoming(&self, request: LinkRequest, arrived: LinkStream) {
        let connection = arrived.0.clone();
        self.lock().incoming.insert(request, arrived);
        self.changed.notify_waiters();
        // Stop waiting early if the remote rank disconnects.
        let _ = tokio::time::timeout(JOIN_TIMEOUT, connection.closed()).await;
        if let Some((connection, ..)) = self.lock().incoming.remove(&request) {
            connection.close("the local rank did not connect");
        }
    }

    /// Reads which host a local rank wants to reach, connects to it, and relays data until EOF.
    async fn link(&self, rank: &mut UnixStream) -> anyhow::Result<()> {
        let mut header = [0; LINK_HEADER_BYTES];
        rank.read_exact(&mut header).await?;
        let mut gang = Digest([0; 32]);
        gang.0.copy_from_slice(&header[..32]);
        let number = |at: usize| {
            let bytes = [header[at], header[at + 1], header[at + 2], header[at + 3]];
            u32::from_le_bytes(bytes)
        };
        let (from, to) = (number(32), number(36));
        let address = self.address_of(gang, to);
        let address = address.context("unknown gang")?;
        let linked = async {
            match from < to {
                true => {
                    self.connect_link(address, LinkRequest { gang, from, to })
                        .await
                }
                false => {
                    // The host with the lower index initiates the connection.
                    let (from, to) = (to, from);
                    self.accept_link(LinkRequest { gang, from, to }).await
                }
            }
        };
        let mut said = [0];
        let (connection, sender, receiver) = tokio::select! {
            linked = tokio::time::timeout(JOIN_TIMEOUT, linked) => linked
                .with_context(|| format!("timed out waiting for the rank behind the agent at {address}"))??,
            // A rank sends nothing before it is linked, so any read result means that it
            // disconnected.
            _ = rank.read(&mut said) => anyhow::bail!("the local rank disconnected"),
        };
        rank.write_all(&[LINKED]).await?;
        relay(rank, sender, receiver).await;
        connection.close("a rank disconnected");
        Ok(())
    }

    async fn connect_link(
        &self,
        address: SocketAddr,
        request: LinkRequest,
    ) -> anyhow::Result<LinkStream> {
        let connector = self.cluster.connector();
        let connection = match connector.connect(address, Role::Worker).await {
            Ok(connection) => connection,
            Err(error) => {
                // Notify the scheduler, or it would keep choosing the same hosts.
                let _ = self.events.send(Event::PeerUnreachable { address }).await;
                return Err(error.into());
            }
        };
        let (mut sender, mut receiver) = connection.open().await?;
        sender.send(&request).await?;
        let ready: Option<LinkReady> = receiver.receive().await?;
        ready.context("the other agent closed the link")?;
        Ok((connection, sender, receiver))
    }

    async fn accept_link(&self, request: LinkRequest) -> anyhow::Result<LinkStream> {
        loop {
            let changed = self.changed.notified();
            let arrived = self.lock().incoming.remove(&request);
            if let Some((connection, mut sender, receiver)) = arrived {
                sender.send(&LinkReady).await?;
                return Ok((connection, sender, receiver));
            }
            changed.await;
        }
    }
}

/// Relays bytes between a local rank and a remote agent until both ends have closed.
async fn relay(rank: &mut UnixStream, mut sender: Sender, mut receiver: Receiver) {
    let (mut from_rank, mut to_rank) = rank.split();
    let out = async {
        let mut buffer = vec![0; RELAY_BUFFER_BYTES];
        while let Ok(count) = from_rank.read(&mut buffer).await
            && count > 0
            && sender.send_bytes(&buffer[..count]).await.is_ok()
        {}
        // Flush: the other host may still need this rank's last data.
        let _ = tokio::time::timeout(FLUSH_TIMEOUT, sender.finish_and_wait()).await;
    };
    let back = async {
        let mut buffer = vec![0; RELAY_BUFFER_BYTES];
        while let Ok(Some(count)) = receiver.receive_bytes(&mut buffer).await
            && to_rank.write_all(&buffer[..count]).await.is_ok()
        {}
        // Signal EOF so that the rank notices that its peer disconnected.
        let _ = to_rank.shutdown().await;
    };
    tokio::join!(out, back);
}

#[cfg(test)]
mod tests {
    use super::*;
    use evoring_protocol::ClusterId;
    use evoring_protocol::transport::{Authority, Connector};
    use std::time::SystemTime;

    fn agent(authority: &Authority, name: &str, folder: &Path) -> (Links, mpsc::Receiver<Event>) {
        let identity = authority
            .issue(Role::Worker, name, SystemTime::now())
            .unwrap();
        let cluster = Cluster::new(Connector::new(&identity).unwrap(), Vec::new());
        let (events, seen) = mpsc::channel(8);
        let any = SocketAddr::from(([127, 0, 0, 1], 0));
        // The number makes the socket name unique.
        let number = u64::from(name.as_bytes()[0]);
        let links = Links::open(cluster, &identity, Some(any), folder, number, events);
        (links.unwrap(), seen)
    }

    /// Acts as a rank that asks its agent for a connection from host `from` to host `to`.
    async fn rank(links: &Links, secret: &Secret, from: u32, to: u32) -> UnixStream {
        let place = std::os::unix::net::SocketAddr::from_abstract_name(links.name()).unwrap();
        let stream = std::os::unix::net::UnixStream::connect_addr(&place).unwrap();
        stream.set_nonblocking(true).unwrap();
        let mut stream = UnixStream::from_std(stream).unwrap();
        let numbers = [from.to_le_bytes(), to.to_le_bytes()].concat();
        let header = [&link_name(secret).0[..], &numbers].concat();
        stream.write_all(&header).await.unwrap();
        stream
    }

    /// Data that a rank sends before closing reaches the other host intact, followed by EOF. An
    /// unreachable agent is reported to both the rank and the agent's core.
    #[tokio::test]
    async fn final_data_is_delivered() {
        let authority = Authority::create(ClusterId([1; 8]), SystemTime::now()).unwrap();
        let folders = [tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap()];
        let (a, mut seen) = agent(&authority, "a", folders[0].path());
        let (b, _events) = agent(&authority, "b", folders[1].path());
        let secret = [7; 32];
        let host = |links: &Links| GangHost {
            ranks: 1,
            address: links.address().unwrap(),
        };
        let hosts = [host(&a), host(&b)];
        a.register_gang(&secret, &hosts);
        b.register_gang(&secret, &hosts);
        let (mut first, mut second) =
            (rank(&a, &secret, 0, 1).await, rank(&b, &secret, 1, 0).await);
        for end in [&mut first, &mut second] {
            assert_eq!(end.read_u8().await.unwrap(), LINKED);
        }
        let words: Vec<u8> = (0..8_000_000u32).map(|number| number as u8).collect();
        let speak = async {
            first.write_all(&words).await.unwrap();
            drop(first);
        };
        let mut heard = Vec::new();
        let (_, read) = tokio::join!(speak, second.read_to_end(&mut heard));
        read.unwrap();
        assert!(heard == words, "received {} bytes", heard.len());

        let secret = [8; 32];
        let nobody = std::net::UdpSocket::bind("127.0.0.1:0")
            .unwrap()
            .local_addr()
            .unwrap();
        a.register_gang(
            &secret,
            &[
                host(&a),
                GangHost {
                    ranks: 1,
                    address: nobody,
                },
            ],
        );
        let mut alone = rank(&a, &secret, 0, 1).await;
        assert_eq!(alone.read_u8().await.unwrap(), NOT_LINKED);
        let mut reason = String::new();
        alone.read_to_string(&mut reason).await.unwrap();
        assert!(reason.contains(&nobody.to_string()), "{reason}");
        assert!(
            matches!(seen.recv().await, Some(Event::PeerUnreachable { address }) if address == nobody)
        );
    }
}
