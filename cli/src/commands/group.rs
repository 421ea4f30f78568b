//! `evoring cluster`: managing the coordinators' Raft group.

use super::Context;
use super::signals::Signals;
use crate::args::{AddMemberArgs, GroupCommand, RemoveMemberArgs};
use crate::client::{Client, LONG_TIMEOUT, is_from_leader, leader, unexpected};
use crate::exit::{Exit, Failure};
use crate::local::group::is_voter;
use crate::local::registry::{self, Entry, StartedBy};
use crate::output::json::{ClusterJson, lag};
use crate::output::table::{Align, Table, thousands};
use crate::output::time::{duration, minute};
use crate::output::{print, print_json, print_stderr};
use evoring_protocol::client::{ClientReply, ClientRequest, ClusterView, MemberRole, MemberView};
use std::time::{Duration, Instant};

/// Interval for polling the Raft group's status while waiting for a change to take effect.
const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// Timeout for a leadership transfer, long enough for several elections.
const TRANSFER_TIMEOUT: Duration = Duration::from_secs(10);

/// Runs an `evoring cluster` subcommand. Ctrl-C stops waiting but does not undo a requested change.
pub(super) async fn group(context: &Context, command: GroupCommand) -> Result<Exit, Failure> {
    let mut signals = Signals::new()?;
    let mut client = match command {
        GroupCommand::List => return list(context),
        GroupCommand::Status => context.client()?,
        _ => context.client_for_changes()?,
    };
    let work = async {
        match command {
            // Handled above, without a client.
            GroupCommand::List => Ok(()),
            GroupCommand::Status => status(context, &mut client).await,
            GroupCommand::Add(arguments) => add(context, &mut client, arguments).await,
            GroupCommand::Remove(arguments) => remove(context, &mut client, arguments).await,
            GroupCommand::Transfer => transfer(context, &mut client).await,
        }
    };
    let exit = tokio::select! {
        biased;
        exit = signals.next() => exit,
        done = work => done.map(|()| Exit::Ok)?,
    };
    client.close().await;
    Ok(exit)
}

/// Lists the clusters running on this machine.
fn list(context: &Context) -> Result<Exit, Failure> {
    let running = registry::running(&registry::state_dir()?);
    let started_by = |entry: &Entry| match entry.started_by {
        StartedBy::Login => "login",
        StartedBy::Run => "run",
        StartedBy::Local => "local",
    };
    if context.style.json {
        let entry = |entry: &Entry| {
            serde_json::json!({
                "name": entry.name(), "started_by": started_by(entry), "started_ms": entry.started_ms,
                "cluster": entry.cluster,
            })
        };
        print_json(&running.iter().map(entry).collect::<Vec<_>>())?;
        return Ok(Exit::Ok);
    }
    if running.is_empty() {
        print("no cluster runs on this machine; start one with `evoring local`\n")?;
        return Ok(Exit::Ok);
    }
    let columns = ["name", "started by", "since (UTC)", "cluster file"];
    let mut table = Table::new(columns.map(|name| (name, Align::Left)).to_vec());
    for entry in &running {
        table.row(vec![
            entry.name(),
            format!("evoring {}", started_by(entry)),
            minute(entry.started_ms),
            entry.cluster.display().to_string(),
        ]);
    }
    print(&table.render(context.style.color))?;
    Ok(Exit::Ok)
}

async fn status(context: &Context, client: &mut Client) -> Result<(), Failure> {
    let view = client.cluster().await?;
    if context.style.json {
        return print_json(&ClusterJson::from(&view));
    }
    print(&status_text(&view, context.style.color))
}

fn status_text(view: &ClusterView, is_bold: bool) -> String {
    let group = match view.group.as_str() {
        "" => "none: this coordinator is waiting to join a group (`evoring cluster add`)",
        group => group,
    };
    let leader = match (leader(view), view.leader) {
        (Some(leader), _) => format!("{} at {}", leader.name, leader.address),
        (None, Some(id)) => format!("member {id}"),
        (None, None) => {
            "UNKNOWN: no changes are possible until a majority of the members are up and connected"
                .to_owned()
        }
    };
    let mut text = String::new();
    let mut line = |name: &str, value: &str| text.push_str(&format!("{name:<12}{value}\n"));
    line("group", group);
    line("leader", &leader);
    line("term", &view.term.to_string());
    line("commit", &thousands(view.commit));
    line("records", &format!("version {}", view.version));
    line("reported by", &view.reported_by);
    if !view.members.is_empty() {
        text.push('\n');
        text.push_str(&members_table(view).render(is_bold));
    }
    text
}

