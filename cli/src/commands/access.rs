//! Access control commands: `evoring token`, `login`, `revoke` and `drain`.

use super::Context;
use super::signals::Signals;
use crate::args::machines::{DrainArgs, LoginArgs, PORT, RevokeArgs, TokenArgs, TokenCommand};
use crate::client::{Client, ClusterFile, LONG_TIMEOUT, unexpected};
use crate::exit::{Exit, Failure};
use crate::local::registry;
use crate::local::{CLUSTER_FILE, Machine, random};
use crate::output::table::{Align, Table};
use crate::output::time::minute;
use crate::output::{print, print_json, print_stderr};
use evoring_protocol::client::{ClientReply, ClientRequest, MemberView};
use evoring_protocol::join::{JoinReply, Secret, Token, TokenView};
use evoring_protocol::transport::{Identity, JoinClient, Role, look_up};
use evoring_protocol::{Digest, WorkerId};
use std::time::{Duration, Instant};

/// Timeout for joining a cluster.
const TIMEOUT: Duration = Duration::from_secs(20);
/// Delay between attempts to join a cluster, and between polls of a draining worker.
const RETRY: Duration = Duration::from_millis(250);
/// Time after which a slow attempt to join a cluster prints why it is still waiting.
const NOTICE_DELAY: Duration = Duration::from_secs(2);
/// Length of a token ID, in hex digits of the secret's digest.
const TOKEN_ID_DIGITS: usize = 8;

/// Parameters of a request to join a cluster.
pub(super) struct JoinParams<'a> {
    pub coordinator: &'a str,
    pub token: &'a Token,
    pub role: Role,
    pub name: String,
}

/// Credentials and coordinator addresses received on joining a cluster.
pub(super) struct JoinOutcome {
    pub identity: Identity,
    pub coordinators: Vec<String>,
    pub authority_key: Option<String>,
}

/// Sends a join token to the leading coordinator and returns the credentials that it issues.
pub(super) async fn redeem_token(invitation: &JoinParams<'_>) -> Result<JoinOutcome, Failure> {
    let JoinParams {
        coordinator,
        token,
        role,
        name,
    } = invitation;
    let local = |error| Failure::local("identity", error);
    let newcomer = JoinClient::new(token).map_err(local)?;
    let began = Instant::now();
    let mut target = (*coordinator).to_owned();
    let mut has_told = false;
    loop {
        let addresses = look_up(&target).await.unwrap_or_default();
        let problem = match newcomer.join(&addresses, *role, name).await {
            Ok(JoinReply::Joined {
                certificate,
                coordinators,
                authority_key,
            }) => {
                return Ok(JoinOutcome {
                    identity: newcomer.identity(certificate, *role, name).map_err(local)?,
                    coordinators,
                    authority_key,
                });
            }
            Ok(JoinReply::Refused(error)) if !error.code.can_retry() => {
                return Err(Failure::new(Exit::Refused, error.message));
            }
            Ok(JoinReply::Refused(error)) => error.message,
            Ok(JoinReply::NotLeader { leader }) => {
                target = leader.map_or_else(|| (*coordinator).to_owned(), |it| it.address);
                "no leader is currently elected".to_owned()
            }
            Err(errors) if errors.is_empty() => {
                format!("{target}: no such host; check the name and this machine's DNS settings")
            }
            Err(errors) => {
                if let Some(error) = errors.iter().find(|error| !error.can_retry()) {
                    let message = format!(
                        "{error}\ncheck that the token was created by the cluster at {target}"
                    );
                    return Err(Failure::new(Exit::Refused, message));
                }
                target = (*coordinator).to_owned();
                let errors: Vec<String> = errors.iter().map(ToString::to_string).collect();
                errors.join("; ")
            }
        };
        if began.elapsed() >= TIMEOUT {
            return Err(Failure::new(Exit::Unreachable, problem));
        }
        if !has_told && began.elapsed() >= NOTICE_DELAY {
            has_told = true;
            let seconds = (TIMEOUT - began.elapsed()).as_secs();
            print_stderr(format_args!(
                "evoring: {problem}; trying for another {seconds} s"
            ));
        }
        tokio::time::sleep(RETRY).await;
    }
}

