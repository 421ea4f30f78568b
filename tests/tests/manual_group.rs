//! A manually managed coordinator group (see `docs/coordinators.md`) can add members, transfer
//! leadership and remove members with `evoring cluster`. Invalid operations fail with a reason and
//! the exit code in `docs/cli.md`.

use evoring_protocol::transport::{Authority, Role};
use evoring_protocol::{ClusterId, EXIT_REMOVED};
use evoring_tests::binaries;
use evoring_tests::cluster::{exclusive, run_at, wait_for};
use evoring_tests::process::Process;
use rustix::process::Signal;
use serde_json::Value;
use std::fs::{self, File};
use std::path::PathBuf;
use std::process::{Command, Output, Stdio};
use std::time::SystemTime;
use tempfile::TempDir;

/// Exit codes of `docs/cli.md`.
const USAGE: i32 = 2;
const UNREACHABLE: i32 = 3;
const REFUSED: i32 = 4;
const INTERRUPTED: i32 = 130;
/// An address with no listener.
const NOWHERE: &str = "127.0.0.1:1";

/// Individually started coordinators and a cluster file that lists them.
struct ManualCluster {
    // Declared first so that it is dropped before the directory.
    coordinators: Vec<Process>,
    authority: Authority,
    folder: TempDir,
}

impl ManualCluster {
    fn new() -> Self {
        let now = SystemTime::now();
        let authority = Authority::create(ClusterId(*b"by-hand!"), now).expect("an authority");
        let cluster = Self {
            coordinators: Vec::new(),
            authority,
            folder: TempDir::new().expect("create a temporary directory"),
        };
        cluster.identity(Role::Operator, "client");
        let announced = ["c1.json", "c2.json", "c3.json"];
        cluster.cluster_file(&serde_json::json!({ "announce": announced, "identity": "client" }));
        cluster
    }

    fn path(&self, name: &str) -> PathBuf {
        self.folder.path().join(name)
    }

    fn cluster_file(&self, value: &Value) {
        fs::write(self.path("cluster.json"), value.to_string()).expect("a cluster file");
    }

    fn identity(&self, role: Role, name: &str) {
        let identity = self.authority.issue(role, name, SystemTime::now());
        let identity = identity.expect("a certificate");
        identity.save(&self.path(name)).expect("an identity");
    }

    /// Starts the next coordinator (`c1`, `c2`, and so on) and returns its listen address. The
    /// first one creates the group.
    fn start(&mut self) -> String {
        let name = format!("c{}", self.coordinators.len() + 1);
        self.identity(Role::Coordinator, &name);
        let announcement = self.path(&format!("{name}.json"));
        let log = File::create(self.path(&format!("{name}.log"))).expect("a log");
        let blobs = format!("file://{}", self.path("blobs").display());
        let mut command = Command::new(binaries::binary("evoring-coordinator"));
        command
            .args(["--listen", "127.0.0.1:0", "--blobs", &blobs, "--dir"])
            .arg(self.path(&format!("{name}-dir")))
            .arg("--identity")
            .arg(self.path(&name))
            .arg("--announce")
            .arg(&announcement)
            .args(self.coordinators.is_empty().then_some("--create"))
            .stdin(Stdio::null())
            .stdout(Stdio::null())
            .stderr(log);
        self.coordinators.push(Process::spawn(&mut command));
        let announced = wait_for(|| {
            let text = fs::read(&announcement).ok()?;
            serde_json::from_slice::<Value>(&text).ok()
        });
        let announced = announced
            .unwrap_or_else(|| panic!("{name} did not announce its address\n{}", self.logs()));
        announced["listen"].as_str().expect("an address").to_owned()
    }

    fn run(&self, arguments: &[&str]) -> Output {
        run_at(&self.path("cluster.json"), arguments)
    }

