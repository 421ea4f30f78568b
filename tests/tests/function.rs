//! `evoring function` finds the optimum with results that do not depend on the number of workers,
//! and performs every requested evaluation in asynchronous mode.

use evoring_tests::binaries;
use evoring_tests::cluster::exclusive;
use serde_json::Value;

/// Runs `evoring function onemax` with `options` and returns its `report.json`.
fn report(options: &[&str]) -> Value {
    let folder = tempfile::TempDir::new().expect("create a temporary directory");
    let run = binaries::evoring(folder.path())
        .args(["function", "onemax", "--dimensions", "16"])
        .args(["--population-size", "12", "--generations", "60"])
        .args(options)
        .args(["--out", "out"])
        .output()
        .expect("evoring starts");
    let said = String::from_utf8_lossy(&run.stderr);
    assert_eq!(run.status.code(), Some(0), "{options:?}: {said}");
    let report = std::fs::read(folder.path().join("out/report.json")).expect("a report");
    serde_json::from_slice(&report).expect("JSON")
}

#[test]
fn results_do_not_depend_on_worker_count() {
    let _alone = exclusive();
    let results = ["1", "3"].map(|workers| report(&["--workers", workers])["result"].take());
    assert_eq!(results[0]["metrics"]["best"], 0.0, "{}", results[0]);
    assert_eq!(results[0], results[1]);
}

#[test]
fn all_evaluations_without_generations() {
    let _alone = exclusive();
    let report = report(&["--asynchronous", "true", "--delay-ms", "1"]);
    let metrics = &report["result"]["metrics"];
    assert_eq!(metrics["evaluations"], 12.0 * 61.0, "{report}");
    assert_eq!(metrics["best"], 0.0, "{report}");
}
