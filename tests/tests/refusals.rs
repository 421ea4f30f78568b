//! Invalid input and broken setups are rejected promptly, with the reason, and do not harm the
//! cluster.
//!
//! Covers corrupt data files, invalid job files, oversized gangs, foreign certificates, ports in
//! use and a missing libtorch. Other up-front checks of `run` are tested in `cli/tests`, and client
//! messages in `coordinator/tests`.

use evoring_protocol::JobId;
use evoring_protocol::event::{Event, EventKind};
use evoring_tests::binaries;
use evoring_tests::cluster::{Cluster, exclusive, run_at, wait_for};
use evoring_tests::evidence::is_growth;
use evoring_tests::images::{self, IMAGES_HEADER, SIDE, TEST};
use evoring_tests::job::PruneJob;
use evoring_tests::process::{Process, running_with_path};
use rustix::process::Signal;
use serde_json::Value;
use std::collections::BTreeSet;
use std::fs::File;
use std::net::{SocketAddr, TcpListener, UdpSocket};
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Output, Stdio};

/// A corruption of a dataset file, with the expected error.
struct Corruption {
    file: &'static str,
    damage: fn(&mut Vec<u8>),
    offset: u64,
    reason: &'static str,
    /// Stage in which the job is expected to fail.
    stage: &'static str,
}

/// Returns whether any of the job's work was granted more than once, not counting speculative
/// execution.
fn is_repeated(events: &[Event], job: JobId) -> bool {
    let mut gangs = BTreeSet::new();
    let mut items = BTreeSet::new();
    let mut is_new = |event: &Event| match &event.kind {
        // Scaling up a gang is not a retry.
        EventKind::RosterBroken { job: j, demand, .. } if *j == job && is_growth(&event.kind) => {
            gangs.remove(demand)
        }
        EventKind::RosterCommitted { job: j, demand, .. } if *j == job => gangs.insert(*demand),
        EventKind::LeaseGranted {
            job: j,
            demand,
            items: granted,
            is_speculative: false,
            ..
        } if *j == job => granted
            .iter()
            .all(|(index, _)| items.insert((*demand, *index))),
        EventKind::ItemsRetried { job: j, .. } => *j != job,
        _ => true,
    };
    !events.iter().all(&mut is_new)
}

fn stderr(output: &Output) -> String {
    String::from_utf8_lossy(&output.stderr).into_owned()
}

/// A truncated or corrupt data file fails the job on the first attempt, naming the file and byte
/// offset, and the cluster then runs the next job.
#[test]
fn broken_data_fails_the_job_at_once() {
    let _alone = exclusive();
    let cluster = Cluster::start(2);
    let image = u64::from(SIDE * SIDE);
    let cases = [
        Corruption {
            file: "train-images-idx3-ubyte",
            damage: |bytes| bytes.truncate(50_000),
            offset: 50_000,
            reason: "the file ends after",
            stage: "train",
        },
        Corruption {
            file: "train-labels-idx1-ubyte",
            damage: |bytes| bytes[131] ^= 0x80,
            offset: 131,
            reason: "expected 0 to 9",
            stage: "train",
        },
        // Only the last stage needs this file, but it is validated before the first.
        Corruption {
            file: "t10k-images-idx3-ubyte",
            damage: |bytes| bytes.push(0),
            offset: IMAGES_HEADER + u64::from(TEST) * image,
            reason: "more data than the header declares",
            stage: "train",
        },
    ];
    for (number, broken) in cases.iter().enumerate() {
        let place = cluster.scratch().join(format!("broken-{number}"));
        let file = images::write_damaged(&place, broken.file, broken.damage);
        let text = images::job(&place).replace("[data]", "[data]\nnum_classes = 10");
        let job = cluster.submit(&text);
        let view = cluster.wait_for_end(job);
        assert_eq!(view["status"], "failed", "{view}\n{}", cluster.logs());
        assert_eq!(view["stage"], broken.stage, "{view}");
        let error = view["error"].as_str().unwrap_or_default();
        let at = format!("{}: at byte {}: ", file.display(), broken.offset);
        assert!(
            error.contains(&at) && error.contains(broken.reason),
            "{error}"
        );
        let events = cluster.events().expect("the coordinator is reachable");
        assert!(
            !is_repeated(&events, JobId(job)),
            "work was retried: {error}"
        );
        assert_eq!(view["retries"], 0, "{view}");
    }
    let place = cluster.scratch().join("whole");
    images::write(&place);
    let job = cluster.submit(&images::job(&place));
    let view = cluster.wait_for_end(job);
    assert_eq!(view["status"], "finished", "{view}\n{}", cluster.logs());
    let events = cluster.events().expect("the coordinator is reachable");
    let lost = |event: &Event| {
        matches!(
            event.kind,
            EventKind::ExecutorExited { .. } | EventKind::WorkerLost { .. }
        )
    };
    assert!(!events.iter().any(lost), "a corrupt file crashed a process");
}

