//! Starts and stops the ranks of gangs, and processes their reports.

use super::tracker::GangTracker;
use crate::scheduler::context::{Context, DemandKey, demands_of, truncated_error};
use crate::scheduler::events::Action;
use crate::scheduler::shares::{FairShares, Queue};
use crate::scheduler::table::{SlotState, WorkerTable};
use crate::scheduler::timers::{GRACE_MS, backoff_ms};
use crate::state::{Command, GangState};
use evoring_protocol::event::RosterEnd;
#[cfg(evoring_injected_bugs)]
use evoring_protocol::injected_bugs::{InjectedBug, is_injected};
use evoring_protocol::work::{FailureCause, GangHost, HeldRank, Member, Progress, WorkError};
use evoring_protocol::worker::{RankEvent, WorkerCommand};
use evoring_protocol::{JobId, Rank, RosterNumber, Step, WorkerId, limits};
use std::collections::BTreeMap;
use std::net::SocketAddr;

/// Scheduling state of all active gangs, kept consistent with the workers' slot states.
#[derive(Debug, Default)]
pub struct GangTable {
    gangs: BTreeMap<DemandKey, GangTracker>,
}

impl GangTable {
    pub fn get(&self, key: DemandKey) -> Option<&GangTracker> {
        self.gangs.get(&key)
    }

    pub fn iter(&self) -> impl Iterator<Item = (DemandKey, &GangTracker)> {
        self.gangs.iter().map(|(key, gang)| (*key, gang))
    }

    pub fn of_job(&self, job: JobId) -> impl Iterator<Item = (&DemandKey, &GangTracker)> {
        self.gangs.range(demands_of(job))
    }

    /// Starts tracking a gang, and queues it for slots unless its ranks are already placed.
    pub fn insert(
        &mut self,
        shares: &mut FairShares,
        key: DemandKey,
        gang: &GangState,
        now_ms: u64,
    ) {
        let tracker = GangTracker::new(gang.roster.as_ref(), now_ms);
        self.gangs.insert(key, tracker);
        if gang.roster.is_none() {
            shares.enqueue(Queue::Gangs, key, gang.min);
        }
    }

    /// Stops tracking a gang and stops its ranks; does nothing if `key` is not a gang.
    pub fn remove(&mut self, cx: &mut Context<'_>, workers: &mut WorkerTable, key: DemandKey) {
        workers.shares_mut().dequeue(Queue::Gangs, key);
        if self.gangs.remove(&key).is_some() {
            stop_ranks(cx, workers, key);
        }
    }

    /// Drops a gang without stopping its ranks, to inject a bug for simulation tests.
    #[cfg(evoring_injected_bugs)]
    pub fn forget(&mut self, key: DemandKey) {
        self.gangs.remove(&key);
    }

    /// Sets slots aside for a waiting gang and proposes that list of ranks to the Raft log.
    pub fn propose_roster(
        &mut self,
        cx: &mut Context<'_>,
        workers: &mut WorkerTable,
        key @ (job, demand): DemandKey,
        number: RosterNumber,
        members: Vec<Member>,
    ) {
        for member in &members {
            workers.set(
                &member.worker,
                member.slot,
                SlotState::Promised(job, demand),
            );
        }
        if let Some(gang) = self.gangs.get_mut(&key) {
            gang.propose(members.len() as u32);
        }
        workers.shares_mut().dequeue(Queue::Gangs, key);
        cx.emit(Action::ProposeRoster {
            job,
            demand,
            number,
            members,
        });
    }

