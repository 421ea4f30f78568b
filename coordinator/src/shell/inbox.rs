//! The interface of the leader thread: the channel into it, and the status that it publishes.

use super::Reply;
use crate::leader::{CoordinatorCore, Denial, Event, Query, QueryResult};
use crate::scheduler::ConnectionId;
use crate::state::{Command, Member, Outcome, State, Submission};
use anyhow::Context as _;
use evoring_protocol::worker::WorkerCommand;
use evoring_protocol::{Digest, ErrorCode, RemoteError, Role};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, SystemTime};
use tokio::sync::{mpsc, watch};

/// A message to the leader thread.
#[derive(Debug)]
pub(super) enum Message {
    /// An event for the coordinator core.
    Event(Event),
    /// A worker connected; commands for it are sent through `link`.
    Connected {
        connection: ConnectionId,
        link: WorkerLink,
    },
    /// A read-only query.
    Query {
        question: Query,
        reply: Reply<Result<QueryResult, Denial>>,
    },
    /// A job submission.
    Submit {
        submission: Box<Submission>,
        refuse_unless_fits: bool,
        reply: Reply<Result<Outcome, Denial>>,
    },
    /// A write other than a job submission.
    Write {
        command: Command,
        reply: Reply<Result<Outcome, Denial>>,
    },
    /// A request for the blobs that the state references.
    BlobReferences(Reply<BlobReferences>),
    /// A request to transfer leadership to another member.
    TransferLeader,
    /// A request to shut down.
    Stop,
}

/// The outgoing side of a worker's connection. Dropping it closes the connection.
#[derive(Debug)]
pub(super) struct WorkerLink {
    /// Queue of commands to send to the worker.
    pub commands: mpsc::Sender<WorkerCommand>,
    /// Closes the connection with the given reason.
    pub close: tokio::sync::oneshot::Sender<String>,
}

/// Capacity of the priority queue for consensus and log events. The Raft thread buffers any
/// overflow.
const PRIORITY_QUEUE_CAPACITY: usize = 1_024;

/// Handle for sending messages to the leader thread.
#[derive(Debug, Clone)]
pub(super) struct Inbox {
    sender: mpsc::Sender<Message>,
    /// Priority queue for consensus and log events. The main queue is FIFO, so committed entries
    /// would otherwise wait behind thousands of clients.
    priority: mpsc::Sender<Event>,
    /// Receiver of the priority queue, until the leader thread takes it.
    first_events: Arc<Mutex<Option<mpsc::Receiver<Event>>>>,
    next_connection: Arc<AtomicU64>,
    /// Index of the last entry that the thread has applied.
    applied: watch::Sender<u64>,
}

impl Inbox {
    pub(super) fn new(sender: mpsc::Sender<Message>) -> Self {
        let (first, first_events) = mpsc::channel(PRIORITY_QUEUE_CAPACITY);
        Self {
            sender,
            priority: first,
            first_events: Arc::new(Mutex::new(Some(first_events))),
            next_connection: Arc::new(AtomicU64::new(1)),
            applied: watch::channel(0).0,
        }
    }

    /// Subscribes to the index of the last applied entry.
    pub(super) fn applied(&self) -> watch::Receiver<u64> {
        self.applied.subscribe()
    }

    /// Publishes the index of the last applied entry.
    pub(super) fn set_applied(&self, index: u64) {
        self.applied
            .send_if_modified(|known| std::mem::replace(known, index) != index);
    }

    /// Takes the receiver of the priority queue. Fails if called twice.
    pub(super) fn first_events(&self) -> anyhow::Result<mpsc::Receiver<Event>> {
        let mut events = self
            .first_events
            .lock()
            .unwrap_or_else(PoisonError::into_inner);
        events.take().context("the leader thread was started twice")
    }

    /// Allocates an ID for a new connection.
    pub(super) fn connection(&self) -> ConnectionId {
        ConnectionId(self.next_connection.fetch_add(1, Ordering::Relaxed))
    }

    /// Sends a message, waiting for capacity. Returns `false` if the leader thread has exited.
    pub(super) async fn send(&self, message: Message) -> bool {
        self.sender.send(message).await.is_ok()
    }

    /// Sends a message without waiting. Returns `false` if the queue is full or closed.
    pub(super) fn try_send(&self, message: Message) -> bool {
        self.sender.try_send(message).is_ok()
    }

    /// Sends a priority event without waiting. Returns the event if the queue is full.
    pub(super) fn try_send_priority(&self, event: Event) -> anyhow::Result<Option<Box<Event>>> {
        match self.priority.try_send(event) {
            Ok(()) => Ok(None),
            Err(mpsc::error::TrySendError::Full(event)) => Ok(Some(Box::new(event))),
            Err(mpsc::error::TrySendError::Closed(_)) => {
                anyhow::bail!("the leader thread has ended")
            }
        }
    }

