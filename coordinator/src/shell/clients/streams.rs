//! Handlers of client requests with streaming responses: job status, logs, events and blobs.

use super::{FOLLOW_INTERVAL, Request, RequestError};
use crate::leader::{Query, QueryResult};
use evoring_protocol::client::{ClientReply, EventCursor};
use evoring_protocol::event::{Event, EventKind};
use evoring_protocol::{Digest, ErrorCode, JobId, RemoteError, Role, limits};
use futures::StreamExt as _;
use std::time::Duration;

/// Maximum interval between polls for a job's responses; each poll marks its client as alive.
const LISTEN_INTERVAL: Duration = Duration::from_secs(1);

/// Redacts the checkpoint digest from an event, because knowing a digest is enough to download the
/// blob.
fn without_digest(mut event: Event) -> Event {
    if let EventKind::Checkpointed { digest, .. } = &mut event.kind {
        *digest = Digest([0; 32]);
    }
    event
}

impl Request {
    pub(super) async fn follow(&mut self, job: JobId) -> Result<(), RequestError> {
        let mut interval = tokio::time::interval(FOLLOW_INTERVAL);
        let mut last = None;
        loop {
            interval.tick().await;
            let ClientReply::Job(view) = self.query(Query::Job(job)).await? else {
                continue;
            };
            if last.as_ref() != Some(&view) {
                self.send_follower(&ClientReply::Job(view.clone())).await?;
            }
            if view.status.is_final() {
                return Ok(());
            }
            last = Some(view);
        }
    }

    /// Streams the messages that a job sends to its client, as they are committed to the Raft log.
    pub(super) async fn subscribe(
        &mut self,
        job: JobId,
        mut after: u64,
    ) -> Result<(), RequestError> {
        let mut applied = self.clients.inbox.applied();
        // Each query marks the client as present, so stop querying once it has disconnected.
        while !self.connection.is_closed() {
            applied.mark_unchanged();
            let question = Query::JobResponses { job, after };
            let QueryResult::JobResponses(Some((first, answers))) =
                self.clients.inbox.query(question).await?
            else {
                // The job has ended; send its final state.
                let reply = self.query(Query::Job(job)).await?;
                return Ok(self.send(&reply).await?);
            };
            if answers.is_empty() {
                // Poll periodically even without new entries, to show that the client is still
                // subscribed.
                let _ = tokio::time::timeout(LISTEN_INTERVAL, applied.changed()).await;
                continue;
            }
            after = first + answers.len() as u64 - 1;
            self.send(&ClientReply::JobResponses {
                first,
                responses: answers,
            })
            .await?;
        }
        Ok(())
    }

    pub(super) async fn events(
        &mut self,
        from: u64,
        follow: bool,
        of: Option<EventCursor>,
    ) -> Result<(), RequestError> {
        let mut last = self.clients.events.last();
        let mut status = self.clients.status.clone();
        let name = self.clients.name.clone();
        let mut next = match of {
            Some(place) if place.coordinator != name => {
                self.clients.events.first_after(place.after)
            }
            _ => from,
        };
        // Only the leader serves events; each coordinator has its own event file.
        self.query(Query::Leadership).await?;
        loop {
            let newest = *last.borrow_and_update();
            while next <= newest {
                let page = self.clients.events.page(next);
                let Some(end) = page.last() else { break };
                next = end.number + 1;
                let page = match self.role() {
                    Role::Operator => page,
                    _ => page.into_iter().map(without_digest).collect(),
                };
                let reply = ClientReply::Events {
                    coordinator: name.clone(),
                    events: page,
                };
                self.send_follower(&reply).await?;
            }
            if !follow {
                return Ok(());
            }
            tokio::select! {
                biased;
                changed = last.changed() => if changed.is_err() {
                    return Ok(());
                },
                _ = status.wait_for(|status| !status.is_leader) => {
                    return Err(RequestError::Redirect(None));
                }
            }
        }
    }

    pub(super) async fn logs(&mut self, job: JobId, follow: bool) -> Result<(), RequestError> {
        let mut changed = self.clients.logs.changed();
        let mut next = 0;
        loop {
            // Query the status before reading, so that all lines logged before the job ended are
            // sent.
            let ClientReply::Job(view) = self.query(Query::Job(job)).await? else {
                return Ok(());
            };
            changed.mark_unchanged();
            loop {
                let (lines, end) = self.clients.logs.page(job, next);
                next = end;
                if lines.is_empty() {
                    break;
                }
                self.send_follower(&ClientReply::LogLines(lines)).await?;
            }
            if !follow || view.status.is_final() {
                return Ok(());
            }
            // Poll with a timeout, because a job may end without logging another line.
            let _ = tokio::time::timeout(Duration::from_secs(1), changed.changed()).await;
        }
    }

    pub(super) async fn blob(&mut self, digest: Digest) -> Result<(), RequestError> {
        // Other coordinators read from the local store, whether or not this one is the leader.
        let is_copied = self.role() == Role::Coordinator;
        let pending = match is_copied {
            true => QueryResult::PendingBlob(None),
            false => {
                let question = Query::PendingBlob(digest);
                self.clients.inbox.query(question).await?
            }
        };
        if let QueryResult::PendingBlob(Some(bytes)) = pending {
            self.send(&ClientReply::BlobStart {
                bytes: bytes.len() as u64,
            })
            .await?;
            for chunk in bytes.chunks(limits::BLOB_CHUNK_BYTES) {
                self.send(&ClientReply::BlobChunk(chunk.to_vec())).await?;
            }
            return Ok(());
        }
        let internal = |error: &dyn std::fmt::Display| {
            RemoteError::new(ErrorCode::Internal, format!("blob {digest}: {error}"))
        };
        let found = match is_copied {
            true => self.clients.blobs.get(digest).await,
            false => self.clients.blobs.find(digest).await,
        };
        let found = found.map_err(|error| internal(&format!("{error:#}")))?;
        let Some(mut download) = found else {
            return Err(RemoteError::new(
                ErrorCode::NotFound,
                format!("no blob {digest} in the blob store"),
            )
            .into());
        };
        self.send(&ClientReply::BlobStart {
            bytes: download.bytes,
        })
        .await?;
        while let Some(piece) = download.pieces.next().await {
            let piece = piece.map_err(|error| internal(&error))?;
            for chunk in piece.chunks(limits::BLOB_CHUNK_BYTES) {
                self.send(&ClientReply::BlobChunk(chunk.to_vec())).await?;
            }
        }
        Ok(())
    }
}
