//! Messages between coordinators and the handshake by which a host joins the group.

use super::counters::Sometimes;
use super::hosts::DownReason;
use super::invariants::CheckResult;
use super::process::{Input, Process};
use super::world::{MS, ProcessEvent, SECOND, SimEvent, World};
use evoring_coordinator::consensus::{self, StopReason};
use evoring_coordinator::leader;
use evoring_protocol::peer::PeerHealth;
use raft::eraftpb::{Message, Snapshot, SnapshotMetadata};

/// Timeout after which an unresponsive peer connection fails.
const PEER_TIMEOUT_US: u64 = SECOND;
/// Probability (parts per million) that the sender detects a lost message.
const LOSS_DETECTION_PPM: u64 = 50_000;
/// Snapshot transfer rate in bytes per millisecond.
const SNAPSHOT_BYTES_PER_MS: u64 = 50_000;

/// A simulated message between coordinators.
#[derive(Debug)]
pub(super) enum PeerPacket {
    /// A Raft message and its sender's member ID.
    Raft(u64, Box<Message>),
    /// A complete snapshot: sender's member ID, message, sender's host index and boot ID.
    Snapshot(u64, Box<Message>, usize, u64),
    /// A handshake sent to a member or to a host that is about to join.
    Hello(Box<PeerHello>),
    /// Handshake response confirming that the intended member was reached.
    Welcome(u64),
    /// Notifies the recipient that it was removed from the group.
    Removed,
}

/// Handshake between coordinators, including the sender's health.
#[derive(Debug, Clone)]
pub(super) struct PeerHello {
    pub from: u64,
    pub from_host: usize,
    pub to: u64,
    /// Name of the intended recipient.
    pub name: String,
    /// Whether the recipient has already joined, according to the sender.
    pub has_joined: bool,
    pub health: PeerHealth,
}

impl World {
    pub(super) fn send_raft(&mut self, index: usize, message: Box<Message>) {
        let (from, to) = (message.from, message.to);
        let boot = self.hosts[index].boot();
        let receiver = self.host_of(to);
        let is_up = receiver.is_some_and(|host| self.hosts[host].process.is_some());
        let Some(receiver) = receiver.filter(|_| is_up) else {
            if self.rng.chance(LOSS_DETECTION_PPM) {
                self.schedule_for_process(
                    PEER_TIMEOUT_US,
                    index,
                    boot,
                    ProcessEvent::Unreachable(to),
                );
            }
            return;
        };
        let times = self.network.route(
            self.node_address(index),
            self.node_address(receiver),
            &mut self.rng,
            &mut self.checker.counters,
        );
        let [first, twin] = times;
        if let Some(time) = twin {
            let copy = message.clone();
            self.after(time, SimEvent::Peer(receiver, PeerPacket::Raft(from, copy)));
        }
        match first {
            Some(time) => {
                self.after(
                    time,
                    SimEvent::Peer(receiver, PeerPacket::Raft(from, message)),
                );
            }
            None if self.rng.chance(LOSS_DETECTION_PPM) => {
                self.schedule_for_process(
                    PEER_TIMEOUT_US,
                    index,
                    boot,
                    ProcessEvent::Unreachable(to),
                );
            }
            None => {}
        }
    }

    pub(super) fn send_snapshot(&mut self, index: usize, mut message: Box<Message>) {
        let to = message.to;
        let host = &self.hosts[index];
        let boot = host.boot();
        let record = host.process.as_ref().and_then(|process| process.snapshot());
        let receiver = self.host_of(to);
        let (Some(record), Some(receiver)) = (record, receiver) else {
            self.schedule_for_process(
                PEER_TIMEOUT_US,
                index,
                boot,
                ProcessEvent::SnapshotSent(to, false),
            );
            return;
        };
        message.snapshot = Some(Snapshot {
            data: record.data.clone(),
            metadata: Some(SnapshotMetadata {
                conf_state: Some(record.membership.clone()),
                index: record.index,
                term: record.term,
            }),
        });
        let size_ms = record.data.len() as u64 / SNAPSHOT_BYTES_PER_MS;
        let (from, to_place) = (self.node_address(index), self.node_address(receiver));
        let is_lost = self.network.is_cut(from, to_place)
            || self.rng.chance(self.network.conditions.loss * 4);
        if is_lost {
            self.checker.counters.hit(Sometimes::SnapshotLost);
            self.schedule_for_process(
                PEER_TIMEOUT_US,
                index,
                boot,
                ProcessEvent::SnapshotSent(to, false),
            );
            return;
        }
        let late = self.rng.chance(self.network.conditions.reordering * 4);
        let extra = if late { 2 * SECOND } else { 20 * MS };
        let delay = self.network.delay(&mut self.rng) * 2 + size_ms * MS + self.rng.below(extra);
        let note = PeerPacket::Snapshot(message.from, message, index, boot);
        self.after(delay, SimEvent::Peer(receiver, note));
    }

