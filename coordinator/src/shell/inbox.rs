//! Message channel into, and status published by, the thread that runs the scheduler.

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

/// A message to the leader thread, which owns the replicated state and the scheduler.
#[derive(Debug)]
pub(super) enum Message {
    /// An input for the coordinator's state machine, such as a worker's report.
    Event(Event),
    /// A worker connected; commands for it are sent through `link`.
    Connected {
        connection: ConnectionId,
        link: WorkerLink,
    },
    /// A read-only query of the cluster state, with the channel for its result.
    Query {
        question: Query,
        reply: Reply<Result<QueryResult, Denial>>,
    },
    /// A client's job submission, with the channel for its outcome.
    Submit {
        submission: Box<Submission>,
        refuse_unless_fits: bool,
        reply: Reply<Result<Outcome, Denial>>,
    },
    /// A command to commit through Raft, other than a job submission.
    Write {
        command: Command,
        reply: Reply<Result<Outcome, Denial>>,
    },
    /// The garbage collector's request for the replicated state, to find the blobs still in use.
    BlobReferences(Reply<BlobReferences>),
    /// A request to transfer Raft leadership to another coordinator.
    TransferLeader,
    /// A request that the thread running the scheduler exit.
    Stop,
}

/// The outgoing side of a worker's connection. Dropping it closes the connection.
#[derive(Debug)]
pub(super) struct WorkerLink {
    /// Queue of commands to send to the worker.
    pub commands: mpsc::Sender<WorkerCommand>,
    /// Channel that closes the worker's connection with the reason sent on it.
    pub close: tokio::sync::oneshot::Sender<String>,
}

/// Capacity of the priority queue for consensus and log events. The Raft thread buffers any
/// overflow.
const PRIORITY_QUEUE_CAPACITY: usize = 1_024;

/// Handle for sending messages to the thread that owns the replicated state and the scheduler.
#[derive(Debug, Clone)]
pub(super) struct Inbox {
    sender: mpsc::Sender<Message>,
    /// Priority queue for consensus and log events. The main queue is FIFO, so committed entries
    /// would otherwise wait behind thousands of clients.
    priority: mpsc::Sender<Event>,
    /// Receiver of the queue of Raft events; `None` once the scheduler's thread has taken it.
    first_events: Arc<Mutex<Option<mpsc::Receiver<Event>>>>,
    next_connection: Arc<AtomicU64>,
    /// Index of the last Raft log entry applied to the replicated state.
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

    /// Returns a watch channel that holds the index of the last applied Raft log entry.
    pub(super) fn applied(&self) -> watch::Receiver<u64> {
        self.applied.subscribe()
    }

    /// Notifies watchers of the index of the last applied Raft log entry.
    pub(super) fn set_applied(&self, index: u64) {
        self.applied
            .send_if_modified(|known| std::mem::replace(known, index) != index);
    }

    /// Takes the receiver of the queue for Raft and log events. Fails if called twice.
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

    /// Sends a message to the leader thread, waiting for capacity. Returns `false` if it has
    /// exited.
    pub(super) async fn send(&self, message: Message) -> bool {
        self.sender.send(message).await.is_ok()
    }

    /// Sends a message to the leader thread without waiting; `false` if its queue is full or
    /// closed.
    pub(super) fn try_send(&self, message: Message) -> bool {
        self.sender.try_send(message).is_ok()
    }

    /// Queues a Raft or log event ahead of client messages; returns it if the queue is full.
    pub(super) fn try_send_priority(&self, event: Event) -> anyhow::Result<Option<Box<Event>>> {
        match self.priority.try_send(event) {
            Ok(()) => Ok(None),
            Err(mpsc::error::TrySendError::Full(event)) => Ok(Some(Box::new(event))),
            Err(mpsc::error::TrySendError::Closed(_)) => {
                anyhow::bail!("the leader thread has ended")
            }
        }
    }

    /// Queues a Raft or log event ahead of client messages, blocking until there is capacity. Must
    /// not be called from async code.
    pub(super) fn send_priority(&self, event: Event) -> Result<(), mpsc::error::SendError<()>> {
        self.priority
            .blocking_send(event)
            .map_err(|_| mpsc::error::SendError(()))
    }

    /// Runs a read-only query against the cluster state and waits for its result.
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

    /// Proposes a command to the Raft log and waits until it is committed.
    pub(super) async fn write(&self, command: Command) -> Result<Outcome, Denial> {
        let (reply, outcome) = tokio::sync::oneshot::channel();
        self.send(Message::Write { command, reply }).await;
        outcome.await.unwrap_or_else(|_| Err(stopping()))
    }

    /// Returns the encoded replicated state for blob garbage collection, or `None` if the leader
    /// thread has exited. Blocks, so it must not be called from async code.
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

/// This coordinator's view of leadership, membership and access rights, for connection handlers.
#[derive(Debug, Clone, Default)]
pub(super) struct NodeStatus {
    /// Whether this coordinator won the election, even if it is not yet ready to serve.
    pub is_elected: bool,
    /// Whether this coordinator is the leader and ready to serve.
    pub is_leader: bool,
    /// Coordinators in the Raft group by member ID, according to the replicated state.
    pub members: BTreeMap<u64, Member>,
    /// Member ID that the next coordinator added to the Raft group will get.
    pub next_member: u64,
    /// Node IDs in the current Raft configuration; empty until it is known.
    pub nodes: BTreeSet<u64>,
    /// Roles and names whose certificates are revoked.
    pub revoked: BTreeSet<(Role, String)>,
    pub revocations: u64,
    /// User who owns the jobs submitted with a certificate (role, name), if not that name itself.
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
    /// Clock of the replicated state machine, against which the age of blobs is measured.
    pub time: SystemTime,
    /// Serialized replicated state, which garbage collection scans for blob digests.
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
