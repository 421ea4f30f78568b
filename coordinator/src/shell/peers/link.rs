//! The outbound connection to one other coordinator.

use super::super::inbox::Message;
use super::super::raft_inbox::Input;
use super::super::spans;
use super::LinkContext;
use super::queue::{Outgoing, Queue, QueueReceiver, queue};
use crate::consensus;
use crate::leader;
use evoring_protocol::Digest;
use evoring_protocol::limits::BLOB_CHUNK_BYTES;
use evoring_protocol::peer::{
    PeerHealth, PeerHello, PeerMessage, PeerRefusal, PeerReply, RAFT_MESSAGES,
};
use evoring_protocol::transport::{Connection, Role, Sender, TransportError, look_up};
use std::time::Duration;
use tokio::sync::watch;
use tokio::task::AbortHandle;
use tracing::Instrument as _;

/// Timeout for one attempt to connect to another coordinator.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(1);
/// Timeout for another coordinator's reply to the handshake.
const HELLO_TIMEOUT: Duration = Duration::from_secs(2);
/// Maximum delay of the exponential backoff between connection attempts.
const MAX_BACKOFF: Duration = Duration::from_millis(500);
const INITIAL_BACKOFF: Duration = Duration::from_millis(20);
/// Interval between health reports to the peer.
const HEALTH_INTERVAL: Duration = Duration::from_millis(500);
/// Size in bytes at which a frame of batched Raft messages is full.
const FRAME_BYTES: usize = 1 << 20;
/// Time limit for sending a snapshot, after which the transfer counts as failed.
const SNAPSHOT: Duration = Duration::from_secs(300);

/// Handle to the task that keeps a connection to one peer. Dropping it aborts the task.
#[derive(Debug)]
pub(super) struct Link {
    queue: Queue,
    name: String,
    address: String,
    has_joined: bool,
    /// Address that the peer reported for itself, if it differs from its registered address.
    advertised: watch::Sender<Option<String>>,
    task: AbortHandle,
}

impl Drop for Link {
    fn drop(&mut self) {
        self.task.abort();
    }
}

impl Link {
    pub(super) fn start(
        common: LinkContext,
        to: u64,
        name: String,
        address: String,
        has_joined: bool,
        health: watch::Receiver<Option<PeerHealth>>,
    ) -> Self {
        let (queue, outgoing) = queue();
        let (heard, heard_by_task) = watch::channel(None);
        let runtime = common.runtime.clone();
        let task = Task {
            common,
            to,
            name: name.clone(),
            address: address.clone(),
            has_joined,
            outgoing,
            health,
            advertised: heard_by_task,
            try_advertised: false,
            reported: None,
            pending_report: None,
        };
        let span = spans::peer_link(task.to, &name);
        Self {
            queue,
            name,
            address,
            has_joined,
            advertised: heard,
            task: runtime.spawn(task.run().instrument(span)).abort_handle(),
        }
    }

    pub(super) fn is_to(&self, name: &str, address: &str, has_joined: bool) -> bool {
        self.name == name && self.address == address && self.has_joined == has_joined
    }

    /// Records a peer's self-reported address, if its certificate `name` is the expected one.
    pub(super) fn advertised(&self, name: &str, address: String) {
        if self.name == name {
            let heard = (address != self.address).then_some(address);
            self.advertised.send_if_modified(|known| {
                let is_new = *known != heard;
                *known = heard;
                is_new
            });
        }
    }

    pub(super) fn send(&self, outgoing: Outgoing) -> bool {
        self.queue.send(outgoing)
    }
}

struct Task {
    common: LinkContext,
    to: u64,
    name: String,
    address: String,
    has_joined: bool,
    outgoing: QueueReceiver,
    health: watch::Receiver<Option<PeerHealth>>,
    /// Address that the peer reported for itself, if it differs from its registered address.
    advertised: watch::Receiver<Option<String>>,
    /// Whether to connect next to the peer's self-reported address, not the registered one
    /// (`PEER-3`).
    try_advertised: bool,
    /// Last connectivity status reported to the leader thread: a problem, or `Some(None)` for
    /// connected. `None` if this link has not reported yet, though a link that it replaced may
    /// have.
    reported: Option<Option<String>>,
    /// Status of the peer connection, not yet reported because the leader thread's queue was full.
    pending_report: Option<Option<String>>,
}

/// Reason that an attempt to connect to another coordinator failed.
enum Failure {
    Transport(TransportError),
    Refused(PeerRefusal, String),
    Other(String),
}

impl Failure {
    /// Creates the failure for a peer that is unreachable at every resolved address of `place`.
    fn unreachable(place: &str, failures: &[TransportError]) -> Self {
        let failures: Vec<String> = failures.iter().map(ToString::to_string).collect();
        Self::Other(match failures.as_slice() {
            [] => format!("cannot resolve address {place}"),
            failures => failures.join("; "),
        })
    }
}

impl From<TransportError> for Failure {
    fn from(error: TransportError) -> Self {
        Self::Transport(error)
    }
}