    /// Starts a gang's ranks once their placement is committed, or cancels that placement if one of
    /// its workers has since been lost.
    pub fn start_roster(
        &mut self,
        cx: &mut Context<'_>,
        workers: &mut WorkerTable,
        key: DemandKey,
    ) {
        let (job, demand) = key;
        if let Some(gang) = self.gangs.get_mut(&key) {
            gang.start(cx.now.mono_ms);
        }
        let roster = cx.gang(key).and_then(|gang| gang.roster.as_ref());
        let Some((state, roster)) = cx.demand(key).zip(roster) else {
            return;
        };
        let is_ready = |member: &Member| {
            let slot = workers.slot(&member.worker, member.slot);
            slot.is_some_and(|slot| slot.state == SlotState::Promised(job, demand))
                && workers.is_connected(&member.worker)
        };
        if let Some(absent) = roster.members.iter().find(|member| !is_ready(member)) {
            let reason = format!("worker {} was lost before the gang started", absent.worker);
            free_promised(workers, key);
            return self.end_roster(cx, key, roster.number, RosterEnd::MemberLost { reason });
        }
        if let Some(gang) = self.gangs.get_mut(&key) {
            gang.record_roster(roster);
        }
        let Some(hosts) = hosts_of(workers, &roster.members) else {
            let reason = "a worker is no longer reachable by its peers".to_owned();
            free_promised(workers, key);
            return self.end_roster(cx, key, roster.number, RosterEnd::MemberLost { reason });
        };
        let assignment = state.assignment(job, demand);
        for (member, rank) in roster.members.iter().zip(0u32..) {
            let held = HeldRank {
                job,
                demand,
                roster: roster.number,
                rank: Rank(rank),
                slot: member.slot,
            };
            workers.set(&member.worker, member.slot, SlotState::Rank(held.clone()));
            if let Some(connection) = workers.connection(&member.worker) {
                let (roster, assignment) = (roster.clone(), assignment.clone());
                let command = match &hosts[..] {
                    [_] => WorkerCommand::StartRank {
                        held,
                        roster,
                        assignment,
                    },
                    hosts => WorkerCommand::StartRankAcrossHosts {
                        held,
                        roster,
                        assignment,
                        hosts: hosts.to_vec(),
                    },
                };
                cx.send(connection, command);
            }
        }
    }

    /// Proposes to the Raft log that a gang's current ranks stop, unless already proposed.
    pub fn end_roster(
        &mut self,
        cx: &mut Context<'_>,
        key @ (job, demand): DemandKey,
        number: RosterNumber,
        end: RosterEnd,
    ) {
        if self.gangs.get_mut(&key).is_some_and(|gang| gang.end(false)) {
            cx.propose(Command::BreakRoster {
                job,
                demand,
                number,
                end,
            });
        }
    }

    /// Stops a gang's ranks once that decision is committed, and queues the gang for new slots.
    pub fn requeue(&mut self, cx: &mut Context<'_>, workers: &mut WorkerTable, key: DemandKey) {
        stop_ranks(cx, workers, key);
        if let Some(tracker) = self.gangs.get_mut(&key) {
            tracker.requeue(cx.now.mono_ms);
            if let Some(gang) = cx.gang(key) {
                workers.shares_mut().enqueue(Queue::Gangs, key, gang.min);
            }
        }
    }

    pub fn record_checkpoint(&mut self, key: DemandKey) {
        if let Some(gang) = self.gangs.get_mut(&key) {
            gang.record_checkpoint();
        }
    }

    /// Returns the running gangs that are due to be checked for more ranks, and resets their
    /// timers.
    pub fn begin_resize_checks(&mut self, now_ms: u64) -> Vec<DemandKey> {
        let gangs = self.gangs.iter_mut();
        let due = gangs.filter_map(|(key, gang)| gang.begin_resize_check(now_ms).then_some(*key));
        due.collect()
    }

    /// Interrupts every gang that has a rank on `worker`, unless that rank is in `kept`.
    pub fn fail_ranks_of(
        &mut self,
        cx: &mut Context<'_>,
        workers: &WorkerTable,
        worker: &WorkerId,
        kept: &[HeldRank],
        reason: &str,
    ) {
        for held in workers.ranks_of(worker).filter(|held| !kept.contains(held)) {
            let reason = format!("rank {}: {reason}", held.rank);
            let end = RosterEnd::MemberLost { reason };
            self.end_roster(cx, (held.job, held.demand), held.roster, end);
        }
    }

    /// Interrupts the gangs that expect a rank on a reconnected worker which no longer runs it.
    pub fn end_rosters_missing_ranks(
        &mut self,
        cx: &mut Context<'_>,
        worker: &WorkerId,
        ranks: &[HeldRank],
    ) {
        #[cfg(evoring_injected_bugs)]
        if is_injected(InjectedBug::GangWaitsForLostRanks) {
            return;
        }
        self.end_rosters_with_lost_member(cx, |key, number, member| {
            let is_member = |held: &HeldRank| {
                ((held.job, held.demand), held.roster, held.slot) == (key, number, member.slot)
            };
            let is_missing = member.worker == *worker && !ranks.iter().any(is_member);
            is_missing.then(|| format!("worker {worker} reconnected without its rank"))
        });
    }

    /// Interrupts the gangs with a worker that did not reconnect to the new leader in time.
    pub fn end_rosters_missing_workers(&mut self, cx: &mut Context<'_>, workers: &WorkerTable) {
        self.end_rosters_with_lost_member(cx, |_, _, Member { worker, .. }| {
            (!workers.is_connected(worker))
                .then(|| format!("worker {worker} did not reconnect within {GRACE_MS} ms"))
        });
    }

