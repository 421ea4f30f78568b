//! Cluster access control: join tokens, revoked certificates and drained workers.
//!
//! - `ACCESS-1`: a token admits at most its configured number of joins; a duplicate request counts
//!   once.
//! - `ACCESS-2`: each (role, name) pair is bound to one key. A revoked name cannot be reused while
//!   a certificate for it may still be valid.

use super::{Outcome, State};
#[cfg(evoring_injected_bugs)]
use evoring_protocol::injected_bugs::{InjectedBug, is_injected};
use evoring_protocol::join::{CERTIFICATE_LIFETIME, TokenView};
use evoring_protocol::limits::TOKENS;
use evoring_protocol::{Digest, ErrorCode, Role, WorkerId};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};

/// Maximum number of machine and user names that can be registered in the cluster.
const MAX_NAMES: usize = 200_000;

/// Error message for a join token that is unknown or revoked.
pub const UNKNOWN_TOKEN: &str =
    "unknown token: it was revoked or has expired; create a new one with `evoring token`";

/// Replicated access control state.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub struct Access {
    /// Join tokens, keyed by the digest of their secret.
    tokens: BTreeMap<Digest, Token>,
    names: BTreeMap<(Role, String), NameRegistration>,
    /// Number of certificate revocations so far, used to detect changes.
    revocations: u64,
    drained: BTreeSet<WorkerId>,
}

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
struct Token {
    role: Role,
    /// Number of joins that the token still allows; `None` means unlimited.
    uses: Option<u32>,
    expires_ms: u64,
}

/// Public key and revocation time recorded for a machine or user name.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
struct NameRegistration {
    /// Digest of the public key bound to the name; `None` if the certificate was issued without a
    /// token.
    key: Option<Digest>,
    revoked_ms: Option<u64>,
}

/// A command that changes the access control state.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub enum AccessCommand {
    /// Creates a join token.
    CreateToken {
        /// Digest of the token's secret.
        secret: Digest,
        /// Role that the token grants.
        role: Role,
        /// Number of joins that the token allows; `None` means unlimited.
        uses: Option<u32>,
        /// Lifetime of the token in milliseconds.
        lifetime_ms: u64,
    },
    /// Revokes a join token.
    RevokeToken {
        /// Digest of the token's secret.
        secret: Digest,
    },
    /// Registers a name for a node or user that joins with a token.
    Join {
        /// Digest of the token's secret.
        secret: Digest,
        /// Role that the joining machine or user requests for its certificate.
        role: Role,
        /// Name that the joining machine or user requests for its certificate.
        name: String,
        /// Digest of the requester's public key.
        key: Digest,
    },
    /// Revokes a node or user certificate.
    Revoke {
        /// Role in the certificate to revoke.
        role: Role,
        /// Machine or user name in the certificate to revoke.
        name: String,
    },
    /// Drains a worker, so that it is assigned no new work, or undrains it.
    Drain {
        /// ID of the worker to drain or undrain.
        worker: WorkerId,
        /// `true` to drain the worker, `false` to undrain it.
        is_drained: bool,
    },
}

impl Access {
    /// Returns the role and name of every revoked certificate.
    pub fn revoked(&self) -> BTreeSet<(Role, String)> {
        let names = self.names.iter();
        let revoked = names.filter(|(_, holder)| holder.revoked_ms.is_some());
        revoked.map(|(name, _)| name.clone()).collect()
    }

    /// Returns whether a token with this secret exists, even if it has expired.
    pub fn has_token(&self, secret: &Digest) -> bool {
        self.tokens.contains_key(secret)
    }

    /// Returns a counter that changes whenever [`Access::revoked`] does.
    pub fn revocations(&self) -> u64 {
        self.revocations
    }

    /// Returns the drained workers. Draining a machine's name also drains its GPU workers.
    pub fn drained(&self) -> &BTreeSet<WorkerId> {
        &self.drained
    }

    /// Returns whether the worker or its machine was explicitly drained.
    fn is_drained(&self, worker: &WorkerId) -> bool {
        let names = [worker.as_str(), worker.machine()];
        let mut drained = self.drained.iter();
        drained.any(|drained| names.contains(&drained.as_str()))
    }

    /// Returns the tokens that are neither expired nor used up.
    pub fn tokens(&self, time_ms: u64) -> Vec<TokenView> {
        let open = |token: &Token| token.expires_ms > time_ms && token.uses != Some(0);
        let tokens = self.tokens.iter().filter(|(_, token)| open(token));
        let view = |(secret, token): (&Digest, &Token)| TokenView {
            secret: *secret,
            role: token.role,
            uses: token.uses,
            expires_ms: token.expires_ms,
        };
        tokens.map(view).collect()
    }

