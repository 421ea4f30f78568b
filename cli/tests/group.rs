//! Tests of `evoring local --coordinators` and `evoring cluster`, with the real binary, scripts as
//! child processes, and in-process fake coordinators that only track membership.

use crate::stage::{Stage, WELL_BEHAVED, signal, spawn, wait_for};
use evoring_protocol::client::{
    ClientReply, ClientRequest, ClusterView, LeaderHint, MemberRole, MemberView,
};
use evoring_protocol::transport::{Connection, Identity, Listener, TransportError};
use serde_json::Value;
use std::fs;
use std::path::Path;
use std::process::Child;
use std::sync::{Arc, Mutex};

/// Fake coordinator script that records its arguments and runs until standard input closes.
const NOTED: &str = "echo \"$*\" >> coordinators.txt\nexec cat";
/// Fake worker script that records its arguments and runs until standard input closes.
const NOTED_WORKER: &str = "echo \"$*\" >> workers.txt\nexec cat";
/// Fake coordinator script in which `c3` exits with the code for removal from the Raft group.
const THIRD_IS_REMOVED: &str = "case \"$*\" in */c3.json*) exit 79 ;; esac\nexec cat";

/// State shared by the fake coordinators.
#[derive(Default)]
struct Group {
    leader: u64,
    members: Vec<MemberView>,
    /// Log of the changes that the fake coordinators were asked to make, in order.
    changes: Vec<String>,
}

impl Group {
    /// Returns the reply of the fake coordinator `name` to a client request.
    fn answer(&mut self, name: &str, request: &ClientRequest) -> ClientReply {
        let leader = self.members.iter().find(|member| member.id == self.leader);
        let hint = leader.map(|leader| LeaderHint {
            name: leader.name.clone(),
            address: leader.address.clone(),
        });
        if matches!(request, ClientRequest::Cluster) {
            return ClientReply::Cluster(Box::new(self.view(name)));
        }
        if hint.as_ref().is_none_or(|hint| hint.name != name) {
            return ClientReply::NotLeader { leader: hint };
        }
        match request {
            ClientRequest::AddMember { name, address } => ClientReply::MemberAdded {
                id: self.add(name, address),
            },
            ClientRequest::RemoveMember { id } => {
                self.changes.push(format!("remove {id}"));
                self.members.retain(|member| member.id != *id);
                ClientReply::Done
            }
            ClientRequest::TransferLeadership => {
                self.changes.push("transfer".to_owned());
                self.leader = 3 - self.leader;
                ClientReply::Done
            }
            ClientRequest::Label {
                job, key, value, ..
            } => {
                self.changes.push(format!("label {job} {key}={value}"));
                ClientReply::Done
            }
            ClientRequest::SetPriority { job, priority, .. } => {
                self.changes.push(format!("priority {job} {priority}"));
                ClientReply::Done
            }
            other => panic!("unexpected request: {other:?}"),
        }
    }

    /// Returns the Raft status reported by coordinator `name`, empty for a non-member. Each call
    /// promotes new members one step: joining, learner, voter.
    fn view(&mut self, name: &str) -> ClusterView {
        let is_member = self.members.iter().any(|member| member.name == name);
        for member in &mut self.members {
            member.role = match member.role {
                MemberRole::Joining => MemberRole::Learner,
                _ if member.id == self.leader => MemberRole::Leader,
                _ => MemberRole::Voter,
            };
        }
        ClusterView {
            reported_by: name.to_owned(),
            group: if is_member { "abc" } else { "" }.to_owned(),
            version: 3,
            term: 4,
            leader: is_member.then_some(self.leader),
            commit: 9,
            members: match is_member {
                true => self.members.clone(),
                false => Vec::new(),
            },
        }
    }

    /// Registers a started coordinator. The first becomes leader, and a leader updates its own
    /// address.
    fn start(&mut self, name: &str, address: &str) {
        if self.leader == 0 {
            self.leader = self.add(name, address);
        }
        let leader = self.leader;
        let own = |member: &&mut MemberView| member.id == leader && member.name == name;
        if let Some(own) = self.members.iter_mut().find(own) {
            address.clone_into(&mut own.address);
        }
    }

    fn add(&mut self, name: &str, address: &str) -> u64 {
        self.changes.push(format!("add {name}"));
        if let Some(known) = self.members.iter_mut().find(|member| member.name == name) {
            address.clone_into(&mut known.address);
            return known.id;
        }
        let id = self.members.iter().map(|member| member.id).max();
        let id = id.unwrap_or(0) + 1;
        self.members.push(MemberView {
            id,
            name: name.to_owned(),
            address: address.to_owned(),
            role: MemberRole::Joining,
            matched: Some(9),
            health: None,
            last_contact_ms: None,
            problem: None,
        });
        id
    }
}

