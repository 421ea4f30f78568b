//! Killing `evoring run` with SIGKILL in mid-training leaves no coordinator, agent or executor
//! behind.
//!
//! Every cluster process has the cluster directory in its command line, so the test polls `/proc`
//! until none is left. Idle child processes are covered in `cli/tests`.

use evoring_tests::binaries;
use evoring_tests::cluster::{exclusive, run_at, wait_for};
use evoring_tests::evidence::is_work;
use evoring_tests::job::PruneJob;
use evoring_tests::process::{Process, running_with_path};
use rustix::process::Signal;
use std::process::Stdio;
use std::time::{Duration, Instant};

/// Time limit for all processes to exit: far longer than detecting a closed pipe, far shorter than
/// the job.
const BOUND: Duration = Duration::from_secs(10);
/// Number of single-slot workers.
const WORKERS: usize = 2;

#[test]
fn a_killed_run_leaves_no_process() {
    let _alone = exclusive();
    let scratch = tempfile::TempDir::new().expect("create a temporary directory");
    let folder = scratch.path().join("cluster");
    let job = scratch.path().join("job.toml");
    let long = PruneJob {
        epochs: 1_000,
        ranks: "2",
        ..PruneJob::default()
    };
    std::fs::write(&job, long.text()).expect("the job file is written");
    let mut command = binaries::evoring(scratch.path());
    command
        .args(["run", "job.toml", "--workers", &WORKERS.to_string()])
        .arg("--dir")
        .arg(&folder)
        .stdout(Stdio::null())
        .stderr(Stdio::null());
    let mut run = Process::spawn(&mut command);
    wait_for(|| {
        let output = run_at(&folder.join("cluster.json"), &["events", "--json"]);
        let text = String::from_utf8_lossy(&output.stdout).into_owned();
        let mut events = text.lines().filter_map(|l| serde_json::from_str(l).ok());
        events.any(|event| is_work(&event, "train")).then_some(())
    })
    .expect("work in stage train");
    let before = running_with_path(&folder);
    for (program, count) in [
        ("evoring-coordinator", 1),
        ("evoring-worker", WORKERS),
        ("evoring-executor", WORKERS),
    ] {
        let found = before.iter().filter(|(_, line)| line.contains(program));
        assert_eq!(found.count(), count, "{program}: {before:?}");
    }

    run.signal(Signal::KILL);
    assert_eq!(run.wait().code(), None, "expected death by signal");
    let killed = Instant::now();
    let left = || running_with_path(&folder);
    wait_for(|| (left().is_empty() || killed.elapsed() > BOUND).then_some(()));
    assert_eq!(
        left(),
        [],
        "processes still running {BOUND:?} after `evoring` was killed"
    );
}
