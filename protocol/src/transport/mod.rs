//! QUIC with mutual TLS, the only network transport between the processes of a cluster.
//!
//! # Identities
//!
//! An [`Authority`] issues an [`Identity`] (certificate, private key and CA certificate) to every
//! process and user; [`Identity::save`] and [`Identity::load`] store it in a directory. A
//! certificate encodes a [`Role`], a name and the cluster in the DNS names
//! `ROLE.NAME.CLUSTER.evoring` and `CLUSTER.evoring`, and the CA's name constraint allows no
//! others. There is no insecure mode: a process without a certificate requests one from a
//! coordinator with a join token ([`JoinClient`]).
//!
//! # Connections
//!
//! A [`Listener`] (coordinator or worker) accepts every role of its own cluster, so callers must
//! authorize [`Connection::peer`]. A [`Connector`] specifies the role that it expects, and returns
//! a [`Connection`] once **both** sides have accepted each other. Any other peer is rejected with a
//! descriptive [`TransportError`] on both sides; [`TransportError::can_retry`] indicates whether to
//! retry.
//!
//! # Messages
//!
//! A [`Connection`] carries streams, each with a [`Sender`] and a [`Receiver`] for the
//! [`Message`](crate::codec::Message)s of its protocol.
//!
//! - The peer sees a new stream only when its first message arrives, so the opener must send first.
//! - `send` and `receive` are **not cancel-safe**; never use them in `select!`. One task should own
//!   each half, and [`Receiver::into_queue`] and [`Sender::into_queue`] spawn such a task.
//!   `accept`, `open`, `closed` and the queues are cancel-safe.
//! - A successful `send` does not imply delivery, and [`Connection::close`] discards data in
//!   flight. Wait for a reply, or use [`Sender::finish_and_wait`].
//! - A dead peer is detected after [`IDLE_TIMEOUT`]; application-level heartbeats are faster.
//!
//! # Example
//!
//! ```no_run
//! use evoring_protocol::ClusterId;
//! use evoring_protocol::client::{ClientReply, ClientRequest};
//! use evoring_protocol::transport::{Authority, Connection, Connector, Identity, Listener, Role, TransportError};
//! use std::net::{Ipv4Addr, SocketAddr};
//! use std::path::Path;
//! use std::time::SystemTime;
//!
//! /// Creates a CA and one identity per process.
//! fn make_identities(directory: &Path, random: [u8; 8]) -> Result<(), TransportError> {
//!     let now = SystemTime::now();
//!     let authority = Authority::create(ClusterId(random), now)?;
//!     authority.issue(Role::Coordinator, "c1", now)?.save(&directory.join("c1"))?;
//!     authority.issue(Role::Worker, "w1", now)?.save(&directory.join("w1"))?;
//!     authority.issue(Role::Submitter, "me", now)?.save(&directory.join("me"))?;
//!     Ok(())
//! }
//!
//! /// Runs a coordinator's accept loop.
//! async fn listen(identity: &Identity) -> Result<(), TransportError> {
//!     let mut listener = Listener::bind(SocketAddr::from((Ipv4Addr::LOCALHOST, 0)), identity)?;
//!     println!("listening at {}", listener.local_addr());
//!     while let Some(accepted) = listener.accept().await {
//!         match accepted {
//!             Ok(connection) if connection.peer().role == Role::Submitter => {
//!                 tokio::spawn(async move { serve(&connection).await });
//!             }
//!             Ok(connection) => connection.close("only submitters are served in this example"),
//!             Err(refusal) => eprintln!("{refusal}"),
//!         }
//!     }
//!     Ok(())
//! }
//!
//! async fn serve(connection: &Connection) -> Result<(), TransportError> {
//!     loop {
//!         let (mut sender, mut receiver) = connection.accept().await?;
//!         if let Some(ClientRequest::Jobs) = receiver.receive().await? {
//!             sender.send(&ClientReply::Jobs(Vec::new())).await?;
//!         }
//!         sender.finish();
//!     }
//! }
//!
//! /// Sends a client request on its own stream.
//! async fn request(identity: &Identity, coordinator: SocketAddr) -> Result<Option<ClientReply>, TransportError> {
//!     let connection = Connector::new(identity)?.connect(coordinator, Role::Coordinator).await?;
//!     let (mut sender, mut receiver) = connection.open().await?;
//!     sender.send(&ClientRequest::Jobs).await?;
//!     sender.finish();
//!     let reply = receiver.receive().await?;
//!     connection.close_and_wait("done").await;
//!     Ok(reply)
//! }
//!
//! /// Runs an agent's long-lived stream, read by its own task so that the agent can `select!`.
//! async fn work(connection: &Connection) -> Result<(), TransportError> {
//!     use evoring_protocol::worker::{WorkerCommand, WorkerReport};
//!     let (mut sender, receiver) = connection.open().await?;
//!     sender.send(&WorkerReport::Heartbeat { executors: vec![1] }).await?;
//!     let mut commands = receiver.into_queue::<WorkerCommand>(16);
//!     let (reports, _writer) = sender.into_queue::<WorkerReport>(16);
//!     loop {
//!         tokio::select! {
//!             biased;
//!             command = commands.recv() => match command {
//!                 Some(command) => println!("{:?}", command?),
//!                 None => return Ok(()),
//!             },
//!             _ = reports.closed() => return Err(connection.closed().await),
//!         }
//!     }
//! }
//! ```

mod address_limiter;
mod alert;
mod announcement;
mod authority;
mod connection;
mod connector;
mod error;
mod identity;
mod join_client;
mod leader_discovery;
mod listener;
mod look_up;
mod peer;
mod settings;
mod stream;
mod tls;
mod transfer;

pub use crate::join::CERTIFICATE_LIFETIME;
pub use crate::role::Role;
pub use announcement::{Announcement, read_small_file};
pub use authority::{AUTHORITY_LIFETIME, Authority, BACKDATING};
pub use connection::Connection;
pub use connector::Connector;
pub use error::{IdentityError, TransportError};
pub use identity::{AUTHORITY_FILE, CERTIFICATE_FILE, Identity, IdentityPart, KEY_FILE};
pub use join_client::{JoinClient, is_renewal_due, renew};
pub use leader_discovery::LeaderDiscovery;
pub use listener::Listener;
pub use look_up::look_up;
pub use peer::{Peer, Remote};
pub use settings::{CONNECT_TIMEOUT, FAILOVER_IDLE_TIMEOUT, IDLE_TIMEOUT, KEEP_ALIVE};
pub use stream::{Receiver, Sender};
pub use transfer::{TransferError, receive_blob, send_blob};

#[cfg(test)]
mod tests;