/// In-process fake coordinators that serve requests, for the stub scripts, until dropped.
struct Coordinators {
    _runtime: tokio::runtime::Runtime,
}

impl Coordinators {
    /// Starts the fake coordinators `names` once the cluster directory is initialized. The first
    /// creates the Raft group if there is none.
    fn of_cluster(folder: &Path, names: &[&str], group: &Arc<Mutex<Group>>) -> Self {
        wait_for("the cluster file", || {
            let text = fs::read(folder.join("cluster.json")).ok()?;
            serde_json::from_slice::<Value>(&text).ok()
        });
        let runtime = tokio::runtime::Builder::new_multi_thread()
            .worker_threads(1)
            .enable_all()
            .build()
            .unwrap();
        let _guard = runtime.enter();
        for name in names {
            let identity = Identity::load(&folder.join("identity").join(name)).unwrap();
            let listener = Listener::bind("127.0.0.1:0".parse().unwrap(), &identity).unwrap();
            let address = listener.local_addr();
            group.lock().unwrap().start(name, &address.to_string());
            let text = serde_json::json!({ "listen": address, "process": 1 }).to_string();
            let path = folder.join(format!("{name}.json"));
            fs::write(path.with_extension("part"), text).unwrap();
            fs::rename(path.with_extension("part"), path).unwrap();
            runtime.spawn(listen(listener, (*name).to_owned(), Arc::clone(group)));
        }
        drop(_guard);
        Self { _runtime: runtime }
    }
}

async fn listen(mut listener: Listener, name: String, group: Arc<Mutex<Group>>) {
    while let Some(accepted) = listener.accept().await {
        if let Ok(connection) = accepted {
            tokio::spawn(serve(connection, name.clone(), Arc::clone(&group)));
        }
    }
}

async fn serve(
    connection: Connection,
    name: String,
    group: Arc<Mutex<Group>>,
) -> Result<(), TransportError> {
    loop {
        let (mut sender, mut receiver) = connection.accept().await?;
        if let Some(request) = receiver.receive::<ClientRequest>().await? {
            let reply = group.lock().unwrap().answer(&name, &request);
            sender.send(&reply).await?;
        }
        sender.finish();
    }
}

/// An `evoring local` process with its output in files, killed on drop.
struct Local(Child);

impl Local {
    fn start(stage: &Stage, arguments: &[&str]) -> Self {
        let mut command = stage.command(&["local", "--workers", "1", "--dir", "cluster"]);
        command
            .args(arguments)
            .stdout(fs::File::create(stage.path("stdout")).unwrap())
            .stderr(fs::File::create(stage.path("stderr")).unwrap());
        Self(spawn(&mut command))
    }

    /// Stops `evoring local` with SIGINT and asserts that it exits with code 0.
    fn stop(mut self) {
        signal(&self.0, "-INT");
        assert_eq!(self.0.wait().unwrap().code(), Some(0));
    }
}