/// Creates a join token that is valid for `hours`. If `owner` is set, users of the token submit
/// jobs as that owner.
pub(super) async fn make_token(
    client: &mut Client,
    role: Role,
    owner: Option<&str>,
    uses: Option<u32>,
    hours: u64,
) -> Result<Token, Failure> {
    let secret = Secret(random()?);
    let identity = client.identity();
    let token = Token {
        cluster: identity.peer().cluster,
        authority: identity
            .authority_digest()
            .map_err(|error| Failure::local("identity", error))?,
        secret,
    };
    let request = ClientRequest::CreateToken {
        secret: secret.digest(),
        role,
        uses,
        lifetime_ms: hours * 3_600_000,
    };
    match client.request(&request).await? {
        ClientReply::Done => {}
        other => return Err(unexpected("MakeToken", &other)),
    }
    if let Some(owner) = owner {
        let (secret, owner) = (secret.digest(), owner.to_owned());
        let request = ClientRequest::AssignToken { secret, owner };
        match client.request(&request).await? {
            ClientReply::Done => {}
            other => return Err(unexpected("AssignToken", &other)),
        }
    }
    Ok(token)
}

/// Strips the default port from an address, for display.
pub(super) fn without_port(address: &str) -> &str {
    let usual = format!(":{PORT}");
    address.strip_suffix(&usual).unwrap_or(address)
}

/// Runs `evoring token`.
pub(super) async fn token(context: &Context, arguments: TokenArgs) -> Result<Exit, Failure> {
    let mut client = match arguments.command {
        Some(TokenCommand::List) => context.client()?,
        _ => context.client_for_changes()?,
    };
    match arguments.command {
        Some(TokenCommand::List) => list(context, &open_tokens(&mut client).await?.0)?,
        Some(TokenCommand::Revoke { token }) => {
            let (tokens, _) = open_tokens(&mut client).await?;
            let secret = find(&tokens, &token)?;
            let id = id(secret);
            match client
                .request(&ClientRequest::RevokeToken { secret })
                .await?
            {
                ClientReply::Done if context.style.json => {
                    print_json(&serde_json::json!({ "id": id, "revoked": true }))?;
                }
                ClientReply::Done => print(&format!("token {id} revoked\n"))?,
                other => return Err(unexpected("RevokeToken", &other)),
            }
        }
        None => {
            let TokenArgs {
                role,
                owner,
                uses,
                hours,
                ..
            } = arguments;
            if owner.is_some() && !matches!(role, Role::Submitter | Role::Viewer) {
                let message = format!(
                    "--owner applies only to submitter and viewer tokens: a {role} owns no jobs"
                );
                return Err(Failure::usage(message));
            }
            let token = make_token(&mut client, role, owner.as_deref(), uses, hours).await?;
            let view = client.cluster().await?;
            // Prefer the leader: the first member may be down.
            let leads = |member: &&MemberView| Some(member.id) == view.leader;
            let leader = view.members.iter().find(leads).or(view.members.first());
            let coordinator = leader
                .map(|member| member.address.clone())
                .unwrap_or_default();
            let coordinator = without_port(&coordinator);
            if context.style.json {
                print_json(&serde_json::json!({
                    "token": token.to_string(), "id": id(token.secret.digest()), "role": role.name(),
                    "owner": owner, "uses": uses, "hours": hours, "coordinator": coordinator,
                }))?;
            } else {
                let line = match role {
                    Role::Worker => format!("evoring join {coordinator} --token {token}"),
                    Role::Coordinator => {
                        format!("evoring join {coordinator} --coordinator --token {token}")
                    }
                    Role::Submitter => format!("evoring login {coordinator} --token {token}"),
                    role => format!("evoring login {coordinator} --role {role} --token {token}"),
                };
                print(&format!("{line}\n"))?;
            }
        }
    }
    client.close().await;
    Ok(Exit::Ok)
}

