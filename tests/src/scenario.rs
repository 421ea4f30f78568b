//! Kills processes during a given stage and verifies from the events that the kill interrupted
//! work.
//!
//! A kill counts only if the events show that the victim held a rank or an item within the stage
//! when it died (see `evidence`), and that the work was retried (or, for a coordinator, that a new
//! leader took over and the work continued). A victim may be between leases when the signal
//! arrives, so it is killed repeatedly until a kill counts. The test fails if the stage completes
//! first.

use crate::cluster::{Cluster, Kernels, ReproducibleArtifacts, executors, kill, wait_for};
use crate::evidence::{
    assert_nothing_recorded_is_repeated, is_end, is_work, kill_counts, was_retried,
};
use crate::job::PruneJob;
use evoring_protocol::WorkerId;
use evoring_protocol::event::{Event, EventKind};
use serde_json::Value;

/// The process or processes to kill.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Victim {
    /// An agent, which takes its executors with it.
    Agent,
    /// An executor; its agent keeps running.
    Executor,
    /// The coordinator, which is restarted with the same state directory.
    Coordinator,
    /// An agent and the coordinator at once.
    AgentAndCoordinator,
}

/// The worker targeted by a kill, and its processes at that time.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct KilledWorker {
    /// ID of the worker.
    pub worker: WorkerId,
    /// PID of the worker's agent.
    pub agent: i64,
    /// PID of the worker's only executor.
    pub executor: i64,
    /// Number of the last event known to precede the signal.
    pub seen: u64,
}

/// Maximum number of kills per victim in one scenario; a fifth death within a minute would shut
/// down the cluster.
const MAX_KILLS: usize = 4;

/// Returns the reference artifacts of `job`: those of a run on two workers without faults.
///
/// # Panics
/// Panics if the job does not finish.
pub fn reference_artifacts(kernels: Kernels, job: &PruneJob) -> ReproducibleArtifacts {
    let kernels = match kernels {
        Kernels::Real => Kernels::Real,
        Kernels::Fake | Kernels::FakeWithoutDelay => Kernels::FakeWithoutDelay,
    };
    let cluster = Cluster::start_with_kernels(kernels, 1, 2);
    let number = cluster.submit(&job.text());
    let view = cluster.wait_for_end(number);
    assert_eq!(view["status"], "finished", "{view}\n{}", cluster.logs());
    cluster.reproducible_artifacts(number)
}

/// Runs the job file `text` on two single-slot workers, killing each victim in its stage until a
/// kill counts. Returns the cluster and the ID of the finished job.
///
/// # Panics
/// Panics if no kill counts before a stage completes, or if the job does not finish.
pub fn run_with_kills(kernels: Kernels, text: &str, kills: &[(&str, Victim)]) -> (Cluster, u64) {
    let cluster = Cluster::start_with_kernels(kernels, 1, 2);
    let job = cluster.submit(text);
    let mut killed = Vec::new();
    let struck: Vec<(&str, Victim, Vec<KilledWorker>)> = kills
        .iter()
        .map(|&(stage, victim)| (stage, victim, kill_in(&cluster, stage, victim, &mut killed)))
        .collect();
    let view = cluster.wait_for_end(job);
    assert_eq!(view["status"], "finished", "{view}\n{}", cluster.logs());
    let events = cluster.wait_for("events", || cluster.events());
    for &(stage, victim, ref struck) in &struck {
        assert!(
            kill_counts(&events, stage, victim, struck),
            "the events no longer show the kill in {stage}"
        );
        assert!(
            was_retried(&events, stage, victim, struck),
            "no work was retried after {victim:?} died in {stage}"
        );
    }
    assert_nothing_recorded_is_repeated(&events);
    (cluster, job)
}

