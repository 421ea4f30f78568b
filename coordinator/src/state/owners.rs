//! Whose jobs are whose, and how many slots their owners count on.
//!
//! Everybody owns what they submit, under the name in their certificate; who joined with a token that was made for
//! somebody submits for that one. What operators submit has no owner.

use super::{Outcome, State};
use evoring_protocol::limits::{QUOTAS, TOKENS};
use evoring_protocol::{Digest, ErrorCode, Role};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// What all coordinators know about owners.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub struct Owners {
    /// For whom tokens were made, by the digests of their secrets.
    tokens: BTreeMap<Digest, String>,
    /// For whom those submit who joined with such a token.
    members: BTreeMap<(Role, String), String>,
    /// Slots that owners count on.
    quotas: BTreeMap<String, u32>,
}

/// A change of it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum OwnerCommand {
    /// Who joins with this token submits for an owner.
    AssignToken {
        /// Digest of its secret.
        secret: Digest,
        /// The owner.
        owner: String,
    },
    /// Says how many slots an owner counts on.
    SetQuota {
        /// The owner.
        owner: String,
        /// So many; absent = an equal part of what the others' quotas leave.
        slots: Option<u32>,
    },
}

impl Owners {
    /// Those who submit for somebody else than themselves.
    pub fn members(&self) -> &BTreeMap<(Role, String), String> {
        &self.members
    }

    /// Slots that owners count on.
    pub fn quotas(&self) -> &BTreeMap<String, u32> {
        &self.quotas
    }

    /// Notes for whom a newcomer submits, if its token says that.
    pub(super) fn joined(&mut self, secret: &Digest, role: Role, name: String) {
        match self.tokens.get(secret) {
            Some(owner) => drop(self.members.insert((role, name), owner.clone())),
            None => drop(self.members.remove(&(role, name))),
        }
    }

    /// Whether a newcomer's name is an owner's, for whom its token was not made: its jobs would be that one's.
    /// `has_joined` says whether somebody of this name submits, or looks.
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
    /// Owners of jobs.
    pub fn owners(&self) -> &Owners {
        &self.owners
    }

    pub(super) fn change_owners(&mut self, command: OwnerCommand) -> Outcome {
        let refused = |code, message| Outcome::Refused { code, message };
        match command {
            OwnerCommand::AssignToken { secret, owner } => {
                if !self.access.knows(&secret) {
                    return refused(ErrorCode::NotFound, super::UNKNOWN_TOKEN.to_owned());
                }
                if self.owners.tokens.len() >= TOKENS {
                    let access = &self.access;
                    self.owners.tokens.retain(|secret, _| access.knows(secret));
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
                    let message = format!("{QUOTAS} owners have a quota, more are not kept");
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

    /// Claim: who joins with a token that was made for somebody submits for that one, and nobody else can take that
    /// one's name; a snapshot has all of it.
    /// Method: two tokens, one of them for alice; newcomers with both, one of whom calls itself alice.
    #[test]
    fn tokens_have_owners() {
        let mut state = State::default();
        let secrets = ["for alice", "for whoever"].map(|secret| Digest::of(secret.as_bytes()));
        for secret in secrets {
            let command = AccessCommand::MakeToken {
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
        // Nor can somebody who only looks take the name of one who submits, and read what that one's jobs wrote.
        let viewer = Digest::of(b"viewer");
        let (role, uses, lifetime_ms) = (Role::Viewer, None, 1_000);
        let command = AccessCommand::MakeToken {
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