async fn open_tokens(client: &mut Client) -> Result<(Vec<TokenView>, Vec<WorkerId>), Failure> {
    match client.request(&ClientRequest::Access).await? {
        ClientReply::Access { tokens, drained } => Ok((tokens, drained)),
        other => Err(unexpected("Access", &other)),
    }
}

/// Derives a token's ID from the digest of its secret.
fn id(secret: Digest) -> String {
    secret.to_string().chars().take(TOKEN_ID_DIGITS).collect()
}

/// Resolves a token or token ID to the digest of its secret.
fn find(tokens: &[TokenView], wanted: &str) -> Result<Digest, Failure> {
    if let Ok(token) = wanted.parse::<Token>() {
        return Ok(token.secret.digest());
    }
    let found = tokens.iter().find(|token| id(token.secret) == wanted);
    found.map(|token| token.secret).ok_or_else(|| {
        let message = format!("no token {wanted}; see `evoring token list` for valid tokens");
        Failure::new(Exit::Refused, message)
    })
}

fn list(context: &Context, tokens: &[TokenView]) -> Result<(), Failure> {
    if context.style.json {
        let token = |token: &TokenView| {
            serde_json::json!({
                "id": id(token.secret), "role": token.role.name(), "uses": token.uses,
                "expires_ms": token.expires_ms,
            })
        };
        return print_json(&tokens.iter().map(token).collect::<Vec<_>>());
    }
    if tokens.is_empty() {
        return print("no valid tokens; create one with `evoring token`\n");
    }
    let columns = ["id", "role", "uses left", "expires (UTC)"];
    let mut table = Table::new(columns.map(|name| (name, Align::Left)).to_vec());
    for token in tokens {
        table.row(vec![
            id(token.secret),
            token.role.to_string(),
            token
                .uses
                .map_or_else(|| "any".to_owned(), |uses| uses.to_string()),
            minute(token.expires_ms),
        ]);
    }
    print(&table.render(context.style.color))
}

/// Runs `evoring login`.
pub(super) async fn login(context: &Context, arguments: LoginArgs) -> Result<Exit, Failure> {
    let LoginArgs {
        coordinator,
        token,
        role,
        name,
    } = arguments;
    let name = name.map_or_else(Machine::new_name, Ok)?;
    let token = token.read().await?;
    let invitation = JoinParams {
        coordinator: &coordinator,
        token: &token,
        role,
        name,
    };
    let admitted = redeem_token(&invitation).await?;
    let cluster = admitted.identity.peer().cluster.to_string();
    let state = registry::state_dir()?;
    let folder = state.join("logins").join(&cluster);
    let failed = |error| Failure::local("identity", error);
    let place = folder.join("identity");
    admitted.identity.save(&place).map_err(failed)?;
    let file = ClusterFile {
        cluster: Some(cluster.clone()),
        announce: Vec::new(),
        coordinators: admitted.coordinators,
        identity: place,
    };
    let path = folder.join(CLUSTER_FILE);
    file.write(&path)?;
    registry::log_in(&state, &path, &cluster)?;
    if context.style.json {
        print_json(&serde_json::json!({ "name": invitation.name, "cluster": path }))?;
    } else {
        print(&format!(
            "logged in as {role} {}; commands on this machine find the cluster automatically, or with --cluster {cluster}\n",
            invitation.name
        ))?;
    }
    Ok(Exit::Ok)
}

