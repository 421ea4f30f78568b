//! Invariant 14 (liveness): once faults stop, a leader is elected, all members catch up, and all
//! work completes.

use super::super::hosts::DownReason;
use super::super::process::Process;
use super::super::world::{SECOND, World};
use super::{CheckResult, Violation};

const NAME: &str = "liveness";
/// Maximum time that a client request may stay pending during the recovery phase.
const TIMEOUT_US: u64 = 30 * SECOND;

fn fails(what: String) -> CheckResult {
    Err(Violation::new(NAME, what))
}

/// Formats the Raft and storage status of every process for diagnostics.
fn format_status(world: &World) -> String {
    let line = |process: &Process| {
        let consensus = &process.consensus;
        format!(
            "\n  member {}: term {}, last index {}, committed {}, applied {}, leader {}, membership {:?}, store {:?}, {} pending writes",
            process.config.id,
            consensus.term(),
            consensus.last_index(),
            consensus.committed(),
            process.leader.state().applied(),
            consensus.is_leader(),
            consensus.membership(),
            process.broken,
            process.waiting_writes(),
        )
    };
    let processes = world.hosts.iter().filter_map(|host| host.process.as_ref());
    processes.map(line).collect()
}

/// Checks that the leader's scheduler tracks every active demand. This runs periodically because a
/// new leader rebuilds its scheduler, which would hide the bug by the end of the run.
pub(in super::super) fn check(world: &World) -> CheckResult {
    let processes = world.hosts.iter().filter_map(|host| host.process.as_ref());
    let leaders = processes.filter_map(|it| Some((it.leader.scheduler()?, it.leader.state())));
    for (scheduler, state) in leaders {
        for (job, _, work) in state.active_jobs() {
            if let Some(demand) = work.demands.keys().find(|it| !scheduler.knows(job, **it)) {
                return fails(format!(
                    "the leader's scheduler lost demand {demand} of job {job}"
                ));
            }
        }
    }
    Ok(())
}

/// Checks liveness at the end of the recovery phase.
pub(super) fn at_end(world: &World) -> CheckResult {
    let state = world.checker.log.reference();
    let processes = || world.hosts.iter().filter_map(|host| host.process.as_ref());
    let leaders: Vec<u64> = processes()
        .filter(|process| process.leader.scheduler().is_some())
        .map(|process| process.config.id)
        .collect();
    if leaders.len() != 1 {
        return fails(format!(
            "expected exactly one leader, found {leaders:?}:{}",
            format_status(world)
        ));
    }
    for (&id, member) in state.members() {
        let host = world.host_of(id).and_then(|index| world.hosts.get(index));
        let Some(host) = host.filter(|host| host.process.is_some()) else {
            return fails(format!("member {id} ({}) is not up", member.name));
        };
        let applied = host
            .process
            .as_ref()
            .map_or(0, |p| p.leader.state().applied());
        // The last few entries may still be in flight.
        if applied + 8 < world.checker.log.last() {
            let last = world.checker.log.last();
            return fails(format!(
                "member {id} has applied {applied} of {last} entries"
            ));
        }
    }
    if let Some(host) = world.hosts.iter().find(|host| host.is_suspect) {
        let name = &host.name;
        return fails(format!(
            "corruption on {name} was neither detected nor shown to be harmless"
        ));
    }
    let corrupt = |host: &&super::super::hosts::Host| {
        let is_member = host.id.is_some_and(|id| state.members().contains_key(&id));
        host.absence == DownReason::Corrupt && is_member
    };
    if let Some(host) = world.hosts.iter().find(corrupt) {
        return fails(format!("{} is corrupt and was not replaced", host.name));
    }
    if let Some((id, job, work)) = state.active_jobs().next() {
        let demands: Vec<&str> = work.demands.values().map(|d| d.title.as_str()).collect();
        return fails(format!(
            "job {id} did not complete; it is in stage {} with demands {demands:?}",
            job.stage
        ));
    }
    for agent in &world.agents {
        let kept = agent.core.as_ref().map_or(0, |core| core.outbox_len());
        if kept > 0 {
            let name = &agent.name;
            return fails(format!(
                "{kept} reports of worker {name} were never acknowledged"
            ));
        }
    }
    if state.version() < world.plan.final_records() {
        return fails(format!(
            "records version is still {} after the upgrade",
            state.version()
        ));
    }
    for client in &world.clients {
        if let Some(task) = client.tasks.front() {
            return fails(format!("request {task:?} is still queued"));
        }
        let waits_us = world
            .now
            .saturating_sub(client.since_us.max(world.plan.recovery_start_us));
        if let Some((request, _)) = client.in_flight.as_ref().filter(|_| waits_us > TIMEOUT_US) {
            return fails(format!(
                "request {request:?} has been pending for {} s",
                waits_us / SECOND
            ));
        }
    }
    Ok(())
}