    fn handle(&mut self, command: AccessCommand, time_ms: u64) -> Result<(), (ErrorCode, String)> {
        match command {
            AccessCommand::CreateToken {
                secret,
                role,
                uses,
                lifetime_ms,
            } => {
                // Expired tokens are kept until the table is full, so that the error can name the
                // cause.
                if self.tokens.len() >= TOKENS {
                    self.tokens
                        .retain(|_, token| token.expires_ms > time_ms && token.uses != Some(0));
                }
                if self.tokens.len() >= TOKENS {
                    let message = format!(
                        "the limit of {TOKENS} tokens is reached; revoke some (see `evoring token list`)"
                    );
                    return Err((ErrorCode::Busy, message));
                }
                let expires_ms = time_ms.saturating_add(lifetime_ms);
                // A duplicate request has no effect, even if the token was used in between.
                self.tokens.entry(secret).or_insert(Token {
                    role,
                    uses,
                    expires_ms,
                });
            }
            AccessCommand::RevokeToken { secret } => {
                self.tokens.remove(&secret);
            }
            AccessCommand::Join {
                secret,
                role,
                name,
                key,
            } => return self.join(secret, role, name, key, time_ms),
            AccessCommand::Revoke { role, name } => {
                // Coordinator and operator certificates are long-lived, so their revocations are
                // never pruned.
                let lasts = |role| matches!(role, Role::Coordinator | Role::Operator);
                let is_over = |role: Role, holder: &NameRegistration| {
                    let lifetime_ms = CERTIFICATE_LIFETIME.as_millis() as u64;
                    let since = holder.revoked_ms.filter(|_| !lasts(role));
                    since.is_some_and(|since_ms| since_ms.saturating_add(lifetime_ms) < time_ms)
                };
                self.names
                    .retain(|(role, _), holder| !is_over(*role, holder));
                let holder = self.names.entry((role, name)).or_insert(NameRegistration {
                    key: None,
                    revoked_ms: None,
                });
                holder.revoked_ms.get_or_insert(time_ms);
                self.revocations += 1;
            }
            AccessCommand::Drain {
                worker,
                is_drained: true,
            } => drop(self.drained.insert(worker)),
            AccessCommand::Drain { worker, .. } => drop(self.drained.remove(&worker)),
        }
        Ok(())
    }

    /// Redeems a join token and binds `name` to the public key `key` (`ACCESS-1`, `ACCESS-2`).
    fn join(
        &mut self,
        secret: Digest,
        role: Role,
        name: String,
        key: Digest,
        time_ms: u64,
    ) -> Result<(), (ErrorCode, String)> {
        let refused = |message: String| Err((ErrorCode::Forbidden, message));
        let Some(token) = self.tokens.get_mut(&secret) else {
            return refused(UNKNOWN_TOKEN.to_owned());
        };
        if token.role != role {
            let made = token.role;
            return refused(format!(
                "this token is for a {made}, not for a {role}; create one with `evoring token --role {role}`"
            ));
        }
        if let Some(holder) = self.names.get(&(role, name.clone())) {
            if holder.key == Some(key) && holder.revoked_ms.is_none() {
                return Ok(());
            }
            let why = match holder.revoked_ms {
                Some(_) => "was revoked",
                None => "has already joined",
            };
            return refused(format!(
                "a {role} named {name} {why}; choose another name with --name"
            ));
        }
        if token.expires_ms <= time_ms {
            let minutes = (time_ms - token.expires_ms) / 60_000;
            return refused(format!(
                "the token expired {minutes} minutes ago; create a new one with `evoring token`"
            ));
        }
        if self.names.len() >= MAX_NAMES {
            let message = format!("the limit of {MAX_NAMES} registered names is reached");
            return Err((ErrorCode::Busy, message));
        }
        match &mut token.uses {
            Some(0) => {
                return refused(
                    "the token has no uses left; create a new one with `evoring token`".to_owned(),
                );
            }
            Some(uses) => *uses -= 1,
            None => {}
        }
        let (key, revoked_ms) = (Some(key), None);
        self.names
            .insert((role, name), NameRegistration { key, revoked_ms });
        Ok(())
    }
}

impl State {
    /// Returns whether a worker gets no new work, because it is drained or gave wrong results.
    pub fn is_drained(&self, worker: &WorkerId) -> bool {
        #[cfg(evoring_injected_bugs)]
        if is_injected(InjectedBug::FaultyWorkerScheduled) {
            return self.access.is_drained(worker);
        }
        self.access.is_drained(worker) || self.distrusted.contains(worker)
    }