    pub(super) fn broadcast_health(&mut self, index: usize) {
        let Some(process) = &self.hosts[index].process else {
            return;
        };
        let (from, health) = (process.config.id, process.health());
        // Only the leader is certain to have applied the entry that marks an ID as used.
        let may_invite = process.leader.scheduler().is_some();
        let members = process.leader.state().members();
        let others: Vec<_> = members
            .iter()
            .filter(|(id, member)| **id != from && (member.has_joined || may_invite))
            .map(|(id, member)| (*id, member.clone()))
            .collect();
        for (to, member) in others {
            let Some(receiver) = self.host_at(&member.address) else {
                continue;
            };
            let hello = PeerHello {
                from,
                from_host: index,
                to,
                name: member.name,
                has_joined: member.has_joined,
                health: health.clone(),
            };
            self.send_note(index, receiver, || {
                PeerPacket::Hello(Box::new(hello.clone()))
            });
        }
    }

    pub(super) fn handle_peer_packet(&mut self, index: usize, note: PeerPacket) -> CheckResult {
        match note {
            PeerPacket::Raft(from, message) => self.raft_arrives(index, from, message),
            PeerPacket::Snapshot(from, message, sender, boot) => {
                let to = message.to;
                let was_up = self.hosts[index].process.is_some();
                self.raft_arrives(index, from, message)?;
                let back = self
                    .network
                    .is_cut(self.node_address(index), self.node_address(sender));
                let arrived = was_up && !back;
                let wait = if arrived { MS } else { PEER_TIMEOUT_US };
                self.schedule_for_process(
                    wait,
                    sender,
                    boot,
                    ProcessEvent::SnapshotSent(to, arrived),
                );
                Ok(())
            }
            PeerPacket::Hello(hello) => self.hello_arrives(index, &hello),
            PeerPacket::Welcome(id) => self.feed(index, Input::Lead(leader::Event::Joined { id })),
            PeerPacket::Removed => self.was_removed(index),
        }
    }

    fn raft_arrives(&mut self, index: usize, from: u64, message: Box<Message>) -> CheckResult {
        let host = &self.hosts[index];
        let Some(process) = host
            .process
            .as_ref()
            .filter(|_| host.id == Some(message.to))
        else {
            return Ok(());
        };
        if has_left(process, from) {
            self.refuse_removed(index, from);
            return Ok(());
        }
        self.feed(
            index,
            Input::Raft(consensus::Event::Receive { from, message }),
        )
    }

    /// Notifies a removed member of its removal.
    fn refuse_removed(&mut self, index: usize, from: u64) {
        if let Some(sender) = self.host_of(from) {
            self.send_note(index, sender, || PeerPacket::Removed);
        }
    }

    fn was_removed(&mut self, index: usize) -> CheckResult {
        match self.hosts[index].process {
            Some(_) => self.stopped(index, &StopReason::Removed),
            None => Ok(()),
        }
    }

    fn hello_arrives(&mut self, index: usize, hello: &PeerHello) -> CheckResult {
        let host = &mut self.hosts[index];
        let may_join = host.id.is_none() && host.absence == DownReason::Spare && !hello.has_joined;
        if may_join && host.name == hello.name {
            host.id = Some(hello.to);
            host.absence = DownReason::Down;
            self.checker.membership.taken(hello.to)?;
            self.checker.counters.hit(Sometimes::MemberAdded);
            self.start_host(index)?;
        }
        let host = &self.hosts[index];
        let Some(process) = host.process.as_ref().filter(|_| host.id == Some(hello.to)) else {
            return Ok(());
        };
        if has_left(process, hello.from) {
            self.refuse_removed(index, hello.from);
            return Ok(());
        }
        let (id, health) = (hello.from, hello.health.clone());
        let to = hello.to;
        self.send_note(index, hello.from_host, || PeerPacket::Welcome(to));
        self.feed(index, Input::Lead(leader::Event::Health { id, health }))
    }
}

/// Returns whether a member was removed and has also left the Raft configuration. Until then its
/// vote may be needed to commit the removal.
fn has_left(process: &Process, id: u64) -> bool {
    let membership = process.consensus.membership();
    let present = [
        &membership.voters,
        &membership.voters_outgoing,
        &membership.learners,
        &membership.learners_next,
    ];
    let is_present = present.into_iter().any(|nodes| nodes.contains(&id));
    process.leader.state().was_removed(id) && !is_present
}
