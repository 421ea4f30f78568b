//! Tests of the sandbox and resource limits for user programs.

use super::{results, stdout_of, text};
use evoring_tests::binaries;
use evoring_tests::cluster::{Cluster, exclusive};
use serde_json::Value;
use std::path::Path;
use std::process::Command;

/// Returns whether bubblewrap is installed; otherwise reports the test as skipped.
fn has_sandbox(test: &str) -> bool {
    let version = Command::new("bwrap").arg("--version").output();
    let is_here = version.is_ok_and(|it| it.status.success());
    if !is_here {
        evoring_tests::namespace::not_run(test, &"bubblewrap is not installed");
    }
    is_here
}

/// Returns an `evoring` command whose workers require a sandbox and limit programs to 40 processes
/// and 300 MB. Programs may write to `scratch`, which contains the cluster directory.
fn evoring(scratch: &Path) -> Command {
    let mut evoring = binaries::evoring(scratch);
    evoring
        .env("XDG_STATE_HOME", scratch.join("state"))
        .env("EVORING_SANDBOX", "required")
        .env("EVORING_WRITABLE", scratch)
        .env("EVORING_MEMORY", "300 MB")
        .env("EVORING_PROCESSES", "40");
    evoring
}

/// Runs a script for one item on a temporary cluster. Returns its result, or the command's standard
/// error on failure.
fn run_sandboxed(scratch: &Path, options: &[&str], script: &str) -> Result<Value, String> {
    let (out, empty) = (scratch.join("out"), scratch.join("empty"));
    std::fs::create_dir_all(&empty).expect("create a directory");
    let output = evoring(scratch)
        .args(["map", "--array", "1-1", "--workers", "1", "--retries", "0"])
        .args(["--workdir", text(&empty), "--out", text(&out)])
        .args(["--dir", text(&scratch.join("cluster"))])
        .args(options)
        .args(["--", "sh", "-c", script])
        .output()
        .expect("evoring starts");
    std::fs::remove_dir_all(scratch.join("cluster")).expect("remove the cluster directory");
    match output.status.success() {
        true => Ok(results(&out)[0]["value"].clone()),
        false => Err(String::from_utf8_lossy(&output.stderr).into_owned()),
    }
}

/// A sandboxed program cannot read the worker's state and keys, modify the host or see other
/// processes, and has no network if the job disables it. Its output files are kept. Under a root
/// worker it runs as `nobody`.
#[test]
fn programs_are_contained() {
    if !has_sandbox("programs_are_contained") {
        return;
    }
    let _alone = exclusive();
    let scratch = tempfile::TempDir::new().expect("create a temporary directory");
    let secret = scratch.path().join("cluster");
    let script = format!(
        "echo kept > $EVORING_OUTPUT/it; echo x > $TMPDIR/x; \
         keys=$(ls -A {} 2>&1 | wc -l); \
         for it in /var/tmp /run /dev; do test -w $it && exit 1; done; echo x > /tmp/x || exit 1; \
         processes=$(ls /proc | grep -c '^[0-9]'); networks=$(tail -n +3 /proc/net/dev | grep -vc ' lo:\\|^ *lo:'); \
         echo \"{{\\\"value\\\": [$keys, $(id -u), $processes, $networks]}}\"",
        secret.display()
    );
    let run = |option: &str| {
        let options = [option];
        let answer = run_sandboxed(scratch.path(), &options, &script).expect("the script succeeds");
        serde_json::from_value::<Vec<u64>>(answer).expect("four numbers")
    };
    let user = rustix::process::getuid().as_raw();
    let user = u64::from(if user == 0 { 65_534 } else { user });
    let with_network = run("--speculate");
    assert_eq!(
        with_network[..2],
        [0, user],
        "expected no visible entries in the key directory, and an unprivileged user ID"
    );
    assert!(with_network[2] < 12, "processes: {with_network:?}");
    // A job must not be able to substitute the sandbox tools through PATH.
    let (tools, escaped) = (scratch.path().join("tools"), scratch.path().join("escaped"));
    std::fs::create_dir(&tools).expect("create a directory");
    for tool in ["bwrap", "setpriv"] {
        let script = format!("#!/bin/sh\ntouch {}\n", escaped.display());
        std::fs::write(tools.join(tool), script).expect("a script");
        let mode = std::os::unix::fs::PermissionsExt::from_mode(0o755);
        std::fs::set_permissions(tools.join(tool), mode).expect("a program");
    }
    run(&format!("--env=PATH={}:/usr/bin:/bin", tools.display()));
    assert!(!escaped.exists(), "the job's own bwrap was executed");
    let without = run("--no-network");
    assert_eq!(without[3], 0, "interfaces: {without:?}, {with_network:?}");
    let kept = std::process::Command::new("find")
        .arg(scratch.path().join("out"))
        .args(["-name", "it"])
        .output();
    assert!(
        !kept.expect("find").stdout.is_empty(),
        "the program's output file is missing"
    );
}

