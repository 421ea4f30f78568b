//! Forms a Raft group from the coordinators of a local cluster: the first creates it, and the
//! others are added one at a time.

use super::state_dir::StateDir;
use crate::client::{Client, RequestError, is_from_leader, unexpected};
use crate::exit::Failure;

use evoring_protocol::client::{ClientReply, ClientRequest, ClusterView, MemberRole, MemberView};
use evoring_protocol::limits::MEMBERS;
use evoring_protocol::transport::Announcement;
use std::cell::RefCell;
use std::path::PathBuf;
use std::time::Duration;

/// Name of the first coordinator in a cluster that started with only one.
const SINGLE_COORDINATOR_NAME: &str = "coordinator";
/// Interval for polling the Raft group's status while it forms.
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// Maximum wait at startup for an existing Raft voter to publish its address before it is skipped.
const MEMBER_TIMEOUT: Duration = Duration::from_secs(4);

/// A coordinator of a local cluster.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LocalCoordinator {
    /// Name of the coordinator's process, directory and certificate.
    pub name: String,
    /// Path of the file in which the coordinator publishes its address.
    pub announce: PathBuf,
    /// Whether the coordinator had a Raft log before this start.
    pub had_log: bool,
    /// Whether the coordinator bootstraps a new Raft group if it has no state.
    pub creates: bool,
}

/// Lists the coordinators of the cluster in `folder`: as many as requested, else as many as exist,
/// else one. Names are stable: a single one is always `coordinator`; several are `c1`, `c2` and so
/// on.
pub fn coordinators(
    folder: &StateDir,
    asked: Option<u32>,
) -> Result<Vec<LocalCoordinator>, Failure> {
    let numbered = |number: usize| format!("c{number}");
    let is_there = |name: &str| folder.state(name).is_dir();
    let is_first_there = is_there(SINGLE_COORDINATOR_NAME) || is_there(&numbered(1));
    let others = (2..=MEMBERS).take_while(|&number| is_there(&numbered(number)));
    let known = others.count() + usize::from(is_first_there);
    let count = asked.map_or(known.max(1), |count| count as usize);
    if count < known {
        return Err(Failure::usage(format!(
            "{} holds a cluster of {known} coordinators, a majority of which must run: start it with --coordinators {known}",
            folder.root().display()
        )));
    }
    let first = match is_there(SINGLE_COORDINATOR_NAME) || (count == 1 && !is_first_there) {
        true => SINGLE_COORDINATOR_NAME.to_owned(),
        false => numbered(1),
    };
    let mut coordinators: Vec<LocalCoordinator> = std::iter::once(first)
        .chain((2..=count).map(numbered))
        .map(|name| LocalCoordinator {
            announce: folder.announce(&name),
            had_log: folder.has_log(&name),
            creates: false,
            name,
        })
        .collect();
    // If only the first coordinator lost its log, it must rejoin the others rather than create a
    // new group.
    let is_new = coordinators.iter().all(|coordinator| !coordinator.had_log);
    coordinators[0].creates = is_new || coordinators[0].had_log;
    Ok(coordinators)
}

/// Raft membership change that a local coordinator needs at startup.
#[derive(Debug, PartialEq, Eq)]
enum Step {
    /// No change: the coordinator is a member at its current address, or was removed deliberately.
    None,
    /// Add the coordinator to the Raft group, or update its address.
    Add,
    /// Remove the coordinator, which lost its Raft log, so that it can rejoin with a new ID.
    Remove(u64),
}

fn step(view: &ClusterView, coordinator: &LocalCoordinator, address: &str) -> Step {
    let mut members = view.members.iter();
    let member = members
        .find(|member| member.name == coordinator.name && member.role != MemberRole::Leaving);
    match member {
        None if coordinator.had_log => Step::None,
        None => Step::Add,
        // The creator of a new group is a member automatically.
        Some(member) if !coordinator.had_log && !coordinator.creates => Step::Remove(member.id),
        Some(member) if member.address != address => Step::Add,
        Some(_) => Step::None,
    }
}

