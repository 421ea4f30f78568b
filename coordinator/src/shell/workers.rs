//! Serves one worker's connection, which has a single bidirectional stream.

use super::inbox::{Inbox, Message, WorkerLink};
use crate::leader::Event;
use crate::scheduler::ConnectionId;
use evoring_protocol::codec::{CodecError, FrameKind};
use evoring_protocol::transport::{Connection, Receiver, Sender, TransportError};
use evoring_protocol::worker::{Hello, WorkerCommand, WorkerReport};
use evoring_protocol::{ErrorCode, RemoteError};
use std::time::Duration;
use tokio::sync::{mpsc, oneshot, watch};
use tokio::task::JoinHandle;

/// Time limit for a newly connected worker to send its handshake message.
const HELLO_TIMEOUT: Duration = Duration::from_secs(10);
/// Maximum number of messages from one worker that wait to be forwarded to the scheduler.
const REPORT_QUEUE_CAPACITY: usize = 64;
/// Error message for the holder of a revoked certificate.
pub(super) const REVOKED: &str = "this certificate was revoked; join again with a new token";
/// Maximum number of commands queued for one worker; a worker that exceeds it is disconnected.
const COMMAND_QUEUE_CAPACITY: usize = 1_024;
/// Time that a rejected worker gets to read the reason before the connection is closed.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(1);

/// A worker connection that has completed its handshake.
struct Session {
    hello: Hello,
    reports: mpsc::Receiver<Result<WorkerReport, TransportError>>,
    commands: mpsc::Sender<WorkerCommand>,
    writer: JoinHandle<Result<(), TransportError>>,
}

/// Relays messages between a worker and the scheduler until either side closes the connection.
pub(super) async fn serve(
    id: ConnectionId,
    connection: Connection,
    (sender, receiver): (Sender, Receiver),
    inbox: Inbox,
    mut stopped: watch::Receiver<bool>,
) {
    let Some(Session {
        hello,
        mut reports,
        commands,
        writer,
    }) = greet(&connection, sender, receiver).await
    else {
        return;
    };
    let (close, closed) = oneshot::channel();
    let link = WorkerLink {
        commands: commands.clone(),
        close,
    };
    if !inbox
        .send(Message::Connected {
            connection: id,
            link,
        })
        .await
        || !inbox
            .send(Message::Event(Event::Hello {
                connection: id,
                hello,
            }))
            .await
    {
        return;
    }
    let reason = tokio::select! {
        biased;
        _ = stopped.wait_for(|stopped| *stopped) => ClosedBy::Local("the coordinator is shutting down".to_owned()),
        reason = closed => ClosedBy::Local(reason.unwrap_or_else(|_| "the coordinator is shutting down".to_owned())),
        reason = forward(&mut reports, &inbox, id) => ClosedBy::Remote(reason),
        outcome = writer => ClosedBy::Remote(match outcome {
            Ok(Err(error)) => error.to_string(),
            Ok(Ok(())) | Err(_) => "the stream to the agent closed".to_owned(),
        }),
    };
    match reason {
        ClosedBy::Local(reason) => finish_and_close(&connection, commands, &reason).await,
        ClosedBy::Remote(reason) => {
            let event = Event::Disconnected {
                connection: id,
                reason: reason.clone(),
            };
            inbox.send(Message::Event(event)).await;
            connection.close(&reason);
        }
    }
}

/// Waits for a worker's handshake, and rejects it if its name does not match its certificate.
async fn greet(connection: &Connection, sender: Sender, receiver: Receiver) -> Option<Session> {
    let peer = connection.peer();
    let mut reports = receiver.into_queue::<WorkerReport>(REPORT_QUEUE_CAPACITY);
    let Ok(first) = tokio::time::timeout(HELLO_TIMEOUT, reports.recv()).await else {
        connection.close("timed out waiting for the hello");
        return None;
    };
    let (commands, writer) = sender.into_queue::<WorkerCommand>(COMMAND_QUEUE_CAPACITY);
    let error = match first {
        Some(Ok(WorkerReport::Hello(hello)))
            if [hello.worker.as_str(), hello.worker.machine()].contains(&peer.name.as_str()) =>
        {
            return Some(Session {
                hello,
                reports,
                commands,
                writer,
            });
        }
        Some(Ok(WorkerReport::Hello(hello))) => {
            let message = format!(
                "the agent's name is {}, but its certificate is for {}",
                hello.worker, peer.name
            );
            RemoteError::new(ErrorCode::Forbidden, message)
        }
        Some(Ok(_)) => RemoteError::new(
            ErrorCode::Invalid,
            "the first message of an agent must be its hello",
        ),
        Some(Err(error)) => RemoteError::new(ErrorCode::Invalid, error.to_string()),
        None => RemoteError::new(
            ErrorCode::Invalid,
            "the agent closed its stream without a hello",
        ),
    };
    tracing::warn!(%peer, %error, "worker rejected");
    let reason = error.message.clone();
    // An agent that does not read the reply is disconnected below anyway.
    let _ = commands.send(WorkerCommand::Refuse(error)).await;
    finish_and_close(connection, commands, &reason).await;
    None
}

/// Sends a permanent rejection to a worker whose certificate was revoked.
pub(super) async fn refuse_revoked(connection: &Connection) {
    let Ok(Ok((sender, _reports))) = tokio::time::timeout(HELLO_TIMEOUT, connection.accept()).await
    else {
        return;
    };
    let (commands, _writer) = sender.into_queue::<WorkerCommand>(1);
    let error = RemoteError::new(ErrorCode::Forbidden, REVOKED);
    let _ = commands.send(WorkerCommand::Refuse(error)).await;
    finish_and_close(connection, commands, REVOKED).await;
}

/// Returns whether `error` was caused by an unexpected frame of this `kind`.
pub(super) fn is_kind(error: &TransportError, kind: FrameKind) -> bool {
    matches!(
        error,
        TransportError::Codec { source: CodecError::WrongKind { got, .. }, .. } if *got == kind as u8
    )
}

/// The side that closed a connection, with the reason.
enum ClosedBy {
    Local(String),
    Remote(String),
}

/// Forwards a worker's messages to the scheduler until its stream closes, and returns why.
async fn forward(
    reports: &mut mpsc::Receiver<Result<WorkerReport, TransportError>>,
    inbox: &Inbox,
    connection: ConnectionId,
) -> String {
    loop {
        match reports.recv().await {
            Some(Ok(report)) => {
                if !inbox
                    .send(Message::Event(Event::Report { connection, report }))
                    .await
                {
                    return "the coordinator is shutting down".to_owned();
                }
            }
            Some(Err(error)) => return error.to_string(),
            None => return "the agent closed its stream".to_owned(),
        }
    }
}

/// Gives a worker time to read the commands queued for it, then closes its connection.
async fn finish_and_close(
    connection: &Connection,
    commands: mpsc::Sender<WorkerCommand>,
    reason: &str,
) {
    // Dropping the last sender finishes the stream.
    drop(commands);
    let _ = tokio::time::timeout(CLOSE_TIMEOUT, connection.closed()).await;
    connection.close(reason);
}