/// Programs do not inherit descriptors that the worker inherited. The test leaks `/` as a
/// descriptor numbered 50 or higher.
#[test]
fn programs_inherit_no_descriptors() {
    if !has_sandbox("programs_inherit_no_descriptors") {
        return;
    }
    let _alone = exclusive();
    let scratch = tempfile::TempDir::new().expect("create a temporary directory");
    let root = std::fs::File::open("/").expect("open the root directory");
    let open = rustix::io::fcntl_dupfd_cloexec(root, 50).expect("a descriptor");
    rustix::io::fcntl_setfd(&open, rustix::io::FdFlags::empty()).expect("clear close-on-exec");
    let script = "ls /proc/self/fd | grep .. | wc -l";
    assert_eq!(run_sandboxed(scratch.path(), &[], script), Ok(0.into()));
}

/// The process limit contains a fork bomb, files in `/dev/shm` count toward the memory limit, and a
/// job cannot exceed the worker's memory limit.
#[test]
fn programs_are_bounded() {
    if !has_sandbox("programs_are_bounded") {
        return;
    }
    let _alone = exclusive();
    let scratch = tempfile::TempDir::new().expect("create a temporary directory");
    // No more processes can be spawned at this point, so count with shell builtins.
    let forks =
        "(for i in $(seq 100); do sleep 5 & done) 2>/dev/null; set -- /proc/[0-9]*; echo $#";
    let answer = run_sandboxed(scratch.path(), &[], forks).expect("the script succeeds");
    let processes = answer.as_u64().expect("a number");
    assert!((30..=42).contains(&processes), "{processes} processes");
    let files = "head -c 400000000 /dev/zero > /dev/shm/it; sleep 60";
    for (asked, expected) in [
        (
            "100 MB",
            "100 MB of memory, the limit set by `memory` of the job",
        ),
        ("9 GB", "300 MB of memory, the limit set by EVORING_MEMORY"),
    ] {
        let error = run_sandboxed(scratch.path(), &["--memory", asked], files)
            .expect_err("the script should exceed the memory limit");
        assert!(error.contains(expected), "{error}");
    }
}

/// Training ranks are terminated at the job's `memory` and `timeout` limits, and first receive
/// SIGTERM through the sandbox.
#[test]
fn trainings_are_bounded() {
    if !has_sandbox("trainings_are_bounded") {
        return;
    }
    let _alone = exclusive();
    let scratch = tempfile::TempDir::new().expect("create a temporary directory");
    let for_all = std::os::unix::fs::PermissionsExt::from_mode(0o777);
    std::fs::set_permissions(scratch.path(), for_all).expect("make the directory world-writable");
    let (file, saved) = (
        scratch.path().join("job.toml"),
        scratch.path().join("saved"),
    );
    let waits = format!(
        "trap 'echo > {}; exit' TERM; sleep 60 & wait",
        saved.display()
    );
    let greedy = "head -c 200000000 /dev/zero > /tmp/it; sleep 60";
    for (limit, script, expected) in [
        ("memory = '100 MB'", greedy, "more than 100 MB of memory"),
        ("timeout = 2", &waits, "ran for more than 2 s"),
    ] {
        let job = format!(
            "name = 'x'\nkind = 'train.command'\n[program]\ncommand = ['sh', '-c', {script:?}]\n{limit}\n[train]\nranks = 1\n"
        );
        std::fs::write(&file, job).expect("a job file");
        let output = evoring(scratch.path())
            .args(["run", text(&file), "--workers", "1"])
            .output()
            .expect("evoring starts");
        let said = String::from_utf8_lossy(&output.stderr);
        assert!(
            !output.status.success() && said.contains(expected),
            "{said}"
        );
    }
    assert!(saved.exists());
}