    /// Sends a priority event, blocking until there is capacity. Must not be called from async
    /// code.
    pub(super) fn send_priority(&self, event: Event) -> Result<(), mpsc::error::SendError<()>> {
        self.priority
            .blocking_send(event)
            .map_err(|_| mpsc::error::SendError(()))
    }

    /// Runs a query and waits for its result.
    pub(super) async fn query(&self, question: Query) -> Result<QueryResult, Denial> {
        let (reply, answer) = tokio::sync::oneshot::channel();
        self.send(Message::Query { question, reply }).await;
        answer.await.unwrap_or_else(|_| Err(stopping()))
    }

    /// Submits a job and waits until it is durable.
    pub(super) async fn submit(
        &self,
        submission: Box<Submission>,
        refuse_unless_fits: bool,
    ) -> Result<Outcome, Denial> {
        let (reply, outcome) = tokio::sync::oneshot::channel();
        self.send(Message::Submit {
            submission,
            refuse_unless_fits,
            reply,
        })
        .await;
        outcome.await.unwrap_or_else(|_| Err(stopping()))
    }

    /// Proposes a command and waits until it is durable.
    pub(super) async fn write(&self, command: Command) -> Result<Outcome, Denial> {
        let (reply, outcome) = tokio::sync::oneshot::channel();
        self.send(Message::Write { command, reply }).await;
        outcome.await.unwrap_or_else(|_| Err(stopping()))
    }

    /// Returns the blob references of the state, or `None` if the leader thread has exited. Blocks,
    /// so it must not be called from async code.
    pub(super) fn blob_references(&self) -> Option<BlobReferences> {
        let (reply, naming) = tokio::sync::oneshot::channel();
        self.sender
            .blocking_send(Message::BlobReferences(reply))
            .ok()?;
        naming.blocking_recv().ok()
    }

    /// Asks the leader thread to exit after the messages that are already queued.
    pub(super) fn stop(&self) {
        let sender = self.sender.clone();
        tokio::spawn(async move { sender.send(Message::Stop).await });
    }
}

fn stopping() -> Denial {
    let message = "the coordinator is shutting down; retry when it is back";
    RemoteError::new(ErrorCode::NotReady, message).into()
}

/// Snapshot of the leader thread's state, published for connection handlers.
#[derive(Debug, Clone, Default)]
pub(super) struct NodeStatus {
    /// Whether this coordinator won the election, even if it is not yet ready to serve.
    pub is_elected: bool,
    /// Whether this coordinator is the leader and ready to serve.
    pub is_leader: bool,
    /// Members of the group according to the applied state.
    pub members: BTreeMap<u64, Member>,
    /// Lowest member ID that has never been assigned.
    pub next_member: u64,
    /// Node IDs in the current Raft configuration; empty until it is known.
    pub nodes: BTreeSet<u64>,
    /// Roles and names whose certificates are revoked.
    pub revoked: BTreeSet<(Role, String)>,
    pub revocations: u64,
    /// Owner on whose behalf each role and name submits jobs, where it differs from the name.
    pub owners: BTreeMap<(Role, String), String>,
}

impl NodeStatus {
    pub(super) fn of(leader: &CoordinatorCore) -> Self {
        let state = leader.state();
        Self {
            is_elected: leader.is_elected(),
            is_leader: leader.scheduler().is_some(),
            members: state.members().clone(),
            next_member: state.next_member(),
            nodes: leader.nodes(),
            revoked: state.access().revoked(),
            revocations: state.access().revocations(),
            owners: state.owners().members().clone(),
        }
    }

    /// Returns whether member `id` was removed and has also left the Raft configuration. Its vote
    /// may be needed until then.
    pub(super) fn has_left(&self, id: u64) -> bool {
        let is_known = !self.nodes.is_empty() && id < self.next_member;
        is_known && !self.members.contains_key(&id) && !self.nodes.contains(&id)
    }
}

/// The parts of the replicated state that can reference blobs.
#[derive(Debug)]
pub(super) struct BlobReferences {
    /// Replicated time of the state.
    pub time: SystemTime,
    /// Encoded state, which is scanned for digests.
    pub state: Vec<u8>,
    /// Digests of all job artifacts.
    pub artifacts: Vec<Digest>,
}

impl BlobReferences {
    pub(super) fn of(state: &State) -> Self {
        let artifacts = state.jobs().values().flat_map(|job| &job.artifacts);
        Self {
            time: SystemTime::UNIX_EPOCH + Duration::from_millis(state.time_ms()),
            state: state.encode(),
            artifacts: artifacts.map(|(_, digest)| *digest).collect(),
        }
    }
}