impl Drop for Local {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

fn wait_for_text(stage: &Stage, file: &str, text: &str) -> String {
    wait_for(text, || {
        let said = fs::read_to_string(stage.path(file)).ok()?;
        said.contains(text).then_some(said)
    })
}

fn changes(group: &Arc<Mutex<Group>>) -> Vec<String> {
    std::mem::take(&mut group.lock().unwrap().changes)
}

/// Runs a command against the running cluster and parses its JSON output.
fn answers(stage: &Stage, arguments: &[&str]) -> Value {
    let output = stage.output(arguments);
    assert!(output.status.success(), "{arguments:?}: {output:?}");
    serde_json::from_slice(&output.stdout).unwrap()
}

// A three-coordinator cluster adds its members one at a time, passes the right arguments to its
// children, and reports ready once all are voters. A restart adds no members.
#[test]
fn three_coordinators_become_one_group() {
    let stage = Stage::new(NOTED, NOTED_WORKER);
    let folder = stage.path("cluster");
    let group = Arc::new(Mutex::new(Group::default()));
    let names = ["c1", "c2", "c3"];
    let local = Local::start(&stage, &["--coordinators", "3"]);
    let coordinators = Coordinators::of_cluster(&folder, &names, &group);
    let said = wait_for_text(&stage, "stdout", "Ctrl-C stops it");
    let traces = |name: &str| said.contains(&format!("{name} at 127.0.0.1:"));
    assert!(names.into_iter().all(traces), "{said}");
    assert_eq!(changes(&group), ["add c1", "add c2", "add c3"]);
    let roles = group.lock().unwrap().view("c1").members;
    assert!(
        roles
            .iter()
            .all(|member| member.role != MemberRole::Joining)
    );

    let started = wait_for_lines(&stage, "coordinators.txt", 3);
    for (name, creates) in [("c1", true), ("c2", false), ("c3", false)] {
        let mut lines = started.lines();
        let line = lines.find(|line| line.contains(&format!("/{name}.json")));
        assert_eq!(line.unwrap().contains("--create"), creates, "{started}");
    }
    let started = wait_for_lines(&stage, "workers.txt", 1);
    assert_eq!(started.matches("--announce").count(), 3, "{started}");

    local.stop();
    drop(coordinators);
    for name in names {
        fs::create_dir_all(folder.join(name)).unwrap();
        fs::write(folder.join(name).join("log.redb"), "").unwrap();
    }
    // Remove the file so that its reappearance signals the restart.
    fs::remove_file(folder.join("cluster.json")).unwrap();
    let local = Local::start(&stage, &[]);
    let _coordinators = Coordinators::of_cluster(&folder, &["c2", "c3", "c1"], &group);
    // The followers' new addresses are sent to the leader; no member is added.
    wait_for_text(&stage, "stdout", "Ctrl-C stops it");
    assert_eq!(changes(&group), ["add c2", "add c3"]);
    assert_eq!(group.lock().unwrap().members.len(), 3);
    local.stop();
}

fn wait_for_lines(stage: &Stage, file: &str, count: usize) -> String {
    wait_for(file, || {
        let text = fs::read_to_string(stage.path(file)).ok()?;
        (text.lines().count() >= count).then_some(text)
    })
}

// The `cluster` subcommands and `label` reach the leader, even after it changes, and wait for their
// effect.
#[test]
fn commands_about_the_group() {
    let stage = Stage::new(WELL_BEHAVED, WELL_BEHAVED);
    let group = Arc::new(Mutex::new(Group::default()));
    let _local = Local::start(&stage, &["--coordinators", "3"]);
    let folder = stage.path("cluster");
    let _coordinators = Coordinators::of_cluster(&folder, &["c1", "c2", "c3"], &group);
    wait_for_text(&stage, "stdout", "Ctrl-C stops it");
    changes(&group);

    let status = answers(&stage, &["cluster", "status", "--json"]);
    assert_eq!(
        (&status["leader"], &status["group"]),
        (&1.into(), &"abc".into())
    );
    assert_eq!(status["members"][2]["name"], "c3");
    let moved = answers(&stage, &["cluster", "transfer", "--json"]);
    assert_eq!((&moved["from"], &moved["leader"]), (&1.into(), &2.into()));
    let removed = answers(&stage, &["cluster", "remove", "c3", "--json"]);
    assert_eq!(
        (&removed["id"], &removed["removed"]),
        (&3.into(), &true.into())
    );
    let added = answers(&stage, &["cluster", "add", "c9", "host:1", "--json"]);
    assert_eq!((&added["id"], &added["votes"]), (&3.into(), &true.into()));
    let labelled = answers(&stage, &["label", "7", "data=v3", "--json"]);
    assert_eq!(labelled["label"]["data"], "v3");
    answers(&stage, &["label", "7", "priority=-5", "--json"]);
    assert_eq!(
        changes(&group),
        [
            "transfer",
            "remove 3",
            "add c9",
            "label 7 data=v3",
            "priority 7 -5"
        ]
    );
    let absent = stage.output(&["cluster", "remove", "c5"]);
    assert_eq!(absent.status.code(), Some(4));
    let text = stage.output(&["cluster", "status"]);
    let text = String::from_utf8_lossy(&text.stdout).into_owned();
    assert!(text.contains("leader      c2 at 127.0.0.1:"), "{text}");
}

// A removed coordinator is neither restarted nor added again, and the cluster keeps running.
#[test]
fn a_removed_coordinator_is_left_alone() {
    let stage = Stage::new(THIRD_IS_REMOVED, WELL_BEHAVED);
    let folder = stage.path("cluster");
    for name in ["c1", "c2", "c3"] {
        fs::create_dir_all(folder.join(name)).unwrap();
        fs::write(folder.join(name).join("log.redb"), "").unwrap();
    }
    let group = Arc::new(Mutex::new(Group::default()));
    let local = Local::start(&stage, &[]);
    let names = ["c1", "c2"];
    {
        let mut group = group.lock().unwrap();
        group.leader = 1;
        for name in names {
            group.add(name, "127.0.0.1:1");
        }
        group.changes.clear();
    }
    let _coordinators = Coordinators::of_cluster(&folder, &names, &group);
    wait_for_text(&stage, "stdout", "c3 (not running)");
    wait_for_text(&stage, "stderr", "c3 was removed from the group");
    assert_eq!(changes(&group), ["add c2"]);
    local.stop();
}