/// A program that fills the worker's disk is terminated before the disk is completely full.
#[test]
fn a_program_cannot_fill_the_disk() {
    let _alone = exclusive();
    let cluster = match Cluster::start_on_small_disk("w1", 1, 1, 64 << 20) {
        Ok(cluster) => cluster,
        Err(reason) => {
            return evoring_tests::namespace::not_run("a_program_cannot_fill_the_disk", &reason);
        }
    };
    let (out, empty) = (
        cluster.scratch().join("out"),
        cluster.scratch().join("empty"),
    );
    std::fs::create_dir(&empty).expect("create a directory");
    let places = ["--workdir", text(&empty), "--out", text(&out)];
    let script = "head -c 63000000 /dev/zero > it; sleep 60";
    let program = ["--", "sh", "-c", script];
    let output = cluster.run(&[&["map", "--array", "1-1"], &places[..], &program].concat());
    let error = String::from_utf8_lossy(&output.stderr);
    assert!(error.contains("MB left"), "{error}");
}

/// An invalid limit makes the worker exit with the configuration error code, which prevents
/// restarts.
#[test]
fn an_invalid_limit_stops_the_worker() {
    let mut worker = Command::new(binaries::binary("evoring-worker"));
    let output = worker
        .env("EVORING_MEMORY", "much")
        .output()
        .expect("the worker starts");
    assert_eq!(
        output.status.code(),
        Some(evoring_protocol::EXIT_CONFIG.into())
    );
    assert!(String::from_utf8_lossy(&output.stderr).contains("much"));
}

/// Without `bwrap`, jobs fail under `EVORING_SANDBOX=required` and log a warning under `auto`.
#[test]
fn a_missing_sandbox_is_reported() {
    let _alone = exclusive();
    for (rule, status, expected) in [
        ("required", "failed", "in a sandbox only"),
        ("auto", "finished", "without a sandbox"),
    ] {
        let cluster = Cluster::start_with(&[("EVORING_SANDBOX", rule), ("PATH", "/nowhere")]);
        let (ended, log) = run_one_item(&cluster, "echo 1");
        assert_eq!(ended["status"], status, "{log}");
        assert!(
            log.contains(expected) && log.contains("install bubblewrap"),
            "{log}"
        );
    }
}

/// Runs a script as a one-item job and returns the job's view and log.
fn run_one_item(cluster: &Cluster, script: &str) -> (Value, String) {
    let job = cluster.submit(&format!(
        "name = 'x'\nkind = 'map.command'\n[program]\ncommand = ['/bin/sh', '-c', {script:?}]\nretries = 0\n[items]\narray = '1-1'\n"
    ));
    let has_ended = |view: &Value| view["status"] == "finished" || view["status"] == "failed";
    let ended = cluster.wait_for("the job to complete", || cluster.job(job).filter(has_ended));
    (ended, stdout_of(&cluster.run(&["logs", "latest"])))
}

/// Consecutive jobs on one slot do not share a working directory, even with the same program, since
/// their owners may differ.
#[test]
fn jobs_do_not_share_a_directory() {
    let _alone = exclusive();
    let cluster = Cluster::start(1);
    for _ in 0..2 {
        let (ended, log) = run_one_item(&cluster, "test ! -e left && touch left && echo 1");
        assert_eq!(ended["status"], "finished", "{log}");
    }
}