/// `run` and `submit` reject an invalid job file before starting anything, with exit code 2 and a
/// message giving the file, line, field, expected value and closest name.
#[test]
fn wrong_fields_are_named() {
    let right = PruneJob::default().text();
    // Each case is the original line, its replacement, the expected error and the expected
    // suggestion.
    let cases = [
        (
            "population_size = 12",
            "populaton = 12",
            "search.populaton: unknown field; [search] may have fitness, preset, population_size, ",
            "did you mean \"population_size\"?",
        ),
        (
            "epochs = 2",
            "epochs = \"two\"",
            "train.epochs: expected an integer from 1 to 10000, got \"two\"",
            "",
        ),
        (
            "name = \"lenet\"",
            "name = \"lennet\"",
            "network.name: expected \"lenet\" or \"vgg-small\", got \"lennet\"",
            "did you mean \"lenet\"?",
        ),
        (
            "num_finalists = 4",
            "num_finalists = 4\nmutation = \"bitflip\"",
            "search.mutation: expected \"segment\", \"bit-flip\" or \"swap\", got \"bitflip\"",
            "did you mean \"bit-flip\"?",
        ),
        (
            "population_size = 12",
            "population_size = 0",
            "search.population_size: expected an integer from 1 to 4096, got 0",
            "",
        ),
        (
            "generations = 3",
            "crossover_rate = 1.5",
            "search.crossover_rate: expected a number from 0 to 1, got 1.5",
            "",
        ),
        (
            "ranks = \"1..4\"",
            "ranks = 0",
            "train.ranks: expected \"MIN..MAX\" with 1 ≤ MIN ≤ MAX ≤ 4 (shards), or one number, got 0",
            "",
        ),
    ];
    let folder = tempfile::TempDir::new().expect("create a temporary directory");
    for (before, after, says, nearest) in cases {
        assert!(right.contains(before), "{before}");
        let text = right.replacen(before, after, 1);
        let wrong = after.lines().last().unwrap_or_default();
        let line = 1 + text.lines().take_while(|line| *line != wrong).count();
        let expected = format!("job.toml:{line}: {says}");
        for command in ["run", "submit"] {
            let output = with_job(folder.path(), command, &text);
            let said = stderr(&output);
            assert_eq!(output.status.code(), Some(2), "{command} {after}: {said}");
            assert!(
                said.contains(&expected) && said.contains(nearest),
                "{command}: {said}"
            );
        }
    }
    let all = right
        .replacen("epochs = 2", "epochs = -1", 1)
        .replacen("population_size = 12", "population_size = 0", 1)
        .replacen("ranks = \"1..4\"", "ranks = \"0..4\"", 1);
    let said = stderr(&with_job(folder.path(), "submit", &all));
    let fields: Vec<usize> = ["train.ranks", "train.epochs", "search.population_size"]
        .iter()
        .filter_map(|field| said.find(field))
        .collect();
    assert!(
        fields.len() == 3 && fields.is_sorted(),
        "expected all errors in line order: {said}"
    );
    let left: Vec<_> = std::fs::read_dir(folder.path())
        .expect("list the directory")
        .flatten()
        .collect();
    assert_eq!(left.len(), 1, "only the job file: {left:?}");
}

