//! Tests of result verification (`verify`) with real programs.

use super::{results, stdout_of, text};
use evoring_tests::cluster::{Cluster, exclusive};
use serde_json::Value;

/// Runs `map` over `items` items, verifying the fraction `part`. Returns the results and standard
/// error.
fn map(cluster: &Cluster, items: u32, part: &str, script: &str) -> (Vec<Value>, String) {
    let [out, empty] = ["out", "empty"].map(|name| cluster.scratch().join(name));
    std::fs::create_dir_all(&empty).expect("create a directory");
    let items = ["map", "--array", &format!("1-{items}"), "--verify", part];
    let places = ["--workdir", text(&empty), "--out", text(&out)];
    let ran = cluster.run(&[&items[..], &places, &["--", "sh", "-c", script]].concat());
    stdout_of(&ran);
    (results(&out), String::from_utf8_lossy(&ran.stderr).into())
}

/// Returns a script that runs `right`, except that worker w1 switches to `wrong` after ten items,
/// some of which have been accepted by then.
fn wrong_on_w1(cluster: &Cluster, wrong: &str, right: &str) -> String {
    let runs = cluster.scratch().join("runs");
    std::fs::write(&runs, "").expect("a file");
    let is_late = format!("echo >> '{0}'; test $(wc -l < '{0}') -gt 10", text(&runs));
    format!(
        "sleep 0.02; if case $PWD in */w1/*) {is_late};; *) false;; esac; then {wrong}; else {right}; fi"
    )
}

/// No result from a faulty worker remains in a map's output, even though only a sample is verified.
#[test]
fn wrong_results_are_recomputed() {
    let _alone = exclusive();
    let cluster = Cluster::start(3);
    let (lines, log) = map(
        &cluster,
        300,
        "0.25",
        &wrong_on_w1(&cluster, "echo 0", "echo {}"),
    );
    assert!(log.contains("are retracted"), "{log}");
    let values: Vec<_> = lines.iter().map(|line| line["value"].as_u64()).collect();
    assert_eq!(values, Vec::from_iter((1..=300).map(Some)), "{log}");
}

/// Large results, which are stored as blobs, compare equal across correct workers.
#[test]
fn large_results_compare_equal() {
    let _alone = exclusive();
    let cluster = Cluster::start(3);
    let (lines, log) = map(&cluster, 300, "1", r#"printf '"%0900d"\n' {}"#);
    assert!(lines.len() == 300 && !log.contains("differ"), "{log}");
}

/// A faulty worker's too-good value neither wins a search nor remains in its results, and the
/// search can be replayed. Covers generational and asynchronous searches.
#[test]
fn wrong_values_are_removed_from_a_search() {
    let _alone = exclusive();
    let cluster = Cluster::start(3);
    for asynchronous in [false, true] {
        let script = wrong_on_w1(&cluster, "echo -1", "echo 1");
        let job = format!(
            "name = 'x'\nkind = 'evolve.command'\nverify = 0.25\n[program]\ncommand = ['sh', '-c', {script:?}]\n\
             [genome]\nx = {{ bits = 30 }}\n[search]\npopulation_size = 12\nevaluations = 300\nasynchronous = {asynchronous}\n"
        );
        let job = cluster.submit(&job);
        let ended = cluster.wait_for_end(job);
        let out = cluster.scratch().join(job.to_string());
        stdout_of(&cluster.run(&["fetch", "latest", text(&out)]));
        let log = stdout_of(&cluster.run(&["logs", "latest"]));
        assert!(log.contains("are retracted"), "{log}");
        assert!(results(&out).iter().all(|line| line["value"] == 1), "{log}");
        assert_eq!(ended["metrics"]["best"], 1.0, "{ended}");
        stdout_of(&cluster.run(&["replay", "latest", "--verify"]));
    }
}

/// Using `verify` with only one or two workers warns that wrong results may have been accepted.
#[test]
fn too_few_workers_give_a_warning() {
    let _alone = exclusive();
    for (workers, warning) in [(1, "were not verified"), (2, "a third worker is needed")] {
        let (_, said) = map(&Cluster::start(workers), 20, "1", "pwd");
        assert_eq!(said.matches(warning).count(), 1, "{said}");
    }
}