    /// Runs a command that must succeed and returns its standard output.
    fn stdout_of(&self, arguments: &[&str]) -> String {
        let output = self.run(arguments);
        let said = String::from_utf8_lossy(&output.stderr);
        let logs = || self.logs();
        assert!(output.status.success(), "{arguments:?}: {said}\n{}", logs());
        String::from_utf8(output.stdout).expect("UTF-8")
    }

    /// Runs a command with `--json` and parses its output.
    fn json(&self, arguments: &[&str]) -> Value {
        let text = self.stdout_of(&[arguments, &["--json"]].concat());
        serde_json::from_str(&text).unwrap_or_else(|e| panic!("{arguments:?}: {e}: {text}"))
    }

    /// Asserts that a command exits with `code`, reports `why` both as text and as JSON, and leaves
    /// standard output empty.
    fn fails(&self, arguments: &[&str], code: i32, name: &str, why: &str) {
        let output = self.run(arguments);
        let said = String::from_utf8_lossy(&output.stderr).into_owned();
        assert_eq!(output.status.code(), Some(code), "{arguments:?}: {said}");
        assert!(said.contains(why), "{arguments:?}: {said}");
        assert!(output.stdout.is_empty(), "{arguments:?}");
        let output = self.run(&[arguments, &["--json"]].concat());
        assert_eq!(output.status.code(), Some(code), "{arguments:?}");
        let last = String::from_utf8_lossy(&output.stderr).into_owned();
        let last = last.lines().last().unwrap_or_default();
        let error: Value = serde_json::from_str(last).unwrap_or_else(|e| panic!("{e}: {last}"));
        assert_eq!(error["error"]["code"], name, "{arguments:?}");
        let message = error["error"]["message"].as_str().unwrap_or_default();
        assert!(message.contains(why), "{arguments:?}: {message}");
    }

    /// Returns each member's name and role from `cluster status --json`, ordered by member ID.
    fn roles(&self) -> Vec<(String, String)> {
        let status = self.json(&["cluster", "status"]);
        let members = status["members"].as_array().expect("members");
        let text = |value: &Value| value.as_str().expect("a string").to_owned();
        let role = |member: &Value| (text(&member["name"]), text(&member["role"]));
        members.iter().map(role).collect()
    }

    fn logs(&self) -> String {
        let names = (1..=self.coordinators.len()).map(|number| format!("c{number}.log"));
        let log = |name: String| {
            let text = fs::read_to_string(self.path(&name)).unwrap_or_default();
            format!("--- {name}\n{text}")
        };
        names.map(log).collect()
    }
}

fn voters(leader: usize, size: usize) -> Vec<(String, String)> {
    let role = |number| if number == leader { "leader" } else { "voter" };
    let voter = |number| (format!("c{number}"), role(number).to_owned());
    (1..=size).map(voter).collect()
}

