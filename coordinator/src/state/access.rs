//! Who may join the cluster, who was revoked, and which workers get nothing new.
//!
//! - `ACCESS-1`: a token takes in as many as it says; a copy of one request counts once.
//! - `ACCESS-2`: a name of a role belongs to one key, and to nobody once it is revoked, for as long as a
//!   certificate of it can be valid.

use super::{Outcome, State};
#[cfg(evoring_injected_bugs)]
use evoring_protocol::injected_bugs::{InjectedBug, is_injected};
use evoring_protocol::join::{LIFETIME, TokenView};
use evoring_protocol::limits::TOKENS;
use evoring_protocol::{Digest, ErrorCode, Role, WorkerId};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};

/// Names that are remembered.
const NAMES: usize = 200_000;

/// Why a token that nobody made, or that was revoked, lets nobody in.
pub const UNKNOWN_TOKEN: &str = "the cluster does not know this token: it was revoked, or is older than many others; make a new one with `evoring token`";

/// What all coordinators know about it.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub struct Access {
    /// By the digests of their secrets.
    tokens: BTreeMap<Digest, Token>,
    names: BTreeMap<(Role, String), Holder>,
    /// Counts changes of who is revoked.
    revocations: u64,
    drained: BTreeSet<WorkerId>,
}

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
struct Token {
    role: Role,
    /// How many may still use it; absent = any number.
    uses: Option<u32>,
    expires_ms: u64,
}

/// Whose a name is.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
struct Holder {
    /// Digest of the public key that it was given for; absent if it came without a token.
    key: Option<Digest>,
    revoked_ms: Option<u64>,
}

/// A change of it.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub enum AccessCommand {
    /// Makes a token.
    MakeToken {
        /// Digest of its secret.
        secret: Digest,
        /// What it makes of a newcomer.
        role: Role,
        /// How many may use it; absent = any number.
        uses: Option<u32>,
        /// For how long.
        lifetime_ms: u64,
    },
    /// Makes a token useless.
    RevokeToken {
        /// Digest of its secret.
        secret: Digest,
    },
    /// A newcomer takes a name.
    Join {
        /// Digest of its token's secret.
        secret: Digest,
        /// What it wants to be.
        role: Role,
        /// The name.
        name: String,
        /// Digest of its public key.
        key: Digest,
    },
    /// Ends what a certificate is good for.
    Revoke {
        /// Its role.
        role: Role,
        /// Its name.
        name: String,
    },
    /// Gives a worker nothing new, or ends that.
    Drain {
        /// The worker.
        worker: WorkerId,
        /// Whether it gets nothing new.
        is_drained: bool,
    },
}

impl Access {
    /// Roles and names whose certificates are good for nothing any more.
    pub fn revoked(&self) -> BTreeSet<(Role, String)> {
        let names = self.names.iter();
        let revoked = names.filter(|(_, holder)| holder.revoked_ms.is_some());
        revoked.map(|(name, _)| name.clone()).collect()
    }

    /// Whether there is a token of this secret, which may have expired.
    pub fn knows(&self, secret: &Digest) -> bool {
        self.tokens.contains_key(secret)
    }

    /// Changes with [`Access::revoked`].
    pub fn revocations(&self) -> u64 {
        self.revocations
    }

    /// Workers that get nothing new. With a machine's name, its GPUs do not either.
    pub fn drained(&self) -> &BTreeSet<WorkerId> {
        &self.drained
    }

    /// Whether a worker gets nothing new, because somebody said so.
    fn is_drained(&self, worker: &WorkerId) -> bool {
        let names = [worker.as_str(), worker.machine()];
        let mut drained = self.drained.iter();
        drained.any(|drained| names.contains(&drained.as_str()))
    }

    /// Tokens that somebody can still use.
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
            AccessCommand::MakeToken {
                secret,
                role,
                uses,
                lifetime_ms,
            } => {
                // What has expired is remembered until then, to say so.
                if self.tokens.len() >= TOKENS {
                    self.tokens
                        .retain(|_, token| token.expires_ms > time_ms && token.uses != Some(0));
                }
                if self.tokens.len() >= TOKENS {
                    let message =
                        format!("there are {TOKENS} tokens: revoke some (`evoring token list`)");
                    return Err((ErrorCode::Busy, message));
                }
                let expires_ms = time_ms.saturating_add(lifetime_ms);
                // A copy of the request changes nothing, even if the token was used in between.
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
                // Certificates of these are valid for longer than anybody counts.
                let lasts = |role| matches!(role, Role::Coordinator | Role::Operator);
                let is_over = |role: Role, holder: &Holder| {
                    let lifetime_ms = LIFETIME.as_millis() as u64;
                    let since = holder.revoked_ms.filter(|_| !lasts(role));
                    since.is_some_and(|since_ms| since_ms.saturating_add(lifetime_ms) < time_ms)
                };
                self.names
                    .retain(|(role, _), holder| !is_over(*role, holder));
                let holder = self.names.entry((role, name)).or_insert(Holder {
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

    /// `ACCESS-1`, `ACCESS-2`.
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
                "this token is for a {made}, not for a {role}; make one with `evoring token --role {role}`"
            ));
        }
        if let Some(holder) = self.names.get(&(role, name.clone())) {
            if holder.key == Some(key) && holder.revoked_ms.is_none() {
                return Ok(());
            }
            let why = match holder.revoked_ms {
                Some(_) => "was revoked",
                None => "has joined already",
            };
            return refused(format!(
                "a {role} of the name {name} {why}: choose another with --name"
            ));
        }
        if token.expires_ms <= time_ms {
            let minutes = (time_ms - token.expires_ms) / 60_000;
            return refused(format!(
                "the token expired {minutes} minutes ago; make a new one with `evoring token`"
            ));
        }
        if self.names.len() >= NAMES {
            let message = format!("{NAMES} names are taken");
            return Err((ErrorCode::Busy, message));
        }
        match &mut token.uses {
            Some(0) => {
                return refused(
                    "the token was used as often as it may be; make a new one with `evoring token`"
                        .to_owned(),
                );
            }
            Some(uses) => *uses -= 1,
            None => {}
        }
        let (key, revoked_ms) = (Some(key), None);
        self.names.insert((role, name), Holder { key, revoked_ms });
        Ok(())
    }
}

