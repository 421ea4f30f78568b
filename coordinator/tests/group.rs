//! Tests of a Raft group of real coordinator processes.

use crate::support::{Cluster, JOB, Plan, TIMEOUT};
use evoring_coordinator::state::{NEWEST_RECORDS, TEST_NEXT_RECORDS};
use evoring_protocol::client::{ClientReply, ClientRequest, ClusterView, MemberRole, MemberView};
use evoring_protocol::transport::{Connection, Connector, Role};
use evoring_protocol::{JobId, RequestKey, SubmissionKey};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

/// Latency above which a job submission counts as stalled; well above a Raft election plus leader
/// discovery.
const LONGEST_WAIT: Duration = Duration::from_secs(5);

/// Several coordinators that share a CA, each with its own data directory.
struct Group(Vec<Cluster>);

impl Group {
    /// Starts `processes` coordinators. The first creates a Raft group; the others wait to be
    /// added.
    fn of_one(processes: usize) -> Self {
        let mut clusters = vec![Cluster::start()];
        for number in 2..=processes {
            let next = clusters[0].start_another(&format!("c{number}"));
            clusters.push(next);
        }
        Self(clusters)
    }

    /// Starts a Raft group of `size` coordinator processes, adding them one at a time.
    async fn start(size: usize) -> Self {
        let group = Self::of_one(size);
        for number in 2..=size {
            group.add(number).await;
        }
        group
    }

    async fn add(&self, number: usize) {
        let address = self.0[number - 1].address.to_string();
        let name = format!("c{number}");
        let request = ClientRequest::AddMember { name, address };
        let ClientReply::MemberAdded { id } = self.ask(request).await else {
            panic!("not added")
        };
        self.until(&format!("c{number} votes"), |view| {
            let members = view.members.iter();
            members
                .filter(|m| m.id == id && matches!(m.role, MemberRole::Voter | MemberRole::Leader))
                .count()
                == 1
        })
        .await;
    }

    async fn connect(&self, at: usize) -> Option<Connection> {
        let identity = self.0[0].identity(Role::Operator, "tester");
        let connector = Connector::new(&identity).unwrap();
        let limit = Duration::from_millis(500);
        connector
            .connect_timeout(limit, self.0[at].address, Role::Coordinator)
            .await
            .ok()
    }

    /// Sends a request to one coordinator; returns `None` on failure or timeout.
    async fn try_ask(&self, at: usize, request: &ClientRequest) -> Option<ClientReply> {
        let connection = self.connect(at).await?;
        let asked = async {
            let (mut sender, mut receiver) = connection.open().await.ok()?;
            sender.send(request).await.ok()?;
            sender.finish();
            receiver.receive::<ClientReply>().await.ok().flatten()
        };
        tokio::time::timeout(Duration::from_secs(3), asked)
            .await
            .ok()
            .flatten()
    }

    /// Sends a request to each coordinator in turn until the leader replies.
    async fn ask(&self, request: ClientRequest) -> ClientReply {
        let began = Instant::now();
        loop {
            for at in 0..self.0.len() {
                if !self.0[at].is_running() {
                    continue;
                }
                match self.try_ask(at, &request).await {
                    None | Some(ClientReply::NotLeader { .. }) => {}
                    Some(ClientReply::Error(error)) if error.code.can_retry() => {}
                    Some(reply) => return reply,
                }
            }
            assert!(began.elapsed() < TIMEOUT, "no reply to {request:?}");
        }
    }

    /// Returns the leader's view of the cluster, if there is a leader.
    async fn view(&self) -> Option<ClusterView> {
        for at in 0..self.0.len() {
            if !self.0[at].is_running() {
                continue;
            }
            if let Some(ClientReply::Cluster(view)) =
                self.try_ask(at, &ClientRequest::Cluster).await
                && let Some(leader) = view.members.iter().find(|m| m.role == MemberRole::Leader)
                && leader.name == view.reported_by
            {
                return Some(*view);
            }
        }
        None
    }

