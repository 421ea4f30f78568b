//! Whose jobs are whose, and how many slots their owners count on.
//!
//! Everybody owns what they submit, under the name in their certificate; who joined with a token that was made for
//! somebody submits for that one. What operators submit has no owner. A job's owner is a label of it that only the
//! cluster sets, and so is its priority, which whoever may change the job changes.

use super::{Effect, Job, Outcome, State};
use evoring_protocol::client::{
    OWNER_LABEL, PRIORITIES, PRIORITY_LABEL, SPECULATE_LABEL, VERIFY_LABEL,
};
use evoring_protocol::limits::{QUOTAS, TOKENS};
use evoring_protocol::{Digest, ErrorCode, JobId, Role};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// Version of the records that brought all this.
pub(crate) const OWNERS_SINCE: u16 = 9;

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
    pub(super) fn is_empty(&self) -> bool {
        self.tokens.is_empty() && self.members.is_empty() && self.quotas.is_empty()
    }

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

    /// Checks a label that means something to the cluster, and says what follows from it.
    pub(super) fn check_label(
        &self,
        job: JobId,
        key: &str,
        value: &str,
        effects: &mut Vec<Effect>,
    ) -> Result<(), String> {
        // Before owners these were labels as any other.
        if self.version < OWNERS_SINCE {
            return Ok(());
        }
        match key {
            OWNER_LABEL => Err(format!(
                "the label {OWNER_LABEL} is set by the cluster alone"
            )),
            PRIORITY_LABEL if priority(value).is_none() => Err(format!(
                "the priority of job {job}: expected a whole number from {} to {}, got {value:?}",
                PRIORITIES.start(),
                PRIORITIES.end()
            )),
            VERIFY_LABEL if verified(value).is_none() => Err(format!(
                "{VERIFY_LABEL} of job {job}: expected a number from 0 to 1, got {value:?}"
            )),
            PRIORITY_LABEL => {
                effects.push(Effect::PriorityChanged { job });
                Ok(())
            }
            _ => Ok(()),
        }
    }
}

impl Job {
    /// Who may change it beside operators, and whose share its slots are of.
    pub fn owner(&self) -> Option<&str> {
        self.labels.get(OWNER_LABEL).map(String::as_str)
    }

    /// Part of its evaluations that run twice, on different workers.
    pub fn verified(&self) -> f64 {
        let label = self.labels.get(VERIFY_LABEL);
        let part = label.and_then(|value| verified(value));
        part.unwrap_or(0.0)
    }

    /// Whether a slow item of its program may run a second time meanwhile.
    pub fn speculates(&self) -> bool {
        self.labels
            .get(SPECULATE_LABEL)
            .is_some_and(|value| value == "true")
    }

    /// Of the jobs of one owner, those with a higher one come first.
    pub fn priority(&self) -> i32 {
        let label = self.labels.get(PRIORITY_LABEL);
        label.and_then(|value| priority(value)).unwrap_or(0)
    }
}

fn verified(text: &str) -> Option<f64> {
    let part: f64 = text.parse().ok()?;
    (0.0..=1.0).contains(&part).then_some(part)
}

fn priority(text: &str) -> Option<i32> {
    let priority = text.parse().ok()?;
    PRIORITIES.contains(&priority).then_some(priority)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::state::{AccessCommand, Batch, Command, Submission};
    use evoring_protocol::SubmissionKey;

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

    /// Claim: a job that got somebody's name while that was an ordinary label is counted as that one's until its end.
    /// Method: records of the version before; a label, and the end.
    #[test]
    fn older_labels_are_counted() {
        let mut state = State {
            version: OWNERS_SINCE - 1,
            ..State::default()
        };
        let spec = evoring_jobs::job_file::parse("x.toml", evoring_jobs::made_up::JOB).unwrap();
        let submission = Submission {
            key: SubmissionKey([1; 16]),
            name: spec.name,
            kind: spec.kind,
            min_ranks: spec.min_ranks,
            driver: spec.driver,
        };
        let kinds = submission.driver.ids().into_iter().collect();
        apply(&mut state, Command::AcceptKinds { kinds });
        apply(&mut state, Command::Submit(Box::new(submission)));
        let job = JobId(1);
        let (key, value) = (OWNER_LABEL.to_owned(), "alice".to_owned());
        apply(&mut state, Command::Label { job, key, value });
        let alices = BTreeMap::from([(Some("alice".to_owned()), 1)]);
        assert_eq!(state.active_of, alices);
        apply(&mut state, Command::Cancel { job });
        assert!(state.active_of.is_empty());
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