fn members_table(view: &ClusterView) -> Table {
    let mut table = Table::new(vec![
        ("id", Align::Right),
        ("name", Align::Left),
        ("role", Align::Left),
        ("address", Align::Left),
        ("matched", Align::Right),
        ("lag", Align::Right),
        ("log", Align::Right),
        ("free", Align::Right),
        ("last seen", Align::Right),
        ("build", Align::Left),
        ("records", Align::Right),
        ("problem", Align::Left),
    ]);
    let or_dash = |text: Option<String>| text.unwrap_or_else(|| "-".to_owned());
    for member in &view.members {
        let health = member.health.as_ref();
        let troubles = [
            member.problem.clone(),
            health.and_then(|health| health.read_only_reason.clone()),
        ];
        table.row(vec![
            member.id.to_string(),
            member.name.clone(),
            member.role.name().to_owned(),
            member.address.clone(),
            or_dash(member.matched.map(thousands)),
            or_dash(lag(view, member).map(thousands)),
            or_dash(health.map(|health| size_text(health.log_bytes))),
            or_dash(health.and_then(|health| health.free_bytes).map(size_text)),
            or_dash(
                member
                    .last_contact_ms
                    .map(|ago| format!("{} ago", duration(ago))),
            ),
            or_dash(health.map(|health| health.build.clone())),
            or_dash(health.map(|health| health.version.to_string())),
            troubles
                .into_iter()
                .flatten()
                .collect::<Vec<_>>()
                .join("; "),
        ]);
    }
    table
}

fn size_text(bytes: u64) -> String {
    match bytes {
        0..1_000_000 => format!("{:.0} kB", bytes as f64 / 1e3),
        1_000_000..1_000_000_000 => format!("{:.1} MB", bytes as f64 / 1e6),
        _ => format!("{:.1} GB", bytes as f64 / 1e9),
    }
}

async fn add(
    context: &Context,
    client: &mut Client,
    arguments: AddMemberArgs,
) -> Result<(), Failure> {
    let AddMemberArgs {
        name,
        address,
        no_wait,
    } = arguments;
    let request = ClientRequest::AddMember {
        name: name.clone(),
        address: address.clone(),
    };
    let id = match client.request(&request).await? {
        ClientReply::MemberAdded { id } => id,
        other => return Err(unexpected("AddMember", &other)),
    };
    if !no_wait {
        print_stderr(format_args!(
            "evoring: {name} is member {id}; waiting until it is a voter (Ctrl-C only stops waiting)"
        ));
        until(client, |view| awaited_vote(view, id, &name)).await?;
    }
    if context.style.json {
        return print_json(&serde_json::json!({
            "id": id, "name": name, "address": address, "votes": !no_wait,
        }));
    }
    let what = match no_wait {
        true => "is accepted and becomes a voter once it has caught up",
        false => "is a voter",
    };
    print(&format!("member {id} ({name} at {address}) {what}\n"))
}

/// Describes why a newly added coordinator is not a Raft voter yet; `None` once it is.
fn awaited_vote(view: &ClusterView, id: u64, name: &str) -> Result<Option<String>, Failure> {
    let Some(member) = view.members.iter().find(|member| member.id == id) else {
        return Err(Failure::new(
            Exit::Refused,
            format!("member {id} ({name}) was removed before it became a voter"),
        ));
    };
    if is_voter(member) {
        return Ok(None);
    }
    let what = match (&member.problem, member.role) {
        (Some(problem), _) => format!("{name} cannot be reached: {problem}"),
        (None, MemberRole::Leaving) => format!("{name} is being removed"),
        (None, MemberRole::Learner) => format!("{name} is catching up"),
        (None, _) => format!("{name} is about to be added"),
    };
    Ok(Some(what))
}

async fn remove(
    context: &Context,
    client: &mut Client,
    arguments: RemoveMemberArgs,
) -> Result<(), Failure> {
    let view = client.cluster().await?;
    let (id, name) = {
        let member = find(&view, &arguments.member)?;
        (member.id, member.name.clone())
    };
    remove_member(client, id, &name, !arguments.no_wait).await?;
    if context.style.json {
        return print_json(
            &serde_json::json!({ "id": id, "name": name, "removed": !arguments.no_wait }),
        );
    }
    let what = match arguments.no_wait {
        true => "will be removed",
        false => "is removed; you can stop its process and delete its directory",
    };
    print(&format!("member {id} ({name}) {what}\n"))
}

/// Removes a coordinator from the Raft group and, if `waits`, waits for that to take effect.
pub(super) async fn remove_member(
    client: &mut Client,
    id: u64,
    name: &str,
    waits: bool,
) -> Result<(), Failure> {
    match client.request(&ClientRequest::RemoveMember { id }).await? {
        ClientReply::Done if waits => {
            until(client, |view| {
                let is_there = view.members.iter().any(|member| member.id == id);
                Ok(is_there.then(|| format!("{name} is still a member")))
            })
            .await
        }
        ClientReply::Done => Ok(()),
        other => Err(unexpected("RemoveMember", &other)),
    }
}

/// Finds a coordinator in the Raft group by ID or name.
fn find<'a>(view: &'a ClusterView, wanted: &str) -> Result<&'a MemberView, Failure> {
    let by_name = |member: &&MemberView| member.name == wanted;
    let named: Vec<&MemberView> = view.members.iter().filter(by_name).collect();
    let by_id = view
        .members
        .iter()
        .find(|member| wanted.parse() == Ok(member.id));
    match (by_id, &named[..]) {
        // A name may be a number.
        (None, [member]) => Ok(member),
        (Some(member), []) => Ok(member),
        (Some(member), [same]) if same.id == member.id => Ok(member),
        (None, []) => {
            let known: Vec<String> = view
                .members
                .iter()
                .map(|member| format!("{} ({})", member.id, member.name))
                .collect();
            Err(Failure::new(
                Exit::Refused,
                format!("no member {wanted}; there are {}", known.join(", ")),
            ))
        }
        _ => Err(Failure::new(
            Exit::Refused,
            format!("{wanted} matches more than one member; see `evoring cluster status`"),
        )),
    }
}