    /// Interrupts each gang that has an unfinished rank for which `lost` returns a reason.
    fn end_rosters_with_lost_member(
        &mut self,
        cx: &mut Context<'_>,
        lost: impl Fn(DemandKey, RosterNumber, &Member) -> Option<String>,
    ) {
        let broken = |&key: &DemandKey| {
            let gang = cx.gang(key)?;
            let roster = gang.roster.as_ref()?;
            let members = roster.members.iter().zip(0u32..);
            let mut open = members.filter(|(_, rank)| !gang.results.contains_key(&Rank(*rank)));
            let reason = open.find_map(|(member, _)| lost(key, roster.number, member))?;
            Some((key, roster.number, reason))
        };
        for (key, number, reason) in self.gangs.keys().filter_map(broken).collect::<Vec<_>>() {
            self.end_roster(cx, key, number, RosterEnd::MemberLost { reason });
        }
    }

    /// Records a rank's progress, dropping values that cannot be displayed or exported as metrics.
    pub fn record_progress(
        &mut self,
        cx: &Context<'_>,
        workers: &mut WorkerTable,
        worker: &WorkerId,
        held: &HeldRank,
        mut progress: Progress,
    ) {
        progress.values.retain(|(name, value)| {
            value.is_finite()
                && name.len() <= limits::VALUE_NAME_BYTES
                && !name.contains(char::is_control)
        });
        if workers.holds(worker, held)
            && let Some(gang) = self.gangs.get_mut(&(held.job, held.demand))
        {
            if Step(progress.done) > cx.state.reached(held.job, held.demand) {
                workers.record_success(worker);
            }
            gang.record_progress(held.rank, progress, cx.now.mono_ms);
        }
    }

    /// Processes a rank's start, checkpoint, result or failure. Returns the log command, if any, to
    /// commit before the worker's report is acknowledged.
    pub fn record_event(
        &mut self,
        cx: &mut Context<'_>,
        workers: &mut WorkerTable,
        worker: &WorkerId,
        held: &HeldRank,
        event: RankEvent,
    ) -> Option<Command> {
        let (job, demand, number, rank) = (held.job, held.demand, held.roster, held.rank);
        let is_current = is_current(cx, worker, held);
        let is_failure = matches!(event, RankEvent::Failed(_));
        let lost_peer =
            matches!(&event, RankEvent::Failed(error) if error.cause == FailureCause::Lost);
        let has_ended = is_failure || matches!(event, RankEvent::Finished { .. });
        // A rank that lost a peer keeps its slot until the roster ends (`SCHED-5`).
        if has_ended && !(lost_peer && is_current) {
            workers.free(worker, held.slot, &SlotState::Rank(held.clone()));
        }
        // A failure in an older roster still counts: a peer's report may have ended it first.
        let was_member = |gang: &GangTracker| gang.was_member(worker, held);
        let is_late_failure =
            is_failure && !lost_peer && self.get((job, demand)).is_some_and(was_member);
        if !is_current && !is_late_failure {
            return None;
        }
        match event {
            RankEvent::Started => None,
            RankEvent::Checkpointed(checkpoint) => Some(Command::Checkpoint {
                job,
                demand,
                number,
                checkpoint,
            }),
            RankEvent::Finished { result } => {
                workers.record_success(worker);
                Some(Command::RankFinished {
                    job,
                    demand,
                    number,
                    rank,
                    result,
                })
            }
            RankEvent::Failed(error) => {
                if is_current {
                    self.end_after_failure(cx, (job, demand), lost_peer);
                }
                if error.cause == FailureCause::Failed
                    && let Some(gang) = self.blame(cx, workers, worker, held)
                {
                    gang.avoid(worker);
                }
                Some(rank_failed(held, truncated_error(error)))
            }
        }
    }

    /// Fails a rank whose executor has exited.
    pub fn executor_exited(
        &mut self,
        cx: &mut Context<'_>,
        workers: &mut WorkerTable,
        worker: &WorkerId,
        held: &HeldRank,
        message: String,
    ) {
        // If the roster is already ending, the agent's own report of this rank still counts.
        if self.end_after_failure(cx, (held.job, held.demand), false) {
            let cause = FailureCause::Failed;
            cx.propose(rank_failed(held, WorkError { message, cause }));
        }
        self.blame(cx, workers, worker, held);
    }

