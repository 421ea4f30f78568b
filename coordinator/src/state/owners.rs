//! Job ownership and per-owner slot quotas.
//!
//! A job belongs to the name in its submitter's certificate, or to the owner assigned to the
//! submitter's join token. Jobs submitted by operators have no owner.

use super::{Outcome, State};
use evoring_protocol::limits::{QUOTAS, TOKENS};
use evoring_protocol::{Digest, ErrorCode, Role};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// Replicated owner assignments and quotas.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub struct Owners {
    /// Job owner assigned to each join token, keyed by the digest of the token's secret.
    tokens: BTreeMap<Digest, String>,
    /// Job owner that each user submits for, if the user's join token named one.
    members: BTreeMap<(Role, String), String>,
    /// Slot quota of each owner.
    quotas: BTreeMap<String, u32>,
}

/// A command that changes owner assignments or quotas.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum OwnerCommand {
    /// Assigns a join token to an owner, who then owns the jobs of all users that join with it.
    AssignToken {
        /// Digest of the token's secret.
        secret: Digest,
        /// User name that will own the jobs of everyone who joins with the token.
        owner: String,
    },
    /// Sets or clears an owner's slot quota.
    SetQuota {
        /// Name of the job owner whose slot quota changes.
        owner: String,
        /// Quota in slots. With `None`, the owner gets an equal share of the slots not covered by
        /// quotas.
        slots: Option<u32>,
    },
}

impl Owners {
    /// Returns the job owner that each user submits for, if the user's join token named one.
    pub fn members(&self) -> &BTreeMap<(Role, String), String> {
        &self.members
    }

    /// Returns the slot quota of each owner that has one.
    pub fn quotas(&self) -> &BTreeMap<String, u32> {
        &self.quotas
    }

    /// Records the owner that a joining user submits for, if the token has one.
    pub(super) fn joined(&mut self, secret: &Digest, role: Role, name: String) {
        match self.tokens.get(secret) {
            Some(owner) => drop(self.members.insert((role, name), owner.clone())),
            None => drop(self.members.remove(&(role, name))),
        }
    }

    /// Returns whether joining as `name` with an unassigned token would grant access to an existing
    /// owner's jobs. `has_joined` reports whether `name` is already registered in a role.
    pub(super) fn is_taken(
        &self,
        secret: &Digest,
        role: Role,
        name: &str,
        has_joined: impl Fn(Role) -> bool,
    ) -> bool {
        let mut owners = self.tokens.values().chain(self.members.values());
        let is_person = matches!(role, Role::Submitter | Role::Viewer);
        is_person
            && !self.tokens.contains_key(secret)
            && (self.quotas.contains_key(name)
                || owners.any(|owner| owner == name)
                || has_joined(Role::Submitter)
                || has_joined(Role::Viewer))
    }
}

impl State {
    /// Returns the owner assignments and quotas.
    pub fn owners(&self) -> &Owners {
        &self.owners
    }

    pub(super) fn change_owners(&mut self, command: OwnerCommand) -> Outcome {
        let refused = |code, message| Outcome::Refused { code, message };
        match command {
            OwnerCommand::AssignToken { secret, owner } => {
                if !self.access.has_token(&secret) {
                    return refused(ErrorCode::NotFound, super::UNKNOWN_TOKEN.to_owned());
                }
                if self.owners.tokens.len() >= TOKENS {
                    let access = &self.access;
                    self.owners
                        .tokens
                        .retain(|secret, _| access.has_token(secret));
                }
                self.owners.tokens.insert(secret, owner);
            }
            OwnerCommand::SetQuota { owner, slots: None } => {
                self.owners.quotas.remove(&owner);
            }
            OwnerCommand::SetQuota {
                owner,
                slots: Some(slots),
            } => {
                let quotas = &mut self.owners.quotas;
                if quotas.len() >= QUOTAS && !quotas.contains_key(&owner) {
                    let message = format!("the limit of {QUOTAS} owners with a quota is reached");
                    return refused(ErrorCode::Busy, message);
                }
                quotas.insert(owner, slots);
            }
        }
        Outcome::Done
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::state::{AccessCommand, Batch, Command};

    fn apply(state: &mut State, command: Command) -> Outcome {
        let commands = vec![command];
        let entry = Batch {
            time_ms: 5,
            commands,
        }
        .encode(state.version());
        let applied = state.apply(state.applied() + 1, &entry).unwrap();
        applied.outcomes.into_iter().next().unwrap()
    }

    /// A user who joins with an assigned token submits for its owner, and no other user can take
    /// the owner's name. Assignments survive a snapshot round trip.
    #[test]
    fn tokens_have_owners() {
        let mut state = State::default();
        let secrets = ["for alice", "for whoever"].map(|secret| Digest::of(secret.as_bytes()));
        for secret in secrets {
            let command = AccessCommand::CreateToken {
                secret,
                role: Role::Submitter,
                uses: None,
                lifetime_ms: 1_000,
            };
            assert_eq!(apply(&mut state, Command::Access(command)), Outcome::Done);
        }
        let assign = |secret| {
            let owner = "alice".to_owned();
            Command::Owners(OwnerCommand::AssignToken { secret, owner })
        };
        assert_eq!(apply(&mut state, assign(secrets[0])), Outcome::Done);
        let unknown = apply(&mut state, assign(Digest::of(b"nobody's")));
        assert!(matches!(unknown, Outcome::Refused { .. }), "{unknown:?}");
        let join = |secret, name: &str| {
            let key = Digest::of(name.as_bytes());
            let (role, name) = (Role::Submitter, name.to_owned());
            Command::Access(AccessCommand::Join {
                secret,
                role,
                name,
                key,
            })
        };
        assert_eq!(apply(&mut state, join(secrets[0], "laptop")), Outcome::Done);
        assert_eq!(apply(&mut state, join(secrets[1], "bob")), Outcome::Done);
        match apply(&mut state, join(secrets[1], "alice")) {
            Outcome::Refused { message, .. } => assert!(message.contains("--owner"), "{message}"),
            other => panic!("{other:?}"),
        }
        // A viewer cannot take a submitter's name either, which would expose the output of that
        // submitter's jobs.
        let viewer = Digest::of(b"viewer");
        let (role, uses, lifetime_ms) = (Role::Viewer, None, 1_000);
        let command = AccessCommand::CreateToken {
            secret: viewer,
            role,
            uses,
            lifetime_ms,
        };
        apply(&mut state, Command::Access(command));
        let command = AccessCommand::Join {
            secret: viewer,
            role,
            name: "bob".to_owned(),
            key: viewer,
        };
        let refused = apply(&mut state, Command::Access(command));
        assert!(matches!(refused, Outcome::Refused { .. }), "{refused:?}");
        let laptop = (Role::Submitter, "laptop".to_owned());
        let members = BTreeMap::from([(laptop, "alice".to_owned())]);
        assert_eq!(*state.owners().members(), members);
        let slots = Some(8);
        let owner = "alice".to_owned();
        let quota = Command::Owners(OwnerCommand::SetQuota { owner, slots });
        assert_eq!(apply(&mut state, quota), Outcome::Done);
        assert_eq!(State::decode(&state.encode()).unwrap(), state);
    }
}