async fn transfer(context: &Context, client: &mut Client) -> Result<(), Failure> {
    let before = client.cluster().await?;
    let reply = client
        .request_at_most_once(&ClientRequest::TransferLeadership)
        .await?;
    match reply {
        Some(ClientReply::Done) => {}
        Some(other) => return Err(unexpected("TransferLeadership", &other)),
        // The leader may have stepped down before responding; the next leader's ID shows whether
        // the transfer happened.
        None => print_stderr(
            "evoring: lost the connection to the leader before it responded; checking for a new leader",
        ),
    }
    let began = Instant::now();
    let after = loop {
        let view = client.cluster().await?;
        if is_from_leader(&view) && view.leader != before.leader {
            break view;
        }
        if began.elapsed() >= TRANSFER_TIMEOUT {
            return Err(Failure::new(
                Exit::Refused,
                "leadership transfer failed: no other coordinator took over; see `evoring cluster status` and try again",
            ));
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    };
    let name = |view: &ClusterView| leader(view).map(|leader| leader.name.clone());
    let (from, to) = (name(&before), name(&after));
    if context.style.json {
        return print_json(&serde_json::json!({
            "from": before.leader, "leader": after.leader, "name": to, "term": after.term,
        }));
    }
    print(&format!(
        "{} is now the leader{}\n",
        to.unwrap_or_default(),
        from.map_or_else(String::new, |from| format!(" (was {from})"))
    ))
}

/// Polls the Raft leader's status until `awaited` returns `None`, printing each new wait reason.
async fn until(
    client: &mut Client,
    mut awaited: impl FnMut(&ClusterView) -> Result<Option<String>, Failure>,
) -> Result<(), Failure> {
    client.set_timeout(LONG_TIMEOUT);
    let mut told = String::new();
    loop {
        let view = client.cluster().await?;
        let what = match is_from_leader(&view) {
            true => awaited(&view)?,
            false => Some("no leader is currently elected".to_owned()),
        };
        match what {
            None => return Ok(()),
            Some(what) if what != told => {
                print_stderr(format_args!("evoring: {what}"));
                told = what;
            }
            Some(_) => {}
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::output::json::tests::cluster_view;

    // The status shows the leader, replication progress and problems, and flags a missing leader or
    // group.
    #[test]
    fn status_text_is_stable() {
        let mut view = cluster_view();
        assert_eq!(
            status_text(&view, false),
            "group       g\n\
             leader      c1 at h1:1\n\
             term        4\n\
             commit      300\n\
             records     version 3\n\
             reported by c1\n\
             \n\
             id  name  role     address  matched  lag   log    free  last seen  build  records  problem\n \
             1  c1    leader   h1:1         290   10  4 kB  9.0 GB  0.0 s ago  b            3  space is low\n \
             2  c2    joining  h2:1           -    -     -       -          -  -            -  no answer\n"
        );
        view.leader = None;
        assert!(status_text(&view, false).contains("leader      UNKNOWN"));
        view.group = String::new();
        view.members.clear();
        assert!(status_text(&view, false).contains("waiting to join a group"));
    }

    // Members are found by ID or name; unknown and ambiguous names are errors.
    #[test]
    fn members_are_found() {
        let mut view = cluster_view();
        let id = |view: &ClusterView, wanted: &str| find(view, wanted).map(|member| member.id);
        assert_eq!(id(&view, "1"), Ok(1));
        assert_eq!(id(&view, "c2"), Ok(2));
        let failure = id(&view, "c3").unwrap_err();
        assert!(
            failure.message.contains("there are 1 (c1), 2 (c2)"),
            "{failure}"
        );
        view.members[1].name = "1".to_owned();
        assert!(
            id(&view, "1")
                .unwrap_err()
                .message
                .contains("more than one")
        );
        assert_eq!(id(&view, "2"), Ok(2));
    }

    // The wait for a new voter reports its state, completes on promotion and fails on removal.
    #[test]
    fn what_a_vote_waits_for() {
        let mut view = cluster_view();
        let awaited = |view: &ClusterView| awaited_vote(view, 2, "c2");
        let text = awaited(&view).unwrap().unwrap();
        assert!(text.contains("cannot be reached: no answer"), "{text}");
        view.members[1].problem = None;
        view.members[1].role = MemberRole::Learner;
        assert_eq!(awaited(&view), Ok(Some("c2 is catching up".to_owned())));
        view.members[1].role = MemberRole::Voter;
        assert_eq!(awaited(&view), Ok(None));
        view.members.pop();
        assert_eq!(awaited(&view).unwrap_err().exit, Exit::Refused);
    }
}