    /// Marks a gang as stopping after a failure and returns whether it was running. First proposes
    /// its step count, because a gang that advances with each attempt never runs out of retries.
    fn end_after_failure(
        &mut self,
        cx: &mut Context<'_>,
        key @ (job, demand): DemandKey,
        is_cause_unknown: bool,
    ) -> bool {
        let Some(gang) = self.gangs.get_mut(&key) else {
            return false;
        };
        let step = Step(gang.steps_done());
        if step > cx.state.reached(job, demand) {
            cx.propose(Command::GangProgress { job, demand, step });
        }
        gang.end(is_cause_unknown)
    }

    /// Attributes a rank's failure to its worker and starts the gang's retry backoff. Returns the
    /// gang only for the first failure of each attempt.
    fn blame(
        &mut self,
        cx: &Context<'_>,
        workers: &mut WorkerTable,
        worker: &WorkerId,
        held: &HeldRank,
    ) -> Option<&mut GangTracker> {
        let (key, now_ms) = ((held.job, held.demand), cx.now.mono_ms);
        let failures = cx.gang(key).map_or(0, |gang| gang.failures);
        let gang = self.gangs.get_mut(&key)?;
        if !gang.record_failure(held.roster, now_ms + backoff_ms(failures + 1)) {
            return None;
        }
        // SCHED-11: the failure of a user program does not count against the worker.
        if cx
            .demand(key)
            .is_none_or(|state| !state.call().runs_user_code)
        {
            workers.record_failure(worker, now_ms);
        }
        Some(gang)
    }
}

/// Returns whether a worker's rank belongs to its gang's current attempt, not an older one.
pub fn is_current(cx: &Context<'_>, worker: &WorkerId, held: &HeldRank) -> bool {
    let gang = cx.gang((held.job, held.demand));
    let member = gang.and_then(|gang| gang.current(held.roster)?.members.get(held.rank.0 as usize));
    member.is_some_and(|member| member.worker == *worker && member.slot == held.slot)
}

fn rank_failed(held: &HeldRank, error: WorkError) -> Command {
    Command::RankFailed {
        job: held.job,
        demand: held.demand,
        number: held.roster,
        rank: held.rank,
        error,
    }
}

/// Returns a gang's hosts in rank order; `None` if it spans several and one has no address.
fn hosts_of(workers: &WorkerTable, members: &[Member]) -> Option<Vec<GangHost>> {
    let unspecified = SocketAddr::from(([0; 4], 0));
    let (mut hosts, mut last_name) = (Vec::<GangHost>::new(), None);
    for member in members {
        let worker = workers.by_name(&member.worker)?;
        match hosts.last_mut() {
            Some(host) if last_name == Some(&worker.host) => host.ranks += 1,
            _ => {
                let address = worker.peer_address.unwrap_or(unspecified);
                hosts.push(GangHost { ranks: 1, address });
            }
        }
        last_name = Some(&worker.host);
    }
    let is_reachable = hosts.len() == 1 || hosts.iter().all(|host| host.address != unspecified);
    (is_reachable && !hosts.is_empty()).then_some(hosts)
}

fn free_promised(workers: &mut WorkerTable, (job, demand): DemandKey) {
    let promised = SlotState::Promised(job, demand);
    for (name, slot) in workers.find_slots(|state| *state == promised) {
        workers.set(&name, slot, SlotState::Idle);
    }
}

/// Stops a gang's remaining ranks and frees their slots (`SCHED-5`).
fn stop_ranks(cx: &mut Context<'_>, workers: &mut WorkerTable, key: DemandKey) {
    free_promised(workers, key);
    let is_of_gang = |state: &SlotState| match state {
        SlotState::Rank(held)
        | SlotState::Restarting {
            ran: Some(held), ..
        } => (held.job, held.demand) == key,
        _ => false,
    };
    for (name, slot) in workers.find_slots(is_of_gang) {
        let (next, held) = match workers.slot(&name, slot).map(|slot| slot.state.clone()) {
            // The agent stops the rank before it starts the slot's next task.
            Some(SlotState::Rank(held)) => (SlotState::Idle, held),
            // The agent may have kept the rank for its next executor.
            Some(SlotState::Restarting {
                until_ms,
                ran: Some(held),
            }) => (
                SlotState::Restarting {
                    until_ms,
                    ran: None,
                },
                held,
            ),
            _ => continue,
        };
        workers.set(&name, slot, next);
        if let Some(connection) = workers.connection(&name) {
            cx.send(connection, WorkerCommand::StopRank { held });
        }
    }
}
