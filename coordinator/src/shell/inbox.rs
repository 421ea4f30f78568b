//! The interface of the leader thread: the channel into it, and the status that it publishes.

use super::Reply;
use crate::leader::{Answer, CoordinatorCore, Denial, Event, Question};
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

/// What the thread is told.
#[derive(Debug)]
pub(super) enum Message {
    /// Something for the leader.
    Event(Event),
    /// A worker's connection began; commands go into its queue.
    Connected {
        connection: ConnectionId,
        link: WorkerLink,
    },
    /// A question.
    Ask {
        question: Question,
        reply: Reply<Result<Answer, Denial>>,
    },
    /// A job.
    Submit {
        submission: Box<Submission>,
        refuse_unless_fits: bool,
        reply: Reply<Result<Outcome, Denial>>,
    },
    /// Something else to write.
    Write {
        command: Command,
        reply: Reply<Result<Outcome, Denial>>,
    },
    /// Which blobs the state names.
    Naming(Reply<Naming>),
    /// Somebody else shall lead.
    HandOver,
    /// The process ends.
    Stop,
}

/// The outgoing side of a worker's connection. Dropping it ends the connection.
#[derive(Debug)]
pub(super) struct WorkerLink {
    /// Commands that wait for the network.
    pub commands: mpsc::Sender<WorkerCommand>,
    /// Takes the reason when the connection shall end.
    pub close: tokio::sync::oneshot::Sender<String>,
}

/// What consensus and the log say that waits for the thread; consensus keeps what comes beyond that.
const FIRST: usize = 1_024;

/// Sends messages to the thread.
#[derive(Debug, Clone)]
pub(super) struct Inbox {
    sender: mpsc::Sender<Message>,
    /// For consensus and the log. Free places of the other queue go to those who wait for one, so
    /// that what the group decided would come after thousands of clients.
    first: mpsc::Sender<Event>,
    /// The other end, until the thread takes it.
    first_events: Arc<Mutex<Option<mpsc::Receiver<Event>>>>,
    next_connection: Arc<AtomicU64>,
    /// Index of the last entry that the thread has applied.
    applied: watch::Sender<u64>,
}

impl Inbox {
    pub(super) fn new(sender: mpsc::Sender<Message>) -> Self {
        let (first, first_events) = mpsc::channel(FIRST);
        Self {
            sender,
            first,
            first_events: Arc::new(Mutex::new(Some(first_events))),
            next_connection: Arc::new(AtomicU64::new(1)),
            applied: watch::channel(0).0,
        }
    }

    /// Changes with each entry that is applied.
    pub(super) fn applied(&self) -> watch::Receiver<u64> {
        self.applied.subscribe()
    }

    /// Publishes the index of the last applied entry.
    pub(super) fn set_applied(&self, index: u64) {
        self.applied
            .send_if_modified(|known| std::mem::replace(known, index) != index);
    }

    /// What comes before all messages: for the thread, once.
    pub(super) fn first_events(&self) -> anyhow::Result<mpsc::Receiver<Event>> {
        let mut events = self
            .first_events
            .lock()
            .unwrap_or_else(PoisonError::into_inner);
        events
            .take()
            .context("two threads want to be the leader thread")
    }

    /// A name for a new connection.
    pub(super) fn connection(&self) -> ConnectionId {
        ConnectionId(self.next_connection.fetch_add(1, Ordering::Relaxed))
    }

    /// Waits for room; false if the thread has ended.
    pub(super) async fn send(&self, message: Message) -> bool {
        self.sender.send(message).await.is_ok()
    }

    /// Sends if there is room; false if there is none.
    pub(super) fn offer(&self, message: Message) -> bool {
        self.sender.try_send(message).is_ok()
    }

    /// Sends before all messages, if there is room; gives the event back if there is none.
    pub(super) fn try_first(&self, event: Event) -> anyhow::Result<Option<Box<Event>>> {
        match self.first.try_send(event) {
            Ok(()) => Ok(None),
            Err(mpsc::error::TrySendError::Full(event)) => Ok(Some(Box::new(event))),
            Err(mpsc::error::TrySendError::Closed(_)) => {
                anyhow::bail!("the leader thread has ended")
            }
        }
    }