/// Runs `evoring COMMAND job.toml` in `folder`, which has no cluster.
fn with_job(folder: &Path, command: &str, text: &str) -> Output {
    std::fs::write(folder.join("job.toml"), text).expect("the job file is written");
    let mut evoring = binaries::evoring(folder);
    evoring.args([command, "job.toml"]);
    evoring.output().expect("evoring starts")
}

/// A job that needs more slots than exist is rejected by `run`. With `submit` it is queued without
/// blocking later jobs, and `explain` shows why.
#[test]
fn too_many_ranks_are_queued_and_explained() {
    let _alone = exclusive();
    let large = PruneJob {
        ranks: "4",
        ..PruneJob::default()
    };
    let cluster = Cluster::start(2);
    let refused = with_job(cluster.scratch(), "run", &large.text());
    assert_eq!(refused.status.code(), Some(4), "{}", stderr(&refused));
    assert!(
        stderr(&refused).contains("the job needs 4 slots at once, 2 present"),
        "{}",
        stderr(&refused)
    );
    let job = cluster.submit(&large.text());
    let place = cluster.scratch().join("whole");
    images::write(&place);
    let small = cluster.submit(&images::job(&place));
    let view = cluster.wait_for_end(small);
    assert_eq!(view["status"], "finished", "{view}\n{}", cluster.logs());
    let explained = cluster.run(&["explain", &job.to_string()]);
    let said = String::from_utf8_lossy(&explained.stdout);
    assert!(said.contains("needs 4 slots, 2 present"), "{said}");
    let view = cluster.job(job).expect("a view");
    assert_eq!(view["status"], "queued", "{view}");
    assert!(cluster.run(&["cancel", &job.to_string()]).status.success());
    assert_eq!(cluster.wait_for_end(job)["status"], "cancelled");
}

/// A certificate from another cluster is rejected with a message that gives this reason, for both
/// forms of cluster file.
#[test]
fn foreign_certificates_are_refused() {
    let _alone = exclusive();
    let [ours, theirs] = [Cluster::start(1), Cluster::start(1)];
    let announce = theirs.dir().join("coordinator.json");
    let announced = std::fs::read(&announce).expect("an announcement");
    let announced: Value = serde_json::from_slice(&announced).expect("JSON");
    let listed = serde_json::json!([announced["listen"]]);
    let identity = |cluster: &Cluster| cluster.dir().join("identity").join("client");
    let file = ours.scratch().join("mixed.json");
    for place in [
        serde_json::json!({ "coordinators": listed }),
        serde_json::json!({ "announce": announce }),
    ] {
        let write = |identity: &Path| {
            let mut access = place.clone();
            access["identity"] = serde_json::json!(identity);
            std::fs::write(&file, access.to_string()).expect("a cluster file");
        };
        write(&identity(&ours));
        let output = run_at(&file, &["jobs"]);
        assert_eq!(output.status.code(), Some(4), "{}", stderr(&output));
        assert!(
            stderr(&output).contains("another cluster"),
            "{}",
            stderr(&output)
        );
        write(&identity(&theirs));
        let output = run_at(&file, &["jobs"]);
        assert!(output.status.success(), "{}", stderr(&output));
    }
}

/// A manually started coordinator with its own state directory.
struct Coordinator {
    /// Directory of an identity whose role is allowed to listen.
    identity: PathBuf,
    folder: PathBuf,
}

impl Coordinator {
    fn announcement(&self) -> PathBuf {
        self.folder.with_extension("json")
    }

    /// Starts the coordinator, logging to a file next to its state directory.
    fn start(&self, listen: SocketAddr, http: SocketAddr) -> Process {
        let said = File::create(self.folder.with_extension("stderr")).expect("a log file");
        let mut command = Command::new(binaries::binary("evoring-coordinator"));
        command
            .arg("--dir")
            .arg(&self.folder)
            .arg("--identity")
            .arg(&self.identity)
            .arg("--announce")
            .arg(self.announcement())
            .arg(format!("--blobs=file://{}-blobs", self.folder.display()))
            .args(["--listen", &listen.to_string()])
            .args(["--http", &http.to_string()])
            .stdin(Stdio::null())
            .stdout(Stdio::null())
            .stderr(said);
        Process::spawn(&mut command)
    }

