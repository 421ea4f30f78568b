//! Client requests for the status and membership of the coordinators' Raft group.

use super::{Client, RequestError, unexpected};
use crate::exit::Failure;
use evoring_protocol::client::{ClientReply, ClientRequest, ClusterView, LeaderHint, MemberView};
use std::time::Instant;

/// Returns the leader according to the coordinator that responded.
pub fn leader(view: &ClusterView) -> Option<&MemberView> {
    let leader = view.leader?;
    view.members.iter().find(|member| member.id == leader)
}

/// Returns whether a Raft group status came from the leader, which alone knows replication
/// progress.
pub fn is_from_leader(view: &ClusterView) -> bool {
    leader(view).is_some_and(|leader| leader.name == view.reported_by)
}

impl Client {
    /// Returns the Raft group's status from its leader, or else the most up-to-date status from
    /// another coordinator.
    pub async fn cluster(&mut self) -> Result<ClusterView, Failure> {
        let began = Instant::now();
        loop {
            match self.try_cluster().await {
                Ok(view) => return Ok(view),
                Err(error) => self.wait_or_fail(error, began).await?,
            }
        }
    }

    /// Fetches the Raft group's status like [`Client::cluster`], in one pass over the coordinators.
    pub async fn try_cluster(&mut self) -> Result<ClusterView, RequestError> {
        let mut best: Option<ClusterView> = None;
        // One attempt per coordinator, one for the last hint, and one for a stale hint.
        for _ in 0..self.access.coordinators() + 2 {
            let view = match self.try_request(&ClientRequest::Cluster).await {
                Ok(ClientReply::Cluster(view)) => *view,
                Ok(other) => return Err(RequestError::Permanent(unexpected("Cluster", &other))),
                Err(error) => return best.ok_or(error),
            };
            if is_from_leader(&view) {
                return Ok(view);
            }
            let leader = leader(&view).map(|leader| LeaderHint {
                name: leader.name.clone(),
                address: leader.address.clone(),
            });
            if let Some(asked) = self.address() {
                self.handle_error(&RequestError::NotLeader { asked, leader })
                    .await;
            }
            let knowledge = |view: &ClusterView| (!view.members.is_empty(), view.term, view.commit);
            if best
                .as_ref()
                .is_none_or(|best| knowledge(best) < knowledge(&view))
            {
                best = Some(view);
            }
        }
        best.ok_or_else(|| RequestError::unreachable("no coordinator responded"))
    }

    /// Sends a non-idempotent request, retrying only if it was definitely not executed. Returns
    /// `None` if the outcome is unknown.
    pub async fn request_at_most_once(
        &mut self,
        request: &ClientRequest,
    ) -> Result<Option<ClientReply>, Failure> {
        let began = Instant::now();
        loop {
            let error = match self.connection().await {
                Err(error) => error,
                Ok(current) => match self.request_on(current, request).await {
                    Ok(reply) => return Ok(Some(reply)),
                    Err(RequestError::Temporary(_)) => return Ok(None),
                    Err(error) => error,
                },
            };
            self.wait_or_fail(error, began).await?;
        }
    }
}
