//! Raft transport between coordinators. Each one connects to every other member, sends only on its
//! outbound connections, and receives on inbound ones.
//!
//! - `PEER-1`: a Raft message is attributed to the member named in its connection's certificate.
//!   The name is checked again if the member's ID becomes known later.
//! - `PEER-2`: a process accepts only connections addressed to its own ID. One that lost its disk
//!   has no ID (see [`super::member_file`]).
//! - `PEER-3`: a member's registered address is tried first. The address that it advertises is used
//!   only if no coordinator with its name is found there.

mod incoming;
mod link;
mod queue;
mod warning_limiter;

pub(super) use incoming::{PeerServer, first_message, serve};
pub(super) use queue::Outgoing;
pub(super) use warning_limiter::WarningLimiter;

use super::inbox::{Inbox, NodeStatus};
use super::raft_inbox::{Input, RaftSender};
use crate::consensus;
use crate::state::Member;
use evoring_protocol::client::is_address;
use evoring_protocol::peer::{GroupId, PeerHealth};
use evoring_protocol::transport::Connector;
use link::Link;
use std::collections::BTreeMap;
use std::sync::Arc;
use tokio::sync::watch;

/// State shared by all outbound connections to other coordinators.
#[derive(Debug, Clone)]
pub(super) struct LinkContext {
    pub connector: Connector,
    pub group: GroupId,
    pub id: u64,
    /// Address at which peers reach this coordinator.
    pub address: String,
    pub raft: RaftSender,
    pub inbox: Inbox,
    /// Status of this coordinator, needed because only the leader assigns member IDs.
    pub status: watch::Receiver<Arc<NodeStatus>>,
    pub runtime: tokio::runtime::Handle,
}

/// Outbound connections to all other coordinators in the Raft group.
#[derive(Debug)]
pub(super) struct Links {
    common: LinkContext,
    links: BTreeMap<u64, Link>,
    /// Certificate name and address that each peer last advertised in its hello.
    hints: BTreeMap<u64, (String, String)>,
    health: watch::Sender<Option<PeerHealth>>,
}

impl Links {
    pub(super) fn new(common: LinkContext) -> Self {
        Self {
            common,
            links: BTreeMap::new(),
            hints: BTreeMap::new(),
            health: watch::channel(None).0,
        }
    }

    /// Queues a message for a peer. Returns `false` if its address is unknown or its queue is full.
    pub(super) fn send(&mut self, to: u64, outgoing: Outgoing) -> bool {
        if !self.links.contains_key(&to)
            && let Some((name, address)) = self.hints.get(&to).cloned()
        {
            self.start(to, name, address, true);
        }
        self.links.get(&to).is_some_and(|link| link.send(outgoing))
    }

    /// Records the address that another coordinator reported for itself. This node may be lagging
    /// and not know that peer, or the peer may have moved and be needed for the quorum that commits
    /// its new address (`PEER-3`).
    pub(super) fn hint(&mut self, id: u64, name: String, address: String) {
        const HINTS: usize = 2 * evoring_protocol::limits::MEMBERS;
        if id == self.common.id || !is_address(&address) {
            return;
        }
        let link = self.links.get(&id);
        if let Some(link) = link {
            link.advertised(&name, address.clone());
        }
        if link.is_some() || self.hints.len() < HINTS || self.hints.contains_key(&id) {
            self.hints.insert(id, (name, address));
        }
    }

    /// Creates or updates connections to the coordinators in `members`; see also [`Links::retain`].
    pub(super) fn set_members(&mut self, members: &BTreeMap<u64, Member>) {
        for (&id, member) in members {
            if id == self.common.id {
                continue;
            }
            let (name, address) = (member.name.clone(), member.address.clone());
            let is_known = self
                .links
                .get(&id)
                .is_some_and(|link| link.is_to(&name, &address, member.has_joined));
            if !is_known {
                self.start(id, name, address, member.has_joined);
            }
        }
    }

    /// Closes the connections to coordinators that have left the Raft group and its configuration.
    /// A leaving member stays connected until then, so that it learns of its removal.
    pub(super) fn retain(&mut self, is_wanted: impl Fn(u64) -> bool) {
        let unwanted = self.links.keys().copied().filter(|id| !is_wanted(*id));
        for id in unwanted.collect::<Vec<_>>() {
            self.close(id);
        }
        self.hints.retain(|&id, _| is_wanted(id));
    }

    /// Sets the health report that is sent to all peers.
    pub(super) fn set_health(&self, health: &PeerHealth) {
        self.health.send_replace(Some(health.clone()));
    }

    /// Closes a link and reports any queued snapshot as failed, because Raft pauses replication to
    /// a peer until it knows the snapshot's outcome.
    fn close(&mut self, id: u64) {
        if self.links.remove(&id).is_some() {
            let event = consensus::Event::SnapshotSent {
                to: id,
                arrived: false,
            };
            self.common.raft.send(Input::Core(event));
        }
    }

    fn start(&mut self, id: u64, name: String, address: String, has_joined: bool) {
        self.close(id);
        let hint = self.hints.get(&id).cloned();
        let link = Link::start(
            self.common.clone(),
            id,
            name,
            address,
            has_joined,
            self.health.subscribe(),
        );
        if let Some((name, address)) = hint {
            link.advertised(&name, address);
        }
        self.links.insert(id, link);
    }
}

#[cfg(test)]
mod incoming_tests;
#[cfg(test)]
mod tests;