    fn stderr(&self) -> String {
        std::fs::read_to_string(self.folder.with_extension("stderr")).expect("a log file")
    }

    /// Waits for the coordinator's announcement and returns its listen address.
    fn address(&self) -> SocketAddr {
        let seen = wait_for(|| {
            let text = std::fs::read(self.announcement()).ok()?;
            let announced: Value = serde_json::from_slice(&text).ok()?;
            announced["listen"].as_str()?.parse().ok()
        });
        seen.unwrap_or_else(|| panic!("no announcement: {}", self.stderr()))
    }
}

/// A coordinator whose UDP or metrics port is in use exits with code 1, names the port and the
/// remedy, and leaves no process or lock behind. With port 0, it picks a new port if its previous
/// one is taken.
#[test]
fn taken_ports_are_named() {
    let _alone = exclusive();
    let cluster = Cluster::start(1);
    let coordinator = Coordinator {
        identity: cluster.dir().join("identity").join("coordinator"),
        folder: cluster.scratch().join("by-hand"),
    };
    let free: SocketAddr = "127.0.0.1:0".parse().expect("an address");
    let udp = UdpSocket::bind(free).expect("a socket");
    let tcp = TcpListener::bind(free).expect("a socket");
    let [for_workers, for_metrics] =
        [udp.local_addr(), tcp.local_addr()].map(|a| a.expect("bound"));
    let port = for_workers.port();
    let cases = [
        (
            (for_workers, free),
            vec![
                format!("UDP port {port} of 127.0.0.1 is already in use"),
                "stop the process that holds it, choose another port, or use 0 for a free one"
                    .into(),
            ],
        ),
        (
            (free, for_metrics),
            vec![
                format!("--http {for_metrics}: cannot bind this address"),
                "use port 0 to pick a free port".into(),
                "in use".into(),
            ],
        ),
    ];
    for ((listen, http), says) in cases {
        let status = coordinator.start(listen, http).wait();
        let said = coordinator.stderr();
        assert_eq!(status.code(), Some(1), "{said}");
        for part in says {
            assert!(said.contains(&part), "no {part:?}: {said}");
        }
        assert_eq!(running_with_path(&coordinator.folder), []);
        assert!(!coordinator.announcement().exists(), "announced: {said}");
    }

    let mut process = coordinator.start(free, free);
    let first = coordinator.address();
    process.signal(Signal::TERM);
    process.wait();
    std::fs::remove_file(coordinator.announcement()).expect("an announcement");
    let _held = UdpSocket::bind(first).expect("the port is free again");
    let _process = coordinator.start(free, free);
    assert_ne!(coordinator.address(), first);
}

/// Copies the binaries into `place`, patching the executor so that it cannot find libtorch.
fn programs_without_libtorch(place: &Path) {
    std::fs::create_dir(place).expect("create the directory");
    for name in [
        "evoring",
        "evoring-coordinator",
        "evoring-worker",
        "evoring-executor",
    ] {
        std::fs::copy(binaries::binary(name), place.join(name)).expect("a copy");
    }
    let original = binaries::binary("evoring-executor-torch");
    let mut program = std::fs::read(&original).expect("the executor");
    // `ops/setup/link_libtorch.rs` writes both into it: the link, and where it leads.
    let link = binaries::repository().join(".libtorch").join("lib");
    let real = link.canonicalize().expect("libtorch");
    let replaced = [link, real].map(|path| replace(&mut program, path.as_os_str().as_bytes()));
    assert_ne!(
        replaced,
        [0, 0],
        "the executor contains neither libtorch path"
    );
    let executor = place.join("evoring-executor-torch");
    std::fs::write(&executor, program).expect("a copy");
    let permissions = std::fs::metadata(&original).expect("the executor");
    std::fs::set_permissions(&executor, permissions.permissions())
        .expect("set the copy's permissions");
}