/// Adds all `coordinators` to the Raft group and waits until each is a voter, keeping the wait
/// reason in `missing`. Idempotent. Has no timeout; the caller must apply one.
pub async fn form(
    client: &mut Client,
    coordinators: &[LocalCoordinator],
    missing: &RefCell<String>,
) -> Result<(), Failure> {
    if coordinators.len() < 2 {
        return Ok(());
    }
    for coordinator in coordinators {
        let view = leaders_view(client, missing).await?;
        let is_member = |member: &MemberView| member.name == coordinator.name;
        // A removed coordinator may never announce itself again.
        if coordinator.had_log && !view.members.iter().any(is_member) {
            continue;
        }
        // Do not let a voter that cannot start block the others.
        let mut votes = view.members.iter().filter(|member| is_voter(member));
        let is_needed = !votes.any(is_member);
        let waits = tokio::time::timeout(MEMBER_TIMEOUT, address_of(coordinator, missing));
        let address = match waits.await {
            Ok(address) => address,
            Err(_) if is_needed => address_of(coordinator, missing).await,
            Err(_) => continue,
        };
        if let Step::Remove(id) = step(&view, coordinator, &address) {
            ask(client, &ClientRequest::RemoveMember { id }, missing).await?;
            add(client, coordinator, address, missing).await?;
        } else if step(&view, coordinator, &address) == Step::Add {
            add(client, coordinator, address, missing).await?;
        }
    }
    Ok(())
}