    /// Returns the access control state.
    pub fn access(&self) -> &Access {
        &self.access
    }

    pub(super) fn change_access(&mut self, command: AccessCommand) -> Outcome {
        let outcome = self.check_name(&command);
        let newcomer = match &command {
            AccessCommand::Join {
                secret, role, name, ..
            } => Some((*secret, *role, name.clone())),
            _ => None,
        };
        match outcome.and_then(|()| self.access.handle(command, self.time_ms)) {
            Ok(()) => {
                if let Some((secret, role, name)) = newcomer {
                    self.owners.joined(&secret, role, name);
                }
                Outcome::Done
            }
            Err((code, message)) => Outcome::Refused { code, message },
        }
    }

    /// Returns an error message if a joining machine's name is already used by a coordinator or
    /// worker. The two roles share a namespace, because a coordinator's machine also runs a worker
    /// of the same name. The leader calls this before proposing.
    pub fn join_name_conflict(&self, command: &AccessCommand) -> Option<String> {
        let AccessCommand::Join { role, name, .. } = command else {
            return None;
        };
        let is_machine = matches!(role, Role::Coordinator | Role::Worker);
        let has_joined = self.access.names.contains_key(&(*role, name.clone()));
        let is_member = self.members.values().any(|member| member.name == *name);
        let is_worker = WorkerId::new(name).is_ok_and(|name| self.workers.contains_key(&name));
        let is_taken = is_machine && !has_joined && (is_member || is_worker);
        is_taken.then(|| name_taken(name))
    }

    /// Validates a join or revocation against the names of existing coordinators, workers and job
    /// owners, whose certificates may have been issued without a token.
    fn check_name(&self, command: &AccessCommand) -> Result<(), (ErrorCode, String)> {
        let (AccessCommand::Join { role, name, .. } | AccessCommand::Revoke { role, name }) =
            command
        else {
            return Ok(());
        };
        let is_member = self.members.values().any(|member| member.name == *name);
        let is_here = match role {
            Role::Coordinator => is_member,
            Role::Worker => WorkerId::new(name).is_ok_and(|name| self.workers.contains_key(&name)),
            _ => false,
        };
        let has_joined = self.access.names.contains_key(&(*role, name.clone()));
        match command {
            AccessCommand::Join { .. } if is_here && !has_joined => {
                Err((ErrorCode::Forbidden, name_taken(name)))
            }
            AccessCommand::Join { secret, .. }
                if !has_joined
                    && self.owners.is_taken(secret, *role, name, |role| {
                        self.access.names.contains_key(&(role, name.clone()))
                    }) =>
            {
                let message = format!(
                    "owner {name} already exists; choose another name with --name, or join with a token created with --owner {name}"
                );
                Err((ErrorCode::Forbidden, message))
            }
            AccessCommand::Revoke { .. } if is_member && *role == Role::Coordinator => {
                let message = format!(
                    "coordinator {name} is still a Raft member; first run `evoring cluster remove {name}`"
                );
                Err((ErrorCode::Invalid, message))
            }
            AccessCommand::Revoke { .. } if !is_here && !has_joined => {
                let message = format!("no {role} named {name} has ever joined the cluster");
                Err((ErrorCode::NotFound, message))
            }
            _ => Ok(()),
        }
    }
}

fn name_taken(name: &str) -> String {
    format!("a machine named {name} already exists; choose another name with --name")
}

#[cfg(test)]
mod tests {
    use super::*;

    const HOUR_MS: u64 = 3_600_000;

    fn token(secret: &[u8], uses: Option<u32>) -> AccessCommand {
        AccessCommand::CreateToken {
            secret: Digest::of(secret),
            role: Role::Worker,
            uses,
            lifetime_ms: HOUR_MS,
        }
    }

    fn join(secret: &[u8], role: Role, name: &str, key: &[u8]) -> AccessCommand {
        AccessCommand::Join {
            secret: Digest::of(secret),
            role,
            name: name.to_owned(),
            key: Digest::of(key),
        }
    }