    async fn until(&self, what: &str, condition: impl Fn(&ClusterView) -> bool) -> ClusterView {
        let began = Instant::now();
        loop {
            let view = self.view().await;
            if let Some(view) = view.as_ref().filter(|view| condition(view)) {
                return view.clone();
            }
            assert!(
                began.elapsed() < TIMEOUT,
                "timed out waiting for: {what}; {view:#?}"
            );
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    }

    async fn leader(&self) -> usize {
        let view = self.until("a leader", |_| true).await;
        let number = view.reported_by.strip_prefix('c').unwrap();
        number.parse::<usize>().unwrap() - 1
    }

    async fn submit(&self, number: u64) -> JobId {
        let request = ClientRequest::Submit {
            key: SubmissionKey(u128::from(number).to_le_bytes()),
            file: "job.toml".to_owned(),
            text: JOB.to_owned(),
            refuse_unless_fits: false,
        };
        match self.ask(request).await {
            ClientReply::Submitted { job, .. } => job,
            other => panic!("{other:?}"),
        }
    }
}

// An acknowledged submission survives a SIGKILL of the leader and is not duplicated by a retry. The
// killed coordinator catches up after a restart.
#[tokio::test(flavor = "multi_thread")]
async fn a_killed_leader_loses_nothing() {
    let mut group = Group::start(3).await;
    let first = group.submit(1).await;
    let leader = group.leader().await;
    group.0[leader].kill();
    assert_eq!(group.submit(1).await, first);
    let second = group.submit(2).await;
    assert_ne!(first, second);
    group.0[leader].start_process();
    let name = format!("c{}", leader + 1);
    group
        .until("the restarted member has caught up", |view| {
            let member = view.members.iter().find(|m| m.name == name).unwrap();
            member.matched == Some(view.commit) && member.problem.is_none()
        })
        .await;
}

// Acknowledged writes survive a SIGKILL of all coordinators at once.
#[tokio::test(flavor = "multi_thread")]
async fn all_killed_at_once() {
    let mut group = Group::start(3).await;
    let job = group.submit(1).await;
    let request = ClientRequest::Label {
        job,
        key: "note".to_owned(),
        value: "kept".to_owned(),
        request: RequestKey([1; 16]),
    };
    assert_eq!(group.ask(request).await, ClientReply::Done);
    group.0.iter_mut().for_each(Cluster::kill);
    group.0.iter_mut().for_each(Cluster::start_process);
    let ClientReply::Job(view) = group.ask(ClientRequest::Show { job }).await else {
        panic!("no job")
    };
    assert_eq!(view.labels, [("note".to_owned(), "kept".to_owned())]);
}

// A group recovers unaided when a majority restarts at new addresses, and all members replicate
// once those addresses are registered.
#[tokio::test(flavor = "multi_thread")]
async fn majority_changes_address() {
    let mut group = Group::start(3).await;
    group.0.iter_mut().for_each(Cluster::kill);
    for moved in &mut group.0[1..] {
        std::fs::remove_file(moved.dir().join("address")).unwrap();
        moved.forget_address();
    }
    group.0.iter_mut().for_each(Cluster::start_process);
    group.submit(1).await;
    for number in 2..=3 {
        group.add(number).await;
    }
    group
        .until("all follow", |view| {
            let follows = |m: &MemberView| m.matched.is_some() && m.problem.is_none();
            view.members.iter().all(follows)
        })
        .await;
}

// Leadership is transferred on request and on SIGTERM. A removed member exits with a dedicated
// status while the others continue.
#[tokio::test(flavor = "multi_thread")]
async fn members_come_and_go() {
    let mut group = Group::start(3).await;
    let before = group.leader().await;
    assert_eq!(
        group.ask(ClientRequest::TransferLeadership).await,
        ClientReply::Done
    );
    let began = Instant::now();
    let mut leader = group.leader().await;
    while leader == before {
        assert!(began.elapsed() < TIMEOUT, "leadership was not transferred");
        leader = group.leader().await;
    }
    assert!(group.0[leader].stop().success());
    let log = group.0[leader].log();
    assert!(log.contains("leadership transferred"), "{log}");
    group.submit(1).await;
    group.0[leader].start_process();
    let view = group
        .until("three members", |view| view.members.len() == 3)
        .await;
    let victim = view
        .members
        .iter()
        .find(|m| m.name != view.reported_by)
        .unwrap();
    let (id, at) = (victim.id, victim.name[1..].parse::<usize>().unwrap() - 1);
    assert_eq!(
        group.ask(ClientRequest::RemoveMember { id }).await,
        ClientReply::Done
    );
    let status = group.0[at].wait_end();
    assert_eq!(status.code(), Some(evoring_protocol::EXIT_REMOVED.into()));
    group
        .until("two members", |view| view.members.len() == 2)
        .await;
    group.submit(2).await;
}

// A group grows from one to five members and shrinks to two under load. Every submission is
// accepted within seconds and exactly once, and removed members exit.
#[tokio::test(flavor = "multi_thread")]
async fn grows_and_shrinks_under_load() {
    let mut group = Group::of_one(5);
    let is_over = AtomicBool::new(false);
    let load = |client: u64| {
        let (group, is_over) = (&group, &is_over);
        async move {
            let mut jobs = Vec::new();
            let mut longest = Duration::ZERO;
            while !is_over.load(Ordering::Relaxed) {
                let key = client << 32 | jobs.len() as u64;
                let began = Instant::now();
                jobs.push((key, group.submit(key).await));
                longest = longest.max(began.elapsed());
            }
            (jobs, longest)
        }
    };
    let changes = async {
        for number in 2..=5 {
            group.add(number).await;
        }
        let mut left = Vec::new();
        for size in [4, 3, 2] {
            // Remove the leader first, then followers.
            let view = group.until("a leader", |_| true).await;
            assert_eq!(view.members.len(), size + 1, "{view:#?}");
            let leads = |member: &&MemberView| member.name == view.reported_by;
            let member = view.members.iter().find(|m| leads(m) == (size == 4));
            let member = member.unwrap();
            let request = ClientRequest::RemoveMember { id: member.id };
            assert_eq!(group.ask(request).await, ClientReply::Done);
            left.push(member.name.clone());
            group
                .until("the member is removed", |view| view.members.len() == size)
                .await;
        }
        is_over.store(true, Ordering::Relaxed);
        left
    };
    let (left, clients) = tokio::join!(changes, async { tokio::join!(load(1), load(2), load(3)) });
    for name in left {
        let at = name[1..].parse::<usize>().unwrap() - 1;
        let status = group.0[at].wait_end();
        assert_eq!(status.code(), Some(evoring_protocol::EXIT_REMOVED.into()));
    }
    for (jobs, longest) in [clients.0, clients.1, clients.2] {
        println!("{} jobs, max latency {longest:?}", jobs.len());
        assert!(longest < LONGEST_WAIT, "a submission took {longest:?}");
        let numbers: BTreeSet<JobId> = jobs.iter().map(|(_, job)| *job).collect();
        assert_eq!(numbers.len(), jobs.len());
        for (key, job) in jobs {
            assert_eq!(group.submit(key).await, job);
        }
    }
}

// A member that lost its disk cannot rejoin under its old ID, but can under a new one.
#[tokio::test(flavor = "multi_thread")]
async fn a_lost_disk_needs_a_new_id() {
    let mut group = Group::start(3).await;
    let leader = group.leader().await;
    let at = (0..3).rev().find(|at| *at != leader && *at != 0).unwrap();
    let name = format!("c{}", at + 1);
    group.0[at].kill();
    std::fs::remove_dir_all(group.0[at].dir()).unwrap();
    group.0[at].forget_address();
    group.0[at].start_process();
    let address = group.0[at].address.to_string();
    let add = || ClientRequest::AddMember {
        name: name.clone(),
        address: address.clone(),
    };
    // Adding an existing name only updates that member's address.
    let ClientReply::MemberAdded { id } = group.ask(add()).await else {
        panic!("address not updated")
    };
    let view = group
        .until("the lost disk is reported", |view| {
            let member = view.members.iter().find(|m| m.id == id).unwrap();
            member
                .problem
                .as_ref()
                .is_some_and(|p| p.contains("disk was lost"))
        })
        .await;
    assert_eq!(view.members.len(), 3);
    assert_eq!(
        group.ask(ClientRequest::RemoveMember { id }).await,
        ClientReply::Done
    );
    let ClientReply::MemberAdded { id: new } = group.ask(add()).await else {
        panic!("not added")
    };
    assert!(new > id);
    group
        .until("it votes again", |view| {
            view.members
                .iter()
                .any(|m| m.id == new && m.role == MemberRole::Voter)
        })
        .await;
}

// The status reports why a member is unreachable, and clears the problem once it is reachable.
#[tokio::test(flavor = "multi_thread")]
async fn connectivity_problem_clears() {
    let mut group = Group::start(3).await;
    let leader = group.leader().await;
    let at = (0..3).find(|at| *at != leader).unwrap();
    let name = format!("c{}", at + 1);
    let problem = |view: &ClusterView| {
        let member = view.members.iter().find(|m| m.name == name).unwrap();
        member.problem.clone()
    };
    let moves = |address: String| ClientRequest::AddMember {
        name: name.clone(),
        address,
    };
    let nowhere = "127.0.0.1:1".to_owned();
    group.0[at].kill();
    group.ask(moves(nowhere.clone())).await;
    group
        .until("the problem is reported", |view| {
            problem(view).is_some_and(|problem| problem.contains(&nowhere))
        })
        .await;
    group.0[at].start_process();
    group.ask(moves(group.0[at].address.to_string())).await;
    group
        .until("there is no problem", |view| problem(view).is_none())
        .await;
}

// Workers find the leader on their own, and a job finishes although the leader is killed twice.
#[tokio::test(flavor = "multi_thread")]
async fn a_job_outlives_leaders() {
    let mut group = Group::start(3).await;
    let addresses = group.0.iter().map(|cluster| cluster.address).collect();
    let _worker = group.0[0].worker_of("w1", Plan::default(), addresses);
    let job = group.submit(1).await;
    for _ in 0..2 {
        let leader = group.leader().await;
        group.0[leader].kill();
        group.ask(ClientRequest::Show { job }).await;
        group.0[leader].start_process();
        let name = format!("c{}", leader + 1);
        group
            .until("all three are up to date", |view| {
                let member = view.members.iter().find(|m| m.name == name).unwrap();
                member.matched == Some(view.commit)
            })
            .await;
    }
    let began = Instant::now();
    loop {
        match group.ask(ClientRequest::Show { job }).await {
            ClientReply::Job(view) if view.status.is_final() => {
                assert_eq!(view.error, None);
                return;
            }
            _ => assert!(began.elapsed() < TIMEOUT, "the job did not finish"),
        }
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
}

// Rolling upgrade: three coordinators are restarted in turn as the test-only next build. The group accepts
// writes throughout and raises the record version only after the last restart. A member that is then
// downgraded exits with an error.
#[tokio::test(flavor = "multi_thread")]
async fn two_versions_in_one_group() {
    let mut group = {
        let mut group = Group(vec![Cluster::start()]);
        for name in ["c2", "c3"] {
            let next = group.0[0].start_another(name);
            group.0.push(next);
        }
        group.add(2).await;
        group.add(3).await;
        group
    };
    let job = group.submit(1).await;
    let label = |request| ClientRequest::Label {
        job,
        key: "note".to_owned(),
        value: "new".to_owned(),
        request: RequestKey([request; 16]),
    };
    for at in 0..3 {
        let view = group
            .until("the old version", |view| view.version == NEWEST_RECORDS)
            .await;
        assert_eq!(view.members.len(), 3);
        let leader = group.leader().await;
        let reply = group.try_ask(leader, &label(at as u8)).await;
        assert_eq!(reply, Some(ClientReply::Done));
        assert!(group.0[at].stop().success());
        group.0[at].is_next_build = true;
        group.0[at].start_process();
        group.submit(10 + at as u64).await;
        let name = format!("c{}", at + 1);
        group
            .until("it has caught up", |view| {
                let member = view.members.iter().find(|m| m.name == name).unwrap();
                member.health.as_ref().is_some_and(|health| {
                    health.version == TEST_NEXT_RECORDS && health.free_bytes > Some(0)
                })
            })
            .await;
    }
    group
        .until("the new version", |view| view.version == TEST_NEXT_RECORDS)
        .await;
    assert_eq!(group.ask(label(9)).await, ClientReply::Done);
    let follower = (group.leader().await + 1) % 3;
    group
        .until("the label is replicated", |view| {
            let members = view.members.iter();
            members.filter(|m| m.matched == Some(view.commit)).count() == 3
        })
        .await;
    group.0[follower].kill();
    group.0[follower].is_next_build = false;
    let status = group.0[follower].start_until_end();
    assert_eq!(status.code(), Some(1));
    group.submit(20).await;
}

/// Parsed `/metrics` output of one coordinator: metric types and unlabeled values by name.
struct Metrics {
    text: String,
    kinds: BTreeMap<String, String>,
    values: BTreeMap<String, f64>,
}

impl Metrics {
    fn of(cluster: &Cluster) -> Self {
        let (status, text) = cluster.get("/metrics", "localhost");
        assert_eq!(status, 200, "{text}");
        let pair = |line: &str| {
            let (name, value) = line.split_once(' ')?;
            Some((name.to_owned(), value.to_owned()))
        };
        let kinds = text
            .lines()
            .filter_map(|line| pair(line.strip_prefix("# TYPE ")?))
            .filter(|(name, _)| name.starts_with("evoring_"));
        let values = text
            .lines()
            .filter_map(pair)
            .filter_map(|(name, value)| Some((name, value.parse().ok()?)));
        Self {
            kinds: kinds.collect(),
            values: values.collect(),
            text,
        }
    }

    fn value(&self, name: &str) -> f64 {
        let name = format!("evoring_coordinator_{name}");
        let value = self.values.get(&name);
        *value.unwrap_or_else(|| panic!("no {name}\n{}", self.text))
    }

    /// Returns a histogram's sample count, after checking that its sum is plausible.
    fn count(&self, name: &str) -> f64 {
        let [count, sum] = ["count", "sum"].map(|end| self.value(&format!("{name}_{end}")));
        assert!(
            count > 0.0 && sum > 0.0 && sum < count * 5.0,
            "{name}: {count} took {sum} s\n{}",
            self.text
        );
        count
    }
}

/// Returns the coordinator metrics in `docs/metrics.md` with their type and whether they have
/// labels. Labeled metrics appear only once they have a series.
fn documented() -> BTreeMap<String, (String, bool)> {
    let guide = include_str!("../../docs/metrics.md");
    let row = |line: &str| {
        let mut cells = line.split('|').map(str::trim).skip(1);
        let (name, kind) = (cells.next()?.trim_matches('`'), cells.next()?);
        let (bare, has_labels) = match name.split_once('{') {
            Some((bare, _)) => (bare, true),
            None => (name, false),
        };
        let is_ours = bare.starts_with("evoring_coordinator_");
        is_ours.then(|| (bare.to_owned(), (kind.to_owned(), has_labels)))
    };
    guide.lines().filter_map(row).collect()
}

// Every coordinator exports the names and types in `docs/metrics.md`, and its Raft metrics (term,
// leader changes, commit, write and sync latencies, log size) match the cluster's state across a
// leadership transfer.
#[tokio::test(flavor = "multi_thread")]
async fn raft_metrics_are_accurate() {
    const JOBS: u64 = 10;
    let group = Group::start(3).await;
    for number in 0..JOBS {
        group.submit(number).await;
    }
    let before = group.leader().await;
    let transferred = group.ask(ClientRequest::TransferLeadership).await;
    assert_eq!(transferred, ClientReply::Done);
    let name = format!("c{}", before + 1);
    group
        .until("another leader", |view| view.reported_by != name)
        .await;
    for number in JOBS..2 * JOBS {
        group.submit(number).await;
    }
    let view = group
        .until("all follow", |view| {
            let members = view.members.iter();
            members.filter(|m| m.matched == Some(view.commit)).count() == 3
        })
        .await;
    let leads = |at: usize| view.reported_by == format!("c{}", at + 1);
    let mut commits = 0.0;
    for (at, cluster) in group.0.iter().enumerate() {
        // Gauges are updated twice a second.
        let began = Instant::now();
        let metrics = loop {
            let metrics = Metrics::of(cluster);
            let log = std::fs::metadata(cluster.dir().join("log.redb")).unwrap();
            let is_current = metrics.value("applied_index") >= view.commit as f64
                && metrics.value("raft_term") == view.term as f64
                && metrics.value("is_leader") == f64::from(u8::from(leads(at)))
                && metrics.value("log_size_bytes") == log.len() as f64;
            if is_current {
                break metrics;
            }
            let passed = began.elapsed();
            assert!(passed < TIMEOUT, "{view:#?}\n{}", metrics.text);
            tokio::time::sleep(Duration::from_millis(50)).await;
        };
        let term = if leads(at) { view.term as f64 } else { 0.0 };
        assert_eq!(metrics.value("leader_term"), term);
        assert!(metrics.value("leader_changes_total") >= 2.0);
        assert_eq!(metrics.value("peer_messages_rejected_total"), 0.0);
        assert!(metrics.value("log_size_bytes") > 0.0);
        let writes = metrics.count("log_write_duration_seconds")
            + metrics.count("snapshot_write_duration_seconds");
        let syncs = metrics.count("log_fsync_duration_seconds");
        assert!(syncs >= writes, "{syncs} syncs of {writes} writes");
        commits += metrics.value("commit_duration_seconds_count");
        if leads(at) || at == before {
            metrics.count("commit_duration_seconds");
        }
        let documented = documented();
        for (name, kind) in &metrics.kinds {
            let known = documented.get(name).map(|(kind, _)| kind);
            assert_eq!(known, Some(kind), "docs/metrics.md lacks {name}");
        }
        for (name, (_, has_labels)) in &documented {
            let traces = metrics.kinds.contains_key(name);
            assert!(traces || *has_labels, "{name} is missing from /metrics");
        }
    }
    assert!(commits >= 2.0 * JOBS as f64, "{commits} commits");
}