/// `add` grows the group to three voters, `status` shows them as text and JSON, `transfer` moves
/// leadership, and `remove` makes a member exit with code 79 while the others continue.
#[test]
fn group_grows_transfers_leadership_and_shrinks() {
    let _alone = exclusive();
    let mut cluster = ManualCluster::new();
    cluster.start();
    assert_eq!(cluster.roles(), voters(1, 1));
    for number in 2..=3 {
        let address = cluster.start();
        let name = format!("c{number}");
        let added = cluster.stdout_of(&["cluster", "add", &name, &address]);
        let expected = format!("member {number} ({name} at {address}) is a voter\n");
        assert_eq!(added, expected);
    }
    assert_eq!(cluster.roles(), voters(1, 3));
    let text = cluster.stdout_of(&["cluster", "status"]);
    assert!(text.contains("leader      c1 at 127.0.0.1:"), "{text}");
    assert!(text.contains("reported by c1\n"), "{text}");
    let row = |number: usize| {
        let line = text.lines().nth(8 + number).expect("a line");
        line.split_whitespace().take(3).collect::<Vec<_>>()
    };
    assert_eq!(row(0), ["1", "c1", "leader"], "{text}");
    assert_eq!(row(1), ["2", "c2", "voter"], "{text}");
    assert_eq!(row(2), ["3", "c3", "voter"], "{text}");

    let moved = cluster.json(&["cluster", "transfer"]);
    assert_eq!(moved["from"], 1, "{moved}");
    let leader = moved["leader"].as_u64().expect("a number") as usize;
    assert!(leader == 2 || leader == 3, "{moved}");
    assert_eq!(moved["name"], format!("c{leader}"));
    assert_eq!(cluster.roles(), voters(leader, 3));

    let leaves = 5 - leader;
    let name = format!("c{leaves}");
    let removed = cluster.stdout_of(&["cluster", "remove", &name]);
    assert!(
        removed.starts_with(&format!("member {leaves} ({name}) is removed")),
        "{removed}"
    );
    let status = cluster.coordinators[leaves - 1].wait();
    assert_eq!(
        status.code(),
        Some(EXIT_REMOVED.into()),
        "{}",
        cluster.logs()
    );
    let mut expected = voters(leader, 3);
    expected.remove(leaves - 1);
    assert_eq!(cluster.roles(), expected);
    // The group still accepts writes, and adding an existing member again is idempotent.
    let address = cluster.json(&["cluster", "status"])["members"][0]["address"].clone();
    let address = address.as_str().expect("an address");
    let again = cluster.json(&["cluster", "add", "c1", address]);
    assert_eq!((&again["id"], &again["votes"]), (&1.into(), &true.into()));
}

/// Invalid operations change nothing and report the problem: unknown members, removing the only
/// member, malformed addresses, an unreachable new member and an unreachable cluster.
#[test]
fn invalid_operations_are_rejected() {
    let _alone = exclusive();
    let mut cluster = ManualCluster::new();
    cluster.start();
    let before = voters(1, 1);
    let wrong: [(&[&str], i32, &str, &str); 6] = [
        (
            &["remove", "c9"],
            REFUSED,
            "refused",
            "no member c9; there are 1 (c1)",
        ),
        (
            &["remove", "9"],
            REFUSED,
            "refused",
            "no member 9; there are 1 (c1)",
        ),
        (
            &["remove", "c1"],
            REFUSED,
            "refused",
            "member 1 is the only voter",
        ),
        (
            &["transfer"],
            REFUSED,
            "refused",
            "the group has only one member",
        ),
        (&["add", "c2"], USAGE, "usage", "<HOST:PORT>"),
        (
            &["add", "c2", "nowhere"],
            USAGE,
            "usage",
            "expected HOST:PORT",
        ),
    ];
    for (arguments, code, name, why) in wrong {
        cluster.fails(&[&["cluster"], arguments].concat(), code, name, why);
    }
    assert_eq!(cluster.roles(), before);

    let said = cluster.path("said");
    let mut add = Command::new(binaries::binary("evoring"));
    add.args(["cluster", "add", "c2", NOWHERE, "--cluster"])
        .arg(cluster.path("cluster.json"))
        .stdin(Stdio::null())
        .stdout(Stdio::null())
        .stderr(File::create(&said).expect("a file"));
    let mut add = Process::spawn(&mut add);
    let told = wait_for(|| {
        let said = fs::read_to_string(&said).unwrap_or_default();
        said.contains("c2 cannot be reached").then_some(said)
    });
    let told = told.expect("the unreachable member is reported");
    assert!(told.contains(NOWHERE), "{told}");
    add.signal(Signal::INT);
    assert_eq!(add.wait().code(), Some(INTERRUPTED));
    // The unreachable member remains pending, and the single voter can still remove it.
    let removed = cluster.json(&["cluster", "remove", "c2"]);
    assert_eq!(
        (&removed["id"], &removed["removed"]),
        (&2.into(), &true.into())
    );
    assert_eq!(cluster.roles(), before);

    cluster.cluster_file(&serde_json::json!({ "coordinators": [NOWHERE], "identity": "client" }));
    cluster.fails(&["cluster", "status"], UNREACHABLE, "unreachable", NOWHERE);
}