/// Runs `evoring revoke`.
pub(super) async fn revoke(context: &Context, arguments: RevokeArgs) -> Result<Exit, Failure> {
    let RevokeArgs { name, role } = arguments;
    // A GPU worker shares the certificate of its machine.
    let name = name
        .strip_suffix(WorkerId::GPU_SUFFIX)
        .unwrap_or(&name)
        .to_owned();
    let mut client = context.client_for_changes()?;
    let request = ClientRequest::Revoke {
        role,
        name: name.clone(),
    };
    match client.request(&request).await? {
        ClientReply::Done if context.style.json => {
            print_json(&serde_json::json!({ "role": role.name(), "name": name, "revoked": true }))?;
        }
        ClientReply::Done => print(&format!(
            "{role} {name} revoked and disconnected; rejoining requires a new token and a different name\n"
        ))?,
        other => return Err(unexpected("Revoke", &other)),
    }
    client.close().await;
    Ok(Exit::Ok)
}

/// Runs `evoring drain`.
pub(super) async fn drain(context: &Context, arguments: DrainArgs) -> Result<Exit, Failure> {
    let DrainArgs {
        worker,
        undo,
        no_wait,
    } = arguments;
    let mut signals = Signals::new()?;
    let mut client = context.client_for_changes()?;
    let name = WorkerId::new(&worker).map_err(|error| Failure::usage(error.to_string()))?;
    if busy_slots(&mut client, &name).await?.is_none() && !undo {
        let message = format!("no worker {worker}; `evoring workers` lists them");
        return Err(Failure::new(Exit::Refused, message));
    }
    drain_worker(&mut client, &name, !undo).await?;
    client.set_timeout(LONG_TIMEOUT);
    if !undo && !no_wait {
        tokio::select! {
            biased;
            exit = signals.next() => return Ok(exit),
            done = until_idle(&mut client, &name) => done?,
        }
    }
    if context.style.json {
        print_json(&serde_json::json!({ "worker": worker, "drained": !undo }))?;
    } else {
        print(&match (undo, no_wait) {
            (true, _) => format!("{worker} is schedulable again\n"),
            (false, true) => format!("{worker} is draining\n"),
            (false, false) => format!(
                "{worker} is drained: stop it, or resume scheduling with `evoring drain {worker} --undo`\n"
            ),
        })?;
    }
    client.close().await;
    Ok(Exit::Ok)
}

/// Marks a worker as drained or schedulable.
pub(super) async fn drain_worker(
    client: &mut Client,
    name: &WorkerId,
    is_drained: bool,
) -> Result<(), Failure> {
    let worker = name.clone();
    match client
        .request(&ClientRequest::Drain { worker, is_drained })
        .await?
    {
        ClientReply::Done => Ok(()),
        other => Err(unexpected("Drain", &other)),
    }
}

/// Waits until a worker is idle.
pub(super) async fn until_idle(client: &mut Client, name: &WorkerId) -> Result<(), Failure> {
    let mut told = None;
    while let Some(busy) = busy_slots(client, name).await?.filter(|busy| *busy > 0) {
        if told.replace(busy) != Some(busy) {
            print_stderr(format_args!(
                "evoring: {name} still has {busy} busy slots; training resumes elsewhere from its next checkpoint (Ctrl-C only stops waiting)"
            ));
        }
        tokio::time::sleep(RETRY).await;
    }
    Ok(())
}

/// Counts the busy slots of a worker and of the GPU worker on its machine; `None` if unknown.
async fn busy_slots(client: &mut Client, name: &WorkerId) -> Result<Option<u32>, Failure> {
    match client.request(&ClientRequest::Workers).await? {
        ClientReply::Workers(workers) => {
            let is_meant = |worker: &WorkerId| worker == name || worker.machine() == name.as_str();
            let found = workers.iter().filter(|view| is_meant(&view.worker));
            let busy: Vec<u32> = found.map(|view| view.busy).collect();
            Ok((!busy.is_empty()).then(|| busy.iter().sum()))
        }
        other => Err(unexpected("Workers", &other)),
    }
}