impl Task {
    async fn run(mut self) {
        let mut pause = INITIAL_BACKOFF;
        loop {
            let place = self.next_address();
            match self.connect(&place).await {
                Ok((connection, sender)) => {
                    pause = INITIAL_BACKOFF;
                    self.reported(None);
                    if place != self.address {
                        let (name, known) = (&self.name, &self.address);
                        tracing::warn!(
                            to = self.to,
                            address = place,
                            known,
                            "peer is not at its registered address; update it with `evoring cluster add {name} {place}`"
                        );
                    }
                    let error = self.send_loop(&connection, sender).await;
                    tracing::info!(to = self.to, address = place, %error, "peer connection lost");
                    self.lost();
                }
                Err(failure) => {
                    let problem = match failure {
                        Failure::Refused(PeerRefusal::Removed, _) => {
                            self.common.raft.send(Input::Removed);
                            return;
                        }
                        Failure::Refused(_, message) | Failure::Other(message) => message,
                        Failure::Transport(error) => error.to_string(),
                    };
                    // If both addresses fail, report the registered one, which the operator
                    // configured.
                    if place == self.address || self.reported.is_none() {
                        self.reported(Some(problem));
                    }
                    self.try_advertised = !self.try_advertised;
                }
            }
            // Drop queued messages: they would be stale by the time the peer is back.
            while let Some(outgoing) = self.outgoing.try_recv() {
                self.dropped(&outgoing);
            }
            tokio::select! {
                () = tokio::time::sleep(pause) => {}
                Ok(()) = self.advertised.changed() => self.try_advertised = true,
            }
            pause = (pause * 2).min(MAX_BACKOFF);
        }
    }

    /// Returns the peer address to try next: the registered one or the one it reported itself.
    fn next_address(&mut self) -> String {
        let heard = self.advertised.borrow_and_update().clone();
        let heard = heard.filter(|_| self.try_advertised);
        heard.unwrap_or_else(|| self.address.clone())
    }

    fn lost(&self) {
        let id = self.to;
        let event = consensus::Event::Unreachable { id };
        self.common.raft.send(Input::Core(event));
    }

    fn dropped(&self, outgoing: &Outgoing) {
        if matches!(outgoing, Outgoing::Snapshot { .. }) {
            self.snapshot_sent(false);
        }
    }

    fn snapshot_sent(&self, arrived: bool) {
        let to = self.to;
        let event = consensus::Event::SnapshotSent { to, arrived };
        self.common.raft.send(Input::Core(event));
    }

    /// Logs a change in a peer's reachability and reports it to the leader thread for status
    /// output.
    fn reported(&mut self, problem: Option<String>) {
        if self.reported.as_ref() != Some(&problem) {
            if let Some(problem) = &problem {
                tracing::warn!(to = self.to, address = %self.address, problem, "cannot connect to coordinator");
            }
            self.reported = Some(problem.clone());
            self.pending_report = Some(problem);
        }
        self.flush_report();
    }

    /// Sends a peer's unreported connection status to the leader thread if its queue has room.
    /// Never waits, so that Raft messages are not delayed.
    fn flush_report(&mut self) {
        if let Some(problem) = &self.pending_report {
            let (id, problem) = (self.to, problem.clone());
            let event = leader::Event::Contact { id, problem };
            if self.common.inbox.try_send(Message::Event(event)) {
                self.pending_report = None;
            }
        }
    }

    /// Connects to the peer and completes the hello exchange.
    async fn connect(&self, place: &str) -> Result<(Connection, Sender), Failure> {
        // Only the leader may assign IDs. A lagging coordinator may not know that the member has
        // already joined, and could give its ID to a process that lost its disk (`GROUP-1`).
        if !self.has_joined && !self.common.status.borrow().is_leader {
            let message = "waiting for the leader to admit this member";
            return Err(Failure::Other(message.to_owned()));
        }
        let failed = |error| Failure::Other(format!("address {place}: {error}"));
        let addresses = look_up(place).await.map_err(failed)?;
        let connector = &self.common.connector;
        let connection = connector
            .connect_first(CONNECT_TIMEOUT, &addresses, Role::Coordinator)
            .await
            .map_err(|failures| Failure::unreachable(place, &failures))?;
        if connection.peer().name != self.name {
            let got = connection.peer().name.clone();
            connection.close("unexpected coordinator name");
            return Err(Failure::Other(format!(
                "found coordinator {got} at {place}, expected {}",
                self.name
            )));
        }
        let (mut sender, mut receiver) = connection.open().await?;
        let hello = PeerHello {
            group: self.common.group,
            from: self.common.id,
            to: self.to,
            address: self.common.address.clone(),
        };
        let first = match self.has_joined {
            true => PeerMessage::Hello(hello),
            false => PeerMessage::Join(hello),
        };
        sender.send(&first).await?;
        let reply = tokio::time::timeout(HELLO_TIMEOUT, receiver.receive::<PeerReply>()).await;
        match reply {
            Ok(Ok(Some(PeerReply::Welcome))) => {}
            Ok(Ok(Some(PeerReply::Refused { refusal, message }))) => {
                return Err(Failure::Refused(refusal, message));
            }
            Ok(Err(error)) => return Err(error.into()),
            Ok(Ok(_)) | Err(_) => return Err(Failure::Other("no reply to the hello".to_owned())),
        }
        if !self.has_joined {
            let event = leader::Event::Joined { id: self.to };
            let inbox = self.common.inbox.clone();
            // Send from a separate task: the event must not be dropped, but must not block the
            // link.
            tokio::spawn(async move { inbox.send(Message::Event(event)).await });
        }
        Ok((connection, sender))
    }