/// Adds a coordinator to the Raft group and waits until it is a voter.
pub async fn add(
    client: &mut Client,
    coordinator: &LocalCoordinator,
    address: String,
    missing: &RefCell<String>,
) -> Result<(), Failure> {
    let request = ClientRequest::AddMember {
        name: coordinator.name.clone(),
        address,
    };
    let id = match ask(client, &request, missing).await? {
        ClientReply::MemberAdded { id } => id,
        other => return Err(unexpected("AddMember", &other)),
    };
    loop {
        let view = leaders_view(client, missing).await?;
        let member = view.members.iter().find(|member| member.id == id);
        if member.is_some_and(is_voter) {
            return Ok(());
        }
        let name = &coordinator.name;
        missing.replace(
            member
                .and_then(|member| member.problem.clone())
                .map_or_else(
                    || format!("{name} is not a voter yet"),
                    |problem| format!("{name} is not a voter yet: {problem}"),
                ),
        );
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Returns whether a coordinator votes in Raft elections.
pub fn is_voter(member: &MemberView) -> bool {
    matches!(member.role, MemberRole::Leader | MemberRole::Voter)
}

/// Polls until the Raft leader itself reports the group's status.
async fn leaders_view(
    client: &mut Client,
    missing: &RefCell<String>,
) -> Result<ClusterView, Failure> {
    loop {
        match client.try_cluster().await {
            Ok(view) if is_from_leader(&view) => return Ok(view),
            Ok(_) => drop(missing.replace("no leader is elected yet".to_owned())),
            Err(error) => note(client, error, missing).await?,
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

async fn address_of(coordinator: &LocalCoordinator, missing: &RefCell<String>) -> String {
    loop {
        if let Some(address) = announced(coordinator) {
            return address;
        }
        missing.replace(format!(
            "{} has not announced itself in {}",
            coordinator.name,
            coordinator.announce.display()
        ));
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Returns the address that the coordinator has published in its announcement file, if any.
pub fn announced(coordinator: &LocalCoordinator) -> Option<String> {
    let announcement = Announcement::read(&coordinator.announce).ok()?;
    Some(announcement.listen.to_string())
}

async fn ask(
    client: &mut Client,
    request: &ClientRequest,
    missing: &RefCell<String>,
) -> Result<ClientReply, Failure> {
    loop {
        match client.try_request(request).await {
            Ok(reply) => return Ok(reply),
            Err(error) => note(client, error, missing).await?,
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

async fn note(
    client: &mut Client,
    error: RequestError,
    missing: &RefCell<String>,
) -> Result<(), Failure> {
    if let RequestError::Permanent(failure) = error {
        return Err(failure);
    }
    client.handle_error(&error).await;
    missing.replace(error.into_failure().message);
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn names(folder: &StateDir, asked: Option<u32>) -> Vec<String> {
        let coordinators = coordinators(folder, asked).unwrap();
        coordinators.into_iter().map(|one| one.name).collect()
    }

    fn give_log(folder: &StateDir, name: &str) {
        std::fs::create_dir_all(folder.state(name)).unwrap();
        std::fs::write(folder.state(name).join("log.redb"), "").unwrap();
    }

    // Coordinator names are stable across restarts, and a cluster can grow but not start with
    // fewer.
    #[test]
    fn names_are_stable() {
        let base = tempfile::tempdir().unwrap();
        let new = StateDir::open(&base.path().join("new")).unwrap();
        assert_eq!(names(&new, None), ["coordinator"]);
        assert_eq!(names(&new, Some(3)), ["c1", "c2", "c3"]);
        let one = StateDir::open(&base.path().join("one")).unwrap();
        give_log(&one, "coordinator");
        assert_eq!(names(&one, None), ["coordinator"]);
        assert_eq!(names(&one, Some(3)), ["coordinator", "c2", "c3"]);
        let three = StateDir::open(&base.path().join("three")).unwrap();
        for name in ["c1", "c2", "c3"] {
            give_log(&three, name);
        }
        assert_eq!(names(&three, None), ["c1", "c2", "c3"]);
        assert_eq!(names(&three, Some(5)), ["c1", "c2", "c3", "c4", "c5"]);
        let refusal = coordinators(&three, Some(1)).unwrap_err();
        assert!(refusal.message.contains("--coordinators 3"), "{refusal}");
    }

    // The first coordinator never creates a group if the others already have one.
    #[test]
    fn no_second_group_is_made() {
        for (first, second, creates) in [
            (false, false, true),
            (true, false, true),
            (true, true, true),
            (false, true, false),
        ] {
            let base = tempfile::tempdir().unwrap();
            let folder = StateDir::open(base.path()).unwrap();
            for (name, is_there) in [("c1", first), ("c2", second)] {
                if is_there {
                    give_log(&folder, name);
                }
            }
            let all = coordinators(&folder, Some(3)).unwrap();
            let flags: Vec<bool> = all.iter().map(|one| one.creates).collect();
            assert_eq!(flags, [creates, false, false], "{first} {second}");
        }
    }

    fn member(id: u64, name: &str, address: &str, role: MemberRole) -> MemberView {
        MemberView {
            id,
            name: name.to_owned(),
            address: address.to_owned(),
            role,
            matched: None,
            health: None,
            last_contact_ms: None,
            problem: None,
        }
    }

    // On restart, no member is added twice, new addresses are updated, a lost log gets a new ID,
    // and removed members stay out.
    #[test]
    fn steps() {
        let view = ClusterView {
            reported_by: "c1".to_owned(),
            group: "g".to_owned(),
            version: 3,
            term: 4,
            leader: Some(1),
            commit: 5,
            members: vec![
                member(1, "c1", "h:1", MemberRole::Leader),
                member(2, "c2", "h:2", MemberRole::Voter),
                member(3, "c3", "h:3", MemberRole::Leaving),
            ],
        };
        let step = |name: &str, address: &str, had_log: bool, creates: bool| {
            let coordinator = LocalCoordinator {
                name: name.to_owned(),
                announce: PathBuf::new(),
                had_log,
                creates,
            };
            step(&view, &coordinator, address)
        };
        assert_eq!(step("c1", "h:1", false, true), Step::None);
        assert_eq!(step("c2", "h:2", true, false), Step::None);
        assert_eq!(step("c2", "h:9", true, false), Step::Add);
        assert_eq!(step("c2", "h:2", false, false), Step::Remove(2));
        assert_eq!(step("c3", "h:3", true, false), Step::None);
        assert_eq!(step("c3", "h:3", false, false), Step::Add);
        assert_eq!(step("c4", "h:4", false, false), Step::Add);
    }
}