/// Kills the victim during `stage` until a kill counts, and returns the targeted workers.
fn kill_in(
    cluster: &Cluster,
    stage: &str,
    victim: Victim,
    killed: &mut Vec<Victim>,
) -> Vec<KilledWorker> {
    cluster.wait_for(&format!("work in stage {stage}"), || {
        let events = cluster.events()?;
        events.iter().any(|e| is_work(e, stage)).then_some(())
    });
    let mut struck = Vec::new();
    loop {
        killed.push(victim);
        let kills = killed.iter().filter(|&&each| each == victim).count();
        let seen = cluster.wait_for("events", || cluster.events()).len();
        struck.extend(kill_victim(cluster, victim, killed.len()));
        let (counts, events) = cluster.wait_for("the effect of the kill", || {
            let events = cluster.events()?;
            verdict(&events, seen, stage, victim, &struck).map(|counts| (counts, events))
        });
        if counts {
            if victim == Victim::Executor {
                assert_agents_live(cluster, &struck);
            }
            return struck;
        }
        assert!(
            kills < MAX_KILLS && !events.iter().any(|e| is_end(e, stage)),
            "{victim:?} was killed {kills} times, in stage {stage} never while it held work\n{}",
            cluster.logs()
        );
    }
}

/// Returns whether the last kill counts, or `None` if that is not yet known.
fn verdict(
    events: &[Event],
    seen: usize,
    stage: &str,
    victim: Victim,
    struck: &[KilledWorker],
) -> Option<bool> {
    if kill_counts(events, stage, victim, struck) {
        return Some(true);
    }
    let later = events.get(seen..)?;
    let is_over = later.iter().any(|e| is_end(e, stage));
    let consequence = later.iter().position(is_consequence(victim))?;
    let mut since = later[consequence..].iter();
    // The stage has moved on to new work, so none of the victim's work is outstanding.
    (is_over || since.any(|e| is_work(e, stage))).then_some(false)
}

/// Returns a predicate for the event that must follow the victim's death.
fn is_consequence(victim: Victim) -> impl Fn(&Event) -> bool {
    move |event| match victim {
        Victim::Agent => matches!(event.kind, EventKind::WorkerLost { .. }),
        Victim::Executor => matches!(event.kind, EventKind::ExecutorExited { .. }),
        Victim::Coordinator | Victim::AgentAndCoordinator => {
            matches!(event.kind, EventKind::CoordinatorStarted { .. })
        }
    }
}

/// Kills the victim and returns the targeted worker, if any.
fn kill_victim(cluster: &Cluster, victim: Victim, kills: usize) -> Option<KilledWorker> {
    let coordinator =
        || i64::from(wait_for(|| cluster.coordinator_process()).expect("a coordinator"));
    if victim == Victim::Coordinator {
        kill(coordinator());
        return None;
    }
    // Alternate between workers so that none reaches the limit on restarts per minute.
    let struck = cluster.wait_for("a busy worker", || {
        let workers = cluster.workers()?;
        let worker = workers.get(kills % workers.len().max(1))?;
        let is_busy = worker["busy"].as_u64().is_some_and(|busy| busy > 0);
        let seen = cluster.events()?.last()?.number;
        worker_processes(worker, seen).filter(|_| is_busy)
    });
    match victim {
        Victim::Executor => kill(struck.executor),
        Victim::Agent => kill(struck.agent),
        Victim::AgentAndCoordinator => {
            kill(coordinator());
            kill(struck.agent);
        }
        Victim::Coordinator => {}
    }
    Some(struck)
}

/// Returns the processes of a connected worker as of event `seen`, or `None` while one is missing.
fn worker_processes(worker: &Value, seen: u64) -> Option<KilledWorker> {
    let [executor] = executors(worker)[..] else {
        return None;
    };
    let agent = worker["process"].as_i64()?;
    (worker["connected"] == true && executor != 0).then(|| KilledWorker {
        worker: WorkerId::new(worker["worker"].as_str().expect("a name")).expect("a valid name"),
        agent,
        executor,
        seen,
    })
}

/// Asserts that each killed executor was replaced while its agent kept running.
fn assert_agents_live(cluster: &Cluster, struck: &[KilledWorker]) {
    for before in struck {
        let after = cluster.wait_for("the worker with a new executor", || {
            let workers = cluster.workers()?;
            let mut now = workers
                .iter()
                .filter_map(|w| worker_processes(w, before.seen));
            now.find(|now| now.worker == before.worker)
        });
        assert_eq!(
            after.agent, before.agent,
            "the agent died with its executor"
        );
        assert_ne!(after.executor, before.executor, "the executor did not die");
    }
}
