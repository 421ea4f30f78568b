//! Tests of the simulator itself. Large-scale invariant checking is done by `make simulate`, which
//! runs many seeds in an optimized build.

use evoring_simulator::{Setup, Sometimes, failure_message, run};

const SETUP: Setup = Setup {
    minutes: 3,
    traces: false,
    disks_lie: false,
    combined: false,
    bug: None,
};

/// Seeds that cover both stores. Seeds 10 and 20 use redb with power loss and corruption.
const SEEDS: [u64; 6] = [1, 2, 3, 4, 10, 20];

/// A few seeds run for three simulated minutes with faults and without violations.
#[test]
fn a_few_seeds_hold() {
    let mut faults = 0;
    for seed in SEEDS {
        let report = run(seed, SETUP);
        assert_eq!(report.violation, None, "seed {seed}");
        assert_eq!(report.simulated_ms, 180_000);
        faults += report.faults;
    }
    assert!(faults > 0);
}

/// A combined run upgrades the coordinators to the test-only next record version and violates no invariant.
#[test]
fn a_rolling_upgrade_completes() {
    let setup = Setup {
        combined: true,
        ..SETUP
    };
    let report = run(1, setup);
    assert_eq!(report.violation, None);
    assert_eq!(report.counters.count(Sometimes::VersionRaised), 1);
}

/// Runs are deterministic with both stores, and different seeds produce different traces.
#[test]
fn runs_are_deterministic() {
    for seed in [7, 30] {
        let report = run(seed, SETUP);
        assert_eq!(run(seed, SETUP), report);
        assert_ne!(run(seed + 1, SETUP).trace, report.trace);
    }
}

/// Disks that lose acknowledged writes on power loss cause a violation, reported with a
/// reproduction command.
#[test]
fn lying_disks_are_detected() {
    let setup = Setup {
        disks_lie: true,
        ..SETUP
    };
    let report = run(10, setup);
    let violation = report
        .violation
        .expect("lying disks should cause a violation");
    let complaint = failure_message(report.seed, &violation.to_string(), setup);
    assert!(
        complaint.ends_with("evoring-simulate --lying-disks --seeds 1 --start 10 --minutes 3"),
        "{complaint}"
    );
}

/// The reproduction command reflects the build and options of the failed run.
#[test]
fn reproduction_commands_match_setup() {
    let again = |setup| failure_message(4, "bad", setup);
    assert!(again(SETUP).ends_with("reproduce: make simulate SEEDS=1 START=4 MINUTES=3"));
    let bug = Some(7);
    let with_bug = again(Setup { bug, ..SETUP });
    assert!(
        with_bug.ends_with("--bug 7 --seeds 1 --start 4 --minutes 3"),
        "{with_bug}"
    );
}
