//! Joining a group: a coordinator without a member ID waits for a leader to assign one.

use super::member_file::{self, Membership};
use super::peers::first_message;
use evoring_protocol::peer::{PeerMessage, PeerRefusal, PeerReply};
use evoring_protocol::transport::{Connection, Listener, Role, TransportError};
use std::path::Path;
use std::time::Duration;
use tokio::sync::{mpsc, oneshot};

/// Time that a rejected peer gets to read the reason before the connection is closed.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(1);
const WAITS: &str = "this coordinator is waiting to join a group";

/// Waits for a Raft leader to add this coordinator to its group, and persists the assigned member
/// ID. Returns `None` if shutdown is requested first.
pub(super) async fn wait(
    listener: &mut Listener,
    folder: &Path,
    end: &mut oneshot::Receiver<String>,
) -> anyhow::Result<Option<Membership>> {
    let (told, mut words) = mpsc::channel(1);
    loop {
        tokio::select! {
            biased;
            _ = &mut *end => return Ok(None),
            Some((membership, connection, sender)) = words.recv() => {
                let (membership, connection): (Membership, Connection) = (membership, connection);
                let mut sender: evoring_protocol::transport::Sender = sender;
                member_file::write(folder, &membership)?;
                tracing::info!(group = %membership.group, id = membership.id, "joined a group");
                // Best effort: the leader reconnects anyway, and this reply only saves it one
                // attempt.
                let _ = sender.send(&PeerReply::Welcome).await;
                sender.finish();
                drop(connection);
                return Ok(Some(membership));
            }
            accepted = listener.accept() => match accepted {
                Some(Ok(connection)) if connection.peer().role == Role::Coordinator => {
                    let told = told.clone();
                    tokio::spawn(async move {
                        if let Err(error) = handle_peer(connection, told).await {
                            tracing::debug!(%error, "peer connection closed");
                        }
                    });
                }
                Some(Ok(connection)) => connection.close(WAITS),
                Some(Err(error)) => tracing::warn!(%error, "connection rejected"),
                None => anyhow::bail!("the listener at {} closed", listener.local_addr()),
            },
        }
    }
}

type JoinOffer = (Membership, Connection, evoring_protocol::transport::Sender);

async fn handle_peer(
    connection: Connection,
    told: mpsc::Sender<JoinOffer>,
) -> Result<(), TransportError> {
    let Some((mut sender, _receiver, first)) = first_message(&connection, None).await? else {
        connection.close(WAITS);
        return Ok(());
    };
    let message = match first {
        PeerMessage::Join(hello) => {
            let membership = Membership {
                group: hello.group,
                id: hello.to,
            };
            // Only the first join message counts; the process continues as that member.
            let _ = told.send((membership, connection, sender)).await;
            return Ok(());
        }
        PeerMessage::Hello(hello) => format!(
            "{WAITS}: it is not member {}, whose disk was lost; remove that member and add this process again",
            hello.to
        ),
        _ => WAITS.to_owned(),
    };
    let refusal = PeerRefusal::WrongId;
    sender
        .send(&PeerReply::Refused {
            refusal,
            message: message.clone(),
        })
        .await?;
    sender.finish();
    let _ = tokio::time::timeout(CLOSE_TIMEOUT, connection.closed()).await;
    connection.close(&message);
    Ok(())
}
