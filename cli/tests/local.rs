//! Process supervision tests for the local cluster. They run the real `evoring` with shell scripts
//! as coordinator and workers, which exit when standard input closes, like real ones. Real
//! workloads are tested in the workspace's `tests/`.

use crate::stage::{
    DYING, IGNORES_SIGTERM, Local, REFUSED, Stage, WELL_BEHAVED, is_alive, wait_for,
};
use std::fs;
use std::time::{Duration, Instant};

// No child outlives its parent, even after SIGKILL, and no child keeps another's lifeline open.
#[test]
fn children_die_with_a_killed_parent() {
    let stage = Stage::new(WELL_BEHAVED, WELL_BEHAVED);
    let mut local = stage.local("cluster");
    assert!(local.processes.iter().all(|process| is_alive(*process)));
    local.signal("-KILL");
    local.child.wait().unwrap();
    local.assert_all_gone();
}

// Ctrl-C stops and reaps all children and exits with code 0.
#[test]
fn interrupt_stops_everything() {
    let stage = Stage::new(WELL_BEHAVED, WELL_BEHAVED);
    let mut local = stage.local("cluster");
    local.signal("-INT");
    assert_eq!(local.child.wait().unwrap().code(), Some(0));
    assert!(local.processes.iter().all(|process| !is_alive(*process)));
    assert!(stage.path("cluster/cluster.json").exists());
    assert_eq!(
        fs::read_dir(stage.path("state/evoring/running"))
            .unwrap()
            .count(),
        0
    );
}

// SIGHUP is ignored under `nohup`; otherwise it stops the cluster with a nonzero exit code.
#[test]
fn nohup_is_respected() {
    let stage = Stage::new(WELL_BEHAVED, WELL_BEHAVED);
    let ignores_hangup = |local: &Local| {
        let status = fs::read_to_string(format!("/proc/{}/status", local.child.id())).unwrap();
        let mask = status
            .lines()
            .find_map(|line| line.strip_prefix("SigIgn:"))
            .unwrap();
        u64::from_str_radix(mask.trim(), 16).unwrap() & 1 == 1
    };
    let mut local = stage.local_under_nohup("nohup");
    assert!(ignores_hangup(&local));
    local.signal("-HUP");
    local.signal("-INT");
    assert_eq!(local.child.wait().unwrap().code(), Some(0));
    let mut local = stage.local_on_a_terminal("plain");
    assert!(!ignores_hangup(&local));
    local.signal("-HUP");
    assert_ne!(local.child.wait().unwrap().code(), Some(0));
    local.assert_all_gone();
}

// A `cluster.json` that `evoring local` did not write is neither used nor replaced.
#[test]
fn foreign_cluster_file_is_kept() {
    let stage = Stage::new(WELL_BEHAVED, WELL_BEHAVED);
    fs::create_dir(stage.path("mine")).unwrap();
    let text = r#"{"coordinators": ["10.0.0.1:7000"], "identity": "me.json"}"#;
    fs::write(stage.path("mine/cluster.json"), text).unwrap();
    let output = stage.output(&["local", "--dir", "mine"]);
    let said = String::from_utf8_lossy(&output.stderr);
    assert_eq!(output.status.code(), Some(5), "{said}");
    assert!(said.contains("cluster.json: not a file that"), "{said}");
    assert_eq!(
        fs::read_to_string(stage.path("mine/cluster.json")).unwrap(),
        text
    );
}

// A second Ctrl-C kills children that ignore SIGTERM, without waiting for the 3 s grace period.
#[test]
fn second_interrupt_kills() {
    let stage = Stage::new(IGNORES_SIGTERM, IGNORES_SIGTERM);
    let mut local = stage.local("cluster");
    local.signal("-INT");
    let first = Instant::now();
    wait_for("the signal to be handled or the end", || {
        if let Some(status) = local.child.try_wait().unwrap() {
            return Some(status);
        }
        local.signal("-INT");
        None
    });
    assert!(
        first.elapsed() < Duration::from_millis(2_500),
        "{:?}",
        first.elapsed()
    );
    local.assert_all_gone();
}

// A crash-looping child stops the cluster, and its last log lines are printed.
#[test]
fn dying_children_end_the_cluster() {
    let stage = Stage::new(WELL_BEHAVED, DYING);
    let output = stage.output(&["local", "--workers", "1", "--dir", "cluster"]);
    let text = String::from_utf8_lossy(&output.stderr);
    assert_eq!(output.status.code(), Some(3), "{text}");
    assert!(
        text.contains("w1 died five times in a minute")
            && text.contains("exit status: 7")
            && text.contains("no libtorch, run make setup"),
        "{text}"
    );
}

// A child that exits with status 78 is not restarted: the cluster stops and prints its last log
// lines.
#[test]
fn refused_children_end_the_cluster_at_once() {
    let stage = Stage::new(WELL_BEHAVED, REFUSED);
    let output = stage.output(&["local", "--workers", "1", "--dir", "cluster"]);
    let text = String::from_utf8_lossy(&output.stderr);
    assert_eq!(output.status.code(), Some(3), "{text}");
    assert!(
        text.contains("w1 cannot run here (exit status: 78)")
            && text.contains("the coordinator refused this worker"),
        "{text}"
    );
    let log = fs::read_to_string(stage.path("cluster/w1.log")).unwrap();
    assert_eq!(log.matches("[evoring] w1 exited").count(), 1, "{log}");
}