    /// Sends before all messages; waits for room, on a thread of its own.
    pub(super) fn send_first(&self, event: Event) -> Result<(), mpsc::error::SendError<()>> {
        self.first
            .blocking_send(event)
            .map_err(|_| mpsc::error::SendError(()))
    }

    /// Asks a question.
    pub(super) async fn ask(&self, question: Question) -> Result<Answer, Denial> {
        let (reply, answer) = tokio::sync::oneshot::channel();
        self.send(Message::Ask { question, reply }).await;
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

    /// Writes something and waits until that is durable.
    pub(super) async fn write(&self, command: Command) -> Result<Outcome, Denial> {
        let (reply, outcome) = tokio::sync::oneshot::channel();
        self.send(Message::Write { command, reply }).await;
        outcome.await.unwrap_or_else(|_| Err(stopping()))
    }

    /// Asks which blobs the state names, on a thread of its own; `None` if the leader thread has ended.
    pub(super) fn naming(&self) -> Option<Naming> {
        let (reply, naming) = tokio::sync::oneshot::channel();
        self.sender.blocking_send(Message::Naming(reply)).ok()?;
        naming.blocking_recv().ok()
    }

    /// Tells the thread to end, after what it has been told before.
    pub(super) fn stop(&self) {
        let sender = self.sender.clone();
        tokio::spawn(async move { sender.send(Message::Stop).await });
    }
}

fn stopping() -> Denial {
    let message = "the coordinator stops; ask again when it is back";
    RemoteError::new(ErrorCode::NotReady, message).into()
}

/// What connections need to know of the leader thread's state at any time.
#[derive(Debug, Clone, Default)]
pub(super) struct NodeStatus {
    /// This coordinator was elected, and is the leader or becoming it.
    pub is_elected: bool,
    /// This coordinator leads.
    pub leads: bool,
    /// Members, as of what is applied.
    pub members: BTreeMap<u64, Member>,
    /// Lowest id that was never given.
    pub next_member: u64,
    /// Nodes of the membership in force; empty before it is known.
    pub nodes: BTreeSet<u64>,
    /// Roles and names whose certificates are good for nothing any more.
    pub revoked: BTreeSet<(Role, String)>,
    pub revocations: u64,
    /// For whom those submit who do it for another name than their own.
    pub owners: BTreeMap<(Role, String), String>,
}

impl NodeStatus {
    pub(super) fn of(leader: &CoordinatorCore) -> Self {
        let state = leader.state();
        Self {
            is_elected: leader.is_elected(),
            leads: leader.scheduler().is_some(),
            members: state.members().clone(),
            next_member: state.next_member(),
            nodes: leader.nodes(),
            revoked: state.access().revoked(),
            revocations: state.access().revocations(),
            owners: state.owners().members().clone(),
        }
    }

    /// Whether the member of this id was removed, and has left the membership in force: its vote may
    /// be needed until then.
    pub(super) fn has_left(&self, id: u64) -> bool {
        let is_known = !self.nodes.is_empty() && id < self.next_member;
        is_known && !self.members.contains_key(&id) && !self.nodes.contains(&id)
    }
}

/// What the leader thread says of the state.
#[derive(Debug)]
pub(super) struct Naming {
    /// Replicated time.
    pub time: SystemTime,
    /// The state, encoded.
    pub state: Vec<u8>,
    /// What jobs have left behind.
    pub artifacts: Vec<Digest>,
}

impl Naming {
    pub(super) fn of(state: &State) -> Self {
        let artifacts = state.jobs().values().flat_map(|job| &job.artifacts);
        Self {
            time: SystemTime::UNIX_EPOCH + Duration::from_millis(state.time_ms()),
            state: state.encode(),
            artifacts: artifacts.map(|(_, digest)| *digest).collect(),
        }
    }
}