    /// ACCESS-1, ACCESS-2: a token admits its configured number of joins, a duplicate request
    /// counts once, and each refusal gives its reason.
    #[test]
    fn tokens_limit_joins() {
        let mut access = Access::default();
        access.handle(token(b"t", Some(2)), 5).unwrap();
        for _ in 0..3 {
            let command = join(b"t", Role::Worker, "a", b"key of a");
            access.handle(command, 6).unwrap();
        }
        let mut refusal = |command: AccessCommand, time_ms: u64| {
            let (code, message) = access.handle(command, time_ms).unwrap_err();
            assert_eq!(code, ErrorCode::Forbidden);
            message
        };
        let late = 5 + HOUR_MS + 120_000;
        for (secret, role, name, time_ms, why) in [
            (b"x", Role::Worker, "b", 6, "unknown token"),
            (
                b"t",
                Role::Worker,
                "a",
                6,
                "a worker named a has already joined",
            ),
            (
                b"t",
                Role::Coordinator,
                "b",
                6,
                "for a worker, not for a coordinator",
            ),
            (b"t", Role::Worker, "b", late, "expired 2 minutes ago"),
        ] {
            let message = refusal(join(secret, role, name, b"another"), time_ms);
            assert!(message.contains(why), "{message}");
        }
        access
            .handle(join(b"t", Role::Worker, "b", b"b"), 7)
            .unwrap();
        assert!(access.tokens(7).is_empty());
        let (_, message) = access
            .handle(join(b"t", Role::Worker, "c", b"c"), 7)
            .unwrap_err();
        assert!(message.contains("no uses left"), "{message}");
    }

    /// A joining machine cannot take an existing machine's name, and the certificates of Raft
    /// members and unknown names cannot be revoked. Access state survives a snapshot round trip.
    #[test]
    fn existing_names_are_reserved() {
        let mut state = State::default();
        let member = crate::state::Member {
            name: "gpu1".to_owned(),
            address: "gpu1:7400".to_owned(),
            has_joined: true,
        };
        let without_worker = crate::state::Member {
            name: "gpu4".to_owned(),
            ..member.clone()
        };
        state.members.insert(1, member);
        state.members.insert(2, without_worker);
        let admission = crate::state::WorkerRegistration {
            host: "h".to_owned(),
            slots: 1,
            numerics: evoring_protocol::numerics::NumericsClass("x".to_owned()),
        };
        let worker = WorkerId::new("gpu1").unwrap();
        state.workers.insert(worker.clone(), admission);
        let names = ["gpu4", "gpu5"].map(|name| join(b"t", Role::Worker, name, b"k"));
        let refused = names.map(|command| state.join_name_conflict(&command).is_some());
        assert_eq!(refused, [true, false]);
        let mut refusal = |command| match state.change_access(command) {
            Outcome::Refused { message, .. } => message,
            _ => String::new(),
        };
        let revoke = |role, name: &str| AccessCommand::Revoke {
            role,
            name: name.to_owned(),
        };
        refusal(token(b"t", None));
        for (command, why) in [
            (join(b"t", Role::Worker, "gpu1", b"k"), "already exists"),
            (join(b"t", Role::Worker, "gpu2", b"k"), ""),
            (
                revoke(Role::Coordinator, "gpu1"),
                "first run `evoring cluster remove gpu1`",
            ),
            (revoke(Role::Worker, "gpu3"), "no worker named gpu3"),
            (revoke(Role::Worker, "gpu1"), ""),
            (revoke(Role::Worker, "gpu2"), ""),
        ] {
            let message = refusal(command.clone());
            assert!(
                message.contains(why) && message.is_empty() == why.is_empty(),
                "{command:?}: {message}"
            );
        }
        state.change_access(AccessCommand::Drain {
            worker,
            is_drained: true,
        });
        let gang = (evoring_protocol::JobId(1), evoring_protocol::DemandId(1));
        state.reached.insert(gang, evoring_protocol::Step(7));
        assert_eq!(State::decode(&state.encode()).unwrap(), state);
    }

    /// A revoked machine's name cannot rejoin until its certificate has expired.
    #[test]
    fn revoked_names_stay_revoked() {
        let mut access = Access::default();
        let revoke = |name: &str| AccessCommand::Revoke {
            role: Role::Worker,
            name: name.to_owned(),
        };
        access.handle(token(b"t", None), 0).unwrap();
        access
            .handle(join(b"t", Role::Worker, "a", b"a"), 0)
            .unwrap();
        assert!(access.revoked().is_empty());
        access.handle(revoke("a"), 1).unwrap();
        let revoked = |name: &str| BTreeSet::from([(Role::Worker, name.to_owned())]);
        assert_eq!(access.revoked(), revoked("a"));
        let (_, message) = access
            .handle(join(b"t", Role::Worker, "a", b"a"), 2)
            .unwrap_err();
        assert!(message.contains("was revoked"), "{message}");
        let later = 2 + CERTIFICATE_LIFETIME.as_millis() as u64;
        access.handle(revoke("b"), later).unwrap();
        assert_eq!(access.revoked(), revoked("b"));
    }
}
