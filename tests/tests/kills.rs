//! A job produces byte-identical artifacts no matter which process is killed in which stage.
//!
//! Each scenario runs the same job on two workers and sends SIGKILL to the victim in each listed
//! stage while it holds a rank or a lease (see `evidence`). It then compares `population.json`,
//! `model.safetensors` and the `result` of `report.json` with a fault-free run.

use evoring_tests::cluster::{Kernels, exclusive};
use evoring_tests::job::PruneJob;
use evoring_tests::scenario::{Victim, reference_artifacts, run_with_kills};

fn job() -> PruneJob {
    PruneJob::for_fault_injection(6)
}

fn check(kernels: Kernels, kills: &[(&str, Victim)]) {
    let _alone = exclusive();
    let reference = reference_artifacts(kernels, &job());
    let (cluster, job) = run_with_kills(kernels, &job().text(), kills);
    cluster
        .reproducible_artifacts(job)
        .assert_equals(&reference, &format!("kills {kills:?}"));
}

macro_rules! kill_tests {
    ($($name:ident: $($victim:ident in $stage:literal),*;)*) => {
        $(#[test]
        fn $name() {
            check(Kernels::Fake, &[$(($stage, Victim::$victim)),*]);
        })*
    };
}

// Together these cover each victim in each stage where it has work. A local cluster shuts down when
// one process dies five times in a minute, which limits the coordinator kills per run.
kill_tests! {
    kills_from_agent_to_both: Agent in "train", Executor in "search", AgentAndCoordinator in "finetune";
    kills_from_executor_to_agent: Executor in "train", Coordinator in "search", Agent in "finetune";
    kills_from_coordinator_to_coordinator:
        Coordinator in "train", Agent in "search", Executor in "finetune", Coordinator in "evaluate";
    kills_from_both_to_coordinator:
        AgentAndCoordinator in "train", AgentAndCoordinator in "search", Coordinator in "finetune";
}

/// The real training and evaluation kernels resume without changing a byte, too.
#[test]
fn kills_with_real_kernels() {
    let kills = [
        ("train", Victim::Agent),
        ("search", Victim::Executor),
        ("finetune", Victim::AgentAndCoordinator),
    ];
    check(Kernels::Real, &kills);
}
