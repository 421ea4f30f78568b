//! Membership of the coordinator group, and the log format version that all members support.
//!
//! - `GROUP-1`: node IDs are never reused. A coordinator that loses its disk rejoins as a new
//!   member.
//! - `GROUP-2`: the log format version only increases, and only to a version that every member has
//!   reported supporting. No entry uses a newer format than the active one.
//! - `GROUP-3`: a version of a job kind appears in the log only after every member has reported
//!   supporting it.

use super::{Outcome, State};
use evoring_protocol::ErrorCode;
#[cfg(evoring_injected_bugs)]
use evoring_protocol::injected_bugs::{InjectedBug, is_injected};
use evoring_protocol::limits::{KINDS, MEMBERS, TEXT_BYTES};
use evoring_protocol::peer::GroupId;
use serde::{Deserialize, Serialize};

/// Oldest log format version that this build supports.
pub const OLDEST_RECORDS: u16 = 11;
/// Newest log format version that this build reads.
pub const NEWEST_RECORDS: u16 = 11;
/// Fake future log format version for testing rolling upgrades. Its entries differ only in their
/// version byte, and a process rejects them unless it opts in with [`State::read_up_to`].
pub const TEST_NEXT_RECORDS: u16 = NEWEST_RECORDS + 1;

/// A member of the coordinator group.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Member {
    /// Name in the coordinator's certificate.
    pub name: String,
    /// Address of the coordinator as `HOST:PORT`.
    pub address: String,
    /// Whether the coordinator has persisted its node ID and may become a Raft voter.
    pub has_joined: bool,
}

impl State {
    /// Creates the replicated state of a new cluster whose only coordinator has node ID 1.
    pub fn bootstrap(group: GroupId, name: String, address: String) -> Self {
        let mut state = Self {
            group,
            ..Self::default()
        };
        state.members.insert(
            1,
            Member {
                name,
                address,
                has_joined: true,
            },
        );
        state.next_member = 2;
        state
    }

    /// Returns the ID of this cluster's Raft group.
    pub fn group(&self) -> GroupId {
        self.group
    }

    /// Returns the coordinators by Raft node ID, including those still joining.
    pub fn members(&self) -> &std::collections::BTreeMap<u64, Member> {
        &self.members
    }

    /// Returns the next unused node ID.
    pub fn next_member(&self) -> u64 {
        self.next_member
    }

    /// Returns whether the coordinator with this node ID was removed from the Raft group.
    pub fn was_removed(&self, id: u64) -> bool {
        id < self.next_member && !self.members.contains_key(&id)
    }

    /// Returns the active log format version (`GROUP-2`).
    pub fn version(&self) -> u16 {
        self.version
    }

    /// Returns whether every coordinator supports this job type (`GROUP-3`).
    pub fn accepts(&self, kind: &str) -> bool {
        self.kinds.contains(kind)
    }

    pub(super) fn accept_kinds(&mut self, kinds: Vec<String>) {
        let total = self.kinds.len() + kinds.len();
        if total <= KINDS {
            self.kinds.extend(kinds);
        }
    }

    pub(super) fn add_member(&mut self, name: String, address: String) -> Outcome {
        if let Some((&id, member)) = self.members.iter_mut().find(|(_, m)| m.name == name) {
            member.address = address;
            return Outcome::MemberAdded { id };
        }
        let problem = match () {
            () if self.members.len() >= MEMBERS => Some(format!(
                "the group has {} members, at most {MEMBERS} are allowed; remove one first",
                self.members.len()
            )),
            // Request handling enforces a much lower limit; this check is deterministic across
            // members.
            () if name.len() + address.len() > TEXT_BYTES => Some(format!(
                "name and address have {} bytes, at most {TEXT_BYTES} are allowed",
                name.len() + address.len()
            )),
            () => None,
        };
        if let Some(message) = problem {
            let code = ErrorCode::Invalid;
            return Outcome::Refused { code, message };
        }
        #[cfg(evoring_injected_bugs)]
        if is_injected(InjectedBug::MemberIdReused) {
            self.next_member = self.members.keys().max().map_or(1, |id| id + 1);
        }
        let id = self.next_member;
        self.next_member += 1;
        let has_joined = false;
        self.members.insert(
            id,
            Member {
                name,
                address,
                has_joined,
            },
        );
        Outcome::MemberAdded { id }
    }

    pub(super) fn remove_member(&mut self, id: u64) -> Outcome {
        let voters = self.members.values().filter(|m| m.has_joined).count();
        let refused = |code, message| Outcome::Refused { code, message };
        match self.members.get(&id) {
            // Idempotent, because a client may retry after a lost response.
            None if self.was_removed(id) => Outcome::Done,
            None => refused(
                ErrorCode::NotFound,
                format!("no member {id}; `evoring cluster status` lists them"),
            ),
            Some(member) if member.has_joined && voters == 1 => refused(
                ErrorCode::Invalid,
                format!("member {id} is the only voter; add another first"),
            ),
            Some(_) => {
                self.members.remove(&id);
                Outcome::Done
            }
        }
    }

    pub(super) fn member_joined(&mut self, id: u64) {
        if let Some(member) = self.members.get_mut(&id) {
            member.has_joined = true;
        }
    }

    pub(super) fn raise_version(&mut self, version: u16) {
        self.version = self.version.max(version.min(TEST_NEXT_RECORDS));
    }
}