impl State {
    /// Whether a worker gets nothing new.
    pub fn is_drained(&self, worker: &WorkerId) -> bool {
        #[cfg(evoring_injected_bugs)]
        if is_injected(InjectedBug::LiarGetsWork) {
            return self.access.is_drained(worker);
        }
        self.access.is_drained(worker) || self.distrusted.contains(worker)
    }

    /// Who may join, and who was revoked.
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

    /// Why a newcomer cannot have its name, where only the other process of a machine has it yet: a machine with a
    /// coordinator has a worker of the same name, now or in a moment. For the leader, before it proposes.
    pub fn refuses_newcomer(&self, command: &AccessCommand) -> Option<String> {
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

    /// Names may belong to somebody who came without a token, from a machine that makes certificates.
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
                    "jobs of {name} are somebody's already: choose another name with --name, or join with a token that was made with --owner {name}"
                );
                Err((ErrorCode::Forbidden, message))
            }
            AccessCommand::Revoke { .. } if is_member && *role == Role::Coordinator => {
                let message = format!(
                    "coordinator {name} has a vote, which would count on: first `evoring cluster remove {name}`"
                );
                Err((ErrorCode::Invalid, message))
            }
            AccessCommand::Revoke { .. } if !is_here && !has_joined => {
                let message = format!("no {role} of the name {name} has ever joined the cluster");
                Err((ErrorCode::NotFound, message))
            }
            _ => Ok(()),
        }
    }
}

fn name_taken(name: &str) -> String {
    format!("a machine of the name {name} is there already: choose another with --name")
}

#[cfg(test)]
mod tests {
    use super::*;

    const HOUR_MS: u64 = 3_600_000;

    fn token(secret: &[u8], uses: Option<u32>) -> AccessCommand {
        AccessCommand::MakeToken {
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

    /// Claim (ACCESS-1, ACCESS-2): a token takes in as many as it says, a copy of a request counts once, and
    /// each refusal says why. Method: newcomers in every wrong way.
    #[test]
    fn tokens_take_in_whom_they_say() {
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
            (b"x", Role::Worker, "b", 6, "does not know this token"),
            (
                b"t",
                Role::Worker,
                "a",
                6,
                "a worker of the name a has joined",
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
        assert!(message.contains("as often as it may be"), "{message}");
    }

    /// Claim: names of those who came without a token are taken too; who has a vote, or was never there, cannot be
    /// revoked. A snapshot has all of it, and how far gangs have come.
    /// Method: a group of one with a worker, whose names others want; the state there and back.
    #[test]
    fn names_of_those_who_are_there() {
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
        let admission = crate::state::Admission {
            host: "h".to_owned(),
            slots: 1,
            numerics: evoring_protocol::numerics::NumericsClass("x".to_owned()),
        };
        let worker = WorkerId::new("gpu1").unwrap();
        state.workers.insert(worker.clone(), admission);
        let names = ["gpu4", "gpu5"].map(|name| join(b"t", Role::Worker, name, b"k"));
        let refused = names.map(|command| state.refuses_newcomer(&command).is_some());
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
            (join(b"t", Role::Worker, "gpu1", b"k"), "is there already"),
            (join(b"t", Role::Worker, "gpu2", b"k"), ""),
            (
                revoke(Role::Coordinator, "gpu1"),
                "first `evoring cluster remove gpu1`",
            ),
            (revoke(Role::Worker, "gpu3"), "no worker of the name gpu3"),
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

    /// Claim: who is revoked stays so for as long as its certificate could be valid, also under a new token,
    /// and is forgotten after that. Method: a name before, in and after that time.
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
        let later = 2 + LIFETIME.as_millis() as u64;
        access.handle(revoke("b"), later).unwrap();
        assert_eq!(access.revoked(), revoked("b"));
    }
}