/// Overwrites every occurrence of `path` with a nonexistent path of the same length, and returns
/// the count.
fn replace(program: &mut [u8], path: &[u8]) -> usize {
    let mut count = 0;
    let mut from = 0;
    while let Some(at) = program[from..].windows(path.len()).position(|b| b == path) {
        program[from + at + 1..from + at + path.len()].fill(b'-');
        from += at + path.len();
        count += 1;
    }
    count
}

/// A node without libtorch runs programs and Python calls, logs once why the built-in methods are unavailable,
/// and `evoring run` rejects a built-in method at once.
///
/// Uses copies of the binaries in which the path to libtorch is overwritten.
#[test]
fn a_node_without_libtorch_runs_programs() {
    let _alone = exclusive();
    let scratch = tempfile::TempDir::new().expect("create a temporary directory");
    let programs = scratch.path().join("programs");
    programs_without_libtorch(&programs);
    let project = scratch.path().join("project");
    std::fs::create_dir(&project).expect("create the directory");
    let command = |program: &Path| {
        let mut command = Command::new(program);
        command
            .current_dir(&project)
            .env("XDG_STATE_HOME", scratch.path())
            .env_remove("EVORING_CLUSTER")
            .env_remove("LD_LIBRARY_PATH")
            .stdin(Stdio::null());
        command
    };
    let evoring = programs.join("evoring");
    let folder = scratch.path().join("cluster");
    let cluster_file = folder.join("cluster.json");
    let mut local = command(&evoring);
    local
        .args([
            "local",
            "--workers",
            "1",
            "--slots-per-worker",
            "2",
            "--dir",
        ])
        .arg(&folder);
    let _local = Process::spawn(local.stdout(Stdio::null()).stderr(Stdio::null()));
    let table = wait_for(|| {
        let table = String::from_utf8(run_at(&cluster_file, &["workers"]).stdout).ok()?;
        table.contains("connected").then_some(table)
    })
    .expect("the worker joins");
    assert!(
        table.contains("programs") && !table.contains("built-in"),
        "{table}"
    );

    let mut map = command(&evoring);
    map.env("EVORING_CLUSTER", &cluster_file).args([
        "map", "--array", "7-7", "--out", "../out", "--", "echo", "{}",
    ]);
    let output = map.output().expect("evoring starts");
    assert!(output.status.success(), "{output:?}");
    let results = std::fs::read(scratch.path().join("out/results.jsonl")).expect("results");
    assert_eq!(
        serde_json::from_slice::<Value>(&results).expect("JSON")["value"],
        7
    );

    if let Some(interpreter) = evoring_tests::python::python("json", "calls without libtorch") {
        std::fs::write(
            project.join("calls.py"),
            "def square(x):\n    return x * x\n",
        )
        .expect("a module");
        let script = "import calls, evoring\nwith evoring.Executor() as pool: print(list(pool.map(calls.square, [2, 3])))";
        let mut python = command(&interpreter);
        python
            .env("PYTHONPATH", binaries::repository().join("python"))
            .env("EVORING", &evoring)
            .env("EVORING_CLUSTER", &cluster_file);
        let output = python.args(["-c", script]).output().expect("Python starts");
        assert_eq!(output.stdout, b"[4, 9]\n", "{output:?}");
    }

    let log = std::fs::read_to_string(folder.join("w1.log")).expect("the worker's log");
    assert_eq!(
        log.matches("built-in methods are unavailable").count(),
        1,
        "{log}"
    );
    assert!(
        log.contains("shared libraries: libtorch") && log.contains("make setup"),
        "{log}"
    );

    std::fs::write(project.join("job.toml"), PruneJob::default().text()).expect("a job file");
    let output = command(&evoring)
        .args(["run", "job.toml"])
        .output()
        .expect("evoring starts");
    let error = String::from_utf8_lossy(&output.stderr);
    assert!(
        !output.status.success()
            && error.contains("which no worker has")
            && error.contains("libtorch"),
        "{error}"
    );
}