    /// Sends queued Raft messages and health reports to the peer until the connection is lost.
    async fn send_loop(&mut self, connection: &Connection, sender: Sender) -> TransportError {
        let (frames, writer) = sender.into_queue::<PeerMessage>(4);
        let mut health = tokio::time::interval(HEALTH_INTERVAL);
        loop {
            let frame = tokio::select! {
                biased;
                error = connection.closed() => return error,
                () = frames.closed() => break,
                _ = health.tick() => {
                    self.flush_report();
                    let health = self.health.borrow().clone();
                    match health {
                        Some(health) => PeerMessage::Health(health),
                        None => continue,
                    }
                }
                outgoing = self.outgoing.recv() => match outgoing {
                    Some(Outgoing::Raft(message)) => self.raft_frame(connection, message),
                    Some(Outgoing::Snapshot { message, state }) => {
                        self.start_snapshot(connection, message, state);
                        continue;
                    }
                    None => std::future::pending().await,
                },
            };
            // Backpressure: while the network is slow this waits, and the outgoing queue drops
            // messages.
            if frames.send(frame).await.is_err() {
                break;
            }
        }
        drop(frames);
        match writer.await {
            Ok(Err(error)) => error,
            _ => connection.closed().await,
        }
    }

    /// Batches the Raft message `first` and those queued behind it into one network frame.
    fn raft_frame(&mut self, connection: &Connection, first: Vec<u8>) -> PeerMessage {
        let mut bytes = first.len();
        let mut messages = vec![first];
        while messages.len() < RAFT_MESSAGES && bytes < FRAME_BYTES {
            match self.outgoing.try_recv() {
                Some(Outgoing::Raft(message)) => {
                    bytes += message.len();
                    messages.push(message);
                }
                Some(Outgoing::Snapshot { message, state }) => {
                    self.start_snapshot(connection, message, state);
                }
                None => break,
            }
        }
        PeerMessage::Raft(messages)
    }

    /// Starts sending a Raft snapshot to the peer on a separate QUIC stream.
    fn start_snapshot(&self, connection: &Connection, message: Vec<u8>, state: Vec<u8>) {
        let (connection, raft, to) = (connection.clone(), self.common.raft.clone(), self.to);
        self.common.runtime.spawn(async move {
            let bytes = state.len();
            let sent = tokio::time::timeout(SNAPSHOT, send_snapshot(&connection, message, state));
            let arrived = match sent.await {
                Ok(Ok(())) => true,
                Ok(Err(error)) => {
                    tracing::warn!(to, bytes, error, "failed to send snapshot");
                    false
                }
                Err(_) => {
                    tracing::warn!(to, bytes, "snapshot transfer timed out after {SNAPSHOT:?}");
                    false
                }
            };
            raft.send(Input::Core(consensus::Event::SnapshotSent { to, arrived }));
        });
    }
}

async fn send_snapshot(
    connection: &Connection,
    message: Vec<u8>,
    state: Vec<u8>,
) -> Result<(), String> {
    let opened = connection.open().await.map_err(|error| error.to_string())?;
    let (mut sender, mut receiver) = opened;
    // A peer that rejects the snapshot stops reading, so prefer its reply to the send error.
    let sent = send_chunks(&mut sender, message, &state).await;
    sender.finish();
    match (receiver.receive::<PeerReply>().await, sent) {
        (Ok(Some(PeerReply::SnapshotReceived)), _) => Ok(()),
        (Ok(Some(PeerReply::Refused { message, .. })), _) => Err(message),
        (_, Err(error)) | (Err(error), Ok(())) => Err(error.to_string()),
        (Ok(other), Ok(())) => Err(format!("unexpected reply to a snapshot: {other:?}")),
    }
}

async fn send_chunks(
    sender: &mut Sender,
    message: Vec<u8>,
    state: &[u8],
) -> Result<(), TransportError> {
    let start = PeerMessage::SnapshotStart {
        message,
        bytes: state.len() as u64,
        digest: Digest::of(state),
    };
    sender.send(&start).await?;
    for piece in state.chunks(BLOB_CHUNK_BYTES) {
        let piece = PeerMessage::SnapshotChunk(piece.to_vec());
        sender.send(&piece).await?;
    }
    Ok(())
}