// Usage errors are JSON under `--json` and have the same message as in text mode.
#[test]
fn usage_errors_have_a_json_form() {
    let stage = Stage::new(WELL_BEHAVED, WELL_BEHAVED);
    for arguments in [
        ["--json", "lcoal"].as_slice(),
        &["local", "--workers", "x", "--json"],
    ] {
        let output = stage.output(arguments);
        assert_eq!(output.status.code(), Some(2));
        let error: serde_json::Value = serde_json::from_slice(&output.stderr).unwrap();
        assert_eq!(error["error"]["code"], "usage");
        let message = error["error"]["message"].as_str().unwrap();
        let plain: Vec<&str> = arguments
            .iter()
            .copied()
            .filter(|a| *a != "--json")
            .collect();
        let told = stage.output(&plain);
        let told = String::from_utf8_lossy(&told.stderr);
        let first = message.lines().next().unwrap();
        assert!(
            first.contains("'lcoal'") || first.contains("'x'"),
            "{message}"
        );
        assert!(told.contains(first), "{told}");
    }
}

// Two clusters can run side by side, but not in the same directory.
#[test]
fn one_folder_one_cluster() {
    let stage = Stage::new(WELL_BEHAVED, WELL_BEHAVED);
    let mut first = stage.local("a");
    let mut second = stage.local("b");
    let third = stage.output(&["local", "--dir", "a"]);
    assert_eq!(third.status.code(), Some(5));
    assert!(
        String::from_utf8_lossy(&third.stderr).contains("used by another"),
        "{third:?}"
    );
    for local in [&mut first, &mut second] {
        local.signal("-TERM");
        assert_eq!(local.child.wait().unwrap().code(), Some(143));
        local.assert_all_gone();
    }
    // A restarted cluster keeps its ID.
    let number = |dir: &str| {
        let text = fs::read_to_string(stage.path(dir).join("cluster.json")).unwrap();
        serde_json::from_str::<serde_json::Value>(&text).unwrap()["cluster"].clone()
    };
    let before = number("a");
    let mut again = stage.local("a");
    again.signal("-INT");
    again.child.wait().unwrap();
    assert_eq!(number("a"), before);
    assert_ne!(number("b"), before);
}

// An invalid job file, too few slots, a bad output directory or missing binaries are rejected
// before anything starts or is written.
#[test]
fn run_refuses_early() {
    let stage = Stage::new(WELL_BEHAVED, WELL_BEHAVED);
    let job = |name: &str, ranks: &str| {
        let text = format!(
            "name = \"x\"\nkind = \"evolve.prune\"\n[data]\nset = \"fashion-mnist\"\n[network]\nname = \"lenet\"\n[train]\n{ranks}\n"
        );
        fs::write(stage.path(name), text).unwrap();
    };
    job("wrong.toml", "rankz = 2");
    job("large.toml", "ranks = 4");
    job("right.toml", "ranks = \"1..2\"");
    fs::write(stage.path("file"), "").unwrap();
    fs::create_dir(stage.path("project")).unwrap();
    let foreign = stage.path("project/report.json");
    fs::write(&foreign, "{\"result\": 1, \"run\": {}}").unwrap();
    let cases: [(&[&str], i32, &str); 7] = [
        (&["run", "absent.toml"], 2, "absent.toml"),
        (&["run", "wrong.toml"], 2, "wrong.toml:8: train.rankz"),
        (
            &["run", "large.toml", "--workers", "2"],
            4,
            "needs 4 slots at once, 2 present",
        ),
        (
            &["run", "right.toml", "--out", "file/out"],
            5,
            "choose another directory",
        ),
        (&["run", "right.toml", "--out", "."], 2, "other files"),
        (
            &["run", "right.toml", "--out", "project"],
            2,
            "did not write",
        ),
        (&["fetch", "1", "project"], 2, "did not write"),
    ];
    for (arguments, code, text) in cases {
        let output = stage.output(arguments);
        let stderr = String::from_utf8_lossy(&output.stderr);
        assert_eq!(output.status.code(), Some(code), "{arguments:?}: {stderr}");
        assert!(stderr.contains(text), "{arguments:?}: {stderr}");
    }
    assert!(foreign.exists());
    fs::remove_file(stage.path("evoring-worker")).unwrap();
    let output = stage.output(&["run", "right.toml"]);
    let stderr = String::from_utf8_lossy(&output.stderr);
    assert!(
        stderr.contains("evoring-worker not found in") && stderr.contains("`cargo build"),
        "{stderr}"
    );
    assert_eq!(output.status.code(), Some(5));
    assert!(!stage.path("evoring-out/x").exists());
}

// Without a cluster, commands suggest starting one; an unresponsive cluster is named in the error.
#[test]
fn unreachable_clusters() {
    let stage = Stage::new(WELL_BEHAVED, WELL_BEHAVED);
    let none = stage.output(&["jobs"]);
    assert_eq!(none.status.code(), Some(3));
    assert!(
        String::from_utf8_lossy(&none.stderr).contains("evoring local"),
        "{none:?}"
    );
    let mut local = stage.local("cluster");
    let silent = stage.output(&["jobs", "--json"]);
    assert_eq!(silent.status.code(), Some(3));
    let error: serde_json::Value = serde_json::from_slice(&silent.stderr).unwrap();
    assert_eq!(error["error"]["code"], "unreachable");
    assert!(
        error["error"]["message"]
            .as_str()
            .unwrap()
            .contains("coordinator.json"),
        "{error}"
    );
    local.signal("-INT");
    local.child.wait().unwrap();
}
